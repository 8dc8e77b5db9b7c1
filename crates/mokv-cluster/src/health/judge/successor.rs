//! Decides which voters could lead, and whether the leader should hand over to one of them.
//!
//! The leader compares itself with the other voters, so a fault that affects all of them causes no transfer. After a
//! transfer, the old leader is barred from leading for a while. This keeps the leadership from moving back and forth.
//!
//! If a flaw puts the cluster or a voter out of service, a bar only delays the transfer. While no leader can commit,
//! the voters therefore take turns, so that writes resume as soon as one of them can. They take no turns while a voter
//! may be catching up, because each new leader would start that transfer again.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::{NodeId, majority};
use mokv_proto::internal::Health;
use mokv_raft::{Lag, Link, Quality};
use tokio::time::Instant;

use super::bars::Bars;
use crate::health::observe::{Observations, Voter};
use crate::health::timing::Timing;
use crate::health::verdict::HandOver;

/// Number of ping timeouts after which a link is assumed to drop large packets, if a large test ping is still
/// unanswered. A leader whose commits have stalled then transfers the leadership, even if no voter reports a problem.
/// One timeout would be too short, because a snapshot can saturate a slow link.
const LARGE_LOSS_TIMEOUTS: u32 = 5;

/// A disk counts as much slower than another if its writes take more than this many times as long.
const SLOWER_TIMES: u32 = 4;

/// A reason to hand over, from the most to the least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    FullDisk,
    NoProgress,
    CutLinks,
    PoorLinks,
    SlowDisk,
}

impl Flaw {
    /// Returns how long this flaw must last before the leader hands over. The delay gives the other voters' health
    /// reports time to arrive. It is longer if the successor `is_barred`.
    fn must_last(self, is_barred: bool, patience: Duration) -> Duration {
        match self {
            Self::NoProgress if is_barred => patience * 5,
            Self::CutLinks if is_barred => patience * 25,
            Self::FullDisk | Self::NoProgress => patience / 2,
            Self::CutLinks => patience * 3 / 2,
            Self::PoorLinks => patience * 3,
            Self::SlowDisk => patience * 5,
        }
    }

    fn describe(self, leader: &str) -> String {
        match self {
            Self::FullDisk => format!("the disk of the leader {leader} is full"),
            Self::NoProgress => {
                format!("the leader {leader} committed nothing, because too few voters got its entries")
            }
            Self::CutLinks => format!("the leader {leader} reached fewer voters than another voter did"),
            Self::PoorLinks => format!("the leader {leader} kept stalling or losing packets, unlike another voter"),
            Self::SlowDisk => format!("the disk of the leader {leader} was much slower than the others"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Leading {
    patience: Duration,
    /// The term, the leader's flaw and whether only barred voters lack it, and since when all that has been so.
    known: Option<((u64, Flaw, bool), Instant)>,
}

/// The part of the verdict that concerns this node as the leader.
#[derive(Default)]
pub(super) struct OfSelf {
    pub(super) successors: BTreeSet<NodeId>,
    pub(super) hand_over: Option<HandOver>,
    pub(super) large_pings: Vec<NodeId>,
}

impl Leading {
    pub(super) fn new(timing: Timing) -> Self {
        Self { patience: timing.patience, known: None }
    }

    pub(super) fn judge(&mut self, seen: &Observations, bars: &Bars, now: Instant) -> OfSelf {
        if !seen.leadership.is_leader() {
            return OfSelf::default();
        }
        let comparison = Comparison { seen, bars, patience: self.patience, now };
        let (term, found) = (seen.leadership.term, comparison.flaw().filter(|_| !mutant!(UnfitLeaderStays)));
        let state = found.as_ref().map(|(flaw, is_barred, _)| (term, *flaw, *is_barred));
        self.known = self.known.filter(|(known, _)| Some(*known) == state).or(state.zip(Some(now)));
        // Wait longer if the disks are slow. With slow disks, a transfer blocks writes for seconds, and a new leader
        // also needs seconds to catch up.
        let cost = if mutant!(HastyHandOver) { Duration::ZERO } else { seen.election_sync };
        let hand_over = found.zip(self.known).and_then(|((flaw, is_barred, to), (_, since))| {
            let is_due = now - since >= flaw.must_last(is_barred, self.patience) + cost;
            // A full disk needs no bar, because the node declines to lead while it lasts.
            is_due.then(|| HandOver { term, to, reason: flaw.describe(&seen.name), is_unfit: flaw != Flaw::FullDisk })
        });
        let fit = seen.voters.iter().filter(|(id, voter)| comparison.could_lead(voter) && !comparison.is_barred(**id));
        OfSelf { successors: fit.map(|(id, _)| *id).collect(), hand_over, large_pings: comparison.links_to_test() }
    }
}

/// Compares the leader with the other voters.
struct Comparison<'a> {
    seen: &'a Observations,
    bars: &'a Bars,
    patience: Duration,
    now: Instant,
}

impl Comparison<'_> {
    /// Returns the leader's most urgent flaw, and the voters that do not have it. The flag says that they are barred.
    fn flaw(&self) -> Option<(Flaw, bool, BTreeSet<NodeId>)> {
        let seen = self.seen;
        let reports = || self.answering().filter_map(|(id, voter)| Some((id, voter.link.health?)));
        let needed = majority(seen.voters.len() + 1);
        // Without a majority that has space, no other leader could commit either.
        let with_space: BTreeSet<_> = reports().filter(|(_, other)| !other.declines_lead).map(|(id, _)| id).collect();
        if seen.own.disk_full && with_space.len() >= needed {
            return Some((Flaw::FullDisk, false, with_space));
        }
        let is_slow = reports().filter(|(_, other)| self.is_much_slower(&seen.own, other)).count() >= needed;
        let links_from = |quality| seen.links().map(|link| u32::from(link.quality(self.now) >= quality)).sum();
        let if_stuck = if self.is_stuck() { u32::MAX } else { 0 };
        // A successor must have fewer doubtful links than the limit.
        let limits = [
            (Flaw::NoProgress, false, if_stuck),
            (Flaw::CutLinks, false, links_from(Quality::Down)),
            (Flaw::PoorLinks, false, links_from(Quality::Poor)),
            (Flaw::SlowDisk, false, if is_slow { u32::MAX } else { 0 }),
            (Flaw::CutLinks, true, if mutant!(BarOutlastsCut) { 0 } else { links_from(Quality::Down) }),
            (Flaw::NoProgress, true, if self.is_worth_waiting() { 0 } else { if_stuck }),
        ];
        limits.into_iter().find_map(|(flaw, is_barred, limit)| {
            let better = self.able().filter(|(id, doubtful)| self.is_barred(*id) == is_barred && *doubtful < limit);
            let better: BTreeSet<NodeId> = better.map(|(id, _)| id).collect();
            (!better.is_empty()).then_some((flaw, is_barred, better))
        })
    }

    fn answering(&self) -> impl Iterator<Item = (NodeId, &Voter)> {
        self.seen.voters.iter().filter(|(_, voter)| !voter.link.is_silent(self.now)).map(|(id, voter)| (*id, voter))
    }

    /// Returns the reachable voters whose log is behind the leader's by at least the duration `age`.
    fn lagging(&self, age: Duration) -> impl Iterator<Item = (NodeId, &Voter)> {
        self.answering().filter(move |(_, voter)| voter.lag.is_some_and(|lag| lag.behind >= age))
    }

    /// Returns the voters that could take over now, each with its number of links on which pings are late or fail.
    fn able(&self) -> impl Iterator<Item = (NodeId, u32)> {
        // Skip voters whose replication has stalled, because a successor needs the leader's whole log.
        let able = self.answering().filter(|(_, voter)| self.could_lead(voter) && !self.is_stalled(voter.lag));
        // If commits have stopped, also skip voters that still lack committed entries. They cannot win an election.
        let able = able.filter(|(_, voter)| voter.has_committed_entries || !self.is_stuck());
        able.filter_map(|(id, voter)| Some((id, voter.link.health?.doubtful_links)))
    }

    /// Returns whether `voter` is reachable, keeps up with the log, and is about as healthy as this node or healthier.
    fn could_lead(&self, voter: &Voter) -> bool {
        let own = &self.seen.own;
        let is_as_good = |other: Health| {
            !other.declines_lead && !self.is_much_slower(&other, own) && other.doubtful_links <= own.doubtful_links
        };
        voter.link.quality(self.now) < Quality::Down
            && voter.link.large_silent_since.is_none()
            && voter.link.health.is_none_or(is_as_good)
            && voter.lag.is_some_and(|lag| !lag.is_excessive)
    }

    fn is_barred(&self, node_id: NodeId) -> bool {
        self.seen.voters.get(&node_id).is_some_and(|voter| {
            voter.link.health.is_some_and(|health| health.is_barred)
                || (self.bars.has(node_id, voter.start, self.now) && !mutant!(UnfitLeaderReturns))
        })
    }

    fn is_much_slower(&self, one: &Health, other: &Health) -> bool {
        disk_delay(one) >= self.patience && disk_delay(one) > SLOWER_TIMES * disk_delay(other)
    }

    fn is_stalled(&self, lag: Option<Lag>) -> bool {
        lag.is_none_or(|lag| lag.stalled >= self.patience + self.seen.majority_sync)
    }

    /// Returns whether commits have stalled and a reachable voter shows a problem with this leader. Either the voter
    /// reports that it has no working leader, or it lags behind and large packets do not get through to it.
    fn is_stuck(&self) -> bool {
        let complains = |voter: &Voter| voter.link.health.is_some_and(|health| health.served_in_term == 0);
        let is_unserved = self.answering().any(|(_, voter)| complains(voter))
            || self.lagging(self.patience).any(|(_, voter)| self.misses_large_pings(&voter.link, LARGE_LOSS_TIMEOUTS));
        self.is_stalled(Some(self.seen.lag)) && is_unserved && !mutant!(StuckLeaderStays)
    }

    /// Returns whether the leader's disk works, and a lagging voter may still catch up. That voter must receive large
    /// packets, be able to store entries, and not have refused a snapshot.
    fn is_worth_waiting(&self) -> bool {
        let can_store = |health: Health| !health.declines_lead && disk_delay(&health) < self.patience;
        let may_catch_up = |(_, voter): (_, &Voter)| {
            !self.misses_large_pings(&voter.link, 1)
                && voter.link.health.is_some_and(can_store)
                && !voter.has_refused_snapshot
        };
        disk_delay(&self.seen.own) < self.patience && self.lagging(self.patience).any(may_catch_up)
    }

    /// Returns whether a large test ping on `link` has been unanswered for at least `timeouts` ping timeouts.
    fn misses_large_pings(&self, link: &Link, timeouts: u32) -> bool {
        link.large_silent_since.is_some_and(|since| self.now - since >= timeouts * link.patience())
    }

    /// If commits have stalled, returns the lagging voters that should get a large ping.
    ///
    /// A voter cannot take over as leader while its ping is unanswered, which can take long on a lossy link. So a voter
    /// is normally tested only after it has lagged for several timeouts. The test starts sooner if a possible successor
    /// is barred, because the leader needs the result to decide whether to hand over to that successor anyway.
    fn links_to_test(&self) -> Vec<NodeId> {
        let overdue = self.patience / 4;
        if self.seen.lag.stalled < overdue + self.seen.majority_sync {
            return Vec::new();
        }
        let has_barred = self.able().any(|(id, _)| self.is_barred(id));
        self.lagging(if has_barred { overdue } else { LARGE_LOSS_TIMEOUTS * self.patience }).map(|(id, _)| id).collect()
    }
}

/// Returns a node's current disk latency, taking any write in progress into account.
fn disk_delay(health: &Health) -> Duration {
    Duration::from_micros(health.disk_delay_us)
}
