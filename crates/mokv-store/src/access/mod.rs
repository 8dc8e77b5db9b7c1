//! Access control: the replicated users, roles and permissions (together, the "access rules").
//!
//! The leader authorizes each client command and stamps it with the version of the rules it used. While permissions are
//! enforced, the state machine rejects the command if the rules have a different version when it is applied. A write
//! can therefore never succeed under outdated rules, even if the leader was stale or the rules changed in the meantime.
//!
//! The state machine never interprets users and roles. Two releases might interpret them differently, and that must not
//! cause replicas to diverge. The rules also hold the limits of prefixes, which it does enforce.

mod key_set;
mod logouts;
mod needs;
mod refusals;
mod role;
mod rules;

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mokv_proto::internal;
use mokv_proto::internal::access_rules::{Mode, Restore};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

pub use self::key_set::KeySet;
pub use self::logouts::LoginId;
pub use self::needs::{Needs, ROOT, is_of_client};
pub use self::role::Role;
pub use self::rules::{BACKUP, Rights, Rules, RulesError, User, role_for_etcd, role_from_etcd};
use crate::command::Op;
use crate::hash;

/// The `tracing` target for audit log events.
pub const AUDIT: &str = "mokv::audit";

/// The identity of the caller that made a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Principal {
    /// A caller that is let in without identifying itself, as on a node without TLS.
    #[default]
    Plain,
    /// A caller with a node certificate. It gets full access, because anyone who holds a node's credentials can also
    /// read that node's disk.
    Node,
    /// An authenticated user.
    User {
        /// The user name.
        name: Arc<str>,
        /// Fingerprint of the password used to log in, or 0 if the user authenticated with a certificate.
        password: u64,
        /// The login that issued the user's token.
        login: LoginId,
    },
    /// A caller that could not be authenticated. Contains the reason.
    Unknown(Arc<str>),
}

impl Principal {
    /// Returns the user name, or `None` if the caller is not an authenticated user.
    pub fn user(&self) -> Option<&Arc<str>> {
        match self {
            Self::User { name, .. } => Some(name),
            Self::Plain | Self::Node | Self::Unknown(_) => None,
        }
    }

    /// Returns the owner name to record on leases and sessions that this caller creates.
    ///
    /// Nodes use `:node`. This cannot collide with a user, because user names may not contain a colon.
    pub fn as_owner(&self) -> String {
        match self {
            Self::User { name, .. } => name.to_string(),
            Self::Node => ":node".into(),
            Self::Plain | Self::Unknown(_) => String::new(),
        }
    }
}

/// Formats the caller's identity for log output.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain | Self::Unknown(_) => "",
            Self::Node => "(a node)",
            Self::User { name, .. } => name,
        })
    }
}

#[doc(hidden)]
pub use Principal as Asker;

impl From<Principal> for Option<internal::Asker> {
    fn from(principal: Principal) -> Self {
        use internal::asker::Who;
        let who = match principal {
            Principal::Plain => return None,
            Principal::Node => Who::Node(true),
            Principal::User { name, password, login } => {
                Who::User(internal::AskingUser { name: (*name).to_owned(), password, login: login.0 })
            }
            Principal::Unknown(reason) => Who::Unknown((*reason).to_owned()),
        };
        Some(internal::Asker { who: Some(who) })
    }
}

impl From<Option<internal::Asker>> for Principal {
    fn from(principal: Option<internal::Asker>) -> Self {
        use internal::asker::Who;
        match principal.map(|principal| principal.who) {
            None => Self::Plain,
            Some(Some(Who::Node(true))) => Self::Node,
            Some(Some(Who::User(user))) => {
                Self::User { name: user.name.into(), password: user.password, login: LoginId(user.login) }
            }
            Some(Some(Who::Unknown(reason))) => Self::Unknown(reason.into()),
            Some(Some(Who::Node(false)) | None) => {
                Self::Unknown("the forwarding node did not identify the caller".into())
            }
        }
    }
}

/// The reason a request was denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denied {
    /// The caller could not be authenticated.
    Unauthenticated(String),
    /// The caller lacks a required permission.
    Forbidden(String),
}

/// The encoded access rules and their version, as stored in the state machine.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessState {
    stored: internal::Access,
    settings: internal::AccessSettings,
    hash: u128,
}

impl AccessState {
    pub(crate) fn load(access: Option<internal::Access>) -> Self {
        let stored = access.unwrap_or_default();
        let closed = |_| internal::AccessSettings { mode: Mode::On.into(), ..Default::default() };
        let settings = internal::AccessSettings::decode(stored.rules.clone()).unwrap_or_else(closed);
        let hash = if stored.version == 0 { 0 } else { hash::access(stored.version, stored.enforced, &stored.rules) };
        Self { stored, settings, hash }
    }

    /// Exports the access rules for a snapshot. Returns `None` if no rules were ever set.
    pub(crate) fn export(&self) -> Option<internal::Access> {
        (self.stored.version > 0).then(|| self.stored.clone())
    }

    /// Returns whether `op`, which was authorized under `version` of the access rules, may still be applied.
    ///
    /// A client command is rejected if the rules have changed since then. This check is skipped while permissions are
    /// not enforced.
    pub(crate) fn admits(&self, op: &Op, version: u64) -> bool {
        !self.stored.enforced || version == self.stored.version || !is_of_client(op)
    }

    /// Replaces the access rules if their version equals `set.expected_version`. Returns `true` on success.
    pub(crate) fn set(&mut self, set: &internal::SetAccess) -> bool {
        let is_met = set.expected_version == self.stored.version;
        if is_met {
            let internal::Access { enforced, rules, token_key, .. } = set.access.clone().unwrap_or_default();
            // Copy the bytes. They point into the log entry's buffer and would otherwise keep the whole entry in
            // memory.
            let [rules, token_key] = [rules, token_key].map(|bytes| Bytes::copy_from_slice(&bytes));
            *self = Self::load(Some(internal::Access { version: self.stored.version + 1, enforced, rules, token_key }));
        }
        is_met
    }

    pub(crate) fn restore(&self) -> Restore {
        self.settings.restore()
    }

    /// Returns whether a backup is being installed.
    pub(crate) fn is_restoring(&self) -> bool {
        self.restore() == Restore::UnderWay
    }

    pub(crate) fn prefixes(&self) -> &[internal::PrefixRule] {
        &self.settings.prefixes
    }

    /// Returns whether permissions are checked, be it only to report violations.
    pub(crate) fn has_permissions(&self) -> bool {
        self.is_enforced() || self.settings.mode() != Mode::Off
    }

    pub(crate) fn is_enforced(&self) -> bool {
        self.stored.enforced
    }

    pub(crate) fn version(&self) -> u64 {
        self.stored.version
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }
}

/// An immutable, decoded copy of the access rules, used to authorize requests. Each rule change creates a new instance.
#[derive(Debug, Clone, Default)]
pub struct Access {
    stored: internal::Access,
    /// Decoded on first use, because replaying the log passes many versions that no request ever sees.
    rules: OnceLock<Rules>,
}

impl Access {
    pub(crate) fn new(state: &AccessState) -> Self {
        Self { stored: state.stored.clone(), rules: OnceLock::new() }
    }

    /// Returns the version of the access rules. It starts at 0 and increases with every change.
    pub fn version(&self) -> u64 {
        self.stored.version
    }

    /// Returns the users, roles and permissions. If decoding fails, they deny access to everyone except cluster nodes.
    pub fn rules(&self) -> &Rules {
        self.rules.get_or_init(|| {
            let mut rules = Rules::decode(&self.stored.rules).unwrap_or_else(|_| Rules::closed());
            if self.stored.enforced {
                rules.set_mode(Mode::On);
            }
            rules
        })
    }

    /// Returns the key used to sign auth tokens. It is empty if no key has been generated yet.
    pub fn token_key(&self) -> &Bytes {
        &self.stored.token_key
    }

    /// Returns the caller's permissions, or `None` if the caller has unrestricted access.
    ///
    /// # Errors
    ///
    /// Returns [`Denied`] if the caller is not authenticated or the user does not exist.
    pub fn rights(&self, principal: &Principal) -> Result<Option<&Rights>, Denied> {
        let unauthenticated = |reason: String| Err(Denied::Unauthenticated(reason));
        let name = match principal {
            Principal::Node => return Ok(None),
            Principal::Plain => {
                return unauthenticated(
                    "authentication is required: connect with TLS and use a client certificate or a password".into(),
                );
            }
            Principal::Unknown(reason) => return unauthenticated(reason.to_string()),
            Principal::User { name, .. } => name,
        };
        self.check_login(principal)?;
        match self.rules().rights(name) {
            Some(rights) => Ok(Some(rights)),
            None => {
                Err(Denied::Forbidden(format!("user {name:?} does not exist: create it with `mokv user add {name}`")))
            }
        }
    }

    /// Checks that the caller's login has not ended. A caller that has not logged in with a password passes.
    ///
    /// # Errors
    ///
    /// Returns [`Denied::Unauthenticated`] after a logout, a change of the password or the deletion of the user.
    pub fn check_login(&self, principal: &Principal) -> Result<(), Denied> {
        let Principal::User { name, password: password @ 1.., login } = principal else { return Ok(()) };
        let current = self.rules().user(name).and_then(|user| user.fingerprint(*login));
        let reason = if current != Some(*password) {
            format!("the password of user {name:?} has changed, or the user was deleted: log in again")
        } else if self.rules().has_logged_out(name, *login) {
            format!("user {name:?} has logged out: log in again")
        } else {
            return Ok(());
        };
        Err(Denied::Unauthenticated(reason))
    }
}

/// Returns a non-zero fingerprint of a password hash, for embedding in auth tokens.
///
/// Changing the password or recreating the user changes the fingerprint, which invalidates existing tokens.
fn password_fingerprint(hash: &str) -> u64 {
    xxh3_64(hash.as_bytes()).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command;

    fn set(expected_version: u64, enforced: bool) -> internal::SetAccess {
        let access = internal::Access { enforced, ..Default::default() };
        internal::SetAccess { expected_version, access: Some(access) }
    }

    #[test]
    fn replacing_rules_requires_current_version() {
        let mut state = AccessState::default();
        assert_eq!((state.hash(), state.export()), (0, None));
        assert!(state.set(&set(0, true)) && !state.set(&set(0, false)) && state.version() == 1);
        let hash = state.hash();
        assert_eq!(AccessState::load(state.export()).hash(), hash);
        assert!(state.set(&set(1, true)) && state.hash() != hash);
    }

    #[test]
    fn client_command_requires_current_rules_version() {
        let mut state = AccessState::default();
        let (write, expiry) = (command::set("k", "v").op.expect("an op"), command::expire_keys().op.expect("an op"));
        assert!(state.admits(&write, 0) && state.admits(&write, 7));
        state.set(&set(0, true));
        assert!(!state.admits(&write, 0) && state.admits(&write, 1) && state.admits(&expiry, 0));
        state.set(&set(1, false));
        assert!(state.admits(&write, 0));
    }

    #[test]
    fn caller_identity_round_trips() {
        let user = Principal::User { name: "app".into(), password: 7, login: LoginId(9) };
        for principal in [Principal::Plain, Principal::Node, user, Principal::Unknown("why".into())] {
            assert_eq!(Principal::from(Option::<internal::Asker>::from(principal.clone())), principal);
        }
    }

    #[test]
    fn keeping_logins_revives_none_and_lasts_until_an_ordinary_change() {
        let mut rules = Rules::default();
        let log_in = |rules: &Rules, login| {
            let password = rules.user("app").and_then(|user| user.fingerprint(login)).expect("a password");
            Principal::User { name: "app".into(), password, login }
        };
        rules.add_user("app", Some("first".into()), &[]).expect("the name should be unused");
        let ended = log_in(&rules, LoginId(1 << 40));
        rules.set_password("app", Some("second".into())).expect("a user");
        let [kept, logged_out, unconfirmed] =
            [LoginId(2 << 40), LoginId(3 << 40), LoginId::UNCONFIRMED].map(|login| log_in(&rules, login));
        rules.log_out("app", LoginId(3 << 40));
        for hash in ["third", "fourth"] {
            rules.set_password_keeping_logins("app", hash.into()).expect("a user");
        }
        let [new, new_unconfirmed] = [LoginId::NONE, LoginId::UNCONFIRMED].map(|login| log_in(&rules, login));
        let logins = [kept, new, new_unconfirmed, ended, logged_out, unconfirmed];
        let are_valid = |rules: &Rules| {
            let access = Access { rules: rules.clone().into(), ..Access::default() };
            logins.each_ref().map(|login| access.check_login(login).is_ok())
        };
        assert_eq!(are_valid(&rules), [true, true, true, false, false, false]);

        rules.set_password("app", None).expect("a user");
        rules.set_password_keeping_logins("app", "fifth".into()).expect("a user");
        assert_eq!(are_valid(&rules), [false; 6]);
    }

    #[test]
    fn password_change_invalidates_tokens() {
        let mut rules = Rules::default();
        rules.add_user("app", Some("hash".into()), &[]).expect("the name should be unused");
        let access = Access { rules: rules.into(), ..Access::default() };
        let rights = |name: &str, password| {
            access.rights(&Principal::User { name: name.into(), password, login: LoginId::NONE }).map(|_| ())
        };
        assert_eq!((rights("app", 0), rights("app", password_fingerprint("hash"))), (Ok(()), Ok(())));
        assert!(matches!(rights("app", 7), Err(Denied::Unauthenticated(_))));
        assert!(matches!(rights("other", 7), Err(Denied::Unauthenticated(_))));
        assert!(matches!(rights("other", 0), Err(Denied::Forbidden(_))));
        assert!(matches!(access.rights(&Principal::Plain), Err(Denied::Unauthenticated(_))));
        assert!(matches!(access.rights(&Principal::Node), Ok(None)));
    }
}
