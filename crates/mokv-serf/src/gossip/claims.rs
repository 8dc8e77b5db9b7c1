//! Applies `Alive`, `Suspect` and `Dead` messages to the local view of the cluster.
//!
//! Each node has an incarnation number that only the node itself increments. Messages about an older incarnation are
//! ignored. For the same incarnation, `Suspect` overrides `Alive`, and `Dead` overrides both. A node therefore refutes
//! a false report by announcing a higher incarnation. Messages that contain new information are rebroadcast.

use std::time::Duration;

use crate::wire::Text;
use crate::wire::memberlist::{Alive, Dead, Liveness, META_BYTES_MAX, Message, Suspect, Versions};

use super::suspicion::Patience;
use super::{Fact, Gossip, Leaving, Node, Output};

/// Maximum length of a node name, in bytes. The limit ensures that any message about a node fits in one datagram.
/// HashiCorp's Serf limits names to 128 bytes.
pub const NAME_BYTES_MAX: usize = 256;

impl Gossip {
    /// Handles an `Alive` message, which announces a new node or updates a known one.
    pub(super) fn alive(&mut self, now: Duration, alive: Alive, out: &mut Vec<Output>) {
        let about_me = self.nodes.is_me(&alive.node);
        if about_me && self.leaving != Leaving::No {
            return;
        }
        let Some(versions) = believable_versions(&alive) else {
            self.counters.messages_ignored += 1;
            return;
        };
        let Some(known) = self.nodes.get(&alive.node) else {
            self.alive_new(now, &alive, versions, out);
            return;
        };
        let moved = (known.addr, known.port) != (alive.addr, alive.port);
        // A known name at a new address may just be the same node after a restart. In that case, treat the message as a
        // normal update instead of a name conflict.
        let is_back = moved && (self.config.is_same_node)(&known.meta, &alive.meta);
        if moved && !is_back && !self.may_move(now, known) {
            self.counters.conflicts += 1;
            out.push(Output::Fact(Fact::Conflict { known: known.clone(), other: alive }));
        } else if about_me {
            self.alive_me(&alive, versions, moved);
        } else if (moved && !is_back) || alive.incarnation > known.incarnation {
            self.alive_known(now, alive, versions, out);
        }
    }

    /// Handles an `Alive` message about this node itself. Peers may still be spreading details from before a restart.
    /// If those would override or conflict with the current details, the node broadcasts a correction.
    fn alive_me(&mut self, alive: &Alive, versions: Versions, moved: bool) {
        let me = self.nodes.me();
        let newer = alive.incarnation > me.incarnation;
        // Compare the contents as well as the incarnation (the version number of the node's state). After a restart, a
        // node can reuse the same number with a different address, metadata or protocol versions.
        let different = moved || alive.meta != me.meta || versions != me.versions;
        if newer || (alive.incarnation == me.incarnation && different) {
            self.refute(alive.incarnation);
        }
    }

    fn alive_new(&mut self, now: Duration, alive: &Alive, versions: Versions, out: &mut Vec<Output>) {
        // Ignore the new node if the node table is full or the message is invalid. Valid `incarnation` numbers start
        // at 1.
        if alive.incarnation == 0 || self.nodes.is_full() {
            self.counters.messages_ignored += 1;
            return;
        }
        let node = Node::new(now, alive, versions);
        self.nodes.insert(node.clone(), &mut self.rng);
        self.broadcast(alive.node.clone(), &Message::Alive(alive.clone()));
        out.push(Output::Fact(Fact::Joined(node)));
    }

    fn alive_known(&mut self, now: Duration, alive: Alive, versions: Versions, out: &mut Vec<Output>) {
        self.suspicions.end(&alive.node);
        let node = self.nodes.get_mut(&alive.node).expect("the caller checked that the node exists");
        let is_other = (&node.meta, node.addr, node.port) != (&alive.meta, alive.addr, alive.port);
        let was_gone = node.is_gone();
        node.become_state(now, Liveness::Alive);
        *node = Node { since: node.since, ..Node::new(now, &alive, versions) };
        if was_gone {
            out.push(Output::Fact(Fact::Joined(node.clone())));
        } else if is_other {
            out.push(Output::Fact(Fact::Updated(node.clone())));
        }
        self.broadcast(alive.node.clone(), &Message::Alive(alive));
    }

    /// Returns `true` if a node at a different address may take over the name of `known`. The name is free once its
    /// owner has left, or has been dead for longer than `dead_reclaim`.
    fn may_move(&self, now: Duration, known: &Node) -> bool {
        match known.state {
            Liveness::Left => !self.nodes.is_me(&known.name),
            Liveness::Dead => self.config.dead_reclaim.is_some_and(|time| now.saturating_sub(known.since) > time),
            Liveness::Alive | Liveness::Suspect => false,
        }
    }

    /// Handles a `Suspect` message, which reports that a node failed to respond to a probe.
    pub(super) fn suspect(&mut self, now: Duration, suspect: Suspect) {
        let Some(node) = self.accused(&suspect.node, &suspect.from, suspect.incarnation) else { return };
        if self.suspicions.contains(&suspect.node) {
            if self.suspicions.confirm(&suspect.node, &suspect.from) {
                self.counters.confirmations += 1;
                self.broadcast(suspect.node.clone(), &Message::Suspect(suspect));
            }
            return;
        }
        if node.state != Liveness::Alive {
            return;
        }
        if self.nodes.is_me(&suspect.node) {
            self.refute(suspect.incarnation);
            return;
        }
        self.counters.suspicions += 1;
        let config = &self.config;
        let (mult, max_mult) = (config.suspicion_mult, config.suspicion_max_mult);
        let patience = Patience::new(mult, max_mult, config.probe_interval, self.nodes.len());
        let node = self.nodes.get_mut(&suspect.node).expect("`accused` checked that the node exists");
        node.incarnation = suspect.incarnation;
        node.become_state(now, Liveness::Suspect);
        self.suspicions.begin(now, suspect.node.clone(), suspect.from.clone(), patience);
        self.broadcast(suspect.node.clone(), &Message::Suspect(suspect));
    }

    /// Handles a `Dead` message, which reports that a node has failed or left the cluster.
    pub(super) fn dead(&mut self, now: Duration, dead: Dead, out: &mut Vec<Output>) {
        let Some(node) = self.accused(&dead.node, &dead.from, dead.incarnation) else { return };
        if node.is_gone() {
            return;
        }
        if self.nodes.is_me(&dead.node) {
            self.refute(dead.incarnation);
            return;
        }
        self.suspicions.end(&dead.node);
        let node = self.nodes.get_mut(&dead.node).expect("`accused` checked that the node exists");
        node.incarnation = dead.incarnation;
        node.become_state(now, if dead.from == dead.node { Liveness::Left } else { Liveness::Dead });
        out.push(Output::Fact(Fact::Gone(node.clone())));
        self.broadcast(dead.node.clone(), &Message::Dead(dead));
    }

    /// Declares a suspected node dead after its suspicion timeout has expired.
    pub(super) fn declare_dead(&mut self, now: Duration, name: Text, out: &mut Vec<Output>) {
        let incarnation = self.nodes.get(&name).expect("only known nodes are suspected").incarnation;
        self.counters.deaths += 1;
        self.dead(now, Dead { incarnation, node: name, from: self.config.name.clone() }, out);
    }

    /// Corrects a false report about this node by broadcasting an `Alive` message. The message overrides the report
    /// because it has a higher version number (`incarnation`).
    fn refute(&mut self, incarnation: u32) {
        self.counters.refutations += 1;
        self.awareness.change(1);
        let me = self.nodes.me_mut();
        me.incarnation = me.incarnation.max(incarnation).saturating_add(1);
        let alive = me.to_alive();
        self.broadcast(alive.node.clone(), &Message::Alive(alive));
    }

    /// Looks up the node that a `Suspect` or `Dead` message is about. Returns `None` if the node is unknown, the
    /// message is outdated, or the sender's name is too long.
    fn accused(&self, node: &Text, from: &Text, incarnation: u32) -> Option<&Node> {
        let passable = from.as_bytes().len() <= NAME_BYTES_MAX;
        self.nodes.get(node).filter(|node| passable && incarnation >= node.incarnation)
    }
}

/// Validates an `Alive` message and returns its protocol versions, or `None` if the message is invalid.
///
/// Missing or inconsistent versions make the message invalid. If such a node were added to the member list, peers would
/// refuse to sync with any node that lists it.
fn believable_versions(alive: &Alive) -> Option<Versions> {
    let name = alive.node.as_bytes().len();
    let fits = (1..=NAME_BYTES_MAX).contains(&name) && alive.meta.len() <= META_BYTES_MAX && alive.port != 0;
    alive.versions.filter(|v| {
        let protocol = v.protocol_min > 0 && (v.protocol_min..=v.protocol_max).contains(&v.protocol);
        fits && protocol && (v.delegate_min..=v.delegate_max).contains(&v.delegate)
    })
}
