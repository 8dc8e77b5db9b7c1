//! Takes snapshots and purges old entries as the log grows. Each tick acts only on the current state, so a missed tick
//! is harmless.
//!
//! A snapshot always contains the full state. To bound write amplification for large stores, the next snapshot is taken
//! only after the log has grown by a fixed fraction of the store's size.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_raft::snapshot::Snapshots;
use mokv_raft::{Member, Parts};
use mokv_store::Position;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

/// Interval between checks of the log size.
const TICK: Duration = Duration::from_millis(500);

/// The next snapshot is taken once the log has grown by a quarter (`1 / GROWTH_PART`) of the store's size.
///
/// Each byte added to the log therefore causes about four bytes of snapshot writes. Waiting longer would reduce these
/// writes, but a restart would have more of the log to replay.
const GROWTH_PART: u64 = 4;

/// With large key-value pairs, a snapshot is due once the log has grown by half (`1 / LARGE_GROWTH_PART`) of the
/// store's size.
///
/// A long log of large pairs barely slows a restart, because they replay about as fast as they load from a snapshot.
const LARGE_GROWTH_PART: u64 = 2;

/// Key-value pairs count as large if their average size exceeds this many bytes.
const LARGE_PAIR_BYTES: u64 = 2 << 10;

/// The leader keeps log entries for a lagging member only if the member has responded within this time.
const HEARD_WITHIN: Duration = Duration::from_secs(10);

/// Spawns the log compaction task. See
/// [`NodeOptions::snapshot_log_bytes`](crate::NodeOptions::snapshot_log_bytes).
pub(crate) fn start(parts: &Parts, snapshots: Snapshots, snapshot_log_bytes: u64, hold: watch::Receiver<Option<u64>>) {
    parts.tasks.spawn(keep_short(parts.clone(), snapshots, snapshot_log_bytes, hold));
}

async fn keep_short(parts: Parts, snapshots: Snapshots, snapshot_log_bytes: u64, hold: watch::Receiver<Option<u64>>) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let snapshot_bytes = snapshots.latest().map_or(0, |snapshot| snapshot.size);
        let backed_up = hold.borrow().unwrap_or(u64::MAX);
        let (content_bytes, keys) = (parts.store.content_bytes(), parts.store.stats().keys);
        let growth = snapshot_log_bytes.max(allowed_growth(snapshot_bytes, content_bytes, keys));
        if snapshots.needs_replacement() {
            parts.raft.start_snapshot().await;
        }
        compact_log(&parts, snapshot_bytes, growth, backed_up).await;
    }
}

/// Returns the number of bytes that may be added to the log before the next snapshot is due.
///
/// The first two arguments estimate the store's size, and the larger one is used. `snapshot_bytes` does not count keys
/// added since the last snapshot, and `content_bytes` does not count sessions and leases.
fn allowed_growth(snapshot_bytes: u64, content_bytes: u64, keys: u64) -> u64 {
    let has_large_pairs = content_bytes > keys * LARGE_PAIR_BYTES;
    snapshot_bytes.max(content_bytes) / if has_large_pairs { LARGE_GROWTH_PART } else { GROWTH_PART }
}

/// Takes a snapshot once the log has grown by `growth` bytes, and purges old log entries.
///
/// The newest `growth` bytes of the log are always kept. Older entries are kept if a lagging member needs them or if
/// they are not backed up yet. These older entries are limited to `snapshot_bytes`, because beyond that size it is
/// cheaper to send a snapshot.
async fn compact_log(parts: &Parts, snapshot_bytes: u64, growth: u64, backed_up: u64) {
    let Parts { raft, log, store, .. } = parts;
    let progress = raft.progress();
    let has_grown = log.bytes_since(progress.snapshot) > growth;
    if has_grown && has_news(store.stats().applied, progress.snapshot) {
        raft.start_snapshot().await;
    }
    // Read `last_log` first and the members' lag second. If an entry is appended in between, a member only appears
    // further behind than it is, which is safe.
    let held = held_by_all(&raft.members(), progress.last_log).min(backed_up);
    let upto = log.droppable_keeping(growth).min(held).max(log.droppable_keeping(growth + snapshot_bytes));
    let upto = upto.min(progress.snapshot);
    if upto > progress.purged {
        raft.purge(upto).await;
    }
}

/// Returns whether any entry has been applied since the last snapshot.
///
/// The log can grow while no entries are applied. Taking a snapshot could then fail, and openraft would treat that as a
/// disk failure.
fn has_news(applied: Option<Position>, snapshot: u64) -> bool {
    mutant!(SnapshotOfNothing) || applied.is_some_and(|applied| applied.index > snapshot)
}

/// Returns the highest log index that all recently active members have received. Only the leader tracks replication, so
/// on a follower the result is always `last_log`.
fn held_by_all(members: &[Member], last_log: u64) -> u64 {
    if mutant!(LogOfReceiverDropped) {
        return last_log;
    }
    let lags = members.iter().filter(|member| member.was_heard_within(HEARD_WITHIN)).filter_map(|member| member.lag);
    last_log.saturating_sub(lags.max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use mokv_raft::types::MemberInfo;
    use mokv_store::command::{self, Batch};
    use mokv_store::{ClusterTime, Store};

    use super::*;

    #[test]
    fn a_growing_store_waits_longer_for_its_snapshot() {
        assert_eq!(allowed_growth(1200, 1150, 10), 300, "keys were overwritten");
        assert_eq!(allowed_growth(1200, 1600, 10), 400, "keys were added");
        assert_eq!(allowed_growth(100_000, 100_000, 10), 50_000, "the pairs are large");
    }

    /// If memory overhead counted, tiny pairs could raise the limit faster than the log grows. A snapshot would then
    /// never be due.
    #[test]
    fn tiny_pairs_do_not_postpone_the_snapshot_forever() {
        let commands: Vec<_> = (0..1000_u16).map(|number| command::set(number.to_be_bytes().to_vec(), "")).collect();
        let (store, time) = (Store::new(), ClusterTime::default());
        store.apply(Position { term: 1, index: 1 }, time, &commands).expect("apply");
        let log_bytes = Batch::new(&commands, time).encoded().len() as u64;
        assert!((1..log_bytes / 2).contains(&allowed_growth(0, store.content_bytes(), 1000)));
    }

    #[test]
    fn snapshot_requires_newly_applied_entries() {
        let applied = |index| Some(Position { term: 2, index });
        assert!(!has_news(None, 0), "nothing is applied");
        assert!(!has_news(applied(7), 7) && has_news(applied(8), 7));
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "nothing is applied")]
    fn planted_snapshot_of_nothing() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::SnapshotOfNothing));
        snapshot_requires_newly_applied_entries();
    }

    #[test]
    fn log_is_kept_for_active_members() {
        let member = |lag, heard: Option<u64>| Member {
            node_id: 1,
            info: MemberInfo::default(),
            is_voter: true,
            lag,
            last_heard: heard.map(Duration::from_secs),
            has_entries: true,
            serves: true,
        };
        let (leader, near) = (member(Some(0), Some(0)), member(Some(5), Some(1)));
        assert_eq!(held_by_all(&[leader.clone(), near.clone()], 100), 95);
        // Keep the whole log for a member that is still receiving a snapshot.
        assert_eq!(held_by_all(&[leader.clone(), near, member(Some(100), Some(2))], 100), 0);
        assert_eq!(held_by_all(&[leader.clone(), member(Some(100), Some(11))], 100), 100, "member is offline");
        assert_eq!(held_by_all(&[leader, member(Some(100), None)], 100), 100, "member never responded");
        assert_eq!(held_by_all(&[member(None, Some(0)), member(None, None)], 100), 100, "followers don't track lag");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "95")]
    fn planted_log_of_receiver_dropped() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::LogOfReceiverDropped));
        log_is_kept_for_active_members();
    }
}
