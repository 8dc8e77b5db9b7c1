//! Password authentication. The client exchanges the password for a token and attaches the token to every request.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::FAIL_FAST;
use mokv_proto::auth::LogInRequest;
use mokv_proto::auth::auth_client::AuthClient;
use tokio::time::Instant;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// If the server rejects a token younger than this, the client doesn't retry the request. Such a token can't have
/// expired yet, so logging in again wouldn't help.
const YOUNG: Duration = Duration::from_secs(1);

/// A user's credentials and cached auth token.
pub(crate) struct Account {
    user: String,
    password: String,
    token: Mutex<Option<Token>>,
}

struct Token {
    header: HeaderValue,
    since: Instant,
    /// When the token was last sent.
    used: Instant,
    /// How long the token stays valid while it is unused.
    ttl: Duration,
}

/// Omits the password from the debug output.
impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Account {
    pub(crate) fn new(user: String, password: String) -> Self {
        Self { user, password, token: Mutex::default() }
    }

    /// Returns a copy of the credentials without the auth token, because a token is valid in only one cluster.
    pub(crate) fn logged_out(&self) -> Self {
        Self::new(self.user.clone(), self.password.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Token>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached token, or `None` if it is missing or has expired. A token in use is never replaced, because
    /// the password may have changed since the login.
    fn valid_token(&self) -> Option<HeaderValue> {
        let mut token = self.lock();
        let token = token.as_mut().filter(|token| token.used.elapsed() < token.ttl)?;
        token.used = Instant::now();
        Some(token.header.clone())
    }
}

/// Obtains auth tokens for a user. There is one instance per tokio runtime.
#[derive(Debug)]
pub(crate) struct Login {
    account: Arc<Account>,
    /// Ensures that only one task at a time logs in. The lock is per runtime, so that a task on a stalled runtime can't
    /// block other runtimes.
    logging_in: tokio::sync::Mutex<()>,
}

impl Login {
    pub(crate) fn new(account: Arc<Account>) -> Self {
        Self { account, logging_in: tokio::sync::Mutex::default() }
    }

    /// Returns the `Authorization` header value, logging in first if necessary. Concurrent callers share one login.
    /// `name_cluster` adds the cluster's ID to the login, so that a node of another cluster refuses it.
    pub(crate) async fn token(
        &self,
        node: &Channel,
        name_cluster: impl FnOnce(&mut HeaderMap),
    ) -> Result<HeaderValue, Status> {
        if let Some(token) = self.account.valid_token() {
            return Ok(token);
        }
        let _turn = self.logging_in.lock().await;
        if let Some(token) = self.account.valid_token() {
            return Ok(token);
        }
        let since = Instant::now();
        let Account { user, password, .. } = &*self.account;
        let mut request =
            Request::new(LogInRequest { user: user.clone(), password: password.clone(), fixed_lifetime: false });
        name_cluster(request.metadata_mut().as_mut());
        // Make the login fail at once if there is no leader. A login that waits would block the health probes, which
        // also need the token, and the node would look frozen.
        request.metadata_mut().as_mut().insert(FAIL_FAST, HeaderValue::from_static("true"));
        let answer = AuthClient::new(node.clone()).log_in(request).await?.into_inner();
        let mut header = HeaderValue::try_from(format!("Bearer {}", answer.token))
            .map_err(|_| Status::internal("the server's auth token is not a valid header value"))?;
        header.set_sensitive(true);
        let ttl = Duration::from_millis(answer.ttl_ms);
        *self.account.lock() = Some(Token { header: header.clone(), since, used: since, ttl });
        Ok(header)
    }

    /// Discards a token that the server rejected. Returns `true` if a retry with a new token might succeed.
    pub(crate) fn refused(&self, header: &HeaderValue) -> bool {
        let mut token = self.account.lock();
        match &*token {
            Some(known) if known.header == *header => {
                let is_old = known.since.elapsed() > YOUNG;
                *token = None;
                is_old
            }
            // Another call has already discarded or replaced the rejected token, so a retry will use a new one.
            _ => true,
        }
    }
}
