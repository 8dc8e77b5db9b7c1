//! Reads a backup: to restore it, to test it, or to look up past values.

pub(crate) mod choice;
pub(crate) mod drill;
pub(crate) mod later_purges;
pub(crate) mod lineage;
pub mod load;
pub(crate) mod past;
mod purged_values;
pub(crate) mod purges;
pub mod revive;
pub(crate) mod source;
#[cfg(test)]
mod tests;
