//! Interoperability tests between this crate's Rust agent and HashiCorp's Go agent, from Debian's `serf` package.
//!
//! If `serf` is not installed, the tests are skipped with a warning. Set `REQUIRE_TOOLS=1` to make them fail
//! instead. Each node uses its own loopback address.

#![cfg(target_os = "linux")]
// Allow the real clock and real threads, because these tests drive external processes.
#![allow(clippy::print_stderr, clippy::disallowed_methods)]

mod ours;
mod theirs;

// Tests start in alphabetical order, so the slowest module is named to sort first.
mod at_rest;
mod encryption;
mod failure;
mod join;
mod leave;
mod messages;
mod names;

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

use ours::{Ours, Recipe};
use theirs::Theirs;

/// Timeout for any condition that a test waits for.
const PATIENCE: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Starts a two-node cluster with a HashiCorp agent named "a" and a mokv-serf agent named "m".
pub(crate) fn pair() -> (Theirs, Ours) {
    pair_with(&Recipe::new())
}

/// Like [`pair`], but starts the mokv-serf agent with the given options.
pub(crate) fn pair_with(recipe: &Recipe) -> (Theirs, Ours) {
    let theirs = Theirs::start("a", &[]);
    let ours = recipe.start("m");
    ours.join(theirs.addr);
    theirs.sees("m", "alive");
    (theirs, ours)
}

/// Retries `attempt` until it succeeds, and panics on timeout.
#[track_caller]
pub(crate) fn eventually<T, E: Debug>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt() {
            Ok(outcome) => return outcome,
            Err(error) if Instant::now() > deadline => {
                panic!("timed out after {PATIENCE:?} waiting until {what}: {error:#?}")
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}
