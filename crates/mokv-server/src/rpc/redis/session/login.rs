//! Identifies the client, by its certificate or by `AUTH`.

use bytes::Bytes;

use super::Session;
use crate::rpc::auth::{NAME_BYTES_MAX, PASSWORD_BYTES_MAX};
use crate::rpc::call::audit::Client;
use crate::rpc::call::caller::{self, Link};
use crate::rpc::redis::arguments::shown;
use crate::rpc::redis::reply::{Answer, Failure, OK, Reply};
use crate::store::access::{Asker, Needs};
use crate::types::error::RequestError;

/// As in Redis, `AUTH` without a user name logs in as this user.
const DEFAULT_USER: &[u8] = b"default";

impl Session {
    /// Decides whether the client may send commands. Permissions on keys are checked when a command runs.
    pub(in crate::rpc::redis) async fn admit(&mut self) {
        if !self.has_logged_in {
            self.become_user(caller::of_connection(self.node(), &self.connection));
        }
        let check = |session: &Self| match &session.asker {
            Asker::Unknown(reason) => Err(RequestError::Unauthenticated(format!("{} ({reason})", session.advice()))),
            asker => session.node().let_in(asker, Needs::nothing).map(drop),
        };
        let mut admitted = check(self);
        if admitted.is_err() && self.asker.user().is_some() {
            // Check again with the latest access rules, because this node's copy may be out of date.
            admitted = Box::pin(self.node().newest_access(self.deadline())).await.and_then(|_| check(self));
        }
        self.refusal = admitted.err().map(|error| Box::new(error.into()));
        if self.refusal.is_none() {
            self.connection.called_by_known();
        }
    }

    /// Returns advice on how a Redis client can authenticate. The general error message mentions only the `mokv` command.
    fn advice(&self) -> &'static str {
        match Link::of_connection(self.node(), Some(&self.connection)) {
            Link::PlainRefused => "Connect with rediss:// or redis-cli --tls",
            link if link.refusal_of_password(self.node()).is_some() => "Connect with a valid client certificate",
            _ => "Send AUTH, or connect with a valid client certificate",
        }
    }

    fn become_user(&mut self, asker: Asker) {
        if asker != self.asker {
            asker.user().inspect(|name| self.payer.note_user(name));
            (self.asker, self.user) = (asker, None);
        }
    }

    pub(super) async fn auth(&mut self, arguments: &[Bytes]) -> Answer {
        let (name, password) = match arguments {
            [password] => (DEFAULT_USER, password),
            [name, password] => (&name[..], password),
            _ => return Err(Failure::syntax()),
        };
        if let Some(reason) = Link::of_connection(self.node(), Some(&self.connection)).refusal_of_password(self.node())
        {
            self.note("log in", "refused", &reason);
            return Err(Failure::error(reason));
        }
        let text =
            |bytes: &[u8], bytes_max| String::from_utf8(bytes.to_vec()).ok().filter(|text| text.len() <= bytes_max);
        let client = Client::of_login(&shown(name), Some(&self.connection));
        let deadline = tokio::time::Instant::now() + self.node().limits().request_timeout;
        let checked = match text(name, NAME_BYTES_MAX).zip(text(password, PASSWORD_BYTES_MAX)) {
            Some((name, password)) => self.node().log_in_connection(&name, password, client.ip(), deadline).await,
            None => Err(RequestError::Unauthenticated("the user name or password is too long or not UTF-8".into())),
        };
        match checked {
            Ok(asker) => {
                client.note("log in", "ok", "");
                self.become_user(asker);
                self.has_logged_in = true;
                self.admit().await;
                Ok(OK)
            }
            Err(RequestError::Unauthenticated(reason)) => {
                client.note("log in", "refused", &reason);
                Err(Failure::Command(Reply::Error(format!("WRONGPASS invalid username-password pair: {reason}"))))
            }
            Err(other) => Err(other.into()),
        }
    }

    /// Writes an entry about this client to the audit log.
    pub(in crate::rpc::redis) fn note(&self, call: &str, result: &str, detail: &str) {
        Client::new(self.asker.clone(), Some(&self.connection)).note(call, result, detail);
    }
}
