//! Lua scripts. They run inside an attempt, so only their writes reach the log.

mod cache;
#[cfg(feature = "lua")]
mod lua;
#[cfg(not(feature = "lua"))]
mod no_lua;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub(super) use self::cache::{Cache, Script};
#[cfg(feature = "lua")]
pub(super) use self::lua::{Interpreter, check_syntax};
#[cfg(not(feature = "lua"))]
pub(super) use self::no_lua::{Interpreter, check_syntax};
use super::arguments::Database;

/// A call of a script.
#[derive(Debug)]
#[cfg_attr(not(feature = "lua"), expect(dead_code))]
pub(super) struct Eval {
    /// `None` if the client named a script that this node does not have.
    pub(super) script: Option<Arc<Script>>,
    /// How many of the arguments are keys.
    pub(super) keys: usize,
    pub(super) arguments: Vec<Bytes>,
    pub(super) database: Database,
    pub(super) is_read_only: bool,
}

/// What the scripts of one step may use together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Budget {
    /// Lua instructions. The work of library functions is estimated in the same unit.
    steps: u64,
    time: Duration,
    bytes: usize,
    /// The time is checked after this many instructions. One instruction can compare strings that fill the memory.
    steps_per_check: u32,
}

impl Budget {
    /// The budget of a script's first try, which delays other commands. If it is exceeded, the script is undone and runs
    /// again with [`Self::SLOW`].
    pub(super) const QUICK: Self =
        Self { steps: 100_000, time: Duration::from_millis(10), bytes: 2 << 20, steps_per_check: 10 };
    pub(super) const SLOW: Self =
        Self { steps: 100_000_000, time: Duration::from_secs(1), bytes: 32 << 20, steps_per_check: 4 };
}
