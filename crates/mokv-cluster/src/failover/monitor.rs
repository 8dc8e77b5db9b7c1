//! Monitors pings and heartbeats to detect that the leader may have failed, or that this node is cut off from the
//! cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::Vote;
use mokv_raft::types::NodeId;
use mokv_raft::{Leadership, Link, Parts, Quality, RaftRole};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::suspicion::{Complaint, Signs, Suspicion};

/// A node refuses calls once it has not reached a majority for this many times `election-timeout-max`. The delay lets
/// calls survive a short outage of the whole network.
const ISOLATED_AFTER: u32 = 2;

/// A leader that this node wants to replace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Suspect {
    /// The leader's term and node ID.
    pub(super) vote: Vote,
    /// Why the leader is suspected. This text is logged.
    pub(super) reason: String,
}

/// Reason why this node refuses calls immediately, so that clients try another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CutOff {
    /// This node cannot reach a majority of the voters, so the cluster may be making progress without it.
    #[error("this node cannot reach a majority of the voters")]
    Isolated,
    /// Another voter has a working leader, but this node has none.
    #[error("the cluster goes on without this node: {0}")]
    LeftOut(String),
}

/// Waits until `cut_off` says that this node is cut off, and returns why.
pub async fn until_cut_off(mut cut_off: watch::Receiver<Option<CutOff>>) -> CutOff {
    let why = cut_off.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    let Some(why) = why else { return std::future::pending().await };
    why
}

pub(super) struct Monitor {
    parts: Parts,
    stopping: watch::Receiver<bool>,
    suspect: watch::Sender<Option<Suspect>>,
    cut_off: watch::Sender<Option<CutOff>>,
    suspicion: Suspicion,
    /// The term and node ID of the leader that this node follows.
    followed: Option<Vote>,
    /// The most recently suspected leader, and when the suspicion began. Used to detect a false alarm.
    alarm: Option<(NodeId, Instant)>,
    /// When this process last resumed after a stall, or when it started if it has never stalled.
    running_since: Instant,
    /// When this node lost its working leader. `None` while it has one.
    unserved_since: watch::Sender<Option<Instant>>,
}

impl Monitor {
    pub(super) fn new(
        parts: Parts,
        stopping: watch::Receiver<bool>,
        suspect: watch::Sender<Option<Suspect>>,
        cut_off: watch::Sender<Option<CutOff>>,
        unserved_since: watch::Sender<Option<Instant>>,
    ) -> Self {
        let (now, timeouts) = (Instant::now(), parts.raft.election_timeouts());
        let suspicion = Suspicion::new(*timeouts.start() + *timeouts.end(), now);
        Self {
            parts,
            stopping,
            suspect,
            cut_off,
            suspicion,
            followed: None,
            alarm: None,
            running_since: now,
            unserved_since,
        }
    }

    pub(super) async fn run(mut self) {
        let mut leadership = self.parts.raft.leadership();
        let tick = self.parts.raft.links().leader_interval();
        let mut next = Instant::now();
        loop {
            let now = Instant::now();
            // If this node itself was stalled, restart the timeouts, because answers may be waiting unread.
            if now > next + tick && !mutant!(StalledNodeSuspects) {
                self.running_since = now;
                self.suspicion.start_over(now);
            }
            let current = leadership.borrow_and_update().clone();
            let due = self.look(&current, now);
            next = due.filter(|due| *due > now).map_or(now + tick, |due| due.min(now + tick));
            if timeout_at(next, leadership.changed()).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    /// Publishes whether this node suspects its leader and whether it is cut off. Returns the next deadline to check,
    /// if any.
    fn look(&mut self, leadership: &Leadership, now: Instant) -> Option<Instant> {
        let (links, patience) = (self.parts.raft.links().all(), self.parts.raft.links().patience());
        if self.is_isolated(&links, Duration::ZERO, now) {
            self.suspicion.start_over(now);
        }
        if !self.parts.log.has_room() || self.parts.log.writing_for() > patience / 4 {
            self.suspicion.note_own_disk(now);
        }
        self.follow(leadership, now);
        self.judge_alarm(&links, now);
        let due = self.followed.and_then(|vote| self.first_due(vote.node_id, &links, now));
        let complaint = due.filter(|(due, _)| *due <= now).map(|(_, complaint)| complaint);
        let suspect = self.followed.zip(complaint).map(|(vote, complaint)| self.suspect(vote, complaint));
        if let Some(Suspect { vote, reason }) = suspect.as_ref().filter(|_| self.suspect.borrow().is_none()) {
            match leadership.role {
                RaftRole::Learner => tracing::info!(term = vote.term, "{reason}"),
                _ => tracing::info!(term = vote.term, "{reason}; asking the other voters whether to replace it"),
            }
            self.alarm = Some((vote.node_id, now));
        }
        let cut_off = self.cut_off(leadership, &links, suspect.as_ref(), now).filter(|_| !mutant!(CutOffNodeWaits));
        self.suspect.send_if_modified(|known| std::mem::replace(known, suspect) != *known);
        self.cut_off.send_if_modified(|known| std::mem::replace(known, cut_off) != *known);
        due.map(|(due, _)| due)
    }

    /// Handles a change of leader. If this node suspected the old leader of failing, the old leader is barred from
    /// leading for a while.
    fn follow(&mut self, leadership: &Leadership, now: Instant) {
        let leader =
            leadership.leader.as_ref().filter(|_| matches!(leadership.role, RaftRole::Follower | RaftRole::Learner));
        let followed = leader.map(|(node_id, _)| Vote { term: leadership.term, node_id: *node_id, committed: true });
        if followed != self.followed {
            if let Some(replaced) = self.suspect.send_replace(None) {
                self.parts.raft.links().bar(replaced.vote.node_id);
            }
            self.followed = followed;
            self.suspicion.start_over(now);
        }
    }

    /// Records a false alarm if the leader answered soon after this node suspected it.
    fn judge_alarm(&mut self, links: &BTreeMap<NodeId, Link>, now: Instant) {
        let Some((link, at)) = self.alarm.and_then(|(leader, at)| Some((links.get(&leader)?, at))) else { return };
        if now - at >= link.patience() {
            self.alarm = None;
            if link.answered > Some(at) {
                self.suspicion.note_false_alarm(now);
            }
        }
    }

    fn first_due(&self, leader: NodeId, links: &BTreeMap<NodeId, Link>, now: Instant) -> Option<(Instant, Complaint)> {
        let link = links.get(&leader)?;
        if link.unacknowledged.is_some_and(|(_, since)| now - since >= link.patience() / 4) {
            self.parts.raft.links().test_large_packets(leader);
        }
        let poor = links.iter().filter(|(voter, link)| **voter != leader && link.quality(now) == Quality::Poor);
        let signs = Signs {
            is_network_poor: 2 * poor.count() >= links.len(),
            patience: link.patience(),
            silent_since: link.silent_since,
            large_silent_since: link.large_silent_since,
            answered: link.answered,
            resumed: link.resumed,
            heartbeat_due: self.parts.raft.leader_contact().last()? + self.parts.raft.heartbeat_interval(),
            unacknowledged: link.unacknowledged.map(|(entries, since)| (since, entries.bytes)),
        };
        self.suspicion.first_due(&signs, now)
    }

    fn suspect(&self, vote: Vote, complaint: Complaint) -> Suspect {
        let name = |node_id| self.parts.raft.name_of(node_id);
        Suspect { vote, reason: complaint.describe(&name(vote.node_id), &name(self.parts.caller.node_id)) }
    }

    /// Returns whether this node has no working leader and cannot reach a majority. A voter counts as unreachable only
    /// if it has been silent for at least the duration `least`.
    ///
    /// A voter that refuses connections does not count as unreachable, because it is known to be down.
    fn is_isolated(&self, links: &BTreeMap<NodeId, Link>, least: Duration, now: Instant) -> bool {
        let is_silent = |link: &Link| {
            let since = link.silent_since.filter(|_| !link.is_refused);
            since.is_some_and(|since| now - since.max(self.running_since) >= least.max(link.patience()))
        };
        let leader = self.followed.and_then(|vote| links.get(&vote.node_id)).filter(|link| !is_silent(link));
        let leader_works = leader.is_some_and(|link| link.health.is_none_or(|health| health.served_in_term > 0));
        !leader_works && !links.is_empty() && !self.parts.raft.is_majority(|link| !is_silent(link))
    }

    /// Publishes whether this node has a working leader. Returns the time at which the node lost its leader, or `None`
    /// if it has one.
    fn note_served(&self, is_served: bool, now: Instant) -> Option<Instant> {
        let since = self.unserved_since.borrow().or(Some(now)).filter(|_| !is_served);
        self.unserved_since.send_if_modified(|known| std::mem::replace(known, since) != since);
        since
    }

    /// Tells the other voters whether this node has a working leader, and decides whether it is cut off.
    fn cut_off(
        &mut self,
        leadership: &Leadership,
        links: &BTreeMap<NodeId, Link>,
        suspect: Option<&Suspect>,
        now: Instant,
    ) -> Option<CutOff> {
        let raft = &self.parts.raft;
        let Some(patience) = links.values().map(Link::patience).max() else {
            return self.note_served(true, now).and(None);
        };
        let trouble = match suspect {
            _ if raft.is_saving_vote() => Some("its disk has not finished writing a vote"),
            Some(suspect) => Some(suspect.reason.as_str()),
            None if self.is_isolated(links, Duration::ZERO, now) => Some("it cannot reach a majority of the voters"),
            None if !raft.has_working_leader(patience + raft.heartbeat_interval()) => Some("no leader reaches it"),
            None => None,
        };
        raft.links().announce(if trouble.is_none() { leadership.term } else { 0 }, *self.stopping.borrow());
        let unserved_since = self.note_served(trouble.is_none(), now)?;
        // After this node loses its leader, ignore the other voters' health reports for one ping timeout. If the leader
        // has failed, the other voters need that long to notice.
        let noticed = unserved_since.max(self.running_since) + patience;
        // If this node leads, only a voter in a later term proves that the cluster has moved on.
        let least_term = if leadership.is_leader() { leadership.term + 1 } else { 1 };
        let is_served = |link: &Link| {
            link.health.is_some_and(|health| health.served_in_term >= least_term)
                && link.answered >= Some(noticed.max(link.resumed))
                && !link.is_silent(now)
        };
        match links.values().any(is_served) {
            true => trouble.map(|trouble| CutOff::LeftOut(trouble.to_owned())),
            false => self.is_isolated(links, ISOLATED_AFTER * raft.answer_timeout(), now).then_some(CutOff::Isolated),
        }
    }
}
