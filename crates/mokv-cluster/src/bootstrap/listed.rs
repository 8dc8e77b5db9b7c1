//! Bootstraps a node that was started with etcd's flags. It finds its peers in a static member list instead of by
//! gossip.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::url::host_of;
use mokv_proto::internal::ClaimRequest;
use mokv_raft::Parts;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::core::{BootstrapRequest, BootstrapState, DiscoveredNode, LocalNode, Mode};
use super::encounter::Fate;
use super::founders::Founders;
use super::other_clusters::why_copy;
use super::{Bootstrap, Inner, LOOKING_FOR_COPIES, PATIENCE, TICK_MIN};
use crate::etcd_mode::EtcdMode;
use crate::timing::TICK;

impl Bootstrap {
    /// Starts forming or joining a cluster from a static member list. Nodes with etcd's flags use this instead of
    /// [`Bootstrap::start`].
    pub fn start_listed(me: LocalNode, parts: Parts, mode: EtcdMode) -> BoxFuture<'static, Result<Self, String>> {
        Box::pin(async move {
            let founders = Arc::new(Founders::of(&parts.raft.membership(), &mode.options.initial_cluster));
            let identity = parts.data_dir.identity();
            let me = match founders.place_of(&me) {
                Some(listed) => listed,
                None if identity.cluster_id.is_some() => me,
                None => {
                    return Err(format!(
                        "the restore's --initial-cluster has no member named {}: check --name",
                        me.name
                    ));
                }
            };
            let promise = identity.pledge.promise.as_ref().filter(|_| parts.raft.members().is_empty());
            if promise.is_some_and(|promise| !founders.accepts(&promise.cluster_id)) {
                return Err(
                    "it has begun to form one with other flags or another release. Start it as before, or move its \
                            data directory away"
                        .into(),
                );
            }
            // Other machines cannot reach `localhost`, so do not wait for an existing cluster to contact this node.
            let is_local = host_of(&me.rpc_addr).is_some_and(|host| host == "localhost");
            let forms_at_once = me.mode == Mode::Alone && (is_local || founders.is_restored);
            let inner =
                Inner { me, parts, gossip: None, founders: Some(founders.clone()), outlook: watch::Sender::default() };
            let bootstrap = Self { inner: Arc::new(inner) };
            bootstrap.finish_founding().await?;
            if forms_at_once {
                bootstrap.form_alone().await?;
            }
            if bootstrap.standing().is_restored_alone() && mode.listed_urls().next().is_some() {
                bootstrap.tell(|outlook| outlook.halted = Some(LOOKING_FOR_COPIES.into()));
            }
            let this = bootstrap.clone();
            bootstrap.inner.parts.tasks.spawn(async move {
                this.form_listed(&founders, &mode).await;
                this.watch_other_clusters(&mode).await;
            });
            Ok(bootstrap)
        })
    }

    /// Runs until this node has formed or joined a cluster.
    async fn form_listed(&self, founders: &Founders, mode: &EtcdMode) {
        let (began, mut problem) = (Instant::now(), Tracker::new(Problem::Join));
        while self.inner.parts.data_dir.identity().cluster_id.is_none() {
            match self.find_founders(founders, mode).await {
                Ok(discovered) => drop(self.round(&discovered, began.elapsed() >= self.claim_timeout(), false).await),
                Err(reason) => drop(self.tell(|outlook| outlook.waits_for = Some(reason))),
            }
            // The other members may still be starting at first.
            let reason = self.inner.outlook.borrow().waits_for.clone().filter(|_| began.elapsed() >= PATIENCE);
            problem.set(reason.map(|reason| format!("this node is not in a cluster: {reason}")));
            sleep(TICK_MIN).await;
        }
        self.tell(|outlook| outlook.waits_for = Some("the leader has not sent it the data yet".into()));
    }

    /// Returns the other initial members if all are ready to form a cluster with this node. The error says why this
    /// node must keep waiting.
    async fn find_founders(&self, founders: &Founders, mode: &EtcdMode) -> Result<Vec<DiscoveredNode>, String> {
        let Inner { me, parts, .. } = &*self.inner;
        // Skip discovery if this node has already agreed on the initial members with its peers.
        if parts.data_dir.identity().pledge.promise.is_some() {
            return Ok(Vec::new());
        }
        if let Some(refusal) = mode.observations().refusal.clone() {
            return Err(refusal);
        }
        if let Some(claim) = mode.observations().claim.as_ref().filter(|_| me.mode == Mode::Alone) {
            return Err(why_claimed(claim));
        }
        if me.mode == Mode::Join {
            return Err(
                "no leader answers at the peer URLs in --initial-cluster. Check that a majority of the members \
                        is up"
                    .into(),
            );
        }
        let others: Vec<_> = founders.labels.iter().filter(|label| label.expected_name != me.name).collect();
        let answers =
            join_all(others.iter().map(|label| self.ask(label.peer_urls[0].clone(), BootstrapRequest::Ask))).await;
        let obstacles =
            others.iter().zip(&answers).filter_map(|(label, answer)| founders.obstacle(label, answer.as_ref()));
        let obstacles: Vec<String> = obstacles.collect();
        if !obstacles.is_empty() {
            return Err(obstacles.join("; "));
        }
        let discovered =
            |answer: BootstrapState| DiscoveredNode { node: answer.node, cluster_id: None, is_alive: true };
        Ok(answers.into_iter().flatten().map(discovered).collect())
    }

    /// Watches for signs that this single-member cluster was formed by mistake, and rejects requests if so. Returns
    /// once a second member joins.
    async fn watch_other_clusters(&self, mode: &EtcdMode) {
        // Keep the last answer from each URL, so that a conflicting cluster is not forgotten when it goes down.
        let mut listed = BTreeMap::new();
        loop {
            let here = self.standing();
            if here.members > 1 {
                break;
            }
            if here.is_restored_alone() {
                let ask = async |url: &String| Some((url.clone(), self.ask_at(url, BootstrapRequest::Ask).await?));
                let urls: Vec<&String> = mode.listed_urls().collect();
                listed.extend(join_all(urls.into_iter().map(ask)).await.into_iter().flatten());
            }
            let copy = listed.values().find(|there| Fate::of(&here, there) == Fate::StopsAsCopy);
            let copy =
                copy.map(|there| why_copy(&mode.name, self.inner.parts.data_dir.path(), there, "--initial-cluster"));
            let claim =
                mode.observations().claim.clone().filter(|claim| Some(&claim.cluster_id) != here.cluster_id.as_ref());
            self.halt(copy.or(claim.as_ref().map(why_claimed)));
            sleep(TICK).await;
        }
        mode.observations().claim = None;
        self.halt(None);
        self.note_growth().await;
    }
}

fn why_claimed(claim: &ClaimRequest) -> String {
    let way_in = match (claim.has_started, claim.cluster_id.is_empty()) {
        (true, _) => "run `etcdctl member remove` and `etcdctl member add` there",
        (false, true) => "restore the same snapshot here",
        (false, false) => "start this node again",
    };
    format!(
        "the cluster at {} expects {} as a member, so this node serves no cluster of its own. If that cluster is \
         outdated, stop it and restart this node. To join it instead, move this node's data directory away, and {way_in}",
        claim.peer_urls.join(","),
        claim.name
    )
}
