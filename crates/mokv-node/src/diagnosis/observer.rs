//! Records notable events in the node's journal: elections, leadership transfers, disk and process stalls, and changes
//! in readiness or free space.

use std::time::Duration;

use mokv_base::environment::runtime::WallClock;
use mokv_base::types::units::{millis, write_duration};
use mokv_proto::inspect::Event;
use mokv_proto::phrases::PROCESS_ENDED;
use mokv_raft::types::NodeId;
use mokv_raft::{Leadership, Replacement};
use tokio::time::{Instant, sleep_until};

use super::findings::UNFIT;
use super::recent::Sample;
use crate::{Node, Readiness};

/// Interval at which the observer polls the node.
const TICK: Duration = Duration::from_millis(100);

/// Minimum duration of a stall for it to be recorded. Shorter stalls are common and don't trigger elections.
const STALL_MIN: Duration = Duration::from_millis(200);

/// Interval between samples of the node's write and latency metrics.
const SAMPLE: Duration = Duration::from_secs(10);

/// Records events in the node's journal until the node shuts down. `clock` is only used to timestamp the events.
pub async fn observe(node: Node, clock: WallClock) {
    let mut observer = Observer::new(node, clock);
    observer.note("started", format!("mökv {} started", env!("CARGO_PKG_VERSION")), Duration::ZERO);
    let (mut leadership, mut readiness) = (observer.node.raft().leadership(), observer.node.readiness());
    let mut replacement = observer.node.raft().replacement();
    let mut next = Instant::now() + TICK;
    loop {
        tokio::select! {
            biased;
            Ok(()) = replacement.changed() => observer.see_replacement(replacement.borrow().clone()),
            changed = leadership.changed() => if changed.is_err() { return },
            changed = readiness.changed() => if changed.is_err() { return },
            () = sleep_until(next) => {
                // Read the clock only once, so that the next tick detects any stall that occurs during this tick.
                let now = Instant::now();
                observer.tick(now - next);
                next = now + TICK;
            }
        }
        observer.see_leadership(&leadership.borrow_and_update().clone());
        observer.see_readiness(&readiness.borrow_and_update().clone());
    }
}

/// Records the reason for the node's shutdown in its journal.
pub fn note_end(node: &Node, clock: &WallClock, why: &str) {
    note(node, clock, "stopping", why.to_owned(), Duration::ZERO);
}

fn note(node: &Node, clock: &WallClock, kind: &str, text: String, duration: Duration) {
    node.journal().note(event(node, clock, kind, text, duration));
}

fn event(node: &Node, clock: &WallClock, kind: &str, text: String, duration: Duration) -> Event {
    Event {
        time_ms: millis(clock.now()),
        node: node.options().name.clone(),
        kind: kind.to_owned(),
        text,
        term: node.raft().term(),
        duration_ms: millis(duration),
    }
}

struct Observer {
    node: Node,
    clock: WallClock,
    /// ID, name and term of the most recently recorded leader.
    leader: Option<(NodeId, String, u64)>,
    is_leaderless: bool,
    readiness: Readiness,
    no_space: Option<String>,
    /// Elapsed time of the disk write that was in progress at the last tick.
    writing: Duration,
    sampled: Option<Instant>,
}

impl Observer {
    fn new(node: Node, clock: WallClock) -> Self {
        Self {
            node,
            clock,
            leader: None,
            is_leaderless: false,
            readiness: Readiness::Ready,
            no_space: None,
            writing: Duration::ZERO,
            sampled: None,
        }
    }

    fn note(&self, kind: &str, text: String, duration: Duration) {
        note(&self.node, &self.clock, kind, text, duration);
    }

    fn see_leadership(&mut self, now: &Leadership) {
        let own_id = self.node.node_id();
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
                let why = match self.node.failover().gone_leader(term).is_some() {
                    true => format!("the process of leader {name} {PROCESS_ENDED}"),
                    false => format!("no leader: the previous leader was {name}"),
                };
                self.note("no_leader", why, Duration::ZERO);
            }
            _ => {}
        }
    }

    fn see_replacement(&self, replacement: Option<Replacement>) {
        if let Some(Replacement { term, reason, is_unfit: true }) = replacement {
            self.node.journal().note(Event { term, ..event(&self.node, &self.clock, UNFIT, reason, Duration::ZERO) });
        }
    }

    fn see_readiness(&mut self, now: &Readiness) {
        if *now == self.readiness {
            return;
        }
        let (kind, text) = now.reason().map_or(("ready", "ready to serve requests"), |reason| ("not_ready", reason));
        self.readiness = now.clone();
        self.note(kind, text.to_owned(), Duration::ZERO);
    }

    /// Checks for stalls and lack of space, and samples metrics. `late` is how long this tick is overdue.
    fn tick(&mut self, late: Duration) {
        if late >= STALL_MIN {
            let text = format!(
                "the process stalled for {}: its machine was busy, paused or out of memory",
                write_duration(late)
            );
            self.note("cpu_stall", text, late);
        }
        let writing = self.node.log().writing_for();
        if writing < self.writing && self.writing >= STALL_MIN {
            self.note(
                "disk_stall",
                format!("the disk took {} for one write", write_duration(self.writing)),
                self.writing,
            );
        }
        self.writing = writing;
        let no_space = self.node.no_space();
        if no_space.is_some() != self.no_space.is_some() {
            match &no_space {
                Some(reason) => self.note("no_space", reason.clone(), Duration::ZERO),
                None => self.note("space", "space is available for writes again".into(), Duration::ZERO),
            }
        }
        self.no_space = no_space;
        let now = Instant::now();
        if self.sampled.is_none_or(|at| now - at >= SAMPLE) {
            self.sampled = Some(now);
            self.node.recent().add(now, Sample::of(&self.node));
        }
    }
}
