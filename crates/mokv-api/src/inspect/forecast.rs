//! Implements the `Forecast` call, which predicts whether a large set of writes would exceed a prefix's limits.

use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_base::types::error::RequestError;
use mokv_node::account::Reservation;
use mokv_node::{CallError, Gate};
use mokv_proto::inspect::{ExceededLimit, ForecastRequest, ForecastResponse};
use mokv_proto::internal::PrefixFull;
use mokv_proto::internal::prefix_full::Limit;
use mokv_store::access::Needs;
use mokv_store::{KeyRange, SplitChange};
use tokio::time::timeout_at;
use tonic::Status;

use crate::call::incoming::Requests;

pub(super) type Forecasts = BoxStream<'static, Result<ForecastResponse, Status>>;

/// One open call.
struct Call {
    gate: Gate,
    requests: Requests<ForecastRequest>,
    change: SplitChange,
    /// The memory of `change`.
    reserved: Reservation,
}

pub(super) async fn forecast(gate: Gate, requests: Requests<ForecastRequest>) -> Result<Forecasts, Status> {
    let change = gate.split_change(gate.latest().await?)?;
    let reserved = reserve(&gate, &change)?;
    Ok(stream::try_unfold(Call { gate, requests, change, reserved }, Call::answer_next).boxed())
}

impl Call {
    /// Answers the next request. Returns `None` after the last one.
    async fn answer_next(mut self) -> Result<Option<(ForecastResponse, Self)>, Status> {
        // Time out an idle call, because it pins old key versions that the store would otherwise free.
        let request = timeout_at(self.gate.renewed().deadline(), self.requests.next()).await;
        let Some(request) = request.map_err(|_| CallError::DeadlineExceeded)?.transpose()? else { return Ok(None) };
        self.gate.require(|| needs_of(&request))?;

        let mut change = self.change;
        let has_limits = change.has_limits(request.prefix.as_bytes());
        // Always run on another thread. Even a small request can be slow, because predicting the effect of one deletion
        // may read thousands of old versions.
        let added = self.gate.budget().compute(usize::MAX, move || {
            let grows = request.writes.iter().map(|write| change.add(&write.key, write.value.as_deref())).collect();
            (grows, change)
        });
        let (grows, change) = added.await?;
        drop(self.reserved);
        let reserved = reserve(&self.gate, &change)?;
        let response = ForecastResponse { has_limits, grows, exceeded: exceeded_limit(&change) };
        Ok(Some((response, Self { change, reserved, ..self })))
    }
}

fn reserve(gate: &Gate, change: &SplitChange) -> Result<Reservation, RequestError> {
    let refusal = "the node's memory-budget has no room to check the limits of so large a change";
    gate.budget().keep(change.memory_bytes()).map_err(|_| RequestError::Refused(refusal.into()))
}

fn needs_of(request: &ForecastRequest) -> Needs {
    let write: Vec<KeyRange> = request.writes.iter().map(|write| KeyRange::key(write.key.clone())).collect();
    let read = write.iter().cloned().chain([KeyRange::prefix(request.prefix.clone())]).collect();
    Needs { read, write, ..Needs::default() }
}

fn exceeded_limit(change: &SplitChange) -> Option<ExceededLimit> {
    let PrefixFull { prefix, limit } = change.full_prefix()?;
    let is_key_count = matches!(limit, Some(Limit::MaxKeys(_)));
    Some(ExceededLimit { prefix_grows: change.grows(&prefix), prefix, is_key_count })
}
