//! Listens on etcd's peer URLs.

use mokv_api as rpc;
use mokv_node::Node;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::listeners::Binder;
use super::{RunError, Stop, reached};

/// The bound peer URLs of a node.
pub(super) struct PeerUrls {
    /// The listeners of each URL, and whether they use TLS.
    listeners: Vec<(Vec<TcpListener>, bool)>,
}

impl PeerUrls {
    /// Binds the peer URLs. Returns `None` if the node was not started with etcd's flags.
    pub(super) async fn bind(binder: Binder<'_>) -> Result<Option<Self>, RunError> {
        let config = binder.config;
        let Some(etcd) = &config.etcd else { return Ok(None) };
        let mut listeners = Vec::new();
        for mut url in etcd.peer_listeners(config) {
            if url.address.host.is_empty() {
                url.address.host = "0.0.0.0".into();
            }
            listeners.push((binder.listen("peers", &[url.address.to_string()]).await?, url.is_tls));
        }
        Ok(Some(Self { listeners }))
    }

    /// Spawns the tasks that serve the peer URLs. They run until the server drains its connections at shutdown.
    pub(super) fn serve(
        self,
        node: &Node,
        port: &rpc::PeerPort,
        tls: Option<&rpc::Tls>,
        stopping: &watch::Receiver<Stop>,
    ) {
        for (listeners, is_tls) in self.listeners {
            let (tls, shutdown) = (tls.filter(|_| is_tls).cloned(), reached(stopping.clone(), Stop::Drain));
            node.tasks().spawn(port.clone().serve(listeners, tls, Box::pin(shutdown)));
        }
    }
}
