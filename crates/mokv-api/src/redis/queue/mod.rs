//! Group commit for the writes of one user's connections.
//!
//! The commands in a queue run one after another over the same snapshot, and commit as one transaction. Many writes to a
//! hot key therefore need only one round trip. Each queue has at most one commit in flight.
//!
//! Each user has three queues, so that slow scripts do not delay other commands. Every command starts in the first queue.
//! A slow script moves to the second queue. A script that had to be stopped before moves on to the third queue.

mod core;
mod group;
mod job;
mod worker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_node::account::CallBudget;
use mokv_node::{Gate, Node};
use mokv_store::access::Principal;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use self::job::{Done, Job, Obstacle, Ticket};
use self::worker::Worker;
use super::commands::Effect;
use super::reply::{Failure, OK, Reply};
use super::script::ScriptBudget;
use super::step::Step;
use crate::metrics::redis::RedisMetrics;

/// Timeout for a command. It is below 2 s, because many clients resend a command after that time, which would make `INCR`
/// count twice.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(1800);

/// Semaphores that all users of a node share. They let one slow script and one runaway script run at a time.
#[derive(Debug)]
pub(super) struct ScriptPermits {
    slow: Arc<Semaphore>,
    runaway: Arc<Semaphore>,
}

impl Default for ScriptPermits {
    fn default() -> Self {
        Self { slow: Arc::new(Semaphore::new(1)), runaway: Arc::new(Semaphore::new(1)) }
    }
}

/// The queues of one user, from the quickest to the slowest.
#[derive(Debug)]
pub(super) struct CommitQueues([CommitQueue; 3]);

impl CommitQueues {
    /// Starts the queues' tasks, which end when this value is dropped.
    pub(super) fn start(
        node: &Node,
        principal: &Principal,
        metrics: &Arc<RedisMetrics>,
        turns: &ScriptPermits,
    ) -> Self {
        // The commit queues serve all connections of one user. So give them their own memory budget instead of one
        // connection's.
        let gate = Gate::new(
            node.clone(),
            principal.clone(),
            CallBudget::new(node.account().open(None), false),
            Instant::now(),
        );
        let start = |budget, slow_turns| {
            let (obstacle, (jobs, submitted)) = (Arc::<Obstacle>::default(), mpsc::unbounded_channel());
            let worker = Worker::new(gate.clone(), obstacle.clone(), metrics.clone(), budget, slow_turns);
            node.tasks().spawn(worker.run(submitted));
            CommitQueue { jobs, obstacle }
        };
        Self([
            start(ScriptBudget::QUICK, None),
            start(ScriptBudget::SLOW, Some(turns.slow.clone())),
            start(ScriptBudget::RUNAWAY, Some(turns.runaway.clone())),
        ])
    }

    /// Runs one or more steps, starting at index `first`, and returns their replies. Call it again for the remaining steps.
    ///
    /// If a write has an unknown outcome, also returns its queue. The connection must then call [`CommitQueue::settle`] before
    /// its next command.
    pub(super) async fn run(
        &self,
        steps: &Arc<Vec<Step>>,
        first: usize,
        address: Option<SocketAddr>,
        deadline: Instant,
    ) -> (Vec<Reply>, Option<CommitQueue>) {
        let mut range = first..steps.len();
        for queue in &self.0 {
            let done = queue.submit(Ticket::new(steps.clone(), range.clone(), address), deadline).await;
            let done = done.unwrap_or_else(|sent| queue.timed_out(&steps[range], sent));
            if !done.replies.is_empty() {
                return (done.replies, done.is_in_doubt.then(|| queue.clone()));
            }
            range = first..first + 1;
        }
        (vec![Failure::Slow.into()], None)
    }
}

#[derive(Debug, Clone)]
pub(super) struct CommitQueue {
    /// The channel needs no size limit, because each connection submits only one job at a time.
    jobs: mpsc::UnboundedSender<Job>,
    obstacle: Arc<Obstacle>,
}

/// Abandons a job if its connection is closed while it waits.
struct Waiting(Arc<Ticket>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl CommitQueue {
    /// Waits until all earlier writes of this queue have either taken effect or failed for good.
    pub(super) async fn settle(&self, deadline: Instant) -> Result<(), RequestError> {
        match self.submit(Ticket::new(Arc::new(vec![Step::Known(OK)]), 0..1, None), deadline).await {
            Ok(done) if !done.is_in_doubt => Ok(()),
            _ => Err(self.obstacle()),
        }
    }

    /// Runs a job. On a timeout, returns the number of its steps that may still take effect.
    async fn submit(&self, ticket: Ticket, deadline: Instant) -> Result<Done, usize> {
        let (Waiting(ticket), (done, mut answer)) = (&Waiting(Arc::new(ticket)), oneshot::channel());
        // If the queue's task has ended, `answer` fails at once.
        drop(self.jobs.send(Job { ticket: ticket.clone(), done }));
        if let Ok(Ok(done)) = timeout_at(deadline, &mut answer).await {
            return Ok(done);
        }
        let sent = ticket.abandon();
        answer.try_recv().map_err(|_| sent)
    }

    /// Returns the error replies for a job that timed out. `sent` is the number of its steps sent to the leader.
    fn timed_out(&self, steps: &[Step], sent: usize) -> Done {
        let reason = format!("the cluster did not confirm it within {REPLY_TIMEOUT:?}");
        let (unknown, unsent) = (RequestError::OutcomeUnknown { reason }.into(), self.obstacle().into());
        // If a write was sent, report an unknown outcome for the reads in its pipeline too. With `LOADING`, the client
        // would retry the whole pipeline, including the write.
        let has_write = steps[..sent].iter().any(|step| step.effect() == Effect::Writes);
        let error = |index| if index < sent && has_write { &unknown } else { &unsent };
        let replies = steps.iter().enumerate().map(|(index, step)| step.failed(error(index)));
        Done { replies: replies.collect(), is_next_slow: false, is_in_doubt: has_write }
    }

    fn obstacle(&self) -> RequestError {
        self.obstacle.get().unwrap_or_else(|| RequestError::Unavailable {
            reason: "the command timed out behind other writes or slow scripts".into(),
        })
    }
}
