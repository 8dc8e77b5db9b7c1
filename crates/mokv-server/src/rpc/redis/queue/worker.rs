//! The task that serves a commit queue. It runs the waiting jobs as a group, commits them, and sends the replies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use mokv_proto::internal::{Txn, TxnOutcome};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::job::{Done, Job, Obstacle, Ticket};
use crate::environment::mutants::mutant;
use crate::node::CallError;
use crate::node::Freshness;
use crate::node::Gate;
use crate::rpc::metrics::redis::RedisMetrics;
use crate::rpc::redis::attempt::Attempt;
use crate::rpc::redis::reply::Reply;
use crate::rpc::redis::script::{Budget, Interpreter};
use crate::rpc::redis::step::Step;
use crate::store::command::{self, Command, Op, OutcomeResult, Rejection, RequestId};
use crate::store::features::ETCD;
use crate::types::error::RequestError;
use crate::types::units::millis;
use mokv_proto::internal::Outcome;

/// Maximum number of steps in a group.
const STEPS_MAX: usize = 4096;

/// Timeout for one request to the leader. The request is then retried, because the leader may have been replaced.
const TRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Maximum time that a group waits for more jobs.
const GATHER_TIME_MAX: Duration = Duration::from_millis(1);

/// A group stops waiting if no new job has arrived for this long.
const GATHER_GAP_MAX: Duration = Duration::from_micros(100);

/// Maximum number of polls without a new job. The simulator needs this limit, because its clock does not advance while
/// a task is polling.
const GATHER_POLLS_MAX: usize = 200;

pub(super) struct Worker {
    gate: Gate,
    obstacle: Arc<Obstacle>,
    metrics: Arc<RedisMetrics>,
    budget: Budget,
    /// Lets only one slow script run on the node at a time. It is `None` if this worker serves quick commands.
    slow_turns: Option<Arc<Semaphore>>,
    jobs: VecDeque<Job>,
    /// Number of jobs in the previous group. Their connections will probably submit new jobs soon.
    answered: usize,
    interpreter: Option<Interpreter>,
    /// The ID of the client session, which lets the store deduplicate retried commits.
    session: Option<u64>,
    sequence: u64,
    /// The revision of the latest commit. The next group must read from this revision or a later one.
    revision: u64,
    /// Current limit on the size of a group. It is halved when a group is rejected, to find the command at fault.
    steps_max: usize,
    /// Whether the next group must wait until this node has caught up with the leader.
    needs_barrier: bool,
    /// Whether the latest commit had a conflict. The leader then reserves its keys for the retry.
    has_claim: bool,
    /// Whether the latest commit has an unknown outcome. The next commit resolves this, because the store then rejects
    /// the older one.
    is_unresolved: bool,
}

impl Worker {
    pub(super) fn new(
        gate: Gate,
        obstacle: Arc<Obstacle>,
        metrics: Arc<RedisMetrics>,
        budget: Budget,
        slow_turns: Option<Arc<Semaphore>>,
    ) -> Self {
        Self {
            gate,
            obstacle,
            metrics,
            budget,
            slow_turns,
            jobs: VecDeque::new(),
            answered: 0,
            interpreter: None,
            session: None,
            sequence: 0,
            revision: 0,
            steps_max: STEPS_MAX,
            needs_barrier: false,
            has_claim: false,
            is_unresolved: false,
        }
    }

    pub(super) async fn run(mut self, mut submitted: mpsc::UnboundedReceiver<Job>) {
        loop {
            self.jobs.retain(|job| !job.ticket.is_abandoned());
            let expected = self.jobs.len() + std::mem::take(&mut self.answered);
            if self.jobs.is_empty() {
                let Some(job) = submitted.recv().await else { return };
                self.jobs.push_back(job);
            }
            self.gather(&mut submitted, expected).await;
            match self.serve_group().await {
                Ok(()) => self.obstacle.set(self.has_claim.then(|| RequestError::Unavailable {
                    reason: "other clients kept changing the keys that the command reads".into(),
                })),
                Err(error) => {
                    self.needs_barrier = true;
                    self.obstacle.set(Some(error));
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Moves new jobs into the queue, and waits briefly until it has `expected` jobs.
    ///
    /// The wait lets clients that just got a reply join the next commit. Without it, each commit would serve only half
    /// of the busy clients.
    async fn gather(&mut self, submitted: &mut mpsc::UnboundedReceiver<Job>, expected: usize) {
        let began = Instant::now();
        let (mut latest, mut idle_polls) = (began, 0);
        loop {
            let known = self.jobs.len();
            self.jobs.extend(std::iter::from_fn(|| submitted.try_recv().ok()));
            let now = Instant::now();
            (latest, idle_polls) = if self.jobs.len() > known { (now, 0) } else { (latest, idle_polls + 1) };
            // Poll at least three times, because a new command must first be read from its socket and then be queued.
            let has_dried_up = (idle_polls > 2 && now - latest >= GATHER_GAP_MAX) || idle_polls >= GATHER_POLLS_MAX;
            if self.jobs.len() >= expected || has_dried_up || now - began >= GATHER_TIME_MAX {
                return;
            }
            // Yield instead of sleeping, because the shortest sleep takes a millisecond.
            tokio::task::yield_now().await;
        }
    }

    /// Runs and commits one group of jobs from the front of the queue. Returns an error if the cluster is unreachable.
    async fn serve_group(&mut self) -> Result<(), RequestError> {
        if self.has_claim && self.slow_turns.is_some() {
            // Before the retry, let writes that are in flight finish. They would cause a second conflict, and the slow
            // script would then time out.
            sleep(RETRY_PAUSE).await;
        }
        // Run on this node's data first, without asking the leader whether it is current. If the data is stale, the
        // commit fails and is retried.
        let mut is_fresh = self.needs_barrier || self.slow_turns.is_some();
        let mut group = self.run_group(is_fresh).await?;
        is_fresh |= mutant!(RedisReadsStale);
        if !is_fresh && (group.has_refusal || (!group.txn.compare.is_empty() && !self.must_commit(&group))) {
            is_fresh = true;
            group = self.run_group(is_fresh).await?;
        }
        self.needs_barrier &= !is_fresh;
        if !self.must_commit(&group) {
            self.answer(group.done);
            return Ok(());
        }
        let (steps, writes) = (group.steps(), !group.txn.then.is_empty());
        match self.commit(group.txn, &group.done, group.running_time).await {
            Ok(Some(outcome)) => {
                (self.revision, self.has_claim, self.is_unresolved) = (outcome.revision, !outcome.succeeded, false);
                self.metrics.count_commit(outcome.succeeded);
                if outcome.succeeded || mutant!(RedisConflictIgnored) {
                    self.steps_max = (self.steps_max * 2).min(STEPS_MAX);
                    self.answer(group.done);
                    return Ok(());
                }
            }
            Ok(None) => {}
            Err(RequestError::Rejected(Rejection::SessionExpired)) => {
                (self.session, self.is_unresolved) = (None, false)
            }
            Err(error @ RequestError::OutcomeUnknown { .. }) => {
                self.needs_barrier = true;
                self.fail(group.done, error);
                return Ok(());
            }
            Err(error) if error.is_temporary() => {
                self.recall();
                return Err(error);
            }
            Err(_) if !writes && !self.is_unresolved => self.has_claim = false,
            Err(_) if steps > 1 => self.steps_max = steps / 2,
            Err(error) => {
                self.fail(group.done, error);
                return Ok(());
            }
        }
        self.recall();
        Ok(())
    }

    fn must_commit(&self, group: &Group) -> bool {
        !group.txn.then.is_empty() || self.has_claim || self.is_unresolved
    }

    /// Runs the first jobs over a new snapshot. If `is_fresh` is `true`, first waits for all acknowledged writes.
    async fn run_group(&mut self, is_fresh: bool) -> Result<Group, RequestError> {
        let freshness = if is_fresh { Freshness::LINEARIZABLE } else { Freshness::at_least(self.revision) };
        let fresh = self.for_one_try().fresh(freshness).await?;
        let _turn = match &self.slow_turns {
            Some(turns) => turns.clone().acquire_owned().await.ok(),
            None => None,
        };
        self.jobs.retain(|job| !job.ticket.is_abandoned());
        let tickets: Vec<Arc<Ticket>> = self.jobs.iter().take(self.steps_max).map(|job| job.ticket.clone()).collect();
        let has_script = tickets.iter().any(|ticket| ticket.steps().iter().any(Step::has_script));
        let mut interpreter =
            self.interpreter.take().unwrap_or_else(|| Interpreter::new(self.budget, self.gate.node().tasks().rng()));
        let (attempt, steps_max, is_kept) =
            (Attempt::new(&self.gate, fresh), self.steps_max, self.slow_turns.is_none());
        let run = move || (Group::run(attempt, &tickets, steps_max, &mut interpreter), is_kept.then_some(interpreter));
        let ran = if has_script { self.gate.node().tasks().compute("script", run).await } else { Ok(run()) };
        let (group, interpreter) = ran.map_err(|error| RequestError::Unavailable { reason: error.to_string() })?;
        self.interpreter = interpreter;
        Ok(group)
    }

    /// Commits a group. Returns `None` without committing if one of its commands has already timed out. The caller must
    /// then run the group again without that command.
    async fn commit(
        &mut self,
        txn: Txn,
        done: &[Done],
        running_time: Duration,
    ) -> Result<Option<TxnOutcome>, RequestError> {
        let client_id = self.session().await?;
        let tickets = || self.jobs.iter().take(done.len()).map(|job| &job.ticket);
        if !tickets().zip(done).all(|(ticket, done)| ticket.send(done.replies.len())) {
            return Ok(None);
        }
        self.sequence += 1;
        let id = RequestId { client_id, sequence: self.sequence, first_unanswered: self.sequence };
        let addresses = tickets()
            .filter(|_| self.gate.node().options().audits_writes)
            .filter_map(|ticket| ticket.address)
            .join(" ");
        let running_ms = if self.slow_turns.is_some() { millis(running_time) } else { 0 };
        let command = Command { address: addresses, running_ms, ..command::with_id(Some(id), Op::Txn(txn)) };
        let mut unknown = None;
        loop {
            match self.write(command.clone()).await {
                Ok(outcome) => match outcome.result {
                    Some(OutcomeResult::Txn(outcome)) => return Ok(Some(outcome)),
                    _ => {
                        return Err(RequestError::OutcomeUnknown {
                            reason: "unrecognized response from the leader".into(),
                        });
                    }
                },
                Err(error @ RequestError::OutcomeUnknown { .. }) => unknown = Some(error),
                Err(error) if unknown.is_none() || mutant!(RedisRunsTwice) => return Err(error),
                // An earlier try may still take effect.
                Err(_) => {}
            }
            self.is_unresolved = true;
            if let Some(unknown) = unknown.as_ref().filter(|_| tickets().all(|ticket| ticket.is_abandoned())) {
                return Err(unknown.clone());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn session(&mut self) -> Result<u64, RequestError> {
        if let Some(session) = self.session {
            return Ok(session);
        }
        let deadline = self.for_one_try().deadline();
        let unavailable = |error: RequestError| RequestError::Unavailable { reason: error.to_string() };
        self.gate.node().require_level(ETCD, "Redis' protocol", deadline).await.map_err(unavailable)?;
        match self.write(command::open_session()).await.map(|outcome| outcome.result) {
            Ok(Some(OutcomeResult::OpenSession(opened))) => Ok(*self.session.insert(opened.client_id)),
            Ok(_) | Err(RequestError::OutcomeUnknown { .. }) => {
                Err(RequestError::Unavailable { reason: "the leader did not answer".into() })
            }
            Err(error) => Err(error),
        }
    }

    fn for_one_try(&self) -> Gate {
        self.gate.until(Instant::now() + TRY_TIMEOUT)
    }

    async fn write(&self, command: Command) -> Result<Outcome, RequestError> {
        self.for_one_try().write(command).await.map_err(|error| match error {
            CallError::Request(error) => error,
            other => RequestError::Unavailable { reason: other.to_string() },
        })
    }

    /// Marks all jobs as not sent, so that a timeout reports that nothing was written.
    fn recall(&self) {
        for job in &self.jobs {
            job.ticket.send(0);
        }
    }

    fn fail(&mut self, mut done: Vec<Done>, error: RequestError) {
        let error = Reply::from(error);
        for (done, job) in done.iter_mut().zip(&self.jobs) {
            done.replies.iter_mut().zip(job.ticket.steps()).for_each(|(reply, step)| *reply = step.failed(&error));
        }
        self.has_claim = false;
        self.answer(done);
    }

    fn answer(&mut self, done: Vec<Done>) {
        self.answered = done.len();
        for (job, done) in self.jobs.drain(..done.len()).zip(done) {
            // The connection may have given up.
            drop(job.done.send(Done { is_in_doubt: self.is_unresolved, ..done }));
        }
    }
}
