//! Request handling shared by all APIs: authentication, deadlines, memory, encoding, audit logging and error statuses.

pub(crate) mod arguments;
pub mod audit;
pub(crate) mod budget;
pub(crate) mod caller;
pub(crate) mod deadline;
pub(crate) mod delimiters;

pub(crate) mod http;
pub(crate) mod incoming;
pub(crate) mod outgoing;
pub(crate) mod saves;
pub(crate) mod shape;
pub(crate) mod status;
