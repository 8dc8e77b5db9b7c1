//! Converts etcd's users and roles.

use std::collections::BTreeMap;

use mokv_proto::etcd::authpb::Permission;
use mokv_proto::etcd::authpb::permission::Type;
use mokv_proto::internal::access_rules::Mode;
use prost::Message;

use super::bolt::Bolt;
use crate::node::is_bcrypt;
use crate::store::KeyRange;
use crate::store::access::{BACKUP, ROOT, Rules};

#[derive(Message)]
struct User {
    #[prost(bytes, tag = "1")]
    name: Vec<u8>,
    /// A bcrypt hash, or nothing if the user has no password.
    #[prost(bytes, tag = "2")]
    password: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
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
        if let Err(error) = rules.add_role(&name) {
            notes.push(format!("the role {old:?} was left out: {error}"));
            continue;
        }
        if name != old {
            notes.push(format!("the role {old:?} is now named {name:?}, because its name is reserved or invalid here"));
        }
        for permission in permissions {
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
    for User { name, password, roles } in super::decode_all(bolt, "authUsers")? {
        let name = String::from_utf8_lossy(&name);
        let hash = String::from_utf8(password.clone()).ok().filter(|hash| is_bcrypt(hash));
        if hash.is_none() && !password.is_empty() {
            notes.push(format!("the user {name:?} needs a new password, because the old one cannot be checked"));
        }
        let roles: Vec<String> = roles.iter().filter_map(|role| new_names.get(role).cloned()).collect();
        if let Err(error) = rules.add_user(&name, hash, &roles) {
            notes.push(format!("the user {name:?} was left out: {error}"));
        }
    }
    if bolt.bucket("auth")?.contains(&(b"authEnabled", &[1])) {
        rules.set_mode(Mode::On);
        notes.push(
            "permissions are on, as in etcd. Clients can log in only over TLS, or if a single node has \
             MOKV_PLAIN_CLIENTS=all"
                .into(),
        );
    }
    Some(rules)
}

/// Returns a free name for a role. `backup` is renamed, because mökv's role of that name may read all data.
fn role_name(old: &str, all: &[Role], rules: &Rules) -> String {
    let mut name = old.replace(|c: char| c.is_control() || c.is_whitespace() || c == ':', "-");
    let is_taken = |name: &str| rules.roles().contains_key(name) || all.iter().any(|role| role.name == name.as_bytes());
    while name == BACKUP || (name != old && is_taken(&name)) {
        name.push_str("-etcd");
    }
    name
}
