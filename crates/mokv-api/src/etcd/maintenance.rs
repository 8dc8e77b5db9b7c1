//! Implements etcd's maintenance service, `etcdserverpb.Maintenance`.

use futures_util::stream::BoxStream;
use mokv_node::{Fresh, NOT_JOINED, Readiness};
use mokv_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use mokv_proto::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use mokv_proto::etcd::etcdserverpb::maintenance_server::Maintenance;
use mokv_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use mokv_store::access::{Needs, ROOT};
use mokv_store::{KeyRange, Pair, View};
use tokio::task::yield_now;
use tonic::{Code, Request, Response, Status};
use xxhash_rust::xxh3::Xxh3;

use super::{CLUSTER_VERSION, ETCD_VERSION, Etcd, error, snapshot};

#[tonic::async_trait]
impl Maintenance for Etcd {
    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        // etcd serves no call before it has joined, so tools take any status as proof that the member has joined.
        if self.node.is_outside_cluster() {
            return Err(error::error(Code::Unavailable, &format!("not ready: {NOT_JOINED}")));
        }
        let status = self.node.status();
        let own = self.node.raft().members().into_iter().find(|member| member.node_id == status.node_id);
        // Report at least 1 byte, because some tools divide by the database size.
        let bytes = status.memory_bytes.max(1).cast_signed();
        // Report no leader when there is no quorum, even if this node still believes that it is the leader.
        let leader = match status.readiness {
            Readiness::NoLeader(_) => 0,
            _ => status.leader_id.map_or(0, |leader| self.member_id(leader)),
        };
        let mut errors = match status.readiness {
            Readiness::Ready => Vec::new(),
            Readiness::NoLeader(_) => vec!["etcdserver: no leader".into()],
            Readiness::NotReady(reason) | Readiness::Behind(reason) => vec![reason],
        };
        // Use etcd's exact format for the NOSPACE alarm.
        errors.extend(
            self.node.no_space().map(|_| format!("memberID:{} alarm:NOSPACE ", self.member_id(status.node_id))),
        );
        Ok(Response::new(StatusResponse {
            header: Some(self.header(status.revision)),
            version: ETCD_VERSION.into(),
            db_size: bytes,
            db_size_in_use: bytes,
            // Report the largest possible quota if none is set, because some tools treat 0 as an error.
            db_size_quota: status.memory_quota_bytes.map_or(i64::MAX, u64::cast_signed),
            leader,
            raft_index: status.committed_index,
            raft_term: status.term,
            raft_applied_index: status.applied_index,
            errors,
            is_learner: own.is_some_and(|own| own.is_etcd_learner()),
            storage_version: CLUSTER_VERSION.into(),
        }))
    }

    /// Returns a NOSPACE alarm for each node that is out of space. Disarming an alarm is a no-op, because a node
    /// accepts writes again as soon as space is available.
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        if request.get_ref().action() != AlarmAction::Get {
            self.gate(&request).require(|| Needs::role(ROOT))?;
        }
        let full = self.node.full_members().await.into_iter().map(|node_id| self.member_id(node_id));
        let alarms = full.map(|member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() });
        Ok(Response::new(AlarmResponse { header: self.present_header(), alarms: alarms.collect() }))
    }

    /// Does nothing, because mökv has no database file to defragment.
    async fn defragment(&self, _: Request<DefragmentRequest>) -> Result<Response<DefragmentResponse>, Status> {
        Ok(Response::new(DefragmentResponse { header: self.present_header() }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let view = self.begin(&request).await?.view_to_hash(Fresh::LOCAL, 0).await?;
        Ok(Response::new(HashResponse { header: Some(self.header(view.revision())), hash: hash(&view).await }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let revision = u64::try_from(request.get_ref().revision).unwrap_or(0);
        let view = self.begin(&request).await?.view_to_hash(Fresh::LOCAL, revision).await?;
        Ok(Response::new(HashKvResponse {
            header: self.present_header(),
            hash: hash(&view).await,
            compact_revision: self.node.compacted_revision().cast_signed(),
            hash_revision: view.revision().cast_signed(),
        }))
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        snapshot::begin(self, self.gate(&request)).await.map(Response::new)
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Result<Response<MoveLeaderResponse>, Status> {
        let gate = self.gate(&request);
        gate.latest_members().await?;
        if !self.node.raft().is_leader() {
            return Err(error::refused("not leader"));
        }
        let (id, members) = (request.into_inner().target_id, self.node.raft().members());
        let Some(voter) = members.iter().find(|member| member.member_id() == id && member.is_voter) else {
            return Err(error::refused("bad leader transferee"));
        };
        self.node.membership().transfer_leader(&voter.node_id.to_string(), gate.deadline()).await?;
        Ok(Response::new(MoveLeaderResponse { header: self.present_header() }))
    }

    /// Always returns an error. mökv has no separate downgrade step, because nodes are simply replaced one at a time.
    async fn downgrade(&self, request: Request<DowngradeRequest>) -> Result<Response<DowngradeResponse>, Status> {
        Err(match request.get_ref().action() {
            DowngradeAction::Cancel => error::refused("no inflight downgrade job"),
            DowngradeAction::Validate | DowngradeAction::Enable => error::invalid("invalid downgrade target version"),
        })
    }
}

/// Hashes all key-value pairs in the view. Every node computes the same hash for the same revision.
async fn hash(view: &View) -> u32 {
    let mut hash = Xxh3::new();
    for pairs in view.chunks(KeyRange::all()) {
        for Pair { key, record } in pairs {
            let numbers = [record.create_revision, record.mod_revision, record.version, record.lease_id];
            for part in [&key[..], &record.value[..], numbers.map(u64::to_le_bytes).as_flattened()] {
                hash.update(&(part.len() as u64).to_le_bytes());
                hash.update(part);
            }
        }
        yield_now().await;
    }
    (hash.digest() >> 32) as u32
}
