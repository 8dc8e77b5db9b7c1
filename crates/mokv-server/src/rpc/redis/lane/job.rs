//! The steps that a connection has handed to a lane.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::oneshot;

use crate::rpc::redis::reply::Reply;
use crate::rpc::redis::step::Step;
use crate::types::error::RequestError;

/// Marks a job whose connection no longer waits.
const ABANDONED: usize = usize::MAX;

/// What a connection and a lane share.
///
/// The connection may give up at any time. It then learns from `sent` which steps may still take effect, and the lane
/// never sends the others.
#[derive(Debug)]
pub(super) struct Ticket {
    steps: Arc<Vec<Step>>,
    /// Which of `steps` to run.
    range: Range<usize>,
    /// The number of steps that are on their way to the leader, or [`ABANDONED`].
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

    /// Gives up, and returns the number of steps that may take effect.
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
    /// Whether the next step is a script that is too slow for this lane.
    pub(super) is_next_slow: bool,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) ticket: Arc<Ticket>,
    pub(super) done: oneshot::Sender<Done>,
}

/// What a lane tells all of its connections.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// Whether a client was told `OUTCOME_UNKNOWN` about a write that may still take effect.
    pub(super) is_in_doubt: AtomicBool,
    /// Why the lane makes no progress.
    obstacle: Mutex<Option<RequestError>>,
}

impl Shared {
    pub(super) fn set_obstacle(&self, error: Option<RequestError>) {
        *self.obstacle.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    pub(super) fn obstacle(&self) -> Option<RequestError> {
        self.obstacle.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
