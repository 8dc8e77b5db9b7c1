//! Reads the access rules, and the settings that are stored with them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::access_rules::Restore;
use tokio::sync::watch;

use crate::Store;
use crate::access::Access;

impl Store {
    /// Returns `true` if permissions are checked, whether violations are rejected or only logged.
    pub fn has_permissions(&self) -> bool {
        self.shared.has_permissions.load(Ordering::Acquire)
    }

    /// Returns the progress of restoring this cluster from a backup.
    pub fn restore(&self) -> Restore {
        Restore::try_from(self.shared.restore.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Returns whether the cluster is new, and waits to be restored from its backup. `has_setting` says whether this node
    /// has `restore-from`, which counts until the leader has recorded that.
    pub fn awaits_restore(&self, has_setting: bool) -> bool {
        let is_new = || !self.stats().is_taken() && self.access().rules().backup().is_none();
        match self.restore() {
            Restore::Done => false,
            // Never serve half of a backup.
            Restore::UnderWay => !mutant!(HalfRestoreServed),
            // A leader of an older release may have let a client write.
            Restore::Awaited => is_new(),
            Restore::None => has_setting && is_new(),
        }
    }

    /// Returns the current access rules.
    pub fn access(&self) -> Arc<Access> {
        self.shared.access.borrow().clone()
    }

    /// Subscribes to changes in the access rules.
    pub fn watch_access(&self) -> watch::Receiver<Arc<Access>> {
        self.shared.access.subscribe()
    }

    /// Returns the owner of a lease, or `None` if the lease has no owner or does not exist.
    pub fn lease_owner(&self, id: u64) -> Option<Arc<str>> {
        self.shared.read().pairs.leases.owner(id).cloned()
    }

    /// Returns the owner of a session, or `None` if the session has no owner or does not exist.
    pub fn session_owner(&self, client_id: u64) -> Option<Arc<str>> {
        self.shared.read().sessions.owner(client_id).cloned()
    }
}
