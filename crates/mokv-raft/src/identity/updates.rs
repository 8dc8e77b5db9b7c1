//! Changes the identity. Each change is on disk before it takes effect.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_base::environment::disk;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::{IncarnationHistory, NodeId};
use rand::Rng;

use super::error::IdentityError;
use super::file::{Identity, encode};
use super::{DataDir, FILE, LEFT};

const LEFT_HEADER: &str = "# mökv: this node has left its cluster and does not start again. See docs/cluster.md";
/// Prefix of the line that holds the pod UID in the `left` marker file.
pub(super) const POD_UID: &str = "pod-uid = ";

impl DataDir {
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
    pub(super) async fn start_anew_after(&self, left_pod: Option<String>) -> Result<(), IdentityError> {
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
        assert_ne!(heir.node_id, old.node_id, "a node that starts anew gets a new ID");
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
        assert_continues(&before, &identity);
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

    pub(super) async fn write(&self, name: &str, text: String) -> Result<(), IdentityError> {
        let (disk, path) = (self.disk(), self.inner.path.join(name));
        let writing = {
            let path = path.clone();
            async move { disk::write_atomically(&*disk, &path, text.as_bytes()).await }
        };
        let written = self.inner.tasks.run_disk("identity", writing).await;
        written.map_err(|source| IdentityError::Io { path, source })
    }
}

/// Panics unless `now` may follow `before` in the same data directory.
fn assert_continues(before: &Identity, now: &Identity) {
    if now.node_id != before.node_id {
        return assert!(now.generation > before.generation, "a new node never gets the log of an earlier one");
    }
    assert_eq!(now.generation, before.generation, "a node keeps its log");
    assert!(before.cluster_id.is_none() || now.cluster_id == before.cluster_id, "a node never changes its cluster");
    assert!(
        now.incarnations.start().incarnation >= before.incarnations.start().incarnation,
        "an incarnation never falls"
    );
    assert!(now.longest_promise >= before.longest_promise, "a restart waits for every earlier promise");
}
