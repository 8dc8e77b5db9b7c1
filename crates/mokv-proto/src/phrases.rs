//! Parts of messages that code looks for, where only text crosses a process or the client's interface.
//!
//! The writer and the reader of each use the same constant, so the text around it can be reworded freely. The phrases
//! themselves must stay, because nodes and clients of other releases send and expect them.

/// The client could not connect to a node.
pub const CANNOT_CONNECT: &str = "can't connect";

/// A connection broke during a call.
pub const CONNECTION_LOST: &str = "the connection was lost";

/// A gRPC call arrived at the port for metrics.
pub const METRICS_PORT: &str = "the metrics port";

/// Begins the reason why a cluster that awaits its restore is not ready.
pub const NEW_CLUSTER: &str = "this new cluster";

/// A journal event says that the leader's process is gone.
pub const PROCESS_ENDED: &str = "has ended";

/// Prefix of the `NodeReport::no_space` message when the cause is a full disk rather than the memory quota.
pub const DISK_IS_FULL: &str = "the disk of this node is full";

/// Prefix of the message that says why a node is not ready, if the cause is a hanging disk.
pub const DISK_IS_STALLED: &str = "the disk is stalled";

/// A write was refused because a disk is full.
pub const DISK_FULL: &str = "out of disk space";

/// A write was refused because the store is full.
pub const QUOTA: &str = "memory quota";

/// The same, in etcd's words.
pub const ETCD_QUOTA: &str = "mvcc: database space exceeded";

/// Prefix of the text that `mokv doctor` shows for a call that needed a compacted revision.
pub const COMPACTED: &str = "compacted:";

/// Error message of a node that has just started and cannot serve old values yet, because they may have been purged.
pub const WITHHELD: &str =
    "old values are withheld until the backup has been checked for purges: see `mokv backup status`";

/// Stands for the call in `Offender::call` if a client failed the TLS handshake, or its certificate was refused.
pub const TLS_HANDSHAKE: &str = "TLS handshake";

/// Stands for the call in `Offender::call` if a client's certificate expires soon.
pub const CLIENT_CERTIFICATE: &str = "client certificate";
