//! What an operator does with a cluster under etcd's flags: restores, and calls of etcd's membership API.

use std::sync::Arc;
use std::time::Duration;

use mokv_backup::Moment;
use mokv_backup::offline::{Bump, InitialMember, OfflineError, Source, restore_from};
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_node::NodeOptions;
use mokv_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use mokv_raft::snapshot::Snapshots;
use mokv_raft::types::NodeId;
use tonic::Status;

use crate::cluster::{Cluster, with_timeout};
use crate::etcd_members::{EtcdFlags, peer_url};
use crate::{backup, seed};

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
