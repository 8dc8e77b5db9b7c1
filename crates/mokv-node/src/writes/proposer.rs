//! Group commit: combines concurrent writes into one log entry.
//!
//! A single task proposes the queued writes as one [`Batch`], in arrival order. There is no fixed delay, so an
//! idle node commits a single write immediately. Several batches can be in flight, so that disk I/O, replication and
//! applying overlap.
//!
//! Expensive writes wait in a separate queue. Each batch takes only a few of them, so it is applied in bounded time and
//! cheap writes pass them.
//!
//! Each batch is stamped with the current cluster time, and may only be proposed in the term in which it was stamped.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_base::types::first_done;
use mokv_base::types::units::millis;
use mokv_cluster::health::{CutOff, until_cut_off};
use mokv_raft::metrics::Proposed;
use mokv_raft::{ProposeError, Raft};
use mokv_store::ClusterTime;
use mokv_store::command::{Batch, BatchTime, Group, Outcome, OutcomeResult};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::quota::Growth;
use crate::forward::placed::Placed;
use crate::leases::cluster_clock::{Phase, SharedClusterClock};
use crate::leases::lessor::Lessor;

/// Timeout for the cluster clock to start, after which the waiting writes are rejected and retried.
const CLOCK_START_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of commands in a batch. Commands submitted together are never split, so they may exceed this limit.
const BATCH_COMMANDS_MAX: usize = 1024;

/// Maximum size of a batch in bytes. Commands submitted together are never split, so they may exceed this limit.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of keys that a cheap command visits. A full batch of cheap commands is applied in a few milliseconds.
pub(crate) const CHEAP_VISITS_MAX: u64 = 128;

/// Maximum number of keys that the expensive commands of a batch visit. A single command may exceed this limit.
const BATCH_VISITS_MAX: u64 = 20_000;

/// Logging and replicating this many bytes takes about as long as visiting one key.
const BYTES_PER_VISIT: u64 = 64;

/// A command that visits more keys than this is followed by a pause, in which no other such command is proposed.
const HEAVY_VISITS: u64 = 10_000;

/// Length of that pause for each visited key. It keeps the nodes free for other work most of the time.
const PAUSE_PER_VISIT: Duration = Duration::from_micros(1);

/// Maximum number of batches in flight. Four keep the disk busy while earlier batches are replicated and applied. A
/// higher limit would only make the batches smaller.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// With this many writes in flight and a fast network, later writes wait and share the next batch. Fewer, larger batches
/// cost every node less. A second writer does not wait, because it would share its batch with no other.
const BUSY_WRITES: u64 = 2;

/// Maximum round-trip time to the nearest voter for the network to count as fast.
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
    placed: Option<Placed>,
    growth: Option<Growth>,
}

impl Waiting {
    /// Returns the cost of the write in visited keys. The writes of a pipeline arrive in groups and stay in order, so
    /// only the size of a single write counts.
    fn weight(&self) -> u64 {
        let bytes = if self.group.commands() == 1 { self.group.bytes() as u64 } else { 0 };
        self.group.visits() + bytes / BYTES_PER_VISIT
    }
}

/// The writes that have not been proposed yet.
#[derive(Default)]
struct Backlog {
    /// The writes for the next batches, in order.
    next: VecDeque<Waiting>,
    /// Expensive writes, ordered by `visited` at their arrival plus their own cost, and then by arrival. Smaller ones
    /// go first, but none waits for ever.
    expensive: BTreeMap<(u64, u64), Waiting>,
    /// The position in `expensive` of the write that left it last.
    visited: u64,
    arrivals: u64,
    /// The end of the pause after the latest heavy command.
    paused_until: Option<Instant>,
}

impl Backlog {
    fn len(&self) -> usize {
        self.next.len() + self.expensive.len()
    }

    fn push(&mut self, waiting: Waiting) {
        if waiting.weight() <= CHEAP_VISITS_MAX {
            return self.next.push_back(waiting);
        }
        self.arrivals += 1;
        self.expensive.insert((self.visited + waiting.weight(), self.arrivals), waiting);
    }

    /// Moves expensive writes to the back of `next`, until it holds one batch's worth of them.
    fn admit_expensive(&mut self) {
        if self.expensive.is_empty() {
            return;
        }
        let mut admitted: u64 = self.next.iter().map(Waiting::weight).filter(|weight| *weight > CHEAP_VISITS_MAX).sum();
        while self.pause().is_none()
            && let Some(first) = self.expensive.first_entry()
            && (admitted == 0 || admitted + first.get().weight() <= BATCH_VISITS_MAX)
        {
            let ((position, _), waiting) = first.remove_entry();
            if waiting.reply.is_closed() {
                continue;
            }
            if let Ok(visits) = u32::try_from(waiting.group.visits())
                && u64::from(visits) > HEAVY_VISITS
            {
                self.paused_until = Some(Instant::now() + PAUSE_PER_VISIT * visits);
            }
            (admitted, self.visited) = (admitted + waiting.weight(), position);
            self.next.push_back(waiting);
        }
    }

    /// Fails all waiting writes. None of them has been proposed, so they are safe to retry.
    fn refuse_all(&mut self) {
        let Self { next, expensive, .. } = std::mem::take(self);
        for Waiting { reply, .. } in next.into_iter().chain(expensive.into_values()) {
            drop(reply.send(Err(ProposeError::NotLeader)));
        }
    }

    /// Returns the time that the first expensive write must wait for, if any.
    fn pause(&self) -> Option<Instant> {
        let is_heavy = self.expensive.values().next().is_some_and(|first| first.group.visits() > HEAVY_VISITS);
        self.paused_until.filter(|until| is_heavy && Instant::now() < *until)
    }
}

type Reply = oneshot::Sender<Result<Vec<Outcome>, ProposeError>>;

/// Dependencies and settings of the proposer task.
pub struct Proposing {
    /// The Raft instance that batches are proposed to.
    pub raft: Raft,
    /// Clock used to stamp each batch with the cluster time.
    pub clock: SharedClusterClock,
    /// Tracks lease deadlines on the leader. It is notified whenever a lease is granted.
    pub lessor: Lessor,
    /// Maximum total size of in-flight batches, in bytes. A single batch may exceed this limit. See
    /// [`Log::reserve_bytes`](mokv_raft::log::Log::reserve_bytes).
    pub bytes_max: usize,
    /// The reason why this node is cut off from the cluster, or `None` while it is not.
    pub cut_off: watch::Receiver<Option<CutOff>>,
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
    /// have not been proposed yet. `placed` learns the position of the first command once this node has synced it.
    /// If it names a term, this node must lead in that term.
    ///
    /// # Errors
    ///
    /// Returns a [`ProposeError`] that applies to all commands in the group.
    pub async fn propose(&self, group: Group, placed: Option<Placed>) -> Result<Vec<Outcome>, ProposeError> {
        self.propose_growing(group, placed, None).await
    }

    /// Proposes `group` and returns its outcomes, like [`Proposer::propose`]. `growth` is the memory quota that was
    /// reserved for the commands. It is held until they are applied.
    pub(crate) async fn propose_growing(
        &self,
        group: Group,
        placed: Option<Placed>,
        growth: Option<Growth>,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let (reply, answer) = oneshot::channel();
        if self.queue.send(Waiting { group, reply, placed, growth }).await.is_err() {
            return Err(ProposeError::NotLeader);
        }
        answer.await.unwrap_or_else(|_| Err(ProposeError::Unknown("the node is stopping".into())))
    }
}

async fn run(to: Proposing, mut queue: mpsc::Receiver<Waiting>) {
    let to = Arc::new(to);
    let mut waiting = Backlog::default();
    let mut in_flight: Vec<Proposal> = Vec::new();
    let mut bytes_in_flight = 0;
    let mut is_busy = false;
    let mut last_began = Instant::now();
    loop {
        let room = if in_flight.is_empty() { usize::MAX } else { to.bytes_max.saturating_sub(bytes_in_flight) };
        let has_room = in_flight.len() < BATCHES_IN_FLIGHT_MAX
            && waiting.next.front().is_none_or(|next: &Waiting| next.group.bytes() <= room);
        let is_held = !in_flight.is_empty() && last_began.elapsed() < LONG && to.should_hold();
        // Leave new writes in the queue while too much is in flight. If this node is cut off from the cluster, dequeue
        // them anyway, so that they can be rejected.
        let taken = async {
            if !has_room {
                until_cut_off(to.cut_off.clone()).await;
            }
            receive(&mut queue, &mut waiting).await
        };
        tokio::select! {
            biased;
            bytes = first_done(&mut in_flight) => bytes_in_flight -= bytes,
            () = sleep_until(last_began + LONG), if has_room && is_held => {}
            received = taken, if !has_room || !is_held => {
                if !received {
                    break;
                }
                if !has_room {
                    waiting.refuse_all();
                    continue;
                }
                // Under load, let the requests that have already arrived run first, so that they share this batch.
                if is_busy {
                    tokio::task::yield_now().await;
                    take_queued(&mut queue, &mut waiting);
                }
                is_busy = waiting.len() > 1;
                last_began = Instant::now();
                waiting.admit_expensive();
                if let Some((bytes, proposal)) = next_batch(&to, &mut waiting.next, room) {
                    bytes_in_flight += bytes;
                    in_flight.push(proposal);
                    debug_assert!(in_flight.len() <= BATCHES_IN_FLIGHT_MAX, "the batches in flight are limited");
                    debug_assert!(
                        in_flight.len() == 1 || bytes_in_flight <= to.bytes_max,
                        "the batches in flight fit into the log's reserve for a full disk"
                    );
                }
            }
        }
    }
    join_all(in_flight).await;
}

/// Moves queued writes into `waiting`, blocking until there is at least one. Returns `false` once the queue is closed
/// and no writes remain.
async fn receive(queue: &mut mpsc::Receiver<Waiting>, waiting: &mut Backlog) -> bool {
    if waiting.len() == 0 {
        match queue.recv().await {
            Some(first) => waiting.push(first),
            None => return false,
        }
    }
    if let Some(until) = waiting.pause().filter(|_| waiting.next.is_empty()) {
        tokio::select! {
            biased;
            Some(next) = queue.recv() => waiting.push(next),
            () = sleep_until(until) => {}
        }
    }
    take_queued(queue, waiting);
    true
}

fn take_queued(queue: &mut mpsc::Receiver<Waiting>, waiting: &mut Backlog) {
    while waiting.next.len() < BATCH_COMMANDS_MAX {
        match queue.try_recv() {
            Ok(next) => waiting.push(next),
            Err(_) => break,
        }
    }
}

/// Builds the next batch from the writes in `waiting`. Returns the batch's size in bytes and a future that proposes it.
///
/// Returns `None` if the first write does not fit in `room` bytes, or if all writes were cancelled.
fn next_batch(to: &Arc<Proposing>, waiting: &mut VecDeque<Waiting>, room: usize) -> Option<(usize, Proposal)> {
    let (mut bytes, mut commands, term) = (0, 0, to.raft.term_state().term());
    let (mut groups, mut replies, mut forwarded) = (Vec::new(), Vec::new(), Vec::new());
    let mut growths = Vec::new();
    while let Some(next) = waiting.front() {
        let (more_bytes, more_commands) = (next.group.bytes(), next.group.commands());
        let is_too_much = bytes + more_bytes > BATCH_BYTES_MAX || commands + more_commands > BATCH_COMMANDS_MAX;
        if bytes + more_bytes > room || (!groups.is_empty() && is_too_much) {
            break;
        }
        let Some(Waiting { group, reply, placed, growth }) = waiting.pop_front() else { break };
        // Skip a write whose caller has stopped waiting, so that it does not take effect unexpectedly later.
        if reply.is_closed() {
            continue;
        }
        let only = placed.as_ref().and_then(|placed| placed.term);
        if only.is_some_and(|only| only != term) && !mutant!(WriteOfAnotherTerm) {
            drop(reply.send(Err(ProposeError::NotLeader)));
            continue;
        }
        forwarded.extend(placed.filter(|placed| placed.follower.is_some()).map(|placed| (placed, commands)));
        bytes += more_bytes;
        commands += more_commands;
        groups.push(group);
        replies.push((reply, more_commands));
        growths.extend(growth);
    }
    if groups.is_empty() {
        return None;
    }
    let (to, counted) = (to.clone(), to.raft.counters().propose(commands));
    let proposal = async move {
        let mut proposed = pin!(to.propose(groups, forwarded, term, counted));
        tokio::select! {
            biased;
            result = &mut proposed => {
                drop(growths);
                answer(replies, result);
            }
            cut_off = until_cut_off(to.cut_off.clone()) => {
                answer(replies, Err(ProposeError::Unknown(cut_off.to_string())));
                drop(proposed.await);
            }
        }
        bytes
    };
    Some((bytes, Box::pin(proposal)))
}

impl Proposing {
    fn should_hold(&self) -> bool {
        let counters = self.raft.counters();
        counters.pending() >= BUSY_WRITES && counters.nearest().is_none_or(|nearest| nearest <= NEAR)
    }

    /// Proposes the commands of all `groups` as one log entry in `term`.
    ///
    /// `forwarded` lists the writes that came from followers, each with its index among the entry's commands. These
    /// followers are told where their writes are in the log, so that they need not wait for the leader's commit.
    async fn propose(
        &self,
        groups: Vec<Group>,
        forwarded: Vec<(Placed, usize)>,
        term: u64,
        proposed: Proposed,
    ) -> Result<Vec<Outcome>, ProposeError> {
        // A batch before the catch-up would hide the stop, and a TTL that it starts would end early.
        if self.clock.phase() == Phase::Stopped
            && timeout(CLOCK_START_TIMEOUT, self.clock.reach(Phase::Running)).await.is_err()
        {
            return Err(ProposeError::NotLeader);
        }
        // A newly elected leader may not know the cluster time yet. In that case, use a timestamp of zero, which leaves
        // the store's clock unchanged.
        let stamp = self.clock.stamp().filter(|stamp| stamp.term == term);
        let cluster_time = stamp.map_or_else(ClusterTime::default, |stamp| stamp.cluster_time);
        let wall_time = self.wall_clock.now();
        let clocks = self.raft.batch_time(wall_time).unwrap_or_default();
        let time = BatchTime { cluster_time, wall_ms: millis(wall_time), ..clocks };
        let batch = Batch::of_groups(&groups, time);
        let announcement = (!forwarded.is_empty()).then(|| self.raft.announcement(&batch));
        let mut committed = pin!(self.raft.propose(batch, Some(term)));
        let outcomes = tokio::select! {
            biased;
            outcomes = &mut committed => outcomes?,
            Some(entry) = async { announcement?.await } => {
                forwarded.into_iter().for_each(|(placed, command)| placed.tell(entry, command));
                committed.await?
            }
        };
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
            assert_eq!(commands, outcomes.len(), "each caller gets the outcomes of its own commands");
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_batch_takes_the_cheap_writes_and_a_few_expensive_ones() {
        let (mut backlog, mut callers) = (Backlog::default(), Vec::new());
        for visits in [90_000, 80_000, 1, 15_000, 4000, 9000, 2] {
            let (reply, answer) = oneshot::channel();
            backlog.push(Waiting { group: Group::new([]).costing(visits), reply, placed: None, growth: None });
            callers.push(answer);
        }
        let mut batches = Vec::new();
        let ((_sender, mut queue), began) = (mpsc::channel(1), Instant::now());
        while backlog.len() > 0 {
            receive(&mut queue, &mut backlog).await;
            // A second call adds nothing while the first one's writes are still there.
            (0..2).for_each(|_| backlog.admit_expensive());
            batches.push(backlog.next.drain(..).map(|waiting| waiting.group.visits()).collect::<Vec<_>>());
        }
        assert_eq!(batches, [vec![1, 2, 4000, 9000], vec![15_000], vec![80_000], vec![90_000]]);
        assert_eq!(began.elapsed(), Duration::from_millis(15 + 80), "each heavy write should be followed by a pause");
    }
}
