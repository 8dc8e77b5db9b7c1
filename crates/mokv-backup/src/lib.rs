//! Continuous backup with point-in-time restore. The leader uploads applied log entries to a directory or bucket within
//! seconds, and occasionally uploads a snapshot. See `format/names.rs` for the layout.
//!
//! Applied entries never change, so duplicate or overlapping uploads are harmless, even from two leaders. Objects are
//! therefore never locked or modified. Client writes never wait for the backup.
//!
//! To read a backup, open it as a [`Place`](place::Place), and call [`find_cluster`] and [`read_catalog`]. To restore
//! it, call `offline::restore_moment`. To write one, set `backup-to` in a node's configuration.
//!
//! | module | purpose |
//! |---|---|
//! | `format/` | the names and the encoding of objects, and the [`catalog`] of what they can restore |
//! | [`target`] | directories and buckets, their listings, and encryption |
//! | `restore/` | point-in-time and automatic restores, test restores, and reads of past values |
//! | `upload/` | the leader's checks, repairs and uploads, and the expiry of old objects |
//! | `health`, `status` | the one verdict on the backup's health, and how each node gets it |
//! | `purge_wait` | lowering the floor after a start |

mod format;
mod health;
pub mod offline;
mod purge_wait;
mod restore;
mod status;
pub mod target;
mod upload;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::backoff::Backoff;
use mokv_base::types::units::{millis, timestamp};
use mokv_node::Node;
pub use mokv_node::backup_link::Moment;
use mokv_proto::inspect::GetBackupResponse;
use tokio::sync::{Mutex, Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

pub use self::format::catalog;
pub use self::format::catalog::{Catalog, End, Span};
#[doc(hidden)]
pub use self::format::names;
#[doc(hidden)]
#[cfg(fuzzing)]
pub use self::format::object::fuzz_object;
pub(crate) use self::restore::later_purges::RecordedPurges;
use self::restore::lineage::{Location, SILENCE_MAX, own_line};
pub use self::restore::lineage::{find_cluster, known_until};
use self::restore::load::{Restored, Room};
pub use self::restore::{load, revive};
pub use self::target::listing::read_catalog;
pub use self::target::marker::init;
pub use self::target::place;
use self::target::{Target, TargetError};

/// Number of requests that may wait for the leader's backup task.
const REQUESTS_MAX: usize = 64;

/// Shortest and longest pause before failed work is repeated.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Interval of the work that looks after the whole location: the expiry of old objects, the search for other clusters'
/// purges, and the rehearsal of a restore.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// Timeout for the leader to check the backup and to upload all changes.
const STORED_WITHIN: Duration = Duration::from_secs(30);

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
    #[error("{object} {}{}", damage(.problem), instead(*.revision))]
    Damaged {
        /// Path of the corrupt object.
        object: String,
        /// Description of the corruption.
        problem: String,
        /// Last revision before the corrupt object, or 0 if it is unknown.
        revision: u64,
    },
    /// The directory or bucket does not contain a complete snapshot.
    #[error("{0} has no backup. The first backup is written a few seconds after a node starts with --backup-to")]
    Empty(String),
    /// The location holds backups of several clusters, and none has replaced the others. The user must choose one.
    #[error("{target} has backups of several independent clusters: specify one of {} (in the order in which they began)", .clusters.join(", "))]
    SeveralClusters {
        /// Path or URL of the backup location.
        target: String,
        /// Full path or URL of each cluster's backup.
        clusters: Vec<String>,
    },
    /// The requested point is before the oldest snapshot. Contains that snapshot's Unix time in milliseconds.
    #[error("the requested point is before the start of the backup ({})", timestamp(*.0))]
    TooEarly(u64),
    /// The requested point is after the end of the backup.
    #[error("the requested point is after the end of the backup ({}, revision {revision}){}", timestamp(*.time_ms), instead(*.revision))]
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
    /// A cluster's folder has log objects or notes, but no complete snapshot. Contains the folder's path or URL.
    #[error("{0} has lost all its snapshots and cannot be restored. Bring them back, or move the folder away")]
    NoSnapshot(String),
    /// An encryption key is configured, but the object is unencrypted and no later encrypted object authenticates it.
    #[error(
        "{0} is not encrypted although backup.key is set, so anyone could have written it. If you trust it, restore \
         with `mokv snapshot restore --allow-unencrypted` or the setting restore-unencrypted"
    )]
    Unencrypted(String),
    /// A leader's clock was set back, so the requested time refers to two different states.
    #[error(
        "a leader's clock was set back, so the requested time occurs twice in the backup. Use --revision {earlier} for \
         the earlier moment, or --revision {later} for the later one"
    )]
    TimeOccursTwice {
        /// The revision when the clock first showed that time.
        earlier: u64,
        /// The revision when the clock last showed that time.
        later: u64,
    },
    /// The restored store would exceed the node's memory budget. Contains the free memory in bytes.
    #[error(
        "the restored data needs more than the {} MiB that this node's memory-budget has left. Raise memory-budget, or run \
         `mokv snapshot restore` on another machine", .0 >> 20
    )]
    TooLarge(u64),
    /// The backup directory lacks the marker that it had before. Contains the directory's path.
    #[error(
        "{0} is not the directory that held this cluster's backup. If it is a share, mount it on all nodes. If it was \
         emptied or replaced on purpose, confirm that with `mokv backup init {0}`"
    )]
    Unmarked(String),
    /// The leader does not find the backup healthy. Contains the reason.
    #[error("the backup is not healthy: {0}")]
    Unhealthy(String),
    /// A test restore has found damage and has asked the leader to repair it. Contains the problem.
    #[error("{0}. The leader was asked to upload a new snapshot: run `mokv backup verify` again to check it")]
    Reported(String),
}

impl From<BackupError> for Status {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::TooEarly(_)
            | BackupError::Gap(_)
            | BackupError::TooLate { .. }
            | BackupError::TimeOccursTwice { .. } => Self::out_of_range(error.to_string()),
            BackupError::Damaged { .. } | BackupError::Reported(_) => Self::data_loss(error.to_string()),
            // Use a non-retryable code, because every other node would fail in the same way.
            _ => Self::failed_precondition(error.to_string()),
        }
    }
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
    started: Instant,
    /// What this node knows as the leader. It is empty on a follower.
    ledger: watch::Sender<upload::ledger::Ledger>,
    /// What this node last heard from the leader.
    heard: watch::Sender<GetBackupResponse>,
    requests: mpsc::Sender<upload::lead::Request>,
    expiry_due: Notify,
    memo: Mutex<upload::history::Memo>,
    /// Has a problem if this node's last test restore failed.
    drills: std::sync::Mutex<Tracker>,
    /// Allows only one in-memory restore at a time, because concurrent restores could exhaust the node's memory.
    loading: Arc<Mutex<()>>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("target", &self.inner.target).finish_non_exhaustive()
    }
}

impl Backup {
    /// Raises the node's floor, and spawns the task that lowers it, uploads changes and runs test restores.
    pub fn start(node: Node, target: Arc<dyn Target>, options: BackupOptions) -> Self {
        let (requests, requested) = mpsc::channel(REQUESTS_MAX);
        let inner = Arc::new(Inner {
            node,
            target,
            options,
            started: Instant::now(),
            ledger: watch::Sender::default(),
            heard: watch::Sender::default(),
            requests,
            expiry_due: Notify::new(),
            memo: Mutex::default(),
            drills: Tracker::new(Problem::Backup).into(),
            loading: Arc::default(),
        });
        inner.node.link_backup(Arc::<Inner>::downgrade(&inner));
        let backup = Self { inner };
        backup.inner.heard.send_replace(backup.unknown("this node has just started".into()).state.unwrap_or_default());
        backup.node().floor().raise();
        backup.node().tasks().spawn(backup.clone().run(requested));
        backup
    }

    async fn run(self, requests: mpsc::Receiver<upload::lead::Request>) {
        let (lowering, leading) = (purge_wait::run(&self), upload::lead::run(&self, requests));
        tokio::join!(lowering, leading, status::follow(&self), restore::drill::run(&self));
    }

    fn node(&self) -> &Node {
        &self.inner.node
    }

    /// Returns the directory or bucket that stores the backup.
    pub fn target(&self) -> &Arc<dyn Target> {
        &self.inner.target
    }

    /// Returns the backup folder of this node's cluster, or `None` if the node has not joined a cluster.
    fn folder(&self) -> Option<String> {
        self.line().map(|line| format!("{line}/"))
    }

    fn line(&self) -> Option<String> {
        own_line(self.node())
    }

    fn now_ms(&self) -> u64 {
        millis(self.node().options().wall_clock.now())
    }

    /// Returns the memory that this node has left for a restored copy of the store.
    fn room(&self) -> Room<'_> {
        let node = self.node();
        let bytes_max = node.options().states_bytes_max.saturating_sub(node.store().stats().memory_bytes);
        Room { bytes_max, budget: node.options().memory_budget, tasks: Some(node.tasks()) }
    }
}

/// Returns the pauses between the attempts of work that keeps failing.
fn backoff() -> Backoff {
    Backoff::new(RETRY_MIN, RETRY_MAX)
}

/// Paces a check of the location. It runs once per [`UPKEEP_INTERVAL`], and sooner while it finds a problem.
struct Upkeep {
    tracker: Tracker,
    backoff: Backoff,
}

impl Upkeep {
    fn new() -> Self {
        Self { tracker: Tracker::new(Problem::Backup), backoff: backoff() }
    }

    /// Records the result of a check, and waits until the next one is due.
    async fn after(&mut self, problem: Option<String>) {
        self.tracker.set(problem.as_ref());
        if problem.is_none() {
            self.backoff = backoff();
        }
        sleep(problem.map_or(UPKEEP_INTERVAL, |_| self.backoff.pause())).await;
    }
}

/// Restores `moment` from whichever cluster in the location was running then. Also returns the highest revision that any
/// cluster there has given out, and the purges that the caller must apply.
pub(crate) async fn load_from_location(
    target: &dyn Target,
    moment: Moment,
) -> Result<(Restored, u64, RecordedPurges), BackupError> {
    let location = Location::read(target).await?;
    let cluster = location.at(location.latest()?, moment)?;
    cluster.check_reaches(moment, SILENCE_MAX)?;
    let around = Location::around(target).await;
    let purges = RecordedPurges::read(target, cluster, &location, &around).await?;
    let restored = load::load(target, &cluster.folder(), moment).await?;
    Ok((restored, location.highest_revision().max(around.highest_revision()), purges))
}

/// Returns how many revisions a restored cluster must skip so that it reuses none. The result is the distance from
/// `restored` to `highest`, plus `bump` as a margin. If `bump` is 0, nothing is skipped.
pub(crate) fn revisions_to_skip(restored: u64, highest: u64, bump: u64) -> u64 {
    if bump == 0 { 0 } else { bump.saturating_add(highest.saturating_sub(restored)) }
}

/// Formats the error for an unusable object. A decryption failure may only mean that a key is missing.
fn damage(problem: &str) -> String {
    match problem {
        target::sealed::DECRYPTION_FAILED => {
            "needs a key that is not in backup.key, or is damaged. Add the key if you have it".into()
        }
        _ => format!("is damaged ({problem})"),
    }
}

/// Tells the user how to restore `revision` instead, unless it is 0.
fn instead(revision: u64) -> String {
    if revision == 0 {
        String::new()
    } else {
        format!(". To restore the last state before that, use --revision {revision}")
    }
}
