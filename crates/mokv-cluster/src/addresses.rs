//! Falls back to addresses from gossip when a member is unreachable at its stored address.
//!
//! All addresses in the Raft membership can become stale at once, for example when pods are replaced or DNS returns old
//! IPs. Without a fallback, no leader could be elected to store the new addresses. Trying another address is safe,
//! because every request names its intended recipient.
//!
//! Under etcd's flags, a member's peer URLs take the place of its addresses from gossip.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_proto::internal::{
    AppendRequest, AppendResponse, ConfirmRequest, ConfirmResponse, ForwardRequest, ForwardResponse, SnapshotChunk,
    SnapshotResponse,
};
use mokv_raft::peer::{
    Answer, AnswerStream, Caller, ConnectionClass, MessageStream, Peer, PeerNetwork, Question, RpcTarget,
};
use mokv_raft::types::NodeId;
use mokv_raft::{Member, Members};
use tonic::{Code, Status};

use crate::discovery::{self, PeerState, Peers};
use crate::etcd_mode::EtcdOptions;

/// A `PeerNetwork` wrapper that falls back to the addresses advertised in gossip.
pub struct GossipFallback {
    network: Arc<dyn PeerNetwork>,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// The addresses that each node advertises in gossip.
    addresses: BTreeMap<NodeId, Vec<String>>,
    /// The peer URLs of each member, starting with the URL that worked most recently.
    peer_urls: BTreeMap<NodeId, Vec<String>>,
    /// Index of the address currently used for each node. Nodes without an entry use their first address.
    detours: BTreeMap<NodeId, usize>,
}

impl GossipFallback {
    /// Wraps `network`, starting with no addresses from gossip.
    pub fn new(network: Arc<dyn PeerNetwork>) -> Self {
        Self { network, known: Arc::default() }
    }

    /// Replaces the known addresses with the ones in `peers`. If several peers claim the same node ID, a live peer
    /// takes precedence.
    pub fn update(&self, peers: &Peers) {
        let mut addresses = BTreeMap::new();
        for is_alive in [false, true] {
            for peer in peers.values().filter(|peer| (peer.state == PeerState::Alive) == is_alive) {
                if let Some(tags) = &peer.tags {
                    addresses.insert(tags.node_id, addresses_in(peer));
                }
            }
        }
        self.known.locked().addresses = addresses;
    }

    /// Stores the members' peer URLs. A member that has no label yet gets its URLs in `--initial-cluster`.
    pub(crate) fn use_peer_urls(&self, members: &Members, options: &EtcdOptions) {
        let urls_of = |Member { node_id, info, .. }: &Member| {
            let others = info.peer_urls().iter().filter(|url| **url != info.rpc_addr);
            let urls = match info.etcd {
                Some(_) => [&info.rpc_addr].into_iter().chain(others).cloned().collect(),
                None => options.listed(&info.name).to_vec(),
            };
            (!urls.is_empty()).then_some((*node_id, urls))
        };
        let started = members.members.iter().filter(|member| member.has_started());
        self.known.locked().peer_urls = started.filter_map(urls_of).collect();
    }
}

/// Returns the gRPC addresses to try for a peer. If the advertised address uses a host name, the peer's gossip IP is
/// added as a fallback.
fn addresses_in(peer: &discovery::GossipPeer) -> Vec<String> {
    let Some(tags) = &peer.tags else { return Vec::new() };
    let port = tags.rpc_addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let with_ip = port.map(|port| SocketAddr::new(peer.gossip_addr.ip(), port).to_string());
    let with_ip = with_ip.filter(|_| tags.rpc_addr.parse::<SocketAddr>().is_err());
    [tags.rpc_addr.clone()].into_iter().chain(with_ip).collect()
}

impl PeerNetwork for GossipFallback {
    fn peer(&self, caller: &Caller, target: &RpcTarget, class: ConnectionClass) -> Arc<dyn Peer> {
        // Pass Raft connections through unchanged, because `raft::network` implements its own address fallback.
        let Some(node_id) = target.node_id.filter(|_| class == ConnectionClass::Forward) else {
            return self.network.peer(caller, target, class);
        };
        let addresses = self.all_addresses_of(node_id, &target.rpc_addr);
        let detour = self.known.locked().detours.get(&node_id).copied().filter(|detour| *detour < addresses.len());
        let detour = detour.unwrap_or(0);
        let rpc_addr = addresses[detour].clone();
        let peer = self.network.peer(caller, &RpcTarget { node_id: Some(node_id), rpc_addr }, class);
        let next = (detour + 1) % addresses.len();
        Arc::new(PeerWithDetours { peer, node_id, next, known: self.known.clone() })
    }

    fn reconnect(&self, target: &RpcTarget, class: ConnectionClass) {
        self.network.reconnect(target, class);
    }

    fn addresses_of(&self, node_id: NodeId) -> Vec<String> {
        let known = self.known.locked();
        known.peer_urls.get(&node_id).or(known.addresses.get(&node_id)).cloned().unwrap_or_default()
    }

    fn peer_urls_of(&self, node_id: NodeId) -> Option<Vec<String>> {
        self.known.locked().peer_urls.get(&node_id).cloned()
    }
}

/// A peer client for one of a node's addresses. If the node is unreachable there, later clients use its next address.
struct PeerWithDetours {
    peer: Arc<dyn Peer>,
    node_id: NodeId,
    /// Index of the address to try next if a request fails.
    next: usize,
    known: Arc<Mutex<Known>>,
}

impl PeerWithDetours {
    fn note<T>(&self, answer: Result<T, Status>) -> Result<T, Status> {
        if answer.as_ref().is_err_and(|status| matches!(status.code(), Code::Unavailable | Code::Cancelled)) {
            self.known.locked().detours.insert(self.node_id, self.next);
        }
        answer
    }
}

#[tonic::async_trait]
impl Peer for PeerWithDetours {
    async fn append(&self, requests: MessageStream<AppendRequest>) -> Result<AnswerStream<AppendResponse>, Status> {
        self.note(self.peer.append(requests).await)
    }

    async fn snapshot(&self, chunks: MessageStream<SnapshotChunk>) -> Result<SnapshotResponse, Status> {
        self.note(self.peer.snapshot(chunks).await)
    }

    async fn forward(&self, requests: MessageStream<ForwardRequest>) -> Result<AnswerStream<ForwardResponse>, Status> {
        self.note(self.peer.forward(requests).await)
    }

    async fn confirm(&self, requests: MessageStream<ConfirmRequest>) -> Result<AnswerStream<ConfirmResponse>, Status> {
        self.note(self.peer.confirm(requests).await)
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        self.note(self.peer.ask(question).await)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::discovery::PeerTags;

    #[test]
    fn gossip_ip_is_fallback_for_host_name() {
        let addresses = |rpc_addr: &str| {
            let rpc_addr = rpc_addr.to_owned();
            let tags = PeerTags {
                node_id: 1,
                cluster_id: None,
                rpc_addr,
                version: String::new(),
                has_keys: false,
                role: Default::default(),
            };
            addresses_in(&discovery::GossipPeer {
                name: "a".into(),
                gossip_addr: "10.0.0.1:8401".parse().expect("an address"),
                state: PeerState::Alive,
                since: Instant::now(),
                tags: Some(tags),
            })
        };
        assert_eq!(addresses("a.example.com:8400"), ["a.example.com:8400", "10.0.0.1:8400"]);
        assert_eq!(addresses("10.0.0.2:8400"), ["10.0.0.2:8400"], "an IP address needs no fallback");
    }
}
