//! Handles intents, the messages with which nodes announce that they are joining or leaving. Also implements the local
//! node's graceful leave.

use std::time::Duration;

use super::broadcasts::Kind;
use super::member::Status;
use super::members::Heard;
use super::output::Output;
use super::{Serf, output};
use crate::gossip::BroadcastId;
use crate::wire::Text;
use crate::wire::serf::{JoinIntent, LeaveIntent, Message};

/// Lifecycle state of the local node, including the stages of a graceful leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Life {
    /// The node is an active member of the cluster.
    Alive,
    /// The node is announcing that it is about to leave. Peers must receive this announcement before the node's final
    /// `Dead` message, or they could mistake the departure for a crash.
    Telling {
        /// ID of the queued broadcast that announces the leave.
        intent: BroadcastId,
        until: Duration,
    },
    /// The gossip layer is broadcasting the node's final leave message.
    Parting { until: Duration },
    /// The node keeps responding to peers while its leave message propagates.
    Spreading { until: Duration },
    /// The node has left the cluster and can be shut down.
    Left,
}

impl Life {
    /// Returns the deadline of the current leave stage, or `None` if no leave is in progress.
    pub(super) fn deadline(self) -> Option<Duration> {
        match self {
            Self::Telling { until, .. } | Self::Parting { until } | Self::Spreading { until } => Some(until),
            Self::Alive | Self::Left => None,
        }
    }
}

impl Serf {
    /// Starts a graceful leave, so that peers mark this node as left rather than failed.
    ///
    /// Keep driving the node until it emits [`Output::Left`], which takes a few seconds. To stop without leaving, drop
    /// the node instead.
    pub fn leave(&mut self, now: Duration) {
        if self.life != Life::Alive {
            return;
        }
        let time = self.layer.clock.advance();
        let name = self.config.gossip.name.clone();
        let intent = LeaveIntent { time, node: name.clone(), prune: false };
        let heard = self.layer.members.leave_intent(now, &name, time);
        self.emit(heard.event);
        if self.others_alive() {
            let intent = self.layer.broadcasts.push(Kind::Intent, Message::Leave(intent).encode());
            self.life = Life::Telling { intent, until: now + self.config.broadcast_timeout };
        } else {
            self.part(now);
        }
        self.settle(now);
    }

    /// Marks a failed member as left on all nodes. If `prune` is set, also removes it from the member list. A member
    /// that is still alive refutes the message and stays in the cluster.
    pub fn force_leave(&mut self, now: Duration, node: &Text, prune: bool) {
        let intent = LeaveIntent { time: self.layer.clock.advance(), node: node.clone(), prune };
        let message = Message::Leave(intent.clone()).encode();
        // Process the leave message as if it came from a peer. That code already handles the cases where `node` is
        // unknown or is the local node.
        if self.hear_leave(now, &intent) && self.others_alive() {
            self.layer.broadcasts.push(Kind::Intent, message);
        }
        self.settle(now);
    }

    /// Announces to the cluster that this node has joined. The announcement has a new Lamport timestamp, so it
    /// overrides all earlier ones about this node.
    pub(super) fn tell_join(&mut self, now: Duration) {
        let intent = JoinIntent { time: self.layer.clock.advance(), node: self.config.gossip.name.clone() };
        let heard = self.layer.members.join_intent(now, &intent.node, intent.time);
        self.emit(heard.event);
        self.layer.broadcasts.push(Kind::Intent, Message::Join(intent).encode());
    }

    /// Corrects a false announcement about this node by broadcasting a newer join announcement.
    pub(super) fn object(&mut self, now: Duration) {
        self.counters.intents_refuted += 1;
        self.tell_join(now);
    }

    /// Handles an announcement that a node has joined. Returns `true` if it is new and should be rebroadcast.
    pub(super) fn hear_join(&mut self, now: Duration, intent: &JoinIntent) -> bool {
        if !self.believe(|layer| &mut layer.clock, intent.time) {
            return false;
        }
        if intent.node == self.config.gossip.name && self.life != Life::Alive {
            // This node is leaving or has left. Ignore its own delayed join announcement, which must not cancel the
            // leave.
            return false;
        }
        let heard = self.layer.members.join_intent(now, &intent.node, intent.time);
        self.heard(heard)
    }

    /// Handles an announcement that a node is leaving. Returns `true` if it is new and should be rebroadcast.
    pub(super) fn hear_leave(&mut self, now: Duration, intent: &LeaveIntent) -> bool {
        if !self.believe(|layer| &mut layer.clock, intent.time) {
            return false;
        }
        if intent.node == self.config.gossip.name && self.life == Life::Alive {
            // The message wrongly claims that this node is leaving. Broadcast a correction unless our last join
            // announcement is strictly newer. If the timestamps are equal, peers believe whichever message arrived
            // first.
            if intent.time >= self.layer.members.time(&intent.node) {
                self.object(now);
            }
            return false;
        }
        let heard = self.layer.members.leave_intent(now, &intent.node, intent.time);
        let is_news = self.heard(heard);
        if is_news && intent.prune {
            self.prune(now, &intent.node);
        }
        is_news
    }

    /// Advances a graceful leave to its next stage if the current stage has completed or timed out.
    pub(super) fn go_on_leaving(&mut self, now: Duration) {
        match self.life {
            Life::Telling { intent, until } if now >= until || !self.layer.broadcasts.is_queued(intent) => {
                self.part(now);
            }
            Life::Parting { until } if now >= until => self.parted(now),
            Life::Spreading { until } if now >= until => {
                self.life = Life::Left;
                self.outputs.push(Output::Left);
            }
            _ => {}
        }
    }

    /// Marks the local node as left after the gossip layer's leave broadcast has finished or timed out.
    pub(super) fn parted(&mut self, now: Duration) {
        if matches!(self.life, Life::Parting { .. }) {
            let name = self.config.gossip.name.clone();
            let event = self.layer.members.gone(now, &name, true);
            self.emit(event);
            let spread = if self.others_alive() { self.config.leave_propagate_delay } else { Duration::ZERO };
            self.life = Life::Spreading { until: now + spread };
        }
    }

    fn part(&mut self, now: Duration) {
        self.life = Life::Parting { until: now + self.config.broadcast_timeout };
        self.gossip.leave(now, &mut self.layer, &mut self.effects);
    }

    /// Returns `true` if any member other than the local node is alive.
    fn others_alive(&self) -> bool {
        self.layer.members.with(Status::Alive).any(|member| member.name != self.config.gossip.name)
    }

    fn heard(&mut self, heard: Heard) -> bool {
        self.emit(heard.event);
        heard.is_news
    }

    pub(super) fn emit(&mut self, event: Option<output::Event>) {
        self.outputs.extend(event.map(Output::Event));
    }
}
