//! The `mokv.inspect.v1.Inspect` service, which gives operators information about locks, space usage, the
//! past, backups and cluster health.

mod backup;
mod forecast;
mod locks;
mod past;
mod usage;

use std::sync::{Arc, OnceLock};

use mokv_backup::Backup;
use mokv_node::Node;
use mokv_node::diagnosis::Diagnosis;
use mokv_proto::inspect::{
    DiagnoseRequest, DiagnoseResponse, ForecastRequest, GetBackupRequest, GetBackupResponse, GetUsageRequest,
    GetUsageResponse, ListLocksRequest, ListLocksResponse, ListPrefixesRequest, ListPrefixesResponse,
    ListVersionsRequest, ListVersionsResponse, ReadPastRequest, TryBackupRequest, TryBackupResponse,
};
use mokv_store::KeyRange;
use tonic::{Request, Response, Status};

use crate::call::caller::gate_of;
use crate::call::incoming::Requests;

/// Implementation of the `Inspect` gRPC service.
#[derive(Debug, Clone)]
pub(crate) struct InspectService {
    node: Node,
    /// The continuous backup. Unset if backups are not configured.
    backup: Arc<OnceLock<Backup>>,
}

impl InspectService {
    pub(crate) fn new(node: Node, backup: Arc<OnceLock<Backup>>) -> Self {
        Self { node, backup }
    }

    pub(crate) async fn forecast(
        &self,
        request: Request<Requests<ForecastRequest>>,
    ) -> Result<Response<forecast::Forecasts>, Status> {
        forecast::forecast(gate_of(&self.node, &request), request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn list_locks(
        &self,
        request: Request<ListLocksRequest>,
    ) -> Result<Response<ListLocksResponse>, Status> {
        locks::locks(&gate_of(&self.node, &request), &request.into_inner().prefix).await.map(Response::new)
    }

    pub(crate) async fn diagnose(
        &self,
        request: Request<DiagnoseRequest>,
    ) -> Result<Response<DiagnoseResponse>, Status> {
        let gate = gate_of(&self.node, &request);
        let Diagnosis { findings, mut nodes, events, voters, tolerates } =
            self.node.diagnose_with_retry(gate.principal(), gate.deadline()).await;
        if !self.node.may_see_fingerprints(gate.principal()) {
            nodes.iter_mut().for_each(|node| node.state_hash.clear());
        }
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let (voters, tolerates) = (count(voters), count(tolerates));
        Ok(Response::new(DiagnoseResponse { findings, nodes, events, voters, tolerates }))
    }

    pub(crate) async fn get_usage(
        &self,
        request: Request<GetUsageRequest>,
    ) -> Result<Response<GetUsageResponse>, Status> {
        usage::usage(&gate_of(&self.node, &request), request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn list_prefixes(
        &self,
        request: Request<ListPrefixesRequest>,
    ) -> Result<Response<ListPrefixesResponse>, Status> {
        let gate = gate_of(&self.node, &request);
        let prefixes = gate.prefixes(gate.latest().await?, &KeyRange::all())?.into_iter().map(Into::into).collect();
        Ok(Response::new(ListPrefixesResponse { prefixes }))
    }

    pub(crate) async fn list_versions(
        &self,
        request: Request<ListVersionsRequest>,
    ) -> Result<Response<ListVersionsResponse>, Status> {
        past::versions(&gate_of(&self.node, &request), request.get_ref()).await.map(Response::new)
    }

    pub(crate) async fn get_backup(&self, _: Request<GetBackupRequest>) -> Result<Response<GetBackupResponse>, Status> {
        backup::report(&self.backup).await.map(Response::new)
    }

    pub(crate) async fn try_backup(&self, _: Request<TryBackupRequest>) -> Result<Response<TryBackupResponse>, Status> {
        backup::attempt(&self.backup).await.map(Response::new)
    }

    pub(crate) async fn recall(&self, request: Request<ReadPastRequest>) -> Result<Response<past::PastStream>, Status> {
        past::recall(&gate_of(&self.node, &request), request.into_inner()).await.map(Response::new)
    }

    pub(crate) async fn read_past(
        &self,
        request: Request<ReadPastRequest>,
    ) -> Result<Response<past::PastStream>, Status> {
        past::read_past(&gate_of(&self.node, &request), request.into_inner()).await.map(Response::new)
    }
}
