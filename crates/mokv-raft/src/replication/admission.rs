//! Admission control for a follower's log.
//!
//! openraft stops permanently after a storage error, so entries that do not fit on disk are rejected before they reach
//! it. A rejection closes the append stream, and the leader retries later. Heartbeats are not affected.
//!
//! Two limits ensure that admitted entries fit in the log's reserved disk space:
//!
//! - The bytes in flight on each stream never exceed the reserve.
//! - Once the disk is full, only entries that reads must wait for are admitted: a new leader's first entry, its catch-up
//!   of cluster time, entries from earlier terms, entries whose sync the leader has announced, and the entries up to a
//!   rise of the feature level. These count against a fixed allowance, unless they are already in the log.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_proto::internal::entry::Payload;
use mokv_proto::internal::{AppendRequest, Entry};
use mokv_store::command::{Batch, Op};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::log::{ENTRY_OVERHEAD_BYTES, Log};
use crate::term::term_state::TermState;

/// Admission control for one stream of append requests. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct AppendLimiter {
    log: Log,
    term_state: TermState,
    free: Arc<Semaphore>,
    bytes_max: u32,
    /// Semaphore permits held by in-flight requests, oldest first.
    under_way: Arc<Mutex<VecDeque<OwnedSemaphorePermit>>>,
}

impl AppendLimiter {
    /// Creates the admission state for a new stream of append requests to `log`.
    pub fn new(log: Log, term_state: TermState) -> Self {
        let bytes_max = u32::try_from(log.reserve_bytes()).unwrap_or(u32::MAX);
        let free = Arc::new(Semaphore::new(bytes_max as usize));
        Self { log, term_state, free, bytes_max, under_way: Arc::default() }
    }

    /// Releases the permit of the oldest in-flight request. Call this once its entries are persisted or rejected.
    pub fn answered(&self) {
        self.under_way.locked().pop_front();
    }

    /// Decides how much of an append request this follower can accept. Waits while too many bytes are already being
    /// written. If the disk is full, removes the entries that cannot be stored.
    ///
    /// Returns `(request, true)` if all entries were accepted, `(request, false)` if only some were, and `None` if all
    /// were rejected.
    pub async fn admit(&self, mut request: AppendRequest) -> Option<(AppendRequest, bool)> {
        let bytes: u64 = request.entries.iter().map(bytes_of).sum();
        // Cap the number of permits, so that an oversized request runs alone instead of waiting forever.
        let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes_max);
        let permit = self.free.clone().acquire_many_owned(share).await.ok()?;
        self.under_way.locked().push_back(permit);
        if self.log.has_room() || request.entries.is_empty() {
            return Some((request, true));
        }
        let (term, whole) = (request.vote.as_ref().map_or(0, |vote| vote.term), request.entries.len());
        // Besides its entries, each request also writes a commit record and possibly a truncation record. Account for
        // that space once, by adding it to the size of the first entry.
        let mut first = ENTRY_OVERHEAD_BYTES;
        let last_raise = request.entries.iter().rposition(raises_level);
        let is_affordable = |&(number, entry): &(usize, &Entry)| {
            // Entries that are already in the log need no disk space. A new leader resends such entries while probing
            // the follower's log.
            let is_there = entry.log_id.is_some_and(|at| self.log.has(at.term, at.index));
            let is_announced = entry.log_id.is_some_and(|at| self.term_state.is_announced(at));
            is_there
                || (is_announced || Some(number) <= last_raise || is_needed_to_lead(entry, term))
                    && self.log.take_allowance(bytes_of(entry) + std::mem::take(&mut first))
        };
        let affordable = request.entries.iter().enumerate().take_while(is_affordable).count();
        if affordable < whole {
            tracing::debug!("rejected log entries from the leader because the disk is full");
            request.entries.truncate(affordable);
        }
        (affordable > 0).then_some((request, affordable == whole))
    }
}

/// Returns an upper bound on the size of `entry` on disk, in bytes.
fn bytes_of(entry: &Entry) -> u64 {
    entry.encoded_len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// Returns `true` if a newly elected leader may need to replicate `entry` before it can serve requests. Only client
/// writes from the leader's own `term` return `false`.
fn is_needed_to_lead(entry: &Entry, term: u64) -> bool {
    let is_earlier = entry.log_id.is_some_and(|log_id| log_id.term < term);
    let Some(Payload::Batch(batch)) = &entry.payload else { return true };
    is_earlier || Batch::from_encoded(batch.clone()).decode().is_ok_and(|(time, _)| time.catches_up)
}

/// Returns whether `entry` raises the feature level. Below the base level, no client is served until it is applied.
fn raises_level(entry: &Entry) -> bool {
    let Some(Payload::Batch(batch)) = &entry.payload else { return false };
    let commands = Batch::from_encoded(batch.clone()).decode().map(|(_, commands)| commands).unwrap_or_default();
    commands.iter().any(|command| matches!(command.op, Some(Op::RaiseLevel(_))))
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::LogId;
    use mokv_store::command::BatchTime;

    use super::*;

    #[test]
    fn the_only_batch_that_a_leader_needs_in_its_own_term_is_the_catch_up() {
        let is_needed = |time| {
            let payload = Some(Payload::Batch(Batch::of_groups(&[], time).encoded().clone()));
            is_needed_to_lead(&Entry { log_id: Some(LogId { term: 2, index: 9 }), payload }, 2)
        };
        assert_eq!([BatchTime::catching_up(5), BatchTime::default()].map(is_needed), [true, false]);
    }
}
