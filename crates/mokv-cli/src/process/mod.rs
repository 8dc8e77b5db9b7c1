//! Runs and supervises the user's command, and handles signals and the terminal.

pub mod child;
pub(crate) mod group;
pub mod guard;
pub mod launch;
pub mod program;
pub mod signals;
pub mod terminal;
