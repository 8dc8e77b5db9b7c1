//! The `api.KV` gRPC service. Most calls are delegated to [`Operations`].

mod browse;
pub(crate) mod convert;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod operations;
pub(crate) mod pipeline;
mod txn;
pub(crate) mod watch;

use mokv_node::{HeldView, Named, Node};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::api::{self, GetServersResponse, ListRequest, Server};
use mokv_proto::cluster::{Member, Role};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use self::list::Query;
use self::operations::Operations;
use crate::call::caller::gate_of;
use crate::call::incoming::Requests;
use crate::call::outgoing::Responses;
use crate::call::{deadline, status};

/// Response metadata key for the revision at which a `List` was read.
pub const REVISION: &str = "mokv-revision";

/// Response metadata key for the consistency level of a `List`. The value is the name of an `api.Consistency` variant.
pub const CONSISTENCY: &str = "mokv-consistency";

/// Implementation of the `api.KV` gRPC service.
pub(crate) struct KvService {
    node: Node,
    /// Becomes `true` when the server starts to shut down, which ends long-lived streams.
    stopping: tokio::sync::watch::Receiver<bool>,
}

impl KvService {
    pub(crate) fn new(node: Node, stopping: tokio::sync::watch::Receiver<bool>) -> Self {
        Self { node, stopping }
    }

    fn operations<T>(&self, request: &Request<T>) -> Operations {
        Operations::new(gate_of(&self.node, request))
    }

    /// Handles a unary call, using the same code as a pipelined operation.
    async fn unary<Q, A>(
        &self,
        request: Request<Q>,
        operation: fn(Q) -> Operation,
        answer: fn(OperationResult) -> Option<A>,
    ) -> Result<Response<A>, Status> {
        let operations = self.operations(&request);
        let told = operations.answer(operations.check(operation(request.into_inner()))?).await?;
        answer(told).map(Response::new).ok_or_else(|| status::internal("the result type does not match the operation"))
    }
}

/// Expands to a closure that extracts the response from the given `OperationResult` variant.
macro_rules! only {
    ($kind:ident) => {
        |told| match told {
            OperationResult::$kind(answer) => Some(answer),
            _ => None,
        }
    };
}

/// The handlers of the methods. See `routes.rs`.
impl KvService {
    pub(crate) async fn get(&self, request: Request<api::GetRequest>) -> Result<Response<api::GetResponse>, Status> {
        self.unary(request, Operation::Get, only!(Get)).await
    }

    pub(crate) async fn set(&self, request: Request<api::SetRequest>) -> Result<Response<api::SetResponse>, Status> {
        self.unary(request, Operation::Set, only!(Set)).await
    }

    pub(crate) async fn delete(
        &self,
        request: Request<api::DeleteRequest>,
    ) -> Result<Response<api::DeleteResponse>, Status> {
        self.unary(request, Operation::Delete, only!(Delete)).await
    }

    pub(crate) async fn delete_range(
        &self,
        request: Request<api::DeleteRangeRequest>,
    ) -> Result<Response<api::DeleteRangeResponse>, Status> {
        self.unary(request, Operation::DeleteRange, only!(DeleteRange)).await
    }

    pub(crate) async fn increment(
        &self,
        request: Request<api::IncrementRequest>,
    ) -> Result<Response<api::IncrementResponse>, Status> {
        self.unary(request, Operation::Increment, only!(Increment)).await
    }

    pub(crate) async fn txn(&self, request: Request<api::TxnRequest>) -> Result<Response<api::TxnResponse>, Status> {
        self.unary(request, Operation::Txn, only!(Txn)).await
    }

    pub(crate) async fn count(
        &self,
        request: Request<api::CountRequest>,
    ) -> Result<Response<api::CountResponse>, Status> {
        self.unary(request, Operation::Count, only!(Count)).await
    }

    pub(crate) async fn open_session(
        &self,
        request: Request<api::OpenSessionRequest>,
    ) -> Result<Response<api::OpenSessionResponse>, Status> {
        self.unary(request, Operation::OpenSession, only!(OpenSession)).await
    }

    pub(crate) async fn grant_lease(
        &self,
        request: Request<api::GrantLeaseRequest>,
    ) -> Result<Response<api::GrantLeaseResponse>, Status> {
        self.unary(request, Operation::GrantLease, only!(GrantLease)).await
    }

    pub(crate) async fn revoke_lease(
        &self,
        request: Request<api::RevokeLeaseRequest>,
    ) -> Result<Response<api::RevokeLeaseResponse>, Status> {
        self.unary(request, Operation::RevokeLease, only!(RevokeLease)).await
    }

    pub(crate) async fn get_lease(
        &self,
        request: Request<api::GetLeaseRequest>,
    ) -> Result<Response<api::GetLeaseResponse>, Status> {
        self.unary(request, Operation::GetLease, only!(GetLease)).await
    }

    pub(crate) async fn list_leases(
        &self,
        request: Request<api::ListLeasesRequest>,
    ) -> Result<Response<api::ListLeasesResponse>, Status> {
        let gate = gate_of(&self.node, &request);
        let lease_ids = gate.lease_ids(gate.latest().await?).await?;
        Ok(Response::new(api::ListLeasesResponse { lease_ids }))
    }

    pub(crate) async fn list(
        &self,
        request: Request<ListRequest>,
    ) -> Result<Response<Responses<api::GetResponse>>, Status> {
        let operations = self.operations(&request);
        let deadline = deadline::of_caller(request.metadata());
        let request = request.into_inner();
        let ListRequest { prefix, start, end, limit, keys_only, consistency, min_revision, reverse, .. } = request;
        let ListRequest { revision, max_staleness_ms, .. } = request;
        let range = convert::range(prefix, start, end, self.node.limits())?;
        let freshness = convert::freshness(consistency, min_revision, max_staleness_ms)?;
        let freshness = convert::freshness_at(revision, freshness);
        let fresh = operations.gate.fresh_keys(freshness, Named::Range(&range).at(revision)).await?;
        let view = operations.gate.view(fresh, &range, revision).await?;
        let revision = view.revision();
        let limit = if limit == 0 { u64::MAX } else { limit };
        let query = Query { range, limit, keys_only, reverse };
        let view = HeldView::new(self.node.clone(), view, deadline);
        let mut response = Response::new(list::pairs(view, query, operations.remaining()));
        response.metadata_mut().insert(REVISION, revision.into());
        let served = convert::served(fresh.level()).as_str_name();
        response.metadata_mut().insert(CONSISTENCY, MetadataValue::from_static(served));
        Ok(response)
    }

    pub(crate) async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<watch::WatchStream>, Status> {
        watch::watch(&self.node, request).await
    }

    pub(crate) async fn pipeline(
        &self,
        request: Request<Requests<api::PipelineRequest>>,
    ) -> Result<Response<Responses<api::PipelineResponse>>, Status> {
        let given_up = deadline::of_caller(request.metadata());
        let operations = self.operations(&request);
        Ok(Response::new(pipeline::answers(operations, request.into_inner(), given_up, self.stopping.clone())))
    }

    pub(crate) async fn keep_lease_alive(
        &self,
        request: Request<Requests<api::KeepLeaseAliveRequest>>,
    ) -> Result<Response<Responses<api::KeepLeaseAliveResponse>>, Status> {
        let gate = gate_of(&self.node, &request);
        Ok(Response::new(lease::keep_alives(gate, request.into_inner(), lease::keep_alive, self.stopping.clone())))
    }

    pub(crate) async fn browse(
        &self,
        request: Request<api::BrowseRequest>,
    ) -> Result<Response<api::BrowseResponse>, Status> {
        self.operations(&request).browse(request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn get_servers(&self, _: Request<()>) -> Result<Response<GetServersResponse>, Status> {
        let servers = self.node.membership().members().into_iter().map(server).collect();
        Ok(Response::new(GetServersResponse { servers }))
    }
}

fn server(member: Member) -> Server {
    Server {
        is_voter: member.role() == Role::Voter,
        id: member.name,
        rpc_addr: member.rpc_addr,
        is_leader: member.is_leader,
        node_id: member.node_id,
        zone: member.zone,
    }
}
