//! Records each member's restarts in the Raft log. The records are used to detect a node that starts from an outdated
//! copy of its data directory.

use mokv_base::types::NodeId;
use mokv_raft::Raft;
use mokv_raft::identity::incarnation::Starts;
use mokv_raft::log::Log;
use mokv_store::ClusterTime;
use mokv_store::command::{self, Batch};
use tokio::time::sleep;

use crate::timing::TICK;

/// Records each member's restarts in the Raft log, so that all members store them durably. Only the leader writes these
/// records.
///
/// A restarted member takes part in Raft without waiting for its record. If it waited, restarting a majority of the
/// members would leave no quorum to commit the records.
pub async fn record(starts: Starts, raft: Raft, log: Log) {
    let (mut leadership, mut news) = (raft.leadership(), starts.news());
    loop {
        news.borrow_and_update();
        let is_leader = leadership.borrow_and_update().is_leader();
        let members = raft.members();
        let is_member = |id: NodeId| members.iter().any(|member| member.node_id == id);
        let unrecorded = starts.unrecorded().into_iter().filter(|(id, _)| is_member(*id));
        let commands: Vec<_> = unrecorded.map(|(id, incarnations)| command::record_start(id, &incarnations)).collect();
        // Postpone the proposal while the disk is full, so that the entry does not use up reserved space.
        let mut is_left = is_leader && !commands.is_empty();
        if is_left && log.has_room() {
            is_left = raft.propose(Batch::new(&commands, ClusterTime::default()), None).await.is_err();
        }
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            changed = news.changed() => if changed.is_err() { return },
            () = sleep(TICK), if is_left => {}
        }
    }
}
