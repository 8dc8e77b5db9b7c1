//! A step is a command, script or `MULTI` transaction. It takes effect atomically and gets one reply.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::attempt::{Attempt, Bulk, Seen};
use super::commands::{Call, Effect};
use super::reply::{Answer, Failure, OK, Reply};
use super::script::{Eval, Interpreter};

#[derive(Debug)]
pub(super) enum Step {
    /// A reply that needs no data, such as `QUEUED`. It is kept here so that replies stay in order.
    Known(Reply),
    Call(Call),
    Eval(Eval),
    /// The commands between `MULTI` and `EXEC`.
    Exec {
        watched: BTreeMap<Bytes, Seen>,
        steps: Vec<Self>,
    },
    /// Deletes many keys without reading them. This must be the only write in its transaction.
    Bulk(Bulk),
}

impl Step {
    pub(super) fn effect(&self) -> Effect {
        match self {
            Self::Known(_) => Effect::None,
            Self::Call(call) => call.effect,
            Self::Eval(_) | Self::Bulk(_) => Effect::Writes,
            Self::Exec { steps, .. } => steps.iter().map(Self::effect).fold(Effect::Reads, Effect::max),
        }
    }

    /// Returns the number of arguments and watched keys, which is the most keys that a step without a script can use.
    pub(super) fn keys(&self) -> usize {
        match self {
            Self::Call(call) => call.words.len() - 1,
            Self::Exec { watched, steps } => watched.len() + steps.iter().map(Self::keys).sum::<usize>(),
            Self::Known(_) | Self::Eval(_) | Self::Bulk(_) => 0,
        }
    }

    pub(super) fn has_script(&self) -> bool {
        match self {
            Self::Eval(_) => true,
            Self::Exec { steps, .. } => steps.iter().any(Self::has_script),
            Self::Known(_) | Self::Call(_) | Self::Bulk(_) => false,
        }
    }

    /// Runs the step. `interpreter` may be `None` if it has no script. After an error, the caller must roll back.
    pub(super) fn run(&self, attempt: &mut Attempt, mut interpreter: Option<&mut Interpreter>) -> Answer {
        let answer = match self {
            Self::Known(reply) => Ok(reply.clone()),
            Self::Call(call) => call.run(attempt),
            Self::Eval(eval) => interpreter.ok_or(Failure::Slow)?.run(eval, attempt),
            Self::Bulk(bulk) => attempt.delete_bulk(bulk).map(|()| OK),
            Self::Exec { watched, .. } if attempt.has_changed(watched)? => Ok(Reply::NullArray),
            Self::Exec { steps, .. } => {
                let replies = steps.iter().map(|step| {
                    attempt.forget_reported_ttls();
                    step.run(attempt, interpreter.as_deref_mut())
                });
                replies.collect::<Answer<_>>().map(Reply::Array)
            }
        };
        match answer {
            Err(Failure::Command(reply)) => Ok(reply),
            other => other,
        }
    }

    /// Returns the reply of a step that could not be run or committed.
    pub(super) fn failed(&self, error: &Reply) -> Reply {
        if let Self::Known(reply) = self { reply.clone() } else { error.clone() }
    }
}
