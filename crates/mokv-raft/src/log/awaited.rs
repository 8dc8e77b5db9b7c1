//! Tells the proposer which entry holds its batch. openraft reveals that only once the entry is committed.

use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_store::command::Batch;
use openraft::EntryPayload;
use tokio::sync::oneshot;

use crate::types::{Entry, LogId};

/// The channel on which a proposer waits for the ID of its entry.
pub(super) type Synced = oneshot::Sender<LogId>;

/// The batches that are about to be appended, and whose proposer waits for their sync. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct AwaitedBatches(Arc<Mutex<Vec<(Batch, Synced)>>>);

impl AwaitedBatches {
    pub(super) fn add(&self, batch: &Batch) -> oneshot::Receiver<LogId> {
        let (synced, receiver) = oneshot::channel();
        let mut awaited = self.0.locked();
        awaited.retain(|(_, synced)| !synced.is_closed());
        awaited.push((batch.clone(), synced));
        receiver
    }

    /// Removes the batches that `entries` hold, and returns their channels.
    pub(super) fn take(&self, entries: &[Entry]) -> Vec<(LogId, Synced)> {
        let mut awaited = self.0.locked();
        let of_entry = |entry: &Entry| {
            let EntryPayload::Normal(batch) = &entry.payload else { return None };
            // Compare addresses, because two proposals can have equal bytes. Clones of a batch share their buffer.
            let at = awaited.iter().position(|(other, _)| other.encoded().as_ptr() == batch.encoded().as_ptr())?;
            Some((entry.log_id, awaited.swap_remove(at).1))
        };
        entries.iter().filter_map(of_entry).collect()
    }
}
