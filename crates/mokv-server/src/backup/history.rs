//! Finds out which earlier periods can be restored. This lists every object and can take a minute, so the leader does it
//! in the background and keeps the result.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::lead::Ledger;
use super::listing::{LogPages, Outline};
use super::names::{BaseName, LogName, Note, part_path};
use super::target::{KeyIds, Object, TargetError};
use super::{Backup, Catalog, Span};

/// Interval at which all objects are listed again.
const INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// Delay before repeating a listing that failed.
const RETRY: Duration = Duration::from_secs(10);

/// A listing that takes less time than this is repeated whenever someone asks for the backup's status.
const CHEAP: Duration = Duration::from_millis(300);

/// What earlier listings have shown. It is locked during a listing.
#[derive(Debug, Default)]
pub(super) struct Memo {
    took: Option<Duration>,
    /// The keys, the oldest snapshot, and the oldest snapshot that those keys can decrypt.
    decryptable: Option<(KeyIds, BaseName, BaseName)>,
}

/// Keeps the history in the leader's ledger up to date.
pub(super) async fn run(backup: &Backup, folder: &str) {
    let mut ledger = backup.inner.ledger.subscribe();
    loop {
        let is_wanted = |ledger: &Ledger| ledger.history.is_none() && ledger.base.is_some() && ledger.defect.is_none();
        drop(timeout(INTERVAL, ledger.wait_for(is_wanted)).await);
        let mut memo = backup.inner.memo.lock().await;
        if let Err(error) = backup.list_history(folder, &mut memo).await {
            tracing::debug!(%error, "failed to list the older objects of the backup");
            drop(memo);
            sleep(RETRY).await;
        }
    }
}

impl Backup {
    /// Lists the history again if that is cheap, and otherwise waits until it is known.
    pub(super) async fn refresh_history(&self, folder: &str) {
        let mut memo = self.inner.memo.lock().await;
        if memo.took.is_some_and(|took| took < CHEAP) {
            // The leader's check reports a target that fails.
            drop(self.list_history(folder, &mut memo).await);
        }
        drop(memo);
        let is_settled = |ledger: &Ledger| ledger.history.is_some() || ledger.error.is_some();
        drop(self.inner.ledger.subscribe().wait_for(is_settled).await);
    }

    async fn list_history(&self, folder: &str, memo: &mut Memo) -> Result<(), TargetError> {
        let (target, began, breaks) = (&**self.target(), Instant::now(), self.inner.ledger.borrow().breaks);
        // If this listing is cancelled because it takes too long, it must not count as cheap.
        memo.took = None;
        let Outline { catalog, notes } = Outline::read(target, folder, 0).await?;
        let mut catalog = catalog.without_damaged(&notes);
        if let Some(first) = self.oldest_decryptable(folder, &catalog, memo).await? {
            catalog.retain_bases(|base| *base >= first);
        }
        let mut pages = LogPages::after(target, folder, catalog.bases().first().map_or(0, |base| base.index));
        let mut runs = Vec::new();
        while let Some(page) = pages.next().await? {
            page.into_keys()
                .filter(|log| !notes.contains(&Note::DamagedLog(*log)))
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

    /// Finds the oldest snapshot that the keys can decrypt. All before it are lost if their key was replaced.
    async fn oldest_decryptable(
        &self,
        folder: &str,
        catalog: &Catalog,
        memo: &mut Memo,
    ) -> Result<Option<BaseName>, TargetError> {
        let bases = catalog.bases();
        let (Some(keys), Some(&oldest)) = (self.target().key_ids().await?, bases.first()) else { return Ok(None) };
        if let Some((.., first)) = memo.decryptable.filter(|known| (known.0, known.1) == (keys, oldest)) {
            return Ok(Some(first));
        }
        // Try the oldest snapshot, which usually works, and then bisect.
        let (mut low, mut high, mut next) = (0, bases.len() - 1, 0);
        while low < high {
            let Some(part) = catalog.parts(bases[next]).pop() else { break };
            match self.target().read(&part_path(folder, &part)).await? {
                Object::Undecryptable(_) => low = next + 1,
                _ => high = next,
            }
            next = low.midpoint(high);
        }
        memo.decryptable = Some((keys, oldest, bases[low]));
        Ok(Some(bases[low]))
    }
}

/// Adds `log` to `runs`, in which each unbroken run of objects looks like one large object. `log` must not end before
/// any of the runs.
fn extend(runs: &mut Vec<LogName>, mut log: LogName) {
    while let Some(run) = runs.pop_if(|run| run.last + 1 >= log.first) {
        (log.first, log.revision) = (log.first.min(run.first), log.revision.max(run.revision));
    }
    runs.push(log);
}

impl Ledger {
    /// Returns the ranges that can be restored, oldest first. Without a history, that is only the newest range.
    pub(super) fn spans(&self) -> Vec<Span> {
        let Some(base) = self.base else { return Vec::new() };
        let mut spans = self.history.clone().unwrap_or_default();
        let from_ms = spans.pop().map_or(base.time_ms, |last| last.from_ms);
        spans.push(Span { from_ms, until: self.safe });
        spans
    }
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
