//! A background task on the leader. It promotes added members once they have caught up, and switches to a member's new
//! peer URL after `member update`.

use futures_util::future::join_all;
use mokv_base::problems::{Problem, Trackers};
use mokv_base::types::error::RequestError;
use mokv_raft::log::Log;
use mokv_raft::types::MemberInfo;
use mokv_raft::{Member, MembersChange};
use tokio::time::timeout;

use super::{CHANGE_TIMEOUT, next_check};
use crate::members::membership::Membership;

pub(super) async fn run(membership: Membership, log: Log) {
    let mut problems = Trackers::new(Problem::BlockedChange);
    loop {
        next_check(&membership.raft).await;
        let mut members = membership.raft.members();
        members.retain(|member| member.info.etcd.is_some() && membership.raft.is_leader() && log.has_room());
        let failures = members.iter().map(async |member| {
            let why = match timeout(CHANGE_TIMEOUT, complete(&membership, member)).await {
                Ok(result) => result.err()?.to_string(),
                Err(_) => format!("no answer within {CHANGE_TIMEOUT:?}"),
            };
            Some(format!("cannot complete the change of the member {}: {why}", member.info.name))
        });
        problems.set(join_all(failures).await.into_iter().flatten());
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
