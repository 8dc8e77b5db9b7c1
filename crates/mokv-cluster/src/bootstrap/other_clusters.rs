//! Looks for clusters that were formed by accident, and halts or dissolves the one that must yield.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures_util::future::join_all;
use mokv_base::problems::{self, Problem};
use mokv_base::types::NodeAddress;
use mokv_raft::Parts;
use mokv_raft::identity::Identity;

use super::core::{BootstrapRequest, BootstrapState};
use super::encounter::Fate;
use super::{Bootstrap, Inner, LOOKING_FOR_COPIES, named_like};

impl Bootstrap {
    /// Checks gossip for other clusters, and decides whether this cluster should keep running, halt or dissolve.
    pub(super) async fn check_other_clusters(&self) {
        let Inner { me, parts, .. } = &*self.inner;
        let Some(ours) = parts.data_dir.identity().cluster_id else { return };
        self.note_growth().await;
        let here = BootstrapState {
            cluster_id: Some(ours.clone()),
            members: parts.raft.members().len(),
            is_taken: parts.store.stats().is_taken(),
            addresses: self.running_members(),
            origin: parts.data_dir.identity().origin,
            ..BootstrapState::default()
        };
        // Querying one node per cluster is normally enough. A restored node queries all of them, because only a
        // cluster's first member knows its restore source.
        let asks_all = here.is_restored_alone();
        let foreign = self.discovered().into_iter().filter_map(|peer| {
            let theirs = peer.cluster_id.clone().filter(|theirs| *theirs != ours)?;
            Some(((theirs, asks_all.then_some(peer.node.id)), peer))
        });
        let foreign: Vec<_> = foreign.collect();
        let known: BTreeSet<_> = foreign.iter().map(|(answerer, _)| answerer.clone()).collect();
        let alive: BTreeMap<_, _> = foreign.into_iter().filter(|(_, peer)| peer.is_alive).collect();
        self.warn(match alive.first_key_value() {
            Some(((theirs, _), peer)) => Some(format!(
                "two clusters share one gossip: this node is in {ours}, {} at {} in {theirs}. They stay apart; give them \
                 different encrypt-keys, or move the data of one of them away and let its nodes join the other",
                peer.node.name, peer.node.rpc_addr
            )),
            None => self.namesake().map(|namesake| {
                format!("{}. Restart that node with a different --node-name", named_like(&me.name, &namesake))
            }),
        });
        let running = alive.len();
        let asked = alive.into_values().map(|peer| self.ask(peer.node.rpc_addr, BootstrapRequest::Ask));
        let answers: Vec<BootstrapState> = join_all(asked).await.into_iter().flatten().collect();
        let fates: Vec<(Fate, &BootstrapState)> = answers.iter().map(|there| (Fate::of(&here, there), there)).collect();
        if let Some((_, there)) = fates.iter().find(|(fate, _)| *fate == Fate::Dissolves) {
            return self.dissolve(there);
        }
        let halted = fates.iter().find_map(|(fate, there)| match fate {
            Fate::StopsServing(lost) => Some(why_halted(lost, there.cluster_id.as_deref().unwrap_or_default())),
            Fate::StopsAsCopy => Some(why_copy(&me.name, parts.data_dir.path(), there, "--retry-join")),
            Fate::Stays | Fate::Dissolves => None,
        });
        // Resume serving only if every node responded, because an unresponsive node may be the one that caused the
        // halt.
        if halted.is_some()
            || answers.len() == known.len()
            || (self.is_looking_for_copies() && answers.len() == running)
        {
            self.halt(halted);
        }
    }

    pub(super) fn is_looking_for_copies(&self) -> bool {
        self.inner.outlook.borrow().halted.as_deref() == Some(LOOKING_FOR_COPIES)
    }

    /// Records on disk that a restored cluster has grown beyond its first member.
    pub(super) async fn note_growth(&self) {
        let Parts { data_dir, raft, .. } = &self.inner.parts;
        let is_news = data_dir.identity().origin.is_some_and(|origin| !origin.has_grown) && raft.members().len() > 1;
        if !is_news {
            return;
        }
        let rule = |identity: &mut Identity| {
            if let Some(origin) = &mut identity.origin {
                origin.has_grown = true;
            }
        };
        if let Err(error) = data_dir.amend(rule).await {
            problems::report(Problem::Disk, format_args!("cannot write the identity file: {error}"));
        }
    }

    fn dissolve(&self, there: &BootstrapState) {
        if !self.inner.outlook.borrow().must_dissolve {
            let theirs = there.cluster_id.as_deref();
            tracing::warn!(theirs, "dissolving this empty single-node cluster; its node will join the other cluster");
            self.inner.outlook.send_modify(|outlook| outlook.must_dissolve = true);
        }
    }
}

fn why_halted(lost: &str, theirs: &str) -> String {
    format!(
        "{lost} lost its disk or was recovered, and is now in a new cluster. A node of its original cluster {theirs} has \
         answered, so this cluster keeps its data but has stopped serving. If {theirs} has lost its majority for good, stop \
         its nodes and then restart this cluster's nodes. To rejoin {theirs}, stop {lost}, move its data directory away and \
         restart it. If you need the data written here, first save it with `mokv snapshot save`. To keep both clusters, \
         remove {lost} from the other one (`mokv member remove {lost}`)"
    )
}

/// Builds the error message for a node that was restored from the same source as another cluster. It explains how to
/// choose which data to keep.
pub(super) fn why_copy(name: &str, data_dir: &Path, other: &BootstrapState, join_flag: &str) -> String {
    let (dir, NodeAddress { name: other, rpc_addr, .. }) = (data_dir.display(), &other.node);
    format!(
        "{name} and {other} at {rpc_addr} were restored from the same cluster, each as a cluster of its own, so {name} refuses clients. \
         Choose the node whose data you keep. On each other one, stop mokv, move its data directory away (on {name}: \
         `mv {dir} {dir}.old`), and start it again with {join_flag}: it joins the node that you keep. `mokv snapshot save` still saves \
         the data of {name}"
    )
}
