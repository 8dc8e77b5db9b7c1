//! Limits the number of concurrent snapshot downloads, and converts their errors to gRPC statuses.

use std::sync::Arc;

use mokv_base::types::error::RequestError;
use mokv_raft::snapshot::SnapshotError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::status;

/// Maximum number of concurrent snapshot downloads. Each download uses extra memory, because the store keeps the old
/// value of every key that changes during the download.
const SAVES_MAX: usize = 2;

/// Limits the number of concurrent snapshot downloads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Saves(Arc<Semaphore>);

impl Default for Saves {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(SAVES_MAX)))
    }
}

impl Saves {
    /// Acquires a permit for one snapshot download. Fails if too many downloads are running.
    pub(crate) fn begin(&self) -> Result<OwnedSemaphorePermit, RequestError> {
        let reason = "two snapshots are already being saved; try another node";
        self.0.clone().try_acquire_owned().map_err(|_| RequestError::Unavailable { reason: reason.into() })
    }
}

pub(crate) fn save_failed(error: &SnapshotError) -> Status {
    match error {
        SnapshotError::TooSlow(stalled) => status::save_too_slow(format!(
            "the snapshot download stalled for {stalled:?} and was aborted: retry with a faster destination"
        )),
        SnapshotError::OutOfMemory => status::save_too_slow(format!("{error}: retry, or raise memory-budget")),
        SnapshotError::Cancelled => Status::from(RequestError::Unavailable { reason: "it is stopping".into() }),
        error => Status::from(RequestError::Refused(error.to_string())),
    }
}
