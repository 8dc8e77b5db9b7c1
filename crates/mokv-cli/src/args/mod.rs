//! Options and argument types that several commands share.

pub mod cluster;
pub mod command_line;
pub mod durations;
pub(crate) mod endpoints;
pub mod mode;
pub mod moment;
pub mod neighbours;
pub mod range;
pub mod read;
