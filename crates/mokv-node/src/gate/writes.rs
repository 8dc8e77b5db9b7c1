//! Handles a client's writes to keys and to the access rules.

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_cluster::feature_level;
use mokv_proto::internal::{Outcome, Txn};
use mokv_proto::phrases::WITHHELD;
use mokv_store::access::{Needs, Principal, Rules, RulesError};
use mokv_store::command::{self, Command, Op};
use mokv_store::{Prefix, SplitChange, VISITS_MAX};
use tokio::time::Instant;

use super::{Fresh, Gate};
use crate::Freshness;
use crate::access::LEVEL_PATIENCE;
use crate::account::SMALL_RESULT_BYTES;
use crate::backup_link::Floor;
use crate::error::CallError;
use crate::writes::prefix_full;

/// A command that visits this many keys is reported as very expensive.
const EXPENSIVE_VISITS: u64 = VISITS_MAX / 2;

impl Gate {
    /// Reserves memory for the result of `command`, and then replicates and applies it.
    pub async fn write(&self, command: Command) -> Result<Outcome, CallError> {
        self.reserve_result(self.result_bytes(&command)?).await?;
        let floor = self.floor_of(&command);
        let outcome = self.node.write(&self.principal, self.with_address(command), self.deadline).await?;
        Ok(self.unless_withheld(outcome, floor)?)
    }

    /// Writes several commands concurrently. Reserves no memory for results, so [`Gate::result_bytes`] must be 0 for
    /// each command.
    pub async fn write_all(&self, commands: Vec<Command>) -> Vec<Result<Outcome, RequestError>> {
        let floor = commands.iter().map(|command| self.floor_of(command)).max().unwrap_or(0);
        let commands = commands.into_iter().map(|command| self.with_address(command)).collect();
        let outcomes = self.node.write_all(&self.principal, commands, self.deadline).await;
        outcomes.into_iter().map(|outcome| self.unless_withheld(outcome?, floor)).collect()
    }

    /// Returns the floor that applies to the outcome of `command`. Only a retry with a request ID gets an old outcome.
    fn floor_of(&self, command: &Command) -> u64 {
        command.id.map_or(0, |_| self.node.floor().revision())
    }

    /// Fails if `outcome` was stored at or before `floor`, and has a value that is no longer current. The error makes the
    /// client retry with the same request ID.
    fn unless_withheld(&self, outcome: Outcome, floor: u64) -> Result<Outcome, RequestError> {
        match floor > 0 && self.node.store().has_old_value_until(&outcome, floor) {
            true => Err(RequestError::OutcomeUnknown { reason: WITHHELD.into() }),
            false => Ok(outcome),
        }
    }

    /// Runs `command` in the background to undo one of this client's writes. Uses the node's permissions, because the
    /// client's may have been revoked.
    pub fn clean_up(&self, command: Command) {
        let Self { node, deadline, .. } = self.renewed();
        self.node.tasks().spawn(async move { drop(node.write(&Principal::Node, command, deadline).await) });
    }

    /// Returns the number of bytes to reserve for the result of `command`, or 0 if no reservation is needed.
    ///
    /// Fails if the command is too expensive. The leader also checks the cost, but failing here protects it from a
    /// flood of such commands.
    pub fn result_bytes(&self, command: &Command) -> Result<usize, RequestError> {
        self.check_result_is_readable(command)?;
        let cost = self.node.store().cost(command);
        if cost.is_ok_and(|cost| cost.result_bytes() <= SMALL_RESULT_BYTES && cost.visits < EXPENSIVE_VISITS) {
            return Ok(0);
        }
        // Skip the cost check if the caller lacks permission, because an error would leak information about keys that
        // it may not read. The leader rejects such callers.
        if !self.node.may(&self.principal, &Needs::of_command(command)) {
            return Ok(0);
        }
        let cost = cost.map_err(RequestError::Rejected)?;
        if cost.visits >= EXPENSIVE_VISITS {
            self.budget.report(&format!("expensive: it visits up to {} keys in one step", cost.visits));
        }
        Ok(cost.result_bytes().max(1))
    }

    /// Refuses a large transaction that would lose a part of its result.
    ///
    /// A large response omits the values that the transaction replaced, and the client reads them at the revision
    /// before. That fails if the transaction purges a revived value, or if the floor is later set above that revision.
    fn check_result_is_readable(&self, command: &Command) -> Result<(), RequestError> {
        let Some(Op::Txn(txn @ Txn { planned: false, .. })) = &command.op else { return Ok(()) };
        let (purges, lacks_floor) = (self.node.store().purges(), self.node.floor().revision() == Floor::UNKNOWN);
        if !lacks_floor && purges.revived().next().is_none() {
            return Ok(());
        }
        let needs = Needs::of_command(command);
        if needs.write.is_empty() || !self.node.may(&self.principal, &needs) || !self.node.store().may_omit_values(txn)
        {
            return Ok(());
        }
        if purges.revived().any(|purge| needs.write.iter().any(|range| range.contains(&purge.key))) {
            return Err(RequestError::Refused(
                "the result may exceed 1 MiB, and the replaced values could not be read afterwards. Split the transaction, \
                 or follow the warning of `mokv backup status`".into(),
            ));
        }
        if lacks_floor { Err(RequestError::Unavailable { reason: WITHHELD.into() }) } else { Ok(()) }
    }

    /// Returns whether `command` would grow the store, based on this node's local state.
    pub fn grows(&self, command: &Command) -> bool {
        self.node.store().growth(command) > 0
    }

    /// Returns the prefixes that have a limit on the number or size of their keys, in ascending order. They must not be
    /// shown to the client.
    pub fn limited_prefixes(&self) -> Vec<Bytes> {
        self.node.store().prefixes().into_iter().filter(Prefix::has_limit).map(|prefix| prefix.rule.prefix).collect()
    }

    /// Creates a `SplitChange`, which predicts whether a bulk change of several transactions would stay within the
    /// limits configured for key prefixes. The caller must check the client's permission for each key in that change.
    pub fn split_change(&self, _: Fresh) -> Result<SplitChange, RequestError> {
        self.checked(Needs::nothing, |store| SplitChange::new(store, self.principal.to_string()))
    }

    /// Fails if `command` would exceed a prefix's limit, based on this node's local state.
    pub fn check_prefixes(&self, command: &Command) -> Result<(), RequestError> {
        self.node.store().full_prefix(command).map_or(Ok(()), |full| Err(prefix_full(full)))
    }

    /// Adds the client's address to `command` if the leader needs it for the audit log.
    fn with_address(&self, command: Command) -> Command {
        match self.budget.connection().address().filter(|_| self.node.options().audits_writes) {
            Some(address) => Command { address: address.to_string(), ..command },
            None => command,
        }
    }

    /// Applies `edit` to the access rules. See [`Node::change_rules`](crate::Node::change_rules).
    pub async fn change_rules(&self, edit: impl Fn(&mut Rules) -> Result<(), RulesError>) -> Result<(), RequestError> {
        // Reject the change while a restore is pending, because the restore would overwrite all rules.
        self.node.check_has_data()?;
        self.node.change_rules(&self.principal, edit, self.deadline).await
    }

    /// Waits until the cluster has formed. Then advances a new store to revision 1, where etcd starts.
    pub async fn enable_etcd(&self) -> Result<(), RequestError> {
        let store = self.node.store();
        let until = self.deadline.min(Instant::now() + LEVEL_PATIENCE);
        // If this node has just started, wait for it to catch up instead of failing, because many etcd clients have no
        // other endpoint to try.
        self.node.await_catch_up(until).await;
        if let Err(reason) = feature_level::await_base(store, &self.node.inner.caller, until).await {
            let reason = match self.node.is_outside_cluster() {
                true => crate::NOT_JOINED,
                false => &reason,
            };
            return Err(RequestError::Unavailable { reason: format!("not ready: {reason}") });
        }
        if store.revision() == 0 {
            self.node.read_barrier(Freshness::LINEARIZABLE, self.deadline).await?;
        }
        if store.revision() == 0 {
            self.node.write(&Principal::Node, command::begin_revisions(), self.deadline).await?;
            self.node.read_barrier(Freshness::at_least(1), self.deadline).await?;
        }
        Ok(())
    }
}
