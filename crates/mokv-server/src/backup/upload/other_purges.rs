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
use crate::backup::restore::purges::fetch_list;
use crate::backup::target::TargetError;
use crate::store::KeyRange;

/// Interval between searches of the other backup folders.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Interval between searches while the status shows a warning.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the warning in the leader's ledger up to date. `own` is the name of this cluster's backup folder.
pub(super) async fn run(backup: &Backup, own: &str) {
    // Wait for the first snapshot. By then, the leader has repeated the purges that this cluster had lost.
    drop(backup.inner.ledger.subscribe().wait_for(|ledger| ledger.base.is_some()).await);
    let mut logged = BTreeSet::new();
    loop {
        let found = find(backup, own).await;
        for (folder, purge) in found.iter().flatten().filter(|(_, purge)| logged.insert(purge.key.clone())) {
            let key = KeyRange::key(purge.key.clone()).in_words();
            tracing::warn!(folder, "{key} was purged in a copy of this cluster, but not in this cluster");
        }
        let warning = match found {
            Ok(found) if found.is_empty() => None,
            Ok(found) => Some(format!(
                "a copy of this cluster has purged values that may still be readable here. The leader's log names the \
                 keys: purge them here too. If the copy was only a test, remove its backup folder ({})",
                found.iter().map(|(folder, _)| folder).dedup().join(", ")
            )),
            Err(error) => Some(format!("cannot look for purges in the other backup folders: {error}")),
        };
        let pause = if warning.is_some() { WARNING_INTERVAL } else { INTERVAL };
        backup.inner.ledger.send_modify(|ledger| ledger.other_purges = warning);
        sleep(pause).await;
    }
}

/// Returns the purges that this cluster lacks, each with the name of the backup folder that lists it.
async fn find(backup: &Backup, own: &str) -> Result<Vec<(String, Purge)>, TargetError> {
    let store = backup.node().store();
    let mut lines = store.access().rules().backup().map(|record| record.ancestors.clone()).unwrap_or_default();
    lines.push(own.to_owned());
    let mut folders = backup.related_lines(&lines).await?.outlines;
    folders.remove(own);
    let mut found = Vec::new();
    for (line, outline) in folders {
        let list = fetch_list(&**backup.target(), &format!("{line}/"), &outline).await?.unwrap_or_default();
        // Skip purges that are so old that the store has evicted them from its own list.
        let lacking = list.iter().filter(|purge| purge.time_ms > store.purges().evicted_ms && store.lacks(purge));
        found.extend(lacking.map(|purge| (line.clone(), purge.clone())));
    }
    Ok(found)
}
