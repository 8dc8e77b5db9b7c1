//! Exactly-once writes. Each write carries a session ID and a sequence number, so that the cluster can detect retries.
//!
//! The cluster caches a limited number of responses per session. A response is kept until all earlier writes have
//! finished, so one stuck write can fill the cache.
//!
//! The client opens a new session when the cache is full, or when the cluster has evicted the session for being idle. A
//! write is only retried in the new session if it definitely had no effect in the old one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use mokv_proto::api::{OpenSessionRequest, RequestId};
use tokio::time::timeout_at;

use crate::error::Error;
use crate::transport::calls::{Nodes, Unanswered};
use crate::transport::operation::{self, Answer, Operation, mismatch};
use crate::transport::retry::{Effect, Limit, RetryPolicy};
use crate::transport::routes::Destination;

/// Maximum number of writes that a session tracks, counted from its oldest unfinished write. The server can cache
/// responses for twice as many writes.
const WINDOW: usize = 2048;
/// Maximum number of sessions to try for one write. The client switches to a new session when the current one is full
/// or has expired.
const SESSIONS_MAX: u32 = 4;

/// Holds the client's current session for deduplicating writes. The session is opened on the first write.
#[derive(Debug, Default)]
pub(crate) struct ExactlyOnce {
    current: Mutex<Arc<ClusterSession>>,
}

#[derive(Debug, Default)]
struct ClusterSession {
    client_id: OnceLock<u64>,
    sequences: Mutex<Sequences>,
}

impl ExactlyOnce {
    /// Executes a write with a request ID, so that the cluster applies it only once even if it is retried.
    pub(crate) async fn operate(
        &self,
        nodes: &Arc<Nodes>,
        patience: RetryPolicy,
        limit: Limit,
        operation: &Operation,
    ) -> Result<Answer, Error> {
        for _ in 0..SESSIONS_MAX {
            let ticket = self.begin(nodes, patience, limit).await?;
            let numbered = || {
                let mut operation = operation.clone();
                if let Some(id) = operation::request_id(&mut operation) {
                    *id = Some(ticket.request_id());
                }
                operation
            };
            match nodes.operate(Destination::Write, Effect::Numbered, patience, limit, numbered).await {
                Ok(answer) => return Ok(answer),
                Err(Unanswered::Failed(error)) => return Err(error),
                Err(Unanswered::OtherSession) => self.leave(&ticket.session),
            }
        }
        Err(Error::Unavailable(
            "the cluster keeps evicting this client's sessions; too many clients may be opening them".into(),
        ))
    }

    fn lock(&self) -> MutexGuard<'_, Arc<ClusterSession>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates a sequence number for a write. If no session is open, opens one within the write's deadline.
    async fn begin(&self, nodes: &Arc<Nodes>, patience: RetryPolicy, limit: Limit) -> Result<Ticket, Error> {
        loop {
            let session = self.lock().clone();
            let client_id = match session.client_id.get() {
                Some(client_id) => *client_id,
                None => session.open(nodes, patience, limit).await?,
            };
            let begun = session.lock().begin();
            match begun {
                Some(sequence) => return Ok(Ticket { session, client_id, sequence }),
                None => self.leave(&session),
            }
        }
    }

    /// Retires `session`, so that later writes open a new one. Does nothing if it has already been replaced.
    fn leave(&self, session: &Arc<ClusterSession>) {
        let mut current = self.lock();
        if Arc::ptr_eq(&current, session) {
            *current = Arc::default();
        }
    }
}

impl ClusterSession {
    fn lock(&self) -> MutexGuard<'_, Sequences> {
        self.sequences.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn open(&self, nodes: &Arc<Nodes>, patience: RetryPolicy, limit: Limit) -> Result<u64, Error> {
        // Box this future, because it would otherwise double the size of every write's future. The allocation only
        // happens when a session is opened.
        let opened = Box::pin(async {
            let _turn = nodes.opening_session.lock().await;
            match self.client_id.get() {
                Some(client_id) => Ok(*client_id),
                None => open(nodes, patience, limit).await.map(|opened| *self.client_id.get_or_init(|| opened)),
            }
        });
        // Apply the deadline to the wait for the lock as well. Another write may be opening the session, and its
        // timeout may be longer than ours.
        let late = || Error::Unavailable(format!("could not open a session within {:?}", limit.timeout));
        timeout_at(limit.deadline, opened).await.map_err(|_| late())?
    }
}

/// Opens a session and returns the ID that the cluster assigned to it. Retrying is safe. At worst, a retry leaves an
/// unused session behind, which the cluster eventually evicts.
async fn open(nodes: &Arc<Nodes>, patience: RetryPolicy, limit: Limit) -> Result<u64, Error> {
    let open = || Operation::OpenSession(OpenSessionRequest {});
    let opened = nodes.operate(Destination::Write, Effect::Harmless, patience, limit, open).await;
    match opened.map_err(Unanswered::into_error)? {
        Answer::OpenSession(opened) => Ok(opened.client_id),
        _ => Err(mismatch()),
    }
}

/// Holds the sequence number of an in-flight write. Dropping the ticket marks the write as finished, which allows the
/// cluster to discard its cached response.
struct Ticket {
    session: Arc<ClusterSession>,
    client_id: u64,
    sequence: u64,
}

impl Ticket {
    /// Builds the request ID for the next attempt. The ID includes the sequence number of the session's oldest
    /// unfinished write, which can change between attempts.
    fn request_id(&self) -> RequestId {
        let first_unanswered = self.session.lock().first_unanswered();
        RequestId { client_id: self.client_id, sequence: self.sequence, first_unanswered }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.session.lock().end(self.sequence);
    }
}

/// Allocates a session's sequence numbers, starting at 1, and tracks which writes have finished.
#[derive(Debug, Default)]
struct Sequences {
    /// All writes up to and including this sequence number have finished.
    answered: u64,
    /// One flag per write, starting at the oldest pending write. A flag is `true` if the write has finished.
    rest: VecDeque<bool>,
}

impl Sequences {
    /// Allocates the next sequence number. Returns `None` if another write could overflow the server's response cache.
    fn begin(&mut self) -> Option<u64> {
        if self.rest.len() >= WINDOW {
            return None;
        }
        self.rest.push_back(false);
        Some(self.answered + self.rest.len() as u64)
    }

    fn first_unanswered(&self) -> u64 {
        self.answered + 1
    }

    fn end(&mut self, sequence: u64) {
        let place = sequence.checked_sub(self.first_unanswered()).and_then(|place| usize::try_from(place).ok());
        if let Some(is_answered) = place.and_then(|place| self.rest.get_mut(place)) {
            *is_answered = true;
        }
        while self.rest.front() == Some(&true) {
            self.rest.pop_front();
            self.answered += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_unanswered_tracks_the_oldest_pending_write() {
        let mut sequences = Sequences::default();
        assert_eq!([sequences.begin(), sequences.begin(), sequences.begin()], [Some(1), Some(2), Some(3)]);
        sequences.end(2);
        assert_eq!(sequences.first_unanswered(), 1);
        sequences.end(1);
        assert_eq!(sequences.first_unanswered(), 3);
        sequences.end(3);
        assert_eq!(sequences.first_unanswered(), 4);
        assert_eq!(sequences.begin(), Some(4));
        assert_eq!(sequences.first_unanswered(), 4);
    }

    #[test]
    fn a_session_is_full_when_one_write_is_far_behind() {
        let mut sequences = Sequences::default();
        for sequence in 1..=WINDOW as u64 {
            assert_eq!(sequences.begin(), Some(sequence));
            if sequence > 1 {
                sequences.end(sequence);
            }
        }
        assert_eq!(sequences.begin(), None);
        sequences.end(1);
        assert_eq!(sequences.begin(), Some(WINDOW as u64 + 1));
    }
}
