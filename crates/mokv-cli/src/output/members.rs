//! Builds the `mokv member list` table, which shows each node's Raft role and gossip state.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_client::Client;
use mokv_client::messages::{ListMembersResponse, Member, Peer, PeerState};
use mokv_proto::duration::write_duration;

use crate::exit::Failure;
use crate::output::{self, TableFormat};

/// Number of characters of a cluster ID to show in the table.
const CLUSTER_CHARS: usize = 8;

/// Prints all cluster members and gossip peers, one row per node.
pub async fn print_nodes(client: &Client) -> Result<(), Failure> {
    let cluster_id = client.status().await?.cluster_id;
    let views = side_by_side(client.members_and_peers().await?, &cluster_id);
    let format = TableFormat::Table;
    let mut rows: Vec<_> = views.iter().map(View::row).collect();
    if output::is_terminal() {
        for row in &mut rows {
            row[3] = role_on_terminal(&row[3]);
        }
    }
    if views.iter().any(|view| !view.zone.is_empty()) {
        let with_zone = |([name, id, address, role, lag, gossip, since], view): ([String; 7], &View)| {
            [name, id, address, role, lag, gossip, since, or_dash(&view.zone)]
        };
        let rows: Vec<_> = rows.into_iter().zip(&views).map(with_zone).collect();
        return Ok(output::rows(["NAME", "ID", "ADDRESS", "ROLE", "LAG", "GOSSIP", "SINCE", "ZONE"], &rows, format)?);
    }
    Ok(output::rows(["NAME", "ID", "ADDRESS", "ROLE", "LAG", "GOSSIP", "SINCE"], &rows, format)?)
}

/// Rewords the role of a non-member for a terminal. Scripts may depend on the wording that a pipe gets.
fn role_on_terminal(role: &str) -> String {
    match role {
        "in no cluster" => "not in a cluster".to_owned(),
        "no mökv node" => "not a mökv node".to_owned(),
        "no member" => "not a member".to_owned(),
        role => role.replace("of cluster", "in other cluster"),
    }
}

/// A node's membership and gossip state.
#[derive(Debug, Default, PartialEq)]
struct View {
    name: String,
    /// The node ID, or an empty string if the gossip peer is not a mökv node.
    node_id: String,
    rpc_addr: String,
    /// The node's role. Members are `leader`, `voter` or `learner`. Non-members are one of:
    ///
    /// - `none`: not in any cluster
    /// - `other`: in a different cluster
    /// - `foreign`: not a mökv node
    /// - `no member`: about to join this cluster, or removed from it
    role: String,
    lag: Option<u64>,
    /// The node's gossip state: `alive`, `leaving`, `left` or `failed`, or `unknown` if gossip has not discovered the
    /// node.
    gossip: &'static str,
    since_ms: Option<u64>,
    cluster_id: String,
    version: String,
    gossip_encrypted: bool,
    zone: String,
    /// Whether the member has the setting `voter: false`.
    never_votes: bool,
    /// Whether this node sends unencrypted gossip while other nodes encrypt theirs.
    is_in_the_clear: bool,
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

impl View {
    fn row(&self) -> [String; 7] {
        let role = match self.role.as_str() {
            "none" => "in no cluster".to_owned(),
            "other" => format!("of cluster {}", self.cluster_id.chars().take(CLUSTER_CHARS).collect::<String>()),
            "foreign" => "no mökv node".to_owned(),
            "learner" if self.never_votes => "replica".to_owned(),
            role => role.to_owned(),
        };
        [
            self.name.clone(),
            or_dash(&self.node_id),
            or_dash(&self.rpc_addr),
            role,
            self.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            if self.is_in_the_clear { format!("{}, not encrypted", self.gossip) } else { self.gossip.to_owned() },
            self.since_ms.map_or_else(|| "-".to_owned(), |since| write_duration(Duration::from_secs(since / 1000))),
        ]
    }
}

/// Merges Raft members and gossip peers into one entry per node, sorted by name. Two entries can share a name while a
/// new node is replacing an old one.
fn side_by_side(ListMembersResponse { members, peers }: ListMembersResponse, cluster_id: &str) -> Vec<View> {
    let mut views: BTreeMap<(String, u64), View> = BTreeMap::new();
    for member in members {
        let view = view_of_member(&member, cluster_id);
        views.insert((member.name, member.node_id), view);
    }
    for peer in peers {
        let view =
            views.entry((peer.name.clone(), peer.node_id)).or_insert_with(|| view_of_non_member(&peer, cluster_id));
        view.gossip = peer.state().name();
        view.since_ms = Some(peer.since_ms);
        view.version = peer.version;
        view.gossip_encrypted = peer.gossip_encrypted;
    }
    let is_changing = views.values().any(|view| view.gossip_encrypted);
    let is_up = |view: &View| !view.version.is_empty() && view.gossip == PeerState::Alive.name();
    views.values_mut().for_each(|view| view.is_in_the_clear = is_changing && !view.gossip_encrypted && is_up(view));
    views.into_values().collect()
}

fn view_of_member(member: &Member, cluster_id: &str) -> View {
    View {
        name: member.name.clone(),
        node_id: member.node_id.to_string(),
        rpc_addr: member.rpc_addr.clone(),
        role: if member.is_leader { "leader" } else { role(member) }.to_owned(),
        lag: member.lag,
        zone: member.zone.clone(),
        never_votes: member.never_votes,
        gossip: member.gossip().name(),
        cluster_id: cluster_id.to_owned(),
        ..View::default()
    }
}

/// Returns the display name of a member's role.
pub fn role(member: &Member) -> &'static str {
    if member.name.is_empty() { "not started" } else { member.role().name() }
}

/// Builds the entry for a gossip peer that is not a cluster member.
fn view_of_non_member(peer: &Peer, cluster_id: &str) -> View {
    let role = match (peer.node_id, peer.cluster_id.as_str()) {
        (0, _) => "foreign",
        (_, "") => "none",
        (_, theirs) if theirs == cluster_id => "no member",
        _ => "other",
    };
    View {
        name: peer.name.clone(),
        node_id: if peer.node_id == 0 { String::new() } else { peer.node_id.to_string() },
        rpc_addr: peer.rpc_addr.clone(),
        role: role.to_owned(),
        cluster_id: peer.cluster_id.clone(),
        ..View::default()
    }
}

#[cfg(test)]
mod tests {
    use mokv_client::messages::Role;

    use super::*;

    fn member(name: &str, node_id: u64, role: Role) -> Member {
        Member { name: name.into(), node_id, role: role.into(), ..Member::default() }
    }

    fn peer(name: &str, node_id: u64, cluster_id: &str, state: PeerState) -> Peer {
        let cluster_id = cluster_id.into();
        Peer { name: name.into(), node_id, cluster_id, state: state.into(), since_ms: 61_000, ..Peer::default() }
    }

    #[test]
    fn merges_members_and_peers_into_one_row_per_node() {
        let response = ListMembersResponse {
            members: vec![member("a", 1, Role::Voter), member("b", 2, Role::Learner), member("d", 4, Role::Voter)],
            peers: vec![
                peer("a", 1, "ours", PeerState::Alive),
                // Node `b` lost its disk and restarted with a new ID, so its name appears twice.
                peer("b", 9, "", PeerState::Alive),
                peer("c", 3, "theirs", PeerState::Alive),
                peer("e", 0, "", PeerState::Failed),
            ],
        };
        let views = side_by_side(response, "ours");
        let told: Vec<_> = views.iter().map(|view| (view.name.as_str(), view.role.as_str(), view.gossip)).collect();
        let expected = [
            ("a", "voter", "alive"),
            ("b", "learner", "unknown"),
            ("b", "none", "alive"),
            ("c", "other", "alive"),
            ("d", "voter", "unknown"),
            ("e", "foreign", "failed"),
        ];
        assert_eq!(told, expected);
        assert_eq!(views[0].row()[6], "1m 1s");
        assert_eq!(views[3].row()[3], "of cluster theirs");
        assert_eq!(role_on_terminal(&views[3].row()[3]), "in other cluster theirs");
        assert_eq!(views[5].row()[1], "-");
    }
}
