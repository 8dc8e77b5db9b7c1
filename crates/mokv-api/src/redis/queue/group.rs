//! Runs the commands of several jobs over one snapshot of the store.

use std::sync::Arc;
use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_node::CallError;
use mokv_node::account::{FREE_BYTES, Part, Pressure};
use mokv_proto::internal::Txn;
use tokio::time::Instant;

use super::core::{Screen, Sent};
use super::job::{Done, Ticket};
use crate::redis::attempt::Attempt;
use crate::redis::reply::{Answer, Failure, Reply};
use crate::redis::script::Interpreter;
use crate::redis::step::Step;

/// Limits on a group's running time and on the size of its replies. Further commands wait for the next group.
const RUNNING_TIME_MAX: Duration = Duration::from_millis(5);
const REPLY_BYTES_MAX: usize = 1 << 20;

/// The result of running steps. The replies are valid only if the transaction succeeds.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The replies for each job that ran, in the order of the queue.
    pub(super) done: Vec<Done>,
    pub(super) txn: Txn,
    /// Whether a command was refused. The cause may be stale data or stale access rules on this node.
    pub(super) has_refusal: bool,
    /// Whether the commands must be committed before their replies are sent. This is the case if one of them writes,
    /// calls `TIME`, or reads a key whose expiry time may have passed.
    pub(super) needs_commit: bool,
    /// Whether a reply depends on this node's own clock, which may be wrong, rather than on the leader's time.
    pub(super) has_doubtful_time: bool,
    pub(super) running_time: Duration,
}

impl Group {
    /// Runs at most `steps_max` steps. The first step always runs.
    pub(super) fn run(
        mut attempt: Attempt,
        tickets: &[Arc<Ticket>],
        steps_max: usize,
        screen: &Screen,
        interpreter: &mut Interpreter,
    ) -> Self {
        let (mut group, began) = (Self::default(), Instant::now());
        let (mut steps, mut reply_bytes, mut is_full) = (0, 0, false);
        let limited = if *screen == Screen::Prefixes { attempt.gate().limited_prefixes() } else { Vec::new() };
        for ticket in tickets {
            let mut done = Done::default();
            let mut has_written = false;
            for step in ticket.steps() {
                is_full |= matches!(step, Step::Bulk(_)) && !attempt.is_empty();
                if is_full {
                    break;
                }
                interpreter.begin_step();
                let answer =
                    step.run(&mut attempt, Some(interpreter)).and_then(|reply| with_memory(reply, step, &attempt));
                let refusal = match screen {
                    Screen::Off => None,
                    Screen::Prefixes => attempt.check_prefixes(&limited).err(),
                    Screen::NoSpace { error: RequestError::DiskFull, .. } => {
                        attempt.step_needs_commit().then_some(RequestError::DiskFull)
                    }
                    Screen::NoSpace { error, .. } => attempt.step_grows().then(|| error.clone()),
                };
                // Leave this command for the next group instead of rejecting it. The client's earlier writes in this
                // group may free enough space once they are committed.
                if refusal.is_some() && has_written && matches!(screen, Screen::NoSpace { .. }) {
                    attempt.roll_back();
                    break;
                }
                has_written |= refusal.is_none() && *screen != Screen::Off && attempt.step_needs_commit();
                match answer.and_then(|reply| refusal.map_or(Ok(reply), |refusal| Err(refusal.into()))) {
                    Ok(reply) => done.replies.push(reply),
                    Err(failure) => {
                        attempt.roll_back();
                        match failure {
                            Failure::Slow => done.is_next_slow = true,
                            refusal => done.replies.push(refusal.into()),
                        }
                        group.has_refusal |= !done.is_next_slow;
                    }
                }
                group.needs_commit |= attempt.step_needs_commit();
                attempt.keep();
                steps += 1;
                reply_bytes += done.replies.last().map_or(0, |reply| reply.bytes());
                is_full = attempt.is_full()
                    || steps >= steps_max
                    || reply_bytes >= REPLY_BYTES_MAX
                    || began.elapsed() >= RUNNING_TIME_MAX;
                if done.is_next_slow {
                    break;
                }
            }
            if done.replies.is_empty() && !done.is_next_slow {
                break;
            }
            group.done.push(done);
        }
        let has_doubtful_time = attempt.has_doubtful_time();
        Self { txn: attempt.into_txn(), has_doubtful_time, running_time: began.elapsed(), ..group }
    }

    pub(super) fn sent(&self) -> Sent {
        Sent {
            jobs: self.done.len(),
            steps: self.done.iter().map(|done| done.replies.len()).sum(),
            needs_commit: self.needs_commit,
        }
    }
}

/// Returns `reply`, or an error if it is a large script reply and the memory budget for results is exhausted.
fn with_memory(reply: Reply, step: &Step, attempt: &Attempt) -> Answer {
    let is_used_up = || attempt.gate().budget().connection().pressure(Part::Results) != Pressure::None;
    if step.has_script() && is_used_up() && reply.bytes() > FREE_BYTES {
        return Err(CallError::TooManyRequests.into());
    }
    Ok(reply)
}
