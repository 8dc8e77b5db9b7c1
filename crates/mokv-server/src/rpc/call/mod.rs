//! Request handling shared by all APIs: authentication, deadlines, audit logging and error statuses.

pub mod audit;
pub(super) mod caller;
pub(super) mod deadline;
pub(super) mod http;
pub(super) mod status;
