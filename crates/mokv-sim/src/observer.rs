//! Checks safety invariants throughout a run by inspecting the nodes' messages, applied entries and disks:
//!
//! - Each term has at most one leader, and each voter votes at most once per term.
//! - Entries with the same term and index are identical (log matching).
//! - All nodes apply the same entry at each index.
//! - A node's state hash at each index matches a reference store, including after log replay or a snapshot install.
//! - Each kept version is a change that was committed, and the newest ones are all there.
//! - Granted votes and acknowledged entries would survive an immediate power failure.
//! - A restarted node still has the entries that it acknowledged, unless a later leader may have truncated them.
//! - No node applies an entry above the mark of its term's leader, or above the mark of a node that holds a read lease.
//! - Acknowledged writes and membership changes are durable on a majority of the voters.
//!
//! The reference store also supplies the committed writes to the history recorder, in revision order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_check::Change;
use mokv_node::Node;
use mokv_node::peer_service::PeerService;
use mokv_proto::internal::{self, AppendRequest, AppendResponse, VoteRequest, VoteResponse, append_response};
use mokv_raft::RaftRole;
use mokv_raft::log::{Log, LogOptions};
use mokv_raft::snapshot::Snapshots;
use mokv_raft::types::{
    Entry, LogId, NodeId, RaftMembership, StoredMembership, Vote, entry_from_proto, entry_to_proto, log_id,
    log_id_from_proto, membership_from_proto, stored_membership_to_proto, vote_from_proto,
};
use mokv_store::command::{Command, Op, Outcome, OutcomeResult};
use mokv_store::{ChunkLimit, Cursor, KeyRange, Loaded, Now, Pair, Position, StateHash, Store, named_keys};
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, RaftLogReader};
use prost::Message;
use rand::RngExt;
use rand::rngs::SmallRng;
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::left_behind;
use crate::recorder::Recorder;
use crate::task::harness;
use crate::trace::Trace;

/// Fraction of append acknowledgements that are verified against the follower's disk. They are sampled because each
/// check runs a full log recovery.
const CLAIMS_CHECKED: f64 = 1.0 / 48.0;
const ACKNOWLEDGED_CHECKED: f64 = 1.0 / 24.0;

/// Checks safety invariants during a run. Cloning is cheap, and clones share the same state.
#[derive(Clone)]
pub struct Observer {
    trace: Trace,
    recorder: Recorder,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: SmallRng,
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The candidate that each voter voted for, keyed by term and voter.
    votes: BTreeMap<(u64, NodeId), NodeId>,
    /// Hash of every entry that a leader has sent, keyed by index and term.
    sent: BTreeMap<(u64, u64), u64>,
    /// Membership entries that a leader has sent, keyed by index and term.
    memberships_sent: BTreeMap<(u64, u64), RaftMembership>,
    /// The authoritative disk of each node. Stale or cloned copies are not included.
    disks: BTreeMap<NodeId, Machine>,
    /// The disk of the most recently started node on each host.
    by_host: BTreeMap<usize, Machine>,
    /// The last log entry that each node has acknowledged as durable.
    claims: BTreeMap<NodeId, LogId>,
    /// The highest term seen in an append request.
    last_term: u64,
    reference: Reference,
}

/// A node's disk, along with the paths of its log and snapshots.
#[derive(Clone)]
struct Machine {
    disk: SimDisk,
    log_dir: PathBuf,
    snapshot_dir: PathBuf,
}

/// A reference state machine that applies the committed log. Each node's state is compared against it.
struct Reference {
    store: Store,
    /// The expected entry and resulting state at each log index.
    applied: BTreeMap<u64, Applied>,
    /// Maps each revision to the index of the log entry that created it.
    revisions: BTreeMap<u64, u64>,
    membership: StoredMembership,
}

#[derive(Clone, Copy)]
struct Applied {
    term: u64,
    entry: u64,
    state: StateHash,
    revision: u64,
}

/// The Raft state that would be recovered from a disk after a power failure.
struct Survivor {
    vote: Option<Vote>,
    entries: BTreeMap<u64, u64>,
    /// The last entry covered by the latest snapshot.
    snapshot: Option<LogId>,
}

impl Survivor {
    fn has(&self, id: &LogId) -> bool {
        self.entries.get(&id.index) == Some(&id.leader_id.term)
            || self.snapshot.is_some_and(|snapshot| snapshot.index >= id.index)
    }

    /// Returns whether the entry `id` was overwritten by a leader whose term is higher than `leader_term`.
    fn has_replaced(&self, id: &LogId, leader_term: u64) -> bool {
        self.entries.range(..=id.index).next_back().is_some_and(|(_, term)| *term > leader_term)
    }
}

impl Observer {
    /// Creates an observer with an empty reference store.
    pub fn new(rng: SmallRng, trace: Trace, recorder: Recorder) -> Self {
        let reference = Reference {
            // Keep unlimited history, because the observer reads each command's changes from it.
            store: Store::with_history(u64::MAX),
            applied: BTreeMap::new(),
            revisions: BTreeMap::new(),
            membership: StoredMembership::default(),
        };
        let state = State {
            rng,
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            sent: BTreeMap::new(),
            memberships_sent: BTreeMap::new(),
            disks: BTreeMap::new(),
            by_host: BTreeMap::new(),
            claims: BTreeMap::new(),
            last_term: 0,
            reference,
        };
        Self { trace, recorder, state: Arc::new(Mutex::new(state)) }
    }

    /// Registers a node that has just started, and checks that it still has all log entries that it acknowledged
    /// earlier. The check is skipped if `is_old` is `true`, which means that the test deliberately gave the node a
    /// stale disk.
    pub fn started(&self, node: &Node, host: usize, disk: &SimDisk, is_old: bool) {
        let machine = Machine {
            disk: disk.clone(),
            log_dir: node.data_dir().log_dir(),
            snapshot_dir: node.data_dir().snapshot_dir(),
        };
        let mut state = self.state();
        state.by_host.insert(host, machine.clone());
        if is_old {
            return;
        }
        state.disks.insert(node.node_id(), machine);
        let Some(claim) = state.claims.get(&node.node_id()) else { return };
        let last = node.log().last();
        if claim.leader_id.term == state.last_term && last < Some(*claim) {
            self.trace.violate(format_args!(
                "node {} acknowledged entry {claim}, but its log ends at {last:?} after a restart",
                node.node_id()
            ));
        }
    }

    /// Returns the latest revision that is known to be committed.
    pub fn revision(&self) -> u64 {
        self.state().reference.store.stats().revision
    }

    /// Returns `true` if the observer has seen every entry that `nodes` have applied. It can miss an entry that is
    /// purged from the log before the observer reads it.
    pub fn has_seen_all(&self, nodes: &[Node]) -> bool {
        let next = self.state().reference.next();
        nodes.iter().all(|node| node.store().stats().applied.is_none_or(|applied| applied.index < next))
    }

    /// Returns the voter sets of the last applied membership. There are two sets during joint consensus, and one
    /// otherwise.
    pub fn voters(&self) -> Vec<BTreeSet<NodeId>> {
        self.state().reference.membership.membership().get_joint_config().clone()
    }

    /// Checks an append request against the invariants of one leader per term and log matching.
    pub(crate) fn append(&self, from: usize, request: &AppendRequest) {
        let Some(vote) = &request.vote else { return };
        self.leads(vote.term, vote.node_id);
        let mut state = self.state();
        state.last_term = state.last_term.max(vote.term);
        for entry in &request.entries {
            let Some(id) = entry.log_id else { continue };
            if let Some(internal::entry::Payload::Membership(membership)) = &entry.payload {
                match membership_from_proto(membership.clone()) {
                    Ok(membership) => drop(state.memberships_sent.insert((id.index, id.term), membership)),
                    Err(error) => self.trace.violate(format_args!("host {from} sent an invalid membership: {error}")),
                }
            }
            let hash = entry_hash(entry);
            let first = *state.sent.entry((id.index, id.term)).or_insert(hash);
            if first != hash {
                self.trace
                    .violate(format_args!("host {from} sent conflicting contents for entry {}.{}", id.term, id.index));
            }
        }
    }

    /// Records a follower's acknowledgement to the leader of `leader_term`. For a random sample of acknowledgements,
    /// also verifies that the entry would survive a power failure.
    pub(crate) fn append_answer(&self, node_id: NodeId, host: usize, leader_term: u64, answer: &AppendResponse) {
        let Some(append_response::Result::Matched(matched)) = &answer.result else { return };
        let Some(claimed) = matched.log_id.as_ref().map(log_id_from_proto) else { return };
        let mut state = self.state();
        state.claims.insert(node_id, claimed);
        if !state.rng.random_bool(CLAIMS_CHECKED) {
            return;
        }
        let Some(machine) = state.by_host.get(&host) else { return };
        let image = machine.without_power();
        drop(state);
        let observer = self.clone();
        harness(async move {
            match image.recover().await {
                Ok(survivor) if survivor.has(&claimed) => {}
                // A newer leader has overwritten the acknowledged entry. This is safe, because an overwritten entry
                // cannot have been committed. It can happen because a follower delays its acknowledgements while an old
                // leader's read lease may be valid.
                Ok(survivor) if survivor.has_replaced(&claimed, leader_term) => {}
                Ok(survivor) => observer.trace.violate(format_args!(
                    "node {node_id} acknowledged entry {claimed}, but its durable log ends at {:?}",
                    survivor.entries.last_key_value()
                )),
                Err(error) => observer
                    .trace
                    .violate(format_args!("node {node_id} would not recover from a power failure: {error}")),
            }
        });
    }

    /// Checks that a granted vote is durable and is the voter's only vote in the term. Called before the response is
    /// sent.
    pub(crate) async fn vote(&self, service: &PeerService, host: usize, request: &VoteRequest, answer: &VoteResponse) {
        let (Some(asked), true) = (&request.vote, answer.granted && !request.pre_vote) else { return };
        let voter = service.node().node_id();
        let image = {
            let mut state = self.state();
            let first = *state.votes.entry((asked.term, voter)).or_insert(asked.node_id);
            if first != asked.node_id {
                self.trace.violate(format_args!(
                    "node {voter} voted for both {} and {first} in term {}",
                    asked.node_id, asked.term
                ));
            }
            let Some(machine) = state.by_host.get(&host) else { return };
            machine.without_power()
        };
        let asked = vote_from_proto(asked);
        // The vote on disk must prevent the node from voting again in this term. A committed vote, which names the
        // term's elected leader, also does that. The node may have stored one since it voted, so accept that too.
        let is_bound = |vote: Vote| {
            let same_term = vote.leader_id.term == asked.leader_id.term;
            vote.leader_id >= asked.leader_id || same_term && vote.committed
        };
        match image.recover().await {
            Ok(survivor) if survivor.vote.is_some_and(is_bound) => {}
            Ok(survivor) => self.trace.violate(format_args!(
                "node {voter} granted a vote in term {} without persisting it; vote on disk: {:?}",
                asked.leader_id.term, survivor.vote
            )),
            Err(error) => {
                self.trace.violate(format_args!("voter {voter} would not recover from a power failure: {error}"))
            }
        }
    }

    /// For a random sample of acknowledged writes, verifies that the write is durable on a majority of the voters.
    pub(crate) async fn acknowledged(&self, revision: u64) {
        let (id, images) = {
            let mut state = self.state();
            if !state.rng.random_bool(ACKNOWLEDGED_CHECKED) {
                return;
            }
            let reference = &state.reference;
            let Some(index) = reference.revisions.get(&revision) else { return };
            let Some(applied) = reference.applied.get(index) else { return };
            let settled = reference.membership.log_id().map_or(0, |id| id.index);
            let configs = reference.membership.membership().get_joint_config();
            // Skip the check if the membership is changing or has changed since the write. It is then unclear which
            // voters had to persist the write.
            let last_sent = state.memberships_sent.last_key_value().map_or(0, |((index, _), _)| *index);
            if configs.len() != 1 || last_sent > settled || settled > *index {
                return;
            }
            let images: Vec<Option<Machine>> =
                configs[0].iter().map(|id| state.disks.get(id).map(Machine::without_power)).collect();
            (log_id(applied.term, *index), images)
        };
        let (survivors, voters) = (survivors_with(&id, &images).await, images.len());
        self.trace.count("check.durable on a majority");
        if survivors <= voters / 2 {
            self.trace.violate(format_args!(
                "revision {revision} (entry {id}) was acknowledged but is on only {survivors} of {voters} disks"
            ));
        }
    }

    /// Verifies that an acknowledged addition or removal of a voter is durable on a majority of the voters.
    pub(crate) async fn membership_changed(&self, node_id: NodeId, is_voter: bool) {
        let says_so = |membership: &RaftMembership| {
            let configs = membership.get_joint_config();
            configs.len() == 1 && configs[0].contains(&node_id) == is_voter
        };
        let candidates: Vec<(LogId, Vec<Option<Machine>>)> = {
            let state = self.state();
            let applied = &state.reference.membership;
            if says_so(applied.membership()) {
                return;
            }
            let settled = applied.log_id().map_or(0, |id| id.index);
            let newer = state.memberships_sent.range((settled + 1, 0)..).filter(|(_, membership)| says_so(membership));
            let machine = |id: &NodeId| state.disks.get(id).map(Machine::without_power);
            newer
                .map(|((index, term), membership)| {
                    (log_id(*term, *index), membership.get_joint_config()[0].iter().map(machine).collect())
                })
                .collect()
        };
        for (id, images) in candidates {
            if survivors_with(&id, &images).await > images.len() / 2 {
                return;
            }
        }
        self.trace.violate(format_args!(
            "the membership change for node {node_id} was acknowledged but is not on a majority of disks"
        ));
    }

    /// Initializes the reference store with restored data. Must be called before any node starts.
    pub(crate) fn begin_with(&self, restored: Loaded) {
        self.state().reference.store.replace(restored);
    }

    /// Returns the etcd member ID of `node_id`, according to the committed membership.
    pub fn member_id(&self, node_id: NodeId) -> Option<u64> {
        Some(self.state().reference.membership.membership().get_node(&node_id)?.etcd.as_ref()?.member_id)
    }

    /// Checks the entries that a node has applied since index `seen`, then advances `seen`.
    pub(crate) async fn applied(&self, node: &Node, seen: &mut u64) {
        let leadership = node.raft().leadership().borrow().clone();
        if leadership.role == RaftRole::Leader {
            self.leads(leadership.term, node.node_id());
        }
        let Some(applied) = node.store().stats().applied else { return };
        let mut reader = node.log().clone().get_log_reader().await;
        let first = match *seen {
            // Include index 0 on the first call, because log indexes start at 0.
            0 => 0,
            seen => seen + 1,
        };
        // Ignore read errors, because the node may be shutting down.
        let entries = reader.try_get_log_entries(first..applied.index + 1).await.unwrap_or_default();
        // After a snapshot install, the log may still contain stale entries that were never applied. Only trust the
        // entries if they end with the node's last applied entry.
        let is_of_log = entries.last().is_some_and(|last| last.log_id == log_id(applied.term, applied.index));
        for entry in entries.iter().filter(|_| is_of_log) {
            self.committed(node.node_id(), entry);
        }
        *seen = applied.index;
        self.compare_state(node);
    }

    /// Reports a violation if one of `others` would serve a read that misses what `node` has applied.
    pub(crate) fn compare_marks<'a>(&self, node: &Node, others: impl Iterator<Item = &'a Node>) {
        let Some(applied) = node.store().progress().borrow().applied else { return };
        let is_lower = |mark: &internal::LogId| Position { term: mark.term, index: mark.index } < applied;
        // Check only the latest leader's mark. An earlier leader's mark may be too low, but reads cannot use it, because
        // no majority confirms the earlier term.
        let is_last_term = self.state().last_term == applied.term;
        for other in others {
            let state = other.raft().term_state();
            let of_leader = state.leader_mark().and_then(|leader| leader.mark);
            let of_leader = of_leader.filter(|mark| is_last_term && mark.term == applied.term);
            let leased = state.lease_mark().inspect(|_| self.trace.count("check.read lease"));
            for (what, mark) in [("its mark", of_leader), ("its read lease", leased)] {
                if let Some(mark) = mark.filter(is_lower) {
                    self.trace.violate(format_args!(
                        "node {} would serve stale reads: {what} is at {}.{}, but node {} has applied {}.{}",
                        other.node_id(),
                        mark.term,
                        mark.index,
                        node.node_id(),
                        applied.term,
                        applied.index
                    ));
                }
            }
        }
    }

    /// Reports a violation if the node's state differs from the reference store.
    pub(crate) fn compare_state(&self, node: &Node) {
        self.compare_store(&format!("node {}", node.node_id()), node.store());
    }

    /// Returns whether `store` contains exactly the pairs that the cluster had at `revision`, or `None` if that
    /// revision has been compacted.
    pub(crate) fn had_content(&self, revision: u64, store: &Store) -> Option<bool> {
        let pairs = |store: &Store, revision| {
            let view = store.view(revision).ok()?;
            Some(view.scan(&KeyRange::all(), ChunkLimit { entries_max: usize::MAX, bytes_max: usize::MAX }).pairs)
        };
        let content = |pairs: Vec<Pair>| {
            let fields = |Pair { key, record }| (key, record.value.clone(), record.mod_revision, record.version);
            pairs.into_iter().map(fields).collect::<Vec<_>>()
        };
        let expected = if revision == 0 { Vec::new() } else { pairs(&self.state().reference.store, revision)? };
        Some(content(expected) == pairs(store, 0).map(content)?)
    }

    /// Reports a violation if `store` differs from the reference at the same log index. Does nothing if the reference
    /// hasn't reached that index yet.
    pub(crate) fn compare_store(&self, whose: &str, store: &Store) {
        let stats = store.stats();
        let state = self.state();
        let Some(position) = stats.applied else { return };
        let Some(expected) = state.reference.applied.get(&position.index).copied() else { return };
        drop(state);
        if (expected.term, expected.state, expected.revision) != (position.term, stats.state_hash, stats.revision) {
            self.trace.violate(format_args!(
                "{whose} diverged at entry {}.{}: state hash {} at revision {}, expected {} at revision {}",
                position.term, position.index, stats.state_hash, stats.revision, expected.state, expected.revision
            ));
        }
    }

    fn leads(&self, term: u64, node_id: NodeId) {
        let mut state = self.state();
        let first = *state.leaders.entry(term).or_insert_with(|| {
            self.trace.note(format_args!("node {node_id} leads in term {term}"));
            self.trace.count("leaders");
            node_id
        });
        if first != node_id {
            self.trace.violate(format_args!("nodes {first} and {node_id} are both leaders in term {term}"));
        }
    }

    fn committed(&self, node_id: NodeId, entry: &Entry) {
        let mut state = self.state();
        let encoded = entry_to_proto(entry);
        let hash = entry_hash(&encoded);
        let (index, term) = (entry.log_id.index, entry.log_id.leader_id.term);
        if state.sent.get(&(index, term)).is_some_and(|sent| *sent != hash) {
            self.trace
                .violate(format_args!("entry {term}.{index} on node {node_id} differs from what the leader sent"));
        }
        if let Some(known) = state.reference.applied.get(&index) {
            if (known.term, known.entry) != (term, hash) {
                self.trace.violate(format_args!(
                    "node {node_id} applies {term}.{index} where another node applied {}.{index}",
                    known.term
                ));
            }
            return;
        }
        // The reference state machine must apply log entries in order, so skip this entry if earlier ones are still
        // missing.
        if state.reference.next() != index {
            return;
        }
        // Round-trip the entry through its encoding, as if it had been read back from disk.
        let Ok(entry) = entry_from_proto(encoded) else {
            return self.trace.violate(format_args!("entry {term}.{index} can't be decoded"));
        };
        let before = state.reference.store.cluster_time();
        let writes = state.reference.apply(&entry, hash);
        if matches!(&entry.payload, EntryPayload::Normal(batch) if batch.decode().is_ok_and(|(time, _)| time.catches_up))
        {
            self.trace.count("check.catch-up");
            self.recorder.catch_up(state.reference.store.cluster_time().as_millis() - before.as_millis());
        }
        if let Err(wrong) = state.reference.check_versions(&writes) {
            self.trace.violate(wrong);
        }
        for write in writes {
            match write.ended {
                None => self.recorder.commit(write.revision, write.changes, write.request),
                Some(leases) => self.recorder.expiry(write.revision, write.changes, leases),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The changes made by one committed command.
struct Write {
    revision: u64,
    changes: Vec<Change>,
    /// The client ID and sequence number of the request, if it has them.
    request: Option<(u64, u64)>,
    /// IDs of the leases that expired. `Some` for expiry commands, and `None` for client writes.
    ended: Option<Vec<u64>>,
}

impl Reference {
    /// Returns the changes after `revision`, grouped by revision. Only the last change to each key in a revision is
    /// kept.
    fn changes_after(&self, revision: u64) -> BTreeMap<u64, Vec<Change>> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut changes: BTreeMap<u64, BTreeMap<String, Change>> = BTreeMap::new();
        let mut cursor = Cursor::after(revision);
        loop {
            let found = self
                .store
                .changes(cursor, &KeyRange::all(), ChunkLimit::default())
                .expect("the reference store keeps its full history");
            for change in found.changes {
                let key = text(&change.key);
                let is_now = match change.new {
                    Some(record) => Change::Put { key: key.clone(), value: text(&record.value) },
                    None => Change::Delete { key: key.clone() },
                };
                changes.entry(change.revision).or_default().insert(key, is_now);
            }
            if found.is_end {
                return changes.into_iter().map(|(revision, keys)| (revision, keys.into_values().collect())).collect();
            }
            cursor = found.next;
        }
    }

    /// Checks the kept versions of the keys that `writes` changed against the full history.
    fn check_versions(&self, writes: &[Write]) -> Result<(), String> {
        let changes = writes.iter().flat_map(|write| &write.changes);
        for key in changes.map(|(Change::Put { key, .. } | Change::Delete { key })| key) {
            let kept = self.store.versions(key.as_bytes());
            // A key without versions is fine, because the rule may have come later in the same entry.
            let Some(oldest) = kept.versions.last() else { continue };
            let range = KeyRange::key(key.clone());
            let whole = ChunkLimit { entries_max: usize::MAX, bytes_max: usize::MAX };
            let Ok(found) = self.store.changes(Cursor::after(oldest.revision - 1), &range, whole) else { continue };
            let mut committed: BTreeMap<_, _> =
                found.changes.into_iter().map(|one| (one.revision, one.new.map(|new| new.value))).collect();
            // Of several writes in a row that leave the value unchanged, only the last is kept as a version. That
            // version does not count towards the version limit.
            let mut counted = kept.versions.len();
            for (repeat, first) in kept
                .versions
                .iter()
                .zip(&kept.versions[1..])
                .filter(|(newer, older)| newer.is_repeat && !older.is_repeat)
            {
                let between = first.revision + 1..repeat.revision;
                committed.retain(|revision, value| !between.contains(revision) || value.as_ref() != Some(&first.value));
                counted -= 1;
            }
            let versions =
                kept.versions.iter().rev().map(|one| (one.revision, (!one.is_deletion()).then(|| one.value.clone())));
            if counted > kept.keep as usize || !versions.eq(committed) {
                return Err(format!("the versions of {key} differ from its committed changes: {kept:?}"));
            }
        }
        Ok(())
    }

    /// Returns whether `revision` is an extra revision that the store created just before it applied `command`. The
    /// store does that to delete any expired keys that the command refers to.
    fn is_expiry_before(&self, command: &Command, revision: u64, now: Now) -> bool {
        let named = command.op.as_ref().map(named_keys).unwrap_or_default();
        let found = self.store.changes(Cursor::after(revision - 1), &KeyRange::all(), ChunkLimit::default());
        let first = found.ok().and_then(|found| found.changes.into_iter().next());
        let deadline = first.filter(|change| named.contains(&change.key)).and_then(|change| change.old?.deadline);
        deadline.is_some_and(|deadline| deadline.has_passed(now))
    }

    fn next(&self) -> u64 {
        self.store.progress().borrow().applied.map_or(0, |at| at.index + 1)
    }

    fn apply(&mut self, entry: &Entry, hash: u64) -> Vec<Write> {
        let at = Position { term: entry.log_id.leader_id.term, index: entry.log_id.index };
        let mut writes = Vec::new();
        match &entry.payload {
            EntryPayload::Blank => self.store.apply_blank(at),
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
                let members: Vec<NodeId> = membership.nodes().map(|(id, _)| *id).collect();
                let encoded = stored_membership_to_proto(&stored).encode_to_vec();
                self.store.apply_membership(at, encoded.into(), &members);
                self.membership = stored;
            }
            EntryPayload::Normal(batch) => {
                let (time, commands) = batch.decode().expect("an applied batch should decode");
                let before = self.store.revision();
                let leases: BTreeSet<u64> = self.store.leases().iter().map(|lease| lease.id).collect();
                let outcomes = self.store.apply(at, time, &commands);
                let outcomes = outcomes.expect("committed commands should apply");
                // Installing a backup or raising its revision resets the history, and no client writes meanwhile.
                let installs =
                    time.catches_up || commands.iter().any(|command| matches!(command.op, Some(Op::Install(_))));
                let mut changes = if installs { BTreeMap::new() } else { self.changes_after(before) };
                let mut last = before;
                let now = Now { cluster_time: self.store.cluster_time(), unix_ms: time.majority_ms };
                for (command, outcome) in commands.iter().zip(&outcomes) {
                    if changes.contains_key(&(last + 1)) && self.is_expiry_before(command, last + 1, now) {
                        last += 1;
                        self.revisions.insert(last, at.index);
                        let changes = changes.remove(&last).unwrap_or_default();
                        writes.push(Write { revision: last, changes, request: None, ended: Some(Vec::new()) });
                    }
                    let ended = match &command.op {
                        Some(Op::ExpireKeys(_)) => Some(Vec::new()),
                        Some(Op::ExpireLeases(expire)) => {
                            let has_ended = |id: &u64| leases.contains(id) && self.store.lease(*id).is_none();
                            Some(expire.lease_ids.iter().copied().filter(has_ended).collect::<Vec<_>>())
                        }
                        _ => None,
                    };
                    // Ignore outcomes with an old revision, such as the cached response to a retried request.
                    let revision = revision_of(outcome).filter(|revision| *revision > last);
                    let changes = revision.and_then(|revision| changes.remove(&revision));
                    let is_write = changes.is_some();
                    if !is_write && ended.as_ref().is_none_or(Vec::is_empty) {
                        continue;
                    }
                    last = revision.unwrap_or(last);
                    if is_write {
                        self.revisions.insert(last, at.index);
                    }
                    let request = command.id.map(|id| (id.client_id, id.sequence));
                    writes.push(Write { revision: last, changes: changes.unwrap_or_default(), request, ended });
                }
            }
        }
        let stats = self.store.stats();
        let applied = Applied { term: at.term, entry: hash, state: stats.state_hash, revision: stats.revision };
        self.applied.insert(at.index, applied);
        writes
    }
}

/// Returns the revision of a command's outcome, or `None` if the command doesn't modify keys.
fn revision_of(outcome: &Outcome) -> Option<u64> {
    match outcome.result.as_ref()? {
        OutcomeResult::Set(done) => Some(done.revision),
        OutcomeResult::Delete(done) => Some(done.revision),
        OutcomeResult::DeleteRange(done) => Some(done.revision),
        OutcomeResult::Increment(done) => Some(done.revision),
        OutcomeResult::Txn(done) => Some(done.revision),
        OutcomeResult::RevokeLease(done) => Some(done.revision),
        OutcomeResult::Expire(done) => Some(done.revision),
        OutcomeResult::GrantLease(_)
        | OutcomeResult::OpenSession(_)
        | OutcomeResult::RecordStart(_)
        | OutcomeResult::RenewLeases(_)
        | OutcomeResult::SetAccess(_)
        | OutcomeResult::Compact(_)
        | OutcomeResult::BeginRevisions(_)
        | OutcomeResult::Install(_)
        | OutcomeResult::RaiseLevel(_)
        | OutcomeResult::PrefixFull(_)
        | OutcomeResult::PurgeVersions(_)
        | OutcomeResult::Rejected(_) => None,
    }
}

fn entry_hash(entry: &internal::Entry) -> u64 {
    xxh3_64(&entry.encode_to_vec())
}

/// Counts the disk images that contain the entry `id` after recovery. Unreadable images are not counted.
async fn survivors_with(id: &LogId, images: &[Option<Machine>]) -> usize {
    let mut survivors = 0;
    for image in images.iter().flatten() {
        survivors += usize::from(image.recover().await.is_ok_and(|survivor| survivor.has(id)));
    }
    survivors
}

impl Machine {
    /// Returns a copy of the machine after a power failure that loses all unsynced writes.
    fn without_power(&self) -> Self {
        Self { disk: left_behind(self.disk.crash(|_| false)), ..self.clone() }
    }

    /// Recovers the Raft state from the disk in the same way as a starting node.
    async fn recover(&self) -> Result<Survivor, String> {
        let tasks = Tasks::new(0, DiskTasks::Inline);
        let survivor = self.read(&tasks).await;
        tasks.abort();
        survivor
    }

    async fn read(&self, tasks: &Tasks) -> Result<Survivor, String> {
        let disk = Arc::new(self.disk.clone());
        let options = LogOptions { segment_bytes: 0, cache_bytes_max: u64::MAX };
        let log =
            Log::open(tasks, disk.clone(), self.log_dir.clone(), options).await.map_err(|error| error.to_string())?;
        let snapshots =
            Snapshots::open(tasks, disk, self.snapshot_dir.clone()).await.map_err(|error| error.to_string())?;
        let mut reader = log.clone().get_log_reader().await;
        let entries = reader.try_get_log_entries(..).await.map_err(|error| error.to_string())?;
        Ok(Survivor {
            vote: reader.read_vote().await.map_err(|error| error.to_string())?,
            entries: entries.iter().map(|entry| (entry.log_id.index, entry.log_id.leader_id.term)).collect(),
            snapshot: snapshots.latest().map(|snapshot| log_id_from_proto(&snapshot.last_log_id)),
        })
    }
}
