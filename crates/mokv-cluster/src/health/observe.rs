//! Gathers everything that the verdict depends on into one value.
//!
//! Most of it is at hand. Two observations need a call: whether the leader's process still runs ([`watch_leader`]), and
//! whether a majority still confirms the leader ([`probe`]).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::mutants::mutant;
use mokv_base::types::Start;
use mokv_base::types::backoff::Backoff;
use mokv_proto::internal::{self, GreetRequest, LogId, Vote};
use mokv_raft::peer::{ConnectionClass, RpcTarget, is_refused};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Lag, Leadership, Link, Parts, RaftRole, leader_changed};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::timing::{ASK_TIMEOUT, CHECK_INTERVAL, QUORUM_TIMEOUT, RETRY_MIN};
use crate::bootstrap::BootstrapStatus;
use crate::feature_level;
use crate::rejoin_check::RejoinCheck;

/// Number of round trips that are added to the timeout of a question, so that distant nodes can answer.
const ASK_ROUND_TRIPS: u32 = 3;

/// What only the layers above know about the node.
#[tonic::async_trait]
pub trait Host: Send + Sync {
    /// Requests a read index as a client's read would. Returns `None` if that fails.
    async fn read_index(&self) -> Option<LogId>;

    /// Says why the cluster is still waiting for its restore, if it is.
    fn awaited_restore(&self) -> Option<String>;

    /// Returns whether the node is leaving its cluster.
    fn is_leaving(&self) -> bool;

    /// Returns the store's size and its quota in bytes, if the quota is reached.
    fn over_quota(&self) -> Option<(u64, u64)>;
}

/// The sources of the observations, apart from [`Parts`].
pub struct Sources {
    /// The node.
    pub host: Box<dyn Host>,
    /// Says why the node has not joined a cluster yet.
    pub bootstrap: watch::Receiver<BootstrapStatus>,
    /// Until this check is over, the node must not vote, even for itself.
    pub rejoin_check: RejoinCheck,
    /// Whether the node was started with etcd's flags.
    pub has_etcd_flags: bool,
}

/// What this node knows at one moment.
#[derive(Debug, Clone)]
pub(super) struct Observations {
    pub(super) node_id: NodeId,
    pub(super) name: String,
    pub(super) start: Option<Start>,
    pub(super) votes: bool,
    pub(super) is_stopping: bool,
    pub(super) is_leaving: bool,
    pub(super) leadership: Leadership,
    /// What this node measures and tells the voters in its pings.
    pub(super) own: internal::Health,
    /// The other voters.
    pub(super) voters: BTreeMap<NodeId, Voter>,
    pub(super) lag: Lag,
    /// Whether this node knows of committed entries that it has not applied.
    pub(super) misses_commits: bool,
    /// How long the disk write in progress has taken.
    pub(super) writing_for: Duration,
    pub(super) is_saving_vote: bool,
    /// The time that a commit spends on disks, and the time that an election does.
    pub(super) majority_sync: Duration,
    pub(super) election_sync: Duration,
    pub(super) over_quota: Option<(u64, u64)>,
    /// When a leader last contacted this node, and whether that is recent.
    pub(super) contact: Option<Instant>,
    pub(super) has_contact: bool,
    /// Age of the newest request of this node that a quorum has acknowledged.
    pub(super) quorum_age: Option<Duration>,
    /// The term that openraft has saved.
    pub(super) term: u64,
    pub(super) exit: Option<Exit>,
    pub(super) leader_before_restart: Option<Vote>,
    pub(super) probe: Option<Probe>,
    /// Says why this node is not a working member of a cluster.
    pub(super) not_a_member: Option<String>,
    pub(super) awaited_restore: Option<String>,
    /// Says why the cluster's feature level is too low to serve.
    pub(super) missing_level: Option<String>,
    /// Whether etcd's list of members shows this node as it will stay.
    pub(super) is_listed: bool,
    /// How long after its time this observation is made.
    pub(super) late: Duration,
    /// The longest time that a thread has waited for a processor since the last measurement, if one was just made.
    pub(super) processor_wait: Option<Duration>,
}

/// What this node knows about another voter.
#[derive(Debug, Clone)]
pub(super) struct Voter {
    pub(super) name: String,
    pub(super) start: Option<Start>,
    pub(super) link: Link,
    /// Only the leader knows this and the following fields.
    pub(super) lag: Option<Lag>,
    pub(super) has_committed_entries: bool,
    pub(super) has_refused_snapshot: bool,
}

/// A leader whose process was found to be gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Exit {
    /// The leader's term and node ID.
    pub(super) vote: Vote,
    pub(super) at: Instant,
}

impl Exit {
    /// Returns whether this is the exit of the leader of `term`, and the last `contact` with a leader was before it.
    pub(super) fn holds(&self, term: u64, contact: Option<Instant>) -> bool {
        self.vote.term == term && contact <= Some(self.at)
    }
}

/// The result of asking the leader for a read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) began: Instant,
    /// Whether this node has applied the read index in time. `None` if it got none.
    pub(super) has_caught_up: Option<bool>,
}

impl Observations {
    /// Reads the state of the node. The caller adds what it has measured itself.
    pub(super) fn of(parts: &Parts, sources: &Sources, is_stopping: bool) -> Self {
        let Parts { raft, log, store, caller, .. } = parts;
        let (leadership, members, own) = (raft.leadership().borrow().clone(), raft.membership(), raft.health());
        let voter = |(node_id, link)| {
            let voter = Voter {
                name: raft.name_of(node_id),
                start: caller.starts.known(node_id),
                link,
                lag: leadership.is_leader().then(|| raft.lag_of(node_id)).flatten(),
                has_committed_entries: raft.has_committed_entries(node_id),
                has_refused_snapshot: raft.term_state().has_refused_snapshot(node_id),
            };
            (node_id, voter)
        };
        // Under etcd's flags, a node has joined once it has published its client URLs and has the role that it was
        // added with. Only then may an operator replace the next member.
        let listed = members.get(caller.node_id).filter(|own| own.is_voter || own.is_etcd_learner());
        let has_urls = listed.and_then(|own| own.info.etcd.as_ref()?.clients.as_ref()).is_some();
        Self {
            node_id: caller.node_id,
            name: raft.name_of(caller.node_id),
            start: caller.starts.known(caller.node_id),
            votes: raft.votes(caller.node_id),
            is_stopping,
            is_leaving: sources.host.is_leaving(),
            voters: raft.links().all().into_iter().map(voter).collect(),
            lag: raft.lag(),
            misses_commits: raft.progress().committed > own.applied.map_or(0, |at| at.index),
            writing_for: log.writing_for(),
            is_saving_vote: raft.is_saving_vote(),
            majority_sync: raft.majority_sync(),
            election_sync: raft.election_sync_time(),
            over_quota: sources.host.over_quota(),
            contact: raft.leader_contact().last(),
            has_contact: raft.leader_contact().is_there(),
            quorum_age: raft.quorum_age(),
            term: raft.term(),
            exit: None,
            leader_before_restart: raft.leader_before_restart(),
            probe: None,
            not_a_member: not_a_member(sources, &leadership, members.members.is_empty(), is_stopping)
                .or_else(|| caller.check_no_older_member().err()),
            awaited_restore: sources.host.awaited_restore(),
            missing_level: feature_level::check_base(store, caller).err(),
            is_listed: !sources.has_etcd_flags || has_urls,
            late: Duration::ZERO,
            processor_wait: None,
            own,
            leadership,
        }
    }

    /// Returns the name of a voter, or the ID of any other node.
    pub(super) fn name_of(&self, node_id: NodeId) -> String {
        self.voters.get(&node_id).map_or_else(|| node_id.to_string(), |voter| voter.name.clone())
    }

    /// Returns the links to the other voters.
    pub(super) fn links(&self) -> impl Iterator<Item = &Link> {
        self.voters.values().map(|voter| &voter.link)
    }
}

fn not_a_member(sources: &Sources, leadership: &Leadership, is_outside: bool, is_stopping: bool) -> Option<String> {
    let BootstrapStatus { waits_for, halted, .. } = sources.bootstrap.borrow().clone();
    let stopping = is_stopping.then(|| "the node is stopping".into());
    let stopped = (leadership.role == RaftRole::Stopped).then(|| "consensus has stopped".into());
    let outside = is_outside.then(|| {
        let waits_for = waits_for.unwrap_or_else(|| "add it with `mokv member add`".into());
        format!("the node has not joined a cluster: {waits_for}")
    });
    halted.or(stopping).or(leadership.failure.clone()).or(stopped).or(outside)
}

/// Requests a read index, and waits briefly for this node to apply it. A follower keeps reporting a dead leader until a
/// new one is elected, so only this proves that reads work.
pub(super) async fn probe(Parts { raft, store, .. }: &Parts, host: &dyn Host) -> Probe {
    let began = Instant::now();
    let Ok(Some(read_index)) = timeout(QUORUM_TIMEOUT, host.read_index()).await else {
        return Probe { began, has_caught_up: None };
    };
    raft.note_read_index(read_index);
    let mut progress = store.progress();
    // A new cluster raises its feature level right after its first election, so wait for that too.
    drop(timeout(CHECK_INTERVAL, progress.wait_for(|now| now.covers(read_index) && store.has_base_level())).await);
    Probe { began, has_caught_up: Some(progress.borrow().covers(read_index)) }
}

/// Returns the timeout for a question to `node_id`: `least`, and some round trips.
pub(super) fn with_distance(parts: &Parts, node_id: NodeId, least: Duration) -> Duration {
    least + parts.raft.links().to(node_id).map_or(Duration::ZERO, |link| ASK_ROUND_TRIPS * link.round_trip())
}

/// Publishes on `exit` whenever the process of this follower's leader is gone.
///
/// The follower keeps a stream open to the leader. When the stream breaks, it probes the leader's latest address.
pub(super) async fn watch_leader(parts: &Parts, exit: &watch::Sender<Option<Exit>>) {
    let mut leadership = parts.raft.leadership();
    let first = Backoff::new(RETRY_MIN, CHECK_INTERVAL);
    let (mut backoff, mut led) = (first, None);
    loop {
        let now = leadership.borrow_and_update().clone();
        let watched = now.leader.filter(|(id, _)| *id != parts.caller.node_id && now.role == RaftRole::Follower);
        let Some((leader, info)) = watched else {
            if leadership.changed().await.is_err() {
                return;
            }
            continue;
        };
        let began = Instant::now();
        let held = tokio::select! {
            biased;
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
                backoff = first;
                continue;
            }
            held = hold(parts, leader, &info) => first_start(&mut led, now.term, held.ok().flatten()),
        };
        if began.elapsed() > CHECK_INTERVAL {
            backoff = first;
        }
        if is_gone(parts, leader, &info, held).await {
            let vote = Vote { term: now.term, node_id: leader, committed: true };
            if !exit.borrow().is_some_and(|known| known.holds(now.term, parts.raft.leader_contact().last())) {
                exit.send_replace(Some(Exit { vote, at: Instant::now() }));
            }
        }
        sleep(backoff.pause()).await;
    }
}

/// Spawns a task that keeps a stream open to the leader until the connection breaks or the leader changes. The task
/// returns a `Start` that identifies the leader's process, or `None` if it could not connect.
///
/// Using a separate task lets the stream close cleanly even if the caller stops waiting.
fn hold(parts: &Parts, leader: NodeId, info: &MemberInfo) -> JoinHandle<Option<Start>> {
    let target = RpcTarget { node_id: Some(leader), rpc_addr: info.rpc_addr.clone() };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Heartbeat);
    let (starts, replaced) = (parts.caller.starts.clone(), leader_changed(parts.raft.leadership(), leader));
    parts.tasks.spawn(async move {
        // Open an append stream but never send on it. Its only purpose is to detect when the leader's process exits.
        let (open, nothing) = mpsc::channel(1);
        let nothing = stream::unfold(nothing, |mut nothing| async move { Some((nothing.recv().await?, nothing)) });
        let mut answers = peer.append(nothing.boxed()).await.ok()?;
        let held = starts.known(leader);
        tokio::select! {
            biased;
            () = replaced => {}
            () = async { while answers.next().await.is_some_and(|answer| answer.is_ok()) {} } => {}
        }
        drop(open);
        held
    })
}

/// Probes the leader and returns whether its process has exited. `held` identifies that process, if known, so that a
/// quick restart is also detected.
async fn is_gone(parts: &Parts, leader: NodeId, info: &MemberInfo, held: Option<Start>) -> bool {
    let rpc_addr = parts.peers.addresses_of(leader).into_iter().next().unwrap_or_else(|| info.rpc_addr.clone());
    let target = RpcTarget { node_id: Some(leader), rpc_addr };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Heartbeat);
    let greeting = peer.greet(GreetRequest { node_id: parts.caller.node_id });
    let answer = timeout(with_distance(parts, leader, ASK_TIMEOUT), greeting).await;
    let newest = parts.caller.starts.known(leader);
    tracing::debug!(leader = info.name, ?held, ?newest, ?answer, "the connection to the leader broke");
    let is_later = held.is_some_and(|held| newest.is_some_and(|newest| newest.incarnation > held.incarnation));
    is_evidence(answer.ok().map(|answer| answer.map(drop)), is_later)
}

/// Identifies the process that is the leader in `term`.
///
/// The first process seen in each term is cached in `led`. If the leader's node restarts, its new process is therefore
/// not mistaken for the leader.
fn first_start(led: &mut Option<(u64, Start)>, term: u64, held: Option<Start>) -> Option<Start> {
    if led.is_none_or(|(known, _)| known != term) {
        *led = held.map(|start| (term, start));
    }
    led.map(|(_, start)| start)
}

/// Returns whether a probe proves that the leader's process has exited. This is the case if the connection was refused,
/// or if the response shows that the node has restarted. A timeout proves nothing.
fn is_evidence(answer: Option<Result<(), Status>>, is_later: bool) -> bool {
    match answer {
        Some(Ok(())) => is_later,
        Some(Err(status)) => is_refused(&status),
        None => mutant!(SilentLeaderTakenForGone),
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_refused_connection_or_a_later_start_is_evidence() {
        let failure = |kind: io::ErrorKind| {
            let mut status = Status::unavailable("failed");
            status.set_source(Arc::new(io::Error::from(kind)));
            Some(Err(status))
        };
        assert!(!is_evidence(Some(Ok(())), false), "only the connection broke");
        assert!(is_evidence(Some(Ok(())), true) && is_evidence(failure(io::ErrorKind::ConnectionRefused), false));
        assert!(!is_evidence(failure(io::ErrorKind::TimedOut), false));
        assert!(!is_evidence(failure(io::ErrorKind::ConnectionReset), false), "the network can cause a reset");
        assert!(!is_evidence(None, false), "it may be slow");
    }

    #[test]
    fn first_leader_incarnation_is_kept_for_the_term() {
        let (first, later) = (Start { incarnation: 1, number: 7 }, Start { incarnation: 2, number: 9 });
        let mut led = None;
        assert_eq!(first_start(&mut led, 5, None), None);
        assert_eq!(first_start(&mut led, 5, Some(first)), Some(first));
        assert_eq!(first_start(&mut led, 5, Some(later)), Some(first), "the node restarted but was not re-elected");
        assert_eq!(first_start(&mut led, 5, None), Some(first));
        assert_eq!(first_start(&mut led, 6, Some(later)), Some(later), "it was elected again");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "it may be slow")]
    fn planted_silent_leader_taken_for_gone() {
        mokv_base::environment::mutants::activate(Some(
            mokv_base::environment::mutants::Mutant::SilentLeaderTakenForGone,
        ));
        only_a_refused_connection_or_a_later_start_is_evidence();
    }
}
