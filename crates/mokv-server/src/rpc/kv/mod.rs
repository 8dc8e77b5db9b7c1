//! The `api.KV` gRPC service. Most calls are delegated to [`Operations`].

mod browse;
pub(super) mod convert;
mod lease;
mod list;
pub(super) mod operations;
pub(super) mod pipeline;
mod txn;
pub(super) mod watch;

use futures_util::stream::BoxStream;
use mokv_proto::api::kv_server::Kv;
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::api::{self, GetServersResponse, ListRequest, Server};
use mokv_proto::cluster::{Member, Role};
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Request, Response, Status, Streaming};

use self::list::{ListStream, Query};
use self::operations::Operations;
use crate::node::Node;
use crate::rpc::call::audit::Client;
use crate::rpc::call::caller::asker_of;
use crate::rpc::call::{deadline, status};

/// Response metadata key for the revision at which a `List` was read.
pub const REVISION: &str = "mokv-revision";

/// Response metadata key for the consistency level of a `List`. The value is the name of an `api.Consistency` variant.
pub const CONSISTENCY: &str = "mokv-consistency";

/// Implementation of the `api.KV` gRPC service.
pub(in crate::rpc) struct KvService {
    operations: Operations,
    /// Becomes `true` when the server starts to shut down, which ends long-lived streams.
    stopping: tokio::sync::watch::Receiver<bool>,
}

impl KvService {
    pub(in crate::rpc) fn new(node: Node, stopping: tokio::sync::watch::Receiver<bool>) -> Self {
        Self { operations: Operations::new(node), stopping }
    }

    fn node(&self) -> &Node {
        self.operations.node()
    }

    fn deadline(&self, metadata: &MetadataMap) -> Instant {
        deadline::of_call(metadata, self.operations.limits().request_timeout)
    }

    /// Handles a unary call, using the same code as a pipelined operation.
    async fn unary<Q, A>(
        &self,
        request: Request<Q>,
        operation: fn(Q) -> Operation,
        answer: fn(OperationResult) -> Option<A>,
    ) -> Result<Response<A>, Status> {
        let (deadline, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        let told = self.operations.run(&asker, operation(request.into_inner()), deadline).await?;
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

#[tonic::async_trait]
impl Kv for KvService {
    type ListStream = ListStream;
    type WatchStream = watch::WatchStream;
    type PipelineStream = BoxStream<'static, Result<api::PipelineResponse, Status>>;
    type KeepLeaseAliveStream = BoxStream<'static, Result<api::KeepLeaseAliveResponse, Status>>;

    async fn get(&self, request: Request<api::GetRequest>) -> Result<Response<api::GetResponse>, Status> {
        self.unary(request, Operation::Get, only!(Get)).await
    }

    async fn set(&self, request: Request<api::SetRequest>) -> Result<Response<api::SetResponse>, Status> {
        self.unary(request, Operation::Set, only!(Set)).await
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> Result<Response<api::DeleteResponse>, Status> {
        self.unary(request, Operation::Delete, only!(Delete)).await
    }

    async fn delete_range(
        &self,
        request: Request<api::DeleteRangeRequest>,
    ) -> Result<Response<api::DeleteRangeResponse>, Status> {
        self.unary(request, Operation::DeleteRange, only!(DeleteRange)).await
    }

    async fn increment(
        &self,
        request: Request<api::IncrementRequest>,
    ) -> Result<Response<api::IncrementResponse>, Status> {
        self.unary(request, Operation::Increment, only!(Increment)).await
    }

    async fn txn(&self, request: Request<api::TxnRequest>) -> Result<Response<api::TxnResponse>, Status> {
        self.unary(request, Operation::Txn, only!(Txn)).await
    }

    async fn count(&self, request: Request<api::CountRequest>) -> Result<Response<api::CountResponse>, Status> {
        self.unary(request, Operation::Count, only!(Count)).await
    }

    async fn open_session(
        &self,
        request: Request<api::OpenSessionRequest>,
    ) -> Result<Response<api::OpenSessionResponse>, Status> {
        self.unary(request, Operation::OpenSession, only!(OpenSession)).await
    }

    async fn grant_lease(
        &self,
        request: Request<api::GrantLeaseRequest>,
    ) -> Result<Response<api::GrantLeaseResponse>, Status> {
        self.unary(request, Operation::GrantLease, only!(GrantLease)).await
    }

    async fn revoke_lease(
        &self,
        request: Request<api::RevokeLeaseRequest>,
    ) -> Result<Response<api::RevokeLeaseResponse>, Status> {
        self.unary(request, Operation::RevokeLease, only!(RevokeLease)).await
    }

    async fn get_lease(
        &self,
        request: Request<api::GetLeaseRequest>,
    ) -> Result<Response<api::GetLeaseResponse>, Status> {
        self.unary(request, Operation::GetLease, only!(GetLease)).await
    }

    async fn list_leases(
        &self,
        request: Request<api::ListLeasesRequest>,
    ) -> Result<Response<api::ListLeasesResponse>, Status> {
        self.operations.list_leases(self.deadline(request.metadata())).await.map(Response::new)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListStream>, Status> {
        let until = self.deadline(request.metadata());
        let deadline = deadline::of_caller(request.metadata());
        let asker = asker_of(request.extensions());
        let request = request.into_inner();
        let ListRequest { prefix, start, end, limit, keys_only, consistency, min_revision, reverse, .. } = request;
        let ListRequest { revision, max_staleness_ms, .. } = request;
        let range = convert::range(prefix, start, end, self.operations.limits())?;
        let freshness = convert::freshness(consistency, min_revision, max_staleness_ms)?;
        let freshness = convert::freshness_at(revision, freshness);
        let served = self.operations.read_barrier(freshness, until).await?;

        let view = self.operations.view(&asker, &range, revision)?;
        let revision = view.revision();
        let limit = if limit == 0 { u64::MAX } else { limit };
        let query = Query { range, limit, keys_only, reverse, deadline };
        let remaining = self.operations.remaining();
        let mut response = Response::new(ListStream::start(self.node().tasks(), view, query, remaining));
        response.metadata_mut().insert(REVISION, revision.into());
        let served = convert::served(served).as_str_name();
        response.metadata_mut().insert(CONSISTENCY, MetadataValue::from_static(served));
        Ok(response)
    }

    async fn watch(&self, request: Request<api::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        watch::watch(self.node(), request).await
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<api::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let given_up = deadline::of_caller(request.metadata());
        let client = Client::new(asker_of(request.extensions()), request.extensions().get());
        let (operations, stopping) = (self.operations.clone(), self.stopping.clone());
        Ok(Response::new(pipeline::answers(operations, client, request.into_inner(), given_up, stopping)))
    }

    async fn keep_lease_alive(
        &self,
        request: Request<Streaming<api::KeepLeaseAliveRequest>>,
    ) -> Result<Response<Self::KeepLeaseAliveStream>, Status> {
        let (operations, stopping) = (self.operations.clone(), self.stopping.clone());
        let asker = asker_of(request.extensions());
        Ok(Response::new(lease::keep_alives(operations, asker, request.into_inner(), stopping)))
    }

    async fn browse(&self, request: Request<api::BrowseRequest>) -> Result<Response<api::BrowseResponse>, Status> {
        let (deadline, asker) = (self.deadline(request.metadata()), asker_of(request.extensions()));
        self.operations.browse(&asker, request.into_inner(), deadline).await.map(Response::new)
    }

    async fn get_servers(&self, _: Request<()>) -> Result<Response<GetServersResponse>, Status> {
        let servers = self.node().membership().members().into_iter().map(server).collect();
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
    }
}
