//! Records in the replicated state that a new cluster is waiting to be restored, so that members without the
//! `restore-from` setting wait too.

use futures_util::future::join_all;
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::error::RequestError;
use mokv_proto::internal::access_rules::Restore;
use mokv_store::access::{Principal, Rules};
use tokio::time::{Instant, sleep};

use super::{ANSWER_TIMEOUT, POLL, write_deadline};
use crate::Node;

/// Runs until the cluster has data.
pub(crate) async fn run(node: Node) {
    let has_setting = node.options().begins_with_backup;
    let mut access = node.store().watch_access();
    drop(access.wait_for(|access| has_setting || access.rules().restore() != Restore::None).await);
    let mut tracker = Tracker::new(Problem::Restore);
    while node.store().awaits_restore(true) {
        sleep(POLL).await;
        if node.raft().is_leader() && node.awaits_restore() {
            let done =
                if has_setting { record(&node, Restore::None, Restore::Awaited).await } else { resign(&node).await };
            tracker.check("cannot prepare the restore", done);
        } else {
            tracker.succeed();
        }
    }
}

/// Changes the state of the restore from `from` to `to`. Does nothing in any other state.
async fn record(node: &Node, from: Restore, to: Restore) -> Result<(), RequestError> {
    if node.store().restore() != from {
        return Ok(());
    }
    let edit = |rules: &mut Rules| {
        if rules.restore() == from && node.awaits_restore() {
            rules.set_restore(to);
        }
        Ok(())
    };
    node.change_rules(&Principal::Node, edit, write_deadline()).await
}

/// Transfers the leadership to a voter that has the `restore-from` setting. If all members report not having the
/// setting, cancels the pending restore instead.
async fn resign(node: &Node) -> Result<(), RequestError> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut others = node.raft().members();
    others.retain(|member| member.node_id != node.node_id());
    let answers = join_all(others.iter().map(|member| node.identity_of(member, deadline))).await;
    let restores: Vec<Option<bool>> = answers.into_iter().map(|answer| answer?.restores).collect();
    let able = others.iter().zip(&restores).find(|(member, restores)| member.is_voter && **restores == Some(true));
    if let Some((voter, _)) = able {
        return node.membership().transfer_leader(&voter.info.name, deadline + ANSWER_TIMEOUT).await.map(drop);
    }
    if restores.iter().all(|restores| *restores == Some(false)) && node.store().restore() == Restore::Awaited {
        record(node, Restore::Awaited, Restore::None).await?;
        tracing::warn!("no member has restore-from any more, so the new cluster starts empty");
    }
    Ok(())
}
