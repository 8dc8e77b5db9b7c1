//! The `mokv.auth.v1.Auth` service, which manages users, roles and permissions.
//!
//! This module only converts requests and responses. The node stores the access rules and applies changes to them.

use mokv_base::types::units::millis;
use mokv_node::{Gate, Node};
use mokv_proto::FAIL_FAST;
use mokv_proto::auth::auth_server::Auth;
use mokv_proto::auth::change_request::Change;
use mokv_proto::auth::{
    self as proto, AddUser, ChangeRequest, ChangeResponse, GetRulesRequest, GetRulesResponse, LogInRequest,
    LogInResponse, Permission, RolePermission, SetPassword, UserRole, WhoAmIRequest, WhoAmIResponse,
};
use mokv_proto::internal::access_rules::Mode;
use mokv_store::KeyRange;
use mokv_store::access::{Principal, Role, Rules, RulesError};
use mokv_store::features::KEPT_LOGINS;
use tonic::{Request, Response, Status};

use crate::call::audit::Client;
use crate::call::caller::{gate_of, link_of};
use crate::call::status;

const REPORT_ONLY_WOULD_OPEN: &str = "this cluster enforces permissions, and report-only mode would allow every \
                                      request. To stop enforcing them, run `mokv auth disable` first";

/// Implementation of the `Auth` gRPC service.
pub(crate) struct AuthService {
    node: Node,
}

impl AuthService {
    pub(crate) fn new(node: Node) -> Self {
        Self { node }
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn log_in(&self, request: Request<LogInRequest>) -> Result<Response<LogInResponse>, Status> {
        let LogInRequest { user, password, fixed_lifetime } = request.get_ref();
        let link = link_of(&self.node, request.extensions());
        let gate = gate_of(&self.node, &request);
        if request.metadata().contains_key(FAIL_FAST) {
            gate.before_login(user.as_bytes(), async { self.node.check_leader_for_login() }).await?;
        }
        let (token, ttl) = gate.log_in(link, user.as_bytes(), password.as_bytes(), *fixed_lifetime).await?;
        Ok(Response::new(LogInResponse { token, ttl_ms: millis(ttl) }))
    }

    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Result<Response<WhoAmIResponse>, Status> {
        let gate = gate_of(&self.node, &request);
        let principal = gate.principal();
        let access = self.node.newest_access(gate.deadline()).await?;
        let user = principal.user().and_then(|name| access.rules().user(name));
        let mut answer = WhoAmIResponse {
            mode: mode_to_proto(access.rules().mode()).into(),
            user: principal.user().map(|name| name.to_string()).unwrap_or_default(),
            is_node: *principal == Principal::Node,
            ..WhoAmIResponse::default()
        };
        if let Some(user) = user {
            answer.roles = user.roles.iter().cloned().collect();
            let roles = user.roles.iter().filter_map(|role| access.rules().roles().get(role));
            answer.permissions = permissions_to_proto(&roles.flat_map(Role::grants).collect());
        }
        Ok(Response::new(answer))
    }

    async fn get_rules(&self, request: Request<GetRulesRequest>) -> Result<Response<GetRulesResponse>, Status> {
        let access = gate_of(&self.node, &request).rules().await?;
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
        let gate = gate_of(&self.node, &request);
        let change = request.into_inner().change;
        let change =
            change.ok_or_else(|| status::invalid("change", "missing, or not supported by this server version"))?;
        let detail = in_words(&change);
        let changed = apply(&gate, change).await;
        Client::of(&gate).note_change("change access", changed.as_ref().err(), detail);
        changed.map(|()| Response::new(ChangeResponse {}))
    }
}

async fn apply(gate: &Gate, change: Change) -> Result<(), Status> {
    let changed = match change {
        Change::SetMode(mode) => {
            let mode = mode_from_proto(mode)?;
            let set_mode = |rules: &mut Rules| {
                if mode == Mode::ReportOnly && (rules.mode() == Mode::On || gate.node().awaits_permissions()) {
                    return Err(RulesError::Refused(REPORT_ONLY_WOULD_OPEN.into()));
                }
                rules.set_mode(mode);
                Ok(())
            };
            gate.change_rules(set_mode).await
        }
        Change::AddUser(AddUser { name, password, roles }) => {
            let hash = gate.hash_password(&password).await?;
            gate.change_rules(|rules| rules.add_user(&name, hash.clone(), &roles)).await
        }
        Change::DeleteUser(name) => gate.change_rules(|rules| rules.delete_user(&name)).await,
        Change::SetPassword(SetPassword { user, password }) => {
            let hash = gate.hash_password(&password).await?;
            gate.change_rules(|rules| rules.set_password(&user, hash.clone())).await
        }
        Change::SetPasswordKeepingLogins(SetPassword { user, password }) => {
            let hash = gate.hash_password(&password).await?;
            let hash = hash.ok_or_else(|| status::invalid("password", "a user without a password keeps no logins"))?;
            gate.node().require_level(KEPT_LOGINS, "keeping logins", gate.deadline()).await?;
            gate.change_rules(|rules| rules.set_password_keeping_logins(&user, hash.clone())).await
        }
        Change::GrantRole(UserRole { user, role }) => {
            gate.change_rules(|rules| rules.set_role(&user, &role, true)).await
        }
        Change::RevokeRole(UserRole { user, role }) => {
            gate.change_rules(|rules| rules.set_role(&user, &role, false)).await
        }
        Change::AddRole(name) => gate.change_rules(|rules| rules.add_role(&name)).await,
        Change::DeleteRole(name) => gate.change_rules(|rules| rules.delete_role(&name)).await,
        Change::GrantPermission(change) => return set_permission(gate, change, true).await,
        Change::RevokePermission(change) => return set_permission(gate, change, false).await,
    };
    Ok(changed?)
}

async fn set_permission(gate: &Gate, change: RolePermission, is_granted: bool) -> Result<(), Status> {
    let permission = change.permission.ok_or_else(|| status::invalid("permission", "this field is required"))?;
    let range = KeyRange::of_bounds(&permission.start, &permission.end);
    let what = (permission.read, permission.write);
    Ok(gate.change_rules(|rules| rules.set_permission(&change.role, &range, what, is_granted)).await?)
}

/// Describes a change to the access rules for the audit log. Passwords are omitted.
pub(crate) fn in_words(change: &Change) -> String {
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
        Change::SetPasswordKeepingLogins(SetPassword { user, .. }) => {
            format!("set the password of user {user}, keeping its logins")
        }
        Change::GrantRole(UserRole { user, role }) => format!("grant user {user} role {role}"),
        Change::RevokeRole(UserRole { user, role }) => format!("revoke role {role} from user {user}"),
        Change::AddRole(name) => format!("add role {name}"),
        Change::DeleteRole(name) => format!("delete role {name}"),
        Change::GrantPermission(change) => format!("grant {}", permission(change)),
        Change::RevokePermission(change) => format!("revoke {}", permission(change)),
    }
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
