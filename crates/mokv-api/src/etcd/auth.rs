//! Implements etcd's `etcdserverpb.Auth` service on top of mökv's users and roles.
//!
//! A role that a client names `backup` is an ordinary role, as in etcd. See [`role_from_etcd`].

use std::sync::Mutex;

use itertools::Itertools;
use mokv_backup::offline::etcd::{etcd_permission, shows_root};
use mokv_base::environment::lock::Locked;
use mokv_base::types::error::RequestError;
use mokv_node::{CallError, Gate};
use mokv_proto::auth as auth_proto;
use mokv_proto::auth::change_request::Change;
use mokv_proto::auth::{AddUser, RolePermission, SetPassword, UserRole};
use mokv_proto::etcd::authpb::UserAddOptions;
use mokv_proto::etcd::authpb::permission::Type;
use mokv_proto::etcd::etcdserverpb::auth_server::Auth;
use mokv_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use mokv_proto::internal::access_rules::Mode;
use mokv_store::KeyRange;
use mokv_store::access::{Needs, ROOT, Rules, RulesError, role_for_etcd, role_from_etcd};
use tonic::{Request, Response, Status};

use super::{Etcd, error, range};
use crate::auth as native_auth;
use crate::call::audit::Client;
use crate::call::caller::link_of;

impl Etcd {
    /// Applies `edit` to the access rules and records `change` in the audit log. Errors use etcd's messages.
    async fn edit<T>(
        &self,
        request: &Request<T>,
        change: Change,
        edit: impl Fn(&mut Rules) -> Result<(), RulesError> + Send + Sync,
    ) -> Result<Option<ResponseHeader>, Status>
    where
        T: Sync,
    {
        let gate = self.begin(request).await?;
        let refused = Mutex::new(None);
        let lock = || refused.locked();
        let edit = |rules: &mut Rules| edit(rules).inspect_err(|error| *lock() = Some(error.clone()));
        let changed = gate.change_rules(edit).await;
        let changed = changed.map_err(|failure| lock().as_ref().map_or_else(|| failure.into(), in_words));
        Client::of(&gate).note_change("change access", changed.as_ref().err(), native_auth::in_words(&change));
        changed.map(|()| self.present_header())
    }
}

async fn hash(gate: &Gate, password: &str, hashed_password: &str) -> Result<Option<String>, Status> {
    if !hashed_password.is_empty() {
        return Err(error::invalid("pre-hashed passwords are not supported: send the plaintext password"));
    }
    Ok(gate.hash_password(password).await?)
}

fn in_words(refused: &RulesError) -> Status {
    match refused {
        RulesError::Missing { kind: "user", .. } => error::refused("user name not found"),
        RulesError::Missing { .. } => error::refused("role name not found"),
        RulesError::Exists { kind: "user", .. } => error::refused("user name already exists"),
        RulesError::Exists { .. } => error::refused("role name already exists"),
        RulesError::Invalid(reason) | RulesError::Refused(reason) => error::refused(reason),
    }
}

fn role_permission(role: &str, keys: &KeyRange, read: bool, write: bool) -> RolePermission {
    let (start, end) = keys.to_bounds();
    RolePermission { role: role.to_owned(), permission: Some(auth_proto::Permission { start, end, read, write }) }
}

fn refuse(text: &str) -> RulesError {
    RulesError::Invalid(text.to_owned())
}

#[tonic::async_trait]
impl Auth for Etcd {
    async fn auth_enable(&self, request: Request<AuthEnableRequest>) -> Result<Response<AuthEnableResponse>, Status> {
        let enable = |rules: &mut Rules| {
            let root = rules.user(ROOT).ok_or_else(|| refuse("root user does not exist"))?;
            if !root.roles.contains(ROOT) {
                return Err(refuse("root user does not have root role"));
            }
            rules.set_mode(Mode::On);
            Ok(())
        };
        Ok(Response::new(AuthEnableResponse {
            header: self.edit(&request, Change::SetMode(auth_proto::Mode::On.into()), enable).await?,
        }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let disable = |rules: &mut Rules| {
            rules.set_mode(Mode::Off);
            Ok(())
        };
        Ok(Response::new(AuthDisableResponse {
            header: self.edit(&request, Change::SetMode(auth_proto::Mode::Off.into()), disable).await?,
        }))
    }

    async fn auth_status(&self, request: Request<AuthStatusRequest>) -> Result<Response<AuthStatusResponse>, Status> {
        let access = self.gate(&request).rules().await?;
        let enabled = access.rules().mode() == Mode::On;
        let (header, auth_revision) = (self.present_header(), access.version() + 1);
        Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let gate = self.gate(&request);
        let AuthenticateRequest { name, password } = request.get_ref();
        if gate.before_login(name.as_bytes(), gate.rules()).await?.rules().mode() == Mode::Off {
            return Err(error::refused("authentication is not enabled"));
        }
        match gate.log_in(link_of(&self.node, request.extensions()), name.as_bytes(), password.as_bytes(), false).await
        {
            Ok((token, _)) => Ok(Response::new(AuthenticateResponse { header: self.present_header(), token })),
            Err(CallError::TooLong(_) | CallError::Request(RequestError::Unauthenticated(_))) => {
                Err(error::invalid("authentication failed, invalid user ID or password"))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Result<Response<AuthUserAddResponse>, Status> {
        let AuthUserAddRequest { name, password, options, hashed_password } = request.get_ref();
        if name.is_empty() {
            return Err(error::invalid("user name is empty"));
        }
        let has_none = matches!(options, Some(UserAddOptions { no_password: true }));
        let hash = hash(&self.gate(&request), if has_none { "" } else { password }, hashed_password).await?;
        let change = Change::AddUser(AddUser { name: name.clone(), ..AddUser::default() });
        let header = self.edit(&request, change, |rules| rules.add_user(name, hash.clone(), &[])).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
        let gate = self.gate(&request);
        let access = gate.rules().await?;
        let name = request.into_inner().name;
        // Users may look up their own account. Looking up any other user requires the root role.
        if gate.principal().user().is_none_or(|user| **user != *name) {
            gate.require(|| Needs::role(ROOT))?;
        }
        let user = access.rules().user(&name).ok_or_else(|| error::refused("user name not found"))?;
        let roles = user.roles.iter().map(|role| role_for_etcd(role).to_owned()).sorted().dedup().collect();
        Ok(Response::new(AuthUserGetResponse { header: self.present_header(), roles }))
    }

    async fn user_list(&self, request: Request<AuthUserListRequest>) -> Result<Response<AuthUserListResponse>, Status> {
        let access = self.gate(&request).rules().await?;
        let users = access.rules().users().keys().cloned().collect();
        Ok(Response::new(AuthUserListResponse { header: self.present_header(), users }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let name = &request.get_ref().name;
        let delete = |rules: &mut Rules| match rules.mode() != Mode::Off && name == ROOT {
            true => Err(refuse("invalid auth management")),
            false => rules.delete_user(name),
        };
        let header = self.edit(&request, Change::DeleteUser(name.clone()), delete).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } = request.get_ref();
        let hash = hash(&self.gate(&request), password, hashed_password).await?;
        let change = Change::SetPassword(SetPassword { user: name.clone(), ..SetPassword::default() });
        let header = self.edit(&request, change, |rules| rules.set_password(name, hash.clone())).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref();
        let change = Change::GrantRole(UserRole { user: user.clone(), role: role.clone() });
        let grant = |rules: &mut Rules| {
            // The built-in role `backup` gives access to all data. A script for etcd never means that role, even if it
            // has failed to add its own.
            let own = role_from_etcd(role);
            let means_own = self.node.options().etcd.is_some() || rules.roles().contains_key(own);
            rules.set_role(user, if means_own { own } else { role }, true)
        };
        Ok(Response::new(AuthUserGrantRoleResponse { header: self.edit(&request, change, grant).await? }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let AuthUserRevokeRoleRequest { name, role } = request.get_ref();
        let revoke = |rules: &mut Rules| {
            if rules.mode() != Mode::Off && name == ROOT && role == ROOT {
                return Err(refuse("invalid auth management"));
            }
            let user = rules.user(name).ok_or_else(|| refuse("user name not found"))?;
            // The name `backup` stands for both the client's own role and the built-in one.
            let held: Vec<_> = user.roles.iter().filter(|held| role_for_etcd(held) == role).cloned().collect();
            if held.is_empty() {
                return Err(refuse("role is not granted to the user"));
            }
            held.iter().try_for_each(|held| rules.set_role(name, held, false))
        };
        let change = Change::RevokeRole(UserRole { user: name.clone(), role: role.clone() });
        Ok(Response::new(AuthUserRevokeRoleResponse { header: self.edit(&request, change, revoke).await? }))
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Result<Response<AuthRoleAddResponse>, Status> {
        let name = &request.get_ref().name;
        if name.is_empty() {
            return Err(error::invalid("role name is empty"));
        }
        let add = |rules: &mut Rules| match name == ROOT {
            true if shows_root(rules) => Err(refuse("role name already exists")),
            true => Ok(()),
            false => rules.add_etcd_role(name),
        };
        let header = self.edit(&request, Change::AddRole(name.clone()), add).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
        let gate = self.gate(&request);
        let access = gate.rules().await?;
        let role = role_from_etcd(&request.get_ref().role);
        let user = gate.principal().user().and_then(|name| access.rules().user(name));
        if user.is_none_or(|user| !user.roles.contains(role)) {
            gate.require(|| Needs::role(ROOT))?;
        }
        let perm = match access.rules().roles().get(role) {
            Some(role) => role.grants().map(etcd_permission).collect(),
            None if role == ROOT => vec![etcd_permission((KeyRange::all(), true, true))],
            None => return Err(error::refused("role name not found")),
        };
        Ok(Response::new(AuthRoleGetResponse { header: self.present_header(), perm }))
    }

    async fn role_list(&self, request: Request<AuthRoleListRequest>) -> Result<Response<AuthRoleListResponse>, Status> {
        let access = self.gate(&request).rules().await?;
        let root = shows_root(access.rules()).then(|| ROOT.to_owned());
        let roles =
            access.rules().roles().keys().map(|role| role_for_etcd(role).to_owned()).chain(root).sorted().collect();
        Ok(Response::new(AuthRoleListResponse { header: self.present_header(), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let role = &request.get_ref().role;
        let delete = |rules: &mut Rules| match role == ROOT {
            true => Err(refuse("invalid auth management")),
            false => rules.delete_role(role_from_etcd(role)),
        };
        let header = self.edit(&request, Change::DeleteRole(role.clone()), delete).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let AuthRoleGrantPermissionRequest { name, perm } = request.get_ref();
        let perm = perm.as_ref().ok_or_else(|| error::invalid("permission not given"))?;
        // In etcd, a range that starts at the empty key grants nothing. Here it would start at the first key.
        if perm.key.is_empty() {
            return Err(error::invalid("invalid auth management"));
        }
        let (read, write) = match perm.perm_type() {
            Type::Read => (true, false),
            Type::Write => (false, true),
            Type::Readwrite => (true, true),
        };
        let keys = range(&perm.key, &perm.range_end);
        let grant = |rules: &mut Rules| {
            // Granting a permission to the root role is a no-op, because root already has all permissions.
            if name == ROOT {
                return Ok(());
            }
            // A new grant replaces any existing permission for the same range, so revoke the old one first.
            rules.remove_grant(role_from_etcd(name), &keys)?;
            rules.set_permission(role_from_etcd(name), &keys, (read, write), true)
        };
        let change = Change::GrantPermission(role_permission(name, &keys, read, write));
        Ok(Response::new(AuthRoleGrantPermissionResponse { header: self.edit(&request, change, grant).await? }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref();
        let keys = range(key, range_end);
        let revoke = |rules: &mut Rules| match role != ROOT && rules.remove_grant(role_from_etcd(role), &keys)? {
            true => Ok(()),
            false => Err(refuse("permission is not granted to the role")),
        };
        let change = Change::RevokePermission(role_permission(role, &keys, true, true));
        Ok(Response::new(AuthRoleRevokePermissionResponse { header: self.edit(&request, change, revoke).await? }))
    }
}
