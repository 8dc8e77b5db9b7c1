//! Transfers the leadership if commits have stalled, or if another voter has a faster disk or better network links.
//!
//! The leader compares itself with the other voters, so a fault that affects all of them causes no transfer. After a
//! transfer, the old leader is barred from leading for a while. This keeps the leadership from moving back and forth.
//! The bar is ignored only if the new leader commits nothing, or one of its links stays down for a long time.
//! Otherwise the cluster or the unreachable voter would be out of service until the bar expires. While no leader can
//! commit, the voters therefore take turns, so that writes resume as soon as one of them can. They take no turns while
//! a voter may be catching up, because each new leader would start that transfer again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::majority;
use mokv_proto::internal::Health;
use mokv_raft::types::NodeId;
use mokv_raft::{Link, Quality, Raft, Replacement, disk_delay, is_much_slower};
use tokio::time::{Instant, sleep, timeout};

/// Timeout for a leadership transfer. If the transfer fails, the followers get no more heartbeats, so they hold an
/// election.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before the leader retries a failed transfer.
const TRY_AGAIN: Duration = Duration::from_secs(10);

/// Number of ping timeouts after which a link is assumed to drop large packets, if a large test ping is still
/// unanswered. A leader whose commits have stalled then transfers the leadership, even if no voter reports a problem.
/// One timeout would be too short, because a snapshot can saturate a slow link.
const LARGE_LOSS_TIMEOUTS: u32 = 5;

/// A reason to hand over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    NoProgress,
    CutLinks,
    PoorLinks,
    SlowDisk,
    /// The leader cannot reach some voters, and every voter with better links is temporarily barred from leading.
    LastingCut,
    /// Commits have stalled, and every voter that could take over is temporarily barred from leading.
    LastingStall,
}

impl Flaw {
    /// Returns how long this problem must persist before the leader transfers the leadership. The delay gives the other
    /// voters' health reports time to arrive.
    fn must_last(self, patience: Duration) -> Duration {
        match self {
            Self::NoProgress => patience / 2,
            Self::CutLinks => patience * 3 / 2,
            Self::PoorLinks => patience * 3,
            Self::SlowDisk | Self::LastingStall => patience * 5,
            Self::LastingCut => patience * 25,
        }
    }

    fn describe(self, leader: &str) -> String {
        match self {
            Self::NoProgress | Self::LastingStall => {
                format!("the leader {leader} committed nothing, because too few voters got its entries")
            }
            Self::CutLinks | Self::LastingCut => {
                format!("the leader {leader} reached fewer voters than another voter did")
            }
            Self::PoorLinks => format!("the leader {leader} kept stalling or losing packets, unlike another voter"),
            Self::SlowDisk => format!("the disk of the leader {leader} was much slower than the others"),
        }
    }
}

/// What the leader knows about itself and the other voters.
#[derive(Debug)]
struct Comparison {
    patience: Duration,
    /// Whether commits have stalled and a reachable voter shows a problem with this leader. Either the voter reports
    /// that it has no working leader, or it lags behind and large packets do not get through to it.
    is_stuck: bool,
    /// Whether any lagging voter may still catch up. That requires a voter that receives large packets, can store
    /// entries, and has not refused a snapshot.
    has_voter_catching_up: bool,
    disk_delay: Duration,
    down_links: u32,
    /// Number of links that are poor or down.
    bad_links: u32,
    /// The disk delay of each other voter, if it is known.
    other_disks: Vec<Option<Duration>>,
    /// The voters that could take over as leader, each with its number of links on which pings are late or fail.
    successors: Vec<(NodeId, u32)>,
    /// The voters that could take over as leader, but are temporarily barred because they recently led poorly. Each is
    /// paired with its number of links on which pings are late or fail.
    barred: Vec<(NodeId, u32)>,
}

impl Comparison {
    fn of(raft: &Raft, node_id: NodeId) -> Self {
        let (links, now) = (raft.links().all(), Instant::now());
        let patience = raft.links().patience();
        let is_stalled = |node| raft.lag_of(node).is_none_or(|lag| lag.stalled >= patience + raft.majority_sync());
        let complains =
            |link: &Link| !link.is_silent(now) && link.health.is_some_and(|health| health.served_in_term == 0);
        let may_catch_up = |(voter, link): (NodeId, &Link)| {
            let has_refused = raft.term_state().has_refused_snapshot(voter);
            !misses_large_pings(link, 1, now) && can_store(link.health, patience) && !has_refused
        };
        let lagging = lagging_voters(raft, &links, patience);
        let is_unserved = links.values().any(complains)
            || lagging.values().any(|link| misses_large_pings(link, LARGE_LOSS_TIMEOUTS, now));
        let is_stuck = is_stalled(node_id) && is_unserved && !mutant!(StuckLeaderStays);
        // Skip voters whose replication has stalled, because a successor needs the leader's whole log.
        let able = links.iter().filter(|(voter, _)| raft.could_lead(**voter) && !is_stalled(**voter));
        // If commits have stopped, also skip voters that still lack committed entries. They cannot win an election.
        let able = able.filter(|(voter, _)| !is_stuck || raft.has_committed_entries(**voter));
        let able = able.filter_map(|(voter, link)| Some((*voter, link.health?.doubtful_links)));
        let (successors, barred) = able.partition(|(voter, _)| raft.is_fit_to_lead(*voter));
        Self {
            patience,
            is_stuck,
            has_voter_catching_up: lagging.into_iter().any(may_catch_up),
            disk_delay: disk_delay(&raft.health()),
            down_links: raft.links().count_from(Quality::Down),
            bad_links: raft.links().count_from(Quality::Poor),
            other_disks: links
                .values()
                .map(|link| link.health.as_ref().filter(|_| !link.is_silent(now)).map(disk_delay))
                .collect(),
            successors,
            barred,
        }
    }

    /// Returns the leader's most urgent flaw, and the voters that do not have that flaw.
    fn flaw(&self) -> Option<(Flaw, BTreeSet<NodeId>)> {
        let faster =
            self.other_disks.iter().flatten().filter(|other| is_much_slower(self.disk_delay, **other, self.patience));
        let is_slow = faster.count() >= majority(self.other_disks.len() + 1);
        let if_stuck = if self.is_stuck { u32::MAX } else { 0 };
        let is_worth_waiting = self.has_voter_catching_up && self.disk_delay < self.patience;
        let limits = [
            (Flaw::NoProgress, if_stuck),
            (Flaw::CutLinks, self.down_links),
            (Flaw::PoorLinks, self.bad_links),
            (Flaw::SlowDisk, if is_slow { u32::MAX } else { 0 }),
            (Flaw::LastingCut, if mutant!(BarOutlastsCut) { 0 } else { self.down_links }),
            (Flaw::LastingStall, if is_worth_waiting { 0 } else { if_stuck }),
        ];
        limits.into_iter().find_map(|(flaw, limit)| {
            let ignores_bar = matches!(flaw, Flaw::LastingStall | Flaw::LastingCut);
            let candidates = if ignores_bar { &self.barred } else { &self.successors };
            let better = candidates.iter().filter(|(_, doubtful)| *doubtful < limit);
            let better: BTreeSet<NodeId> = better.map(|(voter, _)| *voter).collect();
            (!better.is_empty()).then_some((flaw, better))
        })
    }
}

/// Returns the reachable voters whose log is behind the leader's by at least the duration `age`.
fn lagging_voters<'a>(raft: &Raft, links: &'a BTreeMap<NodeId, Link>, age: Duration) -> BTreeMap<NodeId, &'a Link> {
    let reachable =
        links.iter().filter(|(_, link)| !link.is_silent(Instant::now())).map(|(voter, link)| (*voter, link));
    reachable.filter(|(voter, _)| raft.lag_of(*voter).is_some_and(|lag| lag.behind >= age)).collect()
}

/// Returns whether `link` seems to drop large packets: a large test ping has been unanswered for at least `timeouts`
/// ping timeouts.
fn misses_large_pings(link: &Link, timeouts: u32, now: Instant) -> bool {
    link.large_silent_since.is_some_and(|since| now - since >= timeouts * link.patience())
}

/// Returns whether a voter's health report shows that it can store entries.
fn can_store(health: Option<Health>, patience: Duration) -> bool {
    health.is_some_and(|health| !health.declines_lead && disk_delay(&health) < patience)
}

/// If commits have stalled, sends large pings to the lagging voters, to test whether large packets reach them.
///
/// A voter cannot take over as leader while its ping is unanswered, which can take long on a lossy link. So a voter is
/// normally tested only after it has lagged for several timeouts.
///
/// The test starts sooner if a possible successor is temporarily barred from leading. The leader needs the result to
/// decide whether to hand over to that successor anyway.
fn test_links_if_stalled(raft: &Raft, comparison: &Comparison) {
    let overdue = comparison.patience / 4;
    if raft.lag().stalled >= overdue + raft.majority_sync() {
        let age = if comparison.barred.is_empty() { LARGE_LOSS_TIMEOUTS * comparison.patience } else { overdue };
        lagging_voters(raft, &raft.links().all(), age)
            .into_keys()
            .for_each(|voter| raft.links().test_large_packets(voter));
    }
}

/// Transfers the leadership whenever this node leads and another voter would be a better leader.
pub(super) async fn hand_over_if_unfit(raft: Raft, node_id: NodeId) {
    let mut leadership = raft.leadership();
    while let Ok(term) = leadership.wait_for(|now| now.is_leader()).await.map(|now| now.term) {
        let (flaw, better) = tokio::select! {
            biased;
            () = raft.until_deposed(term) => continue,
            found = lasting_flaw(&raft, node_id), if !mutant!(UnfitLeaderStays) => found,
        };
        let reason = flaw.describe(&raft.name_of(node_id));
        tracing::warn!(term, "{reason}; handing over the leadership");
        raft.note_replacement(Replacement { term, reason, is_unfit: true });
        raft.links().bar(node_id);
        raft.hand_over(|to| better.contains(&to.node_id), HAND_OVER_TIMEOUT).await;
        drop(timeout(TRY_AGAIN, raft.until_deposed(term)).await);
    }
}

async fn lasting_flaw(raft: &Raft, node_id: NodeId) -> (Flaw, BTreeSet<NodeId>) {
    let mut known: Option<(Flaw, Instant)> = None;
    loop {
        sleep(raft.heartbeat_interval()).await;
        let comparison = Comparison::of(raft, node_id);
        test_links_if_stalled(raft, &comparison);
        let Some((flaw, better)) = comparison.flaw() else {
            known = None;
            continue;
        };
        known.take_if(|(earlier, _)| *earlier != flaw);
        // Wait longer if the disks are slow. With slow disks, a transfer blocks writes for seconds, and a new leader
        // also needs seconds to catch up.
        let cost = if mutant!(HastyHandOver) { Duration::ZERO } else { raft.election_sync_time() };
        if known.get_or_insert((flaw, Instant::now())).1.elapsed() >= flaw.must_last(comparison.patience) + cost {
            return (flaw, better);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares a leader with voters 2 and 3. `own` holds the leader's disk delay and its numbers of down and bad
    /// links.
    fn flaw(own: (u64, u32, u32), disks: [u64; 2], doubtful: [u32; 2]) -> Option<(Flaw, Vec<NodeId>)> {
        let comparison = Comparison {
            patience: Duration::from_millis(400),
            is_stuck: false,
            has_voter_catching_up: false,
            disk_delay: Duration::from_millis(own.0),
            down_links: own.1,
            bad_links: own.2,
            other_disks: disks.map(|millis| Some(Duration::from_millis(millis))).into(),
            successors: [2, 3].into_iter().zip(doubtful).collect(),
            barred: Vec::new(),
        };
        comparison.flaw().map(|(flaw, better)| (flaw, better.into_iter().collect()))
    }

    #[test]
    fn only_a_voter_that_reports_a_working_disk_can_store_entries() {
        let stores = |health| can_store(health, Duration::from_millis(400));
        assert!(stores(Some(Health::default())));
        assert!(!stores(Some(Health { disk_delay_us: 400_000, ..Health::default() })), "the disk hangs");
        assert!(!stores(Some(Health { declines_lead: true, ..Health::default() })), "the disk is full");
        assert!(!stores(None), "the voter has sent no report yet");
    }

    #[test]
    fn only_a_strict_gain_moves_the_leadership() {
        assert_eq!(flaw((500, 0, 0), [1, 2], [0, 0]), Some((Flaw::SlowDisk, vec![2, 3])));
        assert_eq!(flaw((300, 0, 0), [1, 2], [0, 0]), None, "the delay is short");
        assert_eq!(flaw((700, 0, 0), [1, 600], [0, 0]), None, "a majority is slow in any case");
        assert_eq!(flaw((1, 1, 1), [1, 1], [1, 0]), Some((Flaw::CutLinks, vec![3])));
        assert_eq!(flaw((1, 1, 1), [1, 1], [2, 1]), None, "voter 2 is down for all");
        assert_eq!(flaw((1, 0, 2), [1, 1], [1, 1]), Some((Flaw::PoorLinks, vec![2, 3])));
        assert_eq!(flaw((1, 0, 2), [1, 1], [2, 2]), None, "all links are poor");
    }
}
