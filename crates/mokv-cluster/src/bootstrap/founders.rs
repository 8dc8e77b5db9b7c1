//! Checks that all members in `--initial-cluster` have the same configuration and data before they form a cluster.

use mokv_base::types::initial_cluster::InitialCluster;
use mokv_proto::internal::EtcdLabel;
use mokv_raft::Members;
use mokv_raft::types::MemberInfo;

use super::core::{BootstrapState, LocalNode, Mode};

/// The initial members of a cluster.
#[derive(Debug)]
pub(super) struct Founders {
    pub(super) labels: Vec<EtcdLabel>,
    /// A hash of the cluster token, the members and the restored data. The new cluster's ID begins with this hash.
    pub(super) fingerprint: u64,
    pub(super) is_restored: bool,
}

impl Founders {
    /// Takes the initial members from the restored data, or from `--initial-cluster` if nothing was restored.
    pub(super) fn of(stored: &Members, flags: &InitialCluster) -> Self {
        if !stored.awaits_founders() {
            return Self { labels: flags.labels(), fingerprint: flags.fingerprint(""), is_restored: false };
        }
        let labels: Vec<_> = stored.members.iter().filter_map(|member| member.info.etcd.as_deref().cloned()).collect();
        Self { fingerprint: labels[0].cluster_id, labels, is_restored: true }
    }

    /// Looks up this node in the member list, and returns its name, peer URL and bootstrap mode. Returns `None` if it
    /// is not listed.
    pub(super) fn place_of(&self, me: &LocalNode) -> Option<LocalNode> {
        let (own, mode) = match &self.labels[..] {
            [only] => (only, Mode::Alone),
            all => (self.named(&me.name)?, Mode::Expect(all.len())),
        };
        Some(LocalNode {
            name: own.expected_name.clone(),
            rpc_addr: own.peer_urls.first()?.clone(),
            mode: if me.mode == Mode::Join && !self.is_restored { Mode::Join } else { mode },
            restores: me.restores,
        })
    }

    /// Builds a cluster ID that is half fingerprint and half random. The random half ensures that two clusters restored
    /// from the same snapshot use different backup locations.
    pub(super) fn cluster_id(&self, random: &str) -> String {
        format!("{:016x}{}", self.fingerprint, &random[16..])
    }

    /// Returns whether `cluster_id` was created from the same cluster token, members and restored data as this node
    /// has.
    pub(super) fn accepts(&self, cluster_id: &str) -> bool {
        cluster_id.starts_with(&format!("{:016x}", self.fingerprint))
    }

    /// Returns the `MemberInfo` to store for the member `name` in the cluster's initial membership.
    pub(super) fn member_info(&self, name: &str, peer_url: &str) -> Option<MemberInfo> {
        Some(MemberInfo::labelled(name.to_owned(), peer_url.to_owned(), self.named(name)?.clone()))
    }

    /// Checks another member's `answer`. Returns a reason if this node cannot form a cluster with that member.
    pub(super) fn obstacle(&self, label: &EtcdLabel, answer: Option<&BootstrapState>) -> Option<String> {
        let member = format!("{} at {}", label.expected_name, label.peer_urls.join(","));
        let Some(answer) = answer else {
            return Some(format!("{member} does not answer, and a new cluster needs all of its members: start it"));
        };
        let problem = match (answer.cluster_id.is_some(), self.is_restored) {
            (true, true) => {
                "already runs a cluster: restore the snapshot there too. If that cluster has the right data, start this \
                 node with an empty data directory instead"
            }
            (true, false) => "already runs a cluster, whose leader has not accepted this node yet",
            (false, _) if answer.fingerprint != self.fingerprint => {
                "has another --initial-cluster, another --initial-cluster-token, or other restored data: use the same \
                 flags and the same snapshot on every member"
            }
            (false, _) if answer.node.name != label.expected_name => "has another name: check its --name",
            (false, _) if answer.expects == 0 => "only joins a running cluster: set its --initial-cluster-state to new",
            (false, _) => return None,
        };
        Some(format!("{member} {problem}"))
    }

    fn named(&self, name: &str) -> Option<&EtcdLabel> {
        self.labels.iter().find(|label| label.expected_name == name)
    }
}
