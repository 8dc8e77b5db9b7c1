//! The handle through which the rest of the node reads the verdict.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_base::types::NodeId;
use mokv_proto::internal::Vote;
use mokv_raft::Parts;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::favourite::Favourite;
use super::judge::Judge;
use super::observe::Exit;
use super::timing::Timing;
use super::verdict::{Cause, CutOff, Readiness, Staleness, Verdict};

/// The health of this node and of its leader. Cheap to clone.
#[derive(Clone)]
pub struct Health(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) parts: Parts,
    pub(super) timing: Timing,
    pub(super) judge: Mutex<Judge>,
    pub(super) verdict: watch::Sender<Verdict>,
    /// Thousands of calls and watches wait for these parts of the verdict. Their own channels spare them its other
    /// changes.
    readiness: watch::Sender<Readiness>,
    staleness: watch::Sender<Option<Staleness>>,
    cut_off: watch::Sender<Option<CutOff>>,
    /// Whether this node is shutting down, in which case it must not become the leader.
    pub(super) stopping: watch::Sender<bool>,
    /// The last leader whose process was found to be gone.
    pub(super) exit: watch::Sender<Option<Exit>>,
    pub(super) favourite: Mutex<Favourite>,
    /// Notified when this node refuses a pre-vote because the candidate's log is shorter. It then asks for pre-votes.
    pub(super) is_ahead: Notify,
    /// The leader whose append requests this node is delaying during a pre-vote, and when the delay ends.
    pub(super) held_back: Mutex<Option<(Vote, Instant)>>,
}

impl Health {
    /// Creates the handle. Its verdict says that the node is starting, until [`Health::start`] is called.
    pub fn new(parts: &Parts) -> Self {
        let timing = Timing::of(&parts.raft);
        Self(Arc::new(Shared {
            parts: parts.clone(),
            timing,
            judge: Mutex::new(Judge::new(timing, Instant::now())),
            verdict: watch::Sender::default(),
            readiness: watch::Sender::default(),
            staleness: watch::Sender::default(),
            cut_off: watch::Sender::default(),
            stopping: watch::Sender::default(),
            exit: watch::Sender::default(),
            favourite: Mutex::new(Favourite::new(parts.caller.node_id)),
            is_ahead: Notify::new(),
            held_back: Mutex::default(),
        }))
    }

    pub(super) fn publish(&self, verdict: Verdict) {
        update(&self.0.cut_off, &verdict.cut_off);
        update(&self.0.readiness, &verdict.readiness);
        update(&self.0.staleness, &verdict.staleness);
        update(&self.0.verdict, &verdict);
    }

    /// Returns the current verdict. Do not hold it across an `.await`.
    pub fn verdict(&self) -> impl Deref<Target = Verdict> {
        self.0.verdict.borrow()
    }

    /// Subscribes to every change of the verdict.
    pub fn verdicts(&self) -> watch::Receiver<Verdict> {
        self.0.verdict.subscribe()
    }

    /// Subscribes to [`Verdict::readiness`].
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.0.readiness.subscribe()
    }

    /// Subscribes to [`Verdict::staleness`].
    pub fn staleness(&self) -> watch::Receiver<Option<Staleness>> {
        self.0.staleness.subscribe()
    }

    /// Subscribes to [`Verdict::cut_off`].
    pub fn cut_off(&self) -> watch::Receiver<Option<CutOff>> {
        self.0.cut_off.subscribe()
    }

    /// Returns whether the node is shutting down, meaning that [`Health::hand_over_and_stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        *self.0.stopping.borrow()
    }

    /// Waits until the node is shutting down.
    pub async fn until_stopping(&self) {
        // `wait_for` cannot fail, because `self` owns the sender.
        drop(self.0.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await);
    }

    /// Returns the term and node ID of the current leader, if the verdict says that it is absent.
    pub fn absent_leader(&self) -> Option<Vote> {
        self.absence().map(|(vote, _)| vote)
    }

    /// Returns whether this node has detected that the current leader has exited or stopped working.
    pub fn wants_new_leader(&self) -> bool {
        self.absence().is_some_and(|(_, cause)| cause != Cause::NotSinceStart)
    }

    /// Returns the verdict's absent leader, unless the term has changed or the leader has called since the verdict.
    pub(super) fn absence(&self) -> Option<(Vote, Cause)> {
        let (vote, cause) = self.verdict().absence.as_ref().map(|absence| (absence.vote, absence.cause))?;
        let raft = &self.0.parts.raft;
        let is_back = match cause {
            Cause::Suspected => false,
            Cause::Exited(at) => raft.leader_contact().was_after(at),
            Cause::NotSinceStart => raft.leader_contact().last().is_some(),
        };
        (vote.term == raft.term() && !is_back).then_some((vote, cause))
    }

    /// Returns whether the process of the leader of `term` has exited, and no leader has contacted this node since.
    pub fn has_leader_exited(&self, term: u64) -> bool {
        self.0.exit.borrow().is_some_and(|exit| exit.holds(term, self.0.parts.raft.leader_contact().last()))
    }

    /// Bars leadership transfers to `node` for a while, because it was an unfit leader.
    pub fn bar(&self, node: NodeId) {
        self.0.judge.locked().bars.add(node, self.0.parts.caller.starts.known(node), Instant::now());
    }
}

/// Publishes `value`, and wakes the subscribers only if it has changed.
fn update<T: Clone + PartialEq>(channel: &watch::Sender<T>, value: &T) {
    if *channel.borrow() != *value {
        channel.send_replace(value.clone());
    }
}

/// Waits until `cut_off` says that this node is cut off, and returns why.
pub async fn until_cut_off(mut cut_off: watch::Receiver<Option<CutOff>>) -> CutOff {
    let why = cut_off.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    let Some(why) = why else { return std::future::pending().await };
    why
}
