//! Removes a member, and notifies it.

use std::collections::BTreeSet;

use mokv_base::types::error::RequestError;
use mokv_proto::cluster;
use mokv_proto::internal::admin_request::Change;
use mokv_proto::internal::{AdminRequest, RemovedNotice};
use mokv_raft::peer::{RpcTarget, millis};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Members, MembersChange};
use tokio::time::timeout;

use super::membership::Membership;
use super::{Step, find};
use crate::timing::ASK_TIMEOUT;

impl Membership {
    pub(super) async fn remove(&self, request: cluster::RemoveMemberRequest) -> Result<cluster::Member, RequestError> {
        let known = self.settled().await?;
        let leaving = find(&known.members, &request.member)?;
        let heir = if leaving.is_voter && known.voters().count() == 1 { self.heir().await } else { None };
        let view = self.view_of(&leaving);
        let node_id = leaving.node_id;
        let step = |change| Ok(Step::Remove { node_id, change, is_forced: request.force });
        let remove = |members: &Members| {
            let Some(member) = members.get(node_id) else { return Ok(Step::Done) };
            if !member.is_voter {
                return step(MembersChange::RemoveLearner(node_id));
            }
            let mut add = BTreeSet::new();
            if members.voters().count() == 1 {
                // The only voter is being removed, so promote an up-to-date learner to replace it.
                add.extend(heir.filter(|heir| members.get(*heir).is_some()));
                if add.is_empty() {
                    return Err(RequestError::Refused(format!(
                        "{} is the only member that has the data and may vote: add another node first",
                        member.info.name
                    )));
                }
            }
            step(MembersChange::Voters { add, remove: BTreeSet::from([node_id]), keep_removed: false })
        };
        if let Some(index) = self.change_settled(remove).await?.filter(|_| leaving.has_started()) {
            self.tell_removed(node_id, &leaving.info, index).await;
        }
        Ok(view)
    }

    /// Notifies a node that it is missing from the membership at log index `index`, so that it shuts down.
    ///
    /// This is best effort. A removed node is harmless even if it keeps running, because its vote no longer counts and
    /// it gets no votes while there is a leader. Autopilot notifies it again when it appears in gossip.
    pub(crate) async fn tell_removed(&self, node_id: NodeId, info: &MemberInfo, index: u64) {
        if node_id == self.node_id() {
            return self.note_left().await;
        }
        let peer = self.peer(&RpcTarget { node_id: Some(node_id), rpc_addr: info.rpc_addr.clone() });
        let notice =
            AdminRequest { change: Some(Change::Removed(RemovedNotice { index })), timeout_ms: millis(ASK_TIMEOUT) };
        drop(timeout(ASK_TIMEOUT, peer.admin(notice)).await);
    }
}
