//! The task of a lane. It runs the waiting jobs as a group, commits the group, and hands out the replies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use itertools::Itertools;
use mokv_proto::internal::{Txn, TxnOutcome};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::job::{Done, Job, Shared, Ticket};
use crate::node::{Consistency, Freshness, Node};
use crate::rpc::metrics::redis::RedisMetrics;
use crate::rpc::redis::attempt::Attempt;
use crate::rpc::redis::reply::Reply;
use crate::rpc::redis::script::{Budget, Interpreter};
use crate::rpc::redis::step::Step;
use crate::store::access::Asker;
use crate::store::command::{self, Command, Op, OutcomeResult, Rejection, RequestId};
use crate::store::features::ETCD;
use crate::types::error::RequestError;

/// Maximum number of steps in a group.
const STEPS_MAX: usize = 4096;

/// A request to the leader is repeated after this time. A leader that hangs never answers, even once it is replaced.
const TRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause after an error that may pass.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Worker {
    node: Node,
    asker: Asker,
    shared: Arc<Shared>,
    metrics: Arc<RedisMetrics>,
    /// Set in a lane for slow scripts. Only one of them runs on a node at a time.
    slow_turns: Option<Arc<Semaphore>>,
    jobs: VecDeque<Job>,
    interpreter: Option<Interpreter>,
    /// The session that makes a repeated commit take effect once.
    session: Option<u64>,
    sequence: u64,
    /// The revision of the latest commit. A view before it would certainly conflict.
    revision: u64,
    /// Halved when a group is refused, until the step that causes the refusal is alone.
    steps_max: usize,
    /// Whether the next group waits until the node has a leader and has caught up.
    needs_barrier: bool,
    /// Whether the leader keeps keys free for the next commit, because the latest one had a conflict.
    has_claim: bool,
    /// Whether the latest commit has an unknown outcome. It cannot take effect after the next one.
    is_unresolved: bool,
}

impl Worker {
    pub(super) fn new(
        node: Node,
        asker: Asker,
        shared: Arc<Shared>,
        metrics: Arc<RedisMetrics>,
        slow_turns: Option<Arc<Semaphore>>,
    ) -> Self {
        Self {
            node,
            asker,
            shared,
            metrics,
            slow_turns,
            jobs: VecDeque::new(),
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
            if self.jobs.is_empty() {
                let Some(job) = submitted.recv().await else { return };
                self.jobs.push_back(job);
            }
            self.jobs.extend(std::iter::from_fn(|| submitted.try_recv().ok()));
            match self.serve_group().await {
                Ok(()) => self.shared.set_obstacle(self.has_claim.then(|| RequestError::Unavailable {
                    reason: "other clients kept changing the keys that the command reads".into(),
                })),
                Err(error) => {
                    self.needs_barrier = true;
                    self.shared.set_obstacle(Some(error));
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Tries to serve the first jobs. Returns an error if the cluster cannot be reached.
    async fn serve_group(&mut self) -> Result<(), RequestError> {
        // A group that commits needs no barrier, because the commit fails if the view was out of date.
        let mut is_fresh = self.needs_barrier || self.slow_turns.is_some();
        let mut group = self.run_group(is_fresh).await?;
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
        match self.commit(group.txn, &group.done).await {
            Ok(Some(outcome)) => {
                (self.revision, self.has_claim, self.is_unresolved) = (outcome.revision, !outcome.succeeded, false);
                self.metrics.count_commit(outcome.succeeded);
                if outcome.succeeded {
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
            Err(error) if is_temporary(&error) => {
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

    /// Runs the first jobs over a new view. If `is_fresh`, the view has every write that was acknowledged before.
    async fn run_group(&mut self, is_fresh: bool) -> Result<Group, RequestError> {
        let deadline = Instant::now() + TRY_TIMEOUT;
        if is_fresh {
            self.node.read_barrier(Freshness::LINEARIZABLE, deadline).await?;
        } else if self.node.store().revision() < self.revision {
            let own_writes =
                Freshness { consistency: Consistency::Local, min_revision: self.revision, max_staleness: None };
            self.node.read_barrier(own_writes, deadline).await?;
        }
        let _turn = match &self.slow_turns {
            Some(turns) => turns.clone().acquire_owned().await.ok(),
            None => None,
        };
        self.jobs.retain(|job| !job.ticket.is_abandoned());
        let tickets: Vec<Arc<Ticket>> = self.jobs.iter().take(self.steps_max).map(|job| job.ticket.clone()).collect();
        let has_script = tickets.iter().any(|ticket| ticket.steps().iter().any(Step::has_script));
        let budget = if self.slow_turns.is_some() { Budget::SLOW } else { Budget::QUICK };
        let mut interpreter =
            self.interpreter.take().unwrap_or_else(|| Interpreter::new(budget, self.node.tasks().rng()));
        let (attempt, steps_max, is_kept) =
            (Attempt::new(&self.node, &self.asker), self.steps_max, self.slow_turns.is_none());
        let run = move || (Group::run(attempt, &tickets, steps_max, &mut interpreter), is_kept.then_some(interpreter));
        let ran = if has_script { self.node.tasks().compute("script", run).await } else { Ok(run()) };
        let (group, interpreter) = ran.map_err(|error| RequestError::Unavailable { reason: error.to_string() })?;
        self.interpreter = interpreter;
        Ok(group)
    }

    /// Commits a group. Returns `None` if one of its connections has given up, so that the group must run again.
    async fn commit(&mut self, txn: Txn, done: &[Done]) -> Result<Option<TxnOutcome>, RequestError> {
        let client_id = self.session().await?;
        let tickets = || self.jobs.iter().take(done.len()).map(|job| &job.ticket);
        if !tickets().zip(done).all(|(ticket, done)| ticket.send(done.replies.len())) {
            return Ok(None);
        }
        self.sequence += 1;
        let id = RequestId { client_id, sequence: self.sequence, first_unanswered: self.sequence };
        let addresses =
            tickets().filter(|_| self.node.options().audits_writes).filter_map(|ticket| ticket.address).join(" ");
        let command = Command { address: addresses, ..command::with_id(Some(id), Op::Txn(txn)) };
        let mut unknown = None;
        loop {
            match self.node.write(&self.asker, command.clone(), Instant::now() + TRY_TIMEOUT).await {
                Ok(outcome) => match outcome.result {
                    Some(OutcomeResult::Txn(outcome)) => return Ok(Some(outcome)),
                    _ => {
                        return Err(RequestError::OutcomeUnknown {
                            reason: "unrecognized response from the leader".into(),
                        });
                    }
                },
                Err(error @ RequestError::OutcomeUnknown { .. }) => unknown = Some(error),
                Err(error) if unknown.is_none() => return Err(error),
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
        let deadline = Instant::now() + TRY_TIMEOUT;
        let unavailable = |error: RequestError| RequestError::Unavailable { reason: error.to_string() };
        self.node.require_level(ETCD, "Redis' protocol", deadline).await.map_err(unavailable)?;
        match self.node.write(&self.asker, command::open_session(), deadline).await.map(|outcome| outcome.result) {
            Ok(Some(OutcomeResult::OpenSession(opened))) => Ok(*self.session.insert(opened.client_id)),
            Ok(_) | Err(RequestError::OutcomeUnknown { .. }) => {
                Err(RequestError::Unavailable { reason: "the leader did not answer".into() })
            }
            Err(error) => Err(error),
        }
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
        self.shared.is_in_doubt.store(self.is_unresolved, Ordering::SeqCst);
        for (job, done) in self.jobs.drain(..done.len()).zip(done) {
            // The connection may have given up.
            drop(job.done.send(done));
        }
    }
}

fn is_temporary(error: &RequestError) -> bool {
    matches!(error, RequestError::NoLeader { .. } | RequestError::Unavailable { .. } | RequestError::ReadTimeout { .. })
}
