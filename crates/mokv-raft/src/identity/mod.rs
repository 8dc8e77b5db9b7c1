//! A node's data directory and the identity stored in it.
//!
//! A node is identified by its data directory, not by its name or address. An empty directory gets a new node ID, so a
//! node that has lost its data can never vote under its old ID. See [`file`] for the format.
//!
//! A node that leaves its cluster, or learns that it was removed, writes a marker file named `left`. The presence of
//! this file prevents the node from starting again with stale data. The data is kept for the operator.
//!
//! ```text
//! # mökv: this node has left its cluster and does not start again. See docs/cluster.md
//! node-id = 5577006791947779410
//! cluster-id = 0f2c9a4be67d4c5e9a3b1d2c4e5f6071
//! ```
//!
//! On Kubernetes, the marker also contains `pod-uid`. [`rejoin`] resets such a directory for use by a new node.

pub mod etcd_data;
mod file;
pub mod hostname;
pub mod incarnation;
pub mod promise;
pub mod rejoin;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_base::environment::disk::guarded::LockedDir;
use mokv_base::environment::disk::{self, Disk, Lock, OpenMode};
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::{IncarnationHistory, NodeId};
use rand::Rng;
use tokio::sync::watch;
use tokio::time::Instant;

use file::{DecodeError, encode};
pub use file::{Identity, Origin};

/// Name of the identity file in the data directory.
pub const FILE: &str = "identity";
/// Name of the marker file that a node writes when it leaves its cluster.
pub const LEFT: &str = "left";
const LEFT_HEADER: &str = "# mökv: this node has left its cluster and does not start again. See docs/cluster.md";
/// Prefix of the line that holds the pod UID in the `left` marker file.
const POD_UID: &str = "pod-uid = ";
const LOCK: &str = "LOCK";
/// Name of the marker file that is present while a restore runs, and after one has failed.
const RESTORING: &str = "restoring";
/// Interval between attempts to lock a data directory that another process is using.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
/// Directory that `mkfs` creates on a new file system. It is ignored when checking that a data directory is empty.
const LOST_AND_FOUND: &str = "lost+found";

/// An error while opening a data directory or updating its identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process has locked the data directory.
    #[error("{} is in use by another process: stop that process or use a different data directory", .0.display())]
    InUse(PathBuf),
    /// A disk operation failed.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The identity file is corrupt or was edited outside mökv.
    #[error(
        "{} is damaged ({problem}): if the rest of the cluster is up, move the data directory away and let this node \
         join as a new member",
        .path.display()
    )]
    Damaged {
        /// Path of the identity file.
        path: PathBuf,
        /// Description of the corruption.
        problem: String,
    },
    /// The identity file was written by a newer release, in an unsupported format.
    #[error("{} was written by a newer mökv (format version {version}): upgrade mökv to use it", .path.display())]
    NewerVersion {
        /// Path of the identity file.
        path: PathBuf,
        /// Format version found in the file.
        version: u32,
    },
    /// The directory to restore into is not empty.
    #[error(
        "{} is not empty: specify an empty or nonexistent directory. If it was left by an interrupted restore, remove \
         it first",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The directory does not contain an identity file.
    #[error("{} is not the data directory of a node: it has no identity file", .0.display())]
    NoNode(PathBuf),
    /// The directory contains a log but no identity file.
    #[error(
        "{} has a log but no identity file. It was only partly copied, or the file was deleted. Move the directory \
         away and let this node join as a new member",
        .0.display()
    )]
    Missing(PathBuf),
    /// The node once had a Raft log, but all log files are missing.
    #[error(
        "the log in {} is missing, so this node would lose acknowledged writes. Put it back, or move the data directory \
         away and let this node join as a new member. If no other member has the data, `mokv snapshot restore` can \
         restore a backup, or this node's newest snapshot without the writes after it",
        .0.display()
    )]
    NoLog(PathBuf),
    /// A restore into the directory failed or was interrupted.
    #[error(
        "a restore into {} did not finish, so this node would start without its keys. Run `mokv snapshot restore` \
         again, or remove the directory to start empty",
        .0.display()
    )]
    Unrestored(PathBuf),
    /// A new node's directory overlaps with etcd's data directory. Contains the path of etcd's directory.
    #[error(
        "{} holds etcd's data, which mökv cannot read, so this node would start without its keys. {}",
        .0.display(),
        etcd_data::HOW_TO_MOVE
    )]
    EtcdData(PathBuf),
    /// The member being restored is not listed in `--initial-cluster`.
    #[error("--initial-cluster has no member named {0}: set --name to this member's name")]
    NotListed(String),
    /// The directory holds both mökv data and etcd data.
    #[error(
        "{0} holds both mökv's data and etcd's, and either may have the latest writes. To keep mökv's, move {0}/member \
         away. To keep etcd's, move everything else away. {how}",
        how = etcd_data::HOW_TO_MOVE
    )]
    BothKinds(PathBuf),
    /// The data directory is empty, but its parent or a subdirectory holds restored data.
    #[error(
        "a snapshot was restored into {restored}, but this node's data directory is {empty}, so it would start without \
         the keys. Start it with --data-dir {restored}, or move that directory away and restore into {empty}"
    )]
    RestoredNearby {
        /// The directory with the restored data.
        restored: PathBuf,
        /// The node's own directory.
        empty: PathBuf,
    },
    /// A node that is named after its host would start empty beside the data of another node.
    #[error(
        "{other} holds a node's data, but the hostname is {hostname}, so this node would start without those keys. If the \
         hostname has changed, start it with --data-dir {other}. To start a new node, add --node-name {hostname}"
    )]
    OtherHostname {
        /// The other node's directory.
        other: PathBuf,
        /// The current hostname.
        hostname: String,
    },
    /// An earlier identity update was written to disk, but was interrupted before it took effect in the running node.
    #[error("an earlier update of this node's identity was interrupted: restart the node to complete it")]
    HalfChanged,
    /// Raft rejected the initial membership of a new cluster.
    #[error("Raft rejected the cluster's initial membership: {0}")]
    NotFounded(String),
    /// The node has already promised to join a different cluster that is still forming.
    #[error("this node is forming cluster {promised} and cannot join {theirs} unless that attempt is abandoned")]
    Promised {
        /// ID of the cluster that the node promised to join.
        promised: String,
        /// ID of the cluster that tried to add the node.
        theirs: String,
    },
    /// The node has left its cluster, or was removed from it.
    #[error(
        "the node in {} has left its cluster or was removed. To join as a new node, move that directory away or use a \
         different one",
        .0.display()
    )]
    Left(PathBuf),
    /// Other nodes previously detected that this data directory is a stale copy.
    #[error("{} was marked unusable during an earlier run: {reason}", .path.display())]
    Refused {
        /// Path of the identity file.
        path: PathBuf,
        /// Explains why the directory was rejected and how to recover.
        reason: String,
    },
    /// The node already belongs to a different cluster.
    #[error("this node belongs to cluster {ours}, not {theirs}")]
    OtherCluster {
        /// ID of the cluster that the node belongs to.
        ours: String,
        /// ID of the cluster that tried to add the node.
        theirs: String,
    },
}

/// An open data directory. Cheap to clone.
#[derive(Clone)]
pub struct DataDir {
    inner: Arc<Inner>,
}

struct Inner {
    tasks: Tasks,
    path: PathBuf,
    identity: watch::Sender<Identity>,
    cluster_id: watch::Sender<Option<String>>,
    /// Serializes updates to the identity file.
    ///
    /// The flag is `true` from the time an update is written to disk until it takes effect in the running node. If the
    /// update is interrupted in between, all further updates fail until the node restarts.
    changing: tokio::sync::Mutex<bool>,
    /// The directory's file lock. Released by [`DataDir::close`].
    lock: LockedDir,
}

impl DataDir {
    /// Waits until no other process holds the directory's lock, or until `limit` has elapsed.
    pub async fn released(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path, limit: Duration) {
        let began = Instant::now();
        let mut is_told = false;
        while began.elapsed() < limit {
            let (disk, lock) = (disk.clone(), path.join(LOCK));
            let tried = tasks.run_disk("identity", async move { disk.lock(&lock).await.map(drop) }).await;
            if tried.err().is_none_or(|error| error.kind() != io::ErrorKind::WouldBlock) {
                return;
            }
            if !std::mem::replace(&mut is_told, true) {
                tracing::info!(dir = %path.display(), "waiting for another process to release the data directory");
            }
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
    }

    /// Opens and locks a data directory. Creates a new node identity if the directory is empty or missing.
    ///
    /// # Errors
    ///
    /// Returns an [`IdentityError`] if the directory is in use, is corrupt, or belongs to a node that may not start
    /// again.
    pub async fn open(tasks: &Tasks, disk: Arc<dyn Disk>, path: PathBuf, name: &str) -> Result<Self, IdentityError> {
        Self::open_for(Use::Start, tasks, disk, path, name).await
    }

    async fn open_for(
        what: Use,
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        path: PathBuf,
        name: &str,
    ) -> Result<Self, IdentityError> {
        let new_id = NodeId::max(1, tasks.rng().next_u64());
        let opening = open(what, disk.clone(), path.clone(), name.to_owned(), new_id);
        let opened = tasks.run_disk("identity", async move { Ok(opening.await) }).await;
        let (identity, lock) = opened.map_err(|source| IdentityError::Io { path: path.clone(), source })??;
        Ok(Self::of(tasks, disk, path, identity, lock))
    }

    /// Opens and locks an empty or missing directory as the destination of a restore.
    ///
    /// The new identity is not persisted until it is first updated, for example by [`DataDir::set_cluster_id`]. Until
    /// then, a marker file prevents a node from starting in the directory.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::NotEmpty`], [`IdentityError::InUse`] or [`IdentityError::Io`].
    pub async fn open_empty(
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        path: PathBuf,
        name: &str,
    ) -> Result<Self, IdentityError> {
        let identity = Identity::new(NodeId::max(1, tasks.rng().next_u64()), name.to_owned());
        let opening = {
            let (disk, path) = (disk.clone(), path.clone());
            async move { Ok(lock_empty(&*disk, &path).await) }
        };
        let opened = tasks.run_disk("identity", opening).await;
        let lock = opened.map_err(|source| IdentityError::Io { path: path.clone(), source })??;
        let data_dir = Self::of(tasks, disk, path, identity, lock);
        data_dir.keep_etcd_out().await;
        Ok(data_dir)
    }

    /// Removes the marker of [`DataDir::open_empty`] and releases the directory's lock.
    pub async fn close_restored(&self) {
        let (disk, marker) = (self.disk(), self.inner.path.join(RESTORING));
        // Ignore errors, because the marker has no effect once the identity is written.
        drop(self.inner.tasks.run_disk("identity", async move { disk.remove(&marker).await }).await);
        self.close().await;
    }

    /// Opens and locks the data directory of an existing node without changing the node's name. The directory may be
    /// marked unusable, so use this only to read its data.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::NoNode`] if there is no identity file, or any error from [`DataDir::open`].
    pub async fn open_existing(tasks: &Tasks, disk: Arc<dyn Disk>, path: PathBuf) -> Result<Self, IdentityError> {
        match Self::name_in(tasks, disk.clone(), &path).await? {
            Some(name) => Self::open_for(Use::Recover, tasks, disk, path, &name).await,
            None => Err(IdentityError::NoNode(path)),
        }
    }

    /// Reads the node name from a data directory. Returns `None` if there is no identity file.
    ///
    /// # Errors
    ///
    /// Fails if the identity file is unreadable, is corrupt or has a newer format.
    pub async fn name_in(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path) -> Result<Option<String>, IdentityError> {
        Ok(Self::identity_in(tasks, disk, path).await?.map(|identity| identity.name))
    }

    async fn identity_in(tasks: &Tasks, disk: Arc<dyn Disk>, path: &Path) -> Result<Option<Identity>, IdentityError> {
        let file = path.join(FILE);
        let reading = {
            let file = file.clone();
            async move { Ok(disk::read(&*disk, &file).await) }
        };
        match tasks.run_disk("identity", reading).await.and_then(|read| read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(IdentityError::Io { path: file, source }),
            Ok(bytes) => Ok(Some(decode(&file, &bytes)?)),
        }
    }

    fn of(tasks: &Tasks, disk: Arc<dyn Disk>, path: PathBuf, identity: Identity, lock: Box<dyn Lock>) -> Self {
        let cluster_id = watch::Sender::new(identity.cluster_id.clone());
        let identity = watch::Sender::new(identity);
        let (tasks, changing) = (tasks.clone(), tokio::sync::Mutex::default());
        Self {
            inner: Arc::new(Inner { tasks, path, identity, cluster_id, changing, lock: LockedDir::new(disk, lock) }),
        }
    }

    /// Returns a copy of the node's current identity.
    pub fn identity(&self) -> Identity {
        self.inner.identity.borrow().clone()
    }

    /// Returns a receiver for the cluster ID, which is `None` until the node joins a cluster.
    pub fn watch_cluster_id(&self) -> watch::Receiver<Option<String>> {
        self.inner.cluster_id.subscribe()
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns the path of the log directory.
    pub fn log_dir(&self) -> PathBuf {
        self.log_dir_of(self.identity().generation)
    }

    /// Returns the path of the snapshot directory.
    pub fn snapshot_dir(&self) -> PathBuf {
        self.snapshot_dir_of(self.identity().generation)
    }

    /// Returns the log directory for `generation`, such as `log-2`. The generation increases each time the node gets a
    /// new ID.
    pub fn log_dir_of(&self, generation: u32) -> PathBuf {
        self.inner.path.join(numbered(LOG, generation))
    }

    /// Returns the snapshot directory for `generation`, such as `snapshots-2`. The generation increases each time the
    /// node gets a new ID.
    pub fn snapshot_dir_of(&self, generation: u32) -> PathBuf {
        self.inner.path.join(numbered(SNAPSHOTS, generation))
    }

    /// Returns the next generation number whose log and snapshot directories are empty. This skips any files left
    /// behind by an interrupted recovery.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if a directory cannot be listed.
    pub async fn next_generation(&self) -> Result<u32, IdentityError> {
        let this = self.clone();
        let looking = async move {
            let mut generation = this.identity().generation + 1;
            while !is_empty(&*this.disk(), &this.log_dir_of(generation)).await?
                || !is_empty(&*this.disk(), &this.snapshot_dir_of(generation)).await?
            {
                generation += 1;
            }
            Ok(generation)
        };
        let found = self.inner.tasks.run_disk("identity", looking).await;
        found.map_err(|source| IdentityError::Io { path: self.inner.path.clone(), source })
    }

    /// Checks that the log is still there if the node has had one. Opening a missing log would create an empty one.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::NoLog`] or [`IdentityError::Io`].
    pub async fn check_log_is_kept(&self, is_log_file: fn(&str) -> bool) -> Result<(), IdentityError> {
        let identity = self.identity();
        // Skip the check on a new node, because it has no log yet. A node that has recorded a start must have a log,
        // because it opens the log first. A restore or recovery also writes the log before the identity file.
        if identity.incarnations == IncarnationHistory::default() && identity.origin.is_none() {
            return Ok(());
        }
        let (disk, dir) = (self.disk(), self.log_dir());
        match self.inner.tasks.run_disk("identity", async move { disk.list(&dir).await }).await {
            Ok(names) if names.iter().any(|name| is_log_file(name)) => Ok(()),
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(IdentityError::Io { path: self.log_dir(), source })
            }
            _ => Err(IdentityError::NoLog(self.log_dir())),
        }
    }

    /// Returns the disk for the files in this directory. It refuses all changes after [`DataDir::close`].
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.inner.lock.disk()
    }

    /// Waits for pending disk changes to finish, then releases the directory's lock.
    pub async fn close(&self) {
        self.inner.lock.release().await;
    }

    /// Persists the ID of the existing cluster that this node is joining. Does nothing if the node already has this
    /// cluster ID.
    ///
    /// # Errors
    ///
    /// Fails if the node belongs to another cluster, has promised to join another cluster, or cannot write the identity
    /// file.
    pub async fn set_cluster_id(&self, cluster_id: &str) -> Result<(), IdentityError> {
        let rule = |identity: &mut Identity| match (&identity.cluster_id, &identity.pledge.promise) {
            (Some(ours), _) if ours == cluster_id => Ok(()),
            (Some(ours), _) => Err(IdentityError::OtherCluster { ours: ours.clone(), theirs: cluster_id.to_owned() }),
            // Refuse to join, because this node has already agreed to help form a different cluster. That cluster's
            // other members may be relying on it.
            (None, Some(promise)) if promise.cluster_id != cluster_id => {
                Err(IdentityError::Promised { promised: promise.cluster_id.clone(), theirs: cluster_id.to_owned() })
            }
            (None, _) => {
                identity.cluster_id = Some(cluster_id.to_owned());
                // Drop the bootstrap proposal. The node will receive the membership from the existing cluster.
                identity.pledge.promise = None;
                identity.left_pod = None;
                Ok(())
            }
        };
        self.amend(rule).await?
    }

    /// Atomically and durably replaces the node's identity with a new one. The new node keeps the name, belongs to no
    /// cluster, and never forms a cluster on its own.
    ///
    /// The caller must first close the old node's files. The old log and snapshots stay on disk, and the old identity
    /// is saved as `identity-<generation>`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if a disk operation fails. The old identity then stays in effect.
    pub async fn start_anew(&self) -> Result<(), IdentityError> {
        self.start_anew_after(None).await
    }

    /// Like [`DataDir::start_anew`], but also records the pod in which the old node left its cluster.
    async fn start_anew_after(&self, left_pod: Option<String>) -> Result<(), IdentityError> {
        let node_id = NodeId::max(1, self.inner.tasks.rng().next_u64());
        let generation = self.next_generation().await?;
        self.succeed(Identity { generation, left_pod, ..Identity::new(node_id, self.identity().name) }).await
    }

    /// Atomically and durably replaces the node's identity with `heir`, switching to the log and snapshot directories
    /// of the new generation.
    ///
    /// The caller must first close the old node's files. The old log, snapshots and identity stay on disk.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if a write fails. The old identity then stays in effect.
    pub async fn succeed(&self, heir: Identity) -> Result<(), IdentityError> {
        let old = self.identity();
        debug_assert!(heir.generation > old.generation && heir.node_id != old.node_id, "{heir:?} after {old:?}");
        self.write(&format!("{FILE}-{}", old.generation), encode(&old)).await?;
        self.amend(|identity| *identity = heir).await
    }

    /// Updates the identity with the closure `rule`, persists the change, and returns the closure's result.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if the write fails. The change is then not visible in this process, but may appear
    /// after a restart.
    pub async fn amend<T>(&self, rule: impl FnOnce(&mut Identity) -> T) -> Result<T, IdentityError> {
        self.change(rule, |_| async { Ok(()) }.boxed()).await
    }

    /// Updates the identity with the closure `rule` and persists the change. Then runs `before_seen` before making the
    /// change visible to other tasks. Returns the result of `rule`.
    ///
    /// # Errors
    ///
    /// Fails if the write or `before_seen` fails. The change is then not visible in this process, but may appear after
    /// a restart.
    pub async fn change<T>(
        &self,
        rule: impl FnOnce(&mut Identity) -> T,
        before_seen: impl FnOnce(&Identity) -> BoxFuture<'static, Result<(), IdentityError>>,
    ) -> Result<T, IdentityError> {
        let mut is_half_done = self.inner.changing.lock().await;
        if *is_half_done {
            return Err(IdentityError::HalfChanged);
        }
        let before = self.identity();
        let mut identity = before.clone();
        let result = rule(&mut identity);
        if identity == before {
            return Ok(result);
        }
        self.write(FILE, encode(&identity)).await?;
        *is_half_done = true;
        before_seen(&identity).await?;
        *is_half_done = false;
        if identity.cluster_id != before.cluster_id {
            self.inner.cluster_id.send_replace(identity.cluster_id.clone());
        }
        self.inner.identity.send_replace(identity);
        Ok(result)
    }

    /// Increments and persists the node's incarnation. This must complete before the node contacts any peer.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if the identity file cannot be written.
    pub async fn begin_start(&self) -> Result<IncarnationHistory, IdentityError> {
        let number = self.inner.tasks.rng().next_u64();
        if mutant!(StartBeforeSync) {
            return Ok(self.identity().incarnations.next(number));
        }
        let rule = |identity: &mut Identity| {
            identity.incarnations = identity.incarnations.next(number);
            identity.incarnations.clone()
        };
        self.amend(rule).await
    }

    /// Records that this process may make promises of the length `promise` for a read lease. Returns the longest promise
    /// of the earlier processes.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if the identity file cannot be written.
    pub async fn note_promise(&self, promise: Duration) -> Result<Duration, IdentityError> {
        let earlier = self.identity().longest_promise;
        self.amend(|identity| identity.longest_promise = earlier.max(promise)).await.map(|()| earlier)
    }

    /// Permanently marks the data directory as unusable. Every later start fails with `reason`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if the identity file cannot be written.
    pub async fn refuse(&self, reason: &str) -> Result<(), IdentityError> {
        // Replace newlines, because the reason must fit on one line of the identity file.
        let rule = |identity: &mut Identity| identity.refused = Some(reason.replace('\n', " "));
        self.amend(rule).await
    }

    /// Persists a marker showing that the node has left its cluster, which prevents it from starting again. `pod_uid`
    /// identifies the current Kubernetes pod, if any.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Io`] if the marker cannot be written.
    pub async fn note_left(&self, pod_uid: Option<&str>) -> Result<(), IdentityError> {
        let Identity { node_id, cluster_id, .. } = self.identity();
        let cluster_id = cluster_id.unwrap_or_default();
        let pod = pod_uid.map(|uid| format!("{POD_UID}{uid}\n")).unwrap_or_default();
        self.write(LEFT, format!("{LEFT_HEADER}\nnode-id = {node_id}\ncluster-id = {cluster_id}\n{pod}")).await
    }

    async fn write(&self, name: &str, text: String) -> Result<(), IdentityError> {
        let (disk, path) = (self.disk(), self.inner.path.join(name));
        let writing = {
            let path = path.clone();
            async move { disk::write_atomically(&*disk, &path, text.as_bytes()).await }
        };
        let written = self.inner.tasks.run_disk("identity", writing).await;
        written.map_err(|source| IdentityError::Io { path, source })
    }
}

/// Generates a random 128-bit cluster ID, formatted as 32 hex digits.
pub fn fresh_cluster_id(tasks: &Tasks) -> String {
    let mut rng = tasks.rng();
    format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64())
}

/// Returns true if `dir` is empty or does not exist.
async fn is_empty(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    match disk.list(dir).await {
        Ok(names) => Ok(names.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Creates the directory if needed, checks that it is empty, locks it, and marks it as being restored.
async fn lock_empty(disk: &dyn Disk, path: &Path) -> Result<Box<dyn Lock>, IdentityError> {
    let failed = |source| IdentityError::Io { path: path.to_owned(), source };
    disk.create_dir(path).await.map_err(failed)?;
    // Check the contents before locking, to avoid leaving a lock file in an unrelated directory.
    for name in disk.list(path).await.map_err(failed)? {
        let is_harmless = match name.as_str() {
            LOCK | LOST_AND_FOUND | RESTORING => true,
            etcd_data::MEMBER => disk::read(disk, &path.join(&name)).await.is_ok_and(|bytes| bytes.is_empty()),
            // Allow empty log and snapshot directories, which a failed restore may have left behind.
            LOG | SNAPSHOTS => is_empty(disk, &path.join(&name)).await.map_err(failed)?,
            _ => false,
        };
        if !is_harmless {
            return Err(IdentityError::NotEmpty(path.to_owned()));
        }
    }
    let lock = match disk.lock(&path.join(LOCK)).await {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(IdentityError::InUse(path.to_owned())),
        lock => lock.map_err(failed)?,
    };
    let marker = path.join(RESTORING);
    if !exists(disk, &marker).await.map_err(failed)? {
        disk.open(&marker, OpenMode::CreateNew).await.map_err(failed)?;
        disk.sync_dir(path).await.map_err(failed)?;
    }
    Ok(lock)
}

/// Appends the number `generation` to a directory name, so that `log` becomes `log-2`. For generation 1, the name is
/// unchanged.
fn numbered(name: &str, generation: u32) -> String {
    if generation <= 1 { name.to_owned() } else { format!("{name}-{generation}") }
}

/// The purpose for which a data directory is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Use {
    /// Start a node.
    Start,
    /// Create a new cluster from the node's data.
    Recover,
    /// Reset the directory of a node that has left its cluster.
    BeginAgain,
}

fn decode(path: &Path, bytes: &[u8]) -> Result<Identity, IdentityError> {
    let path = path.to_owned();
    file::decode(bytes).map_err(|error| match error {
        DecodeError::Damaged(problem) => IdentityError::Damaged { path, problem: problem.to_owned() },
        DecodeError::NewerVersion(version) => IdentityError::NewerVersion { path, version },
    })
}

async fn exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk::read(disk, path).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

async fn open(
    what: Use,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    name: String,
    new_id: NodeId,
) -> Result<(Identity, Box<dyn Lock>), IdentityError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::Io { path, source }
    };
    disk.create_dir(&path).await.map_err(failed(&path))?;
    let lock = match disk.lock(&path.join(LOCK)).await {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(IdentityError::InUse(path)),
        lock => lock.map_err(failed(&path))?,
    };
    if disk::os::is_in_memory(&path) {
        tracing::warn!(path = %path.display(), "the data directory is on an in-memory file system; this node will lose its log and votes on reboot");
    }
    let marker = path.join(LEFT);
    if what != Use::BeginAgain && exists(&*disk, &marker).await.map_err(failed(&marker))? {
        return Err(IdentityError::Left(path));
    }
    let file = path.join(FILE);
    let identity = match disk::read(&*disk, &file).await {
        Ok(bytes) => {
            let identity = decode(&file, &bytes)?;
            if let Some(reason) = identity.refused.clone().filter(|_| what != Use::Recover) {
                return Err(IdentityError::Refused { path: file, reason });
            }
            // Sync the directory, in case the previous process was killed right after renaming the identity file. The
            // identity must be durable before peers see it.
            disk.sync_dir(&path).await.map_err(failed(&path))?;
            identity
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if exists(&*disk, &path.join(RESTORING)).await.map_err(failed(&path))? {
                return Err(IdentityError::Unrestored(path));
            }
            // A node writes its identity before its log, so a log without an identity means that the directory is
            // incomplete.
            let has_log = disk.list(&path.join(LOG)).await.is_ok_and(|names| !names.is_empty());
            if has_log {
                return Err(IdentityError::Missing(path));
            }
            Identity::new(new_id, String::new())
        }
        Err(error) => return Err(failed(&file)(error)),
    };
    if identity.name == name {
        return Ok((identity, lock));
    }
    let identity = Identity { name, ..identity };
    disk::write_atomically(&*disk, &file, encode(&identity).as_bytes()).await.map_err(failed(&file))?;
    Ok((identity, lock))
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::disk::OsDisk;
    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;

    use super::*;

    async fn open_dir(path: &Path, name: &str) -> Result<DataDir, IdentityError> {
        let tasks = Tasks::from_os().expect("seed");
        DataDir::open(&tasks, Arc::new(OsDisk), path.to_owned(), name).await
    }

    #[tokio::test]
    async fn identity_survives_restart_and_rename() {
        let dir = tempfile::TempDir::new().expect("directory");
        let path = dir.path().join("a/b");
        let first = open_dir(&path, "old").await.expect("new").identity();
        assert_eq!((first.name.as_str(), &first.cluster_id), ("old", &None));
        let renamed = open_dir(&path, "new").await.expect("again");
        assert_eq!(renamed.identity(), Identity { name: "new".into(), ..first });
        renamed.set_cluster_id("c1").await.expect("cluster");
        renamed.set_cluster_id("c1").await.expect("no change");
        assert!(matches!(renamed.set_cluster_id("c2").await, Err(IdentityError::OtherCluster { .. })));
        let known = renamed.identity();
        drop(renamed);
        assert_eq!(open_dir(&path, "new").await.expect("again").identity(), known);
        assert_eq!(known.cluster_id.as_deref(), Some("c1"));
    }

    #[tokio::test]
    async fn incarnation_and_refusal_are_persisted() {
        let dir = tempfile::TempDir::new().expect("directory");
        let first = open_dir(dir.path(), "a").await.expect("new");
        assert_eq!(first.identity().incarnations, IncarnationHistory::default());
        let one = first.begin_start().await.expect("start");
        first.close().await;
        let second = open_dir(dir.path(), "a").await.expect("again");
        assert_eq!(second.identity().incarnations, one);
        let two = second.begin_start().await.expect("start");
        assert_eq!((two.start().incarnation, two.numbers().len()), (2, 2));
        two.check_after(one.start()).expect("the next one");
        second.refuse("an old copy:\nmove it away").await.expect("note");
        second.close().await;
        match open_dir(dir.path(), "a").await {
            Err(IdentityError::Refused { reason, .. }) => assert_eq!(reason, "an old copy: move it away"),
            other => panic!("{:?}", other.map(|dir| dir.identity())),
        }
    }

    async fn open_on(disk: &SimDisk) -> Result<DataDir, IdentityError> {
        let tasks = Tasks::new(1, DiskTasks::Inline);
        DataDir::open(&tasks, Arc::new(disk.clone()), "/data".into(), "a").await
    }

    #[tokio::test]
    async fn left_marker_survives_power_loss() {
        let disk = SimDisk::default();
        let data_dir = open_on(&disk).await.expect("new");
        data_dir.note_left(None).await.expect("note");
        data_dir.close().await;
        let refused = open_on(&disk.crash(|_| false)).await.err().expect("it has left");
        assert!(matches!(refused, IdentityError::Left(_)), "{refused}");
    }

    #[tokio::test]
    async fn a_failed_restore_blocks_the_start_until_one_succeeds() {
        let (disk, tasks) = (SimDisk::default(), Tasks::new(1, DiskTasks::Inline));
        let begin = async |disk: &SimDisk| {
            DataDir::open_empty(&tasks, Arc::new(disk.clone()), "/data".into(), "a").await.expect("an empty directory")
        };
        begin(&disk).await.close().await;
        let disk = disk.crash(|_| false);
        assert!(matches!(open_on(&disk).await, Err(IdentityError::Unrestored(_))));
        let again = begin(&disk).await;
        again.set_cluster_id("c1").await.expect("an identity");
        again.close_restored().await;
        assert_eq!(open_on(&disk).await.expect("restored").identity().cluster_id.as_deref(), Some("c1"));
    }

    #[tokio::test]
    async fn directory_lock_is_exclusive() {
        let dir = tempfile::TempDir::new().expect("directory");
        let first = open_dir(dir.path(), "a").await.expect("first");
        assert!(matches!(open_dir(dir.path(), "a").await, Err(IdentityError::InUse(_))));
        first.close().await;
        open_dir(dir.path(), "a").await.expect("the lock is given back");
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods)]
    async fn a_directory_without_its_identity_is_refused() {
        let dir = tempfile::TempDir::new().expect("directory");
        drop(open_dir(dir.path(), "a").await.expect("new"));
        std::fs::create_dir(dir.path().join(LOG)).expect("log");
        std::fs::remove_file(dir.path().join(FILE)).expect("remove");
        drop(open_dir(dir.path(), "a").await.expect("an empty log says nothing"));
        std::fs::write(dir.path().join(LOG).join("1.log"), b"x").expect("segment");
        std::fs::remove_file(dir.path().join(FILE)).expect("remove");
        assert!(matches!(open_dir(dir.path(), "a").await, Err(IdentityError::Missing(_))));
    }
}
