//! Implements etcd's `v3lockpb.Lock` and `v3electionpb.Election` services. In both, the server queues the client and
//! responds when the client reaches the front of the queue.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_node::{CallError, Fresh, Gate};
use mokv_proto::etcd::v3electionpb::election_server::Election;
use mokv_proto::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use mokv_proto::etcd::v3lockpb::lock_server::Lock;
use mokv_proto::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use mokv_proto::internal::{self, txn_op};
use mokv_store::command::{self, OutcomeResult};
use tonic::{Code, Request, Response, Status};

use super::commands::check_sizes;
use super::queue::{failed, first, join, members, while_held};
use super::{Etcd, deadline, pair, unexpected, write};

#[tonic::async_trait]
impl Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let given_up = deadline::of_caller(request.metadata());
        let gate = self.begin(&request).await?;
        let LockRequest { name, lease } = request.into_inner();
        let entry = join(&gate, &name, lease, Bytes::new()).await.map_err(failed)?;
        self.await_turn(&gate, &name, &entry, given_up).await?;
        Ok(Response::new(LockResponse { header: self.present_header(), key: entry.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let gate = self.begin(&request).await?;
        match write(&gate, command::delete(request.into_inner().key)).await? {
            OutcomeResult::Delete(done) => {
                Ok(Response::new(UnlockResponse { header: Some(self.header(done.revision)) }))
            }
            _ => Err(unexpected()),
        }
    }
}

fn no_leader() -> Status {
    Status::new(Code::Unknown, "election: no leader")
}

fn not_leader() -> Status {
    Status::new(Code::Unknown, "election: not leader")
}

/// Runs `op` on behalf of an election's winner. Returns the resulting revision, or `None` if that client is no longer
/// the leader.
async fn as_leader(
    gate: &Gate,
    leader: Option<LeaderKey>,
    op: impl FnOnce(LeaderKey) -> txn_op::Op,
) -> Result<Option<u64>, Status> {
    let leader = leader.ok_or_else(|| Status::new(Code::Unknown, "\"leader\" field must be provided"))?;
    let command = while_held(leader.key.clone(), leader.rev.cast_unsigned(), op(leader));
    match write(gate, command).await.map_err(failed)? {
        OutcomeResult::Txn(done) => Ok(done.succeeded.then_some(done.revision)),
        _ => Err(unexpected()),
    }
}

impl Etcd {
    /// Returns the current leader of the named election, if there is one.
    async fn leader_of(&self, gate: &Gate, fresh: Fresh, name: &Bytes) -> Result<Option<LeaderResponse>, CallError> {
        let first = first(gate, fresh, &members(name)).await?;
        Ok(first.map(|first| LeaderResponse { header: self.present_header(), kv: Some(pair(first.key, first.record)) }))
    }
}

#[tonic::async_trait]
impl Election for Etcd {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let given_up = deadline::of_caller(request.metadata());
        let gate = self.begin(&request).await?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let entry = join(&gate, &name, lease, value.clone()).await.map_err(failed)?;
        let leader = LeaderKey {
            name: name.clone(),
            key: entry.key.clone(),
            rev: entry.create_revision.cast_signed(),
            lease: entry.lease,
        };
        if entry.value.as_ref().is_some_and(|before| *before != value) {
            let leader = Some(leader.clone());
            as_leader(&gate, leader, |leader| proclamation(leader, value)).await?.ok_or_else(not_leader)?;
        }
        self.await_turn(&gate, &name, &entry, given_up).await?;
        Ok(Response::new(CampaignResponse { header: self.present_header(), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let gate = self.begin(&request).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        check_sizes(leader.as_ref().map_or(&[][..], |leader| &leader.key), &value, self.node.limits())?;
        let revision = as_leader(&gate, leader, |leader| proclamation(leader, value)).await?.ok_or_else(not_leader)?;
        Ok(Response::new(ProclaimResponse { header: Some(self.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let gate = self.begin(&request).await?;
        let leader = self.leader_of(&gate, gate.latest().await?, &request.into_inner().name).await?;
        leader.map(Response::new).ok_or_else(no_leader)
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let gate = self.begin(&request).await?;
        let name = request.into_inner().name;
        let fresh = gate.latest().await?;
        let watch = gate.watch(members(&name), self.node.revision()).await?;
        // Remember which leader was last reported to the client, by key and revision, to avoid sending the same update
        // twice.
        let observing = (self.clone(), name, watch, None::<(Bytes, i64)>);
        let answers = stream::try_unfold(observing, move |(etcd, name, mut watch, mut told)| async move {
            loop {
                let leader = etcd.leader_of(watch.gate(), fresh, &name).await?;
                let said = leader.as_ref().and_then(|leader| leader.kv.as_ref());
                let said = said.map(|kv| (kv.key.clone(), kv.mod_revision));
                if let Some(leader) = leader.filter(|_| said != told) {
                    told = said;
                    return Ok::<_, Status>(Some((leader, (etcd, name, watch, told))));
                }
                // If the watch fails, for example by falling behind, tell the client that the node is stopping. The
                // client then calls `Observe` again.
                watch
                    .changes()
                    .await
                    .map_err(|error| if matches!(error, CallError::Watch(_)) { CallError::Stopping } else { error })?;
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let gate = self.begin(&request).await?;
        let delete = |leader: LeaderKey| txn_op::Op::Delete(internal::Delete { key: leader.key, ..Default::default() });
        // Treat resigning as successful if the caller has already lost leadership.
        let revision =
            as_leader(&gate, request.into_inner().leader, delete).await?.unwrap_or_else(|| self.node.revision());
        Ok(Response::new(ResignResponse { header: Some(self.header(revision)) }))
    }
}

fn proclamation(leader: LeaderKey, value: Bytes) -> txn_op::Op {
    let LeaderKey { key, lease, .. } = leader;
    txn_op::Op::Set(internal::Set { key, value, lease_id: lease.cast_unsigned(), ..Default::default() })
}
