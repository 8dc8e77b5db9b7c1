//! The bootstrap protocol, as pure functions of the node's persisted identity and its peers' responses. There is no
//! other state, so a restarted node resumes where it left off.
//!
//! # Why only one cluster forms
//!
//! Each node has a *turn*, a counter that increases whenever the node accepts or rejects a proposal. A proposal lists
//! the initial members and their current turns. A node can only accept ("promise") a proposal in the listed turn, and
//! persists its decision before responding.
//!
//! Once a node knows that all initial members have promised, it *forms* the cluster by storing the cluster ID in its
//! identity. A node withdraws a promise only if another initial member has rejected the proposal, which means that the
//! proposal can never succeed. Two formed clusters therefore never share an initial member.
//!
//! The protocol does not depend on timeouts. Nodes wait indefinitely for a missing initial member, even one that lost
//! its disk, because the disk could reappear with a promise on it. The waiting nodes report which member is missing.
//! They hold no data yet, so an operator can clear their data directories and restart them.

use std::collections::BTreeMap;

use mokv_base::types::{NodeAddress, NodeId};
use mokv_raft::identity::promise::{InitialMember, Proposal};
use mokv_raft::identity::{Identity, Origin};

/// Why a node with `bootstrap` has not formed its cluster yet.
pub(super) const LOOKING_FOR_CLUSTER: &str = "looking for an existing cluster before forming a new one";

/// Determines how a new node forms or joins a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Wait to be added to an existing cluster.
    #[default]
    Join,
    /// Form a single-node cluster if no existing cluster is found.
    Alone,
    /// Form a cluster once this many nodes are available, including this one.
    Expect(usize),
}

impl Mode {
    /// Returns the number of nodes needed to form a cluster, or 0 if this node only joins existing clusters.
    pub fn expects(self) -> usize {
        match self {
            Self::Join => 0,
            Self::Alone => 1,
            Self::Expect(nodes) => nodes,
        }
    }
}

/// A request sent between nodes during bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapRequest {
    /// Queries the node's bootstrap state without changing it.
    Ask,
    /// Requests the node's promise to join the proposed cluster.
    Promise(Proposal),
    /// Notifies the node that the cluster it promised to join has formed.
    Formed {
        /// ID of the newly formed cluster.
        cluster_id: String,
        /// ID of the sender, which is already a member of the cluster.
        by: NodeId,
    },
}

/// A node's bootstrap state, as reported to its peers. A promise is always persisted before it is reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootstrapState {
    /// The node's ID, name and address.
    pub node: NodeAddress,
    /// ID of the cluster that the node belongs to, if any.
    pub cluster_id: Option<String>,
    /// Number of cluster proposals that the node has accepted or rejected. Each proposal includes this counter, so that
    /// the node can recognize and ignore outdated proposals.
    pub turn: u64,
    /// ID of the proposed cluster that the node has promised to join, if any.
    pub promised: Option<String>,
    /// Number of nodes that this node needs to form a cluster. See [`Mode::expects`].
    pub expects: usize,
    /// Whether the node has the setting `restore-from`.
    pub restores: bool,
    /// A hash of the node's cluster token, initial members and restored data. 0 unless it was started with etcd's
    /// flags.
    pub fingerprint: u64,
    /// Number of members in the node's cluster.
    pub members: usize,
    /// Whether a client has ever written to the node's cluster.
    pub is_taken: bool,
    /// Addresses of the members of the node's cluster.
    pub addresses: Vec<NodeAddress>,
    /// Identifies the original cluster if this cluster was restored from a backup or recovered. Only the new cluster's
    /// first member stores this value.
    pub origin: Option<Origin>,
}

impl BootstrapState {
    /// Returns whether the node's cluster was restored or recovered and has never had a second member.
    pub fn is_restored_alone(&self) -> bool {
        self.members == 1 && self.origin.as_ref().is_some_and(|origin| !origin.has_grown)
    }
}

/// A node discovered through gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredNode {
    /// The node's ID, name and address.
    pub node: NodeAddress,
    /// ID of the cluster that the node belongs to, if any.
    pub cluster_id: Option<String>,
    /// Whether gossip reports the node as alive. Dead nodes are listed too, because their cluster ID shows that a
    /// cluster already exists.
    pub is_alive: bool,
}

/// The local node's bootstrap configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    /// Name of this node.
    pub name: String,
    /// The address at which other nodes reach this node.
    pub rpc_addr: String,
    /// Whether this node should form a new cluster or join an existing one.
    pub mode: Mode,
    /// Whether this node has the setting `restore-from`.
    pub restores: bool,
}

impl LocalNode {
    /// Builds this node's bootstrap state from its persisted identity.
    pub fn standing(&self, identity: &Identity) -> BootstrapState {
        let promise = identity.pledge.promise.as_ref();
        BootstrapState {
            node: NodeAddress { id: identity.node_id, name: self.name.clone(), rpc_addr: self.rpc_addr.clone() },
            cluster_id: identity.cluster_id.clone(),
            turn: identity.pledge.turn,
            promised: promise.map(|promise| promise.cluster_id.clone()),
            expects: self.mode.expects(),
            restores: self.restores,
            origin: identity.origin.clone(),
            ..BootstrapState::default()
        }
    }
}

/// Applies a peer's bootstrap request to `identity`. If `sees_cluster` is true, this node has discovered an existing
/// cluster and rejects all proposals.
pub fn take(me: &LocalNode, identity: &mut Identity, question: BootstrapRequest, sees_cluster: bool) {
    if identity.cluster_id.is_some() {
        return;
    }
    match (question, &identity.pledge.promise) {
        (BootstrapRequest::Promise(proposal), None) => {
            let is_wanted = me.mode == Mode::Expect(proposal.initial_members.len()) && !sees_cluster;
            promise_or_refuse(identity, proposal, is_wanted);
        }
        (BootstrapRequest::Formed { cluster_id, .. }, Some(promise)) if promise.cluster_id == cluster_id => {
            identity.cluster_id = Some(cluster_id);
        }
        (BootstrapRequest::Ask | BootstrapRequest::Promise(_) | BootstrapRequest::Formed { .. }, _) => {}
    }
}

/// Accepts or rejects a proposal to form a cluster.
///
/// The proposal is ignored unless it is valid and matches this node's `turn` counter. Each decision increments the
/// counter, so a rejected proposal can never be accepted later.
fn promise_or_refuse(identity: &mut Identity, proposal: Proposal, is_wanted: bool) {
    let pledge = &mut identity.pledge;
    let is_for_now =
        proposal.initial_member(identity.node_id).is_some_and(|initial_member| initial_member.turn == pledge.turn);
    if !is_for_now || !proposal.is_sound() {
        return;
    }
    pledge.turn += 1;
    pledge.promise = is_wanted.then_some(proposal);
}

/// The next action in the bootstrap protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Do nothing for now. The string explains the reason to the operator.
    Wait(String),
    /// Propose a new cluster and promise to join it.
    Propose(Proposal),
    /// Become the first member of the proposed cluster, because all initial members have promised to join.
    Form,
    /// Join the proposed cluster, because the given node has already joined it.
    Follow(NodeId),
    /// Withdraw this node's promise, because the proposed cluster can no longer form.
    Release,
}

impl Step {
    /// Applies this bootstrap step to the node's `identity`. The step was chosen based on `decided_for`, so it is
    /// skipped if the identity has changed since then.
    pub fn carry_out(self, decided_for: &Identity, identity: &mut Identity) {
        if identity != decided_for {
            return;
        }
        match (self, &mut identity.pledge.promise) {
            (Self::Propose(proposal), none) => {
                // A single-node cluster needs no other promises, so it forms immediately.
                identity.cluster_id = (proposal.initial_members.len() == 1).then(|| proposal.cluster_id.clone());
                *none = Some(proposal);
                identity.pledge.turn += 1;
            }
            (Self::Form | Self::Follow(_), Some(promise)) => {
                identity.cluster_id = Some(promise.cluster_id.clone());
            }
            (Self::Release, promise) => *promise = None,
            (Self::Wait(_) | Self::Form | Self::Follow(_), _) => {}
        }
    }
}

/// The inputs that a node without a cluster uses to choose its next bootstrap step.
#[derive(Debug)]
pub struct BootstrapView<'a> {
    /// The local node's bootstrap configuration.
    pub me: &'a LocalNode,
    /// The local node's persisted identity.
    pub identity: &'a Identity,
    /// The other nodes discovered through gossip.
    pub discovered: &'a [DiscoveredNode],
    /// Whether this node has contacted one of its join addresses and received a list of peers. Always `true` if no join
    /// addresses are configured.
    pub has_looked: bool,
    /// Whether the timeout for discovering an existing cluster has expired.
    pub is_impatient: bool,
}

impl BootstrapView<'_> {
    /// Returns the requests to send before choosing the next step, keyed by peer address.
    pub fn questions(&self) -> BTreeMap<String, BootstrapRequest> {
        let addresses: Vec<(&str, BootstrapRequest)> = match &self.identity.pledge.promise {
            Some(promise) => {
                let question = BootstrapRequest::Promise(promise.clone());
                self.addresses_of(promise).map(|address| (address, question.clone())).collect()
            }
            None if self.me.mode == Mode::Join || self.cluster_seen().is_some() => Vec::new(),
            None => self.empty_ones().map(|peer| (peer.node.rpc_addr.as_str(), BootstrapRequest::Ask)).collect(),
        };
        let others = addresses.into_iter().filter(|(address, _)| *address != self.me.rpc_addr);
        others.map(|(address, question)| (address.to_owned(), question)).collect()
    }

    /// Returns the addresses at which to contact the members of the proposed cluster.
    ///
    /// A member's address may have changed, so the result also includes any live peer with the same ID or name.
    fn addresses_of<'b>(&'b self, proposal: &'b Proposal) -> impl Iterator<Item = &'b str> {
        let is_initial_member = |peer: &&DiscoveredNode| {
            let is_same = |member: &InitialMember| member.node.id == peer.node.id || member.node.name == peer.node.name;
            proposal.initial_members.iter().any(is_same)
        };
        let seen = self.discovered.iter().filter(|peer| peer.is_alive).filter(is_initial_member);
        let named = proposal.initial_members.iter().map(|member| member.node.rpc_addr.as_str());
        named.chain(seen.map(|peer| peer.node.rpc_addr.as_str()))
    }

    /// Returns a discovered node that already belongs to a cluster, even if that node is down.
    pub fn cluster_seen(&self) -> Option<&DiscoveredNode> {
        self.discovered.iter().find(|peer| peer.cluster_id.is_some() && peer.node.id != self.identity.node_id)
    }

    fn empty_ones(&self) -> impl Iterator<Item = &DiscoveredNode> {
        let id = self.identity.node_id;
        self.discovered.iter().filter(move |peer| peer.is_alive && peer.cluster_id.is_none() && peer.node.id != id)
    }

    /// Chooses the next step from the responses to [`BootstrapView::questions`]. `fresh_id` is the cluster ID to use for a new
    /// proposal.
    pub fn decide(&self, answers: &[BootstrapState], fresh_id: String) -> Step {
        match &self.identity.pledge.promise {
            Some(promise) => self.decide_promised(promise, answers),
            None => self.decide_free(answers, fresh_id),
        }
    }

    fn decide_free(&self, answers: &[BootstrapState], fresh_id: String) -> Step {
        if let Some(peer) = self.cluster_seen() {
            return self.wait_for(&peer.node.name, peer.cluster_id.as_deref().unwrap_or_default());
        }
        let member = answers.iter().find_map(|answer| Some((answer, answer.cluster_id.as_deref()?)));
        if let Some((member, cluster_id)) = member {
            return self.wait_for(&member.node.name, cluster_id);
        }
        if let Some((other, promised)) = answers.iter().find_map(|other| Some((other, other.promised.as_ref()?))) {
            return Step::Wait(format!("{} is about to form cluster {promised}", other.node.name));
        }
        match self.me.mode {
            Mode::Join => {
                Step::Wait("no cluster was found, and this node is not configured to form one: set --retry-join, or look in the log for why its addresses fail. Read replicas do not count towards bootstrap-expect".into())
            }
            Mode::Alone => self.decide_alone(answers, fresh_id),
            Mode::Expect(nodes) => self.decide_together(nodes, answers, fresh_id),
        }
    }

    fn wait_for(&self, name: &str, cluster_id: &str) -> Step {
        Step::Wait(format!(
            "waiting for cluster {cluster_id} of {name} to add this node, which requires a majority of its voters to be up and \
             ready. `mokv doctor` shows what blocks it. If the voters are permanently lost, see `mokv recover --help`"
        ))
    }

    fn decide_alone(&self, answers: &[BootstrapState], fresh_id: String) -> Step {
        let lower = answers.iter().find(|other| other.expects == 1 && other.node.name < self.me.name);
        if let Some(lower) = lower {
            return Step::Wait(format!(
                "waiting for {}, which is also forming a cluster and has priority",
                lower.node.name
            ));
        }
        let has_answered = |peer: &DiscoveredNode| answers.iter().any(|answer| answer.node.id == peer.node.id);
        let knows_all = self.has_looked && self.empty_ones().all(has_answered);
        if !knows_all && !self.is_impatient {
            return Step::Wait(LOOKING_FOR_CLUSTER.into());
        }
        Step::Propose(Proposal {
            cluster_id: fresh_id,
            initial_members: vec![initial_member_of(&self.me.standing(self.identity))],
        })
    }

    fn decide_together(&self, nodes: usize, answers: &[BootstrapState], fresh_id: String) -> Step {
        if let Some(alone) = answers.iter().find(|other| other.expects == 1) {
            return Step::Wait(format!(
                "waiting for {}, which is configured to form a cluster by itself",
                alone.node.name
            ));
        }
        let me = self.me.standing(self.identity);
        let mut candidates: BTreeMap<&str, &BootstrapState> = BTreeMap::from([(me.node.name.as_str(), &me)]);
        for other in answers.iter().filter(|other| other.expects == nodes) {
            candidates.entry(&other.node.name).or_insert(other);
        }
        if candidates.len() < nodes {
            let others: Vec<&str> = candidates.keys().copied().collect();
            return Step::Wait(format!("found {} of {nodes} nodes: {}", candidates.len(), others.join(", ")));
        }
        // A leader without restore-from would let clients write to the empty store, which cancels the restore.
        let one_that = |restores: bool| candidates.values().find(|candidate| candidate.restores == restores);
        if let (Some(with), Some(without)) = (one_that(true), one_that(false)) {
            return Step::Wait(format!(
                "{} has the setting restore-from, but {} lacks it. Set it on all nodes or on none",
                with.node.name, without.node.name
            ));
        }
        let first = candidates.keys().next().copied().unwrap_or_default();
        if first != self.me.name {
            return Step::Wait(format!("{first} is about to propose a cluster"));
        }
        let initial_members = candidates.values().take(nodes).map(|candidate| initial_member_of(candidate)).collect();
        Step::Propose(Proposal { cluster_id: fresh_id, initial_members })
    }

    fn decide_promised(&self, proposal: &Proposal, answers: &[BootstrapState]) -> Step {
        let others = || proposal.initial_members.iter().filter(|member| member.node.id != self.identity.node_id);
        let answer_of =
            |initial_member: &InitialMember| answers.iter().find(|answer| answer.node.id == initial_member.node.id);
        let known = || others().filter_map(|initial_member| Some((initial_member, answer_of(initial_member)?)));
        let is_in = |answer: &BootstrapState| answer.cluster_id.as_ref() == Some(&proposal.cluster_id);
        let has_promised = |answer: &BootstrapState| answer.promised.as_ref() == Some(&proposal.cluster_id);

        if let Some((member, _)) = known().find(|(_, answer)| is_in(answer)) {
            return Step::Follow(member.node.id);
        }
        let has_refused = |(initial_member, answer): (&InitialMember, &BootstrapState)| {
            !has_promised(answer) && (answer.turn > initial_member.turn || answer.cluster_id.is_some())
        };
        if known().any(has_refused) {
            return Step::Release;
        }
        match others().all(|initial_member| answer_of(initial_member).is_some_and(has_promised)) {
            true => Step::Form,
            false => Step::Wait(self.missing(proposal, answers)),
        }
    }

    /// Returns a message for the operator that names the missing initial members and explains how to proceed.
    fn missing(&self, proposal: &Proposal, answers: &[BootstrapState]) -> String {
        let silent = proposal.initial_members.iter().filter(|initial_member| {
            initial_member.node.id != self.identity.node_id
                && !answers.iter().any(|answer| answer.node.id == initial_member.node.id)
        });
        let has_lost_disk =
            |initial_member: &&InitialMember| answers.iter().any(|answer| answer.node.name == initial_member.node.name);
        let (lost, silent): (Vec<&InitialMember>, Vec<&InitialMember>) = silent.partition(has_lost_disk);
        let cluster_id = &proposal.cluster_id;
        if !lost.is_empty() {
            let names: Vec<&str> = lost.iter().map(|member| member.node.name.as_str()).collect();
            return format!(
                "{} lost its data while cluster {cluster_id} was being formed, so this node cannot finish forming it. If that \
                 cluster never served, stop this node, move its data directory away, and start it again",
                names.join(", ")
            );
        }
        let silent: Vec<String> = silent
            .iter()
            .map(|initial_member| format!("{} at {}", initial_member.node.name, initial_member.node.rpc_addr))
            .collect();
        let who = if silent.is_empty() { "the others".to_owned() } else { silent.join(", ") };
        format!("waiting for {who} to finish forming cluster {cluster_id}: start them")
    }
}

fn initial_member_of(state: &BootstrapState) -> InitialMember {
    InitialMember { node: state.node.clone(), turn: state.turn }
}

#[cfg(test)]
mod tests {
    use mokv_raft::identity::promise::Pledge;

    use super::*;

    const P: &str = "0123456789abcdef0123456789abcdef";

    fn name(node_id: NodeId) -> String {
        format!("node-{node_id}")
    }

    fn me(mode: Mode) -> LocalNode {
        LocalNode { name: name(1), rpc_addr: format!("{}:1", name(1)), mode, restores: false }
    }

    fn node(id: NodeId, name: String) -> NodeAddress {
        NodeAddress { id, rpc_addr: format!("{name}:1"), name }
    }

    fn standing(node_id: NodeId) -> BootstrapState {
        BootstrapState { node: node(node_id, name(node_id)), expects: 3, ..BootstrapState::default() }
    }

    fn promised(node_id: NodeId) -> BootstrapState {
        BootstrapState { turn: 1, promised: Some(P.into()), ..standing(node_id) }
    }

    /// Returns a proposal for nodes 1, 2 and 3, all at turn 0.
    fn proposal() -> Proposal {
        Proposal { cluster_id: P.into(), initial_members: [1, 2, 3].map(|id| initial_member_of(&standing(id))).into() }
    }

    fn empty() -> Identity {
        Identity::new(1, name(1))
    }

    fn promising() -> Identity {
        Identity { pledge: Pledge { turn: 1, promise: Some(proposal()) }, ..empty() }
    }

    fn discovered_node(node_id: NodeId, cluster_id: Option<&str>) -> DiscoveredNode {
        DiscoveredNode { node: standing(node_id).node, cluster_id: cluster_id.map(Into::into), is_alive: true }
    }

    fn decide(mode: Mode, identity: &Identity, discovered: &[DiscoveredNode], answers: &[BootstrapState]) -> Step {
        let view = BootstrapView { me: &me(mode), identity, discovered, has_looked: false, is_impatient: false };
        view.decide(answers, P.into())
    }

    fn waits(step: &Step) -> bool {
        matches!(step, Step::Wait(_))
    }

    #[test]
    fn promise_is_released_only_after_a_rejection() {
        let step = |answers: &[BootstrapState]| decide(Mode::Expect(3), &promising(), &[], answers);
        assert_eq!(step(&[promised(2), promised(3)]), Step::Form);
        assert!(waits(&step(&[])));
        assert!(waits(&step(&[promised(2)])));
        assert!(waits(&step(&[promised(2), standing(3)])), "it has not answered yet");
        let refused = BootstrapState { turn: 1, ..standing(3) };
        assert_eq!(step(&[promised(2), refused.clone()]), Step::Release);
        assert_eq!(step(&[BootstrapState { cluster_id: Some("other".into()), ..standing(3) }]), Step::Release);
        let member = BootstrapState { cluster_id: Some(P.into()), turn: 1, ..standing(2) };
        assert_eq!(step(std::slice::from_ref(&member)), Step::Follow(2));
        assert_eq!(step(&[member, refused]), Step::Follow(2));
    }

    #[test]
    fn bootstrap_waits_for_initial_member_that_lost_its_disk() {
        let successor = BootstrapState { node: node(9, name(3)), ..standing(9) };
        let step = |answers: &[BootstrapState]| decide(Mode::Expect(3), &promising(), &[], answers);
        let Step::Wait(why) = step(&[promised(2), successor]) else { panic!("expected Step::Wait") };
        assert!(why.starts_with("node-3 lost its data") && why.contains("move its data directory away"), "{why}");
        let Step::Wait(why) = step(&[promised(2)]) else { panic!("expected Step::Wait") };
        assert!(why.contains("node-3 at node-3:1") && why.contains("start them"), "{why}");
    }

    #[test]
    fn decision_on_a_proposal_is_final() {
        let take = |mode, identity: &Identity, question, sees_cluster| {
            let mut identity = identity.clone();
            take(&me(mode), &mut identity, question, sees_cluster);
            identity
        };
        let ask = || BootstrapRequest::Promise(proposal());
        assert_eq!(take(Mode::Expect(3), &empty(), ask(), false), promising());
        let refused = Identity { pledge: Pledge { turn: 1, promise: None }, ..empty() };
        assert_eq!(take(Mode::Expect(3), &empty(), ask(), true), refused, "it sees a cluster");
        assert_eq!(take(Mode::Expect(5), &empty(), ask(), false), refused, "the node expects a different cluster size");
        assert_eq!(take(Mode::Join, &empty(), ask(), false), refused);
        assert_eq!(take(Mode::Expect(3), &refused, ask(), false), refused, "its turn is over");
        let member = Identity { cluster_id: Some("c".into()), ..empty() };
        assert_eq!(take(Mode::Expect(3), &member, ask(), false), member);

        let formed = |by| BootstrapRequest::Formed { cluster_id: P.into(), by };
        let follower = take(Mode::Expect(3), &promising(), formed(2), false);
        assert_eq!(follower.cluster_id.as_deref(), Some(P));
        assert_eq!(take(Mode::Expect(3), &refused, formed(2), false), refused);
    }

    #[test]
    fn lowest_name_proposes_unless_a_cluster_exists() {
        let step = |discovered: &[DiscoveredNode], answers: &[BootstrapState]| {
            decide(Mode::Expect(3), &empty(), discovered, answers)
        };
        let Step::Propose(proposed) = step(&[], &[standing(3), standing(2), standing(4)]) else {
            panic!("no proposal")
        };
        assert_eq!(proposed, proposal());
        assert!(waits(&step(&[], &[standing(2)])));
        assert!(waits(&step(
            &[],
            &[standing(2), standing(3), BootstrapState { node: node(5, "a".into()), ..standing(5) }]
        )));
        assert!(waits(&step(&[], &[standing(2), BootstrapState { expects: 5, ..standing(3) }])));
        assert!(waits(&step(&[], &[standing(2), standing(3), promised(4)])));
        assert!(waits(&step(&[], &[standing(2), standing(3), BootstrapState { expects: 1, ..standing(4) }])));
        assert!(waits(&step(&[discovered_node(4, Some("c"))], &[standing(2), standing(3)])));
        let gone = DiscoveredNode { is_alive: false, ..discovered_node(4, Some("c")) };
        assert!(waits(&step(&[gone], &[standing(2), standing(3)])), "an offline cluster also prevents a proposal");
    }

    #[test]
    fn nodes_that_disagree_about_restore_from_form_no_cluster() {
        let answers = [standing(2), BootstrapState { restores: true, ..standing(3) }];
        let Step::Wait(why) = decide(Mode::Expect(3), &empty(), &[], &answers) else { panic!("expected Step::Wait") };
        assert!(why.starts_with("node-3 has the setting restore-from, but node-1 lacks it"), "{why}");
    }

    #[test]
    fn single_node_searches_for_a_cluster_until_timeout() {
        let identity = empty();
        let step = |discovered: &[DiscoveredNode], answers: &[BootstrapState], has_looked, is_impatient| {
            let view =
                BootstrapView { me: &me(Mode::Alone), identity: &identity, discovered, has_looked, is_impatient };
            view.decide(answers, P.into())
        };
        let proposes = |step: Step| matches!(step, Step::Propose(proposal) if proposal.initial_members.len() == 1);
        assert!(proposes(step(&[], &[], true, false)));
        assert!(waits(&step(&[], &[], false, false)), "the join addresses may be slow to respond");
        assert!(proposes(step(&[], &[], false, true)));
        assert!(waits(&step(&[discovered_node(2, Some("c"))], &[], true, true)));
        assert!(waits(&step(&[discovered_node(2, None)], &[], true, false)), "it may be in a cluster by now");
        assert!(waits(&step(
            &[discovered_node(2, None)],
            &[BootstrapState { cluster_id: Some("c".into()), ..standing(2) }],
            true,
            true
        )));
        assert!(proposes(step(
            &[discovered_node(2, None)],
            &[BootstrapState { expects: 0, ..standing(2) }],
            true,
            false
        )));
        assert!(waits(&step(
            &[],
            &[BootstrapState { expects: 1, node: node(2, "a".into()), ..standing(2) }],
            true,
            true
        )));
        assert!(proposes(step(&[], &[BootstrapState { expects: 1, ..standing(2) }], true, false)));
    }

    #[test]
    fn single_node_proposal_forms_immediately() {
        let view = BootstrapView {
            me: &me(Mode::Alone),
            identity: &empty(),
            discovered: &[],
            has_looked: true,
            is_impatient: false,
        };
        let mut identity = empty();
        view.decide(&[], P.into()).carry_out(&empty(), &mut identity);
        assert_eq!(identity.cluster_id.as_deref(), Some(P));
        let mut three = empty();
        Step::Propose(proposal()).carry_out(&empty(), &mut three);
        assert_eq!(three, promising());
    }
}
