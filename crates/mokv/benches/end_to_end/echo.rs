//! An echo server that returns a fixed value. It shows the maximum throughput of the gRPC stack.

use std::pin::Pin;

use futures_util::Stream;
use mokv_proto::api::kv_server::{Kv, KvServer};
use mokv_proto::api::{
    self, DeleteRequest, DeleteResponse, GetRequest, GetResponse, GetServersResponse, ListRequest, OpenSessionRequest,
    OpenSessionResponse, SetRequest, SetResponse,
};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// Answers until the process ends.
pub(crate) async fn serve(address: &str, value: bytes::Bytes) {
    let address = address.parse().expect("address");
    Server::builder().tcp_nodelay(true).add_service(KvServer::new(Echo(value))).serve(address).await.expect("echo");
}

struct Echo(bytes::Bytes);

#[tonic::async_trait]
impl Kv for Echo {
    type ListStream = Pin<Box<dyn Stream<Item = Result<GetResponse, Status>> + Send>>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let key = request.into_inner().key;
        Ok(Response::new(GetResponse { key, value: self.0.clone(), ..GetResponse::default() }))
    }

    async fn set(&self, _: Request<SetRequest>) -> Result<Response<SetResponse>, Status> {
        Ok(Response::new(SetResponse { ok: true, revision: 1, create_revision: 1, version: 1, ..Default::default() }))
    }

    async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        Ok(Response::new(DeleteResponse::default()))
    }

    async fn list(&self, _: Request<ListRequest>) -> Result<Response<Self::ListStream>, Status> {
        Ok(Response::new(Box::pin(futures_util::stream::empty())))
    }

    async fn get_servers(&self, _: Request<()>) -> Result<Response<GetServersResponse>, Status> {
        Ok(Response::new(GetServersResponse::default()))
    }

    async fn open_session(&self, _: Request<OpenSessionRequest>) -> Result<Response<OpenSessionResponse>, Status> {
        Ok(Response::new(OpenSessionResponse::default()))
    }

    type WatchStream = futures_util::stream::BoxStream<'static, Result<api::WatchResponse, Status>>;
    type PipelineStream = futures_util::stream::BoxStream<'static, Result<api::PipelineResponse, Status>>;
    type KeepLeaseAliveStream = futures_util::stream::BoxStream<'static, Result<api::KeepLeaseAliveResponse, Status>>;

    async fn browse(&self, _: Request<api::BrowseRequest>) -> Result<Response<api::BrowseResponse>, Status> {
        Err(Status::unimplemented("browse"))
    }

    async fn delete_range(
        &self,
        _: Request<api::DeleteRangeRequest>,
    ) -> Result<Response<api::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("delete_range"))
    }

    async fn increment(&self, _: Request<api::IncrementRequest>) -> Result<Response<api::IncrementResponse>, Status> {
        Err(Status::unimplemented("increment"))
    }

    async fn txn(&self, _: Request<api::TxnRequest>) -> Result<Response<api::TxnResponse>, Status> {
        Err(Status::unimplemented("txn"))
    }

    async fn count(&self, _: Request<api::CountRequest>) -> Result<Response<api::CountResponse>, Status> {
        Err(Status::unimplemented("count"))
    }

    async fn grant_lease(
        &self,
        _: Request<api::GrantLeaseRequest>,
    ) -> Result<Response<api::GrantLeaseResponse>, Status> {
        Err(Status::unimplemented("grant_lease"))
    }

    async fn revoke_lease(
        &self,
        _: Request<api::RevokeLeaseRequest>,
    ) -> Result<Response<api::RevokeLeaseResponse>, Status> {
        Err(Status::unimplemented("revoke_lease"))
    }

    async fn get_lease(&self, _: Request<api::GetLeaseRequest>) -> Result<Response<api::GetLeaseResponse>, Status> {
        Err(Status::unimplemented("get_lease"))
    }

    async fn list_leases(
        &self,
        _: Request<api::ListLeasesRequest>,
    ) -> Result<Response<api::ListLeasesResponse>, Status> {
        Err(Status::unimplemented("list_leases"))
    }

    async fn watch(&self, _: Request<api::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("watch"))
    }

    async fn pipeline(
        &self,
        _: Request<tonic::Streaming<api::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        Err(Status::unimplemented("pipeline"))
    }

    async fn keep_lease_alive(
        &self,
        _: Request<tonic::Streaming<api::KeepLeaseAliveRequest>>,
    ) -> Result<Response<Self::KeepLeaseAliveStream>, Status> {
        Err(Status::unimplemented("keep_lease_alive"))
    }
}
