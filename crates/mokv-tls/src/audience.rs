//! Says whom a certificate is presented to, and how the certificates of nodes are recognized.

use crate::certificate::Certificate;

/// The TLS server name that a node sends to get the peer certificate instead of the one for clients. Sending it grants
/// no rights.
pub(crate) const PEER_SERVER_NAME: &str = "peer.mokv.internal";

/// The callers that one set of TLS files is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    /// Clients and nodes. A node's certificate has the name that all nodes share.
    Everyone,
    /// Only clients. No certificate has a node's rights.
    Clients,
    /// Only nodes. No certificate identifies a user.
    Nodes {
        /// The host names that identify a certificate as a node certificate. If the list is empty, a node certificate
        /// must have the shared node name instead.
        hosts: Vec<String>,
    },
}

/// Decides whether a certificate claims to be a node's. The claim must still be verified.
#[derive(Debug, Clone)]
pub(crate) struct NodeNames {
    pub(crate) audience: Audience,
    /// The DNS name that all nodes share.
    pub(crate) shared: String,
}

impl NodeNames {
    /// Returns the name that makes `certificate` a node's, if it has one.
    pub(crate) fn find(&self, certificate: &Certificate) -> Option<&str> {
        match &self.audience {
            Audience::Clients => None,
            Audience::Nodes { hosts } if !hosts.is_empty() => {
                hosts.iter().map(String::as_str).find(|host| certificate.is_valid_for(host))
            }
            // Require an exact match. Otherwise anyone with a wildcard certificate for the domain could pose as a node.
            Audience::Everyone | Audience::Nodes { .. } => certificate.has_name(&self.shared).then_some(&self.shared),
        }
    }

    /// Says what a certificate lacks to be a node's. The text follows the certificate's name.
    pub(crate) fn lack(&self) -> String {
        match &self.audience {
            Audience::Nodes { hosts } if !hosts.is_empty() => {
                format!("is not a node certificate because it names none of the peer hosts ({})", hosts.join(", "))
            }
            _ => format!("is not a node certificate because it lacks the name {}", self.shared),
        }
    }
}
