//! Jobs: the commands that a connection has submitted to a commit queue.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_base::types::error::RequestError;
use tokio::sync::oneshot;

use crate::redis::reply::Reply;
use crate::redis::step::Step;

/// The value of `Ticket::sent` after the connection has timed out or closed.
const ABANDONED: usize = usize::MAX;

/// The state of a job, which is shared between the connection and the queue.
///
/// The connection may time out at any moment. It then reads `sent` to learn which commands may still take effect. The
/// queue never sends the remaining commands.
#[derive(Debug)]
pub(super) struct Ticket {
    steps: Arc<Vec<Step>>,
    /// Which of `steps` to run.
    range: Range<usize>,
    /// Number of steps that have been sent to the leader, or [`ABANDONED`].
    sent: AtomicUsize,
    pub(super) address: Option<SocketAddr>,
}

impl Ticket {
    pub(super) fn new(steps: Arc<Vec<Step>>, range: Range<usize>, address: Option<SocketAddr>) -> Self {
        Self { steps, range, sent: AtomicUsize::new(0), address }
    }

    pub(super) fn steps(&self) -> &[Step] {
        &self.steps[self.range.clone()]
    }

    /// Records how many steps are being sent. Returns `false` if the connection has given up.
    pub(super) fn send(&self, steps: usize) -> bool {
        self.sent.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |sent| (sent != ABANDONED).then_some(steps)).is_ok()
    }

    /// Cancels the job. Returns the number of steps that were already sent to the leader, and so may still take effect.
    pub(super) fn abandon(&self) -> usize {
        Some(self.sent.swap(ABANDONED, Ordering::SeqCst)).filter(|sent| *sent != ABANDONED).unwrap_or(0)
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.sent.load(Ordering::SeqCst) == ABANDONED
    }
}

/// The replies to a job. If only some of its steps ran, the connection submits the rest as a new job.
#[derive(Debug, Default)]
pub(super) struct Done {
    pub(super) replies: Vec<Reply>,
    /// Whether the next step is a script that is too slow for this queue.
    pub(super) is_next_slow: bool,
    /// Whether a write with an unknown outcome may still take effect.
    pub(super) is_in_doubt: bool,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) ticket: Arc<Ticket>,
    pub(super) done: oneshot::Sender<Done>,
}

/// The latest error that keeps a queue from committing. Commands that time out report it.
#[derive(Debug, Default)]
pub(super) struct Obstacle(Mutex<Option<RequestError>>);

impl Obstacle {
    pub(super) fn set(&self, error: Option<RequestError>) {
        *self.0.locked() = error;
    }

    pub(super) fn get(&self) -> Option<RequestError> {
        self.0.locked().clone()
    }
}
