//! Checks that this release understands every part of a command.
//!
//! A variant added by a newer release decodes as `None`. Treating it as "no condition" or as a failed comparison would
//! make this node's state diverge from the newer nodes.

use mokv_proto::internal::ranking::By;
use mokv_proto::internal::{Compare, Condition, Txn, compare, txn_op};

use crate::command::{Command, Op};
use crate::features;

/// Returns the command's operation, or `None` if it contains anything that this release does not support.
pub(crate) fn operation(command: &Command) -> Option<&Op> {
    let op = command.op.as_ref()?;
    let is_known = match op {
        Op::Set(set) => is_condition(set.condition.as_ref()),
        Op::Delete(delete) => is_condition(delete.condition.as_ref()),
        Op::Txn(txn) => is_txn(txn),
        Op::RaiseLevel(raise) => features::is_known(raise.level),
        Op::Install(install) => install.step.is_some(),
        _ => true,
    };
    is_known.then_some(op)
}

fn is_condition(condition: Option<&Condition>) -> bool {
    condition.is_none_or(|condition| condition.is.is_some())
}

fn is_txn(txn: &Txn) -> bool {
    txn.compare.iter().all(is_compare)
        && txn.then.iter().chain(&txn.otherwise).all(|op| match &op.op {
            Some(txn_op::Op::Set(set)) => is_condition(set.condition.as_ref()),
            Some(txn_op::Op::Delete(delete)) => is_condition(delete.condition.as_ref()),
            Some(txn_op::Op::Txn(txn)) => is_txn(txn),
            Some(txn_op::Op::Scan(scan)) => scan.ranking.is_none_or(|ranking| By::try_from(ranking.by).is_ok()),
            Some(txn_op::Op::DeleteRange(_) | txn_op::Op::DeleteKeys(_) | txn_op::Op::Get(_)) => true,
            None => false,
        })
}

fn is_compare(compare: &Compare) -> bool {
    compare.target.is_some() && compare::Operator::try_from(compare.operator).is_ok()
}
