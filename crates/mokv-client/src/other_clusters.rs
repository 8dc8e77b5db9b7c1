//! Detects endpoints that now belong to a different cluster than the client's, for example after a restore.

use mokv_proto::cluster::StatusResponse;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::error::Error;
use crate::transport::address::Target;

/// A node that answers at one of a client's endpoints, but belongs to a different cluster. See
/// [`Client::other_clusters`].
#[derive(Debug)]
#[non_exhaustive]
pub struct OtherCluster {
    /// A client with the same settings and endpoints, which is bound to the other cluster.
    pub client: Client,
    /// The node's status.
    pub status: StatusResponse,
    /// Whether the client's original cluster had a node at this address. `false` suggests that the two clusters run
    /// side by side, for example because one is a test copy.
    pub is_in_place: bool,
}

impl Client {
    /// Asks every endpoint for its cluster, and returns the nodes that do not belong to this client's cluster.
    /// Endpoints that do not answer are left out.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unauthenticated`] if an endpoint refuses the credentials and no other cluster was found.
    pub async fn other_clusters(&self) -> Result<Vec<OtherCluster>, Error> {
        let mut asked = JoinSet::new();
        for endpoint in self.dialer().target.addresses.clone() {
            let mut dialer = self.dialer().start_over();
            dialer.target = Target { addresses: vec![endpoint.clone()], is_single: true, timeout: None };
            let single = self.with_dialer(dialer);
            asked.spawn(async move { (endpoint, single.status().await) });
        }
        let other = |endpoint: &str, status: StatusResponse| {
            if status.cluster_id.is_empty() || self.cluster_id() == Some(&status.cluster_id) {
                return None;
            }
            let client = self.start_over();
            client.dialer().home.check(&status.cluster_id.parse().ok()?).ok()?;
            let is_in_place = self.local().nodes.had_node_at(endpoint, &status.rpc_addr);
            Some(OtherCluster { client, status, is_in_place })
        };
        let (mut others, mut refusal) = (Vec::new(), None);
        for (endpoint, status) in asked.join_all().await {
            match status {
                Ok(status) => others.extend(other(&endpoint, status)),
                Err(Error::Unauthenticated(why)) => {
                    refusal = Some(format!("{endpoint} refuses the credentials: {why}"))
                }
                Err(_) => {}
            }
        }
        match refusal {
            Some(refusal) if others.is_empty() => Err(Error::Unauthenticated(refusal)),
            _ => Ok(others),
        }
    }
}
