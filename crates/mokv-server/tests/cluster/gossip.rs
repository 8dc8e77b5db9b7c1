//! Tests that the Raft membership follows gossip. The nodes are real, but the tests supply the gossip state.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mokv_api as rpc;
use mokv_base::environment::disk::OsDisk;
use mokv_client::Client;
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::discovery::{GossipPeer, PeerState, PeerTags, Peers};
use mokv_cluster::members::leave::LastMember;
use mokv_cluster::policy::Policy;
use mokv_node::{Node, NodeError, NodeOptions};
use mokv_proto::cluster::{LeaveRequest, ListMembersRequest, PeerState as Gossip, RemoveMemberRequest, Role as Vote};
use mokv_raft::identity::IdentityError;
use mokv_raft::types::NodeId;
use mokv_raft::{MembersState, RaftRole};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::harness::{PATIENCE, eventually, free_addr, options, single};

/// A set of test nodes that share one mock gossip view.
struct World {
    nodes: BTreeMap<String, Host>,
    gossip: watch::Sender<Arc<Peers>>,
    policy: Policy,
    dir: TempDir,
}

struct Host {
    node: Node,
    addr: SocketAddr,
    stop: watch::Sender<bool>,
    /// The task that runs the node's RPC server.
    serving: JoinHandle<()>,
}

impl World {
    fn new() -> Self {
        let policy = Policy { stable_for: Duration::from_millis(200), ..Policy::default() };
        Self {
            nodes: BTreeMap::new(),
            gossip: watch::Sender::default(),
            policy,
            dir: TempDir::new().expect("directory"),
        }
    }

    /// Starts a cluster of the named nodes. The first node bootstraps it.
    async fn of(names: &[&str]) -> Self {
        let mut world = Self::new();
        for name in names {
            world.start(name, *name == names[0]).await.expect("a start");
        }
        let voters = if names.len().is_multiple_of(2) { names.len() - 1 } else { names.len() };
        world.until_voters(voters).await;
        world
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a node at a new address, reusing its data directory, and marks it alive in gossip.
    async fn start(&mut self, name: &str, bootstrap: bool) -> Result<(), NodeError> {
        self.start_quietly(name, bootstrap).await?;
        self.say(name, PeerState::Alive);
        Ok(())
    }

    async fn start_quietly(&mut self, name: &str, bootstrap: bool) -> Result<(), NodeError> {
        let mut options = options(name, self.data_dir(name), free_addr());
        options.mode = if bootstrap { Mode::Alone } else { Mode::Join };
        self.start_with(name, options).await
    }

    /// Starts a node with `options` and registers it under the name `host`.
    async fn start_with(&mut self, host: &str, options: NodeOptions) -> Result<(), NodeError> {
        let addr: SocketAddr = options.rpc_addr.parse().expect("an address");
        let environment = single::environment(Arc::new(OsDisk), None);
        let tasks = environment.tasks.clone();
        let node = tasks.scope(Node::start(environment, options)).await?;
        node.membership().follow_peers(self.gossip.subscribe(), self.policy.clone());
        let (stop, mut stopped) = watch::channel(false);
        let server = rpc::GrpcServer::new(node.clone()).with_peers();
        let listener = TcpListener::bind(addr).await.expect("port");
        // Run the server outside the node's task set, so that in-flight requests still get a response after the node
        // stops.
        let serving = server.serve(vec![listener], Box::pin(async move { drop(stopped.wait_for(|stop| *stop).await) }));
        let serving = tokio::spawn(serving);
        self.nodes.insert(host.into(), Host { node, addr, stop, serving });
        Ok(())
    }

    /// Stops a node abruptly and marks it as failed in gossip.
    async fn kill(&mut self, name: &str) {
        let host = self.nodes.remove(name).expect("running");
        host.stop.send_replace(true);
        host.node.tasks().abort();
        host.node.shutdown().await;
        self.say_of(name, PeerState::Failed);
    }

    /// Publishes a running node's identity and address in gossip, with the given state.
    fn say(&self, name: &str, state: PeerState) {
        let host = &self.nodes[name];
        let identity = host.node.data_dir().identity();
        let tags = PeerTags {
            node_id: identity.node_id,
            cluster_id: identity.cluster_id,
            rpc_addr: host.addr.to_string(),
            version: "test".into(),
            has_keys: false,
            role: Default::default(),
        };
        let peer = GossipPeer {
            name: name.to_owned(),
            gossip_addr: host.addr,
            state,
            since: Instant::now(),
            tags: Some(tags),
        };
        self.gossip.send_modify(|peers| drop(Arc::make_mut(peers).insert(name.to_owned(), peer)));
    }

    /// Updates the gossip state of a known node, which does not have to be running.
    fn say_of(&self, name: &str, state: PeerState) {
        self.gossip.send_modify(|peers| {
            if let Some(peer) = Arc::make_mut(peers).get_mut(name) {
                (peer.state, peer.since) = (state, Instant::now());
            }
        });
    }

    fn leader(&self) -> Option<String> {
        let leads = |host: &&Host| host.node.raft().leadership().borrow().role == RaftRole::Leader;
        self.nodes.values().find(leads).map(|host| host.node.options().name.clone())
    }

    fn id(&self, name: &str) -> NodeId {
        self.nodes[name].node.node_id()
    }

    /// Returns the leader's view of the membership as a map from name to `(node ID, is voter)`.
    fn members(&self) -> Result<BTreeMap<String, (NodeId, bool)>, Status> {
        let leader = self.leader().ok_or_else(|| Status::unavailable("nobody leads"))?;
        let members = self.nodes[&leader].node.membership().members().into_iter();
        Ok(members.map(|member| (member.name.clone(), (member.node_id, member.role() == Vote::Voter))).collect())
    }

    /// Waits until there are `count` voters and no membership change is in progress. Stopping nodes during joint
    /// consensus could lose the quorum.
    async fn until_voters(&self, count: usize) -> BTreeMap<String, (NodeId, bool)> {
        eventually("the expected number of voters", || async {
            let members = self.members()?;
            let is_settled =
                self.nodes.values().all(|host| host.node.raft().membership().state == MembersState::Settled);
            let voters = members.values().filter(|(_, votes)| *votes).count();
            if voters == count && is_settled { Ok(members) } else { Err(Status::unavailable(format!("{members:?}"))) }
        })
        .await
    }

    /// Waits until the named nodes have been removed from the membership, not just demoted to learners.
    async fn until_removed(&self, names: &[&str]) {
        eventually("the nodes are removed", || async {
            let members = self.members()?;
            if names.iter().any(|name| members.contains_key(*name)) {
                return Err(Status::unavailable(format!("{members:?}")));
            }
            Ok(())
        })
        .await;
    }

    fn client(&self) -> Client {
        let endpoints: Vec<String> = self.nodes.values().map(|host| host.addr.to_string()).collect();
        Client::connect(&endpoints.join(",")).expect("endpoints")
    }

    async fn serves(&self) {
        for host in self.nodes.values() {
            let client =
                Client::connect(&format!("{}?routing=single", host.addr)).expect("endpoint").with_timeout(PATIENCE);
            client.get("none").await.expect("a read through it");
        }
    }

    async fn end(mut self) {
        for name in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.kill(&name).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_peers_join_and_voter_count_stays_odd() {
    let began = Instant::now();
    let mut world = World::of(&["a", "b", "c"]).await;
    eprintln!("three voters after {:?}", began.elapsed());
    world.start("d", false).await.expect("a start");
    eventually("the fourth copies the data", || async {
        match world.members()?.get("d") {
            Some((_, false)) => Ok(()),
            other => Err(Status::unavailable(format!("{other:?}"))),
        }
    })
    .await;
    world.start("e", false).await.expect("a start");
    world.until_voters(5).await;
    world.serves().await;

    // Add a node from a different cluster to the same gossip pool.
    world.start_quietly("z", true).await.expect("a start");
    world.say("z", PeerState::Alive);
    world.say_of("e", PeerState::Left);
    world.until_voters(3).await;
    world.until_removed(&["e"]).await;
    let mut cluster = crate::harness::cluster_client(world.nodes["a"].addr);
    let listed = cluster.list_members(ListMembersRequest {}).await.expect("members").into_inner();
    let of = |name: &str| listed.peers.iter().find(|peer| peer.name == name).expect("in gossip").clone();
    assert_eq!((listed.members.len(), listed.peers.len()), (4, 6), "{listed:?}");
    assert_eq!((of("z").state(), of("e").state()), (Gossip::Alive, Gossip::Left));
    assert_ne!(of("z").cluster_id, of("a").cluster_id);
    assert!(listed.members.iter().all(|member| member.gossip() == Gossip::Alive), "{listed:?}");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_replaces_member_with_same_name() {
    let mut world = World::of(&["a", "b", "c"]).await;
    world.client().set("key", "value").await.expect("set");
    let lost = if world.leader().as_deref() == Some("c") { "b" } else { "c" };
    let old = world.id(lost);
    world.kill(lost).await;
    std::fs::remove_dir_all(world.data_dir(lost)).expect("remove");
    world.start(lost, false).await.expect("a start");
    let new = world.id(lost);
    assert_ne!(new, old);
    eventually("it has the place of the old one", || async {
        match world.members()?.get(lost) {
            Some((id, true)) if *id == new => Ok(()),
            other => Err(Status::unavailable(format!("{other:?}"))),
        }
    })
    .await;
    assert_eq!(world.members().expect("members").len(), 3);
    world.serves().await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_all_have_new_addresses_find_each_other() {
    let mut world = World::of(&["a", "b", "c"]).await;
    world.client().set("key", "value").await.expect("set");
    let names = ["a", "b", "c"];
    for name in names {
        world.kill(name).await;
    }
    for name in names {
        world.start(name, false).await.expect("a start");
    }
    eventually("the membership has the new addresses", || async {
        let leader = world.leader().ok_or_else(|| Status::unavailable("nobody leads"))?;
        let members = world.nodes[&leader].node.membership().members();
        let is_new = |name: &str, addr: &str| world.nodes[name].addr.to_string() == addr;
        match members.iter().all(|member| is_new(&member.name, &member.rpc_addr)) {
            true => Ok(()),
            false => Err(Status::unavailable(format!("{members:?}"))),
        }
    })
    .await;
    let value = world.client().get("key").await.expect("a read").expect("the key exists").value;
    assert_eq!(&value[..], b"value");
    world.serves().await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_failed_voters_are_removed_after_their_grace() {
    let mut world = World::new();
    world.policy.failed_grace = Some(Duration::from_secs(4));
    for name in ["a", "b", "c", "d", "e"] {
        world.start(name, name == "a").await.expect("a start");
    }
    world.until_voters(5).await;
    let leader = world.leader().expect("just seen");
    let failed: Vec<&str> = ["a", "b", "c", "d", "e"].into_iter().filter(|name| *name != leader).take(2).collect();
    for name in &failed {
        world.kill(name).await;
    }
    let began = Instant::now();
    world.until_voters(3).await;
    assert!(began.elapsed() > Duration::from_secs(3), "after {:?} only", began.elapsed());
    world.until_removed(&failed).await;
    world.client().set("key", "value").await.expect("a write");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_leave_under_writes_and_no_acknowledged_write_is_lost() {
    let mut world = World::of(&["a", "b", "c", "d", "e"]).await;
    let client = world.client();
    let done = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (session, done) = (client.clone().with_timeout(PATIENCE).causal_session(), done.clone());
            tokio::spawn(async move {
                let mut count = 0_u64;
                while !done.load(Ordering::SeqCst) {
                    count += 1;
                    session.set(format!("key-{writer}"), count.to_string()).await.expect("no write fails");
                }
                count
            })
        })
        .collect();
    for voters in [3, 3] {
        let leaving =
            eventually("one leads", || async { world.leader().ok_or_else(|| Status::unavailable("nobody leads")) })
                .await;
        // Send the leave request through a different node.
        let through = world.nodes.keys().find(|name| **name != leaving).expect("another").clone();
        let mut cluster = crate::harness::cluster_client(world.nodes[&through].addr);
        let mut request = tonic::Request::new(LeaveRequest { member: leaving.clone(), keep_cluster: false });
        request.set_timeout(PATIENCE);
        cluster.leave(request).await.expect("it leaves");
        timeout(PATIENCE, world.nodes[&leaving].node.membership().left()).await.expect("its process may end");
        // Mimic the server's graceful shutdown by transferring leadership and draining in-flight requests.
        world.nodes[&leaving].node.hand_over(Duration::from_secs(3)).await;
        let host = world.nodes.get_mut(&leaving).expect("running");
        host.stop.send_replace(true);
        drop(timeout(Duration::from_secs(3), &mut host.serving).await);
        world.kill(&leaving).await;
        world.say_of(&leaving, PeerState::Left);
        let members = world.until_voters(voters).await;
        assert!(!members.contains_key(&leaving), "{members:?}");
        let refused = world.start(&leaving, false).await.expect_err("it has left");
        assert!(
            matches!(refused, NodeError::Identity(IdentityError::Left(_))) && refused.to_string().contains("has left"),
            "{refused}"
        );
    }
    for writer in 0..writers.len() {
        eventually("it writes on", || async {
            let read = world.client().get(format!("key-{writer}")).await.expect("a read").expect("the key exists");
            let count: u64 = String::from_utf8_lossy(&read.value).parse().expect("a number");
            if count > 100 { Ok(()) } else { Err(Status::unavailable("not often yet")) }
        })
        .await;
    }
    done.store(true, Ordering::SeqCst);
    for (writer, task) in writers.into_iter().enumerate() {
        let count = task.await.expect("no panic");
        let read = world.client().get(format!("key-{writer}")).await.expect("a read").expect("the key exists");
        assert_eq!(read.value, count.to_string(), "writer {writer}");
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leave_preserves_quorum_but_last_node_may_leave() {
    let mut world = World::of(&["a", "b", "c"]).await;
    let leader = world.leader().expect("one leads");
    let others: Vec<String> = world.nodes.keys().filter(|name| **name != leader).cloned().collect();
    world.kill(&others[0]).await;
    eventually("the leader does not hear of it", || async {
        let members = world.nodes[&leader].node.membership().members();
        let silent = members
            .iter()
            .find(|member| member.name == others[0])
            .and_then(|member| member.last_heard_ms)
            .map(Duration::from_millis);
        if silent > Some(Duration::from_millis(2500)) { Ok(()) } else { Err(Status::unavailable("not yet")) }
    })
    .await;
    let staying = world.nodes[&others[1]].node.clone();
    let refused = staying.membership().leave(Instant::now() + PATIENCE).await.expect_err("one of two would be left");
    assert!(refused.to_string().contains("fewer than a majority"), "{refused}");
    assert!(timeout(Duration::ZERO, staying.membership().left()).await.is_err(), "it stays");
    world.client().set("key", "value").await.expect("and serves");
    world.end().await;

    let world = World::of(&["a"]).await;
    let last = world.nodes["a"].node.clone();
    last.membership().ask_to_leave("", LastMember::Leaves, Instant::now() + PATIENCE).await.expect("a cluster may end");
    timeout(PATIENCE, last.membership().left()).await.expect("its process may end");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_is_notified_and_does_not_rejoin() {
    let mut world = World::of(&["a", "b", "c"]).await;
    let leader = world.leader().expect("one leads");
    let removed = world.nodes.keys().find(|name| **name != leader).expect("another").clone();
    let mut cluster = crate::harness::cluster_client(world.nodes[&leader].addr);
    let request = RemoveMemberRequest { member: removed.clone(), force: false };
    cluster.remove_member(request).await.expect("it goes");
    timeout(PATIENCE, world.nodes[&removed].node.membership().left()).await.expect("its process may end");
    // The removed node is still alive in gossip. Nodes are added in name order, so once `z` has joined, the removed
    // node must have been skipped.
    world.start("z", false).await.expect("a start");
    let members = eventually("the next one joins", || async {
        let members = world.members()?;
        if members.contains_key("z") { Ok(members) } else { Err(Status::unavailable(format!("{members:?}"))) }
    })
    .await;
    assert!(!members.contains_key(&removed), "{members:?}");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_two_nodes_with_same_name_joins() {
    let mut world = World::of(&["a"]).await;
    let mut addrs = Vec::new();
    for host in ["x", "y"] {
        let addr = free_addr();
        world.start_with(host, options("twin", world.data_dir(host), addr)).await.expect("a start");
        addrs.push(addr.to_string());
    }
    let leader = world.nodes["a"].node.clone();
    let deadline = Instant::now() + PATIENCE;
    let add = |addr: &str| leader.membership().add_member(addr.to_owned(), true, deadline);
    let (first, second) = tokio::join!(add(&addrs[0]), add(&addrs[1]));
    let refused = [&first, &second].into_iter().filter(|added| added.is_err()).count();
    assert_eq!(refused, 1, "{first:?} {second:?}");
    assert_eq!(leader.membership().members().len(), 2, "{:?}", leader.membership().members());
    world.end().await;
}
