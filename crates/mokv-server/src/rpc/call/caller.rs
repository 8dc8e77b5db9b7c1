//! Authenticates callers and checks which gRPC methods they may call. Permissions on individual keys are checked later,
//! when the operation runs (see [`Needs`]).
//!
//! Without TLS, callers cannot be identified. All methods are then open to all clients, unless permissions are enabled.
//! With the setting `plain-clients`, a client without TLS may log in, but can never act as a node.

use std::borrow::Cow;
use std::net::SocketAddr;

use mokv_proto::internal::access_rules::Mode;
use mokv_tls::Identity;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Extensions, HeaderMap, Request};

use super::status;
use crate::node::{ClientCert, Node, PlainClients};
use crate::rpc::port::open_connections::{ConnectionInfo, Speaker};
use crate::store::access::{Asker, BACKUP, Needs, ROOT};

/// The metadata key in which etcd clients send their auth token.
const ETCD_TOKEN: &str = "token";

/// Maximum size of a request from an unauthenticated client. Such clients can only log in and run health checks.
pub(in crate::rpc) const STRANGER_REQUEST_BYTES_MAX: usize = 8 << 10;

/// Error message for a plaintext client on a node that requires TLS.
pub(in crate::rpc) const PLAIN_REFUSED: &str =
    "this node accepts only TLS connections: set --tls-dir, or run the node with tls-mode prefer while clients migrate";

/// Error message for a password on a node without TLS.
pub(in crate::rpc) const PASSWORD_NEEDS_TLS: &str =
    "logging in with a password requires a TLS connection, or the setting plain-clients";

/// Begins the error message for a client that has no valid certificate although it needs one.
pub(in crate::rpc) const CERTIFICATE_REQUIRED: &str = "this node requires a client certificate";

/// How a client is connected, in the terms of this node's settings.
#[derive(Debug, Clone, Copy)]
pub(in crate::rpc) enum Link<'a> {
    /// Without TLS, to a node that cannot tell clients from nodes.
    Unprotected,
    /// Without TLS, as `plain-clients` allows.
    PlainClient,
    /// Without TLS, although the node requires it.
    PlainRefused,
    Secure(&'a Identity),
}

impl<'a> Link<'a> {
    pub(in crate::rpc) fn of(node: &Node, extensions: &'a Extensions) -> Self {
        Self::of_connection(node, extensions.get())
    }

    pub(in crate::rpc) fn of_connection(node: &Node, connection: Option<&'a ConnectionInfo>) -> Self {
        let address = connection.and_then(ConnectionInfo::address);
        let may_be_plain = || match node.options().clients.plain {
            PlainClients::None => false,
            PlainClients::Loopback => address.is_some_and(|from| from.ip().to_canonical().is_loopback()),
            PlainClients::All => true,
        };
        match connection.and_then(ConnectionInfo::speaker) {
            Some(Speaker::Secure(identity)) => Self::Secure(identity),
            _ if may_be_plain() => Self::PlainClient,
            Some(Speaker::Plain) => Self::PlainRefused,
            None => Self::Unprotected,
        }
    }

    /// Returns why a client may not send a password over this link, or `None` if it may.
    pub(in crate::rpc) fn refusal_of_password(self, node: &Node) -> Option<Cow<'static, str>> {
        match self {
            Self::Unprotected => Some(PASSWORD_NEEDS_TLS.into()),
            Self::PlainRefused => Some(PLAIN_REFUSED.into()),
            Self::Secure(Identity::Anonymous(why)) if node.options().clients.certificate == ClientCert::Require => {
                Some(format!("{CERTIFICATE_REQUIRED}: {why}").into())
            }
            Self::PlainClient | Self::Secure(_) => None,
        }
    }

    /// Returns whether the connection alone lets a client in while permissions are off.
    pub(in crate::rpc) fn suffices(self, node: &Node) -> bool {
        match self {
            Self::PlainRefused => false,
            Self::Secure(Identity::Anonymous(_)) => node.options().clients.certificate == ClientCert::Optional,
            Self::Unprotected | Self::PlainClient | Self::Secure(_) => true,
        }
    }
}

/// Specifies who may call a gRPC method.
///
/// The server checks this before reading the request body. Unauthenticated clients can only call [`For::Everybody`] and
/// [`For::Strangers`] methods, with requests of at most [`STRANGER_REQUEST_BYTES_MAX`] bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum For {
    /// Any client that can connect to the port.
    Everybody,
    /// Any client that may send a password, even if it is not authenticated. Used for the login methods.
    Strangers,
    /// Any authenticated user or node.
    Known,
    /// Users with the given role. Enforced only while permissions are enabled.
    Role(&'static str),
    /// Only the nodes of the cluster.
    Nodes,
}

impl For {
    /// Returns who may call the gRPC method at `path`. Methods that are not listed here require the `ROOT` role.
    fn call(path: &str) -> Self {
        let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.split_once('/')) else {
            return Self::Role(ROOT);
        };
        match (service, method) {
            ("grpc.health.v1.Health", _) => Self::Everybody,
            ("mokv.auth.v1.Auth", "LogIn") | ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => Self::Strangers,
            // Internal services are restricted to cluster nodes.
            (service, _) if service.starts_with("mokv.internal.") => Self::Nodes,
            // Any authenticated caller may use these methods. Access to keys, leases and sessions is checked per
            // operation.
            (
                "api.KV",
                "Get" | "Set" | "Delete" | "List" | "DeleteRange" | "Increment" | "Txn" | "Count" | "Watch"
                | "Pipeline" | "OpenSession" | "GrantLease" | "RevokeLease" | "KeepLeaseAlive" | "GetLease"
                | "GetServers" | "Browse",
            )
            | ("mokv.cluster.v1.Cluster", "Status" | "ListMembers")
            | ("mokv.inspect.v1.Inspect", "ListLocks" | "Diagnose" | "GetUsage" | "ListPrefixes" | "GetBackup" | "ReadPast")
            | ("mokv.inspect.v1.Inspect", "ListVersions")
            | ("mokv.auth.v1.Auth", "WhoAmI")
            | ("etcdserverpb.KV" | "etcdserverpb.Watch", _)
            | ("etcdserverpb.Lease", "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseLeases")
            | ("etcdserverpb.Cluster", "MemberList")
            | ("etcdserverpb.Maintenance", "Status" | "Alarm" | "HashKV")
            // Users may look up their own account and roles.
            | ("etcdserverpb.Auth", "UserGet" | "RoleGet")
            | ("v3lockpb.Lock" | "v3electionpb.Election", _)
            | ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => Self::Known,
            ("mokv.cluster.v1.Cluster", "SaveSnapshot") | ("mokv.inspect.v1.Inspect", "TryBackup") => Self::Role(BACKUP),
            _ => Self::Role(ROOT),
        }
    }
}

/// Returns whether unauthenticated clients may call the method at `path`.
pub(in crate::rpc) fn is_open_to_strangers(path: &str) -> bool {
    matches!(For::call(path), For::Everybody | For::Strangers)
}

/// Returns whether `path` is an administrative method. These methods change the cluster or expose all data, so they are
/// always audited.
pub(in crate::rpc) fn is_of_operators(path: &str) -> bool {
    matches!(For::call(path), For::Role(_))
}

/// The result of authorizing a request.
#[derive(Debug)]
pub(in crate::rpc) enum Admission {
    /// The caller is allowed to make the request.
    Admitted(Asker),
    /// This node's access rules may be stale. The request must be checked again with the latest rules.
    AfterNews(Asker),
    Refused(Asker, Status),
}

impl Admission {
    /// Returns the caller's identity.
    pub(in crate::rpc) fn asker(&self) -> &Asker {
        let (Self::Admitted(asker) | Self::AfterNews(asker) | Self::Refused(asker, _)) = self;
        asker
    }
}

/// Authorizes a request using this node's copy of the access rules. `are_newest` is true if the node has just confirmed
/// that its copy is up to date.
pub(in crate::rpc) fn admit(node: &Node, request: &Request<Body>, are_newest: bool) -> Admission {
    let (link, store) = (Link::of(node, request.extensions()), node.store());
    // Fast path: allow every request when neither TLS nor permissions are in use, as is typical in local development.
    if matches!(link, Link::Unprotected) && !store.has_permissions() && !node.options().begins_with_permissions {
        return Admission::Admitted(Asker::Plain);
    }
    let call = For::call(request.uri().path());
    let (asker, may_be_outdated) = identify(node, link, request.headers(), call);
    let may_log_in = link.refusal_of_password(node).is_none();
    let refused = |asker, status| match may_be_outdated && !are_newest {
        true => Admission::AfterNews(asker),
        false => Admission::Refused(asker, status),
    };
    let needs = match (call, &asker) {
        (For::Everybody, _) | (For::Nodes, Asker::Node) => return Admission::Admitted(asker),
        (For::Strangers, _) if may_log_in => return Admission::Admitted(asker),
        (_, Asker::Unknown(reason)) => {
            let status = status::unauthenticated(reason);
            return refused(asker, status);
        }
        (For::Nodes, Asker::User { name, .. }) => {
            let status = status::permission_denied(&format!(
                "user {name:?} is not a node: calls between nodes require a node certificate"
            ));
            return Admission::Refused(asker, status);
        }
        (For::Strangers | For::Known | For::Nodes, _) => Needs::nothing(),
        // Always authorize administrative calls with the latest rules, because they change the cluster or expose all
        // data.
        (For::Role(_), Asker::User { .. }) if !are_newest => return Admission::AfterNews(asker),
        (For::Role(role), _) => Needs::role(role),
    };
    match node.let_in(&asker, || needs) {
        Ok(_) => Admission::Admitted(asker),
        Err(_) if !are_newest && asker.user().is_some() => Admission::AfterNews(asker),
        Err(error) => Admission::Refused(asker, status::from_error(&error)),
    }
}

/// Identifies a client that has not logged in, by its connection alone.
pub(in crate::rpc) fn of_connection(node: &Node, connection: &ConnectionInfo) -> Asker {
    identify(node, Link::of_connection(node, Some(connection)), &HeaderMap::new(), For::Known).0
}

/// Identifies a caller. See [`who`].
fn identify(node: &Node, link: Link<'_>, headers: &HeaderMap, call: For) -> (Asker, bool) {
    match link.refusal_of_password(node) {
        _ if matches!(link, Link::Unprotected) => (Asker::Plain, false),
        Some(reason) => (Asker::Unknown(reason.into()), false),
        None => who(node, link, headers, call),
    }
}

/// Identifies a caller that may log in. Also returns whether the result could be wrong if this node's copy of the
/// access rules is out of date.
///
/// A token takes precedence over the client certificate. If the token is invalid, the caller is unauthenticated even
/// with a valid certificate.
fn who(node: &Node, link: Link<'_>, headers: &HeaderMap, call: For) -> (Asker, bool) {
    let unknown = |reason: &str| Asker::Unknown(reason.into());
    let token = headers.get(AUTHORIZATION).or_else(|| headers.get(ETCD_TOKEN));
    let asker = match (link, token.filter(|_| call != For::Nodes)) {
        (_, Some(token)) => {
            let user =
                token.to_str().map_err(|_| "the token contains invalid characters".to_owned()).and_then(|token| {
                    // Accept the token with or without the `Bearer` prefix.
                    let is_scheme = |scheme: &str| scheme.eq_ignore_ascii_case("bearer");
                    let bare =
                        token.split_once(' ').filter(|(scheme, _)| is_scheme(scheme)).map_or(token, |(_, token)| token);
                    node.user_of(bare.trim())
                });
            return user.map_or_else(|reason| (unknown(&reason), true), |user| (user, false));
        }
        (Link::Secure(Identity::User(name)), None) if !node.options().clients.ignores_common_name => {
            Asker::User { name: name.clone(), password: 0 }
        }
        (Link::Secure(Identity::Node { is_out_of_date: true }), None) if call != For::Nodes => {
            unknown("your certificate has expired: the grace period applies only to calls between nodes")
        }
        (Link::Secure(Identity::Node { .. }), None) => Asker::Node,
        _ if call != For::Nodes && link.suffices(node) && !enforces_permissions(node) => Asker::Plain,
        (Link::Secure(Identity::Anonymous(reason)), None) => Asker::Unknown(reason.clone()),
        _ if call == For::Nodes => unknown("calls between nodes require a node certificate"),
        _ => unknown("authentication is required: log in with a password"),
    };
    (asker, false)
}

fn enforces_permissions(node: &Node) -> bool {
    node.store().has_permissions() && node.store().access().rules().mode() == Mode::On
}

/// Returns the caller's address, if it is known.
pub(in crate::rpc) fn address_of(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().and_then(ConnectionInfo::address)
}

/// Returns the caller's identity, which the middleware stored in the request extensions.
pub(in crate::rpc) fn asker_of(extensions: &Extensions) -> Asker {
    extensions.get().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    /// New gRPC methods require the root role by default. This test fails until a new method is added either to
    /// `For::call` or to the list of root-only methods below.
    #[test]
    fn every_public_method_has_an_access_level() {
        let sets =
            [PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS].map(|set| FileDescriptorSet::decode(set).expect("descriptors"));
        let mut of_root = BTreeSet::new();
        for file in sets.iter().flat_map(|set| &set.file) {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    if For::call(&path) == For::Role(ROOT) {
                        of_root.insert(path);
                    }
                }
            }
        }
        let expected = [
            "/api.KV/ListLeases",
            "/etcdserverpb.Auth/AuthDisable",
            "/etcdserverpb.Auth/AuthEnable",
            "/etcdserverpb.Auth/RoleAdd",
            "/etcdserverpb.Auth/RoleDelete",
            "/etcdserverpb.Auth/RoleGrantPermission",
            "/etcdserverpb.Auth/RoleList",
            "/etcdserverpb.Auth/RoleRevokePermission",
            "/etcdserverpb.Auth/UserAdd",
            "/etcdserverpb.Auth/UserChangePassword",
            "/etcdserverpb.Auth/UserDelete",
            "/etcdserverpb.Auth/UserGrantRole",
            "/etcdserverpb.Auth/UserList",
            "/etcdserverpb.Auth/UserRevokeRole",
            "/etcdserverpb.Cluster/MemberAdd",
            "/etcdserverpb.Cluster/MemberPromote",
            "/etcdserverpb.Cluster/MemberRemove",
            "/etcdserverpb.Cluster/MemberUpdate",
            "/etcdserverpb.Maintenance/Defragment",
            "/etcdserverpb.Maintenance/Downgrade",
            "/etcdserverpb.Maintenance/Hash",
            "/etcdserverpb.Maintenance/MoveLeader",
            "/etcdserverpb.Maintenance/Snapshot",
            "/mokv.auth.v1.Auth/Change",
            "/mokv.auth.v1.Auth/GetRules",
            "/mokv.cluster.v1.Cluster/AddMember",
            "/mokv.cluster.v1.Cluster/Leave",
            "/mokv.cluster.v1.Cluster/PromoteMember",
            "/mokv.cluster.v1.Cluster/PurgeVersions",
            "/mokv.cluster.v1.Cluster/RemoveMember",
            "/mokv.cluster.v1.Cluster/RemovePrefix",
            "/mokv.cluster.v1.Cluster/SetPrefix",
            "/mokv.cluster.v1.Cluster/TransferLeader",
        ];
        assert_eq!(of_root, expected.map(str::to_owned).into());
        for (path, call) in [
            ("/grpc.health.v1.Health/Check", For::Everybody),
            ("/mokv.auth.v1.Auth/LogIn", For::Strangers),
            ("/mokv.internal.v1.Peer/Vote", For::Nodes),
            ("/mokv.internal.v1.Join/Identify", For::Nodes),
            ("/mokv.cluster.v1.Cluster/SaveSnapshot", For::Role(BACKUP)),
            ("/x.Y/Z", For::Role(ROOT)),
            ("", For::Role(ROOT)),
        ] {
            assert_eq!(For::call(path), call, "{path}");
        }
    }
}
