//! JSON output of the write commands.

use mokv_client::{DeleteRangeResult, DeleteResult, IncrementResult, SetResult};
use serde::Serialize;

use crate::output::pair::Found;

/// JSON output for a set operation.
#[derive(Debug, Serialize)]
pub struct SetAnswer {
    ok: bool,
    revision: u64,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Found>,
}

impl From<SetResult> for SetAnswer {
    fn from(written: SetResult) -> Self {
        Self {
            ok: written.ok,
            revision: written.revision,
            create_revision: written.create_revision,
            mod_revision: written.mod_revision,
            version: written.version,
            previous: written.previous.map(Found::from),
        }
    }
}

/// JSON output for the deletion of a single key.
#[derive(Debug, Serialize)]
pub struct DeleteAnswer {
    ok: bool,
    existed: bool,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<Found>,
}

impl From<DeleteResult> for DeleteAnswer {
    fn from(deleted: DeleteResult) -> Self {
        let previous = deleted.previous.map(Found::from);
        Self { ok: deleted.ok, existed: deleted.existed, revision: deleted.revision, previous }
    }
}

/// JSON output for the deletion of a key range.
#[derive(Debug, Serialize)]
pub struct DeleteRangeAnswer {
    /// Number of keys that were deleted.
    pub deleted: u64,
    /// The revision after the deletion.
    pub revision: u64,
}

impl From<DeleteRangeResult> for DeleteRangeAnswer {
    fn from(deleted: DeleteRangeResult) -> Self {
        Self { deleted: deleted.deleted, revision: deleted.revision }
    }
}

/// JSON output for an increment operation.
#[derive(Debug, Serialize)]
pub struct IncrementAnswer {
    value: i64,
    revision: u64,
    create_revision: u64,
    version: u64,
}

impl From<IncrementResult> for IncrementAnswer {
    fn from(incremented: IncrementResult) -> Self {
        Self {
            value: incremented.value,
            revision: incremented.revision,
            create_revision: incremented.create_revision,
            version: incremented.version,
        }
    }
}

/// Formats the number of deleted keys, e.g. `deleted 3 keys`.
pub fn deleted_keys(count: u64) -> String {
    if count == 1 { "deleted 1 key".to_owned() } else { format!("deleted {count} keys") }
}
