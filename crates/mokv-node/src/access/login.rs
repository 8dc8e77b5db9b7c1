//! Password login and authentication tokens.
//!
//! A token contains a user name and a time, and is signed with a key that all nodes share. Any node can verify a token
//! without storing it, and tokens stay valid across restarts. A logout is recorded in the access rules, and the use of
//! a token in `login_uses.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_proto::internal::Token;
use mokv_store::access::{LoginId, Principal, Rules};
use mokv_store::features::LOGOUTS;
use prost::Message;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::login_turns::{LoginTurns, Turn};
use super::login_uses::{LastUses, TOKEN_TTL};
use crate::Node;

/// Size in bytes of both the token signing key and a signature.
const KEY_BYTES: usize = 32;

/// Size in bytes of the random salt in a password hash.
const SALT_BYTES: usize = 16;

/// bcrypt ignores the rest of a password after this many bytes.
const BCRYPT_PASSWORD_BYTES_MAX: usize = 72;

/// Maximum number of passwords hashed or verified concurrently. Each takes about 40 ms of CPU time and 19 MiB of
/// memory.
const CHECKS_MAX: usize = 1;

/// Delay before a failed login is answered, to slow down password guessing. If the wrong password was not tried
/// recently, the delay also blocks the user's other logins from the same address.
const WRONG_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of wrong passwords in the cache.
const WRONG_PASSWORDS_MAX: usize = 1024;

/// Timeout for fetching the latest access rules in `log_in_connection`. It is short, because the fetch and the password
/// hashing must both fit within a Redis command's timeout.
const RULES_TIMEOUT: Duration = Duration::from_millis(500);

/// Limits the CPU time and memory that password checks use, and knows which logins are in use.
#[derive(Debug)]
pub(crate) struct Logins {
    checks: Arc<Semaphore>,
    turns: LoginTurns,
    remembered: CheckedPasswords,
    pub(super) uses: watch::Sender<LastUses>,
}

/// A cache of recently checked passwords, as digests. Each digest covers the user's name and stored hash too, so changing
/// the password invalidates it.
#[derive(Debug, Default)]
struct CheckedPasswords {
    /// A random key that never leaves this process. `None` if the operating system gave no random bytes.
    key: OnceLock<Option<hmac::Key>>,
    /// The digest of each user's correct password. Without this cache, a burst of logins would time out waiting for
    /// password hashing.
    right: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The latest wrong passwords, newest first.
    wrong: Mutex<VecDeque<Vec<u8>>>,
}

impl CheckedPasswords {
    fn digest(&self, name: &str, hash: &str, password: &str) -> Option<Vec<u8>> {
        let key =
            self.key.get_or_init(|| hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok()).as_ref()?;
        Some(hmac::sign(key, format!("{name:?} {hash} {password}").as_bytes()).as_ref().to_vec())
    }

    /// Returns whether the password is right, or `None` if it is not in the cache.
    fn is_right(&self, name: &str, digest: &[u8]) -> Option<bool> {
        if self.right.locked().get(name).is_some_and(|right| right == digest) {
            return Some(true);
        }
        self.wrong.locked().iter().any(|wrong| wrong == digest).then_some(false)
    }

    fn insert(&self, name: &str, digest: Vec<u8>, is_right: bool) {
        if is_right {
            self.right.locked().insert(name.to_owned(), digest);
        } else {
            let mut wrong = self.wrong.locked();
            wrong.push_front(digest);
            wrong.truncate(WRONG_PASSWORDS_MAX);
        }
    }
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            checks: Arc::new(Semaphore::new(CHECKS_MAX)),
            turns: LoginTurns::default(),
            remembered: CheckedPasswords::default(),
            uses: watch::Sender::default(),
        }
    }
}

impl Node {
    /// Verifies a user's password and returns a token and its lifetime. `from` is the client's IP address. Each use
    /// of the token starts its lifetime again, unless `has_fixed_lifetime` is set.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Unauthenticated`] if the password is wrong or the user does not exist. The usual request
    /// errors also apply.
    pub async fn log_in(
        &self,
        name: &str,
        password: String,
        from: Option<IpAddr>,
        has_fixed_lifetime: bool,
        deadline: Instant,
    ) -> Result<(String, Duration), RequestError> {
        self.newest_access(deadline).await?;
        let fingerprint = self.check_password(name, password, LoginId::NONE, from, deadline).await?;
        let mut access = self.store().access();
        while access.token_key().is_empty() {
            let key = Bytes::from_owner(random::<KEY_BYTES>().map_err(unavailable)?);
            // A restored cluster has no key, but has the logouts of its source, whose clock may be ahead.
            self.replace_access(&Principal::Node, &access, &access.rules().without_logouts(), key, deadline).await?;
            access = self.newest_access(deadline).await?;
        }
        let now = self.time();
        let expires_ms = (now.cluster_time + TOKEN_TTL).as_millis();
        let issued_ms = if now.is_from_leader { millis(now.unix_time) } else { 0 };
        let nonce = u16::from_le_bytes(random().map_err(unavailable)?).into();
        let token = Token {
            user: name.to_owned(),
            expires_ms,
            password: fingerprint,
            nonce,
            has_fixed_lifetime,
            issued_ms,
            ttl_ms: Some(millis(self.token_ttl())),
        };
        Ok((sign(access.token_key(), &token), if has_fixed_lifetime { TOKEN_TTL } else { self.token_ttl() }))
    }

    /// Returns how long an unused token stays valid.
    pub(super) fn token_ttl(&self) -> Duration {
        self.options().token_ttl.unwrap_or(TOKEN_TTL)
    }

    /// Returns the user and the login that `token` was issued for, or `None` if this cluster has not issued it.
    pub fn login_of(&self, token: &str) -> Option<Principal> {
        verify(self.store().access().token_key(), token).map(principal_of)
    }

    /// Ends one login of a user on all nodes.
    pub(crate) async fn log_out(&self, name: &str, login: LoginId, deadline: Instant) -> Result<(), RequestError> {
        self.require_level(LOGOUTS, "logouts", deadline).await?;
        let log_out = |rules: &mut Rules| {
            rules.log_out(name, login);
            Ok(())
        };
        self.change_rules(&Principal::Node, log_out, deadline).await
    }

    /// Fails if this node has had no leader for longer than an election takes, because a login needs a leader.
    pub fn check_leader_for_login(&self) -> Result<(), RequestError> {
        if !self.has_outage() || self.status().has_leader() {
            return Ok(());
        }
        let reason =
            "it has no leader, and a login needs one. `mokv doctor --tls-dir DIR` works with a certificate instead";
        Err(RequestError::Unavailable { reason: reason.into() })
    }

    /// Like [`Node::log_in`], but returns no token.
    ///
    /// Without a leader, the password is checked against this node's copy of the rules. A match logs the client in,
    /// which is safe because every read and write checks the password again. A mismatch returns a temporary error,
    /// because the copy may be outdated.
    ///
    /// # Errors
    ///
    /// See [`Node::log_in`].
    pub async fn log_in_connection(
        &self,
        name: &str,
        password: String,
        from: Option<IpAddr>,
        deadline: Instant,
    ) -> Result<Principal, RequestError> {
        let current = async {
            if self.has_outage() {
                self.check_ready()?;
            }
            self.newest_access(deadline.min(Instant::now() + RULES_TIMEOUT)).await
        };
        let outage = current.await.err();
        let login = if outage.is_some() { LoginId::UNCONFIRMED } else { LoginId::NONE };
        match self.check_password(name, password, login, from, deadline).await {
            Ok(fingerprint) => Ok(Principal::User { name: name.into(), password: fingerprint, login }),
            Err(refusal) => Err(outage.unwrap_or(refusal)),
        }
    }

    /// Verifies a user's password against this node's copy of the access rules. Returns the fingerprint that
    /// `login` must carry.
    async fn check_password(
        &self,
        name: &str,
        password: String,
        login: LoginId,
        from: Option<IpAddr>,
        deadline: Instant,
    ) -> Result<u64, RequestError> {
        let busy = || RequestError::Unavailable { reason: "too many log-ins are pending: try again later".into() };
        let pending = self.inner.logins.turns.add(from, name).ok_or_else(busy)?;
        let turns = timeout_at(deadline, pending.turns()).await.map_err(|_| busy())?;
        // Run the check in its own task, so that a client cannot skip the delay after a wrong password by cancelling.
        // Otherwise an attacker could guess quickly: a correct password in the cache is accepted at once, so any slow
        // attempt could be cancelled as wrong.
        let (node, name) = (self.clone(), name.to_owned());
        let check = self.tasks().spawn(async move { node.check_in_turn(&name, password, login, turns).await });
        check.await.map_err(|_| busy())?
    }

    async fn check_in_turn(
        &self,
        name: &str,
        password: String,
        login: LoginId,
        turns: (Turn, Turn),
    ) -> Result<u64, RequestError> {
        let (turn_of_user, turn_of_address) = turns;
        let deadline = Instant::now() + self.limits().request_timeout;
        let remembered = &self.inner.logins.remembered;
        let stored =
            self.store().access().rules().user(name).map(|user| (user.password.clone(), user.fingerprint(login)));
        let (hash, fingerprint) = stored.unwrap_or_default();
        // Check unknown users against a dummy hash, so that the response time does not reveal which users exist.
        let dummy = || self.options().bcrypt_cost.map_or_else(|| DUMMY_HASH.to_owned(), dummy_bcrypt_hash);
        let against = hash.unwrap_or_else(dummy);
        let digest = remembered.digest(name, &against, &password);
        let cached = digest.as_ref().and_then(|digest| remembered.is_right(name, digest));
        let is_right = match cached {
            Some(is_right) => is_right,
            None => self.with_password(deadline, move || Ok(is_password(&password, &against))).await?,
        };
        drop(turn_of_address);
        if cached.is_some() {
            // This password was tried recently, so it is not a new guess and need not delay the user's other logins.
            // Otherwise a client that keeps retrying an old password would lock out the user's other clients.
            drop(turn_of_user);
        } else if let Some(digest) = digest {
            remembered.insert(name, digest, is_right);
        }
        let Some(fingerprint) = fingerprint.filter(|_| is_right) else {
            sleep(WRONG_PAUSE).await;
            // Report a pending restore instead of a wrong password, because the user may exist in the backup.
            self.check_has_data()?;
            return Err(RequestError::Unauthenticated(format!("wrong password or unknown user {name:?}")));
        };
        Ok(fingerprint)
    }

    /// Verifies a token, records its use, and returns the user that it was issued to.
    ///
    /// # Errors
    ///
    /// Returns an error message if the token is invalid or expired. The user must log in again.
    pub fn user_of(&self, token: &str) -> Result<Principal, String> {
        let token = verify(self.store().access().token_key(), token)
            .ok_or("the token was not issued by this cluster, or predates a restore: log in again")?;
        let fixed_end = token.has_fixed_lifetime.then(|| LoginId::of(&token).expires());
        let (issued_ms, ttl_ms) = (Some(token.issued_ms).filter(|ms| *ms > 0), token.ttl_ms);
        let user = principal_of(token);
        let is_valid =
            fixed_end.map_or_else(|| self.use_login(&user, issued_ms, ttl_ms), |end| !self.remaining(end).is_zero());
        if is_valid { Ok(user) } else { Err("the token has expired: log in again".into()) }
    }

    /// Returns a salted hash of `password` for storage.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Unavailable`] if hashing cannot start before `deadline`, or the OS cannot provide a
    /// thread or random bytes.
    pub async fn hash_password(&self, password: String, deadline: Instant) -> Result<String, RequestError> {
        match self.options().bcrypt_cost {
            Some(cost) => self.with_password(deadline, move || hash_for_etcd(&password, cost)).await,
            None => self.with_password(deadline, move || hash(&password)).await,
        }
    }

    /// Runs CPU-heavy password hashing on a separate thread, with limited concurrency.
    async fn with_password<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, RequestError> {
        let busy = |_| RequestError::Unavailable { reason: "too many log-ins are pending: try again later".into() };
        let permit = timeout_at(deadline, self.inner.logins.checks.clone().acquire_owned()).await.map_err(busy)?;
        let done = self.tasks().run_disk("password", async move {
            // Hold the permit until the work finishes, even if the caller stops waiting.
            let _permit = permit;
            work()
        });
        let done = done.await;
        done.map_err(unavailable)
    }
}

/// A dummy hash that matches no password, used when an unknown user tries to log in.
const DUMMY_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5IGhhcyB0aGlz$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Returns a bcrypt hash that matches no password, used when an unknown user tries to log in.
fn dummy_bcrypt_hash(cost: u32) -> String {
    format!("$2a${cost:02}$.....................................................")
}

fn unavailable(error: io::Error) -> RequestError {
    RequestError::Unavailable { reason: error.to_string() }
}

fn hash(password: &str) -> io::Result<String> {
    let salt = SaltString::encode_b64(&random::<SALT_BYTES>()?).map_err(|error| io::Error::other(error.to_string()))?;
    let hash = Argon2::default().hash_password(password.as_bytes(), &salt);
    hash.map(|hash| hash.to_string()).map_err(|error| io::Error::other(error.to_string()))
}

/// Hashes a password with bcrypt, or with Argon2 if it is too long for bcrypt.
fn hash_for_etcd(password: &str, cost: u32) -> io::Result<String> {
    if password.len() > BCRYPT_PASSWORD_BYTES_MAX {
        tracing::warn!(
            "a new password exceeds bcrypt's limit of {BCRYPT_PASSWORD_BYTES_MAX} bytes, so it is hashed with Argon2. \
             It works here, but would not work after a move to etcd"
        );
        return hash(password);
    }
    let hash = bcrypt::hash_with_salt(password, cost, random::<SALT_BYTES>()?);
    hash.map(|hash| hash.format_for_version(bcrypt::Version::TwoA)).map_err(|error| io::Error::other(error.to_string()))
}

/// Returns `N` cryptographically secure random bytes.
fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map(|()| bytes).map_err(|_| io::Error::other("failed to get random bytes from the operating system"))
}

/// Returns whether `hash` is a well-formed bcrypt hash, the only kind that etcd can check.
pub fn is_bcrypt(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok()
}

/// Returns whether `hash` is a well-formed Argon2 hash.
pub fn is_argon2(hash: &str) -> bool {
    PasswordHash::new(hash).is_ok_and(|hash| argon2::Algorithm::try_from(hash.algorithm).is_ok())
}

fn is_password(password: &str, hash: &str) -> bool {
    if is_bcrypt(hash) {
        return bcrypt::verify(password, hash).unwrap_or(false);
    }
    PasswordHash::new(hash).is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
}

fn principal_of(token: Token) -> Principal {
    Principal::User { login: LoginId::of(&token), name: token.user.into(), password: token.password }
}

/// Serializes `token`, appends its HMAC signature, and encodes the result as base64.
fn sign(key: &[u8], token: &Token) -> String {
    let mut bytes = token.encode_to_vec();
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &bytes);
    bytes.extend(signature.as_ref());
    URL_SAFE_NO_PAD.encode(bytes)
}

fn verify(key: &[u8], token: &str) -> Option<Token> {
    // Reject all tokens until a signing key exists, because anyone could sign a token with an empty key.
    if key.is_empty() {
        return None;
    }
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (said, signature) = bytes.split_at_checked(bytes.len().checked_sub(KEY_BYTES)?)?;
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), said, signature).ok()?;
    Token::decode(said).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_verified_against_its_hash() {
        let (one, other) = (hash("secret").expect("random"), hash("secret").expect("random"));
        assert!(is_password("secret", &one) && is_password("secret", &other) && one != other);
        assert!(!is_password("Secret", &one) && !is_password("secret", "") && !is_password("", DUMMY_HASH));
        assert!(
            PasswordHash::new(DUMMY_HASH).is_ok(),
            "the dummy hash must parse, so that checking it takes the usual time"
        );
    }

    #[test]
    fn bcrypt_is_used_only_if_it_covers_the_whole_password() {
        for (bytes, fits) in [(72, true), (73, false)] {
            let [right, wrong] = ["a", "b"].map(|last| "p".repeat(bytes - 1) + last);
            let hash = hash_for_etcd(&right, 5).expect("random");
            assert_eq!(hash.starts_with("$2a$05$"), fits);
            assert_eq!((is_bcrypt(&hash), is_password(&right, &hash), is_password(&wrong, &hash)), (fits, true, false));
        }
        assert_eq!(bcrypt::verify("", &dummy_bcrypt_hash(5)).ok(), Some(false), "the dummy hash must parse");
    }

    #[test]
    fn token_requires_valid_signature() {
        let token = Token {
            user: "app".into(),
            expires_ms: 7,
            password: 9,
            nonce: 3,
            has_fixed_lifetime: true,
            issued_ms: 5,
            ttl_ms: Some(4),
        };
        let signed = sign(b"key", &token);
        assert_eq!(verify(b"key", &signed), Some(token.clone()));
        assert_eq!((verify(b"other", &signed), verify(b"", &sign(b"", &token))), (None, None));
        let mut forged = URL_SAFE_NO_PAD.decode(&signed).expect("text");
        forged[2] ^= 1;
        for text in [&URL_SAFE_NO_PAD.encode(forged), "", "x", &signed[1..], "a token"] {
            assert_eq!(verify(b"key", text), None, "{text}");
        }
    }
}
