//! The leader's work: checks, repairs, uploads and the expiry of old objects.

pub(super) mod check;
mod fork;
pub(super) mod history;
pub(super) mod lead;
pub(super) mod ledger;
mod other_purges;
mod purges;
pub(super) mod retention;
pub(super) mod ship;
