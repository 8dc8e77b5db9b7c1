//! The audit log. It records logins, denied requests, snapshot downloads, and changes to members, users and roles. It
//! never contains values or passwords.
//!
//! Entries are `tracing` events with the target [`TARGET`]. The process's subscriber decides where they are written.

use std::fmt::Display;
use std::net::SocketAddr;

use itertools::Itertools;
use mokv_base::environment::runtime::Tasks;
use mokv_node::{Gate, audit};
pub use mokv_store::access::AUDIT as TARGET;
use mokv_store::access::Principal;
use tonic::codegen::http::Uri;
use tonic::{Code, Status};

use super::arguments::Arguments;
use crate::port::open_connections::ConnectionInfo;

/// A client's identity and address, as recorded in the audit log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client {
    pub(crate) principal: Principal,
    pub(crate) address: Option<SocketAddr>,
}

impl Client {
    pub(crate) fn of(gate: &Gate) -> Self {
        Self { principal: gate.principal().clone(), address: gate.budget().connection().address() }
    }

    pub(crate) fn new(principal: Principal, connection: Option<&ConnectionInfo>) -> Self {
        Self { principal, address: connection.and_then(ConnectionInfo::address) }
    }

    /// Writes the result of a call to the audit log.
    pub(crate) fn note(&self, call: &str, result: &str, detail: impl Display) {
        audit(&self.principal, self.address, call, result, detail);
    }

    /// Writes the result of a call that changes the cluster. `failure` is `None` if it succeeded.
    pub(crate) fn note_change(&self, call: &str, failure: Option<&Status>, detail: impl Display) {
        let result = match failure.map(Status::code) {
            None | Some(Code::Ok) => "ok",
            // After these errors, the change may still take effect.
            Some(Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal) => {
                "unknown"
            }
            Some(_) => "refused",
        };
        self.note(call, result, detail);
    }

    /// Writes an audit log entry if `status` is an authentication or permission error.
    pub(crate) fn note_refusal(&self, call: &str, status: &Status) {
        if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) {
            self.note(call, "refused", status.message());
        }
    }
}

/// A call whose result may need to be written to the audit log.
#[derive(Debug)]
pub(crate) struct Audited {
    pub(crate) client: Client,
    pub(crate) uri: Uri,
    /// Whether this is an administrative call, which is logged whatever its result.
    pub(crate) is_admin_call: bool,
    /// The arguments of an administrative call.
    pub(crate) arguments: Option<Arguments>,
    /// Finishes an administrative call whose client has gone.
    pub(crate) tasks: Tasks,
}

impl Audited {
    /// Records a finished call in the audit log. Only denied calls and administrative calls are recorded.
    ///
    /// `status` is `None` if the call succeeded or started a response stream.
    pub(crate) fn ended(&self, status: Option<&Status>) {
        match status {
            _ if self.is_admin_call => {
                let arguments = self.arguments.as_ref().and_then(Arguments::words);
                let failure = match status {
                    // Log a fixed message, because a parse error may quote the request, which may contain a password.
                    Some(status) if status.code() == Code::InvalidArgument && arguments.is_none() => {
                        "the request is malformed"
                    }
                    status => status.map_or("", Status::message),
                };
                let parts = [failure, arguments.unwrap_or_default()];
                let detail = parts.into_iter().filter(|part| !part.is_empty()).join("; ");
                self.client.note_change(self.call(), status, detail);
            }
            Some(status) => self.refused(status),
            None => {}
        }
    }

    /// Writes an audit log entry if the call failed with an authentication or permission error.
    pub(crate) fn refused(&self, status: &Status) {
        self.client.note_refusal(self.call(), status);
    }

    fn call(&self) -> &str {
        self.uri.path().trim_start_matches('/')
    }
}
