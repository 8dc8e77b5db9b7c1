//! Decides which cluster's backup to restore when a backup location holds several.
//!
//! A restored cluster gets a new ID and a new backup folder, so a location can hold a chain of clusters, each replacing
//! the previous one. A cluster whose disks were rolled back also gets a new folder. If a location holds unrelated
//! clusters, the operator must choose one.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use mokv_base::types::units::{millis, timestamp};
use mokv_node::Node;
use mokv_proto::internal::BackupRecord;

use crate::format::names::{Note, is_cluster_id};
use crate::target::listing::{LogPages, Outline};
use crate::target::{Target, TargetError};
use crate::{BackupError, Moment};

/// Interval at which an idle leader uploads a heartbeat (`Note::Alive`) to show that the cluster is still running.
pub(crate) const ALIVE_INTERVAL: Duration = Duration::from_secs(50);

/// A cluster counts as stopped if it has written nothing to the backup for this long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(180);

/// Minimum revision of a restored cluster. Older releases did not record restores, so only a first revision this high
/// shows that their cluster was restored.
pub(crate) const RESTORED_REVISION_MIN: u64 = 1_000_000_000;

/// Maximum number of ancestors (backup folders used before a restore or disk rollback) that a cluster records.
const ANCESTORS_MAX: usize = 32;

/// Number of folders that are listed at the same time.
const CONCURRENT_FOLDERS: usize = 4;

/// Summary of one cluster's backup. Times are Unix times in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterSummary {
    /// The cluster's ID, or an empty string if the location itself is the cluster's folder.
    pub(crate) id: String,
    ancestors: Vec<String>,
    /// The backup folder that the cluster used before a disk rollback, and the last revision that both folders share.
    fork: Option<(String, u64)>,
    began_ms: u64,
    /// When this cluster replaced the clusters that it descends from, according to the newest [`Note::Origin`]. This
    /// time is never before their last upload, so it can be later than `began_ms` if their clocks were ahead.
    origin_ms: u64,
    /// Time and revision of the oldest snapshot, or `None` if the folder has lost all snapshots.
    oldest: Option<(u64, u64)>,
    /// The last time at which the cluster is known to have been running.
    pub(crate) last_ms: u64,
    /// Time and revision of the last write in the backup.
    newest: (u64, u64),
    /// Whether the cluster uploads heartbeats while idle. Older releases do not, so their idle clusters look stopped.
    notes_life: bool,
}

impl ClusterSummary {
    /// Summarizes the backup folder of the cluster `id`. Returns `None` if that cluster never completed a backup.
    pub(crate) async fn read(target: &dyn Target, id: String) -> Result<Option<Self>, TargetError> {
        let mut cluster = Self { id, began_ms: u64::MAX, ..Self::default() };
        let folder = cluster.folder();
        let Outline { catalog, notes } = Outline::read(target, &folder, 0).await?;
        let (oldest, newest) = (catalog.bases().first().copied(), catalog.newest_base());
        let logs = LogPages::after(target, &folder, newest.map_or(0, |base| base.index)).until(u64::MAX).await?;
        let (base_ms, base_revision) = newest.map_or((0, 0), |base| (base.time_ms, base.revision));
        let time_ms = logs.last_key_value().map_or(0, |(log, _)| log.time_ms).max(base_ms);
        cluster.newest = (time_ms, logs.keys().map(|log| log.revision).fold(base_revision, u64::max));
        cluster.oldest = oldest.map(|base| (base.time_ms, base.revision));
        cluster.last_ms = time_ms.max(catalog.proof().map_or(0, |proof| proof.time_ms));
        for note in notes {
            match note {
                Note::Alive { time_ms, .. } => {
                    (cluster.last_ms, cluster.notes_life) = (cluster.last_ms.max(time_ms), true)
                }
                Note::Origin { time_ms, ancestor } => {
                    cluster.began_ms = cluster.began_ms.min(time_ms);
                    cluster.origin_ms = cluster.origin_ms.max(time_ms);
                    cluster.ancestors.push(ancestor);
                }
                Note::Fork { revision, parent } => cluster.fork = Some((parent, revision)),
                _ => {}
            }
        }
        cluster.began_ms = cluster.began_ms.min(oldest.map_or(cluster.last_ms, |base| base.time_ms));
        Ok((oldest.is_some() || !logs.is_empty() || cluster.notes_life).then_some(cluster))
    }

    pub(crate) fn folder(&self) -> String {
        if self.id.is_empty() { String::new() } else { format!("{}/", self.id) }
    }

    pub(crate) fn descends_from(&self, earlier: &Self) -> bool {
        let was_restored = self.oldest.is_some_and(|(_, revision)| revision >= RESTORED_REVISION_MIN);
        self.ancestors.contains(&earlier.id)
            || (was_restored && !earlier.notes_life && earlier.last_ms <= self.began_ms)
    }

    /// Returns whether this cluster has replaced `earlier`. That requires a common origin, and one of these:
    ///
    /// - `earlier` stopped before this cluster took over.
    /// - This cluster forked from `earlier`, for example after a disk rollback.
    pub(crate) fn succeeds(&self, earlier: &Self) -> bool {
        // `origin_ms` is the time of the takeover, corrected for an ancestor whose clock was ahead. Limit that
        // correction to `SILENCE_MAX`, because `origin_ms` is far too late if a lost `Note::Origin` was uploaded again.
        let took_over_ms = self.origin_ms.clamp(self.began_ms, self.began_ms.saturating_add(millis(SILENCE_MAX)));
        self.id != earlier.id
            && self.is_related(earlier)
            && (earlier.last_ms <= took_over_ms || self.forked_from(earlier))
    }

    /// Returns whether the two clusters have a common origin.
    fn is_related(&self, earlier: &Self) -> bool {
        self.descends_from(earlier) || self.ancestors.iter().any(|id| earlier.ancestors.contains(id))
    }

    fn forked_from(&self, earlier: &Self) -> bool {
        self.fork.as_ref().is_some_and(|(parent, _)| *parent == earlier.id)
    }

    fn begins_by(&self, moment: Moment) -> bool {
        self.oldest.is_some_and(|(time_ms, revision)| match moment {
            Moment::Newest => true,
            Moment::Time(wanted) => time_ms <= wanted,
            Moment::Revision(wanted) => revision <= wanted,
        })
    }

    /// Returns whether the cluster had begun by `moment`, even if the snapshots of that time are gone.
    fn existed_at(&self, moment: Moment) -> bool {
        self.begins_by(moment)
            || match moment {
                Moment::Time(time_ms) => self.began_ms <= time_ms,
                Moment::Revision(revision) => self.fork.as_ref().is_some_and(|(_, shared)| revision > *shared),
                Moment::Newest => false,
            }
    }

    /// Checks that `moment` is at most `silence_max` after the cluster's last upload. For any later time, the backup
    /// may be missing writes.
    pub(crate) fn check_reaches(&self, moment: Moment, silence_max: Duration) -> Result<(), BackupError> {
        match moment {
            Moment::Time(wanted) if self.notes_life && wanted > self.last_ms.saturating_add(millis(silence_max)) => {
                Err(BackupError::TooLate { revision: self.newest.1, time_ms: self.last_ms })
            }
            _ => Ok(()),
        }
    }
}

/// The backups in one location.
#[derive(Debug, Default)]
pub(crate) struct Location {
    name: String,
    /// Names of all top-level folders, including marker folders (see `target::marker`) and folders of other programs.
    pub(crate) folders: Vec<String>,
    pub(crate) clusters: Vec<ClusterSummary>,
}

impl Location {
    pub(crate) async fn read(target: &dyn Target) -> Result<Self, TargetError> {
        let folders = target.folders().await?;
        let ids: Vec<String> = folders.iter().filter(|folder| is_cluster_id(folder)).cloned().collect();
        let clusters = stream::iter(ids).map(|id| ClusterSummary::read(target, id)).buffered(CONCURRENT_FOLDERS);
        let clusters: Vec<Option<ClusterSummary>> = clusters.try_collect().await?;
        let mut clusters: Vec<ClusterSummary> = clusters.into_iter().flatten().collect();
        // The location may itself be a single cluster's backup folder. Check this last, because a folder named `base`
        // could also belong to another program.
        if clusters.is_empty() && folders.iter().any(|folder| ["base", "notes"].contains(&folder.as_str())) {
            clusters.extend(ClusterSummary::read(target, String::new()).await?);
        }
        Ok(Self { name: target.name(), folders, clusters })
    }

    fn path(&self, cluster: &ClusterSummary) -> String {
        format!("{}/{}", self.name.trim_end_matches('/'), cluster.id)
    }

    /// Returns the latest cluster, meaning the one that has not been replaced. Fails if there is more than one.
    pub(crate) fn latest(&self) -> Result<&ClusterSummary, BackupError> {
        let is_latest = |cluster: &&ClusterSummary| !self.clusters.iter().any(|later| later.succeeds(cluster));
        let mut latest: Vec<&ClusterSummary> = self.clusters.iter().filter(is_latest).collect();
        if latest.is_empty() {
            latest.extend(&self.clusters);
        }
        latest.sort_by_key(|cluster| cluster.began_ms);
        match latest[..] {
            [] => Err(BackupError::Empty(self.name.clone())),
            [only] if only.oldest.is_none() => Err(BackupError::NoSnapshot(self.path(only))),
            [only] => Ok(only),
            _ => Err(BackupError::SeveralClusters {
                target: self.name.clone(),
                clusters: latest.iter().map(|cluster| self.path(cluster)).collect(),
            }),
        }
    }

    /// Returns the cluster `id`. Fails if a restore from this location would choose another cluster.
    pub(crate) fn restorable(&self, id: &str) -> Result<&ClusterSummary, BackupError> {
        let own = self
            .clusters
            .iter()
            .find(|cluster| cluster.id == id)
            .ok_or_else(|| BackupError::Empty(self.name.clone()))?;
        match self.latest() {
            Ok(latest) if latest != own => Err(BackupError::Unhealthy(format!(
                "a restore would choose {} instead of this cluster's backup: move that folder away",
                self.path(latest)
            ))),
            Err(BackupError::SeveralClusters { clusters, .. }) if clusters.contains(&self.path(own)) => Ok(own),
            latest => latest,
        }
    }

    /// Returns `cluster` if it had begun by `moment`. Otherwise returns the predecessor that was running then.
    pub(crate) fn at<'a>(
        &'a self,
        cluster: &'a ClusterSummary,
        moment: Moment,
    ) -> Result<&'a ClusterSummary, BackupError> {
        if cluster.existed_at(moment) {
            return Ok(cluster);
        }
        let earlier = || self.clusters.iter().filter(|other| cluster.descends_from(other) || cluster.succeeds(other));
        let rank = |other: &&ClusterSummary| match moment {
            // If several clusters were running at that time, prefer the one that `cluster` was restored from.
            Moment::Time(time_ms) => (cluster.descends_from(other) && time_ms <= other.last_ms, other.began_ms),
            Moment::Newest | Moment::Revision(_) => (false, other.oldest.map_or(0, |(_, revision)| revision)),
        };
        // After a disk rollback, the old and new backup folders use the same revision numbers. Choose the branch that
        // `cluster` descends from.
        let is_abandoned = |other: &ClusterSummary| {
            let takes_over = |later: &ClusterSummary| {
                later.forked_from(other) && cluster.descends_from(later) && later.existed_at(moment)
            };
            let is_side_branch = other.fork.is_some() && !cluster.descends_from(other);
            matches!(moment, Moment::Revision(_)) && (is_side_branch || earlier().any(takes_over))
        };
        let found = earlier().filter(|other| other.existed_at(moment) && !is_abandoned(other)).max_by_key(rank);
        let begin = || earlier().chain([cluster]).filter_map(|other| Some(other.oldest?.0)).min().unwrap_or(0);
        let found = found.ok_or_else(|| BackupError::TooEarly(begin()))?;
        // Fail if the revision is ambiguous. After a disk rollback, `found` and its fork can use the same revision
        // number for different data. There is no ambiguity if `cluster` is such a fork or descends from one.
        let forks = || self.clusters.iter().filter(|later| later.forked_from(found));
        let is_decided = forks().any(|fork| fork == cluster || cluster.descends_from(fork));
        match (moment, forks().find(|fork| !is_decided && fork.existed_at(moment))) {
            (Moment::Revision(revision), Some(fork)) => Err(BackupError::Local(format!(
                "revision {revision} may be that of {} or of {}, because the disks were rolled back. Name a time, or restore one of these folders",
                self.path(found),
                self.path(fork)
            ))),
            _ => Ok(found),
        }
    }

    /// Lists the backups in the parent directory of `target`, if `target` is a single cluster's backup folder.
    pub(crate) async fn around(target: &dyn Target) -> Self {
        let Some(parent) = target.parent() else { return Self::default() };
        Self::read(&*parent).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot look for later clusters; their revisions may be reused");
            Self::default()
        })
    }

    /// Returns the highest revision in any backup in this location.
    pub(crate) fn highest_revision(&self) -> u64 {
        self.clusters.iter().map(|cluster| cluster.newest.1).max().unwrap_or(0)
    }

    /// Returns the backup path of the newest cluster that has replaced `source`. `id` is the cluster ID of `source`.
    pub(crate) fn successor_of(&self, source: &ClusterSummary, id: &str) -> Option<String> {
        let source = ClusterSummary { id: id.to_owned(), ..source.clone() };
        let is_heir = |later: &&ClusterSummary| !later.id.is_empty() && later.succeeds(&source);
        self.clusters.iter().filter(is_heir).max_by_key(|later| later.began_ms).map(|later| self.path(later))
    }

    /// Returns the path of another backup of the cluster `id`, if that backup has later writes than `source`.
    pub(crate) fn newer_backup_of(&self, source: &ClusterSummary, id: &str) -> Option<String> {
        let (time_ms, revision) = source.newest;
        let is_newer =
            |other: &&ClusterSummary| other.id == id && (other.newest.1, other.newest.0) > (revision, time_ms);
        self.clusters.iter().find(is_newer).map(|newer| self.path(newer))
    }

    /// Describes each cluster, to help an operator choose.
    pub(crate) fn describe(&self) -> String {
        let describe =
            |ClusterSummary { id, ancestors, began_ms, last_ms, newest: (_, revision), .. }: &ClusterSummary| {
                let origin = if ancestors.is_empty() {
                    String::new()
                } else {
                    format!(" (restored from {})", ancestors.join(", "))
                };
                format!(
                    "{id}{origin} ran from {} until {}, up to revision {revision}",
                    timestamp(*began_ms),
                    timestamp(*last_ms)
                )
            };
        self.clusters.iter().map(describe).collect::<Vec<_>>().join("; ")
    }
}

/// Returns the backup folder of the cluster that has replaced all others in the location, ignoring the cluster ID
/// `except`.
///
/// # Errors
///
/// Returns [`BackupError::Empty`] if there is no backup, [`BackupError::SeveralClusters`] if the choice is not clear,
/// and [`BackupError::Target`] if listing fails.
pub async fn find_cluster(target: &dyn Target, except: Option<&str>) -> Result<String, BackupError> {
    let mut location = Location::read(target).await?;
    location.clusters.retain(|cluster| Some(cluster.id.as_str()) != except);
    Ok(location.latest()?.folder())
}

/// Returns the last time at which the backup of the cluster that ran at `time_ms` is known to have had every write.
/// Times are Unix times in milliseconds.
///
/// # Errors
///
/// See [`find_cluster`].
pub async fn known_until(target: &dyn Target, time_ms: u64) -> Result<u64, BackupError> {
    let location = Location::read(target).await?;
    Ok(location.at(location.latest()?, Moment::Time(time_ms))?.last_ms)
}

/// Makes the restored cluster with the ID `heir` the owner of `record`. The previous backup folder becomes an ancestor.
pub(crate) fn hand_on(record: &mut BackupRecord, heir: &str) {
    if record.cluster_id != heir && !record.ancestors.iter().any(|id| id == heir) {
        begin_line(record, "", 0);
        heir.clone_into(&mut record.cluster_id);
    }
}

/// Returns this cluster's `BackupRecord`. A restored cluster inherits the record of the cluster it was restored from.
pub(crate) fn own_record(node: &Node, cluster_id: &str) -> BackupRecord {
    let mut record = node.store().access().rules().backup().cloned().unwrap_or_default();
    if record.cluster_id != cluster_id {
        let origin = node.data_dir().identity().origin.map(|origin| origin.source_cluster_id);
        // After a restore from a snapshot in etcd's format, there is no `BackupRecord`. Look up the source cluster in
        // the store's list of restores instead.
        let gaps = if record.cluster_id.is_empty() { node.store().timeline().gaps } else { Vec::new() };
        let sources = gaps.into_iter().map(|gap| gap.source_cluster_id).chain(origin);
        if let Some(source) = sources.rev().find(|id| is_cluster_id(id)) {
            hand_on(&mut record, &source);
        }
        hand_on(&mut record, cluster_id);
    }
    record
}

/// Switches `record` to a new backup folder, whose name is `line`. The previous folder becomes an ancestor.
pub(crate) fn begin_line(record: &mut BackupRecord, line: &str, shared_revision: u64) {
    let parent = line_of(record).to_owned();
    record.ancestors.splice(..0, Some(parent).filter(|id| is_cluster_id(id)));
    record.ancestors.truncate(ANCESTORS_MAX);
    (record.line, record.shared_revision) = (line.to_owned(), shared_revision);
}

/// Returns whether the cluster moved to its current backup folder without losing writes. That happens if a copy of a
/// running cluster is started: the copy closes the backup folder that both use, so the original needs a new one.
pub(crate) fn moved_without_loss(record: &BackupRecord) -> bool {
    !record.line.is_empty() && record.forks.last().is_some_and(|gap| gap.after_ms == gap.until_ms)
}

/// Returns the name of the current backup folder according to `record`.
pub(crate) fn line_of(record: &BackupRecord) -> &str {
    if record.line.is_empty() { &record.cluster_id } else { &record.line }
}

/// Returns the name of the cluster's current backup folder, or `None` if `node` has not joined a cluster.
pub(crate) fn own_line(node: &Node) -> Option<String> {
    let (cluster_id, access) = (node.data_dir().identity().cluster_id?, node.store().access());
    let record = access.rules().backup().filter(|record| record.cluster_id == cluster_id);
    Some(record.map_or(cluster_id, |record| line_of(record).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster that ran from `began_ms` to `last_ms`. Its revisions count up from `1000 * began_ms`.
    fn cluster(id: &str, ancestors: &[&str], began_ms: u64, last_ms: u64) -> ClusterSummary {
        ClusterSummary {
            fork: None,
            id: id.into(),
            ancestors: ancestors.iter().map(|id| (*id).to_owned()).collect(),
            began_ms,
            origin_ms: began_ms,
            oldest: Some((began_ms, 1000 * began_ms)),
            last_ms,
            newest: (last_ms, 1000 * began_ms + 9),
            notes_life: true,
        }
    }

    fn latest(clusters: Vec<ClusterSummary>) -> Option<String> {
        Location { clusters, ..Location::default() }.latest().ok().map(|cluster| cluster.id.clone())
    }

    #[test]
    fn only_a_successor_replaces_a_cluster() {
        let prod = || cluster("prod", &[], 10, 20);
        assert_eq!(latest(vec![prod(), cluster("next", &["prod"], 30, 40)]).as_deref(), Some("next"));
        assert_eq!(latest(vec![prod(), cluster("staging", &[], 30, 40)]), None, "unrelated, although later");
        assert_eq!(latest(vec![prod(), cluster("copy", &["prod"], 15, 40)]), None, "prod went on after the copy began");
        let twice = vec![prod(), cluster("wrong", &["prod"], 30, 40), cluster("right", &["prod"], 50, 60)];
        assert_eq!(latest(twice).as_deref(), Some("right"));
        let lost = ClusterSummary { oldest: None, ..cluster("next", &["prod"], 30, 40) };
        assert_eq!(latest(vec![prod(), lost]), None, "prod lacks the writes of its successor");
    }

    #[test]
    fn a_lost_cluster_whose_clock_was_a_little_ahead_is_still_replaced() {
        let next = |origin_ms| ClusterSummary { origin_ms, ..cluster("next", &["prod"], 30, 40) };
        assert_eq!(latest(vec![cluster("prod", &[], 10, 20_000), next(20_000)]).as_deref(), Some("next"));
        assert_eq!(latest(vec![cluster("prod", &[], 10, 20_001), next(20_000)]), None, "prod went on");
        assert_eq!(latest(vec![cluster("prod", &[], 10, 900_000), next(999_000)]), None, "the note was written again");
    }

    #[test]
    fn a_restore_by_the_previous_release_is_recognized_by_its_revision() {
        let old = || ClusterSummary { notes_life: false, ..cluster("old", &[], 10, 20) };
        let restored = ClusterSummary { oldest: Some((30, RESTORED_REVISION_MIN + 5)), ..cluster("next", &[], 30, 40) };
        assert_eq!(latest(vec![old(), restored]).as_deref(), Some("next"));
        assert_eq!(latest(vec![old(), cluster("staging", &[], 30, 40)]), None);
    }

    #[test]
    fn an_earlier_moment_is_found_in_the_cluster_that_ran_then() {
        let clusters = vec![
            cluster("a", &[], 10, 29),
            cluster("copy", &["a"], 20, 25),
            cluster("b", &["a"], 30, 40),
            cluster("c", &["a"], 50, 60),
            cluster("other", &[], 1, 99),
        ];
        let location = Location { clusters, ..Location::default() };
        let at = |moment| location.at(&location.clusters[3], moment).ok().map(|cluster| cluster.id.as_str());
        assert_eq!([5, 22, 35, 55].map(|time| at(Moment::Time(time))), [None, Some("a"), Some("b"), Some("c")]);
        assert_eq!(at(Moment::Revision(30_004)), Some("b"));
        let repaired = ClusterSummary { oldest: Some((58, 58_000)), ..location.clusters[3].clone() };
        let found = location.at(&repaired, Moment::Time(55)).expect("a cluster");
        assert_eq!(found.id, "c", "c was running, so its predecessor must not stand in for its lost snapshot");
        assert_eq!(location.successor_of(&location.clusters[0], "a").as_deref(), Some("/c"));
        assert!(location.clusters[2].check_reaches(Moment::Time(40 + millis(ALIVE_INTERVAL)), SILENCE_MAX).is_ok());
        assert!(location.clusters[2].check_reaches(Moment::Time(millis(2 * SILENCE_MAX)), SILENCE_MAX).is_err());
    }
}
