//! Reads a backup: to restore it, to test it, or to look up past values.

pub(super) mod choice;
pub(super) mod drill;
pub(super) mod later_purges;
pub(super) mod lineage;
pub mod load;
pub(super) mod past;
mod purged_values;
pub(super) mod purges;
pub mod revive;
pub(super) mod source;
#[cfg(test)]
mod tests;
