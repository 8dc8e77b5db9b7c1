//! The write path. The leader proposes writes directly, and followers forward them to the leader.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::txn_op::Op as TxnOperation;
use mokv_proto::internal::{GrantLease, OpenSession, Txn};
use rand::RngExt;
use tokio::time::{Instant, timeout_at};

use super::Node;
use crate::environment::mutants::mutant;
use crate::environment::traces;
use crate::node::forward::ForwardFailure;
use crate::raft::ProposeError;
use crate::store::KeyRange;
use crate::store::access::{AUDIT, Asker, Needs};
use crate::store::command::{Command, Group, Op, Outcome, OutcomeResult, Rejection};
use crate::store::features::{CHOSEN_SESSION_IDS, PERMISSIONS};
use crate::types::error::RequestError;

/// Maximum session or lease ID. Many JSON parsers lose precision on larger integers.
const ID_MAX: u64 = (1 << 53) - 1;

impl Node {
    /// Replicates and applies a command on behalf of `asker`, forwarding it to the leader if necessary.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn write(&self, asker: &Asker, command: Command, deadline: Instant) -> Result<Outcome, RequestError> {
        self.write_after(None, asker, command, deadline).await
    }

    /// Like [`Node::write`], but runs several commands concurrently. On the leader, they are proposed as one batch.
    ///
    /// # Errors
    ///
    /// Each command succeeds or fails independently. See [`RequestError`].
    pub async fn write_all(
        &self,
        asker: &Asker,
        mut commands: Vec<Command>,
        deadline: Instant,
    ) -> Vec<Result<Outcome, RequestError>> {
        // Batch the commands only if all of them pass the leader's checks. Otherwise, submit them separately so that
        // one rejection does not fail the rest.
        let is_taken = self.inner.raft.is_leader()
            && self.refusal().is_none()
            && commands.iter_mut().all(|command| match self.complete(asker, command) {
                Ok(Some(complete)) => {
                    *command = complete;
                    true
                }
                Ok(None) => true,
                Err(_) => false,
            });
        let one = |failed, command: &Command| self.write_after(failed, asker, command.clone(), deadline);
        let side_by_side =
            |failed: Option<ForwardFailure>| join_all(commands.iter().map(move |command| one(failed.clone(), command)));
        if !is_taken {
            return side_by_side(None).await;
        }
        let began = Instant::now();
        traces::event("proposed");
        let proposed = timeout_at(deadline, self.propose(Group::new(&commands))).await;
        if matches!(proposed, Ok(Ok(_))) {
            traces::event("committed and applied");
        }
        match proposed {
            Ok(Ok(outcomes)) => {
                let ends =
                    outcomes.into_iter().zip(&commands).map(async |(outcome, command)| match has_effect(&outcome) {
                        true => {
                            self.note_write(asker, command, Some(&outcome));
                            accepted(outcome)
                        }
                        false => one(None, command).await,
                    });
                join_all(ends).await
            }
            Ok(Err(failure)) => side_by_side(Some(failure)).await,
            Err(_) => {
                let ends = commands.iter().map(|command| {
                    self.note_write(asker, command, None);
                    Err(not_committed(began.elapsed()))
                });
                ends.collect()
            }
        }
    }

    /// Writes a command, retrying when that is safe. If the caller has already made an attempt, `failed` holds its
    /// error.
    async fn write_after(
        &self,
        mut failed: Option<ForwardFailure>,
        asker: &Asker,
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
                    None => self.ask_leader(asker, call, deadline).await,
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
    pub(crate) async fn write_as_leader(&self, asker: &Asker, command: &Command) -> Result<Outcome, ForwardFailure> {
        loop {
            match self.refusal() {
                Some(RequestError::QuotaExceeded { .. }) if !grows(command) => {}
                Some(refusal) => return Err(ForwardFailure::Refused(refusal)),
                None => {}
            }
            let complete = self.complete(asker, command).map_err(ForwardFailure::Refused)?;
            traces::event("proposed");
            let proposed = self.propose(Group::new([complete.as_ref().unwrap_or(command)])).await;
            if proposed.is_ok() {
                traces::event("committed and applied");
            }
            let outcome = proposed.and_then(|outcomes| {
                outcomes
                    .into_iter()
                    .next()
                    .ok_or_else(|| ForwardFailure::Unknown("the write returned no result".into()))
            });
            if outcome.as_ref().is_ok_and(|outcome| !has_effect(outcome)) {
                continue;
            }
            self.note_write(asker, command, outcome.as_ref().ok());
            return outcome;
        }
    }

    /// Authorizes a command and returns a copy with these fields filled in:
    /// - The version of the access rules that authorized the command.
    /// - The ID and owner of a new session or lease.
    ///
    /// Returns `None` if there is nothing to fill in. IDs are large random numbers, so that they don't collide after a
    /// restore or across clusters.
    fn complete(&self, asker: &Asker, command: &Command) -> Result<Option<Command>, RequestError> {
        self.let_data_in(command)?;
        let access_version = self.let_in(asker, || Needs::of_command(command))?;
        let has = |level| self.inner.store.feature_level() >= level;
        let draw = || self.inner.tasks.rng().random_range(1..=ID_MAX);
        let owner = || if has(PERMISSIONS) { asker.as_owner() } else { String::new() };
        let op = match &command.op {
            Some(Op::GrantLease(grant)) => {
                let lease_id = if grant.lease_id == 0 { draw() } else { grant.lease_id };
                Some(Op::GrantLease(GrantLease { lease_id, ttl_ms: grant.ttl_ms, owner: owner() }))
            }
            Some(Op::OpenSession(open)) => {
                let client_id = if open.client_id == 0 && has(CHOSEN_SESSION_IDS) { draw() } else { open.client_id };
                Some(Op::OpenSession(OpenSession { client_id, owner: owner() }))
            }
            _ if access_version == command.access_version => return Ok(None),
            other => other.clone(),
        };
        Ok(Some(Command { id: command.id, op, access_version }))
    }

    /// Records the keys of a write in the audit log, if write auditing is enabled. `outcome` is `None` if the result of
    /// the write is unknown.
    fn note_write(&self, asker: &Asker, command: &Command, outcome: Option<&Outcome>) {
        if !self.inner.options.audits_writes {
            return;
        }
        let written: Vec<_> = Needs::of_command(command).write.iter().map(KeyRange::in_words).collect();
        if !written.is_empty() {
            let result = match outcome.map(|outcome| &outcome.result) {
                None => "unknown",
                Some(Some(OutcomeResult::Rejected(_))) => "refused",
                Some(_) => "ok",
            };
            tracing::info!(target: AUDIT, user = %asker, call = "write", result, detail = written.join(", "));
        }
    }

    /// Returns an error if the leader must currently reject writes that would grow the store.
    fn refusal(&self) -> Option<RequestError> {
        if let Err(halted) = self.check_serves() {
            return Some(halted);
        }
        let shortage = *self.inner.shortage.borrow();
        if !self.inner.log.has_room() || shortage.of_disk {
            return Some(RequestError::DiskFull);
        }
        // Also check the other voters' memory quotas, because each voter holds a full copy of the store.
        let (used, quota) = self.over_quota().or(shortage.of_memory)?;
        Some(RequestError::QuotaExceeded { used, quota })
    }

    /// Returns `(used, quota)` in bytes if the store has reached its memory quota.
    pub(super) fn over_quota(&self) -> Option<(u64, u64)> {
        let quota = self.inner.options.memory_quota?;
        let used = self.inner.store.data_bytes();
        (used >= quota).then_some((used, quota))
    }

    /// Replicates and applies commands without any admission check. Fails if this node is not the leader.
    pub(crate) async fn propose(&self, group: Group) -> Result<Vec<Outcome>, ForwardFailure> {
        self.inner.proposer.propose(group).await.map_err(|error| match error {
            ProposeError::NotLeader => ForwardFailure::NotLeader,
            ProposeError::Unknown(reason) => ForwardFailure::Unknown(reason),
        })
    }
}

/// Returns `false` if the command was skipped because the access rules changed after it was authorized. Such a command
/// must be authorized and proposed again.
fn has_effect(outcome: &Outcome) -> bool {
    !matches!(outcome.result, Some(OutcomeResult::Rejected(reason)) if reason == i32::from(Rejection::AccessChanged))
}

/// Returns whether the command can permanently grow the store. Sessions don't count, because they are small, limited in
/// number, and needed by clients to delete keys.
fn grows(command: &Command) -> bool {
    match &command.op {
        Some(Op::Set(_) | Op::Increment(_) | Op::GrantLease(_)) => true,
        Some(Op::Txn(txn)) => sets(txn),
        _ => false,
    }
}

/// Returns whether either branch of the transaction sets a key.
fn sets(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|op| match &op.op {
        Some(TxnOperation::Set(_)) => true,
        Some(TxnOperation::Txn(txn)) => sets(txn),
        _ => false,
    })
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
        _ => Ok(outcome),
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::TxnOp;

    use super::*;
    use crate::store::command;

    #[test]
    fn commands_that_free_memory_are_allowed_over_quota() {
        let txn = |ops: Vec<TxnOperation>| {
            let otherwise = ops.into_iter().map(|op| TxnOp { op: Some(op) }).collect();
            command::of(Op::Txn(Txn { otherwise, ..Txn::default() }))
        };
        let (set, delete) = (TxnOperation::Set(Default::default()), TxnOperation::Delete(Default::default()));
        let within = |op: &TxnOperation| match txn(vec![op.clone()]).op {
            Some(Op::Txn(txn)) => TxnOperation::Txn(txn),
            _ => unreachable!(),
        };
        assert!(grows(&command::set("k", "v")) && !grows(&command::delete("k")));
        assert!(grows(&txn(vec![delete.clone(), set.clone()])) && grows(&txn(vec![within(&set)])));
        assert!(!grows(&txn(vec![delete.clone(), within(&delete)])));
        assert!(!grows(&command::open_session()), "clients need a session to delete keys");
        assert!(!grows(&command::expire_keys()) && !grows(&command::revoke_lease(1)));
        assert!(grows(&command::grant_lease(1, Duration::from_secs(1))));
    }
}
