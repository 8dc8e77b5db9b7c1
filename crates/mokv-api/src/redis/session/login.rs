//! Identifies the client, by its certificate or by `AUTH`.

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_node::{Admission, Audience, CallError, Proof};
use mokv_store::access::Principal;
use tokio::time::{Instant, timeout_at};

use super::Session;
use crate::call::caller::link_of_connection;
use crate::redis::queue::REPLY_TIMEOUT;
use crate::redis::reply::{Answer, Failure, OK, Reply};

/// As in Redis, `AUTH` without a user name logs in as this user.
const DEFAULT_USER: &[u8] = b"default";

impl Session {
    /// Decides whether the client may send commands. Permissions on keys are checked when a command runs.
    pub(in crate::redis) async fn admit(&mut self) {
        self.admit_until(Instant::now() + REPLY_TIMEOUT).await;
    }

    async fn admit_until(&mut self, deadline: Instant) {
        let node = &self.server.node;
        let link = link_of_connection(node, Some(&self.connection));
        let proof = if self.has_logged_in { Proof::Login(&self.principal) } else { Proof::Connection };
        let Admission { principal, refusal, .. } = node.admit_client(link, proof, Audience::Known, deadline).await;
        self.become_user(principal);
        self.refusal = refusal.map(Box::new);
        if self.refusal.is_none() {
            self.connection.called_by_known();
        }
    }

    /// Checks that the client may send `HELLO`, `CLIENT` and Sentinel commands.
    ///
    /// These commands need no login, because most applications configure no Sentinel password. The connection must
    /// still meet the same TLS requirements as for `AUTH`.
    pub(super) fn check_may_discover(&mut self) -> Answer<()> {
        let has_no_login = matches!(self.refusal.as_deref(), Some(CallError::Unauthenticated { .. }));
        let link = link_of_connection(self.node(), Some(&self.connection));
        if has_no_login && link.refusal_of_password(self.node()).is_none() { Ok(()) } else { self.check_admitted() }
    }

    fn become_user(&mut self, principal: Principal) {
        if principal != self.principal {
            self.budget.name(&principal, "redis");
            self.principal = principal;
            self.user = None;
        }
    }

    pub(super) async fn auth(&mut self, arguments: &[Bytes]) -> Answer {
        let (name, password) = match arguments {
            [password] => (Bytes::from_static(DEFAULT_USER), password.clone()),
            [name, password] => (name.clone(), password.clone()),
            _ => return Err(Failure::syntax()),
        };
        let gate = self.gate();
        let deadline = gate.deadline();
        let login = gate.log_in_connection(link_of_connection(gate.node(), Some(&self.connection)), &name, &password);
        let late = || RequestError::Unavailable { reason: "too many log-ins are pending: try again later".into() };
        match timeout_at(deadline, login).await.unwrap_or_else(|_| Err(late().into())) {
            Ok(principal) => {
                self.become_user(principal);
                self.has_logged_in = true;
                self.admit_until(deadline).await;
                Ok(OK)
            }
            Err(wrong @ (CallError::TooLong(_) | CallError::Request(RequestError::Unauthenticated(_)))) => {
                Err(Failure::Command(Reply::Error(format!("WRONGPASS invalid username-password pair: {wrong}"))))
            }
            Err(other) => {
                self.is_half_set_up |= other.is_temporary();
                Err(other.into())
            }
        }
    }

    /// Writes an entry about this client to the audit log.
    pub(in crate::redis) fn note(&self, call: &str, result: &str, detail: &str) {
        self.gate().audit(call, result, detail);
    }
}
