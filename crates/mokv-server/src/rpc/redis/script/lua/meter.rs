//! Stops a script that has used up its budget.

use mlua::{Error, Lua, Result};
use tokio::time::Instant;

use crate::rpc::redis::reply::Failure;
use crate::rpc::redis::script::Budget;

/// Copying this many bytes costs as much as one Lua instruction.
const BYTES_PER_STEP: usize = 32;

/// What is left of the budget of the current step. The Lua state holds it as its application data.
#[derive(Debug)]
pub(super) struct Meter {
    budget: Budget,
    steps: u64,
    deadline: Instant,
    /// The memory left for replies, which lives outside of Lua.
    reply_bytes: usize,
    /// Why the script must stop. It cannot catch this.
    pub(super) stop: Option<Failure>,
}

impl Meter {
    pub(super) fn new(budget: Budget) -> Self {
        Self {
            budget,
            steps: budget.steps,
            deadline: Instant::now() + budget.time,
            reply_bytes: budget.bytes,
            stop: None,
        }
    }

    /// Returns the failure of a script that needs more time or memory than it has.
    pub(super) fn exhausted(&self) -> Failure {
        if self.budget == Budget::QUICK {
            return Failure::Slow;
        }
        let Budget { steps, time, bytes, .. } = self.budget;
        Failure::abort(format_args!(
            "the script was stopped, and nothing was written: it may use {time:?}, {steps} steps and {} MiB",
            bytes >> 20
        ))
    }
}

/// Updates the meter. Fails if `is_within` returns `false`, or if the script was stopped before.
fn update(lua: &Lua, is_within: impl FnOnce(&mut Meter) -> bool) -> Result<()> {
    let mut meter = lua.app_data_mut::<Meter>().ok_or_else(|| Error::runtime("no script is running"))?;
    if meter.stop.is_none() && !is_within(&mut meter) {
        meter.stop = Some(meter.exhausted());
    }
    if meter.stop.is_some() { Err(Error::runtime("the script was stopped")) } else { Ok(()) }
}

pub(super) fn charge(lua: &Lua, steps: u64) -> Result<()> {
    update(lua, |meter| {
        meter.steps = meter.steps.saturating_sub(steps);
        meter.steps > 0 && Instant::now() < meter.deadline
    })
}

/// Charges for a temporary copy of `bytes` outside of Lua.
pub(super) fn charge_copy(lua: &Lua, bytes: usize) -> Result<()> {
    check_size(lua, bytes)?;
    charge(lua, steps_to_copy(bytes))
}

pub(super) fn steps_to_copy(bytes: usize) -> u64 {
    (bytes / BYTES_PER_STEP) as u64
}

/// Fails if a buffer outside of Lua has outgrown the budget.
pub(super) fn check_size(lua: &Lua, bytes: usize) -> Result<()> {
    update(lua, |meter| bytes <= meter.budget.bytes)
}

pub(super) fn charge_reply(lua: &Lua, bytes: usize) -> Result<()> {
    update(lua, |meter| {
        meter.reply_bytes = meter.reply_bytes.saturating_sub(bytes);
        meter.reply_bytes > 0
    })
}

pub(super) fn stop(lua: &Lua, failure: Failure) -> Result<()> {
    update(lua, |meter| {
        meter.stop = Some(failure);
        true
    })
}

/// Fails, and stops the script, if `is_out_of_memory`. Also fails if the script was stopped before.
pub(super) fn check(lua: &Lua, is_out_of_memory: bool) -> Result<()> {
    update(lua, |_| !is_out_of_memory)
}
