//! Lua scripts. A script runs on the node that received it, and only its writes are replicated.

mod cache;
#[cfg(feature = "lua")]
mod lua;
#[cfg(not(feature = "lua"))]
mod no_lua;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub(super) use self::cache::{Cache, Script};
#[cfg(all(fuzzing, feature = "lua"))]
pub use self::lua::fuzz::{fuzz_lua_json, fuzz_lua_pattern, fuzz_lua_source};
#[cfg(feature = "lua")]
pub(super) use self::lua::{Interpreter, check_syntax};
#[cfg(not(feature = "lua"))]
pub(super) use self::no_lua::{Interpreter, check_syntax};
use super::arguments::Database;

/// A call of a script.
#[derive(Debug)]
#[cfg_attr(not(feature = "lua"), expect(dead_code))]
pub(super) struct Eval {
    /// The script to run, or `None` if no node has a script with the requested hash.
    pub(super) script: Option<Arc<Script>>,
    /// How many of the arguments are keys.
    pub(super) keys: usize,
    pub(super) arguments: Vec<Bytes>,
    pub(super) database: Database,
    pub(super) is_read_only: bool,
}

/// Classifies a script by how long it runs. Each class has its own commit queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    Quick,
    /// The script exceeds [`ScriptBudget::QUICK`].
    Slow,
    /// The script exceeded [`ScriptBudget::SLOW`] and was stopped.
    Runaway,
}

/// The limits on time and memory for one script, or for all scripts of one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ScriptBudget {
    pace: Pace,
    /// Maximum number of Lua instructions. The work of library functions is estimated in the same unit.
    steps: u64,
    time: Duration,
    bytes: usize,
    /// Number of instructions between two checks of the deadline. It is small, because a single instruction can take long,
    /// for example to compare two large strings.
    steps_per_check: u32,
}

impl ScriptBudget {
    /// The limits for the first try of a script, while other commands wait. A script that exceeds them is undone, and
    /// runs again with [`Self::SLOW`].
    pub(super) const QUICK: Self = Self {
        pace: Pace::Quick,
        steps: 100_000,
        time: Duration::from_millis(10),
        bytes: 2 << 20,
        steps_per_check: 10,
    };

    /// The limits for a slow script. The time limit is below half of the command timeout, so that a script can be
    /// retried once after a conflict.
    pub(super) const SLOW: Self = Self {
        pace: Pace::Slow,
        steps: 100_000_000,
        time: Duration::from_millis(750),
        bytes: 32 << 20,
        steps_per_check: 4,
    };

    pub(super) const RUNAWAY: Self = Self { pace: Pace::Runaway, ..Self::SLOW };
}
