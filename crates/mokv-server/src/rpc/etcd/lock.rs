//! Implements etcd's `v3lockpb.Lock` and `v3electionpb.Election` services. In both, the server queues the client and
//! responds when the client reaches the front of the queue.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_proto::etcd::v3electionpb::election_server::Election;
use mokv_proto::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use mokv_proto::etcd::v3lockpb::lock_server::Lock;
use mokv_proto::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use mokv_proto::internal::{self, txn_op};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::commands::check_sizes;
use super::queue::{failed, members, while_held};
use super::{Etcd, deadline, error, pair, unexpected};
use crate::node::Freshness;
use crate::rpc::call::audit::Client;
use crate::rpc::call::caller::asker_of;
use crate::store::access::Needs;
use crate::store::command::{self, OutcomeResult};

#[tonic::async_trait]
impl Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (until, client) = (self.deadline(request.metadata()), Client::of_call(request.extensions()));
        let given_up = deadline::of_caller(request.metadata());
        self.ready(until).await?;
        let LockRequest { name, lease } = request.into_inner();
        let entry = self.join(&client, &name, lease, Bytes::new(), until).await.map_err(failed)?;
        self.await_turn(&client.asker, &name, &entry, given_up).await?;
        Ok(Response::new(LockResponse { header: self.present_header(), key: entry.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let (until, client) = (self.deadline(request.metadata()), Client::of_call(request.extensions()));
        self.ready(until).await?;
        let delete = self.node.with_address(command::delete(request.into_inner().key), client.address);
        match self.write(&client.asker, delete, until).await? {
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

impl Etcd {
    /// Runs `op` on behalf of an election's winner and returns the resulting revision. Fails if that client is no
    /// longer the leader.
    async fn as_leader(
        &self,
        Client { asker, address }: &Client,
        leader: Option<LeaderKey>,
        op: impl FnOnce(LeaderKey) -> txn_op::Op,
        until: Instant,
    ) -> Result<u64, Status> {
        let leader = leader.ok_or_else(|| Status::new(Code::Unknown, "\"leader\" field must be provided"))?;
        let command = while_held(leader.key.clone(), leader.rev.cast_unsigned(), op(leader));
        match self.write(asker, self.node.with_address(command, *address), until).await.map_err(failed)? {
            OutcomeResult::Txn(done) if done.succeeded => Ok(done.revision),
            OutcomeResult::Txn(_) => Err(not_leader()),
            _ => Err(unexpected()),
        }
    }

    /// Returns the current leader of the named election, if there is one.
    async fn leader_of(&self, name: &Bytes) -> Option<LeaderResponse> {
        let first = self.first(&members(name)).await?;
        Some(LeaderResponse { header: self.present_header(), kv: Some(pair(first.key, first.record)) })
    }
}

#[tonic::async_trait]
impl Election for Etcd {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let (until, client) = (self.deadline(request.metadata()), Client::of_call(request.extensions()));
        let given_up = deadline::of_caller(request.metadata());
        self.ready(until).await?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let entry = self.join(&client, &name, lease, value.clone(), until).await.map_err(failed)?;
        let leader = LeaderKey {
            name: name.clone(),
            key: entry.key.clone(),
            rev: entry.create_revision.cast_signed(),
            lease: entry.lease,
        };
        if entry.value.as_ref().is_some_and(|before| *before != value) {
            let leader = Some(leader.clone());
            self.as_leader(&client, leader, |leader| proclamation(leader, value), until).await?;
        }
        self.await_turn(&client.asker, &name, &entry, given_up).await?;
        Ok(Response::new(CampaignResponse { header: self.present_header(), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let (until, client) = (self.deadline(request.metadata()), Client::of_call(request.extensions()));
        self.ready(until).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        check_sizes(leader.as_ref().map_or(&[][..], |leader| &leader.key), &value, self.node.limits())?;
        let revision = self.as_leader(&client, leader, |leader| proclamation(leader, value), until).await?;
        Ok(Response::new(ProclaimResponse { header: Some(self.header(revision)) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let (until, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        self.ready(until).await?;
        self.barrier(Freshness::LINEARIZABLE, until).await?;
        let name = request.into_inner().name;
        self.let_in(&asker, || Needs::read(members(&name)))?;
        let leader = self.leader_of(&name).await;
        self.let_in(&asker, || Needs::read(members(&name)))?;
        leader.map(Response::new).ok_or_else(no_leader)
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let (until, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        self.ready(until).await?;
        let name = request.into_inner().name;
        self.barrier(Freshness::LINEARIZABLE, until).await?;
        self.let_in(&asker, || Needs::read(members(&name)))?;
        let watch = self.node.watch(&asker, members(&name), self.node.store().revision());
        let watch = watch.map_err(|_| error::error(Code::ResourceExhausted, "too many requests"))?;
        // Remember which leader was last reported to the client, by key and revision, to avoid sending the same update
        // twice.
        let observing = (self.clone(), asker, name, watch, None::<(Bytes, i64)>);
        let answers = stream::try_unfold(observing, |(etcd, asker, name, mut watch, mut told)| async move {
            loop {
                let leader = etcd.leader_of(&name).await;
                etcd.let_in(&asker, || Needs::read(members(&name)))?;
                let said = leader.as_ref().and_then(|leader| leader.kv.as_ref());
                let said = said.map(|kv| (kv.key.clone(), kv.mod_revision));
                if let Some(leader) = leader.filter(|_| said != told) {
                    told = said;
                    return Ok(Some((leader, (etcd, asker, name, watch, told))));
                }
                if watch.changes().await.is_err() {
                    return Err(error::stopping());
                }
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let (until, client) = (self.deadline(request.metadata()), Client::of_call(request.extensions()));
        self.ready(until).await?;
        let delete = |leader: LeaderKey| txn_op::Op::Delete(internal::Delete { key: leader.key, ..Default::default() });
        let resigned = self.as_leader(&client, request.into_inner().leader, delete, until).await;
        // Treat resigning as successful if the caller has already lost leadership.
        let revision = match resigned {
            Err(status) if status.message() == not_leader().message() => self.node.store().revision(),
            resigned => resigned?,
        };
        Ok(Response::new(ResignResponse { header: Some(self.header(revision)) }))
    }
}

fn proclamation(leader: LeaderKey, value: Bytes) -> txn_op::Op {
    let LeaderKey { key, lease, .. } = leader;
    txn_op::Op::Set(internal::Set { key, value, lease_id: lease.cast_unsigned(), ..Default::default() })
}
