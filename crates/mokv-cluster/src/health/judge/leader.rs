//! Decides whether this node has a working leader, and whether the cluster goes on without it.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::{NodeId, majority};
use mokv_proto::internal::Vote;
use mokv_raft::{Link, Quality, RaftRole};
use tokio::time::Instant;

use super::bars::Bars;
use super::suspicion::{Complaint, Signs, Suspicion};
use crate::health::observe::Observations;
use crate::health::timing::Timing;
use crate::health::verdict::{Absence, Cause, CutOff};

/// A node refuses calls once it has not reached a majority for this many times `election-timeout-max`. The delay lets
/// calls survive a short outage of the whole network.
const ISOLATED_AFTER: u32 = 2;

#[derive(Debug)]
pub(super) struct Following {
    timing: Timing,
    suspicion: Suspicion,
    /// The term and node ID of the leader that this node follows.
    followed: Option<Vote>,
    /// Why this node suspects that leader, if it does.
    suspected_for: Option<String>,
    /// The most recently suspected leader, and when the suspicion began. Used to detect a false alarm.
    alarm: Option<(NodeId, Instant)>,
    started: Instant,
    /// When this process last resumed after a stall, or when it started if it has never stalled.
    running_since: Instant,
    unserved_since: Option<Instant>,
}

/// The part of the verdict that concerns this node's leader.
pub(super) struct OfLeader {
    pub(super) absence: Option<Absence>,
    pub(super) cut_off: Option<CutOff>,
    pub(super) unserved_since: Option<Instant>,
    /// The leader, if its entries are overdue.
    pub(super) large_ping: Option<NodeId>,
    /// When this part changes if nothing more arrives.
    pub(super) due: Option<Instant>,
}

impl Following {
    pub(super) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            suspicion: Suspicion::new(timing.election_min + timing.election_max, now),
            followed: None,
            suspected_for: None,
            alarm: None,
            started: now,
            running_since: now,
            unserved_since: None,
        }
    }

    pub(super) fn judge(&mut self, seen: &Observations, bars: &mut Bars, now: Instant) -> OfLeader {
        // If this node itself was stalled, restart the timeouts, because answers may be waiting unread.
        if seen.late > self.timing.tick && !mutant!(StalledNodeSuspects) {
            self.running_since = now;
            self.suspicion.start_over(now);
        }
        if self.is_isolated(seen, Duration::ZERO, now) {
            self.suspicion.start_over(now);
        }
        if seen.own.disk_full || seen.writing_for > self.timing.patience / 4 {
            self.suspicion.note_own_disk(now);
        }
        self.follow(seen, bars, now);
        self.judge_alarm(seen, now);
        let leader = self.followed.and_then(|vote| Some((vote.node_id, &seen.voters.get(&vote.node_id)?.link)));
        let due = leader.and_then(|(leader, link)| self.first_due(seen, leader, link, now));
        let complaint = leader.zip(due.filter(|(due, _)| *due <= now)).map(|((leader, _), (_, why))| (leader, why));
        if let Some((leader, _)) = complaint.filter(|_| self.suspected_for.is_none()) {
            self.alarm = Some((leader, now));
        }
        self.suspected_for = complaint.map(|(leader, why)| why.describe(&seen.name_of(leader), &seen.name));
        let is_overdue = |link: &Link| link.unacknowledged.is_some_and(|(_, since)| now - since >= link.patience() / 4);
        OfLeader {
            absence: self.absence(seen, now),
            cut_off: self.cut_off(seen, now).filter(|_| !mutant!(CutOffNodeWaits)),
            unserved_since: self.unserved_since,
            large_ping: leader.filter(|(_, link)| is_overdue(link)).map(|(leader, _)| leader),
            due: due.map(|(due, _)| due).or(Some(self.started + self.timing.election_min)),
        }
    }

    /// Handles a change of leader. If this node suspected the old leader of failing, the old leader is barred from
    /// leading for a while.
    fn follow(&mut self, seen: &Observations, bars: &mut Bars, now: Instant) {
        let leadership = &seen.leadership;
        let leader =
            leadership.leader.as_ref().filter(|_| matches!(leadership.role, RaftRole::Follower | RaftRole::Learner));
        let followed = leader.map(|(node_id, _)| Vote { term: leadership.term, node_id: *node_id, committed: true });
        if followed != self.followed {
            if let Some((Vote { node_id, .. }, _)) = self.followed.zip(self.suspected_for.take()) {
                bars.add(node_id, seen.voters.get(&node_id).and_then(|voter| voter.start), now);
            }
            self.followed = followed;
            self.suspicion.start_over(now);
        }
    }

    /// Records a false alarm if the leader answered soon after this node suspected it.
    fn judge_alarm(&mut self, seen: &Observations, now: Instant) {
        let alarm = self.alarm.and_then(|(leader, at)| Some((&seen.voters.get(&leader)?.link, at)));
        if let Some((link, at)) = alarm.filter(|(link, at)| now - *at >= link.patience()) {
            self.alarm = None;
            if link.answered > Some(at) {
                self.suspicion.note_false_alarm(now);
            }
        }
    }

    fn first_due(
        &self,
        seen: &Observations,
        leader: NodeId,
        link: &Link,
        now: Instant,
    ) -> Option<(Instant, Complaint)> {
        let poor = seen.voters.iter().filter(|(id, voter)| **id != leader && voter.link.quality(now) == Quality::Poor);
        let signs = Signs {
            is_network_poor: 2 * poor.count() >= seen.voters.len(),
            patience: link.patience(),
            silent_since: link.silent_since,
            large_silent_since: link.large_silent_since,
            answered: link.answered,
            resumed: link.resumed,
            heartbeat_due: seen.contact? + self.timing.heartbeat,
        };
        self.suspicion.first_due(&signs, now)
    }

    /// Returns the leader that this node wants to replace.
    ///
    /// A restarted follower grants votes at once until its leader reaches it, and stands after one election timeout.
    /// openraft alone would wait twice as long.
    fn absence(&self, seen: &Observations, now: Instant) -> Option<Absence> {
        let exit = seen.exit.filter(|exit| exit.holds(seen.term, seen.contact));
        let suspected = self.followed.filter(|_| self.suspected_for.is_some()).map(|vote| (vote, Cause::Suspected));
        let (vote, cause) = suspected
            .or(exit.map(|exit| (exit.vote, Cause::Exited(exit.at))))
            .or(seen.leader_before_restart.map(|vote| (vote, Cause::NotSinceStart)))?;
        let name = seen.name_of(vote.node_id);
        let (reason, is_unfit) = match &self.suspected_for {
            _ if exit.is_some() => (format!("the process of the leader {name} is gone"), false),
            Some(reason) => (reason.clone(), true),
            None => (format!("the leader {name} has not reached this node since it started"), false),
        };
        let is_due = cause != Cause::NotSinceStart || now >= self.started + self.timing.election_min;
        Some(Absence { vote, cause, reason, is_unfit, may_stand: is_due && seen.votes && !seen.is_stopping })
    }

    /// Returns whether this node has no working leader and cannot reach a majority. A voter counts as unreachable only
    /// if it has been silent for at least the duration `least`.
    ///
    /// A voter that refuses connections does not count as unreachable, because it is known to be down.
    fn is_isolated(&self, seen: &Observations, least: Duration, now: Instant) -> bool {
        let is_silent = |link: &Link| {
            let since = link.silent_since.filter(|_| !link.is_refused);
            since.is_some_and(|since| now - since.max(self.running_since) >= least.max(link.patience()))
        };
        let leader = self.followed.and_then(|vote| seen.voters.get(&vote.node_id)).map(|leader| &leader.link);
        let leader_works =
            leader.is_some_and(|link| !is_silent(link) && link.health.is_none_or(|health| health.served_in_term > 0));
        let own = usize::from(seen.votes);
        let has_majority =
            own + seen.links().filter(|link| !is_silent(link)).count() >= majority(own + seen.voters.len());
        !leader_works && !seen.voters.is_empty() && !has_majority
    }

    /// Says why this node has no working leader. `patience` is that of its most distant link.
    fn trouble(&self, seen: &Observations, patience: Duration, now: Instant) -> Option<String> {
        // A follower must be in contact with the leader, and the leader must have heard from a quorum.
        let is_led = seen.leadership.leader.as_ref().is_some_and(|(leader, _)| match *leader == seen.node_id {
            true => seen.quorum_age.is_some_and(|age| age < patience + self.timing.heartbeat),
            false => seen.has_contact,
        });
        match &self.suspected_for {
            _ if seen.is_saving_vote => Some("its disk has not finished writing a vote".into()),
            Some(reason) => Some(reason.clone()),
            None if self.is_isolated(seen, Duration::ZERO, now) => {
                Some("it cannot reach a majority of the voters".into())
            }
            None => (!is_led).then(|| "no leader reaches it".into()),
        }
    }

    /// Records whether this node has a working leader, and decides whether it is cut off.
    fn cut_off(&mut self, seen: &Observations, now: Instant) -> Option<CutOff> {
        let patience = seen.links().map(Link::patience).max();
        let trouble = patience.and_then(|patience| self.trouble(seen, patience, now));
        self.unserved_since = self.unserved_since.or(Some(now)).filter(|_| trouble.is_some());
        // After this node loses its leader, ignore the other voters' health reports for one ping timeout. If the leader
        // has failed, the other voters need that long to notice.
        let noticed = self.unserved_since?.max(self.running_since) + patience?;
        // If this node leads, only a voter in a later term proves that the cluster has moved on.
        let least_term = if seen.leadership.is_leader() { seen.leadership.term + 1 } else { 1 };
        let is_served = |link: &Link| {
            link.health.is_some_and(|health| health.served_in_term >= least_term)
                && link.answered >= Some(noticed.max(link.resumed))
                && !link.is_silent(now)
        };
        match seen.links().any(is_served) {
            true => trouble.map(CutOff::LeftOut),
            false => self.is_isolated(seen, ISOLATED_AFTER * self.timing.election_max, now).then_some(CutOff::Isolated),
        }
    }
}
