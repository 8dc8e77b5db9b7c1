//! The `mokv.cluster.v1.Cluster` service: node status, membership changes, leadership transfer and snapshots.
//!
//! This module validates requests and passes them to the node. Member names are resolved on the leader, which makes the
//! membership change.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_base::problems::Problem;
use mokv_cluster::discovery::GossipPeer;
use mokv_cluster::members::leave::LastMember;
use mokv_cluster::members::peer_state_to_proto;
use mokv_node::status::NodeStatus;
use mokv_node::{Node, Readiness};
use mokv_proto::LINEARIZABLE;
use mokv_proto::cluster::cluster_server::Cluster;
use mokv_proto::cluster::{
    self as proto, AddMemberRequest, AddMemberResponse, LeaveRequest, LeaveResponse, ListMembersRequest,
    ListMembersResponse, PromoteMemberRequest, PromoteMemberResponse, PurgeVersionsRequest, PurgeVersionsResponse,
    RemoveMemberRequest, RemoveMemberResponse, RemovePrefixRequest, RemovePrefixResponse, SaveSnapshotRequest,
    SaveSnapshotResponse, SetPrefixRequest, SetPrefixResponse, StatusRequest, StatusResponse, TransferLeaderRequest,
    TransferLeaderResponse,
};
use mokv_raft::snapshot::SnapshotStream;
use mokv_store::access::Rules;
use mokv_store::command::{self, OutcomeResult};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::call::caller::gate_of;
use crate::call::saves::{Saves, save_failed};
use crate::call::{deadline, status};

/// Maximum timeout that a client can set for a membership change. The limit is high because a new member must first
/// copy all data.
const CHANGE_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Maximum length in bytes of a member's name or address. Large enough for any host name plus a port.
const NAME_BYTES_MAX: usize = 260;

/// A member is considered unreachable if it has not responded for this many milliseconds.
const HEARD_WITHIN_MS: u64 = 5_000;

/// Implementation of the `Cluster` gRPC service.
pub(crate) struct ClusterService {
    node: Node,
    saves: Saves,
}

impl ClusterService {
    pub(crate) fn new(node: Node, saves: Saves) -> Self {
        Self { node, saves }
    }

    /// Returns a warning about the node's TLS certificate, for example if it expires soon.
    fn certificate_warning(&self) -> Option<String> {
        let problems = self.node.tasks().problems().list().into_iter();
        let texts = problems.filter(|problem| problem.kind == Problem::Certificate).map(|problem| problem.text);
        texts.reduce(|all, text| format!("{all}; {text}"))
    }

    fn deadline(&self, metadata: &MetadataMap) -> Instant {
        match deadline::of_caller(metadata) {
            Some(deadline) => deadline.min(Instant::now() + CHANGE_TIMEOUT_MAX),
            None => Instant::now() + self.node.limits().request_timeout,
        }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let mut status = self.node.status();
        if !self.node.may_see_fingerprints(gate_of(&self.node, &request).principal()) {
            status.state_hash.clear();
        }
        let warnings: Vec<_> =
            status.warning.take().into_iter().chain(self.certificate_warning()).chain(self.node.no_space()).collect();
        status.warning = Some(warnings.join("; ")).filter(|warnings| !warnings.is_empty());
        Ok(Response::new(status_to_proto(status, self.node.restored_from())))
    }

    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        if request.metadata().contains_key(LINEARIZABLE) {
            gate_of(&self.node, &request).latest_members().await?;
        }
        let mut members = self.node.membership().members_and_expected();
        let has_majority = !matches!(self.node.status().readiness, Readiness::NoLeader(_));
        members.iter_mut().for_each(|member| say_what_is_known(member, has_majority));
        let peers = self.node.membership().peers();
        let peers = peers.iter().flat_map(|peers| peers.values()).map(peer_to_proto).collect();
        Ok(Response::new(ListMembersResponse { members, peers }))
    }

    async fn add_member(&self, request: Request<AddMemberRequest>) -> Result<Response<AddMemberResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let AddMemberRequest { rpc_addr, learner } = request.into_inner();
        let takes_urls = self.node.options().etcd.is_some();
        check_address(address_of(&rpc_addr).filter(|_| takes_urls).unwrap_or(&rpc_addr))?;
        self.node.check_takes_peers()?;
        let member = self.node.membership().add_member(rpc_addr, learner, deadline).await?;
        Ok(Response::new(AddMemberResponse { member: Some(member) }))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let member = request.into_inner().member;
        check_member(&member)?;
        let member = self.node.membership().promote_member(&member, deadline).await?;
        Ok(Response::new(PromoteMemberResponse { member: Some(member) }))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let RemoveMemberRequest { member, force } = request.into_inner();
        check_member(&member)?;
        self.node.membership().remove_member(&member, force, deadline).await?;
        Ok(Response::new(RemoveMemberResponse {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let member = request.into_inner().member;
        if !member.is_empty() {
            check_member(&member)?;
        }
        let leader_id = self.node.membership().transfer_leader(&member, deadline).await?;
        Ok(Response::new(TransferLeaderResponse { leader_id }))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let LeaveRequest { member, keep_cluster } = request.into_inner();
        if !member.is_empty() {
            check_member(&member)?;
        }
        let last = if keep_cluster { LastMember::Stays } else { LastMember::Leaves };
        self.node.membership().ask_to_leave(&member, last, deadline).await?;
        Ok(Response::new(LeaveResponse {}))
    }

    async fn set_prefix(&self, request: Request<SetPrefixRequest>) -> Result<Response<SetPrefixResponse>, Status> {
        let SetPrefixRequest { prefix, max_keys, max_bytes, keep_versions } = request.get_ref();
        let edit = |rules: &mut Rules| rules.set_prefix(prefix, *max_keys, *max_bytes, *keep_versions);
        gate_of(&self.node, &request).change_rules(edit).await?;
        Ok(Response::new(SetPrefixResponse {}))
    }

    async fn remove_prefix(
        &self,
        request: Request<RemovePrefixRequest>,
    ) -> Result<Response<RemovePrefixResponse>, Status> {
        gate_of(&self.node, &request).change_rules(|rules| rules.remove_prefix(&request.get_ref().prefix)).await?;
        Ok(Response::new(RemovePrefixResponse {}))
    }

    async fn purge_versions(
        &self,
        request: Request<PurgeVersionsRequest>,
    ) -> Result<Response<PurgeVersionsResponse>, Status> {
        let gate = gate_of(&self.node, &request);
        let key = request.into_inner().key;
        let key_bytes_max = self.node.limits().key_bytes_max;
        if key.is_empty() || key.len() > key_bytes_max {
            return Err(status::invalid("key", format!("a key must have 1 to {key_bytes_max} bytes")));
        }
        gate.latest().await?;
        let purge = if self.node.has_checked_purges() {
            command::purge_versions(key)
        } else {
            command::purge_before_check(key)
        };
        match gate.write(purge).await?.result {
            Some(OutcomeResult::PurgeVersions(done)) => {
                let timeout = gate.deadline().saturating_duration_since(Instant::now()) / 2;
                let backup_problem = self.node.upload_purge(timeout).await.err().unwrap_or_default();
                Ok(Response::new(PurgeVersionsResponse { purged: done.purged, backup_problem }))
            }
            _ => Err(status::internal("the result type does not match the operation")),
        }
    }

    type SaveSnapshotStream = BoxStream<'static, Result<SaveSnapshotResponse, Status>>;

    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let permit = self.saves.begin()?;
        let checkpoint = gate_of(&self.node, &request).checkpoint().await?;
        let cluster_id = self.node.data_dir().identity().cluster_id.unwrap_or_default();
        let snapshot =
            SnapshotStream::start(self.node.tasks(), checkpoint, &cluster_id, self.node.until_views_must_close());
        let pieces = stream::try_unfold((snapshot, permit), |(mut snapshot, permit)| async move {
            let piece = snapshot.next().await.map_err(|error| save_failed(&error))?;
            Ok(piece.map(|data| (SaveSnapshotResponse { data }, (snapshot, permit))))
        });
        Ok(Response::new(pieces.boxed()))
    }
}

/// Removes outdated information from a member's status. Clears the leader flag if there is no quorum, and clears the
/// replication lag if the member is unreachable.
///
/// A leader that has lost its quorum would otherwise keep reporting the last values it knew.
fn say_what_is_known(member: &mut proto::Member, has_majority: bool) {
    member.is_leader &= has_majority;
    if member.last_heard_ms.is_none_or(|since| since > HEARD_WITHIN_MS) {
        member.lag = None;
    }
}

fn check_member(member: &str) -> Result<(), Status> {
    match member.len() {
        0 => Err(status::invalid("member", "a member name or node ID is required")),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(status::invalid("member", format!("no member is called {}", status::shown(member)))),
    }
}

/// Extracts `host:port` from an HTTP or HTTPS URL. Returns `None` if the URL lacks a port or has other components, such
/// as a path.
pub(crate) fn address_of(url: &str) -> Option<&str> {
    let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let address = address.strip_suffix('/').unwrap_or(address);
    check_address(address).is_ok().then_some(address)
}

/// Checks that the address has the form `host:port`. IPv6 addresses must be in brackets.
fn check_address(rpc_addr: &str) -> Result<(), Status> {
    let bad = |why: &str| {
        let description = format!("{} {why}; expected host:port, for example node-1:8400", status::shown(rpc_addr));
        Err(status::invalid("rpc_addr", description))
    };
    let Some((host, port)) = rpc_addr.rsplit_once(':') else { return bad("has no port") };
    let in_brackets = host.starts_with('[') && host.ends_with(']');
    let host_is_odd = |c: char| c.is_whitespace() || c.is_control() || "/@?#".contains(c) || (c == ':' && !in_brackets);
    if host.is_empty() || host.chars().any(host_is_odd) || rpc_addr.len() > NAME_BYTES_MAX {
        return bad("has no valid host");
    }
    match port.parse::<u16>() {
        Ok(1..) if port.bytes().all(|digit| digit.is_ascii_digit()) => Ok(()),
        _ => bad("has no valid port"),
    }
}

fn peer_to_proto(peer: &GossipPeer) -> proto::Peer {
    let tags = peer.tags.clone();
    let (node_id, cluster_id, rpc_addr, version, gossip_encrypted) = tags.map_or_else(Default::default, |tags| {
        (tags.node_id, tags.cluster_id.unwrap_or_default(), tags.rpc_addr, tags.version, tags.has_keys)
    });
    proto::Peer {
        name: peer.name.clone(),
        state: peer_state_to_proto(Some(peer.state)).into(),
        since_ms: peer.since.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        gossip_addr: peer.gossip_addr.to_string(),
        node_id,
        cluster_id,
        rpc_addr,
        version,
        gossip_encrypted,
    }
}

fn status_to_proto(status: NodeStatus, restored_from: Vec<String>) -> StatusResponse {
    let (ready, not_ready_reason) = match status.readiness {
        Readiness::Ready => (true, String::new()),
        Readiness::NotReady(reason) | Readiness::NoLeader(reason) | Readiness::Behind(reason) => (false, reason),
    };
    StatusResponse {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        name: status.name,
        node_id: status.node_id,
        cluster_id: status.cluster_id.unwrap_or_default(),
        rpc_addr: status.rpc_addr,
        state: status.state.to_owned(),
        leader_id: status.leader_id.unwrap_or_default(),
        term: status.term,
        last_log_index: status.last_log_index,
        committed_index: status.committed_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        revision: status.revision,
        keys: status.keys,
        memory_bytes: status.memory_bytes,
        memory_quota_bytes: status.memory_quota_bytes.unwrap_or_default(),
        state_hash: status.state_hash,
        sessions: status.sessions,
        ready,
        not_ready_reason,
        disk_full: status.disk_full,
        warning: status.warning.unwrap_or_default(),
        insecure: status.insecure.unwrap_or_default(),
        feature_level: status.feature_level,
        restored_from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_member_status_is_cleared() {
        let heard = |since| proto::Member { is_leader: true, lag: Some(0), last_heard_ms: since, ..Default::default() };
        let (mut alive, mut gone) = (heard(Some(0)), heard(Some(60_000)));
        say_what_is_known(&mut alive, true);
        assert_eq!((alive.is_leader, alive.lag), (true, Some(0)));
        say_what_is_known(&mut gone, false);
        assert_eq!((gone.is_leader, gone.lag), (false, None));
    }

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["node-1:8400", "127.0.0.1:1", "[::1]:65535", "mokv-0.mokv.default.svc.cluster.local:8400"] {
            check_address(good).unwrap_or_else(|status| panic!("{good}: {status}"));
        }
        let long = format!("{}:8400", "a".repeat(300));
        for bad in ["", "node-1", "node-1:", ":8400", "node-1:0", "node-1:65536", "node-1:+1", "http://node-1:8400"] {
            check_address(bad).expect_err(bad);
        }
        for bad in ["::1:8400", "node 1:8400", "user@node-1:8400", "node-1:8400/", &long] {
            check_address(bad).expect_err(bad);
        }
    }
}
