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

mod error;
pub mod etcd_data;
mod file;
pub mod hostname;
pub mod incarnation;
mod opening;
pub mod promise;
pub mod rejoin;
mod updates;

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::disk::guarded::LockedDir;
use mokv_base::environment::runtime::Tasks;
use rand::Rng;
use tokio::sync::watch;

pub use self::error::IdentityError;
use self::opening::is_empty;
pub use file::{Identity, Origin};

/// Name of the identity file in the data directory.
pub const FILE: &str = "identity";
/// Name of the marker file that a node writes when it leaves its cluster.
pub const LEFT: &str = "left";
/// Name of the marker file that is present while a restore runs, and after one has failed.
const RESTORING: &str = "restoring";
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";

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

    /// Returns the disk for the files in this directory. It refuses all changes after [`DataDir::close`].
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.inner.lock.disk()
    }

    /// Waits for pending disk changes to finish, then releases the directory's lock.
    pub async fn close(&self) {
        self.inner.lock.release().await;
    }
}

/// Generates a random 128-bit cluster ID, formatted as 32 hex digits.
pub fn fresh_cluster_id(tasks: &Tasks) -> String {
    let mut rng = tasks.rng();
    format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64())
}

/// Appends the number `generation` to a directory name, so that `log` becomes `log-2`. For generation 1, the name is
/// unchanged.
fn numbered(name: &str, generation: u32) -> String {
    if generation <= 1 { name.to_owned() } else { format!("{name}-{generation}") }
}
