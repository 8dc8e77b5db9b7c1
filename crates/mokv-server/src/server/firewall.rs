//! Detects a firewall that lets only etcd's traffic through. Between members, etcd needs only TCP on the peer port. mökv
//! also needs UDP on that port, and TCP on the client port. If the whole peer port is blocked, a restored member stays
//! alone, which is reported too.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_serf::agent::Agent;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::cluster::discovery::PeerState;
use crate::node::Node;

/// Interval between checks. It is longer than gossip takes to notice a node that has stopped.
const INTERVAL: Duration = Duration::from_secs(10);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the node's warnings about blocked traffic up to date, until gossip stops. A problem counts if two checks in a
/// row find it.
pub(super) async fn watch(node: Node, agent: Agent) {
    let (mut suspected, mut earlier) = (BTreeSet::new(), (0, 0));
    while let Ok(counters) = agent.counters().await {
        let mut found = closed_client_ports(&node).await;
        let expected = node.options().mode.expects();
        if expected > 1 && node.membership().members().len() == 1 {
            found.insert(format!(
                "this is the only one of {expected} members, so there is one copy of the data: start the others, and \
                 check that they reach the peer port"
            ));
        }
        let now = (counters.gossip.probes, counters.gossip.probes_by_stream);
        if 2 * (now.1 - earlier.1) > now.0 - earlier.0 {
            let warning = "other members answer gossip over TCP but not over UDP, so failures are noticed late: allow \
                           UDP on the peer port between the members";
            found.insert(warning.to_owned());
        }
        let (confirmed, logged): (Vec<_>, _) =
            (found.intersection(&suspected).cloned().collect(), node.firewall_warnings());
        confirmed.iter().filter(|warning| !logged.contains(warning)).for_each(|warning| tracing::warn!("{warning}"));
        node.set_firewall_warnings(confirmed);
        (suspected, earlier) = (found, now);
        sleep(INTERVAL).await;
    }
}

/// Returns a warning for each node that gossips, but does not accept a connection on its client port.
async fn closed_client_ports(node: &Node) -> BTreeSet<String> {
    let peers = node.membership().peers().unwrap_or_default();
    let checks = peers.values().filter(|peer| peer.state == PeerState::Alive).map(async |peer| {
        let address = &peer.tags.as_ref().filter(|tags| tags.node_id != node.node_id())?.rpc_addr;
        let is_open = matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)));
        (!is_open).then(|| {
            format!(
                "{} answers on its peer port, but not at its client URL {address}, which carries Raft: allow TCP to \
                 that port between the members",
                peer.name
            )
        })
    });
    join_all(checks).await.into_iter().flatten().collect()
}
