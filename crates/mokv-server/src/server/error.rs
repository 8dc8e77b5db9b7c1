//! The errors with which a server fails to start or has to stop.

use std::io;
use std::path::PathBuf;

use mokv_node::NodeError;
use mokv_raft::identity::IdentityError;

/// An error that prevented the server from starting or forced it to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A port could not be opened.
    #[error("can't listen on {address} for {what}: {source}")]
    Listen {
        /// The service that needs the port: gRPC, gossip or metrics.
        what: &'static str,
        /// The address that could not be bound.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An operating system facility, such as the random number generator, failed.
    #[error("operating system error: {0}")]
    System(#[from] io::Error),
    /// The TLS certificates could not be loaded.
    #[error("TLS: {0}")]
    Tls(String),
    /// The node would be less protected than its settings say. The message may have several lines.
    #[error("{0}")]
    Unprotected(String),
    /// Gossip could not be started with the given configuration.
    #[error("gossip: {0}")]
    Gossip(String),
    /// The node failed to start.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Permission was denied, and the data directory contains files owned by another user.
    #[error(
        "{error}. {} belongs to user {owner}, but this process runs as user {user}. To fix this, run: chown -R {user} \
         {}",
        .path.display(),
        .dir.display()
    )]
    Permission {
        /// The underlying permission error.
        error: Box<Self>,
        /// The first file found that is owned by another user.
        path: PathBuf,
        /// User ID of the file's owner.
        owner: u32,
        /// Effective user ID of this process.
        user: u32,
        /// The data directory.
        dir: PathBuf,
    },
    /// The node stopped because it could not continue safely, for example after a disk failure or an inconsistency in
    /// its state.
    #[error("the node stopped because it cannot continue safely: {0}")]
    Failed(String),
}

impl RunError {
    /// Returns true if the node can never start with this data directory and these settings, so a supervisor should not restart it.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Unprotected(_)
                | Self::Node(NodeError::Identity(
                    IdentityError::Left(_)
                        | IdentityError::Refused { .. }
                        | IdentityError::EtcdData(_)
                        | IdentityError::OtherHostname { .. }
                ))
        )
    }
}
