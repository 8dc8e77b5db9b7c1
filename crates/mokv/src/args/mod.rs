//! Options and argument types that several commands share.

pub(crate) mod cluster;
pub(crate) mod command_line;
pub(crate) mod durations;
pub(crate) mod endpoints;
pub(crate) mod mode;
pub(crate) mod moment;
pub(crate) mod neighbours;
pub(crate) mod range;
pub(crate) mod read;
