//! Automatically restores a new cluster from the latest backup, for example after all disks were lost.
//!
//! The cluster first forms normally, with an empty store. Its leader then loads the backup and replicates its exact
//! state through the log (see `store/install.rs`), so bootstrapping needs no special handling.
//!
//! All nodes reject clients until the restore is complete. If the leader changes, the new leader starts over. This is
//! safe because no client has written anything yet.

use std::sync::Arc;

use itertools::Itertools;
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_node::Node;
use mokv_node::backup_link::{ANSWER_TIMEOUT, write_deadline};
use mokv_proto::internal::access_rules::{Mode, Restore};
use mokv_proto::internal::install::Step;
use mokv_proto::internal::{
    self, DeleteRange, Install, InstallBegin, InstallEnd, InstallItems, ReportRequest, SetAccess, SnapshotHead,
};
use mokv_raft::{Leader, peer};
use mokv_store::access::{Principal, Rules, RulesError};
use mokv_store::command::{self, BatchTime, Group, Op, OutcomeResult};
use mokv_store::{ChunkLimit, Deadline, IDS_SKIPPED, KeyRange, Now, Store};
use prost::Message;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use crate::restore::choice::{Choice, ChoiceError, choose, rehearse};
use crate::restore::lineage::hand_on;
use crate::restore::load::{Restored, Restoring, Room, apply_to_copy, apply_to_copy_at};
use crate::restore::purges::apply_listed;
use crate::target::Target;
use crate::{BackupError, Moment, RETRY_MIN, revisions_to_skip};

/// Maximum number and total size of the items in one log entry.
const GROUP: ChunkLimit = ChunkLimit { entries_max: 2000, bytes_max: 512 << 10 };

// Both messages must begin with `phrases::NEW_CLUSTER`, because `mokv doctor` matches on that text.
const WAITING: &str = "this new cluster waits for its restore";
const RESTORING: &str = "this new cluster is being restored from its backup: try again later";

/// An error during an automatic restore. The restore is retried from the beginning.
#[derive(Debug, thiserror::Error)]
enum ReviveError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Write(#[from] RequestError),
    #[error(transparent)]
    Rules(#[from] RulesError),
    #[error(transparent)]
    Choice(#[from] ChoiceError),
    #[error(
        "{0} no longer has the backup that was being restored. Bring it back, or move the data directories of all nodes \
         away and start again"
    )]
    Vanished(String),
    #[error("{0}")]
    Interrupted(&'static str),
}

/// Restores the backup in `target` if this node becomes the leader of a new cluster.
///
/// `backup_to` is where the cluster uploads its own backup. If it is set, this task keeps running, and regularly checks
/// that a restore from `target` would choose that backup.
pub async fn run(node: Node, target: Arc<dyn Target>, backup_to: Option<Arc<dyn Target>>) {
    restore_if_new(&node, &*target, backup_to.as_deref()).await;
    if let Some(backup_to) = backup_to {
        rehearse(&node, &*target, &*backup_to).await;
    }
}

/// Restores the backup if this node becomes the leader of a new cluster. Returns once no restore is needed any more.
async fn restore_if_new(node: &Node, target: &dyn Target, backup_to: Option<&dyn Target>) {
    node.explain_restore(RESTORING.into());
    drop(node.store().progress().wait_for(|progress| progress.applied.is_some()).await);
    let (mut leadership, mut tracker) = (node.raft().leadership(), Tracker::new(Problem::Restore));
    while node.awaits_restore() {
        let (now, began) = (leadership.borrow_and_update().clone(), Instant::now());
        if now.is_leader() {
            if !tracker.has_problem() {
                node.explain_restore(RESTORING.into());
            }
            tokio::select! {
                biased;
                () = node.raft().until_deposed(now.term) => {}
                revived = revive(node, target, backup_to, now.term) => announce(node, target, revived, &mut tracker),
            }
        } else {
            tracker = Tracker::new(Problem::Restore);
            repeat_leader(node).await;
        }
        // Rest as long as the attempt took, so that a large backup is not downloaded without a pause.
        drop(timeout(RETRY_MIN + began.elapsed(), leadership.changed()).await);
    }
    if node.store().restore() != Restore::Done {
        tracing::warn!(
            "restore-from is ignored, because this cluster began without it. If the cluster should have been \
             restored, set restore-from on all nodes and start them with empty data directories"
        );
    }
}

/// Tells the operator and the clients the result of an attempt to restore from `target`.
fn announce(node: &Node, target: &dyn Target, revived: Result<Option<u64>, ReviveError>, tracker: &mut Tracker) {
    let revived = revived.map_err(|error| {
        let command = if error.to_string().contains("use --revision") { " with `mokv snapshot restore`" } else { "" };
        node.explain_restore(format!("{WAITING}: {error}{command}"));
        format!("{error}{command}")
    });
    match tracker.check("failed to restore the backup, so the cluster rejects clients", revived) {
        Some(Some(revision)) => {
            tracing::info!(revision, from = target.name(), "restored the new cluster from the backup")
        }
        Some(None) => tracing::warn!(from = target.name(), "no backup found; the new cluster starts empty"),
        None => {}
    }
}

/// Fetches the leader's reason for rejecting clients, so that this follower reports the same reason.
async fn repeat_leader(node: &Node) {
    let Leader::Other(node_id, leader) = node.raft().leader() else { return };
    let peer = node.peer(&peer::RpcTarget { node_id: Some(node_id), rpc_addr: leader.rpc_addr });
    let Ok(Ok(answer)) = timeout(ANSWER_TIMEOUT, peer.report(ReportRequest {})).await else { return };
    let reason = answer.report.map(|report| report.not_ready_reason).filter(|reason| reason.starts_with(WAITING));
    node.explain_restore(reason.unwrap_or_else(|| RESTORING.into()));
}

/// Restores the backup's latest state into the cluster, and returns the backup's revision. Returns `None` if there is
/// no backup yet because the cluster is being set up for the first time.
async fn revive(
    node: &Node,
    target: &dyn Target,
    backup_to: Option<&dyn Target>,
    term: u64,
) -> Result<Option<u64>, ReviveError> {
    let Choice { folder, highest, .. } = match choose(target, backup_to).await {
        Ok(Some(choice)) => choice,
        Ok(None) | Err(ChoiceError::Missing(_)) if node.store().restore() == Restore::UnderWay => {
            return Err(ReviveError::Vanished(target.name()));
        }
        Ok(None) => {
            advance(node, Restore::Done).await?;
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };
    let room = Room { bytes_max: node.options().states_bytes_max, budget: None, tasks: Some(node.tasks()) };
    let Restored { store, cluster_id, .. } = Restoring::open(target, &folder, room).await?.load(Moment::Newest).await?;
    apply_listed(target, &folder, &store).await.map_err(BackupError::from)?;
    let revision = store.revision();
    let now_ms = node.majority_time().map(millis).ok_or(ReviveError::Interrupted("too few voters have answered"))?;
    let skipped = revisions_to_skip(revision, highest, 1);
    let installed = match store.skip(skipped, IDS_SKIPPED) {
        true => {
            store.bump_by_age(now_ms);
            Installing { node, term, began: Instant::now() }.install(&store, &cluster_id, now_ms).await
        }
        false => Err(ReviveError::Interrupted("the backup's revision is too high to continue from")),
    };
    room.free(store).await;
    installed.map(|()| Some(revision))
}

/// Records in the replicated state that the restore has begun, or that no restore is needed. Does nothing if either is
/// already recorded.
async fn advance(node: &Node, to: Restore) -> Result<(), RequestError> {
    let edit = |rules: &mut Rules| {
        if matches!(rules.restore(), Restore::None | Restore::Awaited) && node.awaits_restore() {
            rules.set_restore(to);
        }
        Ok(())
    };
    node.change_rules(&Principal::Node, edit, write_deadline()).await
}

/// One leader's attempt to install a backup.
struct Installing<'a> {
    node: &'a Node,
    term: u64,
    began: Instant,
}

impl Installing<'_> {
    /// Replicates the state of `copy`, which was loaded from the backup of the cluster `source`. Empties `copy`.
    /// Leaves out the keys that have expired at the Unix time `now_ms`.
    async fn install(&self, copy: &Store, source: &str, now_ms: u64) -> Result<(), ReviveError> {
        apply_to_copy_at(copy, BatchTime::catching_up(now_ms), &[]);
        while copy.has_expired(Now { cluster_time: copy.cluster_time(), unix_ms: now_ms }) {
            let time = BatchTime { majority_ms: now_ms, ..BatchTime::default() };
            apply_to_copy_at(copy, time, &[command::expire_keys()]);
            yield_now().await;
        }
        let (mut rules, stats) = (copy.access().rules().clone(), copy.stats());
        if rules.mode() == Mode::On {
            self.node.check_all_require_tls(write_deadline()).await?;
        }
        self.node.explain_restore(RESTORING.into());
        advance(self.node, Restore::UnderWay).await?;
        copy.note_source(source);
        let checkpoint = copy.checkpoint().ok_or(ReviveError::Interrupted("the backup is empty"))?;
        let SnapshotHead { revision, next_client_id, next_lease_id, timeline, .. } = checkpoint.head(source);
        let timeline = timeline.map(Box::new);
        self.step(Step::Begin(InstallBegin { revision, next_client_id, next_lease_id, timeline })).await?;
        for leases in checkpoint.leases().batching(next_group) {
            self.step(Step::Items(InstallItems { leases, ..InstallItems::default() })).await?;
        }
        let sessions: Vec<internal::Session> = checkpoint.sessions().collect();
        while let Some(versions) = checkpoint.next_versions(GROUP) {
            self.step(Step::Items(InstallItems { versions, ..InstallItems::default() })).await?;
        }
        drop(checkpoint);
        self.install_sessions(sessions).await?;
        self.install_pairs(copy).await?;

        let current = self.node.store().access();
        if rules.is_off_by_default() && !current.rules().is_off_by_default() {
            rules.set_mode(current.rules().mode());
        }
        let mut record = rules.backup().cloned().unwrap_or_default();
        hand_on(&mut record, source);
        rules.set_backup(record);
        rules.set_restore(Restore::Done);
        let access =
            internal::Access { enforced: rules.mode() == Mode::On, rules: rules.encode()?, ..Default::default() };
        let rules = Some(SetAccess { expected_version: current.version(), access: Some(access) });
        self.step(Step::End(InstallEnd { keys: stats.keys, leases: stats.leases, sessions: stats.sessions, rules }))
            .await
    }

    async fn install_sessions(&self, sessions: Vec<internal::Session>) -> Result<(), ReviveError> {
        let (mut items, mut bytes, mut left) = (InstallItems::default(), 0, sessions.len());
        for session in sessions {
            (bytes, left) = (bytes + session.encoded_len(), left - 1);
            items.sessions.push(session);
            if bytes >= GROUP.bytes_max || left == 0 {
                self.step(Step::Items(std::mem::take(&mut items))).await?;
                bytes = 0;
            }
        }
        Ok(())
    }

    /// Moves the key-value pairs from `copy` into the cluster. Each batch is deleted from `copy` afterwards, to save
    /// memory.
    async fn install_pairs(&self, copy: &Store) -> Result<(), ReviveError> {
        // Clear the rules in `copy` to save memory, because a rule can make the store keep old versions of keys.
        // Without rules, the store frees those versions, and the deletes below create no new ones.
        apply_to_copy(copy, command::set_access(copy.access().version(), internal::Access::default()));
        let caught_up = copy.cluster_time();
        let now = || caught_up + self.began.elapsed();
        let with_time_left = |pair: internal::Pair| match Deadline::from_wire(pair.deadline_ms) {
            Some(Deadline::Relative(end)) => {
                internal::Pair { deadline_ms: millis(end.saturating_duration_since(now())).max(1), ..pair }
            }
            Some(Deadline::Absolute(_)) | None => pair,
        };
        loop {
            let chunk = copy.pin().scan(&KeyRange::all(), GROUP);
            let pairs = chunk.pairs.into_iter().map(|pair| with_time_left(pair.into())).collect();
            self.step(Step::Items(InstallItems { pairs, ..InstallItems::default() })).await?;
            let Some(end) = chunk.next else { return Ok(()) };
            apply_to_copy(copy, command::of(Op::DeleteRange(DeleteRange { end, ..DeleteRange::default() })));
        }
    }

    /// Replicates one step of the restore. The memory quota is ignored, so that a store that was full can be restored.
    async fn step(&self, step: Step) -> Result<(), ReviveError> {
        if !self.node.log().has_room() {
            return Err(RequestError::DiskFull.into());
        }
        let install = command::of(Op::Install(Install { term: self.term, step: Some(step) }));
        let outcomes = self.node.propose(Group::new([&install])).await.unwrap_or_default();
        match outcomes.first().and_then(|outcome| outcome.result.as_ref()) {
            Some(OutcomeResult::Install(outcome)) if !outcome.unmet => Ok(()),
            _ => Err(ReviveError::Interrupted("the last attempt was interrupted, and the next one starts over")),
        }
    }
}

/// Takes the next batch of items, sized to fit into one log entry. Returns `None` if no items are left.
fn next_group<I: Iterator>(items: &mut I) -> Option<Vec<I::Item>> {
    Some(items.take(GROUP.entries_max).collect()).filter(|group: &Vec<_>| !group.is_empty())
}
