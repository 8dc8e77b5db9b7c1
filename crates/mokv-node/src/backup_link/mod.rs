//! Connects a node to its continuous backup, which is a higher layer.

pub(crate) mod awaited_restore;
mod floor;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use itertools::Itertools;
use mokv_base::types::NodeId;
use mokv_base::types::units::millis;
use mokv_proto::inspect::{GetBackupResponse, ReadPastResponse};
use mokv_proto::internal::{BackupRequest, BackupResponse};
use mokv_proto::phrases::NEW_CLUSTER;
use mokv_raft::Leader;
use mokv_raft::peer::RpcTarget;
use mokv_store::{ChunkLimit, KeyRange, PastChunk};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

pub use self::floor::Floor;
use crate::{Freshness, Node};

/// Interval at which the backup and the restore look for a step of the node or the cluster that has no notification.
pub const POLL: Duration = Duration::from_millis(100);

/// Timeout for another member's answer about the backup or the restore, and for catching up with the leader.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a write of the backup or the restore. It does not follow `request-timeout`, which may be very short.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

const NOT_UPLOADED: &str = "the upload has not finished";

/// Returns the deadline for a write of the backup or the restore that begins now.
pub fn write_deadline() -> Instant {
    Instant::now() + WRITE_TIMEOUT
}

/// Returns the error of a call that needs a backup, on a node that has none.
pub fn no_backup() -> Status {
    Status::failed_precondition(
        "this node keeps no backup: start all nodes with --backup-to DIRECTORY or s3://BUCKET/FOLDER",
    )
}

/// A point in the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// The latest state in the backup.
    Newest,
    /// The state at this Unix time in milliseconds, according to the leader's clock.
    Time(u64),
    /// The state right after this revision.
    Revision(u64),
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newest => f.write_str("the end of the backup"),
            Self::Time(time_ms) => write!(f, "Unix time {time_ms} ms"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
        }
    }
}

/// An earlier state of the store, loaded from the backup. Other reads of the backup wait until it is dropped.
pub trait BackupCopy: Send {
    /// Reads the next chunk of `range`, without the values that have been purged since.
    fn chunk(&self, range: &KeyRange, limit: ChunkLimit) -> PastChunk;
}

/// A loaded [`BackupCopy`], and its description for the client.
pub type Opened = (ReadPastResponse, Box<dyn BackupCopy>);

/// What a node needs from its continuous backup.
pub trait BackupSource: Send + Sync {
    /// Returns the state of the backup as this node last saw it. Does no I/O.
    fn known_state(self: Arc<Self>) -> GetBackupResponse;

    /// Handles a follower's request for the backup's state.
    fn answer(self: Arc<Self>, request: BackupRequest) -> BoxFuture<'static, BackupResponse>;

    /// Sends `request` to the leader, which may be this node.
    fn ask_leader(self: Arc<Self>, request: BackupRequest) -> BoxFuture<'static, BackupResponse>;

    /// Returns whether this node was already running at the Unix time `time_ms`.
    fn was_running_at(&self, time_ms: u64) -> bool;

    /// Waits until the leader has checked the backup once, which reveals whether the disks were rolled back.
    fn await_fork_check(self: Arc<Self>) -> BoxFuture<'static, Result<(), Status>>;

    /// Loads the state at `moment`, for a client that reads `keys`.
    fn open(self: Arc<Self>, moment: Moment, keys: KeyRange) -> BoxFuture<'static, Result<Opened, Status>>;
}

/// A node's link to its continuous backup and to the restore of a new cluster. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct BackupLink {
    /// The reference is weak, because the backup holds the node.
    source: Arc<OnceLock<Weak<dyn BackupSource>>>,
    restore_reason: watch::Sender<Option<String>>,
    floor: Floor,
}

impl BackupLink {
    /// Returns why a cluster that awaits its restore rejects clients.
    pub(crate) fn restore_reason(&self) -> String {
        self.restore_reason.borrow().clone().unwrap_or_else(|| {
            format!("{NEW_CLUSTER} has not finished restoring its backup, and this node has no restore-from setting")
        })
    }
}

impl Node {
    /// Registers the node's continuous backup. Only the first call has an effect.
    pub fn link_backup(&self, source: Weak<dyn BackupSource>) {
        self.inner.backup.source.get_or_init(|| source);
    }

    /// Returns the node's continuous backup, if it keeps one.
    pub(crate) fn backup(&self) -> Option<Arc<dyn BackupSource>> {
        self.inner.backup.source.get()?.upgrade()
    }

    /// Returns the floor, below which clients may not read yet.
    pub fn floor(&self) -> &Floor {
        &self.inner.backup.floor
    }

    /// Returns whether this node has a backup, and has verified that it has applied every purge recorded in that
    /// backup. A purge erases a key's old values.
    pub fn has_checked_purges(&self) -> bool {
        self.backup().is_some() && !self.floor().is_unchecked()
    }

    /// Returns the IDs of the clusters that this cluster was restored from.
    pub fn restored_from(&self) -> Vec<String> {
        let sources = self.store().timeline().gaps.into_iter().map(|gap| gap.source_cluster_id);
        // Also include the ancestor clusters listed in the store's record of its backup, because earlier releases
        // recorded restores only there.
        let ancestors = self.store().access().rules().backup().map(|record| record.ancestors.clone());
        let is_id = |id: &String| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        sources.chain(ancestors.unwrap_or_default()).filter(is_id).sorted().dedup().collect()
    }

    /// Sets the reason that clients and `/readyz` are given while the cluster awaits its restore.
    pub fn explain_restore(&self, reason: String) {
        self.inner.backup.restore_reason.send_replace(Some(reason));
    }

    /// Returns the last known state of the backup, or `None` if this node keeps no backup.
    pub(crate) fn backup_state(&self) -> Option<GetBackupResponse> {
        Some(self.backup()?.known_state())
    }

    /// Uploads the latest writes to the backup, if the cluster has one, so that the backup learns that a key's old
    /// values were purged. The error says why the backup may still reveal those values.
    pub async fn upload_purge(&self, timeout: Duration) -> Result<(), String> {
        let (access, cluster_id) = (self.store().access(), self.data_dir().identity().cluster_id);
        let has_backup = access.rules().backup().is_some_and(|record| Some(&record.cluster_id) == cluster_id.as_ref());
        if !has_backup && self.backup().is_none() {
            return Ok(());
        }
        self.upload_writes(Instant::now() + timeout).await
    }

    /// Asks the leader to upload all acknowledged writes. Returns an error message if that is not done by `deadline`.
    async fn upload_writes(&self, deadline: Instant) -> Result<(), String> {
        self.state_barrier(Freshness::LINEARIZABLE, deadline).await.map_err(|error| error.to_string())?;
        let wanted = self.store().stats().applied.map_or(0, |applied| applied.index);
        let check_within_ms = millis(deadline.saturating_duration_since(Instant::now())).max(1);
        let request = BackupRequest { check_within_ms, upload: true, damaged: Vec::new() };
        let answer = match (self.backup(), self.raft().leader()) {
            (Some(source), _) => source.ask_leader(request).await,
            (None, Leader::Other(node_id, leader)) => {
                let answer =
                    self.ask_about_backup(node_id, leader.rpc_addr, request, deadline).await.ok_or(NOT_UPLOADED)?;
                answer.map_err(|status| format!("the leader {} cannot upload it: {}", leader.name, status.message()))?
            }
            (None, _) => {
                return Err(
                    "this node has no backup-to setting. Ignore this if the backup was turned off and deleted".into()
                );
            }
        };
        let problem = answer.state.map(|state| state.problem).filter(|problem| !problem.is_empty());
        (answer.index >= wanted).then_some(()).ok_or_else(|| problem.unwrap_or_else(|| NOT_UPLOADED.into()))
    }

    /// Asks the member `node_id` about the backup. Returns `None` if it has not answered by `deadline`.
    pub async fn ask_about_backup(
        &self,
        node_id: NodeId,
        rpc_addr: String,
        request: BackupRequest,
        deadline: Instant,
    ) -> Option<Result<BackupResponse, Status>> {
        timeout_at(deadline, self.peer(&RpcTarget { node_id: Some(node_id), rpc_addr }).backup(request)).await.ok()
    }

    /// Answers another node's question about the backup.
    pub(crate) async fn answer_about_backup(&self, request: BackupRequest) -> Result<BackupResponse, Status> {
        match self.backup() {
            Some(source) => {
                let answer = source.answer(request).await;
                Ok(BackupResponse { withheld_before: Some(self.floor().unchecked_before()), ..answer })
            }
            None => Err(Status::failed_precondition("it has no backup-to setting: set backup-to on all nodes")),
        }
    }
}
