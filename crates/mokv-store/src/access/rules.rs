//! Users, roles and permissions, and the operations that modify them. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use bytes::Bytes;
use mokv_proto::internal::access_rules::{Mode, Restore};
use mokv_proto::internal::{AccessPermission, AccessRole, AccessRules, AccessUser, BackupRecord, PrefixRule};
use prost::Message;

use super::key_set::KeySet;
use super::logouts::{LoginId, Logouts};
use super::needs::{Needs, ROOT};
use super::password_fingerprint;
use super::role::Role;
use crate::KeyRange;

/// Name of the built-in role that may save snapshots. A snapshot exposes all data in the store.
pub const BACKUP: &str = "backup";

/// Stored name of the role that etcd's clients call `backup`. In etcd that is an ordinary name, so the role must differ
/// from the built-in one. No other role can have this name, because it contains a colon.
const ETCD_BACKUP: &str = "etcd:backup";

/// Maximum length of a user or role name, in characters. The limit keeps tokens and error messages short.
const NAME_CHARS_MAX: usize = 128;

/// Maximum encoded size of the access rules, in bytes. Every change writes the complete rule set to the log. Logouts
/// have their own limit, so that full rules do not prevent a logout, nor logouts a change of the rules.
const BYTES_MAX: usize = 1 << 20;

/// Maximum number of prefix rules. A range delete checks all that lie in its range.
const PREFIXES_MAX: usize = 1000;

/// Maximum number of versions that a prefix can keep of each key. It bounds the work of dropping a key's versions.
const KEEP_VERSIONS_MAX: u32 = 100;

/// Maximum length of a prefix in a rule, in bytes.
const PREFIX_BYTES_MAX: usize = 512;

/// Error returned when a change to the access rules is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RulesError {
    /// The user, role or prefix rule does not exist.
    #[error("{kind} {name:?} does not exist")]
    Missing {
        /// What is missing, such as `"user"`.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// A user or role with this name already exists.
    #[error("{kind} {name:?} already exists")]
    Exists {
        /// Either `"user"` or `"role"`.
        kind: &'static str,
        /// Name of the existing user or role.
        name: String,
    },
    /// The requested change is invalid. Contains the reason.
    #[error("{0}")]
    Invalid(String),
    /// The change is well-formed, but the current rules do not allow it. Contains the reason.
    #[error("{0}")]
    Refused(String),
}

/// A user's effective permissions, combined from all of their roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rights {
    /// Whether the user has the root role, which grants all permissions.
    pub is_root: bool,
    /// Whether the user has any role at all.
    pub has_role: bool,
    /// Whether the user may save snapshots.
    pub may_back_up: bool,
    /// The keys that the user may read.
    pub read: KeySet,
    /// The keys that the user may write.
    pub write: KeySet,
}

/// A user account with its roles and credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// Names of the roles granted to the user.
    pub roles: BTreeSet<String>,
    /// The password hash, or `None` if the user has no password.
    pub password: Option<String>,
    rights: CachedRights,
    /// The fingerprint of an earlier password, whose logins go on. New logins then carry it too.
    kept_fingerprint: Option<u64>,
}

/// A user's rights, which are derived from the roles on first use. Many users may share a large role, and deriving the
/// rights of all would make every change of the rules slow.
#[derive(Debug, Clone, Default)]
struct CachedRights(OnceLock<Rights>);

impl PartialEq for CachedRights {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CachedRights {}

impl User {
    /// Returns the password fingerprint that `login` must carry to be valid, or `None` if the user has no password.
    pub fn fingerprint(&self, login: LoginId) -> Option<u64> {
        let current = password_fingerprint(self.password.as_deref()?);
        Some(self.kept_fingerprint.filter(|_| login != LoginId::UNCONFIRMED).unwrap_or(current))
    }
}

/// The cluster's access control configuration: all users and roles, and the enforcement mode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    mode: Mode,
    /// `true` if the enforcement mode was set explicitly, `false` if it is still the default.
    is_mode_chosen: bool,
    restore: Restore,
    backup: Option<BackupRecord>,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    prefixes: BTreeMap<Bytes, PrefixRule>,
    logouts: Logouts,
}

impl Rights {
    /// Returns `true` if the user may read `key`.
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.is_root || self.read.contains(key)
    }

    /// Describes the first permission in `needs` that the user lacks, or returns `None` if the user has them all.
    ///
    /// The text completes the error message "user X may not ...". Leases and sessions are not checked here.
    pub fn missing(&self, needs: &Needs) -> Option<String> {
        if self.is_root {
            return None;
        }
        match needs.role {
            None => {}
            Some(BACKUP) if self.may_back_up => {}
            Some(role) => return Some(format!("perform this operation: it requires the role {role:?}")),
        }
        let missing = |held: &KeySet, ranges: &[KeyRange], verb: &str| {
            let (range, missing) =
                ranges.iter().find_map(|range| held.first_missing(range).map(|missing| (range, missing)))?;
            Some(match missing == *range {
                true => format!("{verb} {}", range.in_words()),
                false => format!("{verb} {}: it lacks {}", range.in_words(), missing.in_words()),
            })
        };
        let named = missing(&self.write, &needs.write, "write").or_else(|| missing(&self.read, &needs.read, "read"));
        named.or_else(|| needs.any_role.filter(|_| !self.has_role).map(|action| format!("{action}: it has no role")))
    }
}

impl Rules {
    /// Returns rules that deny access to everyone except cluster nodes.
    pub(super) fn closed() -> Self {
        Self { mode: Mode::On, ..Self::default() }
    }

    /// Decodes rules that were encoded with [`Rules::encode`].
    pub(super) fn decode(rules: &Bytes) -> Result<Self, prost::DecodeError> {
        let decoded = AccessRules::decode(rules.clone())?;
        let (mode, is_mode_chosen, restore) = (decoded.mode(), decoded.mode_is_chosen, decoded.restore());
        let roles = decoded.roles.into_iter().map(|AccessRole { name, permissions }| {
            let mut role = Role::default();
            for permission in permissions {
                let range = KeyRange::of_bounds(&permission.start, &permission.end);
                role.grant(&range, permission.read, permission.write);
            }
            (name, role)
        });
        let users = decoded.users.into_iter().map(|AccessUser { name, roles, password, kept_fingerprint }| {
            let password = (!password.is_empty()).then_some(password);
            let kept_fingerprint = (kept_fingerprint != 0).then_some(kept_fingerprint);
            (
                name,
                User {
                    roles: roles.into_iter().collect(),
                    password,
                    rights: CachedRights::default(),
                    kept_fingerprint,
                },
            )
        });
        Ok(Self {
            mode,
            is_mode_chosen,
            restore,
            backup: decoded.backup,
            users: users.collect(),
            roles: roles.collect(),
            prefixes: decoded.prefixes.into_iter().map(|rule| (rule.prefix.clone(), rule)).collect(),
            logouts: Logouts::decode(decoded.logouts),
        })
    }

    /// Encodes the rules for storage in the Raft log.
    ///
    /// # Errors
    ///
    /// Returns [`RulesError::Invalid`] if the encoded rules exceed the size limit.
    pub fn encode(&self) -> Result<Bytes, RulesError> {
        let roles = self.roles.iter().map(|(name, role)| AccessRole {
            name: name.clone(),
            permissions: role.grants().map(permission_to_proto).collect(),
        });
        let users = self.users.iter().map(|(name, user)| AccessUser {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            password: user.password.clone().unwrap_or_default(),
            kept_fingerprint: user.kept_fingerprint.unwrap_or_default(),
        });
        let rules = AccessRules {
            mode: self.mode.into(),
            users: users.collect(),
            roles: roles.collect(),
            mode_is_chosen: self.is_mode_chosen,
            restore: self.restore.into(),
            backup: self.backup.clone(),
            prefixes: self.prefixes.values().cloned().collect(),
            logouts: Vec::new(),
        };
        match rules.encoded_len() {
            ..=BYTES_MAX => Ok(AccessRules { logouts: self.logouts.encode(), ..rules }.encode_to_vec().into()),
            bytes => Err(RulesError::Invalid(format!(
                "users and roles would need {bytes} bytes, but the limit is {BYTES_MAX}: share roles between users, or delete unused users and roles"
            ))),
        }
    }

    /// Returns the permission enforcement mode.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Sets the permission enforcement mode and marks it as explicitly chosen.
    pub fn set_mode(&mut self, mode: Mode) {
        (self.mode, self.is_mode_chosen) = (mode, true);
    }

    /// Returns whether permissions are off only because the mode was never set.
    pub fn is_off_by_default(&self) -> bool {
        self.mode == Mode::Off && !self.is_mode_chosen
    }

    /// Returns the progress of restoring this cluster from a backup.
    pub fn restore(&self) -> Restore {
        self.restore
    }

    /// Records the progress of restoring this cluster from a backup.
    pub fn set_restore(&mut self, restore: Restore) {
        self.restore = restore;
    }

    /// Returns what the cluster remembers about its continuous backup, or `None` if it has never written one.
    pub fn backup(&self) -> Option<&BackupRecord> {
        self.backup.as_ref()
    }

    /// Replaces what the cluster remembers about its continuous backup.
    pub fn set_backup(&mut self, record: BackupRecord) {
        self.backup = Some(record);
    }

    /// Changes the rule of a prefix. `None` keeps a setting as it is, and 0 removes it.
    ///
    /// # Errors
    ///
    /// Fails if the prefix is too long, if its rule would be empty, or if there are too many rules or versions.
    pub fn set_prefix(
        &mut self,
        prefix: &Bytes,
        max_keys: Option<u64>,
        max_bytes: Option<u64>,
        keep_versions: Option<u32>,
    ) -> Result<(), RulesError> {
        let old = self.prefixes.get(prefix).cloned().unwrap_or_default();
        let (max_keys, max_bytes) = (max_keys.unwrap_or(old.max_keys), max_bytes.unwrap_or(old.max_bytes));
        let keep_versions = keep_versions.unwrap_or(old.keep_versions);
        let problem = if prefix.is_empty() || prefix.len() > PREFIX_BYTES_MAX {
            format!("a prefix must have 1 to {PREFIX_BYTES_MAX} bytes")
        } else if keep_versions > KEEP_VERSIONS_MAX {
            format!("a prefix can keep at most {KEEP_VERSIONS_MAX} versions of each key")
        } else if max_keys == 0 && max_bytes == 0 && keep_versions == 0 {
            "the prefix would have no limit and keep no versions: remove its rule with `mokv prefix remove`".into()
        } else if self.prefixes.len() >= PREFIXES_MAX && !self.prefixes.contains_key(prefix) {
            format!("at most {PREFIXES_MAX} prefixes can have a rule: remove one first")
        } else {
            let rule = PrefixRule { prefix: prefix.clone(), max_keys, max_bytes, keep_versions };
            self.prefixes.insert(prefix.clone(), rule);
            return Ok(());
        };
        Err(RulesError::Invalid(problem))
    }

    /// Returns whether any prefix has a rule.
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }

    /// Removes the rule of a prefix.
    ///
    /// # Errors
    ///
    /// Fails if the prefix has no rule.
    pub fn remove_prefix(&mut self, prefix: &[u8]) -> Result<(), RulesError> {
        let name = String::from_utf8_lossy(prefix);
        self.prefixes.remove(prefix).map(drop).ok_or_else(|| missing("a rule for the prefix", &name))
    }

    /// Returns all users, keyed by name.
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// Returns all custom roles, keyed by name. Built-in roles are not included.
    pub fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// Looks up a user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns the effective permissions of the user `name`, if it exists.
    pub fn rights(&self, name: &str) -> Option<&Rights> {
        let user = self.users.get(name)?;
        Some(user.rights.0.get_or_init(|| {
            let mut rights = Rights {
                is_root: user.roles.contains(ROOT),
                has_role: !user.roles.is_empty(),
                may_back_up: user.roles.contains(BACKUP),
                ..Rights::default()
            };
            for role in user.roles.iter().filter_map(|role| self.roles.get(role)) {
                role.read.ranges().iter().for_each(|range| rights.read.add(range.clone()));
                role.write.ranges().iter().for_each(|range| rights.write.add(range.clone()));
            }
            rights
        }))
    }

    /// Adds a user with the given password hash and roles.
    ///
    /// # Errors
    ///
    /// Returns [`RulesError`] if the name is invalid or already taken, or if one of the roles does not exist.
    pub fn add_user(&mut self, name: &str, password: Option<String>, roles: &[String]) -> Result<(), RulesError> {
        check_name("user", name)?;
        if self.users.contains_key(name) {
            return Err(RulesError::Exists { kind: "user", name: name.into() });
        }
        roles.iter().try_for_each(|role| self.check_role(role))?;
        let roles = roles.iter().cloned().collect();
        self.users.insert(name.into(), User { roles, password, ..User::default() });
        Ok(())
    }

    /// Removes a user.
    ///
    /// # Errors
    ///
    /// Fails if the user does not exist.
    pub fn delete_user(&mut self, name: &str) -> Result<(), RulesError> {
        self.users.remove(name).ok_or_else(|| missing("user", name))?;
        self.logouts.remove_user(name);
        Ok(())
    }

    /// Ends one login of a user.
    pub fn log_out(&mut self, name: &str, login: LoginId) {
        if self.users.contains_key(name) {
            self.logouts.insert(name, login);
        }
    }

    pub(super) fn has_logged_out(&self, name: &str, login: LoginId) -> bool {
        self.logouts.contains(name, login)
    }

    /// Returns a copy of the rules for a new token key, under which no earlier login is valid.
    pub fn without_logouts(&self) -> Self {
        Self { logouts: Logouts::default(), ..self.clone() }
    }

    /// Sets a user's password hash, and ends the user's logins. Passing `None` removes the password.
    ///
    /// # Errors
    ///
    /// Fails if the user does not exist.
    pub fn set_password(&mut self, name: &str, password: Option<String>) -> Result<(), RulesError> {
        let user = self.users.get_mut(name).ok_or_else(|| missing("user", name))?;
        (user.password, user.kept_fingerprint) = (password, None);
        Ok(())
    }

    /// Sets a user's password hash, and lets the user's logins go on.
    ///
    /// # Errors
    ///
    /// Fails if the user does not exist.
    pub fn set_password_keeping_logins(&mut self, name: &str, password: String) -> Result<(), RulesError> {
        let user = self.users.get_mut(name).ok_or_else(|| missing("user", name))?;
        user.kept_fingerprint = user.fingerprint(LoginId::NONE);
        user.password = Some(password);
        Ok(())
    }

    /// Grants `role` to a user if `has_it` is `true`, and revokes the role otherwise.
    ///
    /// # Errors
    ///
    /// Fails if the user or the role does not exist, or when revoking a role that the user does not have.
    pub fn set_role(&mut self, name: &str, role: &str, has_it: bool) -> Result<(), RulesError> {
        self.check_role(role)?;
        let roles = &mut self.users.get_mut(name).ok_or_else(|| missing("user", name))?.roles;
        match has_it {
            true => drop(roles.insert(role.into())),
            false if !roles.remove(role) => {
                return Err(RulesError::Invalid(format!("user {name:?} does not have the role {role:?}")));
            }
            false => {}
        }
        self.forget_rights();
        Ok(())
    }

    /// Adds a role with no permissions.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or already taken.
    pub fn add_role(&mut self, name: &str) -> Result<(), RulesError> {
        check_name("role", name)?;
        self.insert_role(name)
    }

    /// Like [`Rules::add_role`], for a name that an etcd client has chosen. See [`role_from_etcd`].
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid or already taken.
    pub fn add_etcd_role(&mut self, name: &str) -> Result<(), RulesError> {
        check_name("role", name)?;
        self.insert_role(role_from_etcd(name))
    }

    fn insert_role(&mut self, name: &str) -> Result<(), RulesError> {
        check_not_built_in(name)?;
        if self.roles.contains_key(name) {
            return Err(RulesError::Exists { kind: "role", name: name.into() });
        }
        self.roles.insert(name.into(), Role::default());
        Ok(())
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    ///
    /// Fails if the role does not exist or is built in.
    pub fn delete_role(&mut self, name: &str) -> Result<(), RulesError> {
        self.custom_role(name)?;
        self.roles.remove(name);
        for user in self.users.values_mut() {
            user.roles.remove(name);
        }
        self.forget_rights();
        Ok(())
    }

    /// Grants or revokes a role's read and write permissions on a key range.
    ///
    /// # Errors
    ///
    /// Fails if the role does not exist, the range is empty, or neither `read` nor `write` is set.
    pub fn set_permission(
        &mut self,
        role: &str,
        range: &KeyRange,
        (read, write): (bool, bool),
        is_granted: bool,
    ) -> Result<(), RulesError> {
        if range.is_empty() || !(read || write) {
            return Err(RulesError::Invalid(
                "a permission must specify read or write access and a non-empty key range".into(),
            ));
        }
        let held = self.custom_role(role)?;
        match is_granted {
            true => held.grant(range, read, write),
            false => held.revoke(range, read, write),
        }
        self.forget_rights();
        Ok(())
    }

    /// Removes a role's grant for exactly `range`, as etcd does. Overlapping grants stay. Returns whether the grant
    /// existed.
    ///
    /// # Errors
    ///
    /// Fails if the role does not exist.
    pub fn remove_grant(&mut self, role: &str, range: &KeyRange) -> Result<bool, RulesError> {
        let held = self.custom_role(role)?;
        let (removed, kept): (Vec<_>, Vec<_>) = held.grants().partition(|(keys, ..)| keys == range);
        *held = kept.into_iter().collect();
        self.forget_rights();
        Ok(!removed.is_empty())
    }

    fn custom_role(&mut self, name: &str) -> Result<&mut Role, RulesError> {
        check_not_built_in(name)?;
        self.roles.get_mut(name).ok_or_else(|| missing("role", name))
    }

    fn check_role(&self, name: &str) -> Result<(), RulesError> {
        match [ROOT, BACKUP].contains(&name) || self.roles.contains_key(name) {
            true => Ok(()),
            false => Err(missing("role", name)),
        }
    }

    fn forget_rights(&mut self) {
        self.users.values_mut().for_each(|user| user.rights = CachedRights::default());
    }
}

/// Returns the stored name of the role that etcd's clients call `name`.
pub fn role_from_etcd(name: &str) -> &str {
    if name == BACKUP { ETCD_BACKUP } else { name }
}

/// Returns the name under which etcd's clients see the stored role `name`.
pub fn role_for_etcd(name: &str) -> &str {
    if name == ETCD_BACKUP { BACKUP } else { name }
}

fn check_not_built_in(role: &str) -> Result<(), RulesError> {
    if [ROOT, BACKUP].contains(&role) {
        return Err(RulesError::Refused(format!(
            "role {role:?} is built in, gives access to all data, and cannot be changed: use a role with another name"
        )));
    }
    Ok(())
}

fn permission_to_proto((range, read, write): (KeyRange, bool, bool)) -> AccessPermission {
    let (start, end) = range.to_bounds();
    AccessPermission { start, end, read, write }
}

fn missing(kind: &'static str, name: &str) -> RulesError {
    RulesError::Missing { kind, name: name.into() }
}

fn check_name(kind: &str, name: &str) -> Result<(), RulesError> {
    let is_odd = |c: char| c.is_control() || c.is_whitespace() || c == ':';
    if name.is_empty() || name.chars().count() > NAME_CHARS_MAX || name.contains(is_odd) {
        return Err(RulesError::Invalid(format!(
            "invalid {kind} name {name:?}: use 1 to {NAME_CHARS_MAX} characters, with no whitespace, control characters or colons"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{self, Command, Op};

    /// Returns rules with two users. `app` may read `a/` and `b/`, and write `a/`. `boss` has the root role.
    fn rules() -> Rules {
        let mut rules = Rules::default();
        rules.add_role("a").expect("the name should be unused");
        rules.set_permission("a", &KeyRange::prefix("a/"), (true, true), true).expect("a role");
        rules.set_permission("a", &KeyRange::prefix("b/"), (true, false), true).expect("a role");
        rules.add_user("app", Some("hash".into()), &["a".into()]).expect("the name should be unused");
        rules.add_user("boss", None, &[ROOT.into()]).expect("the name should be unused");
        rules
    }

    fn missing(rules: &Rules, command: &Command) -> Option<String> {
        rules.rights("app").expect("the user should exist").missing(&Needs::of_command(command))
    }

    #[test]
    fn rules_round_trip() {
        let mut rules = rules();
        rules.set_mode(Mode::On);
        rules.log_out("app", LoginId(1 << 40));
        rules.set_password_keeping_logins("app", "next".into()).expect("a user");
        assert_ne!(rules, rules.without_logouts());
        assert_eq!(Rules::decode(&rules.encode().expect("small")), Ok(rules));
    }

    #[test]
    fn denied_write_reports_missing_permission() {
        use mokv_proto::internal::{Delete, DeleteRange, Increment, Set, Txn, TxnOp, txn_op};
        let rules = rules();
        let with = |op| command::of(op);
        let set = |key: &'static str, return_previous| Set { key: key.into(), return_previous, ..Set::default() };
        let range = |start: &'static str, end: &'static str| DeleteRange {
            start: start.into(),
            end: end.into(),
            ..Default::default()
        };
        let otherwise = |op| Txn { otherwise: vec![TxnOp { op: Some(op) }], ..Txn::default() };
        let nested = otherwise(txn_op::Op::Txn(otherwise(txn_op::Op::Set(set("b/1", false)))));
        for (op, expected) in [
            (Op::Set(set("a/1", true)), None),
            (Op::Set(set("b/1", false)), Some("write the key \"b/1\"")),
            (Op::Delete(Delete { key: "a/1".into(), return_previous: true, ..Delete::default() }), None),
            (Op::Increment(Increment { key: "c".into(), ..Increment::default() }), Some("write the key \"c\"")),
            (Op::DeleteRange(range("a/", "a0")), None),
            (
                Op::DeleteRange(range("a/1", "a1")),
                Some("write the keys from \"a/1\" to before \"a1\": it lacks the keys that begin with \"a0\""),
            ),
            (Op::Txn(nested), Some("write the key \"b/1\"")),
            (Op::Txn(otherwise(txn_op::Op::Set(set("a/1", false)))), None),
            (command::expire_keys().op.expect("an op"), Some("perform this operation: it requires the role \"root\"")),
        ] {
            assert_eq!(missing(&rules, &with(op.clone())).as_deref(), expected, "{op:?}");
        }
        let boss = rules.rights("boss").expect("the user should exist");
        assert_eq!(boss.missing(&Needs::of_command(&command::expire_keys())), None);
        assert!(boss.missing(&Needs::read(KeyRange::all())).is_none());
    }

    #[test]
    fn revoked_permissions_no_longer_apply() {
        let mut rules = rules();
        let write = command::set("a/1", "v");
        rules.set_permission("a", &KeyRange::key("a/1"), (false, true), false).expect("a role");
        assert!(missing(&rules, &write).is_some() && missing(&rules, &command::set("a/2", "v")).is_none());
        let parts: Vec<_> = rules.roles()["a"].permissions().iter().map(|part| (part.1, part.2)).collect();
        assert_eq!(parts, [(true, true), (true, false), (true, true), (true, false)]);
        rules.delete_role("a").expect("the user or role should exist");
        assert!(
            rules.user("app").expect("the user or role should exist").roles.is_empty()
                && missing(&rules, &write).is_some()
        );
    }

    #[test]
    fn overlapping_grants_are_stored_and_removed_separately() {
        let mut rules = rules();
        rules.set_permission("a", &KeyRange::key("a/1"), (true, true), true).expect("a role");
        let mut rules = Rules::decode(&rules.encode().expect("small")).expect("valid rules");
        assert_eq!(rules.remove_grant("a", &KeyRange::key("a/2")), Ok(false));
        assert_eq!(rules.remove_grant("a", &KeyRange::prefix("a/")), Ok(true));
        let may_write = ["a/1", "a/2"].map(|key| missing(&rules, &command::set(key, "v")).is_none());
        assert_eq!(may_write, [true, false]);
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let mut rules = rules();
        let before = rules.clone();
        for refused in [
            rules.add_user("app", None, &[]),
            rules.add_user("a b", None, &[]),
            rules.add_user("new", None, &["none".into()]),
            rules.delete_user("none"),
            rules.set_password("none", None),
            rules.set_role("app", ROOT, false),
            rules.set_role("app", "none", true),
            rules.add_role(ROOT),
            rules.add_role(BACKUP),
            rules.add_role(ETCD_BACKUP),
            rules.add_etcd_role(ETCD_BACKUP),
            rules.add_role(""),
            rules.delete_role(BACKUP),
            rules.set_permission("a", &KeyRange::all(), (false, false), true),
            rules.set_permission("none", &KeyRange::all(), (true, true), true),
        ] {
            refused.expect_err("refused");
        }
        assert_eq!(rules, before);
    }
}
