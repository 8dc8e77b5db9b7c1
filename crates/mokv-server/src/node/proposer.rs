//! Group commit: combines concurrent writes into one log entry.
//!
//! A single task proposes the queued writes as one [`Batch`], in arrival order. There is no fixed delay, so an
//! idle node commits a single write immediately. Several batches can be in flight, so that disk I/O, replication and
//! applying overlap.
//!
//! Each batch is stamped with the current cluster time, and may only be proposed in the term in which it was stamped.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::environment::runtime::{Tasks, WallClock};
use crate::node::leases::cluster_clock::SharedClusterClock;
use crate::node::leases::lessor::Lessor;
use crate::raft::{ProposeError, Raft};
use crate::store::ClusterTime;
use crate::store::command::{Batch, Group, Outcome, OutcomeResult};
use crate::types::units::millis;

/// Maximum number of commands in a batch. Commands submitted together are never split, so they may exceed this limit.
const BATCH_COMMANDS_MAX: usize = 1024;

/// Maximum size of a batch in bytes. Commands submitted together are never split, so they may exceed this limit.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of batches in flight. Four keep the disk busy while earlier batches are replicated and applied. A
/// higher limit would only make the batches smaller.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// Maximum round-trip time to the nearest member for the network to count as fast.
///
/// On a fast network, the leader replicates one batch at a time. This produces fewer, larger batches, which reduces
/// overhead on every node.
const NEAR: Duration = Duration::from_millis(2);

/// Maximum time to wait for an in-flight batch before proposing the next one.
///
/// This limit prevents needless elections when disks are slow. A follower cannot acknowledge heartbeats while it syncs
/// to disk, which causes the leader to pause its heartbeats. Sending the next batch resets the follower's election
/// timer instead.
const LONG: Duration = Duration::from_millis(20);

/// Capacity of the write queue. When the queue is full, callers wait for a free slot until their deadline.
const QUEUE_MAX: usize = 16 * 1024;

/// Handle for submitting writes to the proposer task. Cheap to clone. The task exits when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Proposer {
    queue: mpsc::Sender<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    group: Group,
    reply: Reply,
}

type Reply = oneshot::Sender<Result<Vec<Outcome>, ProposeError>>;

/// Dependencies and settings of the proposer task.
#[derive(Clone)]
pub struct Proposing {
    /// The Raft instance that batches are proposed to.
    pub raft: Raft,
    /// Clock used to stamp each batch with the cluster time.
    pub clock: SharedClusterClock,
    /// Tracks lease deadlines on the leader. It is notified whenever a lease is granted.
    pub lessor: Lessor,
    /// Maximum total size of in-flight batches, in bytes. A single batch may exceed this limit. See
    /// [`Log::reserve_bytes`](crate::raft::log::Log::reserve_bytes).
    pub bytes_max: usize,
    /// Clock used to stamp each batch with the wall-clock time.
    pub wall_clock: WallClock,
}

/// Future for an in-flight batch. Resolves to the batch's size in bytes.
type Proposal = Pin<Box<dyn Future<Output = usize> + Send>>;

impl Proposer {
    /// Spawns the proposer task.
    pub fn start(tasks: &Tasks, to: Proposing) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        tasks.spawn(run(to, waiting));
        Self { queue }
    }

    /// Replicates and applies a group of commands in a single batch. Dropping the future cancels the commands if they
    /// have not been proposed yet.
    ///
    /// # Errors
    ///
    /// Returns a [`ProposeError`] that applies to all commands in the group.
    pub async fn propose(&self, group: Group) -> Result<Vec<Outcome>, ProposeError> {
        let (reply, answer) = oneshot::channel();
        if self.queue.send(Waiting { group, reply }).await.is_err() {
            return Err(ProposeError::NotLeader);
        }
        answer.await.unwrap_or_else(|_| Err(ProposeError::Unknown("the node is stopping".into())))
    }
}

async fn run(to: Proposing, mut queue: mpsc::Receiver<Waiting>) {
    let mut waiting = VecDeque::new();
    let mut in_flight: FuturesUnordered<Proposal> = FuturesUnordered::new();
    let mut bytes_in_flight = 0;
    let mut is_busy = false;
    let mut last_began = Instant::now();
    loop {
        let room = if in_flight.is_empty() { usize::MAX } else { to.bytes_max.saturating_sub(bytes_in_flight) };
        let has_room = in_flight.len() < BATCHES_IN_FLIGHT_MAX
            && waiting.front().is_none_or(|next: &Waiting| next.group.bytes() <= room);
        let is_held = !in_flight.is_empty() && last_began.elapsed() < LONG && to.is_near();
        tokio::select! {
            biased;
            Some(bytes) = in_flight.next(), if !in_flight.is_empty() => bytes_in_flight -= bytes,
            () = sleep_until(last_began + LONG), if has_room && is_held => {}
            received = receive(&mut queue, &mut waiting), if has_room && !is_held => {
                if !received {
                    break;
                }
                // Under load, let the requests that have already arrived run first, so that they share this batch.
                if is_busy {
                    tokio::task::yield_now().await;
                    receive(&mut queue, &mut waiting).await;
                }
                is_busy = waiting.len() > 1;
                last_began = Instant::now();
                if let Some((bytes, proposal)) = next_batch(&to, &mut waiting, room) {
                    bytes_in_flight += bytes;
                    in_flight.push(proposal);
                }
            }
        }
    }
    while in_flight.next().await.is_some() {}
}

/// Moves queued writes into `waiting`, blocking until there is at least one. Returns `false` once the queue is closed
/// and no writes remain.
async fn receive(queue: &mut mpsc::Receiver<Waiting>, waiting: &mut VecDeque<Waiting>) -> bool {
    if waiting.is_empty() {
        match queue.recv().await {
            Some(first) => waiting.push_back(first),
            None => return false,
        }
    }
    while waiting.len() < BATCH_COMMANDS_MAX {
        match queue.try_recv() {
            Ok(next) => waiting.push_back(next),
            Err(_) => break,
        }
    }
    true
}

/// Builds the next batch from the writes in `waiting`. Returns the batch's size in bytes and a future that proposes it.
///
/// Returns `None` if the first write does not fit in `room` bytes, or if all writes were cancelled.
fn next_batch(to: &Proposing, waiting: &mut VecDeque<Waiting>, room: usize) -> Option<(usize, Proposal)> {
    let (mut bytes, mut commands) = (0, 0);
    let (mut groups, mut replies) = (Vec::new(), Vec::new());
    while let Some(next) = waiting.front() {
        let (more_bytes, more_commands) = (next.group.bytes(), next.group.commands());
        let is_too_much = bytes + more_bytes > BATCH_BYTES_MAX || commands + more_commands > BATCH_COMMANDS_MAX;
        if bytes + more_bytes > room || (!groups.is_empty() && is_too_much) {
            break;
        }
        let Some(Waiting { group, reply }) = waiting.pop_front() else { break };
        // Skip a write whose caller has stopped waiting, so that it does not take effect unexpectedly later.
        if reply.is_closed() {
            continue;
        }
        bytes += more_bytes;
        commands += more_commands;
        groups.push(group);
        replies.push((reply, more_commands));
    }
    if groups.is_empty() {
        return None;
    }
    let to = to.clone();
    let proposal = async move {
        let result = to.propose(groups).await;
        answer(replies, result);
        bytes
    };
    Some((bytes, Box::pin(proposal)))
}

impl Proposing {
    fn is_near(&self) -> bool {
        self.raft.counters().nearest().is_none_or(|nearest| nearest <= NEAR)
    }

    async fn propose(&self, groups: Vec<Group>) -> Result<Vec<Outcome>, ProposeError> {
        // A newly elected leader may not know the cluster time yet. In that case, use a timestamp of zero, which leaves
        // the store's clock unchanged.
        let proposed = self.raft.counters().propose(groups.iter().map(Group::commands).sum());
        let stamp = self.clock.stamp();
        let cluster_time = stamp.map_or_else(ClusterTime::default, |stamp| stamp.cluster_time);
        let batch = Batch::of_groups(&groups, cluster_time, millis(self.wall_clock.now()));
        let outcomes = self.raft.propose(batch, stamp.map(|stamp| stamp.term)).await?;
        proposed.applied();
        for outcome in &outcomes {
            if let Some(OutcomeResult::GrantLease(granted)) = &outcome.result {
                self.lessor.granted(granted.lease_id);
            }
        }
        Ok(outcomes)
    }
}

/// Sends each caller the outcomes of its own commands. `replies` holds each caller's channel and number of commands.
fn answer(replies: Vec<(Reply, usize)>, result: Result<Vec<Outcome>, ProposeError>) {
    match result {
        Ok(outcomes) => {
            let commands: usize = replies.iter().map(|(_, commands)| commands).sum();
            debug_assert_eq!(commands, outcomes.len(), "expected one outcome per command");
            let mut outcomes = outcomes.into_iter();
            for (reply, commands) in replies {
                drop(reply.send(Ok(outcomes.by_ref().take(commands).collect())));
            }
        }
        Err(error) => {
            for (reply, _) in replies {
                drop(reply.send(Err(error.clone())));
            }
        }
    }
}
