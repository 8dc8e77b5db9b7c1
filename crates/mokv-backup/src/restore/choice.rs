//! Chooses which backup `restore-from` restores. Also warns if a future restore would not choose this cluster's backup.

use mokv_node::Node;
use tokio::time::sleep;

use crate::restore::lineage::{Location, own_line};
use crate::target::marker::is_first_installation;
use crate::target::place::doubt;
use crate::target::{Target, TargetError};
use crate::{BackupError, RETRY_MAX, Upkeep};

/// The backup that a restore starts from.
pub(crate) struct Choice {
    cluster_id: String,
    pub(crate) folder: String,
    /// The highest revision in any backup found in `restore-from`, its sibling folders or `backup-to`.
    pub(crate) highest: u64,
}

/// The reason why no backup could be chosen automatically.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChoiceError {
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(
        "{0} has no backup. If a share is not mounted or the location is wrong, correct that. To start with an empty \
         store, run `mokv backup init {0}`"
    )]
    Missing(String),
    #[error(
        "the location {0:?} has no backup, and it {1}. Correct restore-from. If the location is right, confirm it with \
         `mokv backup init` to start with an empty store"
    )]
    Doubtful(String, &'static str),
    #[error(
        "{restore_from} has no backup, but {backup_to} has one. Set restore-from to {backup_to}, or remove restore-from \
         to start with an empty store"
    )]
    Elsewhere { restore_from: String, backup_to: String },
    #[error("{0}. {1}")]
    Unclear(BackupError, String),
    #[error(
        "the cluster in restore-from was restored before, and {0} has the writes since then. Set restore-from to that \
         folder, or move the folder away to discard those writes"
    )]
    Replaced(String),
    #[error(
        "{0} has a newer backup of the cluster in restore-from. Set restore-from to that folder, or move the folder away \
         to discard the newer writes"
    )]
    Outdated(String),
}

/// Chooses the backup to restore from `target`. Returns `None` if this is a first installation.
pub(crate) async fn choose(target: &dyn Target, backup_to: Option<&dyn Target>) -> Result<Option<Choice>, ChoiceError> {
    let backup_to = backup_to.filter(|other| other.name() != target.name());
    // List `backup_to` before `target`. In the other order, an upload between the two listings could make the backup in
    // `target` look outdated.
    let own = match backup_to {
        Some(backup_to) => Location::read(backup_to).await?,
        None => Location::default(),
    };
    let location = Location::read(target).await?;
    let doubt = doubt(&target.name());
    let is_doubtful = target.is_directory() || doubt.is_some();
    let source = match (location.latest(), backup_to) {
        (Err(BackupError::Empty(restore_from)), Some(backup_to)) if !own.clusters.is_empty() => {
            return Err(ChoiceError::Elsewhere { restore_from, backup_to: backup_to.name() });
        }
        (Err(BackupError::Empty(_)), _) if is_first_installation(&location.folders, is_doubtful) => {
            return Ok(None);
        }
        (Err(BackupError::Empty(name)), _) => {
            return Err(match doubt {
                Some(doubt) => ChoiceError::Doubtful(name, doubt),
                None => ChoiceError::Missing(name),
            });
        }
        (Err(error @ BackupError::SeveralClusters { .. }), _) => {
            return Err(ChoiceError::Unclear(error, location.describe()));
        }
        (latest, _) => latest?,
    };
    let path = target.name();
    let last_part = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let id = if source.id.is_empty() { last_part } else { &source.id };
    // Check whether a cluster was already restored from this source. Its backup would be in a sibling folder or in
    // `backup_to`.
    let around = Location::around(target).await;
    if let Some(later) = around.successor_of(source, id).or_else(|| own.successor_of(source, id)) {
        return Err(ChoiceError::Replaced(later));
    }
    if let Some(newer) = own.newer_backup_of(source, id) {
        return Err(ChoiceError::Outdated(newer));
    }
    let highest = [&location, &around, &own].map(Location::highest_revision).into_iter().max().unwrap_or(0);
    Ok(Some(Choice { cluster_id: id.to_owned(), folder: source.folder(), highest }))
}

/// Regularly checks that a restore would choose this cluster's own backup, and warns if it would not.
pub(crate) async fn rehearse(node: &Node, target: &dyn Target, backup_to: &dyn Target) {
    // Give a new cluster time for its first upload.
    sleep(RETRY_MAX).await;
    let mut upkeep = Upkeep::new();
    loop {
        let outcome = match choose(target, Some(backup_to)).await {
            Ok(Some(choice)) if own_line(node).as_ref() == Some(&choice.cluster_id) => None,
            Ok(Some(Choice { cluster_id, .. })) => Some(format!(
                "restore the other cluster {cluster_id}. To get this cluster back, set restore-from to {}",
                backup_to.name()
            )),
            Ok(None) => Some(format!("start an empty cluster, because {} has no backup", target.name())),
            Err(error) => Some(format!("wait: {error}")),
        };
        upkeep.after(outcome.map(|outcome| format!("if all disks were lost, restore-from would {outcome}"))).await;
    }
}
