//! A background task on the leader. It promotes added members once they have caught up, and switches to a member's new
//! peer URL after `member update`.

use futures_util::future::join_all;
use mokv_base::types::error::RequestError;
use mokv_raft::log::Log;
use mokv_raft::types::MemberInfo;
use mokv_raft::{Member, MembersChange};
use tokio::time::timeout;

use super::{CHANGE_TIMEOUT, next_check};
use crate::members::membership::Membership;

pub(super) async fn run(membership: Membership, log: Log) {
    loop {
        next_check(&membership.raft).await;
        if !membership.raft.is_leader() || !log.has_room() {
            continue;
        }
        let members = membership.raft.members();
        let labelled = members.iter().filter(|member| member.info.etcd.is_some());
        for result in join_all(labelled.map(|member| timeout(CHANGE_TIMEOUT, complete(&membership, member)))).await {
            if let Ok(Err(error)) = result {
                tracing::debug!(%error, "failed to complete a membership change; retrying");
            }
        }
    }
}

async fn complete(membership: &Membership, member: &Member) -> Result<(), RequestError> {
    let Member { node_id, info, .. } = member;
    if !member.is_voter && !member.is_etcd_learner() && member.may_be_promoted() && membership.is_reachable(member) {
        membership.promote(*node_id).await?;
        tracing::info!(name = info.name, "a new member has the data, and now votes");
    }
    let mut urls = info.peer_urls().to_vec();
    if urls.iter().all(|url| *url == info.rpc_addr) {
        return Ok(());
    }
    // Try the current URL first, so that it stays in use as long as it is listed and works.
    urls.sort_by_key(|url| *url != info.rpc_addr);
    match membership.find_node(*node_id, &urls).await {
        Ok((rpc_addr, _)) if rpc_addr != info.rpc_addr => {
            let moved = MemberInfo { rpc_addr, ..info.clone() };
            membership.change_member(member, MembersChange::SetInfo(*node_id, moved)).await
        }
        _ => Ok(()),
    }
}
