//! The `mokv.auth.v1.Auth` service, which manages users, roles and permissions.
//!
//! This module only converts requests and responses. The node stores the access rules and applies changes to them.

use mokv_proto::auth::auth_server::Auth;
use mokv_proto::auth::change_request::Change;
use mokv_proto::auth::{
    self as proto, AddUser, ChangeRequest, ChangeResponse, GetRulesRequest, GetRulesResponse, LogInRequest,
    LogInResponse, Permission, RolePermission, SetPassword, UserRole, WhoAmIRequest, WhoAmIResponse,
};
use mokv_proto::internal::access_rules::Mode;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::call::audit::Client;
use super::call::caller::{Link, PASSWORD_NEEDS_TLS, asker_of};
use super::call::{deadline, status};
use super::kv::convert;
use crate::node::Node;
use crate::store::KeyRange;
use crate::store::access::{Asker, Role, Rules, RulesError};
use crate::types::error::RequestError;
use crate::types::units::millis;

/// Maximum length in bytes of the user name in a login request.
pub(super) const NAME_BYTES_MAX: usize = 512;

/// Maximum password length in bytes. Limits the CPU time that the node spends hashing a password.
pub(super) const PASSWORD_BYTES_MAX: usize = 1024;

/// Implementation of the `Auth` gRPC service.
pub(super) struct AuthService {
    node: Node,
}

impl AuthService {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
    }

    fn deadline(&self, metadata: &MetadataMap) -> Instant {
        deadline::of_call(metadata, self.node.limits().request_timeout)
    }

    /// Hashes a new password for storage. Returns `None` if the password is empty.
    async fn hash(&self, password: &str, deadline: Instant) -> Result<Option<String>, Status> {
        convert::check_size("password", password.len(), PASSWORD_BYTES_MAX)?;
        match password.is_empty() {
            true => Ok(None),
            false => self.node.hash_password(password.to_owned(), deadline).await.map(Some).map_err(failed),
        }
    }

    async fn edit(
        &self,
        asker: &Asker,
        deadline: Instant,
        edit: impl Fn(&mut Rules) -> Result<(), RulesError>,
    ) -> Result<(), Status> {
        self.node.change_rules(asker, edit, deadline).await.map_err(failed)
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn log_in(&self, request: Request<LogInRequest>) -> Result<Response<LogInResponse>, Status> {
        if matches!(Link::of(&self.node, request.extensions()), Link::Unprotected) {
            return Err(failed(RequestError::Refused(PASSWORD_NEEDS_TLS.into())));
        }
        convert::check_size("user", request.get_ref().user.len(), NAME_BYTES_MAX)?;
        let deadline = self.deadline(request.metadata());
        let client = Client::of_login(&request.get_ref().user, request.extensions().get());
        let LogInRequest { user, password } = request.into_inner();
        convert::check_size("password", password.len(), PASSWORD_BYTES_MAX)?;
        let logged_in = self.node.log_in(&user, password, client.ip(), deadline).await.map_err(failed);
        let (token, ttl) = logged_in.inspect_err(|status| client.note_refusal("log in", status))?;
        client.note("log in", "ok", "");
        Ok(Response::new(LogInResponse { token, ttl_ms: millis(ttl) }))
    }

    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Result<Response<WhoAmIResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let asker = asker_of(request.extensions());
        let access = self.node.newest_access(deadline).await.map_err(failed)?;
        let user = asker.user().and_then(|name| access.rules().user(name));
        let mut answer = WhoAmIResponse {
            mode: mode_to_proto(access.rules().mode()).into(),
            user: asker.user().map(|name| name.to_string()).unwrap_or_default(),
            is_node: asker == Asker::Node,
            ..WhoAmIResponse::default()
        };
        if let Some(user) = user {
            answer.roles = user.roles.iter().cloned().collect();
            let role = Role { read: user.rights.read.clone(), write: user.rights.write.clone() };
            answer.permissions = permissions_to_proto(&role);
        }
        Ok(Response::new(answer))
    }

    async fn get_rules(&self, request: Request<GetRulesRequest>) -> Result<Response<GetRulesResponse>, Status> {
        let access = self.node.newest_access(self.deadline(request.metadata())).await.map_err(failed)?;
        let users = access.rules().users().iter().map(|(name, user)| proto::User {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            has_password: user.password.is_some(),
        });
        let roles = access.rules().roles().iter();
        let roles =
            roles.map(|(name, role)| proto::Role { name: name.clone(), permissions: permissions_to_proto(role) });
        let mode = mode_to_proto(access.rules().mode()).into();
        Ok(Response::new(GetRulesResponse { mode, users: users.collect(), roles: roles.collect() }))
    }

    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeResponse>, Status> {
        let deadline = self.deadline(request.metadata());
        let asker = asker_of(request.extensions());
        let client = Client::new(asker.clone(), request.extensions().get());
        let change = request.into_inner().change;
        let change =
            change.ok_or_else(|| status::invalid("change", "missing, or not supported by this server version"))?;
        let detail = in_words(&change);
        let changed = self.apply(asker, change, deadline).await;
        client.note_change("change access", changed.as_ref().err(), detail);
        changed.map(|()| Response::new(ChangeResponse {}))
    }
}

impl AuthService {
    async fn apply(&self, asker: Asker, change: Change, deadline: Instant) -> Result<(), Status> {
        match change {
            Change::SetMode(mode) => {
                let mode = mode_from_proto(mode)?;
                self.edit(&asker, deadline, |rules| {
                    rules.set_mode(mode);
                    Ok(())
                })
                .await?;
            }
            Change::AddUser(AddUser { name, password, roles }) => {
                let hash = self.hash(&password, deadline).await?;
                self.edit(&asker, deadline, |rules| rules.add_user(&name, hash.clone(), &roles)).await?;
            }
            Change::DeleteUser(name) => self.edit(&asker, deadline, |rules| rules.delete_user(&name)).await?,
            Change::SetPassword(SetPassword { user, password }) => {
                let hash = self.hash(&password, deadline).await?;
                self.edit(&asker, deadline, |rules| rules.set_password(&user, hash.clone())).await?;
            }
            Change::GrantRole(UserRole { user, role }) => {
                self.edit(&asker, deadline, |rules| rules.set_role(&user, &role, true)).await?;
            }
            Change::RevokeRole(UserRole { user, role }) => {
                self.edit(&asker, deadline, |rules| rules.set_role(&user, &role, false)).await?;
            }
            Change::AddRole(name) => self.edit(&asker, deadline, |rules| rules.add_role(&name)).await?,
            Change::DeleteRole(name) => self.edit(&asker, deadline, |rules| rules.delete_role(&name)).await?,
            Change::GrantPermission(change) => self.set_permission(&asker, deadline, &change, true).await?,
            Change::RevokePermission(change) => self.set_permission(&asker, deadline, &change, false).await?,
        }
        Ok(())
    }

    async fn set_permission(
        &self,
        asker: &Asker,
        deadline: Instant,
        RolePermission { role, permission }: &RolePermission,
        is_granted: bool,
    ) -> Result<(), Status> {
        let permission = permission.as_ref().ok_or_else(|| status::invalid("permission", "this field is required"))?;
        let (range, what) =
            (KeyRange::of_bounds(&permission.start, &permission.end), (permission.read, permission.write));
        self.edit(asker, deadline, |rules| rules.set_permission(role, &range, what, is_granted)).await
    }
}

/// Describes a change to the access rules for the audit log. Passwords are omitted.
pub(super) fn in_words(change: &Change) -> String {
    let permission = |change: &RolePermission| {
        let Permission { start, end, read, write } = change.permission.clone().unwrap_or_default();
        let keys = KeyRange::of_bounds(&start, &end).in_words();
        format!("role {}, read {read}, write {write}, {keys}", change.role)
    };
    match change {
        Change::SetMode(mode) => format!("permissions: {:?}", proto::Mode::try_from(*mode).unwrap_or_default()),
        Change::AddUser(AddUser { name, roles, .. }) => format!("add user {name}, roles {}", roles.join(" ")),
        Change::DeleteUser(name) => format!("delete user {name}"),
        Change::SetPassword(SetPassword { user, .. }) => format!("set the password of user {user}"),
        Change::GrantRole(UserRole { user, role }) => format!("grant user {user} role {role}"),
        Change::RevokeRole(UserRole { user, role }) => format!("revoke role {role} from user {user}"),
        Change::AddRole(name) => format!("add role {name}"),
        Change::DeleteRole(name) => format!("delete role {name}"),
        Change::GrantPermission(change) => format!("grant {}", permission(change)),
        Change::RevokePermission(change) => format!("revoke {}", permission(change)),
    }
}

fn failed(error: RequestError) -> Status {
    status::from_error(&error)
}

fn permissions_to_proto(role: &Role) -> Vec<Permission> {
    let permissions = role.permissions().into_iter();
    permissions
        .map(|(range, read, write)| {
            let (start, end) = range.to_bounds();
            Permission { start, end, read, write }
        })
        .collect()
}

fn mode_to_proto(mode: Mode) -> proto::Mode {
    match mode {
        Mode::Off => proto::Mode::Off,
        Mode::ReportOnly => proto::Mode::ReportOnly,
        Mode::On => proto::Mode::On,
    }
}

fn mode_from_proto(mode: i32) -> Result<Mode, Status> {
    match proto::Mode::try_from(mode) {
        Ok(proto::Mode::Off) => Ok(Mode::Off),
        Ok(proto::Mode::ReportOnly) => Ok(Mode::ReportOnly),
        Ok(proto::Mode::On) => Ok(Mode::On),
        Err(_) => Err(status::invalid("set_mode", format!("unknown permission mode {mode}"))),
    }
}
