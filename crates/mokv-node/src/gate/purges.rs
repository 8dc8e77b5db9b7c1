//! Hides old values from clients after startup, in case they should have been erased.
//!
//! A purge erases a key's old values, but a disk rollback can bring them back. After startup, the node therefore checks
//! the backup for purges that it has lost. Until that check finishes, a value written before the start is served only
//! while it is still the key's current value.

use std::collections::BTreeSet;

use mokv_base::types::error::RequestError;
use mokv_proto::internal::Txn;
use mokv_proto::phrases::WITHHELD;
use mokv_store::access::Needs;
use mokv_store::command::{Command, Op, Outcome};
use mokv_store::{Change, ChunkLimit, Cursor, KeyRange};
use tokio::task::yield_now;

use super::Gate;
use crate::error::CallError;

impl Gate {
    /// Waits until clients may read `revision`, and fails on a timeout.
    ///
    /// Revisions from before this node's start are hidden at first, because a disk rollback may have brought back
    /// purged values. They become readable once the node has ruled that out by checking the backup.
    pub async fn require_served(&self, revision: u64) -> Result<(), RequestError> {
        self.node.withheld().require(revision, self.deadline).await
    }

    /// Returns whether a read at `revision` might include a hidden old value. After startup, old values are hidden
    /// until the backup shows that they were not purged. Always `false` for the current revision.
    pub(super) fn may_withhold(&self, revision: u64) -> bool {
        self.node.withheld().oldest_served() > 0 && (1..self.node.revision()).contains(&revision)
    }

    /// Fails if reading `range` at `revision` would return a hidden old value. After startup, old values are hidden
    /// until the backup shows that they were not purged.
    pub async fn require_range_served(&self, range: &KeyRange, revision: u64) -> Result<(), CallError> {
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
    /// A large response omits the values that the transaction replaced, so the client reads them from the history
    /// afterwards. That read fails if the values are purged, or hidden while the node checks the backup for purges.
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

    /// Returns the revision up to which old values are hidden, for passing to `unless_withheld`. Call this before the
    /// write, because the values may stop being hidden before the response is sent.
    ///
    /// Returns `None` if nothing is hidden. Also returns `None` if `command` has no request ID, because only a retry
    /// with an ID can get the cached outcome of an old write.
    pub(super) fn withheld_until(&self, command: &Command) -> Option<u64> {
        command.id.map(|_| self.node.withheld().oldest_served()).filter(|start| *start > 0)
    }

    /// Fails if `outcome` was cached before this node started and contains an old value. Such values are hidden until
    /// the backup shows that they were not purged.
    ///
    /// The error reports an unknown outcome, so that the client retries with the same request ID.
    pub(super) fn unless_withheld(&self, outcome: Outcome, until: Option<u64>) -> Result<Outcome, RequestError> {
        match until.is_some_and(|start| self.node.store().has_old_value_until(&outcome, start)) {
            true => Err(RequestError::OutcomeUnknown { reason: WITHHELD.into() }),
            false => Ok(outcome),
        }
    }

    /// Returns whether a stored version of `key` must be hidden until the backup shows that it was not purged.
    ///
    /// If the key existed when the node started, all its values except the current one are hidden. This includes values
    /// written since the start, because a write may have stored a purged value again.
    pub(super) fn withholds_version(&self, key: &[u8], create_revision: u64, value: &[u8]) -> bool {
        (1..=self.node.withheld().oldest_served()).contains(&create_revision)
            && self.node.store().get(key).record.is_none_or(|current| current.value != value)
    }

    /// Returns the oldest revision that is safe to read, if reading `range` from `revision` onwards could reveal a
    /// hidden value. After startup, old values are hidden until the backup shows that they were not purged.
    ///
    /// Set `with_previous` if the read also returns the values that were current at `revision`.
    pub(super) async fn withheld_before(&self, range: &KeyRange, revision: u64, with_previous: bool) -> Option<u64> {
        let start = Some(self.node.withheld().oldest_served()).filter(|start| *start > 0)?;
        let written_after = if with_previous { 0 } else { revision };
        // Look for hidden values only in the changes after `revision` first, because that is fast. This search can give
        // a false positive, so confirm a hit by searching all changes since the node started.
        let mut oldest = self.last_replacement(range, start, revision.max(start), written_after).await;
        if revision > start && revision < oldest {
            oldest = self.last_replacement(range, start, start, written_after).await;
        }
        (revision < oldest && self.require_served(0).await.is_err()).then_some(oldest)
    }

    /// Finds the last revision that overwrote or deleted a value in `range` that dates from before this node's start.
    /// If no revision did, returns `start`, the revision at which the node started.
    ///
    /// Such values must be hidden, because they may have been purged. The search begins after revision `from`, and
    /// ignores values written at or before `written_after`.
    async fn last_replacement(&self, range: &KeyRange, start: u64, from: u64, written_after: u64) -> u64 {
        let (store, newest) = (self.node.store(), self.node.store().revision());
        let (mut cursor, mut last) = (Cursor::after(from), start);
        // A value from before the node's start must stay hidden even if it was written again unchanged, for example by
        // a TTL renewal. `rewritten` holds the keys with such a value. Changes up to revision `skipped` are not
        // searched, so assume that each of them was such a rewrite.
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
