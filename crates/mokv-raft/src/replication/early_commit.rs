//! Early commit, which lets a follower answer a forwarded write after one round trip instead of two.
//!
//! Among three voters, the leader and one follower are a majority. So the leader tells the follower when it has synced
//! the write's entry. Once the follower has synced it too, the follower commits and applies the entry without waiting
//! for the leader, and takes the result from its own store.
//!
//! Reads wait until an announced entry is committed, so a full disk must not prevent that commit. The leader therefore
//! announces an entry only if a follower can still store it in its emergency disk space.

use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{LeaderMark, LogId};
use mokv_store::Position;
use mokv_store::command::{Batch, Outcome};

use crate::Raft;
use crate::types::log_id_to_proto;

impl Raft {
    /// Returns whether this leader announces its syncs for forwarded writes.
    pub fn announces_syncs(&self) -> bool {
        self.term_state.allows_early_commit()
    }

    /// Returns a future for the ID of the entry that holds `batch`. It completes once this leader has synced the entry
    /// and raised its mark, or with `None` if followers must not be told. Call this before proposing the batch.
    pub fn announcement(&self, batch: &Batch) -> impl Future<Output = Option<LogId>> + use<> {
        let (synced, term_state, log) = (self.log.when_synced(batch), self.term_state.clone(), self.log.clone());
        async move {
            let entry = log_id_to_proto(&synced.await.ok()?);
            // Allow an early commit only if a follower could still store the entry after its disk fills up. The entries
            // that the follower lacks must therefore fit into half of its emergency disk space. The other half is
            // reserved for a new leader's entries.
            let fits = |index| log.bytes_since(index) <= log.allowance_bytes() / 2;
            let can_commit = term_state.acknowledged_with_room().is_some_and(fits) || mutant!(AnnounceAlways);
            // Read this first, because a deposed leader may truncate the entry.
            let is_durable = log.durable_index() >= Some(entry.index);
            let is_announced = can_commit && term_state.announce(entry);
            assert!(is_durable || !is_announced, "the leader announces only entries that it has synced");
            is_announced.then_some(entry)
        }
    }

    /// Commits the entries that both the leader and this follower have synced, now or once this follower has them.
    pub fn commit_early(&self, leader: &LeaderMark) {
        if let Some(committed) = self.term_state.hear_of_sync(leader) {
            self.learn_commit(&committed);
        }
    }

    /// Calls `applied` with the outcomes of `entry` once this node applies it. Never calls it if the entry has been
    /// applied already, is overwritten, or arrives in a snapshot.
    pub fn when_applied(&self, entry: LogId, applied: impl FnOnce(&[Outcome]) + Send + 'static) {
        self.awaited.add(Position { term: entry.term, index: entry.index }, Box::new(applied));
    }
}
