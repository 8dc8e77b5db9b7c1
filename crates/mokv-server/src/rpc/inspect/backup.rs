//! Handlers for the continuous backup: listing restorable time ranges, running a test restore, and reading historical
//! data.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_proto::inspect::{
    GetBackupResponse, PastPair, ReadPastRequest, ReadPastResponse, TryBackupResponse, read_past_request,
};
use tokio::sync::mpsc;
use tonic::Status;

use crate::backup::{Backup, BackupError, Moment, Past};
use crate::node::Gate;
use crate::store::access::Needs;
use crate::store::{ChunkLimit, KeyRange, Pair};

/// Limits on the pairs in each streamed response.
const MESSAGE: ChunkLimit = ChunkLimit { entries_max: 4096, bytes_max: 256 << 10 };

/// Timeout for the client to read a response. A stalled client would block all other reads of the backup.
const READER_PATIENCE: Duration = Duration::from_secs(30);

type Responses = mpsc::Sender<Result<ReadPastResponse, Status>>;

fn backup(backup: &Arc<OnceLock<Backup>>) -> Result<&Backup, Status> {
    backup.get().ok_or_else(|| {
        Status::failed_precondition(
            "this node keeps no backup: start all nodes with --backup-to DIRECTORY or s3://BUCKET/FOLDER",
        )
    })
}

fn failed(error: &BackupError) -> Status {
    match error {
        BackupError::TooEarly(_)
        | BackupError::Gap(_)
        | BackupError::TooLate { .. }
        | BackupError::TimeOccursTwice { .. } => Status::out_of_range(error.to_string()),
        BackupError::Damaged { .. } | BackupError::Reported(_) => Status::data_loss(error.to_string()),
        // Use a non-retryable code, because every other node would fail in the same way.
        _ => Status::failed_precondition(error.to_string()),
    }
}

pub(super) async fn report(of: &Arc<OnceLock<Backup>>) -> Result<GetBackupResponse, Status> {
    Ok(backup(of)?.state().await)
}

pub(super) async fn attempt(of: &Arc<OnceLock<Backup>>) -> Result<TryBackupResponse, Status> {
    let backup = backup(of)?;
    // Restore first. If a share is not mounted, that fails before anything is written below its mount point.
    let (proof, revision) = backup.drill().await.map_err(|error| failed(&error))?;
    backup.check_rights().await.map_err(|error| failed(&error))?;
    Ok(TryBackupResponse { proven_ms: proof.time_ms, revision })
}

pub(super) async fn read_past(
    gate: Gate,
    of: &Arc<OnceLock<Backup>>,
    request: ReadPastRequest,
) -> Result<BoxStream<'static, Result<ReadPastResponse, Status>>, Status> {
    let range = KeyRange::prefix(request.prefix);
    gate.require(|| Needs::read(range.clone()))?;
    let moment = match request.moment {
        Some(read_past_request::Moment::TimeMs(time_ms)) => Moment::Time(time_ms),
        Some(read_past_request::Moment::Revision(revision)) => Moment::Revision(revision),
        None => Moment::Newest,
    };
    let (responses, mut received) = mpsc::channel(1);
    let backup = backup(of)?.clone();
    gate.node().tasks().clone().spawn(async move {
        let opened = tokio::select! {
            biased;
            () = responses.closed() => return,
            opened = backup.open_past(moment) => opened,
        };
        let sent = match opened {
            Ok(past) => {
                let sent = send(gate, &past, range, &responses).await;
                past.close().await;
                sent
            }
            Err(error) => Err(failed(&error)),
        };
        drop(responses.send(sent.map(|()| ReadPastResponse::default())).await);
    });
    let first = received.recv().await.unwrap_or_else(|| Err(stopping()))?;
    // The task sends an empty response when it is done. If that response is missing, the node is stopping. Return an
    // error then, so that the client does not use an incomplete range.
    let rest = stream::unfold(Some(received), async |received| {
        let mut received = received?;
        match received.recv().await.unwrap_or_else(|| Err(stopping())) {
            Ok(response) if response.pairs.is_empty() => None,
            Ok(response) => Some((Ok(response), Some(received))),
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

/// Sends the revision of `past`, and then its pairs in `range`.
async fn send(gate: Gate, past: &Past<'_>, range: KeyRange, responses: &Responses) -> Result<(), Status> {
    // Check permissions again, because they may have been revoked while the backup was being read.
    gate.require(|| Needs::read(range.clone()))?;
    let send = async |response| {
        let sent = responses.send_timeout(Ok(response), READER_PATIENCE).await;
        sent.map_err(|_| Status::aborted(format!("the client took no data for {READER_PATIENCE:?}")))
    };
    send(ReadPastResponse { revision: past.revision, time_ms: past.time_ms, pairs: Vec::new() }).await?;
    let to_proto = |Pair { key, record }| PastPair {
        ends: record.lease_id != 0 || record.deadline.is_some(),
        key,
        value: record.value,
        mod_revision: record.mod_revision,
    };
    let mut rest = Some(range);
    while let Some(range) = rest {
        let chunk = past.scan(&range, MESSAGE);
        if chunk.pairs.iter().any(|pair| past.is_purged(pair)) {
            return Err(Status::failed_precondition("a value of that time was purged"));
        }
        if !chunk.pairs.is_empty() {
            send(ReadPastResponse { pairs: chunk.pairs.into_iter().map(to_proto).collect(), ..Default::default() })
                .await?;
        }
        rest = chunk.next.map(|key| range.starting_at(key));
    }
    Ok(())
}
