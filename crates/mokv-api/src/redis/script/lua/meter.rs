//! Stops a script that has used up its budget.

use mlua::{Error, Lua, Result};
use tokio::time::Instant;

use crate::redis::reply::Failure;
use crate::redis::script::{Pace, ScriptBudget};

/// Copying this many bytes costs as much as one Lua instruction.
const BYTES_PER_STEP: usize = 32;

/// Divisor of the budget for [`Meter::shorten`].
const SHORTENED_BY: u32 = 20;

/// Tracks the remaining budget of a script. It is stored in the Lua state as application data.
#[derive(Debug)]
pub(super) struct Meter {
    budget: ScriptBudget,
    steps: u64,
    deadline: Instant,
    /// Number of bytes still allowed for the reply. The reply is built outside of Lua, so it needs a separate limit.
    reply_bytes: usize,
    /// Set when the script must stop. The script cannot catch this error with `pcall`.
    pub(super) stop: Option<Failure>,
    is_exhausted: bool,
}

impl Meter {
    pub(super) fn new(budget: ScriptBudget) -> Self {
        Self {
            budget,
            steps: budget.steps,
            deadline: Instant::now() + budget.time,
            reply_bytes: budget.bytes,
            stop: None,
            is_exhausted: false,
        }
    }

    /// Reduces the budget for a script that was slow before, so that many calls of it do not delay other commands.
    pub(super) fn shorten(&mut self) {
        self.steps = self.steps.min(self.budget.steps / u64::from(SHORTENED_BY));
        self.deadline = self.deadline.min(Instant::now() + self.budget.time / SHORTENED_BY);
    }

    /// Classifies the script that has just run. `earlier` is its class before this run.
    pub(super) fn pace(&self, earlier: Pace) -> Pace {
        match (self.budget.pace, self.is_exhausted) {
            (Pace::Quick, true) => earlier.max(Pace::Slow),
            (_, true) => Pace::Runaway,
            // Keep treating the script as a runaway, because it may still loop forever with other arguments.
            (Pace::Quick, false) if earlier == Pace::Runaway => Pace::Runaway,
            (Pace::Quick, false) => Pace::Quick,
            (_, false) if self.budget.steps - self.steps < ScriptBudget::QUICK.steps => Pace::Quick,
            (_, false) => Pace::Slow,
        }
    }

    /// Returns the failure of a script that needs more time or memory than it has.
    fn exhausted(&self) -> Failure {
        if self.budget.pace == Pace::Quick {
            return Failure::Slow;
        }
        let ScriptBudget { steps, time, bytes, .. } = self.budget;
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
        (meter.stop, meter.is_exhausted) = (Some(meter.exhausted()), true);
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

/// Returns an error if the script must stop. If `is_out_of_memory` is `true`, marks the script as stopped.
pub(super) fn check(lua: &Lua, is_out_of_memory: bool) -> Result<()> {
    update(lua, |_| !is_out_of_memory)
}
