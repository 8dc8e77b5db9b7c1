//! Logins, logouts and new passwords. Logins and logouts are recorded in the audit log.

use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_store::access::{LoginId, Principal};

use super::{Gate, audit};
use crate::access::admission::ClientTransport;
use crate::error::CallError;
use crate::limits::TooLong;

/// Maximum length in bytes of the user name in a login.
const NAME_BYTES_MAX: usize = 512;

/// Maximum length of a password in bytes. It limits the time that hashing takes.
const PASSWORD_BYTES_MAX: usize = 1024;

impl Gate {
    /// Verifies a password, and returns a token and its lifetime. See [`Node::log_in`](crate::Node::log_in).
    pub async fn log_in(
        &self,
        link: ClientTransport<'_>,
        name: &[u8],
        password: &[u8],
        has_fixed_lifetime: bool,
    ) -> Result<(String, Duration), CallError> {
        let login = async {
            let (name, password) = self.check_login(link, name, password)?;
            Ok(self.node.log_in(name, password, self.ip(), has_fixed_lifetime, self.deadline).await?)
        };
        self.audit_login(name, login).await
    }

    /// Verifies a password, and returns the user that the connection is now logged in as.
    pub async fn log_in_connection(
        &self,
        link: ClientTransport<'_>,
        name: &[u8],
        password: &[u8],
    ) -> Result<Principal, CallError> {
        let login = async {
            let (name, password) = self.check_login(link, name, password)?;
            Ok(self.node.log_in_connection(name, password, self.ip(), self.deadline).await?)
        };
        self.audit_login(name, login).await
    }

    /// Ends the login that issued `token`, on all nodes. Succeeds also if the token is already invalid.
    pub async fn log_out(&self, token: &str) -> Result<(), RequestError> {
        // Catch up first, because this node may not have the key that signed the token yet.
        self.node.newest_access(self.deadline).await?;
        let user = self.node.login_of(token);
        let Some(user @ Principal::User { name, login, .. }) = &user else { return Ok(()) };
        let result = self.node.log_out(name, *login, self.deadline).await;
        let address = self.budget.connection().address();
        match &result {
            Ok(()) => audit(user, address, "log out", "ok", ""),
            Err(RequestError::Refused(reason)) => audit(user, address, "log out", "refused", reason),
            Err(error) => audit(user, address, "log out", "unknown", error),
        }
        result
    }

    /// Hashes a new password for storage. Returns `None` if the password is empty.
    pub async fn hash_password(&self, password: &str) -> Result<Option<String>, CallError> {
        TooLong::check("password", password.len(), PASSWORD_BYTES_MAX)?;
        if password.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.node.hash_password(password.to_owned(), self.deadline).await?))
    }

    fn ip(&self) -> Option<std::net::IpAddr> {
        self.budget.connection().address().map(|address| address.ip())
    }

    /// Checks that the connection allows a password login and that the name and password are well-formed. Returns both
    /// as strings.
    fn check_login<'a>(
        &self,
        link: ClientTransport<'_>,
        name: &'a [u8],
        password: &[u8],
    ) -> Result<(&'a str, String), CallError> {
        if let Some((_, reason)) = link.refusal_of_password(&self.node) {
            return Err(RequestError::Refused(reason.to_string()).into());
        }
        TooLong::check("user", name.len(), NAME_BYTES_MAX)?;
        TooLong::check("password", password.len(), PASSWORD_BYTES_MAX)?;
        match (str::from_utf8(name), str::from_utf8(password)) {
            (Ok(name), Ok(password)) => Ok((name, password.to_owned())),
            _ => Err(RequestError::Unauthenticated("the user name or password is not UTF-8".into()).into()),
        }
    }

    /// Runs `step`, a check that comes before the login of `name`. If the check fails or is cancelled, the audit log
    /// records a login attempt with the result "unknown".
    pub async fn before_login<T>(
        &self,
        name: &[u8],
        step: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let mut entry = LoginEntry { gate: self, name, is_pending: true };
        let result = step.await;
        entry.is_pending = false;
        result.inspect_err(|error| entry.write("unknown", &error.to_string()))
    }

    /// Runs `login`, and writes its result to the audit log.
    async fn audit_login<T>(
        &self,
        name: &[u8],
        login: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut entry = LoginEntry { gate: self, name, is_pending: true };
        let result = login.await;
        entry.is_pending = false;
        match &result {
            Ok(_) => entry.write("ok", ""),
            Err(CallError::TooLong(too_long)) => entry.write("refused", &format!("{}: {too_long}", too_long.field)),
            Err(CallError::Request(RequestError::Unauthenticated(why) | RequestError::Refused(why))) => {
                entry.write("refused", why);
            }
            // Record temporary errors too, because they can hide a wrong password. A node without a leader reports a
            // wrong password as a temporary error.
            Err(error) => entry.write("unknown", &error.to_string()),
        }
        result
    }
}

/// The audit log's entry for one login.
///
/// The entry is written even if the client cancels the login. Otherwise a client could guess passwords without a trace,
/// by hanging up during the delay that follows a wrong password.
struct LoginEntry<'a> {
    gate: &'a Gate,
    name: &'a [u8],
    is_pending: bool,
}

impl LoginEntry<'_> {
    fn write(&self, result: &str, detail: &str) {
        let name = String::from_utf8_lossy(&self.name[..self.name.len().min(NAME_BYTES_MAX)]);
        // The audit log shows cluster nodes as `(a node)`. Quote user names that contain whitespace, so that a client
        // cannot pose as a node by using that name.
        let name = if name.contains(char::is_whitespace) { format!("{name:?}").into() } else { name.into() };
        let address = self.gate.budget.connection().address();
        audit(&Principal::User { name, password: 0, login: LoginId::NONE }, address, "log in", result, detail);
    }
}

impl Drop for LoginEntry<'_> {
    fn drop(&mut self) {
        if self.is_pending {
            self.write("unknown", "the call was cancelled before it had a result");
        }
    }
}
