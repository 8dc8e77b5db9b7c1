//! Handlers for the continuous backup: listing restorable time ranges, and running a test restore.

use std::sync::{Arc, OnceLock};

use mokv_backup::Backup;
use mokv_node::backup_link::no_backup;
use mokv_proto::inspect::{GetBackupResponse, TryBackupResponse};
use tonic::Status;

pub(super) async fn report(of: &Arc<OnceLock<Backup>>) -> Result<GetBackupResponse, Status> {
    Ok(of.get().ok_or_else(no_backup)?.state().await)
}

pub(super) async fn attempt(of: &Arc<OnceLock<Backup>>) -> Result<TryBackupResponse, Status> {
    let backup = of.get().ok_or_else(no_backup)?;
    // Restore first. If a share is not mounted, that fails before anything is written below its mount point.
    let (proof, revision) = backup.drill().await?;
    backup.check_rights().await?;
    Ok(TryBackupResponse { proven_ms: proof.time_ms, revision })
}
