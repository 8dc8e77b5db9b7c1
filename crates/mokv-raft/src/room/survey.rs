//! Polls the voters for their disk and memory status.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::types::majority;
use mokv_proto::internal::IdentifyResponse;
use tokio::time::Instant;

use crate::peer::{ConnectionClass, RpcTarget};
use crate::types::NodeId;
use crate::{Member, Parts};

/// Timeout for polling a voter's status. A voter that times out is polled again on the next tick.
const ASK_TIMEOUT: Duration = Duration::from_millis(400);

/// The result of polling all voters for their resource status. Voters that did not respond are in neither `with_room`
/// nor `full`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Survey {
    voters: usize,
    pub(super) with_room: BTreeSet<NodeId>,
    full: BTreeSet<NodeId>,
    /// Memory usage and quota, in bytes, of a voter that has reached its memory quota.
    pub(super) of_memory: Option<(u64, u64)>,
    /// The slowest response time among the voters.
    pub(super) longest: Duration,
}

impl Survey {
    /// Returns `true` if too many voters have a full disk for the rest to form a quorum.
    pub(super) fn is_majority_full(&self) -> bool {
        self.voters - self.full.len() < majority(self.voters)
    }

    pub(super) fn has_majority_room(&self) -> bool {
        self.with_room.len() >= majority(self.voters)
    }
}

/// Polls all voters concurrently for their disk and memory status.
pub(super) async fn ask(parts: &Parts) -> Survey {
    let voters: Vec<Member> = parts.raft.members().into_iter().filter(|member| member.is_voter).collect();
    let mut survey = Survey { voters: voters.len(), ..Survey::default() };
    for (node_id, told, took) in join_all(voters.into_iter().map(|voter| ask_one(parts, voter))).await {
        let Some(told) = told else { continue };
        survey.longest = survey.longest.max(took);
        let set = if told.disk_full { &mut survey.full } else { &mut survey.with_room };
        set.insert(node_id);
        survey.of_memory =
            survey.of_memory.or((told.memory_quota > 0).then_some((told.memory_used, told.memory_quota)));
    }
    survey
}

/// Polls one voter. Returns its ID, its response (if any) and the round-trip time.
async fn ask_one(parts: &Parts, voter: Member) -> (NodeId, Option<IdentifyResponse>, Duration) {
    let (node_id, began) = (voter.node_id, Instant::now());
    if node_id == parts.caller.node_id {
        // Report only the disk status for the local node. Its memory quota is checked separately on the write path.
        let own = IdentifyResponse { disk_full: !parts.log.has_room(), ..IdentifyResponse::default() };
        return (node_id, Some(own), Duration::ZERO);
    }
    let target = RpcTarget { node_id: Some(node_id), rpc_addr: voter.info.rpc_addr };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Forward);
    let answer = peer.identify_within(ASK_TIMEOUT).await.ok();
    // Check the node ID in the response, because a different node may have taken over the address.
    (node_id, answer.filter(|answer| answer.node_id == node_id), began.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(voters: usize, with_room: &[NodeId], full: &[NodeId]) -> Survey {
        Survey {
            voters,
            with_room: with_room.iter().copied().collect(),
            full: full.iter().copied().collect(),
            ..Survey::default()
        }
    }

    /// A voter that does not respond must not count towards rejecting writes or towards transferring leadership.
    #[test]
    fn unresponsive_voters_count_as_neither_full_nor_free() {
        for (survey, is_majority_full, has_majority_room) in [
            (survey(1, &[1], &[]), false, true),
            (survey(1, &[], &[1]), true, false),
            (survey(3, &[1, 2], &[3]), false, true),
            (survey(3, &[1], &[3]), false, false),
            (survey(3, &[1], &[2, 3]), true, false),
            (survey(4, &[1, 2], &[3, 4]), true, false),
            (survey(5, &[], &[4, 5]), false, false),
        ] {
            assert_eq!(survey.is_majority_full(), is_majority_full, "{survey:?}");
            assert_eq!(survey.has_majority_room(), has_majority_room, "{survey:?}");
        }
    }
}
