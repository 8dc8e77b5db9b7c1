//! Warns of keys that were purged in a copy of this cluster, but not in this cluster.
//!
//! The copy may have been a drill, or it may have been in service while this cluster was down. Only the operator knows
//! which, and a purge cannot be undone. The leader therefore does not repeat these purges.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;
use mokv_proto::internal::Purge;
use tokio::time::sleep;

use crate::backup::Backup;
use crate::backup::format::names::Note;
use crate::backup::restore::purges::{fetch_list, had_list};
use crate::backup::target::TargetError;
use crate::backup::target::listing::Outline;
use crate::store::KeyRange;

/// Interval between searches of the other backup folders.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Interval between searches while the status shows a warning.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The result of one search of the other backup folders.
#[derive(Default)]
struct Found {
    /// The purges that this cluster lacks, each with the name of the folder that lists it.
    purges: Vec<(String, Purge)>,
    /// One message for each folder whose purges cannot be read.
    errors: Vec<String>,
}

impl Found {
    fn warning(&self) -> Option<String> {
        let mut warnings = Vec::new();
        if !self.purges.is_empty() {
            warnings.push(format!(
                "a copy of this cluster has purged values that may still be readable here. The leader's log names the \
                 keys: purge them here too. If the copy was only a test, remove its backup folder ({})",
                self.purges.iter().map(|(folder, _)| folder).dedup().join(", ")
            ));
        }
        if let Some(error) = self.errors.first() {
            warnings.push(format!(
                "cannot read the purges in another backup folder ({error}). If it belongs to a copy of this cluster, \
                 values that were purged there may still be readable here. Make the folder readable, or repeat its \
                 purges here and move it away"
            ));
        }
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

/// Keeps the warning in the leader's ledger up to date. `own` is the name of this cluster's backup folder.
pub(super) async fn run(backup: &Backup, own: &str) {
    // Wait for the first snapshot. By then, the leader has repeated the purges that this cluster had lost.
    drop(backup.inner.ledger.subscribe().wait_for(|ledger| ledger.base.is_some()).await);
    let (mut logged_keys, mut logged_errors) = (BTreeSet::new(), Vec::new());
    loop {
        let warning = match find(backup, own).await {
            Ok(found) => {
                for (folder, purge) in found.purges.iter().filter(|(_, purge)| logged_keys.insert(purge.key.clone())) {
                    let key = KeyRange::key(purge.key.clone()).in_words();
                    tracing::warn!(folder, "{key} was purged in a copy of this cluster, but not in this cluster");
                }
                for error in found.errors.iter().filter(|error| !logged_errors.contains(*error)) {
                    tracing::warn!(%error, "cannot read the purges in another backup folder");
                }
                logged_errors.clone_from(&found.errors);
                found.warning()
            }
            Err(error) => Some(format!("cannot look for purges in the other backup folders: {error}")),
        };
        let pause = if warning.is_some() { WARNING_INTERVAL } else { INTERVAL };
        backup.inner.ledger.send_modify(|ledger| ledger.other_purges = warning);
        sleep(pause).await;
    }
}

/// Searches the folders of this cluster's copies for purges that this cluster lacks.
async fn find(backup: &Backup, own: &str) -> Result<Found, TargetError> {
    let store = backup.node().store();
    let mut lines = store.access().rules().backup().map(|record| record.ancestors.clone()).unwrap_or_default();
    lines.push(own.to_owned());
    let mut related = backup.related_lines(&lines).await?;
    let began_ms = related.outlines.remove(own).and_then(|outline| outline.began_ms());
    let mut found = Found { errors: related.unreadable.iter().map(ToString::to_string).collect(), ..Found::default() };
    for (line, outline) in related.outlines {
        match fetch_list(&**backup.target(), &format!("{line}/"), &outline).await {
            Ok(Some(list)) => {
                // Skip purges that are so old that the store has evicted them from its own list.
                let lacking =
                    list.iter().filter(|purge| purge.time_ms > store.purges().evicted_ms && store.lacks(purge));
                found.purges.extend(lacking.map(|purge| (line.clone(), purge.clone())));
            }
            // The leader already searched this folder when it started its own.
            _ if began_ms.is_some_and(|began_ms| !was_used_after(&outline, began_ms)) => {}
            // Older releases did not record their purges.
            Ok(None) if !had_list(&outline, 0) => {}
            Ok(None) => found.errors.push(format!("the list of purges in {line} is missing or damaged")),
            Err(error) => found.errors.push(error.to_string()),
        }
    }
    Ok(found)
}

/// Returns whether a cluster was backing up to `folder` after the Unix time `after_ms`.
fn was_used_after(folder: &Outline, after_ms: u64) -> bool {
    folder.notes.iter().any(|note| matches!(note, Note::Alive { time_ms, .. } if *time_ms > after_ms))
}
