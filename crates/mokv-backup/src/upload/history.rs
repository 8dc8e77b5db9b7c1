//! Finds the time ranges that the backup can restore. This requires listing every object, which can take a minute, so
//! the leader does it in the background and caches the result.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::problems::{Problem, retry};
use tokio::time::{Instant, timeout};

use crate::format::names::{BaseName, LogName, Note, part_path};
use crate::restore::source::fetch;
use crate::target::listing::{LogPages, Outline};
use crate::target::{KeyIds, TargetError};
use crate::upload::ledger::Ledger;
use crate::{Backup, Catalog, backoff};

/// Interval at which all objects are listed again.
const INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// If listing the backup takes less time than this, every status request lists it again.
const CHEAP: Duration = Duration::from_millis(300);

/// Maximum number of snapshots to download when testing which ones the configured keys can decrypt.
const TRIED_MAX: usize = 64;

/// Cached results of earlier listings.
#[derive(Debug, Default)]
pub(crate) struct Memo {
    took: Option<Duration>,
    keys: Option<KeyIds>,
    /// Whether `keys` can decrypt each snapshot that has been tried.
    opens: BTreeMap<BaseName, bool>,
}

/// Keeps the list of restorable periods (`Ledger::history`) up to date.
pub(crate) async fn run(backup: &Backup, folder: &str) {
    let mut ledger = backup.inner.ledger.subscribe();
    loop {
        let is_wanted = |ledger: &Ledger| ledger.history.is_none() && ledger.base.is_some() && ledger.defect.is_none();
        drop(timeout(INTERVAL, ledger.wait_for(is_wanted)).await);
        let list = async || backup.list_history(folder, &mut *backup.inner.memo.lock().await).await;
        retry(Problem::Backup, "cannot list the older objects of the backup", backoff(), list).await;
    }
}

impl Backup {
    /// Updates the list of restorable periods if the last listing was fast. Then waits until the list is available.
    pub(crate) async fn refresh_history(&self, folder: &str) {
        let mut memo = self.inner.memo.lock().await;
        if memo.took.is_some_and(|took| took < CHEAP) {
            // Ignore errors, because the leader's periodic check already reports failures of the backup storage.
            drop(self.list_history(folder, &mut memo).await);
        }
        drop(memo);
        let is_settled = |ledger: &Ledger| ledger.history.is_some() || ledger.error.is_some();
        drop(self.inner.ledger.subscribe().wait_for(is_settled).await);
    }

    async fn list_history(&self, folder: &str, memo: &mut Memo) -> Result<(), TargetError> {
        let (target, began, breaks) = (&**self.target(), Instant::now(), self.inner.ledger.borrow().breaks);
        // Clear the duration first, so that a listing that times out is not remembered as fast.
        memo.took = None;
        let Outline { catalog, notes } = Outline::read(target, folder, 0).await?;
        let mut catalog = catalog.without_damaged(&notes);
        let lost = self.under_lost_keys(folder, &catalog, memo).await?;
        let is_lost = |index: u64| lost.range(..=index).next_back().is_some_and(|(_, is_lost)| *is_lost);
        catalog.retain_bases(|base| !is_lost(base.index));
        let mut pages = LogPages::after(target, folder, catalog.bases().first().map_or(0, |base| base.index));
        let mut runs = Vec::new();
        while let Some(page) = pages.next().await? {
            page.into_keys()
                .filter(|log| !notes.contains(&Note::DamagedLog(*log)) && !is_lost(log.last - 1))
                .for_each(|log| extend(&mut runs, log));
        }
        memo.took = Some(began.elapsed());
        let spans = catalog.with_logs(runs).spans();
        self.inner.ledger.send_modify(|ledger| {
            if ledger.breaks == breaks && ledger.defect.is_none() {
                ledger.history = Some(spans);
            }
        });
        Ok(())
    }

    /// Finds the snapshots that cannot be restored because their encryption key is missing. Maps the log index of each
    /// tested snapshot to `true` if it is unreadable.
    ///
    /// The log objects after a snapshot need no test of their own, because the leader uploads a new snapshot whenever
    /// the key changes.
    async fn under_lost_keys(
        &self,
        folder: &str,
        catalog: &Catalog,
        memo: &mut Memo,
    ) -> Result<BTreeMap<u64, bool>, TargetError> {
        let (bases, keys) = (catalog.bases(), self.target().key_ids().await?);
        if std::mem::replace(&mut memo.keys, keys) != keys {
            memo.opens.clear();
        }
        let mut tried: Vec<&BaseName> =
            bases.iter().rev().take(TRIED_MAX).chain(bases.first()).filter(|_| keys.is_some()).collect();
        memo.opens.retain(|base, _| tried.contains(&base));
        tried.retain(|base| !memo.opens.contains_key(base));
        tried.dedup();
        for base in tried {
            let Some(part) = catalog.parts(*base).pop() else { continue };
            memo.opens.insert(*base, fetch(&**self.target(), &part_path(folder, &part)).await?.is_ok());
        }
        Ok(memo.opens.iter().map(|(base, opens)| (base.index, !opens)).collect())
    }
}

/// Adds `log` to `runs`, a list of contiguous log ranges, and merges ranges that overlap or adjoin. Objects must be
/// added in the order of their last entries.
fn extend(runs: &mut Vec<LogName>, mut log: LogName) {
    while let Some(run) = runs.pop_if(|run| run.last + 1 >= log.first) {
        (log.first, log.revision) = (log.first.min(run.first), log.revision.max(run.revision));
    }
    runs.push(log);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_that_was_uploaded_again_closes_the_gap_between_two_runs() {
        let mut runs = Vec::new();
        let mut add = |first, last| {
            extend(&mut runs, LogName { last, first, revision: last, time_ms: 0, random: 0 });
            runs.iter().map(|run| (run.first, run.last)).collect::<Vec<_>>()
        };
        add(1, 2);
        assert_eq!(add(3, 4), [(1, 4)]);
        assert_eq!(add(7, 8), [(1, 4), (7, 8)]);
        assert_eq!(add(5, 9), [(1, 9)]);
    }
}
