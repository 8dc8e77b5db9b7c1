//! Handlers for the continuous backup: listing restorable time ranges, and running a test restore.

use std::sync::{Arc, OnceLock};

use mokv_backup::{Backup, BackupError};
use mokv_proto::inspect::{GetBackupResponse, TryBackupResponse};
use tonic::Status;

pub(super) fn backup(backup: &Arc<OnceLock<Backup>>) -> Result<&Backup, Status> {
    backup.get().ok_or_else(|| {
        Status::failed_precondition(
            "this node keeps no backup: start all nodes with --backup-to DIRECTORY or s3://BUCKET/FOLDER",
        )
    })
}

pub(super) fn failed(error: &BackupError) -> Status {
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
