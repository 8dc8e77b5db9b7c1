//! Tests of the verdict, on observations that are made by hand.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_raft::types::MemberInfo;
use mokv_raft::{Lag, Leadership, Link, RaftRole};

use super::*;
use crate::health::observe::{Probe, Voter};
use crate::health::verdict::{Readiness, Staleness};

const PATIENCE: Duration = Duration::from_millis(400);

const TIMING: Timing = Timing {
    tick: Duration::from_millis(100),
    patience: PATIENCE,
    heartbeat: Duration::from_millis(150),
    election_min: Duration::from_millis(600),
    election_max: Duration::from_millis(1200),
};

/// Returns what node 1 sees as the healthy leader of nodes 2 and 3.
fn healthy(now: Instant) -> Observations {
    let voter = |id: NodeId| {
        let mut link = Link::with_patience(PATIENCE, now);
        link.health = Some(internal::Health { served_in_term: 1, ..Default::default() });
        let (name, lag) = (format!("node-{id}"), Some(Lag::default()));
        (id, Voter { name, start: None, link, lag, has_committed_entries: true, has_refused_snapshot: false })
    };
    let leader = Some((1, MemberInfo::default()));
    Observations {
        node_id: 1,
        name: "node-1".into(),
        start: None,
        votes: true,
        is_stopping: false,
        is_leaving: false,
        leadership: Leadership { role: RaftRole::Leader, leader, term: 1, leader_changes: 1, failure: None },
        own: internal::Health::default(),
        voters: [voter(2), voter(3)].into(),
        lag: Lag::default(),
        misses_commits: false,
        writing_for: Duration::ZERO,
        is_saving_vote: false,
        majority_sync: Duration::ZERO,
        election_sync: Duration::ZERO,
        over_quota: None,
        contact: None,
        has_contact: false,
        quorum_age: Some(Duration::ZERO),
        term: 1,
        exit: None,
        leader_before_restart: None,
        probe: Some(Probe { began: now, has_caught_up: Some(true) }),
        not_a_member: None,
        awaited_restore: None,
        missing_level: None,
        is_listed: true,
        late: Duration::ZERO,
        processor_wait: None,
    }
}

fn link(seen: &mut Observations, voter: NodeId) -> &mut Link {
    &mut seen.voters.get_mut(&voter).expect("a voter").link
}

fn report(seen: &mut Observations, voter: NodeId) -> &mut internal::Health {
    link(seen, voter).health.as_mut().expect("a report")
}

fn fill(report: &mut internal::Health) {
    (report.disk_full, report.declines_lead) = (true, true);
}

fn silence(seen: &mut Observations, voter: NodeId) {
    let link = link(seen, voter);
    link.silent_since = Some(link.called - PATIENCE);
}

/// A judge, and the time of its last verdict.
struct Bench(Judge, Instant);

impl Bench {
    fn new() -> Self {
        let now = Instant::now() + PATIENCE;
        Self(Judge::new(TIMING, now), now)
    }

    /// Judges a healthy leader with the given `change` at each of `ticks` ticks, and returns the last judgement.
    fn run(&mut self, ticks: u32, change: impl Fn(&mut Observations)) -> Judgement {
        let judgements = (0..ticks).map(|_| {
            self.1 += TIMING.tick;
            let mut seen = healthy(self.1);
            change(&mut seen);
            self.0.judge(&seen, self.1)
        });
        judgements.reduce(|_, last| last).expect("a tick")
    }
}

/// Returns the voters to which a leader hands over within a minute.
fn better(change: impl Fn(&mut Observations)) -> Option<Vec<NodeId>> {
    Bench::new().run(600, change).verdict.hand_over.map(|due| due.to.into_iter().collect())
}

#[test]
fn a_healthy_leader_serves_and_stays() {
    let Judgement { verdict, report, .. } = Bench::new().run(600, |_| {});
    assert_eq!((verdict.readiness, verdict.hand_over, report.is_unready), (Readiness::Ready, None, false));
    assert_eq!(verdict.successors, BTreeSet::from([2, 3]));
}

#[test]
fn only_a_strict_gain_moves_the_leadership() {
    let disks = |own: u64, third: u64| {
        better(|seen| (seen.own.disk_delay_us, report(seen, 3).disk_delay_us) = (1000 * own, 1000 * third))
    };
    assert_eq!(disks(500, 2), Some(vec![2, 3]));
    assert_eq!(disks(300, 2), None, "the delay is short");
    assert_eq!(disks(700, 600), None, "a majority is slow in any case");
    let cut = |doubtful_of_third| {
        better(|seen| {
            silence(seen, 2);
            (seen.own.doubtful_links, report(seen, 3).doubtful_links) = (1, doubtful_of_third);
        })
    };
    assert_eq!(cut(0), Some(vec![3]));
    assert_eq!(cut(1), None, "voter 2 is down for all");
}

#[test]
fn a_bar_delays_the_end_of_a_cut_and_prevents_a_mere_improvement() {
    let barred = |ticks, change: fn(&mut Observations)| {
        let judged = Bench::new().run(ticks, |seen| {
            [2, 3].into_iter().for_each(|voter| report(seen, voter).is_barred = true);
            change(seen);
        });
        judged.verdict.hand_over.is_some()
    };
    assert!(!barred(100, |seen| silence(seen, 2)) && barred(101, |seen| silence(seen, 2)));
    assert!(!barred(600, |seen| seen.own.disk_delay_us = 500_000));
}

#[test]
fn a_stuck_leader_waits_only_for_a_voter_that_can_store_entries() {
    let waits = |change: fn(&mut Voter)| {
        let to = better(|seen| {
            let lag = Lag { behind: 2 * PATIENCE, stalled: 2 * PATIENCE, is_excessive: false };
            (report(seen, 2).served_in_term, report(seen, 3).is_barred) = (0, true);
            let lagging = seen.voters.get_mut(&2).expect("a voter");
            (seen.lag, lagging.lag) = (lag, Some(lag));
            change(lagging);
        });
        to.is_none()
    };
    assert!(waits(|_| {}));
    assert!(!waits(|voter| voter.link.health.iter_mut().for_each(|report| report.disk_delay_us = 400_000)));
    assert!(!waits(|voter| voter.link.health.iter_mut().for_each(fill)));
    assert!(!waits(|voter| voter.has_refused_snapshot = true));
}

#[test]
fn a_voter_that_does_not_answer_counts_as_neither_full_nor_free() {
    let with_full_leader = |change: fn(&mut Observations)| {
        let verdict = Bench::new().run(3, |seen| (fill(&mut seen.own), change(seen)).1).verdict;
        (verdict.shortage.of_disk, verdict.hand_over.is_some())
    };
    assert_eq!(with_full_leader(|_| {}), (false, true));
    assert_eq!(with_full_leader(|seen| fill(report(seen, 2))), (true, false));
    assert_eq!(with_full_leader(|seen| silence(seen, 2)), (false, false));
    assert_eq!(with_full_leader(|seen| (fill(report(seen, 2)), silence(seen, 2)).1), (false, false));
}

#[test]
fn a_short_election_does_not_count_as_stale() {
    let (mut bench, lose_leader) = (Bench::new(), |seen: &mut Observations| seen.leadership.leader = None);
    for _ in 0..5 {
        assert_eq!(bench.run(12, lose_leader).verdict.staleness, None);
        assert_eq!(bench.run(1, |_| {}).verdict.readiness, Readiness::Ready);
    }
    assert_eq!(bench.run(13, lose_leader).verdict.staleness, Some(Staleness::NoLeader));
    let behind = bench.run(1, |seen| (seen.lag.is_excessive, seen.misses_commits) = (true, true));
    assert_eq!(behind.verdict.staleness, Some(Staleness::Behind));
    assert_eq!(bench.run(1, |_| {}).verdict.staleness, None);
}

#[test]
fn a_probe_from_before_the_loss_of_the_leader_makes_no_node_ready() {
    let mut bench = Bench::new();
    let probe = healthy(bench.1).probe;
    bench.run(1, |seen| seen.leadership.leader = None);
    assert!(matches!(bench.run(5, |seen| seen.probe = probe).verdict.readiness, Readiness::NoLeader(_)));
}

#[test]
fn a_node_that_only_awaits_its_promotion_tells_the_leader_that_it_serves() {
    let judged = Bench::new().run(1, |seen| seen.is_listed = false);
    assert!(judged.verdict.readiness != Readiness::Ready && !judged.report.is_unready);
    assert!(!Bench::new().run(1, |seen| seen.awaited_restore = Some("why".into())).report.is_unready);
    assert!(Bench::new().run(1, |seen| seen.writing_for = Duration::from_secs(6)).report.is_unready);
}

#[test]
fn only_lasting_waits_are_blamed_on_the_processor() {
    let mut bench = Bench::new();
    let mut measure =
        |ticks, waited| bench.run(ticks, |seen| seen.processor_wait = Some(waited)).verdict.processor_wait;
    assert_eq!(measure(1, 100 * TIMING.tick), None, "one pause of the machine");
    assert_eq!(measure(100, TIMING.tick / 4), None);
    assert!(measure(100, TIMING.tick * 4 / 5).is_some_and(|percent| (79..=80).contains(&percent)));
    assert_eq!(measure(3, Duration::ZERO), None);
}
