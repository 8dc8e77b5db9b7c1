//! Converts users and roles to and from etcd's format. A conversion may drop permissions, but never adds any.

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;
use mokv_node::{is_argon2, is_bcrypt};
use mokv_proto::etcd::authpb::permission::Type;
use mokv_proto::etcd::authpb::{Permission, UserAddOptions};
use mokv_proto::internal::access_rules::Mode;
use mokv_store::KeyRange;
use mokv_store::access::{Access, BACKUP, ROOT, Rules, role_for_etcd, role_from_etcd};
use prost::Message;

use super::bolt::Bolt;
use super::bolt_writer::NewEntry;

#[derive(Message)]
struct User {
    #[prost(bytes, tag = "1")]
    name: Vec<u8>,
    /// The password hash. Empty if the user has no password.
    #[prost(bytes, tag = "2")]
    password: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
    /// Whether the user has mökv's built-in role `backup`. etcd ignores this field.
    #[prost(bool, tag = "1000")]
    may_back_up: bool,
}

#[derive(Message)]
struct Role {
    #[prost(bytes, tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

/// Returns the access rules, or `None` if the file is damaged. Adds a note for everything that is not as it was in etcd.
pub(super) fn read(bolt: &Bolt<'_>, notes: &mut Vec<String>) -> Option<Rules> {
    let mut rules = Rules::default();
    let roles: Vec<Role> = super::decode_all(bolt, "authRoles")?;
    let mut new_names = BTreeMap::from([(ROOT.to_owned(), ROOT.to_owned())]);
    for Role { name, permissions } in roles.iter().filter(|role| role.name != ROOT.as_bytes()) {
        let old = String::from_utf8_lossy(name).into_owned();
        let name = role_name(&old, &roles, &rules);
        if let Err(error) = rules.add_etcd_role(&name) {
            notes.push(format!("the role {old:?} was left out: {error}"));
            continue;
        }
        if name != old {
            notes.push(format!("the role {old:?} is now named {name:?}, because its name is invalid here"));
        }
        let name = role_from_etcd(&name).to_owned();
        for permission in permissions {
            if permission.key.is_empty() {
                notes.push(format!(
                    "a permission of the role {old:?} was left out: its empty key grants nothing in etcd"
                ));
                continue;
            }
            let keys = match &permission.range_end[..] {
                [] => KeyRange::key(permission.key.clone()),
                [0] => KeyRange::all().starting_at(permission.key.clone()),
                _ => KeyRange::of_bounds(&permission.key, &permission.range_end),
            };
            let kind = Type::try_from(permission.perm_type).ok()?;
            // An empty range grants nothing in etcd either.
            if !keys.is_empty() {
                rules.set_permission(&name, &keys, (kind != Type::Write, kind != Type::Read), true).ok()?;
            }
        }
        new_names.insert(old, name);
    }
    for User { name, mut password, roles, options, may_back_up } in super::decode_all(bolt, "authUsers")? {
        // Drop the password of a `--no-password` user. etcd 3.4 can store one, but never accepts it.
        if options.is_some_and(|options| options.no_password) {
            password.clear();
        }
        let name = String::from_utf8_lossy(&name);
        let hash = String::from_utf8(password.clone()).ok().filter(|hash| is_bcrypt(hash) || is_argon2(hash));
        if hash.is_none() && !password.is_empty() {
            notes.push(format!("the user {name:?} needs a new password, because the old one cannot be checked"));
        }
        let mut roles: Vec<String> = roles.iter().filter_map(|role| new_names.get(role).cloned()).collect();
        roles.extend(may_back_up.then(|| BACKUP.to_owned()));
        if let Err(error) = rules.add_user(&name, hash, &roles) {
            notes.push(format!("the user {name:?} was left out: {error}"));
        }
    }
    if bolt.bucket("auth")?.contains(&(b"authEnabled", &[1])) {
        rules.set_mode(Mode::On);
        notes.push(
            "permissions are on, as in etcd. Without etcd's flags, clients can log in only over TLS, or if a single \
             node has MOKV_PLAIN_CLIENTS=all"
                .into(),
        );
    }
    Some(rules)
}

/// Returns a valid and free name for a role.
fn role_name(old: &str, all: &[Role], rules: &Rules) -> String {
    let mut name = old.replace(|c: char| c.is_control() || c.is_whitespace() || c == ':', "-");
    let is_taken = |name: &str| rules.roles().contains_key(name) || all.iter().any(|role| role.name == name.as_bytes());
    while name != old && is_taken(&name) {
        name.push_str("-etcd");
    }
    name
}

/// Encodes whether authentication is on, for etcd's `auth` bucket.
pub(super) fn write_status(access: &Access) -> Vec<NewEntry> {
    vec![
        ("authEnabled".into(), vec![u8::from(access.rules().mode() == Mode::On)]),
        // Add 1, because etcd rejects every user while the auth revision is 0.
        ("authRevision".into(), (access.version() + 1).to_be_bytes().into()),
    ]
}

/// Encodes the users for etcd's `authUsers` bucket. etcd cannot verify Argon2 hashes, but they are included so that
/// mökv can restore them.
pub(super) fn write_users(rules: &Rules) -> Vec<NewEntry> {
    let users = rules.users().iter().map(|(name, user)| User {
        name: name.clone().into(),
        password: user.password.clone().unwrap_or_default().into(),
        // Omit mökv's built-in role `backup`. In etcd, someone could create an unrelated role with that name.
        roles: user
            .roles
            .iter()
            .filter(|role| *role != BACKUP)
            .map(|role| role_for_etcd(role).to_owned())
            .sorted()
            .collect(),
        options: Some(UserAddOptions { no_password: user.password.is_none() }),
        may_back_up: user.roles.contains(BACKUP),
    });
    users.map(|user| (user.name.clone(), user.encode_to_vec())).collect()
}

/// Encodes the roles for etcd's `authRoles` bucket.
pub(super) fn write_roles(rules: &Rules) -> Vec<NewEntry> {
    let roles = rules.roles().iter().map(|(name, role)| {
        let permissions = role.grants().filter_map(|(keys, read, write)| {
            // etcd ignores a permission with an empty start key, so start at the smallest valid key, a zero byte.
            let keys = keys.starting_at(vec![0]);
            (!keys.is_empty()).then(|| etcd_permission((keys, read, write)))
        });
        Role { name: role_for_etcd(name).into(), permissions: permissions.collect() }
    });
    let root = shows_root(rules).then(|| Role { name: ROOT.into(), permissions: Vec::new() });
    roles.chain(root).map(|role| (role.name.clone(), role.encode_to_vec())).sorted().collect()
}

/// Converts a key range and its read and write flags to an etcd permission.
pub fn etcd_permission((keys, read, write): (KeyRange, bool, bool)) -> Permission {
    let range_end = match (keys.only_key(), keys.end()) {
        (Some(_), _) => Bytes::new(),
        (None, Some(end)) => end.clone(),
        (None, None) => Bytes::from_static(&[0]),
    };
    let kind = match (read, write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        _ => Type::Write,
    };
    Permission { perm_type: kind.into(), key: keys.start().clone(), range_end }
}

/// Returns whether the `root` role is visible to etcd clients.
///
/// The role is built into mökv, but etcd clients expect to create it themselves. It is therefore hidden until it is
/// granted to a user or authentication is enabled.
pub fn shows_root(rules: &Rules) -> bool {
    rules.mode() != Mode::Off || rules.users().values().any(|user| user.roles.contains(ROOT))
}

/// Adds a warning for each access rule that etcd does not support.
pub(super) fn note_losses(rules: &Rules, notes: &mut Vec<String>) {
    let users = || rules.users().iter();
    let with_argon2 = users().filter(|(_, user)| user.password.as_deref().is_some_and(|hash| !is_bcrypt(hash)));
    let with_argon2 = with_argon2.map(|(name, _)| name).join(", ");
    if !with_argon2.is_empty() {
        notes.push(format!(
            "etcd cannot check the Argon2 password hashes of these users: {with_argon2}. Before you move to etcd, set \
             their passwords again on a node that runs with etcd's flags"
        ));
    }
    let with_backup = users().filter(|(_, user)| user.roles.contains(BACKUP)).map(|(name, _)| name).join(", ");
    if !with_backup.is_empty() {
        notes.push(format!("etcd has no built-in role {BACKUP:?}, so in etcd these users lose it: {with_backup}"));
    }
    let root_can_log_in =
        users().any(|(_, user)| user.roles.contains(ROOT) && user.password.as_deref().is_some_and(is_bcrypt));
    match rules.mode() {
        Mode::On if !root_can_log_in => notes.push(
            "permissions stay on, but no user with the root role has a password that etcd can check. To manage etcd, \
             you need such a user, with a new password or a client certificate"
                .into(),
        ),
        Mode::ReportOnly => notes.push("etcd has no report-only mode, so permissions are off in the file".into()),
        Mode::On | Mode::Off => {}
    }
    if rules.has_prefixes() {
        notes.push(
            "the limits of prefixes and their kept versions are left out: `mokv snapshot save` keeps them".into(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BCRYPT, rules_in};
    use super::*;

    #[test]
    fn a_permission_with_an_empty_key_grants_nothing() {
        let permission = Permission { range_end: vec![0].into(), ..Permission::default() };
        let role = Role { name: "r".into(), permissions: vec![permission] };
        assert_eq!(rules_in("authRoles", &role).roles()["r"].permissions(), []);
    }

    #[test]
    fn a_role_named_backup_stays_an_ordinary_role_of_that_name() {
        let role = Role { name: BACKUP.into(), permissions: Vec::new() };
        let mut rules = rules_in("authRoles", &role);
        rules.add_user("job", None, &[role_from_etcd(BACKUP).into()]).expect("the role exists");
        assert_eq!(write_roles(&rules), [(BACKUP.into(), role.encode_to_vec())]);
        let job = User::decode(&write_users(&rules)[0].1[..]).expect("a user");
        assert_eq!((job.roles, job.may_back_up), (vec![BACKUP.to_owned()], false));
    }

    #[test]
    fn a_password_that_etcd_never_accepts_is_dropped() {
        let options = Some(UserAddOptions { no_password: true });
        let user = User { name: "u".into(), password: BCRYPT.into(), options, ..User::default() };
        assert_eq!(rules_in("authUsers", &user).users()["u"].password, None);
    }
}
