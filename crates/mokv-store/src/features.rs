//! Feature levels, which control the commands and fields that may appear in the log.
//!
//! A node stops on an unknown command. It would silently ignore an unknown field, and its state would diverge. Every
//! addition to the commands is therefore assigned a feature level.
//!
//! Members advertise the level they support. Once all members support a level, a log entry raises the cluster's level
//! (see `mokv_cluster::feature_level`). Only then do leaders use the new features.
//!
//! Logs and backups hold commands, not results, so stored entries must replay under the rules of their level. Stored
//! data has the levels 0, 5, 7, 11, 20 and later ones, which three thresholds tell apart.

/// The highest feature level that this release supports. When adding a command or a field, increment this value and add
/// a named constant for the feature.
pub const FEATURE_LEVEL: u32 = 21;

/// The feature level from which a node serves clients and runs its backup. Every supported peer has it.
///
/// Entries from below this level replay with these differences:
///
/// - A command does not first delete its expired keys.
/// - Applying a grant checks a fixed limit of leases.
/// - Kept versions follow simpler rules (see `versions/mod.rs`).
/// - A purge leaves the sessions alone, and records neither a revived value nor its original time.
/// - No epochs are recorded.
pub const BASE_LEVEL: u32 = 20;

/// From this feature level on, prefixes and users have limits, and sessions are evicted by size.
pub(crate) const TENANT_LIMITS: u32 = 9;

/// From this feature level on, the log has the renewals of leases, and transaction results mark omitted values.
pub(crate) const LOGGED_RENEWALS: u32 = 3;

/// From this feature level on, an etcd transaction whose put lacks both its key and its lease reports the lease.
pub(crate) const LEASE_BEFORE_KEY: u32 = 21;

/// From this feature level on, the time of keys catches up with real time after a full stop or a restore.
pub const REAL_TIME_TTLS: u32 = 21;

/// Minimum feature level at which a logout ends a login on every node.
pub const LOGOUTS: u32 = 21;

/// Minimum feature level at which a password can change without ending the user's logins.
pub const KEPT_LOGINS: u32 = 21;

/// From this feature level on, the cluster remembers which members an operator has removed.
pub const MANUAL_REMOVALS: u32 = 21;

/// Returns whether this release has the rules of `level`. The gaps are levels of development builds, whose entries the
/// thresholds would replay with other results.
pub(crate) fn is_known(level: u32) -> bool {
    level <= FEATURE_LEVEL && !matches!(level, 2 | 12..BASE_LEVEL)
}
