//! Request handling shared by all APIs: authentication, deadlines, memory, encoding, audit logging and error statuses.

pub(super) mod arguments;
pub mod audit;
mod budget;
pub(super) mod caller;
pub(super) mod deadline;
pub(super) mod delimiters;

pub(super) mod http;
pub(super) mod incoming;
pub(super) mod outgoing;
pub(super) mod saves;
pub(super) mod shape;
pub(super) mod status;
