//! Hides old values from clients after startup, until the node has checked the backup for lost purges.
//!
//! A purge erases a key's old values. A disk rollback can undo it, and the purge is then lost. So any value written
//! before the node started might be a purged one. Until the check finishes, such a value is served only while it is
//! still the key's current value.

use std::collections::BTreeSet;

use mokv_proto::internal::Txn;
use mokv_proto::phrases::WITHHELD;
use tokio::task::yield_now;

use super::Gate;
use crate::node::error::CallError;
use crate::store::access::Needs;
use crate::store::command::{Command, Op, Outcome};
use crate::store::{Change, ChunkLimit, Cursor, KeyRange};
use crate::types::error::RequestError;

impl Gate {
    /// Waits until clients may read `revision`, and fails on a timeout. A revision from before this node's start is
    /// readable only after the backup has been checked for purges that a disk rollback has undone.
    pub(crate) async fn require_served(&self, revision: u64) -> Result<(), RequestError> {
        self.node.withheld().require(revision, self.deadline).await
    }

    /// Returns whether a read at `revision` might include an old value that must stay hidden until the backup has been
    /// checked for purges. Always `false` for the current revision.
    pub(super) fn may_withhold(&self, revision: u64) -> bool {
        self.node.withheld().oldest_served() > 0 && (1..self.node.revision()).contains(&revision)
    }

    /// Fails if a read of `range` at `revision` would return an old value that may have been purged.
    pub(crate) async fn require_range_served(&self, range: &KeyRange, revision: u64) -> Result<(), CallError> {
        if !self.may_withhold(revision) {
            return Ok(());
        }
        self.require(|| Needs::read(range.clone()))?;
        self.require_served(revision).await?;
        // Boxed, to keep the future of every read small.
        Box::pin(self.withheld_before(range, revision, true))
            .await
            .map_or(Ok(()), |oldest| Err(CallError::Withheld { oldest }))
    }

    /// Refuses a large transaction if the client would be unable to fetch the whole result.
    ///
    /// A large response omits values, and the client then reads them from the history. That read fails if the values
    /// are purged. It also fails while old values are hidden because the backup has not been checked for purges yet.
    pub(super) fn require_whole_result(&self, command: &Command) -> Result<(), RequestError> {
        let Some(Op::Txn(txn @ Txn { planned: false, .. })) = &command.op else { return Ok(()) };
        let (store, withheld) = (self.node.store(), self.node.withheld());
        let (purges, withholds) = (store.purges(), withheld.oldest_served() > 0);
        if !withholds && purges.revived().next().is_none() {
            return Ok(());
        }
        let needs = Needs::of_command(command);
        if needs.write.is_empty() || !self.node.may(&self.principal, &needs) || !store.may_omit_values(txn) {
            return Ok(());
        }
        let replaces_revived = purges.revived().any(|purge| needs.write.iter().any(|range| range.contains(&purge.key)));
        if replaces_revived || withheld.overdue_before().is_some() {
            return Err(RequestError::Refused(
                "the result may exceed 1 MiB, and the replaced values could not be read afterwards. Split the transaction, \
                 or follow the warning of `mokv backup status`".into(),
            ));
        }
        // Return a retryable error, because old values are hidden only until the backup has been checked for purges.
        // That usually takes only a moment.
        if withholds { Err(RequestError::Unavailable { reason: WITHHELD.into() }) } else { Ok(()) }
    }

    /// Returns the revision up to which old values are hidden, for passing to `unless_withheld`. Returns `None` if
    /// nothing is hidden, or if `command` has no request ID and so cannot get the cached outcome of an earlier attempt.
    ///
    /// Call this before the write, because the check of the backup may finish between the write and its response.
    pub(super) fn withheld_until(&self, command: &Command) -> Option<u64> {
        command.id.map(|_| self.node.withheld().oldest_served()).filter(|start| *start > 0)
    }

    /// Fails if `outcome` was cached before this node started, and contains an old value that may have been purged.
    ///
    /// The error reports an unknown outcome, so that the client retries with the same request ID.
    pub(super) fn unless_withheld(&self, outcome: Outcome, until: Option<u64>) -> Result<Outcome, RequestError> {
        match until.is_some_and(|start| self.node.store().has_old_value_until(&outcome, start)) {
            true => Err(RequestError::OutcomeUnknown { reason: WITHHELD.into() }),
            false => Ok(outcome),
        }
    }

    /// Returns whether a stored version of `key` must be hidden from clients because it may have been purged.
    ///
    /// If the key existed when the node started, all its values except the current one are hidden. This includes values
    /// written since the start, because a write may have stored a purged value again.
    pub(super) fn withholds_version(&self, key: &[u8], create_revision: u64, value: &[u8]) -> bool {
        (1..=self.node.withheld().oldest_served()).contains(&create_revision)
            && self.node.store().get(key).record.is_none_or(|current| current.value != value)
    }

    /// Checks whether reading `range` from `revision` onwards could reveal a value that may have been purged. If so,
    /// returns the oldest revision that is safe to read.
    ///
    /// Set `with_previous` if the read also returns the values that were current at `revision`.
    pub(super) async fn withheld_before(&self, range: &KeyRange, revision: u64, with_previous: bool) -> Option<u64> {
        let start = Some(self.node.withheld().oldest_served()).filter(|start| *start > 0)?;
        let written_after = if with_previous { 0 } else { revision };
        // First search only the changes after `revision`, which is fast. A match may be a false positive, so confirm it
        // by searching all changes since the node started.
        let mut oldest = self.last_replacement(range, start, revision.max(start), written_after).await;
        if revision > start && revision < oldest {
            oldest = self.last_replacement(range, start, start, written_after).await;
        }
        (revision < oldest && self.require_served(0).await.is_err()).then_some(oldest)
    }

    /// Returns the last revision that overwrote or deleted a suspect value in `range`, or `start` if none did. A value
    /// is suspect if it may have been purged, because it already existed when the node started.
    ///
    /// `start` is the revision at which the node started. The search begins after `from`, and ignores values that were
    /// written at or before `written_after`.
    async fn last_replacement(&self, range: &KeyRange, start: u64, from: u64, written_after: u64) -> u64 {
        let (store, newest) = (self.node.store(), self.node.store().revision());
        let (mut cursor, mut last) = (Cursor::after(from), start);
        // `rewritten` holds the keys whose suspect value was written again unchanged, for example by a TTL renewal.
        // Such a value must stay hidden. The changes up to revision `skipped` were not searched, so assume that they
        // all left the value unchanged.
        let (mut rewritten, mut skipped) = (BTreeSet::new(), from);
        while cursor.revision() < newest {
            let found = match store.changes(cursor, range, ChunkLimit::default()) {
                Ok(found) => found,
                Err(error) => {
                    (cursor, skipped) = (Cursor::after(error.oldest), error.oldest);
                    continue;
                }
            };
            for Change { key, revision, new, old } in found.changes {
                let old = old.filter(|old| old.create_revision <= start);
                let Some(old) = old.filter(|old| rewritten.remove(&key) || old.mod_revision <= skipped) else {
                    continue;
                };
                if new.is_some_and(|new| new.value == old.value) {
                    rewritten.insert(key);
                } else if old.mod_revision > written_after {
                    last = revision;
                }
            }
            cursor = store.skip_unrelated(found.next, range);
            yield_now().await;
        }
        last
    }
}
