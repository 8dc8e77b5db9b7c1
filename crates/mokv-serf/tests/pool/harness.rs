//! A simulated Serf cluster that routes packets between nodes and records each node's outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use mokv_serf::gossip::{self, DialId};
use mokv_serf::serf::{Config, Event, KeyReport, Member, Output, QueryAnswer, QueryId, Serf, Status};
use mokv_serf::wire::keyring::Keyring;
use mokv_serf::wire::memberlist::{self, StreamMessage};
use mokv_serf::wire::{Codec, Side, StreamDecoder, Text, serf as wire};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Default timeout for a cluster of up to 30 nodes to converge. It allows for a full probe round, several suspicion
/// timeouts and one or two state syncs.
pub(crate) const SOON: Duration = secs(120);

/// Maximum number of simulation steps without the clock advancing. Reaching this limit indicates a livelock.
const STEPS_AT_ONCE_MAX: usize = 100_000;

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Returns the seeds to run, which are `0..count` by default. `MOKV_SERF_SEEDS` overrides the count, and
/// `MOKV_SERF_SEED` selects a single seed.
pub(crate) fn seeds(count: u64) -> Vec<u64> {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect("a number"));
    match number("MOKV_SERF_SEED") {
        Some(seed) => vec![seed],
        None => (0..number("MOKV_SERF_SEEDS").unwrap_or(count)).collect(),
    }
}

/// Returns named codecs with different combinations of compression, label and encryption.
pub(crate) fn codecs() -> [(&'static str, Codec); 5] {
    let keyring = || Some(Keyring::new([[7; 32]]).expect("a key"));
    let plain = Codec::default();
    [
        ("plain", plain.clone()),
        ("compressed", Codec { compression: true, ..plain.clone() }),
        ("labelled", Codec { label: Bytes::from_static(b"pool"), ..plain.clone() }),
        ("encrypted", Codec { keyring: keyring(), ..plain.clone() }),
        ("all", Codec { label: Bytes::from_static(b"pool"), compression: true, keyring: keyring(), ..plain }),
    ]
}

/// The recorded outputs of one node.
#[derive(Debug, Default)]
pub(crate) struct Said {
    pub(crate) events: Vec<Event>,
    pub(crate) joins: Vec<Result<usize, String>>,
    pub(crate) answers: Vec<(QueryId, QueryAnswer)>,
    pub(crate) key_reports: Vec<KeyReport>,
    pub(crate) keyrings: Vec<Keyring>,
    pub(crate) left: bool,
    pub(crate) name_taken: bool,
    /// Address of another node with the same name, if a conflict was reported.
    pub(crate) namesake: Option<SocketAddr>,
}

/// A running node in the simulated cluster.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) serf: Serf,
    pub(crate) said: Said,
    /// Unique ID of this run of the node. Prevents TCP responses from before a restart from reaching the new instance.
    run: u64,
}

impl Node {
    /// Returns the names of the members that this node lists with the given status.
    pub(crate) fn with(&self, status: Status) -> Vec<String> {
        let members = self.serf.members().values().filter(|member| member.status == status);
        members.map(|member| member.name.to_string()).collect()
    }

    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        self.serf.members().get(&Text::from(name))
    }

    pub(crate) fn status(&self, name: &str) -> Option<Status> {
        self.member(name).map(|member| member.status)
    }

    /// Counts the events of the given kind that this node has emitted about the named member.
    pub(crate) fn heard(&self, what: fn(Member) -> Event, name: &str) -> usize {
        let of = |event: &Event| match event {
            Event::Joined(member)
            | Event::Updated(member)
            | Event::Leaving(member)
            | Event::Left(member)
            | Event::Failed(member)
            | Event::Reaped(member) => {
                member.name == Text::from(name)
                    && std::mem::discriminant(event) == std::mem::discriminant(&what(member.clone()))
            }
            Event::User(_) | Event::Query(_) => false,
        };
        self.said.events.iter().filter(|event| of(event)).count()
    }
}

/// A message in transit on the simulated network.
#[derive(Debug)]
enum Parcel {
    Datagram { from: SocketAddr, to: SocketAddr, bytes: Bytes },
    Request { from: SocketAddr, run: u64, id: DialId, to: SocketAddr, bytes: Bytes, awaits_answer: bool },
    Answer { to: SocketAddr, run: u64, id: DialId, result: Result<Option<Bytes>, String> },
}

/// A simulated cluster with its nodes, network and virtual clock.
pub(crate) struct Pool {
    pub(crate) seed: u64,
    pub(crate) now: Duration,
    pub(crate) rng: StdRng,
    /// Probability that a datagram is dropped.
    pub(crate) loss: f64,
    /// Maximum one-way network delay.
    pub(crate) delay_max: Duration,
    /// Codec used by newly started nodes.
    pub(crate) codec: Codec,
    /// Hook that lets a test modify each node's configuration before the node starts.
    pub(crate) adjust: fn(&mut Config),
    /// Blocked network links, as (source, destination) pairs.
    pub(crate) cuts: BTreeSet<(SocketAddr, SocketAddr)>,
    nodes: BTreeMap<SocketAddr, Node>,
    on_the_way: BTreeMap<(Duration, u64), Parcel>,
    parcels: u64,
    runs: u64,
}

impl Pool {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            now: secs(1000),
            rng: StdRng::seed_from_u64(seed),
            loss: 0.0,
            delay_max: Duration::from_millis(5),
            codec: Codec::default(),
            adjust: |_| {},
            cuts: BTreeSet::new(),
            nodes: BTreeMap::new(),
            on_the_way: BTreeMap::new(),
            parcels: 0,
            runs: 0,
        }
    }

    /// Creates a converged cluster of nodes named `n0`, `n1`, and so on, with no recorded outputs.
    pub(crate) fn formed(seed: u64, size: usize) -> Self {
        Self::formed_with(seed, size, Codec::default())
    }

    pub(crate) fn formed_with(seed: u64, size: usize, codec: Codec) -> Self {
        let mut pool = Self::new(seed);
        pool.codec = codec;
        pool.form(size);
        pool
    }

    pub(crate) fn form(&mut self, size: usize) {
        for i in 0..size {
            self.start(i);
        }
        for i in 1..size {
            self.join(i, 0);
        }
        self.wait("the pool to form", |pool| pool.agrees(Status::Alive, &pool.names()));
        self.run(secs(5));
        self.forget();
    }

    /// Clears the recorded outputs of all nodes.
    pub(crate) fn forget(&mut self) {
        for node in self.nodes.values_mut() {
            node.said = Said::default();
        }
    }

    /// Removes and returns the recorded events of node `i`.
    pub(crate) fn take_events(&mut self, i: usize) -> Vec<Event> {
        std::mem::take(&mut self.nodes.get_mut(&Self::addr(i)).expect("the node should be running").said.events)
    }

    pub(crate) fn addr(i: usize) -> SocketAddr {
        format!("10.0.0.{}:7946", i + 1).parse().expect("an address")
    }

    pub(crate) fn name(i: usize) -> String {
        format!("n{i}")
    }

    pub(crate) fn start(&mut self, i: usize) {
        self.start_as(i, &Self::name(i));
    }

    pub(crate) fn start_as(&mut self, i: usize, name: &str) {
        let addr = Self::addr(i);
        let mut config = Config::new(gossip::Config::lan(name.into(), addr), self.codec.clone());
        config.tags.insert("rpc_addr".into(), format!("10.0.0.{}:8400", i + 1).into());
        (self.adjust)(&mut config);
        let serf = Serf::new(config, StdRng::from_rng(&mut self.rng), self.now).expect("small tags");
        self.runs += 1;
        let node = Node { serf, said: Said::default(), run: self.runs };
        assert!(self.nodes.insert(addr, node).is_none(), "a node is already running at {addr}");
        self.collect(addr);
    }

    /// Stops node `i` without a graceful leave, as if it had crashed.
    pub(crate) fn kill(&mut self, i: usize) -> Node {
        self.nodes.remove(&Self::addr(i)).expect("the node should be running")
    }

    pub(crate) fn is_running(&self, i: usize) -> bool {
        self.nodes.contains_key(&Self::addr(i))
    }

    pub(crate) fn join(&mut self, i: usize, other: usize) {
        let to = Self::addr(other);
        self.act(i, |serf, now| serf.join(now, to));
    }

    pub(crate) fn node(&self, i: usize) -> &Node {
        &self.nodes[&Self::addr(i)]
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns the sorted names of all running nodes.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .nodes
            .keys()
            .map(|addr| match addr.ip() {
                std::net::IpAddr::V4(ip) => Self::name(usize::from(ip.octets()[3]) - 1),
                std::net::IpAddr::V6(_) => unreachable!("see `addr`"),
            })
            .collect();
        names.sort();
        names
    }

    /// Calls `action` on node `i` and then processes the node's outputs.
    pub(crate) fn act<T>(&mut self, i: usize, action: impl FnOnce(&mut Serf, Duration) -> T) -> T {
        let addr = Self::addr(i);
        let result = action(&mut self.nodes.get_mut(&addr).expect("the node should be running").serf, self.now);
        self.collect(addr);
        result
    }

    /// Returns `true` if, on every running node, the members with the given status are exactly `names`.
    pub(crate) fn agrees(&self, status: Status, names: &[String]) -> bool {
        self.nodes.values().all(|node| node.with(status) == names)
    }

    /// Returns `true` if all other running nodes list node `i` with the given status. `None` means that node `i` is not
    /// listed.
    pub(crate) fn others_have(&self, i: usize, status: Option<Status>) -> bool {
        let others = self.nodes.iter().filter(|(addr, _)| **addr != Self::addr(i));
        others.map(|(_, node)| node.status(&Self::name(i))).all(|seen| seen == status)
    }

    /// Blocks all traffic between two groups of nodes, in both directions.
    pub(crate) fn cut(&mut self, one: &[usize], other: &[usize]) {
        for a in one {
            for b in other {
                self.cuts.insert((Self::addr(*a), Self::addr(*b)));
                self.cuts.insert((Self::addr(*b), Self::addr(*a)));
            }
        }
    }

    /// Delivers a raw datagram to node `to` from an address outside the cluster.
    pub(crate) fn inject(&mut self, to: usize, bytes: Bytes) {
        let from = "10.9.9.9:7946".parse().expect("an address");
        self.post(self.now, Parcel::Datagram { from, to: Self::addr(to), bytes });
    }

    /// Delivers a forged Serf message to node `to`, encoded with the cluster's label and keys.
    pub(crate) fn forge(&mut self, to: usize, message: &wire::Message) {
        let message = memberlist::Message::User(message.encode()).encode();
        let bytes = self.codec.seal(&[message], false, &mut self.rng);
        self.inject(to, bytes);
    }

    /// Runs the simulation for the given amount of virtual time.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        let never = self.run_until(end, |_| false);
        assert!(!never);
    }

    /// Runs the simulation until `condition` holds. Panics if the default timeout expires first.
    #[track_caller]
    pub(crate) fn wait(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        self.wait_for(SOON, what, condition);
    }

    #[track_caller]
    pub(crate) fn wait_for(&mut self, time: Duration, what: &str, condition: impl Fn(&Self) -> bool) {
        let end = self.now + time;
        assert!(
            self.run_until(end, condition),
            "timed out after {time:?} waiting for {what}; member lists: {:#?}",
            self.views()
        );
    }

    fn views(&self) -> Vec<String> {
        let view = |(addr, node): (&SocketAddr, &Node)| {
            let members = node.serf.members().values();
            let members: Vec<String> = members.map(|m| format!("{} {:?} @{}", m.name, m.status, m.time)).collect();
            format!("{addr}: {}; joins {:?}", members.join(", "), node.said.joins)
        };
        self.nodes.iter().map(view).collect()
    }

    fn run_until(&mut self, end: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let (mut instant, mut steps) = (self.now, 0);
        loop {
            if condition(self) {
                return true;
            }
            let parcel = self.on_the_way.first_key_value().map(|((at, _), _)| *at);
            let tick = self.nodes.iter().map(|(addr, node)| (node.serf.next_tick(), *addr)).min();
            let next = [parcel, tick.map(|(at, _)| at)].into_iter().flatten().min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = end;
                return false;
            };
            self.now = self.now.max(next);
            steps = if self.now == instant { steps + 1 } else { 0 };
            instant = self.now;
            assert!(steps < STEPS_AT_ONCE_MAX, "livelock: the virtual clock is not advancing");
            if parcel.is_some_and(|at| at <= next) {
                let (_, parcel) = self.on_the_way.pop_first().expect("a message should be due");
                self.deliver(parcel);
            } else {
                let (_, addr) = tick.expect("a timer should be due");
                self.nodes.get_mut(&addr).expect("the node should be running").serf.tick(self.now);
                self.collect(addr);
            }
        }
    }

    fn post(&mut self, at: Duration, parcel: Parcel) {
        self.parcels += 1;
        self.on_the_way.insert((at, self.parcels), parcel);
    }

    fn delay(&mut self) -> Duration {
        self.rng.random_range(Duration::from_micros(50)..=self.delay_max)
    }

    /// Drains a node's outputs, sending its packets over the simulated network and recording everything else.
    fn collect(&mut self, addr: SocketAddr) {
        let node = self.nodes.get_mut(&addr).expect("the node should be running");
        let run = node.run;
        for output in node.serf.take_outputs() {
            match output {
                Output::Datagram { to, bytes } => self.send(addr, to, bytes),
                Output::Dial { id, to, message, awaits_answer, timeout } => {
                    let codec = self.nodes[&addr].serf.codec_for(to);
                    let bytes = codec.seal_stream(&message, Side::Initiator, &mut self.rng);
                    let request = Parcel::Request { from: addr, run, id, to, bytes, awaits_answer };
                    if self.cuts.contains(&(addr, to)) {
                        let result = Err("timed out".to_owned());
                        self.post(self.now + timeout, Parcel::Answer { to: addr, run, id, result });
                    } else {
                        let at = self.now + self.delay() + self.delay();
                        self.post(at, request);
                    }
                }
                other => self.note(addr, other),
            }
        }
    }

    fn note(&mut self, addr: SocketAddr, output: Output) {
        let said = &mut self.nodes.get_mut(&addr).expect("the node should be running").said;
        match output {
            Output::Event(event) => said.events.push(event),
            Output::JoinFinished { result, .. } => said.joins.push(result.map(|nodes| nodes.len())),
            Output::QueryAnswer { id, answer } => said.answers.push((id, answer)),
            Output::KeysFinished { report, .. } => said.key_reports.push(report),
            Output::KeyringChanged(keyring) => said.keyrings.push(keyring),
            Output::Left => said.left = true,
            Output::NameTaken => said.name_taken = true,
            Output::Namesake(namesake) => said.namesake = Some(namesake.addr),
            Output::Datagram { .. } | Output::Dial { .. } => unreachable!("network outputs are handled by `collect`"),
        }
    }

    fn send(&mut self, from: SocketAddr, to: SocketAddr, bytes: Bytes) {
        assert!(bytes.len() <= 1405, "a datagram of {} bytes", bytes.len());
        if self.cuts.contains(&(from, to)) || self.rng.random::<f64>() < self.loss {
            return;
        }
        let at = self.now + self.delay();
        self.post(at, Parcel::Datagram { from, to, bytes });
    }

    fn deliver(&mut self, parcel: Parcel) {
        match parcel {
            Parcel::Datagram { from, to, bytes } => {
                if let Some(node) = self.nodes.get_mut(&to) {
                    node.serf.receive(self.now, from, &bytes);
                    self.collect(to);
                }
            }
            Parcel::Request { from, run, id, to, bytes, awaits_answer } => {
                let result = self.serve(to, &bytes);
                let result = match result {
                    Ok(None) if awaits_answer => Err("closed without an answer".to_owned()),
                    other => other,
                };
                let at = self.now + self.delay();
                self.post(at, Parcel::Answer { to: from, run, id, result });
            }
            Parcel::Answer { to, run, id, result } => {
                let Some(node) = self.nodes.get_mut(&to).filter(|node| node.run == run) else {
                    return;
                };
                let result = result.and_then(|answer| match answer {
                    Some(bytes) => read(node.serf.codec(), Side::Acceptor, &bytes).map(|(answer, _)| Some(answer)),
                    None => Ok(None),
                });
                node.serf.dial_finished(self.now, id, result);
                self.collect(to);
            }
        }
    }

    /// Simulates a node's TCP listener by handling one request and returning the encoded response.
    fn serve(&mut self, at: SocketAddr, bytes: &[u8]) -> Result<Option<Bytes>, String> {
        let node = self.nodes.get_mut(&at).ok_or("connection refused")?;
        let (message, question) = read(node.serf.codec(), Side::Initiator, bytes)?;
        let answer = node.serf.answer(self.now, message);
        let codec = node.serf.codec().for_answer(&question);
        self.collect(at);
        Ok(answer.map(|answer| codec.seal_stream(&answer, Side::Acceptor, &mut self.rng)))
    }
}

/// Decodes one TCP message and returns it together with the decoder.
fn read(codec: &Codec, side_of_sender: Side, bytes: &[u8]) -> Result<(StreamMessage, StreamDecoder), String> {
    let mut stream = codec.stream(side_of_sender);
    stream.push(bytes);
    let message =
        stream.next().map_err(|error| error.to_string())?.ok_or_else(|| "the message is truncated".to_owned())?;
    Ok((message, stream))
}

impl Drop for Pool {
    #[allow(clippy::print_stderr, reason = "a failing test prints its seed so that it can be replayed")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("MOKV_SERF_SEED={} at {:?}", self.seed, self.now - secs(1000));
        }
    }
}
