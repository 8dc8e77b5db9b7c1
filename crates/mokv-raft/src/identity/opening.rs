//! Locks and opens a data directory, and checks that it may be used.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mokv_base::environment::disk::guarded::LockedDir;
use mokv_base::environment::disk::{self, Disk, Lock, OpenMode};
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::{IncarnationHistory, NodeId};
use rand::Rng;
use tokio::sync::watch;
use tokio::time::Instant;

use super::error::IdentityError;
use super::file::{self, DecodeError, Identity, encode};
use super::{DataDir, FILE, Inner, LEFT, LOG, RESTORING, SNAPSHOTS, etcd_data};

const LOCK: &str = "LOCK";
/// Interval between attempts to lock a data directory that another process is using.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// Directory that `mkfs` creates on a new file system. It is ignored when checking that a data directory is empty.
const LOST_AND_FOUND: &str = "lost+found";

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

    pub(super) async fn open_for(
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

    pub(super) async fn identity_in(
        tasks: &Tasks,
        disk: Arc<dyn Disk>,
        path: &Path,
    ) -> Result<Option<Identity>, IdentityError> {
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
}

/// Returns true if `dir` is empty or does not exist.
pub(super) async fn is_empty(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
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

/// The purpose for which a data directory is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    /// Start a node.
    Start,
    /// Create a new cluster from the node's data.
    Recover,
    /// Reset the directory of a node that has left its cluster.
    BeginAgain,
}

pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<Identity, IdentityError> {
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

pub(super) async fn open(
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
