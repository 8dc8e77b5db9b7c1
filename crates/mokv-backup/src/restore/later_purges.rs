//! Applies the purges that a backup has recorded after the moment that `mokv snapshot restore` returns to.
//!
//! The restored cluster may never see the backup again, as a copy for staging. So the restore itself drops the purged
//! versions, and deletes each key whose value at that moment was purged.

use std::collections::BTreeSet;

use bytes::Bytes;
use itertools::Itertools;
use mokv_base::types::units::timestamp;
use mokv_proto::internal::Purge;
use mokv_store::{KeyRange, Purges, Store, command, purged_by_user_ms};

use crate::restore::lineage::{ClusterSummary, Location};
use crate::restore::load::{apply_to_copy, load};
use crate::restore::purges::{fetch_list, had_list};
use crate::target::listing::Outline;
use crate::target::{Target, TargetError};
use crate::{BackupError, Moment};

/// The purges that a backup location has recorded for one cluster, and for the clusters that have replaced it.
#[derive(Default)]
pub(crate) struct RecordedPurges {
    own: Purges,
    /// The lists of the successors, oldest first.
    later: Vec<Purges>,
    /// The paths of the folders whose purges cannot be read.
    unreadable: Vec<String>,
}

impl RecordedPurges {
    /// Reads the purges of `cluster` and its successors. `around` holds the folders beside `target`, if `target` is a
    /// single cluster's folder. A copy that ran beside `cluster` does not count, because it may be a test.
    pub(crate) async fn read(
        target: &dyn Target,
        cluster: &ClusterSummary,
        location: &Location,
        around: &Location,
    ) -> Result<Self, TargetError> {
        let mut recorded = Self::default();
        recorded.own = recorded.read_list(target, cluster).await?;
        let (parent, name) = (target.parent(), target.name());
        let (target, location, cluster) = match parent.as_deref().filter(|_| cluster.id.is_empty()) {
            Some(parent) => {
                let id = name.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
                (parent, around, around.clusters.iter().find(|other| other.id == id))
            }
            None => (target, location, Some(cluster)),
        };
        let successors =
            location.clusters.iter().filter(|later| cluster.is_some_and(|cluster| later.succeeds(cluster)));
        for successor in successors.sorted_by_key(|later| later.last_ms) {
            let list = recorded.read_list(target, successor).await?;
            recorded.later.push(list);
        }
        Ok(recorded)
    }

    /// Reads one folder's list of purges. If the list is lost, rebuilds it by restoring the folder's newest state.
    async fn read_list(&mut self, target: &dyn Target, cluster: &ClusterSummary) -> Result<Purges, TargetError> {
        let folder = cluster.folder();
        let outline = Outline::read(target, &folder, u64::MAX).await?;
        if let Some(list) = fetch_list(target, &folder, &outline).await? {
            return Ok(list);
        }
        match load(target, &folder, Moment::Newest).await {
            Ok(newest) => Ok(Purges::clone(&newest.store.purges())),
            Err(BackupError::Target(error)) => Err(error),
            // Go on, because an earlier moment may be all that is left of the data.
            Err(_) => {
                let path = || format!("{}/{folder}", target.name().trim_end_matches('/'));
                self.unreadable.extend(had_list(&outline, 0).then(path));
                Ok(Purges::default())
            }
        }
    }

    /// Applies the purges that `copy` lacks. Returns what the operator has to know.
    pub(crate) fn apply(&self, copy: &Store) -> Vec<String> {
        // A successor repeats the purges that its own restore has undone. Only the original knows which value it kept.
        let original = |purge: &Purge| Purge { time_ms: purged_by_user_ms(purge), ..purge.clone() };
        let own = self.own.iter().filter(|purge| copy.lacks(purge));
        let later = self.later.iter().flat_map(Purges::iter).filter(|purge| copy.lacks(&original(purge)));
        let mut seen = BTreeSet::new();
        let lost = own.chain(later).filter(|purge| seen.insert((purge.key.clone(), purged_by_user_ms(purge))));
        let lost: Vec<&Purge> = lost.collect();

        let mut notes = self.unknown(copy);
        for purge in lost {
            if copy.suspect_value(purge).is_some() {
                apply_to_copy(copy, command::delete(purge.key.clone()));
                notes.push(left_out(purge.key.clone()));
            }
            apply_to_copy(copy, command::repeat_purge(purge.key.clone(), None, Some(purged_by_user_ms(purge))));
        }
        notes
    }

    /// Describes the purges that may have followed the state of `copy`, but are no longer known.
    fn unknown(&self, copy: &Store) -> Vec<String> {
        let evicted_ms = self.later.iter().fold(self.own.evicted_ms, |time_ms, list| time_ms.max(list.evicted_ms));
        let evicted = (evicted_ms > copy.timeline().last_ms)
            .then(|| format!("the backup no longer lists the purges before {}", timestamp(evicted_ms)));
        let unreadable = self.unreadable.iter().map(|folder| format!("the purges in {folder} cannot be read"));
        let advise = |problem| format!("{problem}, so the restored data may have purged values. Repeat those purges");
        unreadable.chain(evicted).map(advise).collect()
    }
}

fn left_out(key: Bytes) -> String {
    format!("{} was left out, because its value was purged later. Set it again", KeyRange::key(key).in_words())
}
