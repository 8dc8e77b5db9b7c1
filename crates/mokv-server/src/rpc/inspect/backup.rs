//! Handlers for the continuous backup: listing restorable time ranges, running a test restore, and reading historical
//! data.

use std::sync::{Arc, OnceLock};

use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_proto::inspect::{
    BackupSpan, GetBackupResponse, PastPair, ReadPastRequest, ReadPastResponse, TryBackupResponse, read_past_request,
};
use tonic::Status;

use crate::backup::{Backup, BackupError, Moment, Report};
use crate::node::Node;
use crate::rpc::call::status;
use crate::store::KeyRange;
use crate::store::access::{Asker, Needs};
use crate::types::units::millis;

/// Approximate total size of the keys and values in each streamed response.
const MESSAGE_BYTES: usize = 256 << 10;

fn backup(backup: &Arc<OnceLock<Backup>>) -> Result<&Backup, Status> {
    backup.get().ok_or_else(|| {
        Status::failed_precondition(
            "this node keeps no backup: start all nodes with --backup-to DIRECTORY or s3://BUCKET/FOLDER",
        )
    })
}

fn failed(error: &BackupError) -> Status {
    match error {
        BackupError::TooEarly(_) | BackupError::Gap(_) | BackupError::TooLate { .. } => {
            Status::out_of_range(error.to_string())
        }
        BackupError::Damaged { .. } => Status::data_loss(error.to_string()),
        // Use a non-retryable code, because every other node would fail in the same way.
        _ => Status::failed_precondition(error.to_string()),
    }
}

pub(super) async fn report(node: &Node, of: &Arc<OnceLock<Backup>>) -> Result<GetBackupResponse, Status> {
    let backup = backup(of)?;
    let Report { target, spans, proof, problem } = backup.report().await.map_err(|error| failed(&error))?;
    let spans = spans.into_iter().map(|span| BackupSpan {
        from_ms: span.from_ms,
        until_ms: span.until.time_ms,
        revision: span.until.revision,
    });
    Ok(GetBackupResponse {
        target,
        spans: spans.collect(),
        proven_ms: proof.map_or(0, |proof| proof.time_ms),
        problem: problem.unwrap_or_default(),
        now_ms: millis(node.options().wall_clock.now()),
        revision: node.store().stats().revision,
    })
}

pub(super) async fn attempt(of: &Arc<OnceLock<Backup>>) -> Result<TryBackupResponse, Status> {
    let backup = backup(of)?;
    backup.check_rights().await.map_err(|error| failed(&error))?;
    let (proof, revision) = backup.drill().await.map_err(|error| failed(&error))?;
    Ok(TryBackupResponse { proven_ms: proof.time_ms, revision })
}

pub(super) async fn read_past(
    node: &Node,
    asker: &Asker,
    of: &Arc<OnceLock<Backup>>,
    request: ReadPastRequest,
) -> Result<BoxStream<'static, Result<ReadPastResponse, Status>>, Status> {
    let range = KeyRange::prefix(request.prefix);
    node.let_in(asker, || Needs::read(range.clone())).map_err(|error| status::from_error(&error))?;
    let moment = match request.moment {
        Some(read_past_request::Moment::TimeMs(time_ms)) => Moment::Time(time_ms),
        Some(read_past_request::Moment::Revision(revision)) => Moment::Revision(revision),
        None => Moment::Newest,
    };
    let past = backup(of)?.read_past(&range, moment).await.map_err(|error| failed(&error))?;
    // Check permissions again, because they may have been revoked while the backup was being read.
    node.let_in(asker, || Needs::read(range)).map_err(|error| status::from_error(&error))?;
    let mut messages = vec![ReadPastResponse { revision: past.revision, time_ms: past.time_ms, pairs: Vec::new() }];
    let mut bytes = 0;
    for pair in past.pairs {
        if bytes >= MESSAGE_BYTES {
            messages.push(ReadPastResponse::default());
            bytes = 0;
        }
        bytes += pair.key.len() + pair.record.value.len();
        let pair = PastPair {
            ends: pair.record.lease_id != 0 || pair.record.deadline.is_some(),
            key: pair.key,
            value: pair.record.value,
            mod_revision: pair.record.mod_revision,
        };
        messages.last_mut().expect("the list of messages is never empty").pairs.push(pair);
    }
    Ok(stream::iter(messages).map(Ok).boxed())
}
