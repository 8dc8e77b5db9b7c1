//! The table of all gRPC methods that clients can call, except health checks and reflection.
//!
//! Each row says who may call the method, what bounds the method's time and memory, how its request is read, who handles it, and how its response
//! is written. Every request is read by [`Incoming`] and every response is written by [`Outgoing`], so both are charged
//! to the node's account in one place.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use futures_util::future::BoxFuture;
use mokv_node::Audience::{self, Known, Role, Unauthenticated};
use mokv_node::Limits;
use mokv_proto::auth::auth_server::Auth;
use mokv_proto::cluster::cluster_server::Cluster;
use mokv_proto::etcd::etcdserverpb::auth_server::Auth as EtcdAuth;
use mokv_proto::etcd::etcdserverpb::cluster_server::Cluster as EtcdCluster;
use mokv_proto::etcd::etcdserverpb::maintenance_server::Maintenance;
use mokv_proto::etcd::v3electionpb::election_server::Election;
use mokv_proto::etcd::v3lockpb::lock_server::Lock;
use mokv_store::access::{BACKUP, Principal, ROOT};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Request, Response};
use tonic::metadata::MetadataMap;

use crate::auth::AuthService;
use crate::call::budget::budget_of;
use crate::call::caller::STRANGER_REQUEST_BYTES_MAX;
use crate::call::incoming::{Incoming, uses_gzip};
use crate::call::outgoing::Outgoing;
use crate::call::shape::Shape;
use crate::cluster::ClusterService;
use crate::etcd::{Etcd, error};
use crate::inspect::InspectService;
use crate::kv::KvService;

/// What bounds the time and memory of a method, beyond the size of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bound {
    /// It reads one key, or a few values that do not grow with the data.
    Small,
    /// It proposes one command. The command's cost is checked and its result is reserved for first.
    Command,
    /// It reads a range in slices, and reserves memory for whatever it keeps.
    Slices,
    /// It reads in slices and keeps about this many MiB, which are reserved before it starts.
    Report(usize),
    /// It streams, and reads only as fast as the client does.
    Stream,
    /// It waits for a lock, for any length of time.
    Waits,
    /// It reads or changes the access rules, which have at most 1 MiB.
    Rules,
    /// It checks a password. Only a few are checked at a time, on their own threads.
    Password,
    /// It copies the store. Only one or two copies exist at a time, and the memory budget has room for them.
    Backup,
}

impl Bound {
    /// Returns whether a call can stay open for a long time. It must then not hold memory that others wait for.
    fn lasts(self) -> bool {
        matches!(self, Self::Stream | Self::Waits | Self::Backup)
    }

    fn result_bytes(self) -> usize {
        if let Self::Report(mib) = self { mib << 20 } else { 0 }
    }
}

/// The handlers of all methods.
pub(crate) struct Services {
    pub(crate) kv: KvService,
    pub(crate) etcd: Etcd,
    pub(crate) auth: AuthService,
    pub(crate) cluster: ClusterService,
    pub(crate) inspect: InspectService,
    pub(crate) limits: Limits,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

type Answer = BoxFuture<'static, Result<Response<Body>, Status>>;

/// One gRPC method.
pub(crate) struct Route {
    pub(crate) path: &'static str,
    audience: Audience,
    shape: Shape,
    serve: fn(Arc<Services>, Parts, Incoming, Outgoing) -> Answer,
}

impl Route {
    pub(crate) fn find(path: &str) -> Option<&'static Self> {
        ROUTES.get(path)
    }

    /// Starts a call. The request's extensions must hold its [`CallBudget`].
    pub(crate) fn call(&self, services: &Arc<Services>, request: Request<Body>) -> Result<Answer, Status> {
        let (head, body) = request.into_parts();
        let (budget, uses_gzip, mut limits) = (budget_of(&head.extensions), uses_gzip(&head.headers)?, services.limits);
        if matches!(head.extensions.get(), Some(Principal::Unknown(_))) {
            limits.request_bytes_max = STRANGER_REQUEST_BYTES_MAX;
        }
        let incoming =
            Incoming::new(body, budget.clone(), self.shape, limits, uses_gzip).recorded_in(head.extensions.get());
        let translate = if error::is_of_etcd(self.path) { error::translated } else { std::convert::identity };
        Ok((self.serve)(services.clone(), head, incoming, Outgoing { budget, uses_gzip, translate }))
    }
}

/// Returns who may call the gRPC method at `path`. Permissions on keys are checked later, when the call runs.
pub(crate) fn audience_of(path: &str) -> Audience {
    match Route::find(path) {
        Some(route) => route.audience,
        None if path.starts_with("/mokv.internal.") => Audience::Nodes,
        None if path.starts_with("/grpc.health.v1.Health/") => Audience::Everybody,
        None if path.starts_with("/grpc.reflection.") => Known,
        None => Role(ROOT),
    }
}

macro_rules! read {
    (only, $incoming:ident, $bound:ident) => {
        $incoming.only($bound.lasts()).await?
    };
    ($stream:ident, $incoming:ident, $bound:ident) => {
        $incoming.$stream()
    };
}

macro_rules! routes {
    ($($path:literal: $audience:expr, $bound:expr, $read:ident => $kind:ident::$handler:ident($service:ident) => $write:ident;)*) => {
        static ROUTES: LazyLock<BTreeMap<&str, Route>> = LazyLock::new(|| {
            use Bound::*;
            BTreeMap::from([$(($path, Route {
                path: $path,
                audience: $audience,
                shape: Shape::of_request($path).expect("every route should be a method of a public service"),
                serve: |services, head, incoming, outgoing| Box::pin(async move {
                    const BOUND: Bound = $bound;
                    let message = read!($read, incoming, BOUND);
                    let metadata = MetadataMap::from_headers(head.headers);
                    let request = tonic::Request::from_parts(metadata, head.extensions, message);
                    outgoing.budget.reserve_result(BOUND.result_bytes()).await;
                    let response = $kind::$handler(&services.$service, request).await?;
                    outgoing.$write(response).await
                }),
            }),)*])
        });
    };
}

routes! {
    "/api.KV/Get": Known, Small, only => KvService::get(kv) => one;
    "/api.KV/Set": Known, Command, only => KvService::set(kv) => one;
    "/api.KV/Delete": Known, Command, only => KvService::delete(kv) => one;
    "/api.KV/List": Known, Stream, only => KvService::list(kv) => stream;
    "/api.KV/Browse": Known, Report(1), only => KvService::browse(kv) => one;
    "/api.KV/GetServers": Known, Small, only => KvService::get_servers(kv) => one;
    "/api.KV/OpenSession": Known, Command, only => KvService::open_session(kv) => one;
    "/api.KV/DeleteRange": Known, Command, only => KvService::delete_range(kv) => one;
    "/api.KV/Increment": Known, Command, only => KvService::increment(kv) => one;
    "/api.KV/Txn": Known, Command, only => KvService::txn(kv) => one;
    "/api.KV/Count": Known, Slices, only => KvService::count(kv) => one;
    "/api.KV/Watch": Known, Stream, only => KvService::watch(kv) => stream;
    "/api.KV/Pipeline": Known, Stream, in_pieces => KvService::pipeline(kv) => stream;
    "/api.KV/GrantLease": Known, Command, only => KvService::grant_lease(kv) => one;
    "/api.KV/RevokeLease": Known, Command, only => KvService::revoke_lease(kv) => one;
    "/api.KV/KeepLeaseAlive": Known, Stream, all => KvService::keep_lease_alive(kv) => stream;
    "/api.KV/GetLease": Known, Slices, only => KvService::get_lease(kv) => one;
    "/api.KV/ListLeases": Role(ROOT), Report(6), only => KvService::list_leases(kv) => one;
    "/etcdserverpb.KV/Range": Known, Slices, only => Etcd::range(etcd) => large;
    "/etcdserverpb.KV/RangeStream": Known, Stream, only => Etcd::range_stream(etcd) => stream;
    "/etcdserverpb.KV/Put": Known, Command, only => Etcd::put(etcd) => one;
    "/etcdserverpb.KV/DeleteRange": Known, Command, only => Etcd::delete_range(etcd) => one;
    "/etcdserverpb.KV/Txn": Known, Command, only => Etcd::txn(etcd) => large;
    "/etcdserverpb.KV/Compact": Known, Command, only => Etcd::compact(etcd) => one;
    "/etcdserverpb.Watch/Watch": Known, Stream, all => Etcd::watch(etcd) => stream;
    "/etcdserverpb.Lease/LeaseGrant": Known, Command, only => Etcd::lease_grant(etcd) => one;
    "/etcdserverpb.Lease/LeaseRevoke": Known, Command, only => Etcd::lease_revoke(etcd) => one;
    "/etcdserverpb.Lease/LeaseKeepAlive": Known, Stream, all => Etcd::lease_keep_alive(etcd) => stream;
    "/etcdserverpb.Lease/LeaseTimeToLive": Known, Slices, only => Etcd::lease_time_to_live(etcd) => one;
    "/etcdserverpb.Lease/LeaseLeases": Known, Report(6), only => Etcd::lease_leases(etcd) => one;
    "/etcdserverpb.Cluster/MemberAdd": Role(ROOT), Small, only => EtcdCluster::member_add(etcd) => one;
    "/etcdserverpb.Cluster/MemberRemove": Role(ROOT), Small, only => EtcdCluster::member_remove(etcd) => one;
    "/etcdserverpb.Cluster/MemberUpdate": Role(ROOT), Small, only => EtcdCluster::member_update(etcd) => one;
    "/etcdserverpb.Cluster/MemberList": Known, Small, only => EtcdCluster::member_list(etcd) => one;
    "/etcdserverpb.Cluster/MemberPromote": Role(ROOT), Small, only => EtcdCluster::member_promote(etcd) => one;
    "/etcdserverpb.Maintenance/Alarm": Known, Small, only => Maintenance::alarm(etcd) => one;
    "/etcdserverpb.Maintenance/Status": Known, Small, only => Maintenance::status(etcd) => one;
    "/etcdserverpb.Maintenance/Defragment": Role(ROOT), Small, only => Maintenance::defragment(etcd) => one;
    "/etcdserverpb.Maintenance/Hash": Role(ROOT), Report(1), only => Maintenance::hash(etcd) => one;
    "/etcdserverpb.Maintenance/HashKV": Known, Report(1), only => Maintenance::hash_kv(etcd) => one;
    "/etcdserverpb.Maintenance/Snapshot": Role(BACKUP), Backup, only => Maintenance::snapshot(etcd) => stream;
    "/etcdserverpb.Maintenance/MoveLeader": Role(ROOT), Small, only => Maintenance::move_leader(etcd) => one;
    "/etcdserverpb.Maintenance/Downgrade": Role(ROOT), Small, only => Maintenance::downgrade(etcd) => one;
    "/etcdserverpb.Auth/AuthEnable": Role(ROOT), Rules, only => EtcdAuth::auth_enable(etcd) => one;
    "/etcdserverpb.Auth/AuthDisable": Role(ROOT), Rules, only => EtcdAuth::auth_disable(etcd) => one;
    "/etcdserverpb.Auth/AuthStatus": Unauthenticated, Small, only => EtcdAuth::auth_status(etcd) => one;
    "/etcdserverpb.Auth/Authenticate": Unauthenticated, Password, only => EtcdAuth::authenticate(etcd) => one;
    "/etcdserverpb.Auth/UserAdd": Role(ROOT), Rules, only => EtcdAuth::user_add(etcd) => one;
    "/etcdserverpb.Auth/UserGet": Known, Rules, only => EtcdAuth::user_get(etcd) => one;
    "/etcdserverpb.Auth/UserList": Role(ROOT), Rules, only => EtcdAuth::user_list(etcd) => one;
    "/etcdserverpb.Auth/UserDelete": Role(ROOT), Rules, only => EtcdAuth::user_delete(etcd) => one;
    "/etcdserverpb.Auth/UserChangePassword": Role(ROOT), Rules, only => EtcdAuth::user_change_password(etcd) => one;
    "/etcdserverpb.Auth/UserGrantRole": Role(ROOT), Rules, only => EtcdAuth::user_grant_role(etcd) => one;
    "/etcdserverpb.Auth/UserRevokeRole": Role(ROOT), Rules, only => EtcdAuth::user_revoke_role(etcd) => one;
    "/etcdserverpb.Auth/RoleAdd": Role(ROOT), Rules, only => EtcdAuth::role_add(etcd) => one;
    "/etcdserverpb.Auth/RoleGet": Known, Rules, only => EtcdAuth::role_get(etcd) => one;
    "/etcdserverpb.Auth/RoleList": Role(ROOT), Rules, only => EtcdAuth::role_list(etcd) => one;
    "/etcdserverpb.Auth/RoleDelete": Role(ROOT), Rules, only => EtcdAuth::role_delete(etcd) => one;
    "/etcdserverpb.Auth/RoleGrantPermission": Role(ROOT), Rules, only => EtcdAuth::role_grant_permission(etcd) => one;
    "/etcdserverpb.Auth/RoleRevokePermission": Role(ROOT), Rules, only => EtcdAuth::role_revoke_permission(etcd) => one;
    "/v3lockpb.Lock/Lock": Known, Waits, only => Lock::lock(etcd) => one;
    "/v3lockpb.Lock/Unlock": Known, Command, only => Lock::unlock(etcd) => one;
    "/v3electionpb.Election/Campaign": Known, Waits, only => Election::campaign(etcd) => one;
    "/v3electionpb.Election/Proclaim": Known, Command, only => Election::proclaim(etcd) => one;
    "/v3electionpb.Election/Leader": Known, Slices, only => Election::leader(etcd) => one;
    "/v3electionpb.Election/Observe": Known, Stream, only => Election::observe(etcd) => stream;
    "/v3electionpb.Election/Resign": Known, Command, only => Election::resign(etcd) => one;
    "/mokv.auth.v1.Auth/LogIn": Unauthenticated, Password, only => Auth::log_in(auth) => one;
    "/mokv.auth.v1.Auth/WhoAmI": Known, Rules, only => Auth::who_am_i(auth) => one;
    "/mokv.auth.v1.Auth/GetRules": Role(ROOT), Rules, only => Auth::get_rules(auth) => one;
    "/mokv.auth.v1.Auth/Change": Role(ROOT), Rules, only => Auth::change(auth) => one;
    "/mokv.cluster.v1.Cluster/Status": Known, Small, only => Cluster::status(cluster) => one;
    "/mokv.cluster.v1.Cluster/ListMembers": Known, Small, only => Cluster::list_members(cluster) => one;
    "/mokv.cluster.v1.Cluster/AddMember": Role(ROOT), Small, only => Cluster::add_member(cluster) => one;
    "/mokv.cluster.v1.Cluster/PromoteMember": Role(ROOT), Small, only => Cluster::promote_member(cluster) => one;
    "/mokv.cluster.v1.Cluster/RemoveMember": Role(ROOT), Small, only => Cluster::remove_member(cluster) => one;
    "/mokv.cluster.v1.Cluster/TransferLeader": Role(ROOT), Small, only => Cluster::transfer_leader(cluster) => one;
    "/mokv.cluster.v1.Cluster/Leave": Role(ROOT), Small, only => Cluster::leave(cluster) => one;
    "/mokv.cluster.v1.Cluster/SaveSnapshot": Role(BACKUP), Backup, only => Cluster::save_snapshot(cluster) => stream;
    "/mokv.cluster.v1.Cluster/SetPrefix": Role(ROOT), Rules, only => Cluster::set_prefix(cluster) => one;
    "/mokv.cluster.v1.Cluster/RemovePrefix": Role(ROOT), Rules, only => Cluster::remove_prefix(cluster) => one;
    "/mokv.cluster.v1.Cluster/PurgeVersions": Role(ROOT), Small, only => Cluster::purge_versions(cluster) => one;
    "/mokv.inspect.v1.Inspect/ListLocks": Known, Report(6), only => InspectService::list_locks(inspect) => one;
    "/mokv.inspect.v1.Inspect/Diagnose": Known, Report(1), only => InspectService::diagnose(inspect) => one;
    "/mokv.inspect.v1.Inspect/GetUsage": Known, Report(6), only => InspectService::get_usage(inspect) => one;
    "/mokv.inspect.v1.Inspect/ListPrefixes": Known, Report(1), only => InspectService::list_prefixes(inspect) => one;
    "/mokv.inspect.v1.Inspect/Forecast": Known, Stream, all => InspectService::forecast(inspect) => stream;
    "/mokv.inspect.v1.Inspect/ListVersions": Known, Small, only => InspectService::list_versions(inspect) => one;
    "/mokv.inspect.v1.Inspect/GetBackup": Known, Report(1), only => InspectService::get_backup(inspect) => one;
    "/mokv.inspect.v1.Inspect/TryBackup": Role(BACKUP), Backup, only => InspectService::try_backup(inspect) => one;
    "/mokv.inspect.v1.Inspect/ReadPast": Known, Backup, only => InspectService::read_past(inspect) => stream;
    "/mokv.inspect.v1.Inspect/Recall": Known, Backup, only => InspectService::recall(inspect) => stream;
}

#[cfg(test)]
mod tests {
    use mokv_proto::{ETCD_DESCRIPTORS, PUBLIC_DESCRIPTORS};
    use prost_reflect::DescriptorPool;

    use super::*;

    /// A method is served only if it has a row in the table, and a row cannot be written without a [`Bound`].
    #[test]
    fn every_method_states_how_its_time_and_memory_are_bounded() {
        let pools = [PUBLIC_DESCRIPTORS, ETCD_DESCRIPTORS].map(|set| DescriptorPool::decode(set).expect("descriptors"));
        let mut paths = Vec::new();
        for service in pools.iter().flat_map(DescriptorPool::services) {
            paths.extend(service.methods().map(|method| format!("/{}/{}", service.full_name(), method.name())));
        }
        paths.sort();
        assert_eq!(paths, ROUTES.keys().copied().collect::<Vec<_>>());
    }

    #[test]
    fn methods_without_a_row_have_an_audience() {
        assert_eq!(audience_of("/grpc.health.v1.Health/Check"), Audience::Everybody);
        assert_eq!(audience_of("/mokv.internal.v1.Peer/Vote"), Audience::Nodes);
        assert_eq!(audience_of("/mokv.internal.v1.Join/Identify"), Audience::Nodes);
        assert_eq!([audience_of("/x.Y/Z"), audience_of("")], [Role(ROOT); 2]);
        assert_eq!(audience_of("/mokv.cluster.v1.Cluster/SaveSnapshot"), Role(BACKUP));
    }

    #[test]
    fn every_http_route_is_served_by_bounded_methods() {
        let of_v1 = crate::web::ROUTES.iter().flat_map(|(_, methods)| *methods);
        for method in of_v1.chain(crate::web::gateway::PATHS.iter().map(|(_, method)| method)) {
            assert!(Route::find(&format!("/{method}")).is_some(), "{method}");
        }
    }

    #[test]
    fn every_http_route_is_in_the_openapi_description() {
        let paths = crate::web::OPENAPI.lines().filter_map(|line| line.strip_prefix("  /")?.split(['/', ':']).next());
        let routes = crate::web::ROUTES.iter().map(|(name, _)| *name);
        assert_eq!(paths.collect::<std::collections::BTreeSet<_>>(), routes.collect());
    }
}
