//! The errors of a data directory. Each one says what the operator can do.

use std::io;
use std::path::PathBuf;

/// Explains how to move etcd's keys to mökv.
pub(super) const HOW_TO_MOVE: &str = "To move the data, start etcd on it again and run `etcdctl snapshot save etcd.db`. \
                                      Then, on every member, stop etcd, move its data directory away, and run `mokv snapshot \
                                      restore etcd.db --data-dir DIR --node-name NAME --initial-cluster LIST`. To copy the keys \
                                      while etcd runs, use `mokv import --from-etcd`. See docs/replace-etcd.md";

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
        HOW_TO_MOVE
    )]
    EtcdData(PathBuf),
    /// The member being restored is not listed in `--initial-cluster`.
    #[error("--initial-cluster has no member named {0}: set --name to this member's name")]
    NotListed(String),
    /// The directory holds both mökv data and etcd data.
    #[error(
        "{0} holds both mökv's data and etcd's, and either may have the latest writes. To keep mökv's, move {0}/member \
         away. To keep etcd's, move everything else away. {how}",
        how = HOW_TO_MOVE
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
