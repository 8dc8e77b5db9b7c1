//! A simulated network that schedules all deliveries in a single event queue.
//!
//! The network is generic over the datagram type `D` and the stream message type `M`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::seeds;

/// Index of a simulated host. Each host runs at most one process at a time.
pub(crate) type Host = usize;

/// Returns the gossip address of a simulated host.
pub(crate) fn addr(host: Host) -> SocketAddr {
    let [high, low] = u16::try_from(host + 1).expect("few hosts").to_be_bytes();
    ([10, 0, high, low], 7946).into()
}

/// Returns the simulated host that has the given address.
pub(crate) fn host(addr: SocketAddr) -> Host {
    let SocketAddr::V4(addr) = addr else { panic!("simulated hosts only have IPv4 addresses") };
    let [_, _, high, low] = addr.ip().octets();
    usize::from(u16::from_be_bytes([high, low])) - 1
}

/// A network event that is delivered to a host.
#[derive(Debug, Clone)]
pub(crate) enum Arrival<D, M> {
    Datagram {
        from: Host,
        datagram: D,
    },
    /// A peer opened a connection and sent a request.
    Request {
        from: Host,
        stream: Stream,
        message: M,
    },
    /// An outbound connection was closed, either with an optional response or with an error.
    Closed {
        stream: Stream,
        result: Result<Option<M>, &'static str>,
    },
}

/// Identifies a connection. The process ID keeps a restarted process from receiving responses meant for its
/// predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Stream {
    pub(crate) process: u64,
    pub(crate) id: u64,
}

/// Packet loss and latency of the simulated network.
#[derive(Debug, Clone)]
pub(crate) struct Quality {
    /// Probability that a datagram is dropped.
    pub(crate) loss: f64,
    /// Range of the one-way network delay.
    pub(crate) delay: std::ops::RangeInclusive<Duration>,
}

impl Quality {
    /// Returns settings with the given loss rate and a one-way delay of up to 2 ms, which is typical of a data center.
    pub(crate) fn lossy(loss: f64) -> Self {
        Self { loss, delay: Duration::from_micros(100)..=Duration::from_millis(2) }
    }
}

/// Delay that each lost packet adds to a simulated TCP connection.
const RETRANSMISSION: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct Network<D, M> {
    pub(crate) quality: Quality,
    rng: StdRng,
    /// Messages in transit, ordered by arrival time and then by send order.
    under_way: BTreeMap<(Duration, u64), (Host, Arrival<D, M>)>,
    sent: u64,
    /// Pairs of hosts that cannot reach each other. The lower host index comes first.
    cuts: BTreeSet<(Host, Host)>,
    /// Hosts that can neither send nor receive datagrams.
    deaf: BTreeSet<Host>,
}

impl<D, M> Network<D, M> {
    pub(crate) fn new(seed: u64, quality: Quality) -> Self {
        let rng = seeds::generator(seed, "network");
        Self { quality, rng, under_way: BTreeMap::new(), sent: 0, cuts: BTreeSet::new(), deaf: BTreeSet::new() }
    }

    pub(crate) fn cut(&mut self, a: Host, b: Host) {
        self.cuts.insert((a.min(b), a.max(b)));
    }

    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(crate) fn is_cut(&self, a: Host, b: Host) -> bool {
        self.cuts.contains(&(a.min(b), a.max(b)))
    }

    /// Blocks all UDP traffic to and from `host` but allows TCP, like a misconfigured firewall.
    pub(crate) fn lose_datagrams_of(&mut self, host: Host) {
        self.deaf.insert(host);
    }

    pub(crate) fn send(&mut self, now: Duration, from: Host, to: Host, datagram: D) {
        let delay = self.rng.random_range(self.quality.delay.clone());
        // Draw the random number even if the link is blocked, so that blocking a link does not change the outcome for
        // other datagrams.
        let lost = self.rng.random_bool(self.quality.loss);
        let deaf = self.deaf.contains(&from) || self.deaf.contains(&to);
        if !lost && !deaf && !self.is_cut(from, to) {
            self.arrive(now + delay, to, Arrival::Datagram { from, datagram });
        }
    }

    /// Opens a connection and sends a request.
    ///
    /// A `Closed` event is always scheduled for the timeout, even if a response arrives earlier. The caller must ignore
    /// every `Closed` event after the first.
    pub(crate) fn open(&mut self, now: Duration, from: Host, to: Host, stream: Stream, message: M, timeout: Duration) {
        let delay = self.stream_delay();
        if !self.is_cut(from, to) {
            self.arrive(now + delay, to, Arrival::Request { from, stream, message });
        }
        self.arrive(now + timeout, from, Arrival::Closed { stream, result: Err("timed out") });
    }

    /// Closes a connection from the accepting side and sends `result` to the initiator.
    pub(crate) fn close(
        &mut self,
        now: Duration,
        from: Host,
        to: Host,
        stream: Stream,
        result: Result<Option<M>, &'static str>,
    ) {
        let delay = self.stream_delay();
        if !self.is_cut(from, to) {
            self.arrive(now + delay, to, Arrival::Closed { stream, result });
        }
    }

    /// Returns the arrival time of the next network event.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.under_way.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes and returns the next network event, together with its destination host.
    pub(crate) fn take(&mut self) -> Option<(Host, Arrival<D, M>)> {
        self.under_way.pop_first().map(|(_, arrival)| arrival)
    }

    fn stream_delay(&mut self) -> Duration {
        let mut delay = self.rng.random_range(self.quality.delay.clone()) * 2;
        while self.rng.random_bool(self.quality.loss) {
            delay += RETRANSMISSION;
        }
        delay
    }

    fn arrive(&mut self, at: Duration, to: Host, arrival: Arrival<D, M>) {
        self.sent += 1;
        self.under_way.insert((at, self.sent), (to, arrival));
    }
}
