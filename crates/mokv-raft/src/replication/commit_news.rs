//! Piggybacks commit index updates on the next append request that carries entries.
//!
//! openraft sends every new commit index immediately, using an empty request if it has no entries to send. Under a
//! steady write load, half of all requests would be empty. A follower with watchers still gets each commit at once, unless
//! the leader is so busy that the next entries will follow anyway.

use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout_at};

use crate::types::TypeConfig;

/// Maximum time to delay a commit index update while waiting for entries to send with it.
///
/// When writes stop, followers without watchers see the last write this much later than the leader. Linearizable reads
/// are not delayed, because their quorum round also carries the commit index.
const WAIT: Duration = Duration::from_millis(1);

/// With this many writes in flight, the next entries will follow a commit at once.
pub(crate) const BUSY_WRITES: u64 = 8;

/// Holds back each empty append request for up to `WAIT` unless it `is_urgent`, and drops it if a newer request arrives in
/// that time.
///
/// A dropped request needs no response, because openraft treats each response as acknowledging all earlier requests
/// too.
pub(crate) fn with_entries<S>(
    requests: S,
    is_urgent: impl Fn() -> bool + Send,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
{
    stream::unfold((requests.fuse(), is_urgent), |(mut requests, is_urgent)| async move {
        let mut request = requests.next().await?;
        let until = Instant::now() + WAIT;
        while request.entries.is_empty()
            && !is_urgent()
            && let Ok(Some(next)) = timeout_at(until, requests.next()).await
        {
            request = next;
        }
        Some((request, (requests, is_urgent)))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use openraft::Vote;
    use tokio::sync::mpsc;

    use super::*;
    use crate::types::log_id;

    /// Builds an append request with commit index `committed` and an optional blank entry at index `entry`.
    fn request(entry: Option<u64>, committed: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: entry
                .map(|index| openraft::Entry { log_id: log_id(1, index), payload: openraft::EntryPayload::Blank })
                .into_iter()
                .collect(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_sent_with_next_entry_or_after_delay() {
        let ((requests, sent), is_urgent) = (mpsc::unbounded_channel(), AtomicBool::new(false));
        let sent = Box::pin(stream::unfold(sent, |mut sent| async move { Some((sent.recv().await?, sent)) }));
        let mut received = Box::pin(with_entries(sent, || is_urgent.load(Relaxed)));
        let mut next = async || received.next().await.map(|request| (request.entries.len(), request.leader_commit));
        let send = |request| requests.send(request).expect("open");

        let began = Instant::now();
        send(request(Some(1), 0));
        assert_eq!(next().await, Some((1, Some(log_id(1, 0)))));
        send(request(None, 1));
        send(request(Some(2), 1));
        assert_eq!(next().await, Some((1, Some(log_id(1, 1)))), "the commit index should be sent with the next entry");
        assert_eq!(began.elapsed(), Duration::ZERO);

        send(request(None, 2));
        send(request(None, 3));
        assert_eq!(next().await, Some((0, Some(log_id(1, 3)))), "only the latest commit index should be sent");
        assert!(began.elapsed() >= WAIT);

        let began = Instant::now();
        is_urgent.store(true, Relaxed);
        send(request(None, 3));
        assert_eq!((next().await, began.elapsed()), (Some((0, Some(log_id(1, 3)))), Duration::ZERO));
        is_urgent.store(false, Relaxed);

        send(request(None, 4));
        drop(requests);
        assert_eq!(next().await, Some((0, Some(log_id(1, 4)))), "the final commit index should be sent");
        assert_eq!(next().await, None);
    }
}
