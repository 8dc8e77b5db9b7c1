//! Emulates Redis Sentinel: reports one node as the master, and announces when the master changes.
//!
//! Every node serves every command, so the master is only a hint on where to connect. No guarantee depends on it. The
//! nodes learn each other's addresses and readiness from the pings between them.

mod choice;
mod names;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use mokv_base::types::NodeId;
use mokv_base::types::units::HostPort;
use mokv_node::{Node, Readiness};
use mokv_proto::internal::RedisPort;
use mokv_raft::Link;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::choice::{Candidate, Condition};
use self::choice::{Service, choose};
use self::names::Names;

/// Interval at which the choice of master is re-evaluated. A leader change also triggers this.
const TICK: Duration = Duration::from_millis(100);

/// Maximum time that a `SENTINEL` command waits for an election to finish.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(1);

/// A change of the master.
#[derive(Debug, Clone)]
pub(super) struct Switch {
    pub(super) from: HostPort,
    pub(super) to: HostPort,
}

#[derive(Debug)]
pub(super) struct Sentinel {
    node: Node,
    address: HostPort,
    /// The setting `redis-master-names`.
    listed_names: Vec<String>,
    names: Mutex<Names>,
    switches: watch::Sender<Option<Switch>>,
    /// Whether this node must close its connections, so that Sentinel clients move to another node.
    sends_away: watch::Sender<bool>,
    /// Notified whenever the choice of master has been evaluated.
    evaluated: watch::Sender<()>,
}

impl Sentinel {
    /// Starts a task that tracks which node is the master. The task ends when the returned value is dropped.
    pub(super) fn start(node: Node, address: HostPort, listed_names: Vec<String>) -> Arc<Self> {
        let (names, switches, sends_away, evaluated) = Default::default();
        let sentinel =
            Arc::new(Self { node: node.clone(), address, listed_names, names, switches, sends_away, evaluated });
        node.tasks().spawn(follow(node.clone(), Arc::downgrade(&sentinel)));
        sentinel
    }

    /// Returns this node's Redis address, readiness and master names, for the reply to a peer's ping.
    pub(super) fn describe(&self) -> RedisPort {
        let HostPort { host, port } = self.address.clone();
        RedisPort { host, port: port.into(), is_ready: self.is_ready(), master_names: self.names.locked().announced() }
    }

    pub(super) fn listed_names(&self) -> &[String] {
        &self.listed_names
    }

    /// Returns every master name that clients may be using.
    pub(super) fn all_names(&self) -> BTreeSet<Bytes> {
        let listed = self.listed_names.iter().map(|name| Bytes::from(name.clone()));
        self.names.locked().iter().cloned().chain(listed).collect()
    }

    /// Records that a client uses the master name `name`.
    pub(super) fn note_name(&self, name: &[u8]) {
        self.names.locked().note_asked(name);
    }

    /// Returns the master's address. During an election, waits for the new leader, so that clients move only once.
    pub(super) async fn master(&self) -> Option<HostPort> {
        let mut evaluated = self.evaluated.subscribe();
        let elected = async { while self.service() == Service::Interrupted && evaluated.changed().await.is_ok() {} };
        drop(timeout(ELECTION_WAIT_MAX, elected).await);
        self.current_master()
    }

    /// Returns the other voters, in the order of their IDs.
    pub(super) fn voters(&self) -> Vec<Candidate> {
        let (service, now) = (self.service(), Instant::now());
        let candidate = |(node_id, link): (NodeId, Link)| {
            let has_leader = link.health.is_some_and(|health| health.served_in_term > 0);
            let condition = match &link.redis {
                _ if link.is_refused => Condition::Exited,
                _ if link.is_silent(now) => Condition::Silent,
                // Accept the current leader even if it reports having no leader. Its report may predate its election.
                Some(port) if port.is_ready && (has_leader || service == Service::LedBy(node_id)) => Condition::Ready,
                _ => Condition::NotReady,
            };
            let address =
                |port: Arc<RedisPort>| Some(HostPort { host: port.host.clone(), port: port.port.try_into().ok()? });
            Candidate { node_id, address: link.redis.and_then(address), condition }
        };
        self.node.raft().links().all().into_iter().map(candidate).collect()
    }

    /// Subscribes to master changes.
    pub(super) fn switches(&self) -> watch::Receiver<Option<Switch>> {
        self.switches.subscribe()
    }

    /// Returns whether this node must close its connections without delay, because it cannot serve. Many Sentinel
    /// clients ask for the master again only after their connection is closed.
    pub(super) fn sends_away(&self) -> bool {
        *self.sends_away.borrow()
    }

    /// Waits until [`Sentinel::sends_away`] is true.
    pub(super) fn until_sending_away(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut sends_away = self.sends_away.subscribe();
        async move { drop(sends_away.wait_for(|sends_away| *sends_away).await) }
    }

    fn is_ready(&self) -> bool {
        // `check_ready` alone is not enough, because it tolerates short outages, and a fresh start looks like one. So
        // also require that the node has caught up.
        let has_caught_up = self.node.raft().is_leader() || *self.node.readiness().borrow() == Readiness::Ready;
        self.node.check_ready().is_ok() && has_caught_up
    }

    fn service(&self) -> Service {
        let (raft, health) = (self.node.raft(), self.node.health());
        let leader = raft.leadership().borrow().leader.as_ref().map(|(leader, _)| *leader);
        let unserved_since = health.verdict().unserved_since;
        match (unserved_since, leader) {
            (None, Some(leader)) if !health.wants_new_leader() => Service::LedBy(leader),
            (Some(since), _) if since.elapsed() >= raft.links().patience() => Service::CutOff,
            _ if self.node.has_outage() => Service::CutOff,
            _ => Service::Interrupted,
        }
    }

    fn current_master(&self) -> Option<HostPort> {
        let (node_id, address) = (self.node.node_id(), Some(self.address.clone()));
        let own = Candidate {
            node_id,
            address,
            condition: if self.is_ready() { Condition::Ready } else { Condition::NotReady },
        };
        choose(self.service(), &own, self.node.raft().votes(node_id), &self.voters())
    }

    /// Announces a new master to subscribers, and updates `sends_away`. `named` is the master that was last announced.
    fn update(&self, named: &mut Option<HostPort>) {
        let has_clients = {
            let mut names = self.names.locked();
            let ports = self.node.raft().links().all().into_values().filter_map(|link| link.redis);
            ports.for_each(|port| port.master_names.iter().for_each(|name| names.note_heard(name)));
            names.iter().next().is_some()
        };
        if let Some(to) = self.current_master()
            && let Some(from) = named.replace(to.clone()).filter(|from| *from != to)
        {
            self.switches.send_replace(Some(Switch { from, to }));
        }
        let cannot_serve = self.node.has_outage() || (self.service() == Service::CutOff && !self.node.is_stopping());
        let sends_away = has_clients && cannot_serve;
        self.sends_away.send_if_modified(|known| std::mem::replace(known, sends_away) != sends_away);
        self.evaluated.send_replace(());
    }
}

async fn follow(node: Node, sentinel: Weak<Sentinel>) {
    let (mut leadership, mut verdicts) = (node.raft().leadership(), node.health().verdicts());
    let mut named = None;
    while sentinel.upgrade().map(|sentinel| sentinel.update(&mut named)).is_some() {
        tokio::select! {
            biased;
            Ok(()) = leadership.changed() => {}
            Ok(()) = verdicts.changed() => {}
            () = sleep(TICK) => {}
        }
    }
}
