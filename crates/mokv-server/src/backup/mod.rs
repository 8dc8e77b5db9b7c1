//! Continuous backup with point-in-time restore. The leader uploads applied log entries to a directory or bucket within
//! seconds, and occasionally uploads a snapshot. See `names.rs` for the layout.
//!
//! Applied entries never change, so duplicate or overlapping uploads are harmless, even from two leaders. Objects are
//! therefore never locked or modified. Client writes never wait for the backup.
//!
//! To read a backup, open it as a [`Place`](place::Place), and call [`find_cluster`] and [`read_catalog`]. To restore
//! it, call `offline::restore_moment`. To write one, set `backup-to` in a node's configuration.
//!
//! | module | purpose |
//! |---|---|
//! | `names`, `object` | object names and encoding |
//! | [`catalog`] | restore planning and retention |
//! | [`target`], [`place`], `bucket`, `sealed` | storage backends and encryption |
//! | `ship` | uploads by the leader |
//! | `load` | point-in-time restore |
//! | `drill` | daily test restore on a follower |
//! | `past` | historical reads of a key range |
//! | `revive` | automatic restore into a new cluster |

mod bucket;
pub mod catalog;
mod drill;
#[doc(hidden)]
pub mod load;
#[doc(hidden)]
pub mod names;
mod object;
mod past;
pub mod place;
#[doc(hidden)]
pub mod revive;
mod sealed;
mod ship;
pub mod target;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use chrono::DateTime;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::catalog::{Catalog, End, Moment, Span};
use self::names::{LogName, PartName, ProofName};
#[doc(hidden)]
pub use self::past::Past;
use self::target::{Target, TargetError};
use crate::node::Node;

/// Settings for the continuous backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupOptions {
    /// Interval at which the leader uploads new log entries.
    pub interval: Duration,
    /// Retention period. Any point in time within this period can be restored.
    pub keep: Duration,
}

/// An error while reading or writing a backup. Previously stored objects are not affected.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to the backup directory or bucket failed.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// A backup object is corrupt.
    #[error(
        "{object} is damaged ({problem}). Restore to a point before revision {revision} or after the next snapshot"
    )]
    Damaged {
        /// Path of the corrupt object.
        object: String,
        /// Description of the corruption.
        problem: String,
        /// Last revision restored before the corruption was detected.
        revision: u64,
    },
    /// The directory or bucket does not contain a complete snapshot.
    #[error("{0} has no backup. The first backup is written a few seconds after a node starts with --backup-to")]
    Empty(String),
    /// The location holds backups of several clusters that ran at the same time, so the user must choose one.
    #[error("{target} has backups of several clusters that ran at the same time: specify one of {}", .clusters.join(", "))]
    SeveralClusters {
        /// Path or URL of the backup location.
        target: String,
        /// Full path or URL of each cluster's backup.
        clusters: Vec<String>,
    },
    /// The requested point is before the oldest snapshot. Contains that snapshot's Unix time in milliseconds.
    #[error("the requested point is before the start of the backup ({})", written(*.0))]
    TooEarly(u64),
    /// The requested point is after the end of the backup.
    #[error("the requested point is after the end of the backup ({}, revision {revision})", written(*.time_ms))]
    TooLate {
        /// Last revision in the backup.
        revision: u64,
        /// Unix time in milliseconds of the last write in the backup.
        time_ms: u64,
    },
    /// The requested point falls into a gap in the backed-up log. Contains the last revision before the gap.
    #[error(
        "the backup has a gap after revision {0}, and the requested point is beyond it. To restore the last state before the gap, use --revision {0}"
    )]
    Gap(u64),
    /// This node's own log or snapshot could not be read for upload.
    #[error("{0}")]
    Local(String),
}

/// Backup progress, as seen by this node.
#[derive(Debug, Clone, Copy)]
struct Progress {
    /// When the backup started to lag behind the store. `None` if the backup is up to date or this node is not the
    /// leader.
    behind_since: Option<Instant>,
    /// Unix time in milliseconds of the last successful test restore. Initially set to this node's start time.
    proven_ms: u64,
}

/// A node's handle to the cluster's continuous backup. Cheap to clone.
#[derive(Clone)]
#[doc(hidden)]
pub struct Backup {
    inner: Arc<Inner>,
}

struct Inner {
    node: Node,
    target: Arc<dyn Target>,
    options: BackupOptions,
    progress: watch::Sender<Progress>,
    /// Error message from the last upload attempt, or `None` if it succeeded.
    problem: watch::Sender<Option<String>>,
    /// Allows only one in-memory restore at a time, because concurrent restores could exhaust the node's memory.
    loading: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("target", &self.inner.target).finish_non_exhaustive()
    }
}

/// Status of the backup, as shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct Report {
    /// Path or URL of the backup.
    pub target: String,
    /// Time ranges that can be restored, oldest first.
    pub spans: Vec<Span>,
    /// The most recent successful test restore.
    pub proof: Option<ProofName>,
    /// Error message from the last upload attempt, if it failed. Set only on the leader.
    pub problem: Option<String>,
}

impl Backup {
    /// Spawns the background tasks that upload changes and run test restores.
    pub fn start(node: Node, target: Arc<dyn Target>, options: BackupOptions) -> Self {
        let proven_ms = crate::types::units::millis(node.options().wall_clock.now());
        let inner = Inner {
            node,
            target,
            options,
            progress: watch::Sender::new(Progress { behind_since: None, proven_ms }),
            problem: watch::Sender::new(None),
            loading: tokio::sync::Mutex::default(),
        };
        let backup = Self { inner: Arc::new(inner) };
        backup.node().tasks().spawn(ship::run(backup.clone()));
        backup.node().tasks().spawn(drill::run(backup.clone()));
        backup
    }

    fn node(&self) -> &Node {
        &self.inner.node
    }

    /// Returns the directory or bucket that stores the backup.
    pub fn target(&self) -> &Arc<dyn Target> {
        &self.inner.target
    }

    /// Returns how long writes have been waiting to be uploaded, and the time since the last successful test restore.
    pub fn ages(&self) -> (Duration, Duration) {
        let Progress { behind_since, proven_ms } = *self.inner.progress.borrow();
        let now = self.node().options().wall_clock.now();
        (
            behind_since.map_or(Duration::ZERO, |since| since.elapsed()),
            now.saturating_sub(Duration::from_millis(proven_ms)),
        )
    }

    /// Checks access to the backup location by writing, reading, listing and deleting a test object.
    ///
    /// # Errors
    ///
    /// Returns [`BackupError::Target`] for the first operation that fails.
    pub async fn check_rights(&self) -> Result<(), BackupError> {
        const NAME: &str = "check/rights";
        let target = &self.inner.target;
        target.put(NAME, bytes::Bytes::from_static(b"mokv")).await?;
        target.get(NAME).await?;
        target.list("check", "").await?;
        Ok(target.delete(NAME).await?)
    }

    /// Returns the status of the backup, including the time ranges that can be restored.
    ///
    /// # Errors
    ///
    /// Returns [`BackupError::Target`] if the objects cannot be listed.
    pub async fn report(&self) -> Result<Report, BackupError> {
        let catalog = match self.folder() {
            Some(folder) => read_catalog(&*self.inner.target, &folder).await?,
            None => Catalog::default(),
        };
        Ok(Report {
            target: self.inner.target.name(),
            spans: catalog.spans(),
            proof: catalog.proof(),
            problem: self.inner.problem.borrow().clone(),
        })
    }

    /// Returns the backup folder of this node's cluster, or `None` if the node has not joined a cluster.
    fn folder(&self) -> Option<String> {
        self.node().data_dir().identity().cluster_id.map(|cluster_id| format!("{cluster_id}/"))
    }
}

/// Lists all objects in a cluster's backup folder and builds a catalog of them.
///
/// # Errors
///
/// Returns [`BackupError::Target`] if the objects cannot be listed.
pub async fn read_catalog(target: &dyn Target, folder: &str) -> Result<Catalog, BackupError> {
    let logs = target.list(&format!("{folder}log"), "").await?;
    let parts = target.list(&format!("{folder}base"), "").await?;
    let proofs = target.list(&format!("{folder}proof"), "").await?;
    Ok(Catalog::new(&logs, &parts, &proofs))
}

/// Lists the backup's snapshots and the log objects that follow the newest snapshot. This is much faster than a full
/// listing, which can include hundreds of thousands of older log objects.
async fn read_newest(target: &dyn Target, folder: &str) -> Result<Catalog, BackupError> {
    let parts = target.list(&format!("{folder}base"), "").await?;
    let Some(base) = Catalog::new(&[], &parts, &[]).newest_base() else { return Ok(Catalog::default()) };
    let logs = target.list(&format!("{folder}log"), &format!("{:020}", base.index)).await?;
    Ok(Catalog::new(&logs, &parts, &[]))
}

/// Returns the backup folder of the cluster that wrote most recently, ignoring the cluster ID `except`.
///
/// A location can hold several folders, because a restored cluster gets a new ID.
///
/// # Errors
///
/// Returns [`BackupError::Empty`] if there is no backup, [`BackupError::SeveralClusters`] if the two latest backups
/// overlap in time, and [`BackupError::Target`] if listing fails.
pub async fn find_cluster(target: &dyn Target, except: Option<&str>) -> Result<String, BackupError> {
    let folders = target.folders().await?;
    if folders.iter().any(|folder| folder == "base") {
        return Ok(String::new());
    }
    let is_cluster = |folder: &&String| {
        folder.len() == 32 && folder.bytes().all(|byte| byte.is_ascii_hexdigit()) && Some(folder.as_str()) != except
    };
    let mut found = Vec::new();
    for cluster in folders.iter().filter(is_cluster) {
        let spans = read_catalog(target, &format!("{cluster}/")).await?.spans();
        if let (Some(first), Some(last)) = (spans.first(), spans.last()) {
            found.push((last.until.time_ms, first.from_ms, cluster));
        }
    }
    found.sort();
    match &found[..] {
        [] => Err(BackupError::Empty(target.name())),
        [.., (until, ..), (_, from, _)] if until > from => {
            let name = target.name();
            let path = |cluster: &String| format!("{}/{cluster}", name.trim_end_matches('/'));
            Err(BackupError::SeveralClusters {
                clusters: found.iter().map(|(.., cluster)| path(cluster)).collect(),
                target: name,
            })
        }
        [.., (.., cluster)] => Ok(format!("{cluster}/")),
    }
}

/// Formats a Unix time in milliseconds for error messages. Uses UTC, because the user's time zone is unknown.
fn written(time_ms: u64) -> String {
    let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    time.format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

fn log_path(folder: &str, name: &LogName) -> String {
    format!("{folder}log/{name}")
}

fn part_path(folder: &str, name: &PartName) -> String {
    format!("{folder}base/{name}")
}

fn proof_path(folder: &str, name: &ProofName) -> String {
    format!("{folder}proof/{name}")
}
