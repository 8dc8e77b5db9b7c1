//! Warns about keys that were purged in a copy of this cluster, but not in this cluster.
//!
//! The leader does not repeat these purges, because a purge cannot be undone. Only the operator knows whether the copy
//! was just a test, or served clients while this cluster was down.

use std::collections::BTreeSet;

use mokv_proto::internal::Purge;
use mokv_store::{KeyRange, Store, purged_by_user_ms};

use crate::format::names::Note;
use crate::restore::lineage::moved_without_loss;
use crate::restore::purges::{fetch_list, had_list};
use crate::target::TargetError;
use crate::target::listing::Outline;
use crate::{Backup, Upkeep};

/// The result of one search of the other backup folders.
#[derive(Default)]
struct Found {
    /// One message for each purge that this cluster has not applied. They are only logged, because they contain key
    /// names.
    purges: Vec<String>,
    /// One message for each folder whose purges cannot be read.
    errors: Vec<String>,
}

impl Found {
    fn warning(&self, own: &str) -> Option<String> {
        let mut warnings = Vec::new();
        if !self.purges.is_empty() {
            warnings.push(format!(
                "keys were purged in another copy of this cluster, but not here. The leader's log names the keys and \
                 the other backup folder. Replace any leaked value that is still current, and then purge those keys. If \
                 either cluster is only a test, stop it and remove its folder instead. This cluster's folder is {own}"
            ));
        }
        if let Some(error) = self.errors.first() {
            warnings.push(format!(
                "cannot read the purges in another backup folder ({error}). If it belongs to a copy of this cluster, \
                 values that were purged there may still be readable here. Make the folder readable, or move it to \
                 another location once no cluster uses it"
            ));
        }
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

/// Periodically searches the other backup folders for purges, and records them as a problem. `own`
/// is the name of this cluster's backup folder.
pub(super) async fn run(backup: &Backup, own: &str) {
    // Wait for the first snapshot. Before uploading it, the leader repeats any purges that a restore or a rollback has
    // undone, so those purges cause no warning here.
    drop(backup.inner.ledger.subscribe().wait_for(|ledger| ledger.base.is_some()).await);
    let (mut logged, mut upkeep) = (BTreeSet::new(), Upkeep::new());
    loop {
        let warning = match find(backup, own).await {
            Ok(found) => {
                let errors = found.errors.iter().map(|error| format!("cannot read another cluster's purges: {error}"));
                let messages: BTreeSet<String> = found.purges.iter().cloned().chain(errors).collect();
                for message in messages.difference(&logged) {
                    tracing::warn!("{message}");
                }
                logged = messages;
                found.warning(own)
            }
            Err(error) => Some(format!("cannot look for purges in the other backup folders: {error}")),
        };
        upkeep.after(warning).await;
    }
}

/// Searches the backups of this cluster's copies for purges that this cluster has not applied.
async fn find(backup: &Backup, own: &str) -> Result<Found, TargetError> {
    let (store, target) = (backup.node().store(), &**backup.target());
    let record = store.access().rules().backup().cloned().unwrap_or_default();
    let mut lines = record.ancestors.clone();
    lines.push(own.to_owned());
    let mut related = backup.readable_lines(&lines).await?;
    let began_ms = related.outlines.remove(own).and_then(|outline| outline.began_ms());
    let errors = related.errors.iter().chain(&related.other_errors).map(ToString::to_string).collect();
    let mut found = Found { errors, ..Found::default() };
    // A folder that has lost its metadata may belong to a cluster that was restored from this one. A restore raises the
    // revision, so report the folder only if its revision is higher than ours.
    let restored = related.without_notes.iter().filter(|(_, revision)| **revision > store.revision());
    found.errors.extend(restored.map(|(line, _)| format!("{line} has no list of purges")));
    let problem =
        if target.key_ids().await?.is_some() { "not encrypted with this cluster's backup.key" } else { "damaged" };
    for (line, outline) in related.outlines {
        // Find the time up to which this cluster is known to have all purges of the folder `line`. When the cluster
        // started its own folder, it already had the purges of its earlier folders. It also took over the purges of
        // other folders at that time, but only after a restore or a rollback.
        let known_until_ms = began_ms.filter(|_| lines.contains(&line) || !moved_without_loss(&record));
        match fetch_list(target, &format!("{line}/"), &outline).await {
            Ok(Some(list)) => {
                let lacking = list.iter().filter(|purge| lacks_original(store, purge));
                found.purges.extend(lacking.map(|purge| describe(store, purge, &line)));
            }
            // Ignore an unreadable list if this cluster already has all purges of that backup folder.
            _ if known_until_ms.is_some_and(|time_ms| !was_used_after(&outline, time_ms)) => {}
            // Older releases did not record their purges.
            Ok(None) if !had_list(&outline, 0) => {}
            Ok(None) => found.errors.push(format!("the list of purges in {line} is missing or {problem}")),
            Err(error) => found.errors.push(error.to_string()),
        }
    }
    Ok(found)
}

/// Returns whether `store` lacks the purge that a user originally requested. `purge` may be an automatic repeat of that
/// purge, made after a restore or a rollback, so the lookup uses the original's time.
fn lacks_original(store: &Store, purge: &Purge) -> bool {
    let original = Purge { time_ms: purged_by_user_ms(purge), ..purge.clone() };
    // Skip purges that are so old that the store has evicted them from its own list.
    original.time_ms > store.purges().evicted_ms && store.lacks(&original)
}

/// Returns a message that tells the operator how to repeat `purge`, which was found in the backup folder named `line`.
fn describe(store: &Store, purge: &Purge, line: &str) -> String {
    let key = KeyRange::key(purge.key.clone()).in_words();
    let advice = match store.suspect_value(purge) {
        Some(_) => "Its current value may be the purged one: replace it, and then purge the key",
        None => "Purge it here too",
    };
    format!("{key} was purged in a copy of this cluster (backup folder {line}), but not here. {advice}")
}

/// Returns whether a cluster was backing up to `folder` after the Unix time `after_ms`.
fn was_used_after(folder: &Outline, after_ms: u64) -> bool {
    folder.notes.iter().any(|note| matches!(note, Note::Alive { time_ms, .. } if *time_ms > after_ms))
}
