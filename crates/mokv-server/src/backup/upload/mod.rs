//! The leader's backup tasks: checking and repairing the backup, uploading changes, and deleting expired objects.

pub(super) mod check;
mod fork;
pub(super) mod history;
pub(super) mod lead;
pub(super) mod ledger;
mod other_purges;
mod purges;
pub(super) mod retention;
pub(super) mod ship;
