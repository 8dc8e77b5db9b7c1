//! Runs and supervises the user's command, and handles signals and the terminal.

pub(crate) mod child;
pub(crate) mod group;
pub(crate) mod guard;
pub(crate) mod launch;
pub(crate) mod program;
pub(crate) mod signals;
pub(crate) mod terminal;
