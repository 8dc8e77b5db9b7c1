//! Tests access control on multi-node clusters with TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use mokv_client::messages::{AccessChange, AccessMode, AddUser, Permission, RolePermission, SetPassword, UserRole};
use mokv_client::{Client, ClientTls, Compare, Error, KeyRange, Txn, TxnOp, WatchItem};
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{GetRequest, OpenSessionRequest, RequestId, SetRequest};
use mokv_proto::auth::LogInRequest;
use mokv_proto::auth::auth_client::AuthClient;
use mokv_proto::etcd::authpb;
use mokv_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use mokv_proto::etcd::etcdserverpb::auth_client::AuthClient as EtcdAuthClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdKvClient;
use mokv_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use mokv_proto::etcd::etcdserverpb::{
    AlarmRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, DeleteRangeRequest, PutRequest,
    RangeRequest, RequestOp, SnapshotRequest, TxnRequest, request_op,
};
use mokv_proto::internal::VoteRequest;
use mokv_proto::internal::peer_client::PeerClient;
use mokv_tls::{Files, NODE_NAME};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::harness::PATIENCE;
use crate::secure::{Secure, denied, folder, now};

/// A background task that increments `app/count` in a loop and panics if any request fails.
struct Counting {
    counted: Arc<AtomicI64>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Counting {
    fn start(app: &Client) -> Self {
        let (counted, is_over) = (Arc::<AtomicI64>::default(), Arc::<AtomicBool>::default());
        let (app, count, is_ended) = (app.clone().with_timeout(PATIENCE), counted.clone(), is_over.clone());
        let task = tokio::spawn(async move {
            while !is_ended.load(Ordering::Relaxed) {
                let value = app.increment("app/count", 1).await.expect("no call fails").value;
                count.store(value, Ordering::Relaxed);
            }
        });
        Self { counted, is_over, task }
    }

    /// Waits until 20 more increments have succeeded.
    async fn goes_on(&self) {
        let (before, deadline) = (self.counted.load(Ordering::Relaxed), Instant::now() + PATIENCE);
        while self.counted.load(Ordering::Relaxed) < before + 20 {
            assert!(
                !self.task.is_finished() && Instant::now() < deadline,
                "the background increments stopped succeeding"
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    async fn stop(self) -> i64 {
        self.is_over.store(true, Ordering::Relaxed);
        self.task.await.expect("no call has failed");
        self.counted.load(Ordering::Relaxed)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_enforces_roles() {
    let secure = Secure::with_permissions().await;
    secure.node().set("other", "1").await.expect("a node may do everything");
    secure.node().set("shared/a", "1").await.expect("a node may do everything");
    for app in secure.user_of_each("app") {
        app.set("app/a", "1").await.expect("its own key");
        assert!(app.get("app/a").await.expect("its own key").is_some());
        assert!(app.get("shared/a").await.expect("readable").is_some());
        assert_eq!(denied(app.set("shared/a", "2").await), "user \"app\" may not write the key \"shared/a\"");
        assert_eq!(denied(app.get("other").await), "user \"app\" may not read the key \"other\"");
        let listed = app.list(KeyRange::all()).await;
        assert_eq!(denied(listed.map(drop)), "user \"app\" may not read all keys: it lacks the keys before \"app/\"");
        assert_eq!(app.count(KeyRange::prefix("app/")).await.expect("its own").count, 1);
        denied(app.delete_range(KeyRange::prefix("a")).await);
        denied(app.add_member("127.0.0.1:1", false).await);
        denied(app.access_rules().await);
        denied(app.watch("other").await.map(drop));
        // Permissions are checked for both branches of a transaction, including the one that does not run.
        let txn = Txn::new().when(Compare::present("app/a")).then(TxnOp::set("app/a", "3"));
        denied(app.txn(txn.clone().otherwise(TxnOp::set("other", "3"))).await);
        assert!(app.txn(txn).await.expect("its own keys").succeeded);
    }
    assert_eq!(secure.node().get("other").await.expect("a read").expect("a value").value, "1");
    let stranger = secure.user("stranger").get("app/a").await;
    assert_eq!(denied(stranger), "user \"stranger\" does not exist: create it with `mokv user add stranger`");
    let nobody = secure.with_password("app", "wrong").get("app/a").await.expect_err("refused");
    assert!(matches!(&nobody, Error::Unauthenticated(reason) if reason.contains("wrong password")), "{nobody}");
    assert!(secure.with_password("app", "secret").get("app/a").await.expect("logged in").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_applies_immediately_on_every_node() {
    let mut secure = Secure::with_permissions().await;
    let (node, apps) = (secure.node(), secure.user_of_each("app"));
    let mut watches = Vec::new();
    for app in &apps {
        app.set("app/a", "1").await.expect("its own key");
        watches.push(app.watch("app/a").await.expect("its own key"));
    }
    let role = || UserRole { user: "app".into(), role: "app".into() };
    secure.change(&node, AccessChange::RevokeRole(role())).await;
    for (app, mut watch) in apps.iter().zip(watches) {
        denied(app.set("app/a", "2").await);
        denied(app.get("app/a").await);
        let ended = async {
            loop {
                match watch.next().await {
                    Ok(WatchItem::Changes(changes)) => assert!(changes.revision <= 3, "{changes:?}"),
                    other => break other,
                }
            }
        };
        denied(timeout(PATIENCE, ended).await.expect("it ends"));
    }
    // A granted role takes effect without a new login, and permission changes survive the loss of the leader.
    secure.change(&node, AccessChange::GrantRole(role())).await;
    apps[0].set("app/a", "3").await.expect("its own key");
    secure.change(&node, AccessChange::DeleteUser("app".into())).await;
    let leader = secure.cluster.leader().await;
    secure.cluster.stop_node(leader).await;
    for (_, app) in apps.iter().enumerate().filter(|(index, _)| *index != leader) {
        denied(app.set("app/a", "4").await);
    }
    assert_eq!(node.get("app/a").await.expect("a read").expect("a value").value, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_and_locks_enforce_ownership() {
    let secure = Secure::with_permissions().await;
    let (node, app) = (secure.node(), secure.user("app"));
    let other = AddUser { name: "other".into(), password: String::new(), roles: vec!["app".into()] };
    secure.change(&node, AccessChange::AddUser(other)).await;
    let other = secure.user("other");

    let lease = app.grant_lease(Duration::from_secs(3)).await.expect("a lease");
    app.set("app/here", "1").lease(lease.id()).await.expect("its own lease");
    denied(other.set("app/here", "2").lease(lease.id()).await);
    denied(other.revoke_lease(lease.id()).await);
    denied(other.renew_lease(lease.id()).await);
    denied(other.leases().await);
    assert_eq!(node.leases().await.expect("an administrator can list all leases"), [lease.id()]);
    // Revoking a lease deletes its keys, so even the lease's owner needs write permission on them.
    let role = || UserRole { user: "app".into(), role: "app".into() };
    secure.change(&node, AccessChange::RevokeRole(role())).await;
    denied(app.revoke_lease(lease.id()).await);
    secure.change(&node, AccessChange::GrantRole(role())).await;

    // Acquiring a lock only requires permission on the lock's name.
    let held = app.lock("app/job").await.expect("a lock");
    denied(app.lock("job").await.map(drop));
    held.unlock().await.expect("unlocked");

    // A deleted user can no longer renew leases, so the user's leases expire.
    secure.change(&node, AccessChange::DeleteUser("app".into())).await;
    timeout(PATIENCE, lease.lost()).await.expect("the lease ends");
    let deadline = Instant::now() + PATIENCE;
    while node.get("app/here").await.expect("a read").is_some() {
        assert!(Instant::now() < deadline, "the key outlives its lease");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_certificate_can_reset_password() {
    let secure = Secure::with_permissions().await;
    let before = secure.with_password("app", "secret");
    before.set("app/a", "1").await.expect("logged in");
    let password = SetPassword { user: "app".into(), password: "new".into() };
    secure.change(&secure.node(), AccessChange::SetPassword(password)).await;
    let refused = before.set("app/a", "2").await.expect_err("another password");
    assert!(matches!(refused, Error::Unauthenticated(_)), "{refused}");
    secure.with_password("app", "new").set("app/a", "3").await.expect("logged in");
    // Certificate authentication still works after the password change.
    secure.user("app").set("app/a", "4").await.expect("its certificate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_permissions_does_not_disrupt_authorized_clients() {
    let secure = Secure::start().await;
    let (node, app) = (secure.node(), secure.user("app"));
    let counting = Counting::start(&app);
    secure.change(&node, AccessChange::SetMode(AccessMode::ReportOnly.into())).await;
    app.set("elsewhere", "1").await.expect("nothing is refused yet");
    let all = Permission { start: "app/".into(), end: "app0".into(), read: true, write: true };
    secure.change(&node, AccessChange::AddRole("app".into())).await;
    let grant = RolePermission { role: "app".into(), permission: Some(all) };
    secure.change(&node, AccessChange::GrantPermission(grant)).await;
    let user = AddUser { name: "app".into(), password: String::new(), roles: vec!["app".into()] };
    secure.change(&node, AccessChange::AddUser(user)).await;
    secure.change(&node, AccessChange::SetMode(AccessMode::On.into())).await;
    denied(app.set("elsewhere", "2").await);
    counting.goes_on().await;
    let count = counting.stop().await;
    let stored = node.get("app/count").await.expect("a read").expect("a value").value;
    assert_eq!(stored, count.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn report_only_does_not_open_a_protected_cluster() {
    let secure = Secure::with_permissions().await;
    let (node, app) = (secure.node(), secure.user("app"));
    let report_only = || AccessChange::SetMode(AccessMode::ReportOnly.into());
    let refused = node.change_access(report_only()).await.expect_err("permissions are enforced");
    assert!(refused.to_string().contains("`mokv auth disable` first"), "{refused}");
    denied(app.get("other").await);
    secure.change(&node, AccessChange::SetMode(AccessMode::Off.into())).await;
    secure.change(&node, report_only()).await;
    app.get("other").await.expect("the operator has opened the cluster");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_store_still_enforces_permissions() {
    let secure = Secure::start_with(now(), |options| options.memory_quota = Some(1)).await.permit_app().await;
    let app = secure.user("app");
    app.set("app/a", "1").await.expect("the store was empty");
    let full = app.set("app/b", "1").await.expect_err("the store is full");
    assert!(full.to_string().contains("memory-quota"), "{full}");
    denied(app.delete("other").await);
    denied(app.get("other").await);
    app.delete("app/a").await.expect("deletes should succeed when the store is full");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_cannot_use_peer_rpcs_or_foreign_sessions() {
    let secure = Secure::with_permissions().await;
    let (node, app) = (secure.node(), secure.channel_of("app"));
    let other = AddUser { name: "other".into(), password: String::new(), roles: vec!["app".into()] };
    secure.change(&node, AccessChange::AddUser(other)).await;
    let vote = PeerClient::new(app.clone()).vote(VoteRequest::default()).await.expect_err("no node");
    assert_eq!(vote.code(), Code::PermissionDenied, "{vote}");

    // A session must be private to its user, because replaying a request ID returns the cached response.
    let opened = KvClient::new(app.clone()).open_session(OpenSessionRequest {}).await.expect("a session").into_inner();
    let request_id = Some(RequestId { client_id: opened.client_id, sequence: 1, first_unanswered: 1 });
    let write = || SetRequest { key: "app/a".into(), value: "1".into(), request_id, ..Default::default() };
    KvClient::new(app).set(write()).await.expect("its own session");
    let refused = KvClient::new(secure.channel_of("other")).set(write()).await.expect_err("another user's");
    assert!(refused.message().contains("belongs to another user"), "{refused}");

    // Idle connections that never start a handshake must not lock out other clients.
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(secure.cluster.nodes[0].addr).await.expect("a connection"));
    }
    secure.user_of_each("app")[0].set("app/a", "2").await.expect("its own key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_permissions_requires_tls_on_all_nodes() {
    let mut secure = Secure::start().await;
    secure.cluster.restart_with(|options| options.requires_tls = options.name != "node-2").await;
    let node = secure.node();
    let on = AccessChange::SetMode(AccessMode::On.into());
    let refused = node.change_access(on).await.expect_err("refused").to_string();
    assert!(refused.contains("node-2 accepts connections without TLS"), "{refused}");
    secure.user("app").set("anything", "1").await.expect("permissions are off");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_enforces_permissions_from_first_request() {
    let secure = Secure::start_with(now(), |options| options.begins_with_permissions = true).await;
    let early = secure.user("app").with_timeout(PATIENCE);
    // Even the very first request must not bypass access control. It waits until permissions are enabled and is then
    // denied.
    denied(early.set("first", "1").await);
    assert_eq!(secure.node().get("first").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_survives_certificate_expiry() {
    const YEAR: u64 = 365 * 86_400;
    let lasts = 10;
    let mut secure = Secure::start_with(now() - YEAR + lasts, |_| {}).await;
    let app = secure.user("app");
    app.set("a", "1").await.expect("a write");
    let follower = secure.cluster.follower().await;
    // Wait one extra second, because a certificate's expiry time is inclusive.
    sleep(Duration::from_secs(lasts + 1)).await;
    app.set("a", "2").await.expect("existing connections should keep working");
    // Nodes must still accept each other's expired certificates. Restart one node and stop another, so that the quorum
    // depends on the restarted node.
    secure.cluster.stop_node(follower).await;
    secure.cluster.start_node(follower).await;
    let other = (0..3).find(|index| *index != follower).expect("another one");
    secure.cluster.stop_node(other).await;
    app.clone().with_timeout(PATIENCE).set("a", "3").await.expect("a majority of nodes that accept each other");
    let late = secure.user("app").fail_fast().get("a").await.expect_err("the server's certificate has expired");
    assert!(late.to_string().contains("expired"), "{late}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_logins_do_not_block_writes() {
    let secure = Secure::with_permissions().await;
    let app = secure.user("app");
    // A node hashes each user's right password only once, so every login needs a user of its own.
    for number in 0..30 {
        let user = AddUser { name: format!("user{number}"), password: "secret".into(), roles: vec!["app".into()] };
        secure.change(&secure.node(), AccessChange::AddUser(user)).await;
    }
    let logins: Vec<_> = (0..30)
        .map(|number| {
            let client = secure.with_password(&format!("user{number}"), "secret").with_timeout(PATIENCE);
            tokio::spawn(async move { client.get("app/a").await.map(drop) })
        })
        .collect();
    let (mut writes, mut slowest) = (0, Duration::ZERO);
    while !logins.iter().all(tokio::task::JoinHandle::is_finished) {
        let began = Instant::now();
        app.set("app/b", "1").await.expect("a write");
        (writes, slowest) = (writes + 1, slowest.max(began.elapsed()));
    }
    for login in logins {
        login.await.expect("no panic").expect("logged in");
    }
    assert!(writes > 10 && slowest < Duration::from_secs(2), "{writes} writes, the slowest took {slowest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_credentials_over_plaintext() {
    let secure = Secure::with_permissions().await;
    let endpoint = Endpoint::from_shared(format!("http://{}", secure.cluster.nodes[0].addr)).expect("an address");
    let log_in = LogInRequest { user: "app".into(), password: "secret".into(), fixed_lifetime: false };
    let token =
        AuthClient::new(secure.channel_of("other")).log_in(log_in.clone()).await.expect("a token").into_inner().token;
    let plain = endpoint.connect_lazy();
    let refused = AuthClient::new(plain.clone()).log_in(log_in).await.expect_err("no TLS");
    assert!(refused.message().contains("accepts only TLS connections"), "{refused}");
    let with_token = |channel: Channel| {
        let mut request = Request::new(GetRequest { key: "app/a".into(), ..Default::default() });
        request.metadata_mut().insert("authorization", format!("bearer {token}").parse().expect("text"));
        async move { KvClient::new(channel).get(request).await.expect_err("no value").code() }
    };
    assert_eq!(with_token(plain).await, Code::Unauthenticated);
    assert_eq!(
        with_token(secure.channel_of("other")).await,
        Code::NotFound,
        "the token should take precedence over the certificate"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_node_cannot_join_with_permissions_on() {
    let secure = Secure::start_with(now(), |options| options.requires_tls = options.name != "node-3").await;
    let mut secure = secure.permit_app().await;
    let index = secure.cluster.add_node().await;
    let refused = secure.node().add_member(&secure.cluster.nodes[index].addr.to_string(), false).await;
    let refused = refused.expect_err("refused").to_string();
    assert!(refused.contains("node-3 accepts connections without TLS"), "{refused}");
}

/// The checks before a join and before enabling permissions do not see a later restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_accepts_plaintext_admits_nobody_through_it_with_permissions_on() {
    let mut secure = Secure::start().await;
    secure.cluster.restart_with(|options| options.requires_tls = false).await;
    let member = Endpoint::from_shared(format!("http://{}", secure.cluster.nodes[2].addr)).expect("an address");
    let set = || SetRequest { key: "app/a".into(), ..SetRequest::default() };
    KvClient::new(member.connect_lazy()).set(set()).await.expect("permissions are off");

    secure.cluster.restart_with(|_| {}).await;
    let mut secure = secure.permit_app().await;
    secure.cluster.restart_with(|options| options.requires_tls = false).await;
    let plain = member.connect_lazy();
    let as_client = KvClient::new(plain.clone()).set(set()).await.expect_err("refused");
    let as_node = PeerClient::new(plain).vote(VoteRequest::default()).await.expect_err("refused");
    assert_eq!([as_client.code(), as_node.code()], [Code::Unauthenticated; 2], "{as_client}, {as_node}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_close_when_their_ca_is_no_longer_trusted() {
    let secure = Secure::start().await;
    let app = secure.user("app").fail_fast();
    app.set("a", "1").await.expect("a write");
    secure.change_authority();
    assert!(secure.reload(1));
    app.set("a", "2").await.expect("both authorities are trusted for an hour");
    assert!(secure.reload(62));
    app.set("a", "3").await.expect_err("refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_rotates_under_load() {
    let secure = Secure::start().await;
    let app = secure.user("app");
    let counting = Counting::start(&app);
    counting.goes_on().await;
    let next = secure.change_authority();
    assert!(secure.reload(1));
    counting.goes_on().await;
    // Nodes only present the new certificate after a delay, which gives clients time to trust the new CA.
    folder(&secure.dir, "app", &next.client("app", now()).expect("a user's"));
    assert!(secure.reload(7));
    counting.goes_on().await;
    // After the grace period, connections that were authenticated by the old CA are closed.
    assert!(secure.reload(70));
    counting.goes_on().await;
    let count = counting.stop().await;
    let stored = secure.node().get("app/count").await.expect("a read").expect("a value").value;
    assert_eq!(stored, count.to_string());
}

/// Follows etcd's usual setup: `etcdctl user add root`, `etcdctl auth enable`, then a password login.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_clients_role_named_backup_has_only_its_own_permissions() {
    let secure = Secure::with_permissions().await;
    for (name, roles) in [("saver", vec!["backup".into()]), ("job", vec![])] {
        let user = AddUser { name: name.into(), password: String::new(), roles };
        secure.change(&secure.node(), AccessChange::AddUser(user)).await;
    }
    let mut auth = EtcdAuthClient::new(secure.channel(secure.tls("node")));
    let add = || AuthRoleAddRequest { name: "backup".into() };
    auth.role_add(add()).await.expect("a new role");
    assert_eq!(auth.role_add(add()).await.expect_err("a repeat").message(), "etcdserver: role name already exists");
    let permit = |key: &'static str| {
        let perm = authpb::Permission { key: key.into(), range_end: "app0".into(), ..Default::default() };
        AuthRoleGrantPermissionRequest { name: "backup".into(), perm: Some(perm) }
    };
    auth.role_grant_permission(permit("app/")).await.expect("a permission");
    auth.role_grant_permission(permit("")).await.expect_err("an empty key grants nothing in etcd");
    auth.user_grant_role(AuthUserGrantRoleRequest { user: "job".into(), role: "backup".into() }).await.expect("a role");
    let listed = auth.role_list(AuthRoleListRequest {}).await.expect("roles").into_inner();
    assert_eq!(listed.roles, ["app", "backup", "root"]);
    let job = auth.user_get(AuthUserGetRequest { name: "job".into() }).await.expect("a user").into_inner();
    assert_eq!(job.roles, ["backup"]);

    let save = async |user| {
        let saved = MaintenanceClient::new(secure.channel_of(user)).snapshot(SnapshotRequest {}).await;
        saved.map(drop).map_err(|status| status.code())
    };
    secure.user("job").get("app/a").await.expect("the role's prefix");
    denied(secure.user("saver").get("app/a").await);
    assert_eq!(save("job").await, Err(Code::PermissionDenied));
    auth.role_delete(AuthRoleDeleteRequest { role: "backup".into() }).await.expect("the client's own role");
    denied(secure.user("job").get("app/a").await);
    assert_eq!(save("saver").await, Ok(()));
    let revoke = AuthUserRevokeRoleRequest { name: "saver".into(), role: "backup".into() };
    auth.user_revoke_role(revoke).await.expect("the built-in role");
    assert_eq!(save("saver").await, Err(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_auth_api_configures_permissions() {
    let secure = Secure::start().await;
    let channel = |tls| secure.channel(tls);
    let mut auth = EtcdAuthClient::new(channel(secure.tls("node")));
    let text = |status: tonic::Status| (status.code(), status.message().to_owned());
    let add = |name: &str| AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
    let refused = auth.auth_enable(AuthEnableRequest {}).await.expect_err("there is no root");
    assert_eq!(text(refused), (Code::FailedPrecondition, "etcdserver: root user does not exist".into()));
    auth.user_add(add("root")).await.expect("a new user");
    let refused = auth.auth_enable(AuthEnableRequest {}).await.expect_err("it has no role");
    assert_eq!(text(refused), (Code::FailedPrecondition, "etcdserver: root user does not have root role".into()));
    auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("as etcdctl does");
    let grant = |user: &str, role: &str| AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    auth.user_grant_role(grant("root", "root")).await.expect("a role");
    auth.user_add(add("app")).await.expect("a new user");
    let hashed =
        AuthUserChangePasswordRequest { name: "app".into(), hashed_password: "x".into(), ..Default::default() };
    let refused = auth.user_change_password(hashed).await.expect_err("the password must not be removed");
    assert_eq!(refused.code(), Code::InvalidArgument);
    auth.role_add(AuthRoleAddRequest { name: "app".into() }).await.expect("a new role");
    let (key, range_end) = ("app/".into(), "app0".into());
    let perm = Some(authpb::Permission { perm_type: authpb::permission::Type::Readwrite.into(), key, range_end });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: "app".into(), perm }).await.expect("a role");
    auth.user_grant_role(grant("app", "app")).await.expect("a role");
    auth.auth_enable(AuthEnableRequest {}).await.expect("permissions are on");

    let ca = Files { ca: Some(secure.dir.path().join("ca.crt")), ..Files::default() };
    let plain = channel(ClientTls::new(ca, NODE_NAME).expect("TLS"));
    let log_in = |password: &str| AuthenticateRequest { name: "app".into(), password: password.into() };
    let refused = EtcdAuthClient::new(plain.clone()).authenticate(log_in("wrong")).await.expect_err("another password");
    let expected = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!(text(refused), (Code::InvalidArgument, expected.into()));
    let token = EtcdAuthClient::new(plain.clone()).authenticate(log_in("secret")).await.expect("a token");
    let token: MetadataValue<_> = token.into_inner().token.parse().expect("text");
    let with_token = move |mut request: Request<()>| {
        request.metadata_mut().insert("token", token.clone());
        Ok(request)
    };
    let mut kv = EtcdKvClient::with_interceptor(plain.clone(), with_token.clone());
    let mut maintenance = MaintenanceClient::with_interceptor(plain.clone(), with_token);
    let put = |key: &'static str| PutRequest { key: key.into(), value: "1".into(), ..Default::default() };
    kv.put(put("app/a")).await.expect("its own key");
    let denied = (Code::PermissionDenied, "etcdserver: permission denied".to_owned());
    assert_eq!(text(kv.put(put("other")).await.expect_err("another's key")), denied);
    let alarm = |action: AlarmAction| AlarmRequest { action: action.into(), ..Default::default() };
    maintenance.alarm(alarm(AlarmAction::Get)).await.expect("everybody may see alarms");
    let disarmed = maintenance.alarm(alarm(AlarmAction::Deactivate)).await;
    assert_eq!(text(disarmed.expect_err("only for root")), denied);
    let everything = || RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    assert_eq!(text(kv.range(everything()).await.expect_err("others' keys")), denied);
    // Permissions also apply to the transaction branch that does not run, and to reads at past revisions.
    let op = |request| vec![RequestOp { request: Some(request) }];
    for hidden in [
        request_op::Request::RequestPut(put("other")),
        request_op::Request::RequestRange(RangeRequest { revision: 1, ..everything() }),
        request_op::Request::RequestDeleteRange(DeleteRangeRequest {
            key: "app/".into(),
            range_end: vec![0].into(),
            prev_kv: true,
        }),
    ] {
        let txn = TxnRequest { failure: op(hidden), ..Default::default() };
        assert_eq!(text(kv.txn(txn).await.expect_err("others' keys")), denied);
    }
    let nobody = EtcdKvClient::new(plain).put(put("app/a")).await.expect_err("no token");
    assert_eq!(text(nobody), (Code::InvalidArgument, "etcdserver: user name is empty".into()));
}
