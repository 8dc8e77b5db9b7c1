//! Adds a node as a learner, and promotes it to a voter.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mokv_base::types::error::RequestError;
use mokv_base::types::units::HostPort;
use mokv_proto::cluster;
use mokv_proto::internal::access_rules::{Mode, Restore};
use mokv_proto::internal::{AdoptRequest, IdentifyResponse};
use mokv_raft::peer::{RpcTarget, admin_error};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Member, Members, MembersChange};
use mokv_store::features::BASE_LEVEL;

use super::membership::Membership;
use super::{Step, no_member_any_more};
use crate::timing::ASK_TIMEOUT;

/// Returns the address under which to list a node that was found at `given`. Of two host names, the node's own counts,
/// because a stale answer of the name server may have led `given` to another node. A member that is already `listed`
/// under `given` keeps it, so that adding it again succeeds.
fn address_to_list<'a>(given: &'a str, advertised: &'a str, listed: Option<&str>) -> &'a str {
    let is_name =
        |address: &str| address.parse::<HostPort>().is_ok_and(|address| address.host.parse::<IpAddr>().is_err());
    if listed != Some(given) && is_name(given) && is_name(advertised) { advertised } else { given }
}

impl Membership {
    pub(super) async fn add(&self, request: cluster::AddMemberRequest) -> Result<cluster::Member, RequestError> {
        let newcomer = self.identify(&request.rpc_addr).await?;
        let node_id = newcomer.node_id;
        let known = self.settled().await?;
        let listed = known.get(node_id).map(|member| &*member.info.rpc_addr);
        let rpc_addr = address_to_list(&request.rpc_addr, &newcomer.rpc_addr, listed);
        self.check_newcomer(&newcomer, rpc_addr, &known)?;
        if known.get(node_id).is_none() {
            self.adopt(&newcomer, &request.rpc_addr, true).await?;
        }
        let info = MemberInfo::new(newcomer.name.clone(), rpc_addr.to_owned());
        let add = |members: &Members| {
            self.check_newcomer(&newcomer, rpc_addr, members)?;
            match members.get(node_id) {
                Some(_) => Ok(Step::Done),
                None => Ok(Step::Change(MembersChange::AddLearner(node_id, info.clone()))),
            }
        };
        let is_new = self.change_settled(add).await?.is_some();
        self.forget_expected(rpc_addr).await?;
        if request.learner || newcomer.never_votes {
            return self.view(node_id);
        }
        self.promote(node_id).await.map_err(|error| match error {
            RequestError::Unavailable { reason } if is_new => RequestError::OutcomeUnknown {
                reason: format!("the node was added, but may not be a voter yet: {reason}"),
            },
            error => error,
        })
    }

    /// Fetches the identity of the node at `rpc_addr`.
    pub(crate) async fn identify(&self, rpc_addr: &str) -> Result<IdentifyResponse, RequestError> {
        let peer = self.peer(&RpcTarget { node_id: None, rpc_addr: rpc_addr.to_owned() });
        peer.identify_within(ASK_TIMEOUT).await.map_err(|status| RequestError::Unavailable {
            reason: format!("no mökv node answers at {rpc_addr}: {}", status.message()),
        })
    }

    fn check_newcomer(&self, newcomer: &IdentifyResponse, rpc_addr: &str, known: &Members) -> Result<(), RequestError> {
        if let Some(member) = known.get(newcomer.node_id) {
            return match member.info.rpc_addr == rpc_addr {
                true => Ok(()),
                false => Err(RequestError::Refused(format!(
                    "node {} is already a member at {}",
                    newcomer.name, member.info.rpc_addr
                ))),
            };
        }
        self.check_welcome(newcomer)?;
        match known.members.iter().find(|member| member.info.name == newcomer.name) {
            Some(namesake) => Err(RequestError::Refused(format!(
                "a member named {} already exists (node {}, at {}): remove it first if this node replaces it",
                newcomer.name, namesake.node_id, namesake.info.rpc_addr
            ))),
            None => Ok(()),
        }
    }

    /// Checks that a node is eligible to join this cluster. Conflicts with existing members are checked separately.
    pub(crate) fn check_welcome(&self, newcomer: &IdentifyResponse) -> Result<(), RequestError> {
        if let Some(reason) = self.halted() {
            return Err(RequestError::Refused(format!("this cluster is not accepting new nodes: {reason}")));
        }
        let ours = self.data_dir.identity().cluster_id.unwrap_or_default();
        if !newcomer.cluster_id.is_empty() && newcomer.cluster_id != ours {
            return Err(RequestError::Refused(format!(
                "node {} belongs to another cluster ({}): it needs an empty data directory to join",
                newcomer.name, newcomer.cluster_id
            )));
        }
        if newcomer.feature_level < BASE_LEVEL {
            return Err(RequestError::Refused(mokv_raft::peer::too_old(&newcomer.name)));
        }
        let (theirs, used) = (newcomer.feature_level, self.store.feature_level());
        if theirs < used {
            return Err(RequestError::Refused(format!(
                "node {} runs release {}, which is too old for this cluster: it has feature level {theirs}, and the cluster uses \
                 {used}. Upgrade it to the release that the members run",
                newcomer.name, newcomer.version
            )));
        }
        // Permissions can be enabled at any moment while all members require TLS, so their present mode is not enough.
        // A leader that accepts plaintext may admit such a node, because that leader itself keeps them from being enabled.
        if !newcomer.requires_tls && (self.requires_tls || self.store.access().rules().mode() == Mode::On) {
            return Err(RequestError::Refused(format!(
                "node {} accepts connections without TLS, so a client could impersonate a node of this protected cluster: restart \
                 it with --tls-dir or --cluster-key-file, and without tls-mode prefer",
                newcomer.name
            )));
        }
        // The cluster is waiting to be restored, so a new node must not serve its empty store. Admit the node only if it
        // can learn of the pending restore, either from its own `restore-from` setting or from the Raft log.
        if self.store.awaits_restore(self.restores) && !newcomer.restores() && self.store.restore() == Restore::None {
            let reason = format!("node {} must wait: the cluster is preparing its restore", newcomer.name);
            return Err(RequestError::Unavailable { reason });
        }
        match newcomer.leaving {
            true => Err(RequestError::Refused(format!(
                "node {} is leaving, or was removed: it needs an empty data directory to join",
                newcomer.name
            ))),
            false => Ok(()),
        }
    }

    /// Assigns this cluster's ID to a new node. Does nothing if the node already has that cluster ID.
    ///
    /// Unless an operator has added it, the node refuses a cluster that it was not meant to join.
    pub(crate) async fn adopt(
        &self,
        newcomer: &IdentifyResponse,
        rpc_addr: &str,
        by_operator: bool,
    ) -> Result<(), RequestError> {
        let cluster_id = self.data_dir.identity().cluster_id.unwrap_or_default();
        let peer = self.peer(&RpcTarget { node_id: None, rpc_addr: rpc_addr.to_owned() });
        let request = AdoptRequest { cluster_id, node_id: newcomer.node_id, by_operator: Some(by_operator) };
        peer.adopt(request).await.map(drop).map_err(|status| admin_error(&status))
    }

    /// Asks a member directly whether it is a read replica, because gossip may lack that information. Returns `None` if
    /// the member does not answer.
    pub(super) async fn ask_is_replica(&self, member: &Member) -> Option<bool> {
        let node = self.identify(&member.info.rpc_addr).await.ok()?;
        (node.node_id == member.node_id).then_some(node.never_votes)
    }

    /// Refuses to promote a read replica. Relies on gossip if the member does not answer.
    pub(super) async fn check_may_vote(&self, member: &Member) -> Result<(), RequestError> {
        let by_gossip = || self.role_of(member.node_id).never_votes;
        match !member.is_voter && self.ask_is_replica(member).await.unwrap_or_else(by_gossip) {
            true => Err(RequestError::Refused(format!(
                "{} is a read replica: to let it vote, restart it without the setting `voter: false`",
                member.info.name
            ))),
            false => Ok(()),
        }
    }

    pub(crate) async fn promote(&self, node_id: NodeId) -> Result<cluster::Member, RequestError> {
        let promote = |members: &Members| {
            let member = members.get(node_id).ok_or_else(|| no_member_any_more(node_id))?;
            Ok(match (member.is_voter, member.may_be_promoted() && self.is_reachable(member)) {
                (true, _) => Step::Done,
                (false, false) => Step::Wait,
                (false, true) => Step::Change(MembersChange::Voters {
                    add: BTreeSet::from([node_id]),
                    remove: BTreeSet::new(),
                    keep_removed: true,
                }),
            })
        };
        self.change_settled(promote).await?;
        self.view(node_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_name_is_replaced_and_only_by_a_host_name() {
        assert_eq!(address_to_list("a:1", "b:2", None), "b:2");
        for other in ["10.0.0.1:1", "[::1]:1", "http://c:1"] {
            assert_eq!((address_to_list(other, "b:2", None), address_to_list("a:1", other, None)), (other, "a:1"));
        }
    }

    #[test]
    fn a_member_keeps_the_name_under_which_it_is_listed() {
        assert_eq!(address_to_list("a:1", "b:2", Some("a:1")), "a:1");
        assert_eq!(address_to_list("a:1", "b:2", Some("b:2")), "b:2");
    }
}
