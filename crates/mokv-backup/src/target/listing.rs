//! Lists a cluster's backup folder. After a month it holds half a million log objects, so they are read in pages.

use std::collections::BTreeMap;

use futures_util::future::try_join3;

use crate::format::names::{BaseName, LogName, Note};
use crate::target::{Target, TargetError};
use crate::{BackupError, Catalog};

/// Number of log objects after which the leader uploads a new snapshot. One day at the default interval stays below it.
pub(crate) const LOGS_PER_BASE_MAX: usize = 20_000;

/// Number of names in one page. The log between two snapshots fits into one.
pub(crate) const PAGE: usize = LOGS_PER_BASE_MAX + 1000;

/// Log objects, each with its size in bytes if the target reports it.
pub(crate) type Logs = BTreeMap<LogName, Option<u64>>;

/// Everything in a cluster's folder except the log objects.
pub(crate) struct Outline {
    pub(crate) catalog: Catalog,
    pub(crate) notes: Vec<Note>,
}

impl Outline {
    /// Lists the proofs, the notes, and the snapshots from the log index `from` on.
    pub(crate) async fn read(target: &dyn Target, folder: &str, from: u64) -> Result<Self, TargetError> {
        let [base, proof, notes] = ["base", "proof", "notes"].map(|kind| format!("{folder}{kind}"));
        let after = if from == 0 { String::new() } else { format!("{from:020}") };
        let listed = try_join3(target.list(&base, &after), target.list(&proof, ""), target.list(&notes, ""));
        let (parts, proofs, notes) = listed.await?;
        let notes = notes.iter().filter_map(|name| Note::parse(name)).collect();
        Ok(Self { catalog: Catalog::new(&[], &parts, &proofs), notes })
    }

    /// Returns the newest list of purged keys.
    pub(crate) fn purges(&self) -> Option<Note> {
        self.notes
            .iter()
            .filter_map(|note| if let Note::Purges(index) = note { Some(*index) } else { None })
            .max()
            .map(Note::Purges)
    }

    /// Returns the Unix time in milliseconds at which a restore or a rollback started this folder, if one did.
    pub(crate) fn began_ms(&self) -> Option<u64> {
        self.notes
            .iter()
            .filter_map(|note| if let Note::Origin { time_ms, .. } = note { Some(*time_ms) } else { None })
            .min()
    }

    /// Returns the highest log index that the backup is known to have reached.
    pub(crate) fn reached(&self) -> u64 {
        let noted = self.notes.iter().filter_map(|note| match note {
            Note::Alive { index, .. } => Some(*index),
            other => other.damaged_index(),
        });
        let base = self.catalog.newest_base().map(|base| base.index);
        noted.chain(self.catalog.proofs().map(|proof| proof.index)).chain(base).max().unwrap_or(0)
    }
}

/// Reads the log objects of a folder page by page, ordered by their last entry.
pub(crate) struct LogPages<'a> {
    target: &'a dyn Target,
    folder: String,
    /// The name to continue after, or `None` after the last page.
    after: Option<String>,
}

impl<'a> LogPages<'a> {
    /// Starts at the first object that holds an entry after `index`.
    pub(crate) fn after(target: &'a dyn Target, folder: &str, index: u64) -> Self {
        Self { target, folder: format!("{folder}log"), after: Some(format!("{:020}", index.saturating_add(1))) }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Logs>, TargetError> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let page = self.target.page(&self.folder, &after, PAGE).await?;
        self.after = page.last().filter(|_| page.len() >= PAGE).map(|last| last.name.clone());
        Ok(Some(page.iter().filter_map(|object| Some((LogName::parse(&object.name)?, object.size))).collect()))
    }

    /// Reads pages until they have passed the entry `index` or there are no more.
    pub(crate) async fn until(mut self, index: u64) -> Result<Logs, TargetError> {
        let mut logs = Logs::new();
        while logs.last_key_value().is_none_or(|(log, _)| log.last <= index)
            && let Some(mut page) = self.next().await?
        {
            logs.append(&mut page);
        }
        Ok(logs)
    }
}

/// Lists the log objects that follow the snapshot `base`.
pub(crate) async fn logs_after(target: &dyn Target, folder: &str, base: BaseName) -> Result<Vec<LogName>, TargetError> {
    Ok(LogPages::after(target, folder, base.index).until(u64::MAX).await?.into_keys().collect())
}

/// Lists the newest snapshot that is not known to be damaged, and the log objects that follow it.
pub(crate) async fn read_newest(target: &dyn Target, folder: &str) -> Result<Catalog, TargetError> {
    let Outline { catalog, notes } = Outline::read(target, folder, 0).await?;
    let mut catalog = catalog.without_damaged(&notes);
    let Some(newest) = catalog.newest_base() else { return Ok(catalog) };
    catalog.retain_bases(|base| *base == newest);
    Ok(catalog.with_logs(logs_after(target, folder, newest).await?).without_damaged(&notes))
}

/// Lists all objects in a cluster's backup folder and builds a catalog of them.
///
/// # Errors
///
/// Returns [`BackupError::Target`] if the objects cannot be listed.
pub async fn read_catalog(target: &dyn Target, folder: &str) -> Result<Catalog, BackupError> {
    let Outline { catalog, .. } = Outline::read(target, folder, 0).await?;
    let logs = target.list(&format!("{folder}log"), "").await?;
    Ok(catalog.with_logs(logs.iter().filter_map(|name| LogName::parse(name))))
}
