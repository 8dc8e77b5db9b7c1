//! Measures replication lag: how old a node's oldest missing entry is, and how long the node has made no progress.
//!
//! Each node compares its applied index with its latest read index and with the other voters' applied indexes. The
//! leader compares its applied index with the end of its log, and also tracks each member's acknowledgements.
//!
//! The lag is sampled whenever it is read, which the health verdict does several times a second.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::LogId;
use mokv_store::Position;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::Raft;
use crate::types::{NodeId, log_id_to_proto};

/// A node that is still making progress may lag this many times as long as a node that has stalled.
const BEHIND_TIMES: u32 = 4;

/// Number of disk syncs whose duration is added to the tolerated replication lag. An entry may have to wait for two:
/// the sync in progress, and then its own.
const SYNCS: u32 = 2;

/// Maximum number of log positions that are tracked while a node has yet to reach them. At the limit, new positions are
/// ignored, because only the oldest one determines the node's lag.
const GOALS_MAX: usize = 256;

/// Slowest link speed that the replication timeouts allow for, in bytes per second.
const BYTES_PER_SECOND_MIN: f64 = 400_000.0;

/// Returns the time needed to send an append request of `bytes` bytes over the slowest tolerated link.
pub(crate) fn transfer_time(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)
}

/// How far one node lags, in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lag {
    /// Age of the oldest entry that the node lacks.
    pub behind: Duration,
    /// Time for which the node has been behind without making progress. Zero if it is up to date.
    pub stalled: Duration,
    /// Whether the lag is too high. More lag is tolerated if the voters' disks are slow or the entries are large.
    pub is_excessive: bool,
}

/// The log positions that one node has yet to reach, each with the time at which it was first seen.
#[derive(Debug, Default)]
struct Goals {
    open: VecDeque<(Instant, Position)>,
    /// The node's current position, and when it got there.
    reached: Option<(Option<Position>, Instant)>,
}

impl Goals {
    fn add(&mut self, goal: Position, now: Instant) {
        if self.open.len() < GOALS_MAX && self.open.back().is_none_or(|(_, last)| *last < goal) {
            self.open.push_back((now, goal));
        }
    }

    fn reach(&mut self, position: Option<Position>, now: Instant) {
        self.open.retain(|(_, goal)| Some(*goal) > position);
        self.reached.take_if(|(before, _)| *before != position);
        self.reached.get_or_insert((position, now));
    }

    /// Computes the lag. `patience` is the time allowed without progress, and `sync` is the current duration of a disk
    /// sync.
    fn lag(&self, patience: Duration, sync: Duration, now: Instant) -> Lag {
        let behind = self.open.front().map_or(Duration::ZERO, |(since, _)| now - *since);
        let stalled = self.reached.map_or(behind, |(_, since)| behind.min(now - since));
        let limit = patience + SYNCS * sync;
        Lag {
            behind,
            stalled,
            is_excessive: (stalled > limit || behind > BEHIND_TIMES * limit) && !mutant!(LagIgnored),
        }
    }
}

/// The log positions that each node has yet to reach. A follower tracks only itself, and the leader tracks all members.
/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lags(Arc<Mutex<BTreeMap<NodeId, Goals>>>);

impl Lags {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Goals>> {
        self.0.locked()
    }
}

fn position(LogId { term, index }: LogId) -> Position {
    Position { term, index }
}

impl Raft {
    /// Records a read index for measuring lag. This node counts as behind until it has applied `entry`.
    pub fn note_read_index(&self, entry: LogId) {
        self.lags.lock().entry(self.node_id).or_default().add(position(entry), Instant::now());
    }

    /// Returns how far this node lags.
    pub fn lag(&self) -> Lag {
        self.lag_of(self.node_id).unwrap_or_default()
    }

    /// Returns the replication lag of `member`. A follower knows only its own lag, and returns `None` for other
    /// members.
    pub fn lag_of(&self, member: NodeId) -> Option<Lag> {
        self.sample_progress();
        let sync = self.majority_sync();
        // Allow time to transfer the missing entries. A follower learns their size from the leader's ping responses.
        let links = self.links.all().into_values().filter(|link| !link.is_silent(Instant::now()));
        let told = links.filter_map(|link| Some(link.unacknowledged?.0.bytes)).max();
        let lags = self.lags.lock();
        let goals = lags.get(&member)?;
        let reached = goals.reached.and_then(|(position, _)| position).map_or(0, |position| position.index);
        let bytes = match self.is_leader() {
            true => Some(self.log.next_append_bytes(reached)),
            false => told.filter(|_| self.log.has_room()),
        };
        Some(goals.lag(self.answer_timeout() + transfer_time(bytes.unwrap_or(0)), sync, Instant::now()))
    }

    /// Returns the last entry that `member` has acknowledged, or `Some(None)` if it has acknowledged none. Returns
    /// `None` unless this node is the leader of `member`.
    pub(crate) fn matched(&self, member: NodeId) -> Option<Option<Position>> {
        let matched = *self.raft.metrics().borrow_watched().replication.as_ref()?.get(&member)?;
        Some(matched.map(|entry| position(log_id_to_proto(&entry))))
    }

    /// Returns whether `member` has acknowledged every entry that this leader has applied.
    pub fn has_committed_entries(&self, member: NodeId) -> bool {
        let applied = self.applied.borrow().applied;
        self.matched(member).flatten() >= applied
    }

    fn sample_progress(&self) {
        let matched = self.raft.metrics().borrow_watched().replication.clone();
        let last = self.log.last().filter(|_| matched.is_some()).map(|last| position(log_id_to_proto(&last)));
        let matched = matched.into_iter().flatten();
        let mut reached: BTreeMap<_, _> =
            matched.map(|(member, entry)| (member, entry.map(|entry| position(log_id_to_proto(&entry))))).collect();
        reached.insert(self.node_id, self.applied.borrow().applied);
        let elsewhere = self.links.all().into_values().filter_map(|link| link.health?.applied).map(position).max();
        let (mut lags, now) = (self.lags.lock(), Instant::now());
        lags.retain(|member, _| reached.contains_key(member));
        for (member, position) in reached {
            let goals = lags.entry(member).or_default();
            last.max(elsewhere).into_iter().for_each(|goal| goals.add(goal, now));
            goals.reach(position, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the first second in which the lag is excessive. Each second brings ten entries.
    fn excessive_at(applied_per_second: u64, sync: Duration) -> Option<u64> {
        let (start, mut goals) = (Instant::now(), Goals::default());
        (0..60).find(|second| {
            let now = start + Duration::from_secs(*second);
            goals.add(Position { term: 1, index: 10 * (second + 1) }, now);
            goals.reach(Some(Position { term: 1, index: applied_per_second * second }), now);
            goals.lag(SECOND, sync, now).is_excessive
        })
    }

    #[test]
    fn standing_still_counts_sooner_than_being_slow() {
        assert_eq!(excessive_at(0, Duration::ZERO), Some(2));
        assert_eq!(excessive_at(0, SECOND), Some(4), "most disks are slow");
        assert_eq!(excessive_at(5, Duration::ZERO), Some(9));
        assert_eq!(excessive_at(10, Duration::ZERO), None);
    }
}
