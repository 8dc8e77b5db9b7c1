//! Records notable events in the node's journal: elections, leadership transfers, disk and process stalls, and changes
//! in readiness or free space.

use std::time::Duration;

use mokv_base::types::units::{millis, write_duration};
use mokv_cluster::health::{Stall, Verdict};
use mokv_proto::inspect::Event;
use mokv_proto::phrases::PROCESS_ENDED;
use mokv_raft::types::NodeId;
use mokv_raft::{Leadership, RaftRole, Replacement};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::exits::{FAILED, STARTED, STOPPING};
use super::findings::UNFIT;
use super::recent::Sample;
use crate::{Node, Readiness};

/// Interval between samples of the node's write and latency metrics.
const SAMPLE: Duration = Duration::from_secs(10);

/// Records events in the node's journal until the node shuts down.
pub(crate) async fn observe(node: Node) {
    note(&node, STARTED, format!("mökv {} started", env!("CARGO_PKG_VERSION")), Duration::ZERO);
    let (mut leadership, mut replacement) = (node.raft().leadership(), node.raft().replacement());
    let (mut verdicts, mut samples) = (node.health().verdicts(), interval(SAMPLE));
    samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (verdict, noted) = (Verdict::default(), Readiness::Ready);
    let mut observer = Observer { node, term: 0, leader: None, is_leaderless: false, verdict, noted };
    loop {
        observer.see_leadership(&leadership.borrow_and_update().clone());
        let verdict = verdicts.borrow_and_update().clone();
        observer.see_verdict(verdict);
        tokio::select! {
            biased;
            Ok(()) = replacement.changed() => observer.see_replacement(replacement.borrow().clone()),
            changed = leadership.changed() => if changed.is_err() { return },
            Ok(()) = verdicts.changed() => {}
            _ = samples.tick() => {
                observer.node.recent().add(Instant::now(), Sample::of(&observer.node));
                observer.note_readiness();
                observer.node.journal().retry();
            }
        }
    }
}

/// Records the reason for the node's shutdown in its journal.
pub fn note_end(node: &Node, has_failed: bool, why: String) {
    note(node, if has_failed { FAILED } else { STOPPING }, why, Duration::ZERO);
}

fn note(node: &Node, kind: &str, text: String, duration: Duration) {
    node.journal().note(event(node, kind, text, duration));
}

fn event(node: &Node, kind: &str, text: String, duration: Duration) -> Event {
    Event {
        time_ms: millis(node.options().wall_clock.now()),
        node: node.options().name.clone(),
        kind: kind.to_owned(),
        text,
        term: node.raft().term(),
        duration_ms: millis(duration),
    }
}

struct Observer {
    node: Node,
    /// The last term in which this node was seen to stand for election.
    term: u64,
    /// ID, name and term of the most recently recorded leader.
    leader: Option<(NodeId, String, u64)>,
    is_leaderless: bool,
    verdict: Verdict,
    /// The most recently recorded readiness.
    noted: Readiness,
}

impl Observer {
    fn note(&self, kind: &str, text: String, duration: Duration) {
        note(&self.node, kind, text, duration);
    }

    fn see_leadership(&mut self, now: &Leadership) {
        let own_id = self.node.node_id();
        if matches!(now.role, RaftRole::Candidate | RaftRole::Leader) && now.term > self.term {
            self.term = now.term;
            tracing::info!(term = now.term, reason = self.reason_to_stand(now.term), "standing for election");
        }
        match &now.leader {
            Some((id, info)) if self.leader.as_ref().is_none_or(|(last, _, term)| (last, term) != (id, &now.term)) => {
                let before = self.leader.replace((*id, info.name.clone(), now.term));
                let led_until = before.filter(|(last, ..)| *last == own_id && *id != own_id).map(|(.., term)| term);
                if led_until.is_some_and(|term| self.node.raft().has_handed_over(term)) {
                    self.note("hand_over", format!("handed leadership over to {}", info.name), Duration::ZERO);
                }
                self.note("leader", format!("{} leads", info.name), Duration::ZERO);
                self.is_leaderless = false;
            }
            None if !self.is_leaderless && self.leader.is_some() => {
                self.is_leaderless = true;
                let (_, name, term) = self.leader.clone().unwrap_or_default();
                let why = match self.node.health().has_leader_exited(term) {
                    true => format!("the process of leader {name} {PROCESS_ENDED}"),
                    false => format!("no leader: the previous leader was {name}"),
                };
                self.note("no_leader", why, Duration::ZERO);
            }
            _ => {}
        }
    }

    fn reason_to_stand(&self, term: u64) -> String {
        let known = self.node.raft().replacement().borrow().clone().filter(|known| known.term + 1 == term);
        match (known, self.leader.as_ref().filter(|(.., led)| led + 1 == term)) {
            (Some(known), _) => known.reason,
            (None, None) => "no leader is known".into(),
            (None, Some((id, ..))) if *id == self.node.node_id() => "this node could not hand over".into(),
            (None, Some((_, name, _))) => format!("no heartbeat from the leader {name} within the election timeout"),
        }
    }

    fn see_replacement(&self, replacement: Option<Replacement>) {
        if let Some(Replacement { term, reason, is_unfit: true }) = replacement {
            self.node.journal().note(Event { term, ..event(&self.node, UNFIT, reason, Duration::ZERO) });
        }
    }

    fn see_verdict(&mut self, now: Verdict) {
        let before = &self.verdict;
        if let Some(Stall { length, .. }) = now.process_stall.filter(|_| now.process_stall != before.process_stall) {
            let text = "its machine was busy, paused or out of memory";
            self.note("cpu_stall", format!("the process stalled for {}: {text}", write_duration(length)), length);
        }
        if let Some(Stall { length, .. }) = now.disk_stall.filter(|_| now.disk_stall != before.disk_stall) {
            self.note("disk_stall", format!("the disk took {} for one write", write_duration(length)), length);
        }
        if now.is_full != before.is_full {
            match self.node.no_space() {
                Some(reason) => self.note("no_space", reason, Duration::ZERO),
                None => self.note("space", "space is available for writes again".into(), Duration::ZERO),
            }
        }
        self.verdict = now;
        // The reason can change many times in a second, so a new reason waits for the next sample.
        if self.verdict.readiness.reason().is_some() != self.noted.reason().is_some() {
            self.note_readiness();
        }
    }

    fn note_readiness(&mut self) {
        let now = &self.verdict.readiness;
        if *now != self.noted {
            let (kind, text) = now.reason().map_or(("ready", "ready to serve requests"), |why| ("not_ready", why));
            self.note(kind, text.to_owned(), Duration::ZERO);
            self.noted = now.clone();
        }
    }
}
