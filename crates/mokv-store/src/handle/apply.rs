//! Applies log entries and snapshots to the store.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use mokv_base::types::NodeId;

use super::status::Position;
use crate::command::{BatchTime, Command, Op, Outcome};
use crate::state::garbage_bytes;
use crate::state::load::Loaded;
use crate::{Store, writes};

/// Maximum number of commands applied per acquisition of the write lock. Applying them takes about 0.1 ms.
pub(crate) const LOCKED_COMMANDS_MAX: usize = 64;

/// The write lock is released after this many bytes of values have been applied. Copying and hashing them takes about
/// 0.1 ms.
pub(crate) const LOCKED_BYTES_MAX: usize = 256 * 1024;

/// Error returned when a log entry cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry contains a command that this release does not support. No part of the entry was applied.
    ///
    /// Skipping the entry would make the state diverge, so the node must stop and be upgraded.
    #[error("command {number} of log entry {} (term {}) is not supported by this version: upgrade this node", at.index, at.term)]
    UnknownCommand {
        /// Position of the log entry.
        at: Position,
        /// Zero-based index of the unsupported command within the entry.
        number: usize,
    },
}

impl Store {
    /// Applies the commands of one log entry in order. Entries must be applied exactly once, in log order. The store's
    /// clock advances to the cluster time in `time`, but never moves backwards.
    ///
    /// Each command is atomic, but the entry as a whole is not. Readers may see a partially applied entry.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyError::UnknownCommand`] if any command is unsupported. In that case, no command is applied.
    pub fn apply(
        &self,
        at: Position,
        time: impl Into<BatchTime>,
        commands: &[Command],
    ) -> Result<Vec<Outcome>, ApplyError> {
        assert!(self.is_loaded(), "no entry is applied between unloading and loading");
        let time = time.into();
        let known = known_commands(at, commands)?;
        let mut outcomes = Vec::with_capacity(known.len());
        let _applying = self.shared.applying();
        let mut rest = &known[..];
        loop {
            let (now, later) = rest.split_at(locked_together(rest));
            let mut state = self.shared.write();
            let cluster_time = state.cluster_time.max(time.cluster_time);
            state.cluster_time = cluster_time;
            state.pairs.history.advance_to(cluster_time);
            if outcomes.is_empty() {
                state.begin_entry(at, time.wall_ms, commands);
                state.follow_clocks(time);
            }
            state.pairs.prefetch(now.iter().filter_map(|(_, op)| match op {
                Op::Set(set) => Some(&set.key[..]),
                Op::Delete(delete) => Some(&delete.key[..]),
                _ => None,
            }));
            outcomes.extend(now.iter().map(|(command, op)| state.execute(command, op, at.term, time)));
            if later.is_empty() {
                state.settle(at);
                let (bytes, garbage) = state.take_discarded();
                drop(state);
                self.shared.free(bytes, garbage);
                break;
            }
            rest = later;
        }
        assert_eq!(outcomes.len(), commands.len(), "every command of an entry is executed once");
        self.shared.publish();
        Ok(outcomes)
    }

    /// Applies a membership change. `members` lists all nodes in the new membership, and `encoded` is stored verbatim
    /// for use in snapshots.
    pub fn apply_membership(&self, at: Position, encoded: Bytes, members: &[NodeId]) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        state.begin_entry(at, 0, &[]);
        state.membership = encoded;
        state.starts.retain(members);
        state.settle(at);
        drop(state);
        self.shared.publish();
    }

    /// Applies a no-op log entry, which only advances the applied position.
    pub fn apply_blank(&self, at: Position) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        state.begin_entry(at, 0, &[]);
        state.settle(at);
        drop(state);
        self.shared.publish();
    }

    /// Advances the revision by `revisions` and the next client ID by `ids`. Keys and sessions are unchanged.
    ///
    /// This is used when recovering from an older copy of the data. The original cluster may have issued later
    /// revisions and IDs, and these must not be reused. The time of scripts starts afresh, so that a restore
    /// mends a time that wrong clocks have moved ahead.
    ///
    /// Returns `false` and changes nothing if either counter would exceed its limit.
    pub fn skip(&self, revisions: u64, ids: u64) -> bool {
        let _applying = self.shared.applying();
        let skipped = self.shared.write().skip(revisions, ids);
        self.shared.publish();
        skipped
    }

    /// Records the ID of the cluster whose data was last restored.
    pub fn note_source(&self, cluster_id: &str) {
        if let Some(gap) = self.shared.write().pairs.timeline.gaps.last_mut() {
            cluster_id.clone_into(&mut gap.source_cluster_id);
        }
    }

    /// Atomically replaces the state with a loaded snapshot. Existing read views continue to see the old state.
    pub fn replace(&self, loaded: Loaded) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        let garbage = state.replace(loaded);
        // Publish the snapshot's access rules before unlocking, so that the new data is never read under the old rules.
        self.shared.publish_access(&state);
        self.shared.unloads.store(self.shared.unloads.load(SeqCst).next_multiple_of(2), SeqCst);
        drop(state);
        self.shared.publish();
        self.shared.free(garbage_bytes(&garbage), garbage);
    }
}

/// A command that this release supports, paired with its operation.
pub(crate) type Known<'a> = (&'a Command, &'a Op);

pub(crate) fn known_commands(at: Position, commands: &[Command]) -> Result<Vec<Known<'_>>, ApplyError> {
    let known = commands.iter().enumerate().map(|(number, command)| match writes::known::operation(command) {
        Some(op) => Ok((command, op)),
        None => Err(ApplyError::UnknownCommand { at, number }),
    });
    known.collect()
}

/// Returns how many of the leading `commands` to apply before releasing the write lock.
pub(crate) fn locked_together(commands: &[Known<'_>]) -> usize {
    let mut bytes = 0;
    let fits = |(_, op): &&Known<'_>| {
        let room = bytes < LOCKED_BYTES_MAX;
        bytes += match op {
            Op::Set(set) => set.value.len(),
            // These commands can touch many keys, so release the lock after each one.
            Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::RevokeLease(_)
            | Op::ExpireKeys(_)
            | Op::ExpireLeases(_)
            | Op::PurgeVersions(_)
            | Op::Install(_) => LOCKED_BYTES_MAX,
            Op::Delete(_)
            | Op::Increment(_)
            | Op::GrantLease(_)
            | Op::OpenSession(_)
            | Op::RecordStart(_)
            | Op::RenewLeases(_)
            | Op::SetAccess(_)
            | Op::Compact(_)
            | Op::BeginRevisions(_)
            | Op::RaiseLevel(_) => 0,
        };
        room
    };
    commands.iter().take(LOCKED_COMMANDS_MAX).take_while(fits).count()
}
