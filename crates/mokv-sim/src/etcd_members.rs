//! Test helpers that start simulated nodes with etcd's flags, and call etcd's membership API.

use std::sync::Arc;
use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use mokv_proto::internal::ClientAddresses;
use mokv_server::backup::Moment;
use mokv_server::cluster::bootstrap::core::Mode;
use mokv_server::cluster::etcd_mode::EtcdOptions;
use mokv_server::environment::disk::sim::SimDisk;
use mokv_server::environment::runtime::{DiskTasks, Tasks};
use mokv_server::node::NodeOptions;
use mokv_server::offline::{Bump, InitialCluster, InitialMember, OfflineError, Source, restore_from};
use mokv_server::raft::snapshot::Snapshots;
use mokv_server::raft::types::NodeId;
use tonic::Status;

use crate::cluster::{Cluster, with_timeout};
use crate::{backup, seed};

const PEER_PORT: u16 = 2380;

/// etcd's flags for one node.
#[derive(Debug, Clone)]
pub struct EtcdFlags {
    /// The hosts in `--initial-cluster`.
    pub listed: Vec<usize>,
    /// The value of `--initial-cluster-token`.
    pub token: &'static str,
    /// Whether `--initial-cluster-state` is `existing`.
    pub is_existing: bool,
}

impl EtcdFlags {
    /// Returns the flags that bootstrap a new cluster from the hosts in `listed`.
    pub fn new(listed: impl IntoIterator<Item = usize>) -> Self {
        Self { listed: listed.into_iter().collect(), token: InitialCluster::DEFAULT_TOKEN, is_existing: false }
    }

    /// Returns kubeadm's flags for `host`. Its `--initial-cluster` lists the hosts from 0 to `host`.
    pub fn of_kubeadm(host: usize) -> Self {
        Self { is_existing: host > 0, ..Self::new(0..=host) }
    }

    /// Returns the listed members and the token.
    pub fn initial_cluster(&self) -> InitialCluster {
        let entries: Vec<_> = self.listed.iter().map(|host| format!("node-{host}={}", peer_url(*host))).collect();
        InitialCluster::parse(&entries.join(","), self.token).expect("the URLs are valid")
    }

    pub(crate) fn apply(&self, host: usize, options: &mut NodeOptions) {
        let address = options.rpc_addr.clone();
        options.mode = if self.is_existing { Mode::Join } else { Mode::Expect(self.listed.len()) };
        options.etcd = Some(EtcdOptions {
            initial_cluster: self.initial_cluster(),
            peer_urls: vec![peer_url(host)],
            clients: ClientAddresses {
                urls: vec![format!("http://{address}")],
                advertised: address.clone(),
                direct: address,
            },
            max_learners: 1,
            is_strict: true,
            has_peer_certificate: false,
            has_plain_peer_port: true,
        });
    }
}

/// Returns the peer URL of `host`.
pub fn peer_url(host: usize) -> String {
    format!("http://host-{host}:{PEER_PORT}")
}

impl Cluster {
    /// Runs `mokv snapshot restore --initial-cluster` on every host, before any node has started.
    pub async fn restore_everywhere(&self, backup: &SimDisk) -> Result<(), OfflineError> {
        let tasks = Tasks::new(seed::derived(self.plan().seed, "restore"), DiskTasks::Inline);
        let (target, listed) =
            (backup::target(&tasks, Arc::new(backup.clone())), EtcdFlags::new(0..self.len()).initial_cluster());
        for host in 0..self.len() {
            let NodeOptions { name, data_dir, .. } = self.plan().node_options(host, String::new());
            // Each member restores at another moment.
            let bump = Bump::ByAge { now: Duration::from_secs(1_800_000_000 + 60 * host as u64) };
            let (disk, member) = (Arc::new(self.disk(host)), InitialMember { name, bump, keeps_ttls: false });
            let source = Source::Backup(&target, Moment::Newest);
            tasks.scope(restore_from(&tasks, disk.clone(), source, data_dir.clone(), &member, Some(&listed))).await?;
            let snapshots = Snapshots::open(&tasks, disk, data_dir.join("snapshots")).await?;
            self.observer()
                .begin_with(snapshots.load(&snapshots.latest().expect("the restore has written one")).await?);
        }
        Ok(())
    }

    /// Runs `etcdctl member list`.
    pub async fn member_list(&self) -> Result<Vec<Member>, Status> {
        let request = with_timeout(MemberListRequest { linearizable: true });
        let listed = self.call_member(async |service| ClusterClient::new(service).member_list(request).await).await;
        Ok(listed?.into_inner().members)
    }

    /// Runs `etcdctl member add` for `host`, and returns the member's ID.
    pub async fn member_add(&self, host: usize, is_learner: bool) -> Result<u64, Status> {
        let request = with_timeout(MemberAddRequest { peer_ur_ls: vec![peer_url(host)], is_learner });
        let added = self.call_member(async |service| ClusterClient::new(service).member_add(request).await).await;
        let added = added?.into_inner();
        let id = added.member.unwrap_or_default().id;
        let is_listed = added.members.iter().any(|member| member.id == id);
        if is_listed { Ok(id) } else { Err(Status::internal("the response does not list the new member")) }
    }

    /// Runs `etcdctl member promote`.
    pub async fn member_promote(&self, id: u64) -> Result<(), Status> {
        let request = with_timeout(MemberPromoteRequest { id });
        self.call_member(async |service| ClusterClient::new(service).member_promote(request).await).await.map(drop)
    }

    /// Runs `etcdctl member update` with the peer URL of `host`.
    pub async fn member_update(&self, id: u64, host: usize) -> Result<(), Status> {
        let request = with_timeout(MemberUpdateRequest { id, peer_ur_ls: vec![peer_url(host)] });
        self.call_member(async |service| ClusterClient::new(service).member_update(request).await).await.map(drop)
    }

    /// Runs `etcdctl member remove`.
    pub async fn member_remove(&self, id: u64) -> Result<(), Status> {
        let request = with_timeout(MemberRemoveRequest { id });
        self.call_member(async |service| ClusterClient::new(service).member_remove(request).await).await.map(drop)
    }

    /// Makes `host` a voter through etcd's membership API. Odd-numbered hosts are added as learners, and then promoted.
    /// After an error, another call continues with the step that is still missing.
    pub(crate) async fn add_by_etcd(&self, host: usize) -> Result<(), Status> {
        let members = self.member_list().await?;
        match members.iter().find(|member| member.peer_ur_ls == [peer_url(host)]) {
            None if host.is_multiple_of(2) => self.member_add(host, false).await.map(drop),
            None => self.member_promote(self.member_add(host, true).await?).await,
            Some(member) if member.is_learner => self.member_promote(member.id).await,
            Some(_) => Ok(()),
        }
    }

    /// Removes the member whose node is `node_id`. Fails with `NOT_FOUND` if the leader has no such member.
    pub(crate) async fn remove_by_etcd(&self, node_id: NodeId) -> Result<(), Status> {
        self.member_remove(self.observer().member_id(node_id).unwrap_or(node_id)).await
    }
}
