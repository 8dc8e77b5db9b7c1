//! The task that serves a commit queue. It runs the waiting jobs as a group, commits them, and sends the replies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_node::{CallError, Freshness, Gate, LEADER_RETRY};
use mokv_proto::internal::{Outcome, Txn, TxnOp, TxnOutcome, TxnResult, txn_op, txn_result};
use mokv_store::command::{self, Command, Op, OutcomeResult};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::core::{Commit, Core, Next, Screen};
use super::group::Group;
use super::job::{Done, Job, Obstacle, Ticket};
use crate::metrics::redis::RedisMetrics;
use crate::redis::attempt::Attempt;
use crate::redis::reply::Reply;
use crate::redis::script::{Interpreter, ScriptBudget};
use crate::redis::step::Step;

/// Timeout for one request to the leader. The request is then retried, because the leader may have been replaced.
const TRY_TIMEOUT: Duration = Duration::from_millis(500);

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
    budget: ScriptBudget,
    /// Lets only one slow script run on the node at a time. It is `None` if this worker serves quick commands.
    slow_turns: Option<Arc<Semaphore>>,
    jobs: VecDeque<Job>,
    /// Number of jobs in the previous group. Their connections will probably submit new jobs soon.
    answered: usize,
    /// Whether the previous group of commands called `TIME`, which needs up-to-date data. The next group will probably
    /// call `TIME` too, so the worker catches up with the leader before running it.
    had_time: bool,
    interpreter: Option<Interpreter>,
    core: Core,
}

impl Worker {
    pub(super) fn new(
        gate: Gate,
        obstacle: Arc<Obstacle>,
        metrics: Arc<RedisMetrics>,
        budget: ScriptBudget,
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
            had_time: false,
            interpreter: None,
            core: Core::default(),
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
                Ok(()) => self.obstacle.set(self.core.had_conflict().then(|| RequestError::Unavailable {
                    reason: "other clients kept changing the keys that the command reads".into(),
                })),
                Err(error) => {
                    self.core.on_outage();
                    self.obstacle.set(Some(error));
                    sleep(LEADER_RETRY).await;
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
        if self.core.had_conflict() && self.slow_turns.is_some() {
            // Before the retry, let writes that are in flight finish. They would cause a second conflict, and the slow
            // script would then time out.
            sleep(LEADER_RETRY).await;
        }
        // Run on this node's data first, without asking the leader whether it is current. If the data is stale, the
        // commit fails and is retried.
        let mut is_fresh = self.core.needs_barrier() || self.slow_turns.is_some() || self.had_time;
        let mut group = self.run_group(is_fresh).await?;
        is_fresh |= mutant!(RedisReadsStale);
        // The commands may have run on stale data, which only a commit would detect. Rejected commands and read-only
        // groups are never committed, so run the group again on up-to-date data. A call of `TIME` needs a rerun too,
        // because a script on another node may have seen a later time.
        let only_reads = !group.txn.compare.is_empty() && !self.core.must_commit(group.needs_commit);
        if !is_fresh && (group.has_refusal || only_reads || group.txn.script_time.is_some()) {
            is_fresh = true;
            group = self.run_group(is_fresh).await?;
        }
        if group.has_doubtful_time {
            return Err(RequestError::Unavailable { reason: "the leader has not told this node the time yet".into() });
        }
        self.core.on_run(is_fresh, group.has_refusal);
        self.had_time = group.txn.script_time.is_some();
        let sent = group.sent();
        let Group { mut done, txn, running_time, .. } = group;
        let next = match self.core.must_commit(sent.needs_commit) {
            true => {
                let commit = self.commit(txn, &mut done, running_time).await.unwrap_or_else(Commit::Failed);
                self.core.on_commit(sent, commit)
            }
            false => Next::Answer,
        };
        match next {
            Next::Answer => self.answer(done),
            Next::Fail(error) => self.fail(done, error),
            Next::RunAgain => self.recall(),
            Next::Pause(error) => {
                self.recall();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Runs the first jobs over a new snapshot. If `is_fresh` is `true`, first waits for all acknowledged writes.
    async fn run_group(&mut self, is_fresh: bool) -> Result<Group, RequestError> {
        let freshness = if is_fresh { Freshness::LINEARIZABLE } else { Freshness::at_least(self.core.revision()) };
        let fresh = self.for_one_try().fresh(freshness).await?;
        let _turn = match &self.slow_turns {
            Some(turns) => turns.clone().acquire_owned().await.ok(),
            None => None,
        };
        self.jobs.retain(|job| !job.ticket.is_abandoned());
        let screen = self.core.screen().clone();
        let jobs_max = if let Screen::NoSpace { jobs, .. } = screen { jobs } else { self.core.steps_max() };
        let tickets: Vec<Arc<Ticket>> = self.jobs.iter().take(jobs_max).map(|job| job.ticket.clone()).collect();
        let has_script = tickets.iter().any(|ticket| ticket.steps().iter().any(Step::has_script));
        let mut interpreter =
            self.interpreter.take().unwrap_or_else(|| Interpreter::new(self.budget, self.gate.node().tasks().rng()));
        let (attempt, steps_max, is_kept) =
            (Attempt::new(&self.gate, fresh), self.core.steps_max(), self.slow_turns.is_none());
        let run = move || {
            (Group::run(attempt, &tickets, steps_max, &screen, &mut interpreter), is_kept.then_some(interpreter))
        };
        let ran = if has_script { self.gate.node().tasks().compute(run).await } else { Ok(run()) };
        let (group, interpreter) = ran.map_err(|error| RequestError::Unavailable { reason: error.to_string() })?;
        self.interpreter = interpreter;
        Ok(group)
    }

    /// Sends the transaction for a group of commands to the leader. Retries while the outcome is unknown and a client
    /// is still waiting.
    async fn commit(&mut self, txn: Txn, done: &mut [Done], running_time: Duration) -> Result<Commit, RequestError> {
        let id = loop {
            match self.core.next_id() {
                Some(id) => break id,
                None => self.open_session().await?,
            }
        };
        let jobs = done.len();
        let tickets = || self.jobs.iter().take(jobs).map(|job| &job.ticket);
        if !tickets().zip(&*done).all(|(ticket, done)| ticket.send(done.replies.len())) {
            return Ok(Commit::Withdrawn);
        }

        let addresses = tickets()
            .filter(|_| self.gate.node().options().audits_writes)
            .filter_map(|ticket| ticket.address)
            .join(" ");
        let running_ms = if self.slow_turns.is_some() { millis(running_time) } else { 0 };
        let deletes_list = matches!(txn.then[..], [TxnOp { op: Some(txn_op::Op::DeleteKeys(_)) }]);
        let command = Command { address: addresses, running_ms, ..command::with_id(Some(id), Op::Txn(txn)) };
        let mut unknown = None;
        loop {
            match self.write(command.clone()).await {
                Ok(outcome) => match outcome.result {
                    Some(OutcomeResult::Txn(TxnOutcome { revision, succeeded, results, .. })) => {
                        if deletes_list {
                            report_deleted(done, &results);
                        }
                        self.metrics.count_commit(succeeded);
                        return Ok(Commit::Applied { revision, succeeded });
                    }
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

            if let Some(unknown) = unknown.as_ref().filter(|_| tickets().all(|ticket| ticket.is_abandoned())) {
                return Err(unknown.clone());
            }
            sleep(LEADER_RETRY).await;
        }
    }

    async fn open_session(&mut self) -> Result<(), RequestError> {
        let unavailable = |error: RequestError| RequestError::Unavailable { reason: error.to_string() };
        self.for_one_try().latest().await.map_err(unavailable)?;
        match self.write(command::open_session()).await.map(|outcome| outcome.result) {
            Ok(Some(OutcomeResult::OpenSession(opened))) => {
                self.core.on_session(opened.client_id);
                Ok(())
            }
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
        self.answer(done);
    }

    fn answer(&mut self, done: Vec<Done>) {
        self.answered = done.len();
        for (job, done) in self.jobs.drain(..done.len()).zip(done) {
            // The connection may have given up.
            drop(job.done.send(Done { is_in_doubt: self.core.is_in_doubt(), ..done }));
        }
    }
}

/// Sets the reply of a bulk `DEL` to the number of keys deleted. That reply is the last one in the group.
fn report_deleted(done: &mut [Done], results: &[TxnResult]) {
    if let [TxnResult { result: Some(txn_result::Result::DeleteRange(outcome)) }] = results
        && let Some(reply) = done.last_mut().and_then(|done| done.replies.last_mut())
    {
        *reply = Reply::number(outcome.deleted);
    }
}
