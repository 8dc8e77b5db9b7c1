//! Detects failed nodes by probing one peer at a time.
//!
//! A probe starts with a direct UDP ping. If the ping times out, the node asks a few peers to ping the target. It also
//! pings the target over TCP, in case only UDP is affected. If no ack arrives by any route, the target becomes suspect.
//!
//! A peer that cannot reach the target responds with a nack. Missing nacks suggest that the probing node itself is
//! unhealthy.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use crate::wire::memberlist::{Ack, IndirectPing, Liveness, Message, Nack, Ping, Source, StreamMessage, Suspect};

use super::{CRC_PROTOCOL, Delegate, DialId, Gossip, NACK_PROTOCOL, Node, Output, STREAM_PING_PROTOCOL, after};

/// Maximum number of concurrent pings on behalf of other nodes. Even an unhealthy cluster stays far below this limit.
pub(super) const RELAYS_MAX: usize = 512;

/// State of a probe in progress.
#[derive(Debug)]
pub(super) struct Probe {
    /// The target's state when the probe started. If the target announces a newer state in the meantime, it is not
    /// marked as suspect when the probe fails.
    node: Node,
    seq_no: u32,
    /// Time at which to fall back to indirect pings. `None` once they have been sent.
    indirect_at: Option<Duration>,
    /// Time at which the probe fails if no ack has arrived.
    deadline: Duration,
    /// Number of peers that were asked to ping the target and to report a failure with a negative acknowledgement
    /// (nack).
    nacks_expected: u32,
    nacks: u32,
    /// Connection ID of the fallback TCP ping, once it has been started.
    dial: Option<DialId>,
    answered_by_stream: bool,
}

/// A pending ping sent on behalf of another node.
#[derive(Debug)]
struct Relay {
    seq_no: u32,
    deadline: Duration,
    /// Address of the node that requested the indirect ping.
    asker: SocketAddr,
    asker_seq_no: u32,
    nack: bool,
}

/// Pending pings sent on behalf of other nodes. All of them use the same timeout, so the queue is sorted by deadline.
#[derive(Debug, Default)]
pub(super) struct Relays(VecDeque<Relay>);

impl Relays {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.0.front().map(|relay| relay.deadline)
    }

    fn take(&mut self, seq_no: u32) -> Option<Relay> {
        let place = self.0.iter().position(|relay| relay.seq_no == seq_no)?;
        self.0.remove(place)
    }

    fn take_expired(&mut self, now: Duration) -> Option<Relay> {
        self.next_deadline().filter(|deadline| *deadline <= now).and_then(|_| self.0.pop_front())
    }
}

impl Gossip {
    pub(super) fn next_probe_step(&self) -> Duration {
        self.probe.as_ref().map_or(self.probe_at, |probe| probe.indirect_at.unwrap_or(probe.deadline))
    }

    pub(super) fn tick_probe(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        if self.probe.as_ref().and_then(|probe| probe.indirect_at).is_some_and(|at| at <= now) {
            self.ask_others(now, d, out);
        }
        if let Some(probe) = self.probe.take_if(|probe| probe.deadline <= now) {
            self.conclude(now, probe);
        }
        if self.probe.is_none() && self.probe_at <= now {
            self.probe_at = after(now, self.probe_at, self.config.probe_interval);
            if let Some(node) = self.nodes.next_to_probe(now, self.config.gossip_to_the_dead, &mut self.rng) {
                self.begin_probe(now, node, d, out);
            }
        }
    }

    fn begin_probe(&mut self, now: Duration, node: Node, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        let seq_no = self.seq_no();
        let ping = Message::Ping(Ping { seq_no, node: node.name.clone(), source: self.source() });
        if node.state == Liveness::Alive {
            self.send(node.socket_addr(), &ping, d, out);
        } else {
            // The target is already suspected of having failed. Include that report with the ping, so that the target
            // can correct it as early as possible.
            let from = self.config.name.clone();
            let suspect = Suspect { incarnation: node.incarnation, node: node.name.clone(), from };
            let messages = vec![ping.encode(), Message::Suspect(suspect).encode()];
            self.send_all(node.socket_addr(), messages, node.speaks(CRC_PROTOCOL), out);
        }
        self.counters.probes += 1;
        let deadline = now + self.awareness.scaled(self.config.probe_interval);
        self.probe = Some(Probe {
            node,
            seq_no,
            indirect_at: Some(deadline.min(now + self.config.probe_timeout)),
            deadline,
            nacks_expected: 0,
            nacks: 0,
            dial: None,
            answered_by_stream: false,
        });
    }

    /// Falls back to indirect pings and a TCP ping after the direct ping has timed out.
    fn ask_others(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        let Some(mut probe) = self.probe.take() else { return };
        // If the timer fired late, extend the deadline by the delay so that the indirect pings get their full timeout.
        let due = probe.indirect_at.take().unwrap_or(now);
        probe.deadline += now.saturating_sub(due);

        let count = self.config.indirect_probes;
        let others = self
            .nodes
            .sample(&mut self.rng, count, |other| other.name != probe.node.name && other.state == Liveness::Alive);
        for other in others {
            let nack = other.speaks(NACK_PROTOCOL);
            probe.nacks_expected += u32::from(nack);
            let request = IndirectPing {
                seq_no: probe.seq_no,
                target: probe.node.addr,
                port: probe.node.port,
                node: probe.node.name.clone(),
                nack,
                source: self.source(),
            };
            self.send(other.socket_addr(), &Message::IndirectPing(request), d, out);
        }
        if probe.node.speaks(STREAM_PING_PROTOCOL) {
            let id = self.dial_id();
            probe.dial = Some(id);
            let ping = Ping { seq_no: probe.seq_no, node: probe.node.name.clone(), source: self.source() };
            out.push(Output::Dial {
                id,
                to: probe.node.socket_addr(),
                message: StreamMessage::Ping(ping),
                awaits_answer: true,
                timeout: probe.deadline.saturating_sub(now),
            });
        }
        self.probe = Some(probe);
    }

    /// Finishes a probe that received no UDP ack before its deadline. Suspects the target unless the TCP ping
    /// succeeded.
    fn conclude(&mut self, now: Duration, probe: Probe) {
        if probe.answered_by_stream {
            self.counters.probes_by_stream += 1;
            self.awareness.change(-1);
            return;
        }
        self.counters.probes_failed += 1;
        // Peers that can't reach the target should reply with a nack. A missing nack suggests that this node has a
        // problem itself, so add one penalty point to its health score for each. If no nacks were expected, add one
        // point.
        let missing = if probe.nacks_expected > 0 { probe.nacks_expected - probe.nacks } else { 1 };
        self.awareness.change(missing.into());
        let from = self.config.name.clone();
        self.suspect(now, Suspect { incarnation: probe.node.incarnation, node: probe.node.name, from });
    }

    /// Cancels the current probe without suspecting its target.
    pub(super) fn abandon_probe(&mut self, now: Duration) {
        if self.probe.take().is_some() {
            self.counters.probes_abandoned += 1;
            self.probe_at = self.probe_at.max(now);
        }
    }

    /// Responds to a ping with an ack, if the ping is addressed to this node.
    pub(super) fn pinged(&mut self, from: SocketAddr, ping: Ping, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        if self.is_meant(&ping.node) {
            let ack = Ack { seq_no: ping.seq_no, payload: Bytes::new() };
            self.send(answer_to(from, &ping.source), &Message::Ack(ack), d, out);
        }
    }

    /// Handles an ack by completing the current probe, or by forwarding the ack to the node that requested an indirect
    /// ping.
    pub(super) fn acked(&mut self, seq_no: u32, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        if self.probe.take_if(|probe| probe.seq_no == seq_no).is_some() {
            self.awareness.change(-1);
        } else if let Some(relay) = self.relays.take(seq_no) {
            let ack = Ack { seq_no: relay.asker_seq_no, payload: Bytes::new() };
            self.send(relay.asker, &Message::Ack(ack), d, out);
        }
    }

    /// Records a nack, which a peer sends when its indirect ping of the probe target times out.
    pub(super) fn nacked(&mut self, seq_no: u32) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.seq_no == seq_no) {
            probe.nacks = (probe.nacks + 1).min(probe.nacks_expected);
        }
    }

    /// Handles the result of a probe's fallback TCP ping.
    pub(super) fn acked_by_stream(&mut self, id: DialId, result: Result<Option<StreamMessage>, String>) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.dial == Some(id))
            && let Ok(Some(StreamMessage::Ack(ack))) = result
            && ack.seq_no == probe.seq_no
        {
            // Keep the probe open, because a UDP ack may still arrive. Probes that succeed only over TCP are counted
            // separately.
            probe.answered_by_stream = true;
        }
    }

    /// Handles an indirect ping request by pinging the target on behalf of the requester.
    pub(super) fn asked_to_probe(
        &mut self,
        now: Duration,
        from: SocketAddr,
        request: IndirectPing,
        d: &mut dyn Delegate,
        out: &mut Vec<Output>,
    ) {
        if self.relays.0.len() >= RELAYS_MAX {
            self.counters.messages_ignored += 1;
            return;
        }
        self.counters.relays += 1;
        // Allocate a local sequence number, because the requester's number could collide with one of ours.
        let seq_no = self.seq_no();
        self.relays.0.push_back(Relay {
            seq_no,
            deadline: now + self.config.probe_timeout,
            asker: answer_to(from, &request.source),
            asker_seq_no: request.seq_no,
            nack: request.nack,
        });
        let port = if request.port == 0 { self.config.port } else { request.port };
        let ping = Ping { seq_no, node: request.node, source: self.source() };
        self.send(SocketAddr::new(request.target, port), &Message::Ping(ping), d, out);
    }

    /// Expires pings sent on behalf of other nodes, and sends a nack to each requester that asked for one.
    pub(super) fn tick_relays(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        while let Some(relay) = self.relays.take_expired(now) {
            if relay.nack {
                self.counters.nacks_sent += 1;
                self.send(relay.asker, &Message::Nack(Nack { seq_no: relay.asker_seq_no }), d, out);
            }
        }
    }

    fn source(&self) -> Source {
        Source { addr: Some(self.config.addr), port: self.config.port, node: self.config.name.clone() }
    }
}

/// Returns the reply address of a ping. Uses the address in `source` if present, and falls back to the datagram's
/// sender.
fn answer_to(from: SocketAddr, source: &Source) -> SocketAddr {
    match source.addr {
        Some(addr) if source.port != 0 => SocketAddr::new(addr, source.port),
        _ => from,
    }
}
