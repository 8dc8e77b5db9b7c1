//! The leader's backup tasks: checking and repairing the backup, uploading changes, and deleting expired objects.

pub(crate) mod check;
mod fork;
pub(crate) mod history;
pub(crate) mod lead;
pub(crate) mod ledger;
mod other_purges;
mod purges;
pub(crate) mod retention;
pub(crate) mod ship;
