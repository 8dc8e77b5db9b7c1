//! The write path. The leader proposes writes directly, and followers forward them to the leader.

pub(crate) mod audited_write;
pub(crate) mod claims;
pub mod proposer;
pub(crate) mod quota;

use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::traces;
use mokv_base::types::error::RequestError;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::prefix_full::Limit;
use mokv_proto::internal::{GrantLease, OpenSession, PrefixFull};
use mokv_raft::ProposeError;
use mokv_store::access::{Needs, Principal};
use mokv_store::command::{Command, Group, Op, Outcome, OutcomeResult, Rejection};
use rand::RngExt;
use tokio::time::{Instant, timeout_at};

use self::audited_write::AuditedWrite;
use self::proposer::CHEAP_VISITS_MAX;
use self::quota::Growth;
use crate::Node;
use crate::forward::placed::Placed;
use crate::forward::{ForwardFailure, has_effect};

/// Maximum session or lease ID. Many JSON parsers lose precision on larger integers.
const ID_MAX: u64 = (1 << 53) - 1;

impl Node {
    /// Replicates and applies a command on behalf of `principal`, forwarding it to the leader if necessary.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn write(
        &self,
        principal: &Principal,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        self.level_barrier(deadline).await?;
        self.write_after(None, principal, command, deadline).await
    }

    /// Like [`Node::write`], but runs several commands concurrently. On the leader, they are proposed as one batch.
    ///
    /// # Errors
    ///
    /// Each command succeeds or fails independently. See [`RequestError`].
    pub async fn write_all(
        &self,
        principal: &Principal,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> Vec<Result<Outcome, RequestError>> {
        if let Err(error) = self.level_barrier(deadline).await {
            return commands.iter().map(|_| Err(error.clone())).collect();
        }
        // Batch the commands only if all of them are cheap and pass the leader's checks. Otherwise, submit them
        // separately so that one rejection does not fail the rest.
        let is_cheap = |command: &Command| self.store().cost(command).is_ok_and(|cost| cost.work() <= CHEAP_VISITS_MAX);
        let may_propose = self.inner.raft.is_leader() && self.refusal().is_none() && self.inner.claims.is_empty();
        let is_taken =
            may_propose && commands.iter().all(|command| is_cheap(command) && self.check_knows_time(command).is_ok());
        let complete = |command| self.complete(principal, command).ok();
        let completed = is_taken.then(|| commands.iter().map(complete).collect::<Option<Vec<_>>>()).flatten();
        let one = |failed, command: &Command| self.write_after(failed, principal, command.clone(), deadline);
        let side_by_side =
            |failed: Option<ForwardFailure>| join_all(commands.iter().map(move |command| one(failed.clone(), command)));
        let admitted =
            completed.and_then(|completed| Some((completed, self.try_admit_growth(&commands, false)?.ok()?)));
        let Some((completed, growth)) = admitted else { return side_by_side(None).await };
        let group =
            Group::new(completed.iter().zip(&commands).map(|(complete, given)| complete.as_ref().unwrap_or(given)));
        let began = Instant::now();
        traces::event("proposed");
        let audited: Vec<_> = commands.iter().map(|command| AuditedWrite::begin(self, principal, command)).collect();
        let proposed = timeout_at(deadline, self.propose_placed(group, None, growth)).await;
        if matches!(proposed, Ok(Ok(_))) {
            traces::event("committed and applied");
        }
        match proposed {
            Ok(Ok(outcomes)) => {
                for (audited, outcome) in audited.into_iter().zip(&outcomes) {
                    if has_effect(outcome) { audited.end(outcome) } else { audited.cancel() }
                }
                let ends =
                    outcomes.into_iter().zip(&commands).map(async |(outcome, command)| match has_effect(&outcome) {
                        true => accepted(outcome),
                        false => one(None, command).await,
                    });
                join_all(ends).await
            }
            Ok(Err(failure)) => {
                let is_unknown = matches!(failure, ForwardFailure::Unknown(_));
                audited.into_iter().filter(|_| !is_unknown).for_each(AuditedWrite::cancel);
                side_by_side(Some(failure)).await
            }
            Err(_) => commands.iter().map(|_| Err(not_committed(began.elapsed()))).collect(),
        }
    }

    /// Writes a command, retrying when that is safe. If the caller has already made an attempt, `failed` holds its
    /// error.
    async fn write_after(
        &self,
        mut failed: Option<ForwardFailure>,
        principal: &Principal,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        // A command with a request ID is safe to retry, because the store deduplicates it.
        let is_repeatable = command.id.is_some() || mutant!(RetryWithoutId);
        let call = &Call::Command(command);
        let attempt = || {
            let failed = failed.take();
            async move {
                let answer = match failed {
                    Some(failed) => Err(failed),
                    None => self.ask_leader(principal, call, deadline).await,
                };
                match answer {
                    Ok(LeaderAnswer::Outcome(outcome)) => accepted(outcome).map_err(ForwardFailure::Refused),
                    Err(ForwardFailure::Unknown(reason)) if !is_repeatable => {
                        Err(ForwardFailure::Refused(RequestError::OutcomeUnknown { reason }))
                    }
                    Err(failure) => Err(failure),
                    Ok(_) => {
                        let reason = "unrecognized response from the leader".into();
                        Err(ForwardFailure::Refused(RequestError::OutcomeUnknown { reason }))
                    }
                }
            }
        };
        self.inner.leader.retry(deadline, not_committed, attempt).await
    }

    /// Replicates and applies a command. Fails if this node is not the leader.
    pub(crate) async fn write_as_leader(
        &self,
        principal: &Principal,
        command: &Command,
    ) -> Result<Outcome, ForwardFailure> {
        self.write_placed(principal, command, None).await
    }

    /// Like [`Node::write_as_leader`]. If a follower has forwarded the command, `placed` lets it commit the command early.
    pub(crate) async fn write_placed(
        &self,
        principal: &Principal,
        command: &Command,
        placed: Option<Placed>,
    ) -> Result<Outcome, ForwardFailure> {
        // A follower that is not upgraded yet forwards writes at any level. This error makes it retry.
        if !self.store().has_base_level() {
            return Err(ForwardFailure::NotLeader);
        }
        // The leader writes the audit record when it applies the command, which must happen before the acknowledgement.
        let may_tell = || changes_only_keys(command) && !self.options().audits_writes && self.raft().announces_syncs();
        let mut placed = placed.map(|placed| if may_tell() { placed } else { placed.untold() });
        if !self.inner.claims.is_empty() {
            Box::pin(self.inner.claims.wait_for_turn(command)).await;
        }
        loop {
            if let Some(refusal) = self.refusal() {
                return Err(ForwardFailure::Refused(refusal));
            }
            let complete = self.complete(principal, command).map_err(ForwardFailure::Refused)?;
            self.check_knows_time(command)?;
            let cost =
                self.store().cost(command).map_err(|why| ForwardFailure::Refused(RequestError::Rejected(why)))?;
            let growth = self.admit_growth(command).await.map_err(ForwardFailure::Refused)?;
            traces::event("proposed");
            let group = Group::new([complete.as_ref().unwrap_or(command)]);
            let audited = AuditedWrite::begin(self, principal, command);
            let proposed = self.propose_placed(group.costing(cost.work()), placed.clone(), growth).await;
            if proposed.is_ok() {
                traces::event("committed and applied");
            }
            let outcome = proposed.and_then(|outcomes| {
                outcomes
                    .into_iter()
                    .next()
                    .ok_or_else(|| ForwardFailure::Unknown("the write returned no result".into()))
            });
            match &outcome {
                Ok(outcome) if !has_effect(outcome) => {
                    audited.cancel();
                    placed = placed.map(Placed::untold);
                    continue;
                }
                Ok(outcome) => {
                    self.inner.claims.note(command, outcome);
                    audited.end(outcome);
                }
                Err(_) => drop(audited),
            }
            return outcome;
        }
    }

    /// Authorizes a command and returns a copy with these fields filled in:
    /// - The version of the access rules that authorized the command.
    /// - The ID and owner of a new session or lease.
    /// - The user, if the command may change a key whose versions are kept.
    ///
    /// Returns `None` if there is nothing to fill in. IDs are large random numbers, so that they don't collide after a
    /// restore or across clusters.
    fn complete(&self, principal: &Principal, command: &Command) -> Result<Option<Command>, RequestError> {
        self.check_takes_data(command)?;
        let access_version = self.authorize(principal, || Needs::of_command(command))?;
        let draw = || self.inner.tasks.rng().random_range(1..=ID_MAX);
        let user = if self.adds_versions(principal, command) { principal.to_string() } else { String::new() };
        let has_notes_for_leader = !command.address.is_empty() || command.running_ms > 0;
        let op = match &command.op {
            Some(Op::GrantLease(grant)) => {
                let lease_id = if grant.lease_id == 0 { draw() } else { grant.lease_id };
                let grant = GrantLease { lease_id, ttl_ms: grant.ttl_ms, owner: principal.as_owner() };
                self.store().check_lease_room(&grant, self.options().leases_max).map_err(RequestError::Rejected)?;
                Some(Op::GrantLease(grant))
            }
            Some(Op::OpenSession(open)) => {
                let client_id = if open.client_id == 0 { draw() } else { open.client_id };
                Some(Op::OpenSession(OpenSession { client_id, owner: principal.as_owner() }))
            }
            _ if access_version == command.access_version && user == command.user && !has_notes_for_leader => {
                return Ok(None);
            }
            other => other.clone(),
        };
        Ok(Some(Command { id: command.id, op, access_version, user, address: String::new(), running_ms: 0 }))
    }

    /// Returns whether a command of an identified client may add kept versions.
    fn adds_versions(&self, principal: &Principal, command: &Command) -> bool {
        if !self.store().keeps_versions() || *principal == Principal::Plain {
            return false;
        }
        let Needs { write, ended_leases, .. } = Needs::of_command(command);
        !ended_leases.is_empty() || write.iter().any(|keys| self.store().keeps_versions_in(keys))
    }

    /// Returns an error if the leader must currently reject all writes.
    fn refusal(&self) -> Option<RequestError> {
        if let Err(halted) = self.check_serves() {
            return Some(halted);
        }
        (!self.inner.log.has_room() || self.health().verdict().shortage.of_disk).then_some(RequestError::DiskFull)
    }

    /// Replicates and applies commands without any admission check. Fails if this node is not the leader.
    pub async fn propose(&self, group: Group) -> Result<Vec<Outcome>, ForwardFailure> {
        self.propose_placed(group, None, None).await
    }

    async fn propose_placed(
        &self,
        group: Group,
        placed: Option<Placed>,
        growth: Option<Growth>,
    ) -> Result<Vec<Outcome>, ForwardFailure> {
        self.inner.proposer.propose_growing(group, placed, growth).await.map_err(|error| match error {
            ProposeError::NotLeader => ForwardFailure::NotLeader,
            ProposeError::Unknown(reason) => ForwardFailure::Unknown(reason),
        })
    }
}

/// Returns whether the command is an ordinary write of keys. Other commands, such as the grant of a lease, also change
/// what the leader keeps outside the store.
fn changes_only_keys(command: &Command) -> bool {
    matches!(command.op, Some(Op::Set(_) | Op::Delete(_) | Op::DeleteRange(_) | Op::Increment(_) | Op::Txn(_)))
}

fn not_committed(waited: Duration) -> RequestError {
    RequestError::OutcomeUnknown { reason: format!("the write was not committed within {waited:?}") }
}

/// Converts a rejection by the state machine into an error.
fn accepted(outcome: Outcome) -> Result<Outcome, RequestError> {
    match outcome.result {
        Some(OutcomeResult::Rejected(rejection)) => {
            let rejection = Rejection::try_from(rejection).unwrap_or_default();
            Err(RequestError::Rejected(rejection))
        }
        Some(OutcomeResult::PrefixFull(full)) => Err(prefix_full(full)),
        _ => Ok(outcome),
    }
}

pub(crate) fn prefix_full(PrefixFull { prefix, limit }: PrefixFull) -> RequestError {
    let limit = match limit {
        Some(Limit::MaxKeys(keys)) => format!("{keys} keys"),
        Some(Limit::MaxBytes(bytes)) => format!("{bytes} bytes"),
        None => "unknown size".into(),
    };
    RequestError::PrefixFull(format!(
        "the prefix {:?} is full: the write would exceed its limit of {limit}. Delete keys under it, or raise \
         the limit with `mokv prefix set`. Kept versions count too: `mokv prefix list` shows their size, and \
         `mokv history KEY --purge` drops them for good, so that no change of that key can be undone",
        String::from_utf8_lossy(&prefix)
    ))
}
