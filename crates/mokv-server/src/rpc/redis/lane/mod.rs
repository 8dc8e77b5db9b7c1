//! Commits the writes of one user's connections.
//!
//! The steps that wait in a lane run one after another over one view, and commit as one transaction. A hot key
//! therefore costs one round trip for all of them. A lane has one commit on its way at a time.
//!
//! Each user has a second lane for scripts that turn out to be slow, so that they delay no other command.

mod group;
mod job;
mod worker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use self::job::{Done, Job, Shared, Ticket};
use self::worker::Worker;
use super::commands::Effect;
use super::reply::{OK, Reply};
use super::step::Step;
use crate::node::Node;
use crate::rpc::metrics::redis::RedisMetrics;
use crate::store::access::Asker;
use crate::types::error::RequestError;

/// A command gets its reply within this time. Many clients wait for 2 s and then send the command again, which would
/// make `INCR` count twice.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(1800);

/// The lanes of one user.
#[derive(Debug)]
pub(super) struct Lanes {
    quick: Lane,
    slow: Lane,
}

impl Lanes {
    /// Starts the lanes' tasks, which end when this value is dropped.
    pub(super) fn start(node: &Node, asker: &Asker, metrics: &Arc<RedisMetrics>, slow_turns: &Arc<Semaphore>) -> Self {
        let start = |slow_turns| {
            let (shared, (jobs, submitted)) = (Arc::<Shared>::default(), mpsc::unbounded_channel());
            let worker = Worker::new(node.clone(), asker.clone(), shared.clone(), metrics.clone(), slow_turns);
            node.tasks().spawn(worker.run(submitted));
            Lane { jobs, shared }
        };
        Self { quick: start(None), slow: start(Some(slow_turns.clone())) }
    }

    /// Runs steps from index `first` on, and returns the replies of at least one of them.
    pub(super) async fn run(
        &self,
        steps: &Arc<Vec<Step>>,
        first: usize,
        address: Option<SocketAddr>,
        deadline: Instant,
    ) -> Vec<Reply> {
        let done = self.quick.run(Ticket::new(steps.clone(), first..steps.len(), address), deadline).await;
        if !done.is_next_slow || !done.replies.is_empty() {
            return done.replies;
        }
        self.slow.run(Ticket::new(steps.clone(), first..first + 1, address), deadline).await.replies
    }

    /// Waits until no write that was answered with `OUTCOME_UNKNOWN` can take effect any more. A read after that shows
    /// what became of the write.
    pub(super) async fn settle(&self, deadline: Instant) -> Result<(), RequestError> {
        for lane in [&self.quick, &self.slow] {
            if lane.shared.is_in_doubt.load(Ordering::SeqCst) {
                lane.run(Ticket::new(Arc::new(vec![Step::Known(OK)]), 0..1, None), deadline).await;
                if lane.shared.is_in_doubt.load(Ordering::SeqCst) {
                    return Err(lane.obstacle());
                }
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Lane {
    /// Each connection has at most one job here that it has not abandoned.
    jobs: mpsc::UnboundedSender<Job>,
    shared: Arc<Shared>,
}

/// Abandons a job if its connection is closed while it waits.
struct Waiting(Arc<Ticket>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Lane {
    async fn run(&self, ticket: Ticket, deadline: Instant) -> Done {
        let (Waiting(ticket), (done, mut answer)) = (&Waiting(Arc::new(ticket)), oneshot::channel());
        // If the lane has ended, `answer` fails at once.
        drop(self.jobs.send(Job { ticket: ticket.clone(), done }));
        if let Ok(Ok(done)) = timeout_at(deadline, &mut answer).await {
            return done;
        }
        let sent = ticket.abandon();
        if let Ok(done) = answer.try_recv() {
            return done;
        }
        self.shared.is_in_doubt.fetch_or(sent > 0, Ordering::SeqCst);
        let reason = format!("the cluster did not confirm it within {REPLY_TIMEOUT:?}");
        let (unknown, unsent) = (RequestError::OutcomeUnknown { reason }.into(), self.obstacle().into());
        // Clients repeat a whole pipeline after `LOADING`, so reads that were sent with a write share its error.
        let has_write = ticket.steps()[..sent].iter().any(|step| step.effect() == Effect::Writes);
        let error = |index| if index < sent && has_write { &unknown } else { &unsent };
        let replies = ticket.steps().iter().enumerate().map(|(index, step)| step.failed(error(index)));
        Done { replies: replies.collect(), is_next_slow: false }
    }

    fn obstacle(&self) -> RequestError {
        self.shared.obstacle().unwrap_or_else(|| RequestError::Unavailable {
            reason: "the command timed out behind other writes or slow scripts".into(),
        })
    }
}
