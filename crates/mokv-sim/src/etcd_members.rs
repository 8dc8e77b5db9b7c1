//! The flags with which simulated nodes start as members of an etcd cluster.

use mokv_backup::offline::InitialCluster;
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::etcd_mode::EtcdOptions;
use mokv_node::NodeOptions;
use mokv_proto::internal::ClientAddresses;

const PEER_PORT: u16 = 2380;

/// etcd's flags for one node.
#[derive(Debug, Clone)]
pub struct EtcdFlags {
    /// The hosts in `--initial-cluster`.
    pub listed: Vec<usize>,
    /// The value of `--initial-cluster-token`.
    pub token: &'static str,
    /// Whether `--initial-cluster-state` is `existing`.
    pub is_existing: bool,
}

impl EtcdFlags {
    /// Returns the flags that bootstrap a new cluster from the hosts in `listed`.
    pub fn new(listed: impl IntoIterator<Item = usize>) -> Self {
        Self { listed: listed.into_iter().collect(), token: InitialCluster::DEFAULT_TOKEN, is_existing: false }
    }

    /// Returns kubeadm's flags for `host`. Its `--initial-cluster` lists the hosts from 0 to `host`.
    pub fn of_kubeadm(host: usize) -> Self {
        Self { is_existing: host > 0, ..Self::new(0..=host) }
    }

    /// Returns the listed members and the token.
    pub fn initial_cluster(&self) -> InitialCluster {
        let entries: Vec<_> = self.listed.iter().map(|host| format!("node-{host}={}", peer_url(*host))).collect();
        InitialCluster::parse(&entries.join(","), self.token).expect("the URLs are valid")
    }

    pub(crate) fn apply(&self, host: usize, options: &mut NodeOptions) {
        let address = options.rpc_addr.clone();
        options.mode = if self.is_existing { Mode::Join } else { Mode::Expect(self.listed.len()) };
        options.etcd = Some(EtcdOptions {
            initial_cluster: self.initial_cluster(),
            peer_urls: vec![peer_url(host)],
            clients: ClientAddresses {
                urls: vec![format!("http://{address}")],
                advertised: address.clone(),
                direct: address,
            },
            max_learners: 1,
            is_strict: true,
            has_peer_certificate: false,
            has_plain_peer_port: true,
        });
    }
}

/// Returns the peer URL of `host`.
pub fn peer_url(host: usize) -> String {
    format!("http://host-{host}:{PEER_PORT}")
}
