//! Starts a cluster with TLS and permissions, and brings one of its nodes into a given state.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::disk::sim::SimDisk;
use mokv_client::messages::{AccessChange, AddUser};
use mokv_node::NodeOptions;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{GrantLeaseRequest, SetRequest};
use mokv_proto::cluster::{SetPrefixRequest, TransferLeaderRequest};
use mokv_tls::{ClientTls, Files, NODE_NAME};
use tonic::Status;
use tonic::transport::Channel;

use super::calls::{self, Redis};
use super::expected::{Caller, Outcome, State};
use crate::harness::{TestNode, eventually, free_addr};
use crate::secure::{Secure, folder, now};

const QUOTA_BYTES: usize = 2 << 20;

/// The election whose leader is the key `app/election/1`.
pub(super) const ELECTION: &str = "app/election";

/// A cluster whose last node is the one that gets called.
pub(super) struct Scene {
    pub(super) secure: Secure,
    /// The disk of the first node.
    disk: SimDisk,
    state: State,
    /// The credentials of each of [`Caller::ALL`], and a channel that uses them.
    callers: Vec<(Arc<ClientTls>, Channel)>,
}

fn options_for(state: State) -> fn(&mut NodeOptions) {
    match state {
        State::AwaitsRestore => |options| options.begins_with_backup = options.name == "node-0",
        State::NoLeader | State::NoProgress => |options| options.limits.request_timeout = Duration::from_secs(3),
        State::DiskFull => |options| options.log.segment_bytes = 64 << 10,
        State::AtQuota => |options| options.memory_quota = Some(QUOTA_BYTES as u64),
        State::ReadReplica => |options| options.never_votes = options.name != "node-0",
        _ => |_| {},
    }
}

impl Scene {
    /// Starts a cluster that suits `state`. It is healthy until [`Scene::enter_state`], unless it awaits a restore.
    pub(super) async fn start(state: State) -> Self {
        let mut scene = Self {
            secure: Secure::without_nodes(now(), options_for(state)),
            disk: SimDisk::default(),
            state,
            callers: Vec::new(),
        };
        let nodes = match state {
            State::NoLeader | State::NoProgress | State::AwaitsRestore | State::ReadReplica => 2,
            _ => 1,
        };
        for index in 0..nodes {
            let change = |node: &mut TestNode| {
                node.disk = Arc::new(if index == 0 { scene.disk.clone() } else { SimDisk::default() });
                node.redis = Some(free_addr());
                if state == State::ShuttingDown {
                    node.shutdown_delay = Duration::from_secs(3600);
                }
            };
            scene.secure.cluster.add_node_with(change).await;
            if index > 0 {
                scene.secure.cluster.join(index, state == State::AwaitsRestore).await;
            }
        }
        scene.issue_certificates();
        if state != State::AwaitsRestore {
            scene.secure.cluster.wait_until_serving().await;
            scene.add_users().await;
            scene.secure = scene.secure.permit_app().await;
        }
        scene
    }

    fn issue_certificates(&mut self) {
        let Secure { dir, authority, .. } = &self.secure;
        for (name, user) in [("revoked", "root"), ("idle", "idle"), ("app", "app"), ("root", "root")] {
            folder(dir, name, &authority.client(user, now()).expect("a certificate"));
        }
        fs::write(dir.path().join("node/crl.pem"), self.secure.revocation_of("revoked")).expect("written");
        assert!(self.secure.reload(0));
        let only_ca = Files { ca: Some(dir.path().join("ca.crt")), ..Files::default() };
        let tls_of = |caller| match caller {
            Caller::NoCredential => ClientTls::new(only_ca.clone(), NODE_NAME).expect("TLS"),
            Caller::Revoked => self.secure.tls("revoked"),
            Caller::WithoutRoles => self.secure.tls("idle"),
            Caller::UserOfPrefix => self.secure.tls("app"),
            Caller::Root => self.secure.tls("root"),
        };
        let last = self.secure.cluster.nodes.len() - 1;
        let connect = |caller| (Arc::new(tls_of(caller)), self.secure.channel_to(last, tls_of(caller)));
        self.callers = Caller::ALL.map(connect).into();
    }

    async fn add_users(&self) {
        let node = self.secure.node();
        for (name, roles) in [("root", vec!["root".into()]), ("idle", Vec::new())] {
            let user = AddUser { name: name.into(), roles, ..AddUser::default() };
            self.secure.change(&node, AccessChange::AddUser(user)).await;
        }
    }

    pub(super) fn node(&self) -> &TestNode {
        self.secure.cluster.nodes.last().expect("a node")
    }

    pub(super) fn channel(&self, caller: Caller) -> Channel {
        self.callers[caller as usize].1.clone()
    }

    pub(super) async fn redis(&self, caller: Caller) -> Redis {
        Redis::connect(self.node().redis.expect("a Redis port"), &self.callers[caller as usize].0).await
    }

    /// Creates keys and leases as the user `app`. Does nothing in a cluster that awaits its restore.
    pub(super) async fn fill(&self, keys: Vec<String>, mut leases: Vec<u64>) {
        if self.state == State::AwaitsRestore {
            return;
        }
        let kv = || KvClient::new(self.channel(Caller::UserOfPrefix));
        let grant = async |lease_id| {
            let request = GrantLeaseRequest { lease_id, ttl_ms: 3_600_000, request_id: None };
            kv().grant_lease(request).await.expect("a lease");
        };
        let set = async |key, lease_id| {
            kv().set(SetRequest { key, value: "1".into(), lease_id, ..SetRequest::default() }).await.expect("a key");
        };
        leases.push(u64::from(u32::MAX));
        stream::iter(leases).for_each_concurrent(64, grant).await;
        stream::iter(keys).for_each_concurrent(64, |key| set(key, 0)).await;
        set(format!("{ELECTION}/1"), u64::from(u32::MAX)).await;

        // The first login stores the key that signs tokens.
        let login = r#"{"user":"app","password":"secret"}"#;
        assert_eq!(calls::grpc(self.channel(Caller::Root), "mokv.auth.v1.Auth/LogIn", login).await.0, Outcome::Served);
    }

    pub(super) async fn limit(&self, prefix: &'static str, keys: u64) {
        let rule = SetPrefixRequest { prefix: prefix.into(), max_keys: Some(keys), ..SetPrefixRequest::default() };
        self.node().cluster().set_prefix(rule).await.expect("a limit");
    }

    /// Brings the last node into the scene's state, and waits until it knows.
    pub(super) async fn enter_state(&mut self) {
        match self.state {
            State::Healthy | State::ReadReplica | State::AwaitsRestore => {}
            State::NoLeader => self.secure.cluster.stop_node(0).await,
            State::NoProgress => {
                let take_over = || async {
                    self.node()
                        .cluster()
                        .transfer_leader(TransferLeaderRequest { member: self.node().name.clone() })
                        .await
                };
                eventually("the last node leads", take_over).await;
                self.node().set("other", "1").await.expect("a write");
                self.disk.hang_syncs();
                self.node().set("other", "2").await.expect_err("no majority syncs it");
            }
            State::DiskFull => {
                self.disk.set_capacity(Some(0));
                let fill = || async {
                    drop(self.node().set("other", &"x".repeat(16 << 10)).await);
                    self.expect_reply("set other 1", Outcome::Full).await
                };
                eventually("the disk is full", fill).await;
            }
            State::AtQuota => drop(self.node().set("other", &"x".repeat(3 * QUOTA_BYTES / 2)).await.expect("a write")),
            State::PrefixFull => self.limit("app/", 1).await,
            State::ShuttingDown => self.secure.cluster.begin_to_stop(0),
        }
        let is_ready = !self.state.is_stuck() && !matches!(self.state, State::AwaitsRestore | State::ShuttingDown);
        let knows = || async {
            let status = self.node().status().await?;
            if status.ready == is_ready { Ok(()) } else { Err(Status::unavailable(format!("{status:?}"))) }
        };
        eventually("the node knows its state", knows).await;
        let expected = if is_ready { Outcome::Served } else { Outcome::Unavailable };
        eventually("Redis clients learn of it", || self.expect_reply("ping", expected)).await;
    }

    async fn expect_reply(&self, command: &str, expected: Outcome) -> Result<(), Status> {
        let (outcome, said) = self.redis(Caller::Root).await.call(command).await;
        if outcome == expected { Ok(()) } else { Err(Status::unavailable(format!("{outcome:?}: {said}"))) }
    }
}
