//! Forms exactly one cluster from a set of new nodes, and detects clusters that were formed by accident.
//!
//! [`core`] defines the protocol. This module queries the peers, persists each decision before announcing it, and
//! initializes Raft. Every initial member installs the same membership before accepting Raft traffic, so the membership
//! survives the loss of any node.
//!
//! `joining.rs` decides which existing cluster an empty node joins. A node that loses its disk may start a new cluster
//! while its old one is down. [`encounter`] resolves that conflict.

pub mod core;
#[cfg(test)]
mod crash_tests;
pub mod encounter;
mod founders;
mod joining;
mod listed;
mod name_owner;
mod other_clusters;
#[cfg(test)]
mod simulation;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use mokv_base::problems::{self, Problem};
use mokv_base::types::NodeAddress;
use mokv_base::types::backoff::Backoff;
use mokv_proto::internal::{FormRequest, FormResponse};
use mokv_raft::identity::promise::{InitialMember, Proposal};
use mokv_raft::identity::{Identity, IdentityError, fresh_cluster_id};
use mokv_raft::peer::{ConnectionClass, RpcTarget};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Member, Parts, Raft};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use self::core::{
    BootstrapRequest, BootstrapState, BootstrapView, DiscoveredNode, LOOKING_FOR_CLUSTER, LocalNode, Mode, Step, take,
};
use self::founders::Founders;
use self::wire::{question_from_proto, question_to_proto, standing_from_proto, standing_to_proto};
use crate::discovery::{Namesake, PeerState, Peers, Reached};
use crate::timing::ASK_TIMEOUT;

/// Initial interval between bootstrap attempts. The interval grows while no progress is made.
const TICK_MIN: Duration = Duration::from_millis(100);
/// Maximum interval between bootstrap attempts.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Interval at which a member checks gossip for nodes of other clusters.
const CONFLICT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A node name conflict is considered resolved if it has not been reported for this long. Gossip reports an ongoing
/// conflict about twice a minute.
const NAMESAKE_HEARD_WITHIN: Duration = Duration::from_secs(90);

/// Time to search for an existing cluster before forming a single-node cluster. This allows for slow DNS and for peers
/// that are still starting.
const PATIENCE: Duration = Duration::from_secs(3);

/// Why a restored node does not serve clients yet.
const LOOKING_FOR_COPIES: &str = "this restored node is checking that no other node was restored from the same backup";

/// Channels through which a node observes the gossip state.
#[derive(Debug, Clone)]
pub struct GossipView {
    /// All nodes in the gossip pool.
    pub peers: watch::Receiver<Arc<Peers>>,
    /// Whether gossip has reached at least one configured join address. Also true if there are no other nodes to join.
    pub has_joined: watch::Receiver<bool>,
    /// The most recently seen node whose name conflicts with this node's name, if any.
    pub namesake: watch::Receiver<Option<Namesake>>,
    /// The nodes that the configured join addresses lead to.
    pub reached: watch::Receiver<Reached>,
    /// Tells gossip to contact this address, from which another cluster has claimed this node as its member.
    pub claimant: watch::Sender<Option<SocketAddr>>,
}

/// A node's bootstrap progress, and any conflicts with other nodes or clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootstrapStatus {
    /// The reason why the node has not joined a cluster yet.
    pub waits_for: Option<String>,
    /// A warning for the operator, for example that another cluster shares the gossip pool.
    pub warning: Option<String>,
    /// Whether the node must abandon its empty cluster to join another one. See `mokv_node::Node::dissolve`.
    pub must_dissolve: bool,
    /// The reason why the node has stopped serving clients after a conflict with another cluster. The node keeps its
    /// data.
    pub halted: Option<String>,
    /// Whether the node cannot join a cluster because another node is using its name.
    pub needs_name: bool,
}

/// Handle to a node's bootstrap process. Cheap to clone.
#[derive(Clone)]
pub struct Bootstrap {
    inner: Arc<Inner>,
}

struct Inner {
    me: LocalNode,
    parts: Parts,
    gossip: Option<GossipView>,
    /// The initial members, if the node was started with etcd's flags.
    founders: Option<Arc<Founders>>,
    outlook: watch::Sender<BootstrapStatus>,
}

impl Bootstrap {
    /// Starts the bootstrap process, first completing any cluster formation that a restart interrupted. Must be called
    /// before the node accepts requests.
    ///
    /// If `gossip` is `None` and the mode is `Alone`, a single-node cluster is formed immediately.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk write or Raft initialization fails.
    pub fn start(me: LocalNode, parts: Parts, gossip: Option<GossipView>) -> BoxFuture<'static, Result<Self, String>> {
        Box::pin(async move {
            if parts.raft.membership().awaits_founders() {
                return Err("it was restored with --initial-cluster, so it must be started with `mokv etcd`".into());
            }
            let bootstrap = Self {
                inner: Arc::new(Inner { me, parts, gossip, founders: None, outlook: watch::Sender::default() }),
            };
            bootstrap.finish_founding().await?;
            match bootstrap.inner.gossip.clone() {
                Some(gossip) => {
                    // If the backup was restored on every node, as is usual with etcd, each would accept its own writes.
                    let is_restored_alone =
                        bootstrap.inner.parts.data_dir.identity().origin.is_some_and(|origin| !origin.has_grown);
                    if is_restored_alone && matches!(bootstrap.inner.me.mode, Mode::Expect(_)) {
                        bootstrap.tell(|outlook| outlook.halted = Some(LOOKING_FOR_COPIES.into()));
                    }
                    bootstrap.inner.parts.tasks.spawn(bootstrap.clone().run(gossip));
                }
                None if bootstrap.inner.me.mode == Mode::Alone => bootstrap.form_alone().await?,
                None => {}
            }
            Ok(bootstrap)
        })
    }

    /// Returns a channel that tracks the node's bootstrap status.
    pub fn outlook(&self) -> watch::Receiver<BootstrapStatus> {
        self.inner.outlook.subscribe()
    }

    /// Returns the reason why this node must not serve clients, or `None` if it may serve them.
    pub fn halted(&self) -> Option<String> {
        self.inner.outlook.borrow().halted.clone()
    }

    /// Handles a bootstrap request from a peer and returns this node's resulting state.
    ///
    /// # Errors
    ///
    /// Returns an error if a disk write fails. The change may still have been persisted.
    pub async fn answer(&self, request: FormRequest) -> Result<FormResponse, Status> {
        let question =
            question_from_proto(request).ok_or_else(|| Status::invalid_argument("the bootstrap request is empty"))?;
        let refuses = match (&self.inner.founders, &question) {
            (Some(founders), BootstrapRequest::Promise(proposal)) => !founders.accepts(&proposal.cluster_id),
            _ => self.discovered().iter().any(|peer| peer.cluster_id.is_some()),
        };
        let who = self.inner.me.clone();
        let changed = self.change(move |identity| take(&who, identity, question, refuses)).await;
        changed.map_err(Status::unavailable)?;
        Ok(standing_to_proto(self.standing()))
    }

    fn standing(&self) -> BootstrapState {
        let Inner { me, parts, founders, .. } = &*self.inner;
        BootstrapState {
            fingerprint: founders.as_ref().map_or(0, |founders| founders.fingerprint),
            members: parts.raft.members().len(),
            is_taken: parts.store.stats().is_taken(),
            addresses: self.member_addresses().collect(),
            ..me.standing(&parts.data_dir.identity())
        }
    }

    fn member_addresses(&self) -> impl Iterator<Item = NodeAddress> {
        let members = self.inner.parts.raft.members().into_iter();
        members.map(|Member { node_id: id, info: MemberInfo { name, rpc_addr, .. }, .. }| NodeAddress {
            id,
            name,
            rpc_addr,
        })
    }

    /// Returns this node and the members that gossip reports as alive. A member that lost its disk is excluded, because
    /// it has a new node ID.
    fn running_members(&self) -> Vec<NodeAddress> {
        let me = self.inner.parts.caller.node_id;
        let seen: BTreeSet<NodeId> =
            self.discovered().into_iter().filter(|peer| peer.is_alive).map(|peer| peer.node.id).collect();
        self.member_addresses().filter(|member| member.id == me || seen.contains(&member.id)).collect()
    }

    /// Applies `rule` to the persisted identity. The update runs in its own task, so it completes even if the caller is
    /// cancelled.
    async fn change(&self, rule: impl FnOnce(&mut Identity) + Send + 'static) -> Result<(), String> {
        let this = self.clone();
        let changing = self.inner.parts.tasks.spawn(async move { this.change_now(rule).await });
        changing.await.unwrap_or_else(|_| Err("the node is stopping".into()))
    }

    /// Applies `rule` to the persisted identity. If the node thereby joins a new cluster, Raft is initialized before
    /// peers can reach it.
    async fn change_now(&self, rule: impl FnOnce(&mut Identity)) -> Result<(), String> {
        let Parts { data_dir, raft, .. } = &self.inner.parts;
        let initialize = |identity: &Identity| {
            let (raft, founding) = (raft.clone(), founding(identity, self.inner.founders.as_deref()));
            async move {
                match founding {
                    Some(members) => initialize(&raft, members).await,
                    None => Ok(()),
                }
            }
            .boxed()
        };
        data_dir.change(rule, initialize).await.map_err(|error| error.to_string())?;
        self.finish_founding().await
    }

    /// Completes cluster formation by initializing Raft and then clearing the stored promise. Does nothing unless this
    /// node has just joined as an initial member.
    async fn finish_founding(&self) -> Result<(), String> {
        let Parts { data_dir, raft, .. } = &self.inner.parts;
        let Some(members) = founding(&data_dir.identity(), self.inner.founders.as_deref()) else { return Ok(()) };
        initialize(raft, members).await.map_err(|error| error.to_string())?;
        let forget = |identity: &mut Identity| {
            if identity.cluster_id.is_some() {
                identity.pledge.promise = None;
            }
        };
        data_dir.amend(forget).await.map_err(|error| error.to_string())
    }

    async fn form_alone(&self) -> Result<(), String> {
        let identity = self.inner.parts.data_dir.identity();
        let is_free = identity.cluster_id.is_none() && identity.pledge.promise.is_none() && identity.generation == 1;
        if is_free {
            let view = BootstrapView {
                me: &self.inner.me,
                identity: &identity,
                discovered: &[],
                has_looked: true,
                is_impatient: true,
            };
            let step = view.decide(&[], self.fresh_cluster_id());
            self.change(move |now| step.carry_out(&identity, now)).await?;
        }
        Ok(())
    }

    fn fresh_cluster_id(&self) -> String {
        let random = fresh_cluster_id(&self.inner.parts.tasks);
        self.inner.founders.as_ref().map(|founders| founders.cluster_id(&random)).unwrap_or(random)
    }

    /// Returns the other mökv nodes in gossip, except those that have left. The nodes that the join addresses
    /// lead to come first, because the status names the first cluster as the one that this node waits for.
    fn discovered(&self) -> Vec<DiscoveredNode> {
        let Inner { parts: Parts { caller, .. }, gossip, .. } = &*self.inner;
        let Some(gossip) = gossip else { return Vec::new() };
        let peers = gossip.peers.borrow();
        let seen = peers.values().filter(|peer| peer.state != PeerState::Left);
        let ours = seen.filter_map(|peer| {
            let tags = peer.tags.as_ref().filter(|tags| tags.node_id != caller.node_id)?;
            Some(DiscoveredNode {
                node: NodeAddress { id: tags.node_id, name: peer.name.clone(), rpc_addr: tags.rpc_addr.clone() },
                cluster_id: tags.cluster_id.clone(),
                is_alive: peer.state == PeerState::Alive,
            })
        });
        let (mut discovered, reached) = (ours.collect::<Vec<_>>(), self.reached());
        discovered.sort_by_key(|peer| !reached.contains(&peer.node.id));
        discovered
    }

    /// Returns the node whose name conflicts with this node's name, if one was seen recently.
    fn namesake(&self) -> Option<Namesake> {
        let namesake = self.inner.gossip.as_ref()?.namesake.borrow().clone();
        namesake.filter(|namesake| namesake.heard.elapsed() < NAMESAKE_HEARD_WITHIN)
    }

    async fn run(self, mut gossip: GossipView) {
        let mut cluster_id = self.inner.parts.data_dir.watch_cluster_id();
        let first = Backoff::new(TICK_MIN, TICK_MAX);
        let (began, mut backoff) = (Instant::now(), first);
        if self.inner.me.mode == Mode::Alone && cluster_id.borrow().is_none() {
            self.tell(|outlook| outlook.waits_for = Some(LOOKING_FOR_CLUSTER.into()));
            // Claims can arrive only once the node serves its peers, which it does when gossip starts.
            drop(timeout(PATIENCE, gossip.has_joined.wait_for(|has_joined| *has_joined)).await);
            sleep(self.claim_timeout()).await;
        }
        let mut rng = self.inner.parts.tasks.rng();
        loop {
            let is_in = cluster_id.borrow_and_update().is_some();
            gossip.peers.borrow_and_update();
            gossip.namesake.borrow_and_update();
            let has_joined = *gossip.has_joined.borrow_and_update();
            let pause = if self.is_looking_for_copies() && !has_joined && began.elapsed() < PATIENCE {
                TICK_MIN
            } else if is_in {
                self.check_other_clusters().await;
                CONFLICT_CHECK_INTERVAL
            } else {
                let has_news = self.round(&self.discovered(), has_joined, began.elapsed() >= PATIENCE).await;
                if has_news {
                    backoff = first;
                }
                // Add jitter so that competing nodes don't keep retrying in lockstep.
                backoff.pause().mul_f64(rng.random_range(0.75..1.25))
            };
            tokio::select! {
                biased;
                changed = cluster_id.changed() => if changed.is_err() { return },
                changed = gossip.peers.changed() => if changed.is_err() { return },
                changed = gossip.has_joined.changed(), if !is_in => if changed.is_err() { return },
                changed = gossip.namesake.changed() => if changed.is_err() { return },
                () = sleep(pause) => {}
            }
        }
    }

    /// Runs one bootstrap round: queries the peers, chooses a step, and applies it. Returns `true` if it made progress.
    async fn round(&self, discovered: &[DiscoveredNode], has_looked: bool, is_impatient: bool) -> bool {
        let Inner { me, parts, .. } = &*self.inner;
        // Wait while another node is using this node's name, because the conflict hides this node from its peers.
        if let Some(namesake) = self.namesake() {
            let reason = format!("{}. Give this node another name with --node-name", named_like(&me.name, &namesake));
            self.tell(|outlook| (outlook.waits_for, outlook.needs_name) = (Some(reason), true));
            return false;
        }
        self.tell(|outlook| outlook.needs_name = false);
        let identity = parts.data_dir.identity();
        let view = BootstrapView { me, identity: &identity, discovered, has_looked, is_impatient };
        let answers = join_all(view.questions().into_iter().map(|(address, question)| self.ask(address, question)));
        let answers: Vec<BootstrapState> = answers.await.into_iter().flatten().collect();
        let step = view.decide(&answers, self.fresh_cluster_id());
        if let Step::Wait(mut reason) = step {
            if view.cluster_seen().is_some_and(|peer| !self.reached().contains(&peer.node.id)) {
                reason = format!(
                    "{reason}. No address in --retry-join has led to that cluster, so this node joins it only in place of a \
                     member with the same name and address, or after `mokv member add {}`",
                    me.rpc_addr
                );
            }
            self.tell(|outlook| outlook.waits_for = Some(reason));
            return false;
        }
        if let Some(claimant) = self.claimant().filter(|_| matches!(step, Step::Propose(_))) {
            let reason = format!(
                "a running cluster has a member at this node's address, so this node forms no cluster of its own. To join it, \
                 this node must reach {claimant} by gossip: check that port and the gossip key"
            );
            self.tell(|outlook| outlook.waits_for = Some(reason));
            return false;
        }
        // A node that was reset to join another cluster must not form its own cluster again. See `DataDir::start_anew`.
        if me.mode == Mode::Alone && identity.generation > 1 && matches!(step, Step::Propose(_)) {
            let reason = "this node dissolved its own cluster and is waiting to be added to another one";
            self.tell(|outlook| outlook.waits_for = Some(reason.into()));
            return false;
        }
        log_step(&step, &identity);
        let forms = matches!(step, Step::Form);
        let promise = identity.pledge.promise.clone();
        if let Err(error) = self.change(move |now| step.carry_out(&identity, now)).await {
            problems::report(Problem::Disk, format_args!("cannot write the identity file: {error}"));
            self.tell(|outlook| outlook.waits_for = Some(error));
            return false;
        }
        if forms && parts.data_dir.identity().cluster_id.is_some() {
            self.announce_formation(promise).await;
        }
        true
    }

    /// Notifies the other initial members that the cluster has formed, then starts an election. This avoids waiting a
    /// second or two for the first election timeout.
    async fn announce_formation(&self, promise: Option<Proposal>) {
        let Parts { caller, raft, .. } = &self.inner.parts;
        let Some(Proposal { cluster_id, initial_members }) = promise else { return };
        let others = initial_members.into_iter().filter(|member| member.node.id != caller.node_id);
        let told = others.map(|initial_member| {
            let question = BootstrapRequest::Formed { cluster_id: cluster_id.clone(), by: caller.node_id };
            self.ask(initial_member.node.rpc_addr, question)
        });
        join_all(told).await;
        raft.stand_for_election().await;
    }

    /// Asks the node at `address`. If that is a peer URL, the member's other peer URLs are tried too.
    async fn ask(&self, address: String, question: BootstrapRequest) -> Option<BootstrapState> {
        let labels = self.inner.founders.as_ref().map_or(&[][..], |founders| &founders.labels);
        let label = labels.iter().find(|label| label.peer_urls.contains(&address));
        for address in label.map_or(std::slice::from_ref(&address), |label| &label.peer_urls) {
            if let Some(answer) = self.ask_at(address, question.clone()).await {
                return Some(answer);
            }
        }
        None
    }

    async fn ask_at(&self, address: &str, question: BootstrapRequest) -> Option<BootstrapState> {
        let Parts { peers, caller, .. } = &self.inner.parts;
        let peer =
            peers.peer(caller, &RpcTarget { node_id: None, rpc_addr: address.to_owned() }, ConnectionClass::Forward);
        match timeout(ASK_TIMEOUT, peer.form(question_to_proto(question))).await {
            Ok(Ok(response)) => Some(standing_from_proto(response)),
            Ok(Err(status)) => {
                tracing::debug!(address, %status, "bootstrap request failed");
                None
            }
            Err(_) => None,
        }
    }

    /// Stops serving clients for the given reason, or resumes serving if `why` is `None`.
    fn halt(&self, why: Option<String>) {
        if self.tell(|outlook| outlook.halted.clone_from(&why)) {
            match why {
                Some(why) => tracing::error!("{why}"),
                None => tracing::info!("this node is serving clients again"),
            }
        }
    }

    /// Sets or clears the operator warning in the bootstrap status. Each new warning is logged once.
    fn warn(&self, warning: Option<String>) {
        let is_news = self.tell(|outlook| {
            let halted = outlook.halted.take();
            *outlook = BootstrapStatus { warning: warning.clone(), halted, ..BootstrapStatus::default() };
        });
        if let Some(warning) = warning.filter(|_| is_news) {
            tracing::warn!("{warning}");
        }
    }

    /// Updates the bootstrap status and returns whether it changed.
    fn tell(&self, change: impl FnOnce(&mut BootstrapStatus)) -> bool {
        self.inner.outlook.send_if_modified(|outlook| {
            let mut now = outlook.clone();
            change(&mut now);
            // Never clear `must_dissolve`, because the decision to dissolve the cluster is final.
            now.must_dissolve |= outlook.must_dissolve;
            let is_news = now != *outlook;
            *outlook = now;
            is_news
        })
    }
}

fn named_like(name: &str, namesake: &Namesake) -> String {
    format!("the name {name} is already used by the node with gossip address {}", namesake.gossip_addr)
}

/// Returns the initial membership if this node has joined a new cluster but may not have initialized Raft yet.
fn founding(identity: &Identity, founders: Option<&Founders>) -> Option<BTreeMap<NodeId, MemberInfo>> {
    identity.cluster_id.as_ref()?;
    let initial_members = &identity.pledge.promise.as_ref()?.initial_members;
    let member = |InitialMember { node: NodeAddress { id, name, rpc_addr }, .. }: &InitialMember| {
        let labelled = founders.and_then(|founders| founders.member_info(name, rpc_addr));
        (*id, labelled.unwrap_or_else(|| MemberInfo::new(name.clone(), rpc_addr.clone())))
    };
    Some(initial_members.iter().map(member).collect())
}

/// Initializes Raft with `members`, unless it is already initialized.
async fn initialize(raft: &Raft, members: BTreeMap<NodeId, MemberInfo>) -> Result<(), IdentityError> {
    let initialized = match (raft.is_initialized().await, raft.membership()) {
        (false, _) => raft.initialize(members).await,
        (true, restored) if restored.awaits_founders() => raft.initialize_restored(&restored, members).await,
        (true, _) => Ok(()),
    };
    initialized.map_err(|error| IdentityError::NotFounded(error.to_string()))
}

fn log_step(step: &Step, identity: &Identity) {
    let promised = identity.pledge.promise.as_ref().map(|promise| promise.cluster_id.as_str());
    match step {
        Step::Wait(_) => {}
        Step::Propose(Proposal { cluster_id, initial_members }) => {
            let names: Vec<&str> = initial_members.iter().map(|member| member.node.name.as_str()).collect();
            tracing::info!(cluster_id, initial_members = names.join(", "), "proposing a cluster");
        }
        Step::Form => tracing::info!(cluster_id = promised, "all initial members have promised: the cluster is formed"),
        Step::Follow(node_id) => {
            tracing::info!(cluster_id = promised, node_id, "joining the cluster formed by another initial member")
        }
        Step::Release => tracing::info!(
            cluster_id = promised,
            "abandoning the proposed cluster because an initial member rejected it"
        ),
    }
}
