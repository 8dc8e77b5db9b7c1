//! Makes every call, as every kind of caller, to a node in every state.
//!
//! `table.rs` lists the calls, `expected.rs` says how each must end, and `states.rs` prepares the node. A new gRPC
//! method, HTTP route or Redis command fails these tests until it has a row in the table.
//!
//! `links.rs` and `space.rs` test the rules that a single call cannot show.

pub(crate) mod calls;
mod expected;
mod links;
mod space;
mod states;
mod table;

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt, stream};
use mokv_api::{GATEWAY_PATHS, HTTP_ROUTES};
use mokv_proto::cluster::{SetPrefixRequest, TransferLeaderRequest};
use tokio::time::timeout;
use tonic::{Code, Status};

use self::expected::{Caller, Class, Outcome, State};
use self::states::{ELECTION, Scene};
use self::table::Row;
use crate::harness::{Cluster, PATIENCE, eventually};

/// Number of calls that are made at a time.
const CALLS_AT_ONCE: usize = 16;

/// The same, if most calls only wait for their timeouts.
const WAITING_CALLS_AT_ONCE: usize = 200;

#[derive(Debug, Clone, Copy)]
enum Api {
    Grpc,
    /// etcd's JSON gateway, at this path.
    Gateway(&'static str),
    Http,
    Redis,
}

/// One call by one caller.
struct Cell {
    /// Makes the cell's keys and lease its own.
    number: u64,
    api: Api,
    row: Row,
    caller: Caller,
}

fn cells() -> Vec<Cell> {
    let mut calls = Vec::new();
    for row in table::GRPC {
        calls.push((Api::Grpc, *row));
        let paths = GATEWAY_PATHS.iter().filter(|(_, method)| *method == row.2);
        calls.extend(paths.map(|(path, _)| (Api::Gateway(path), *row)));
    }
    calls.extend(table::HTTP.iter().map(|row| (Api::Http, *row)));
    calls.extend(table::REDIS.iter().map(|row| (Api::Redis, *row)));
    let cells = calls.into_iter().flat_map(|(api, row)| Caller::ALL.map(|caller| (api, row, caller)));
    cells.zip(1..).map(|((api, row, caller), number)| Cell { number, api, row, caller }).collect()
}

impl Cell {
    fn key(&self, age: &str) -> String {
        format!("app/{age}/{:04}", self.number)
    }

    fn request(&self, scene: &Scene) -> String {
        let values = [
            ("OLD", self.key("old")),
            ("NEW", self.key("new")),
            ("ELECTION", ELECTION.into()),
            ("LEASE", self.number.to_string()),
            ("ADDRESS", scene.node().addr.to_string()),
        ];
        values.iter().fold(self.row.3.to_owned(), |request, (name, value)| {
            request.replace(&format!("${name}"), value).replace(&format!("%{name}"), &BASE64_STANDARD.encode(value))
        })
    }

    /// Returns the cell's place among those that must run alone, or `None` if it may run beside others.
    fn turn(&self, state: State) -> Option<usize> {
        let (class, _, name, _) = self.row;
        // Password checks are slow, and a node refuses to queue many.
        let is_login = matches!(class, Class::TokenLogin | Class::ConnectionLogin);
        let last = table::LAST.iter().position(|last| *last == name).filter(|_| self.caller == Caller::Root);
        if is_login && !state.is_stuck() { Some(0) } else { last.map(|position| position + 1) }
    }

    /// Makes the call. Returns a description of it if it ends wrongly.
    async fn fault(&self, scene: &Scene, state: State) -> Option<String> {
        let Self { api, row: (class, audience, name, _), caller, .. } = *self;
        let request = self.request(scene);
        let channel = scene.channel(caller);
        let call = async {
            match api {
                Api::Grpc => calls::grpc(channel, name, &request).await,
                Api::Gateway(path) => calls::http(channel, "POST", &format!("/v3/{path} {request}")).await,
                Api::Http => calls::http(channel, name, &request).await,
                Api::Redis => scene.redis(caller).await.call(&request).await,
            }
        };
        let (outcome, said) = timeout(PATIENCE, call).await.unwrap_or((Outcome::Other, "no answer".into()));
        let expected = expected::outcomes(class, audience, caller, state);
        (!expected.contains(&outcome))
            .then(|| format!("{api:?} {name} {request} by {caller:?}: expected {expected:?}, got {outcome:?} {said:?}"))
    }
}

async fn check_every_call(state: State) {
    let cells = cells();
    let mut scene = Scene::start(state).await;
    let uses = |name: &'static str| cells.iter().filter(move |cell| cell.row.3.contains(name));
    scene
        .fill(uses("OLD").map(|cell| cell.key("old")).collect(), uses("LEASE").map(|cell| cell.number).collect())
        .await;
    scene.enter_state().await;

    let (together, mut alone): (Vec<_>, Vec<_>) = cells.iter().partition(|cell| cell.turn(state).is_none());
    alone.sort_by_key(|cell| cell.turn(state));
    let mut faults = Vec::new();
    let at_once = if state.is_stuck() { WAITING_CALLS_AT_ONCE } else { CALLS_AT_ONCE };
    // Redis' writes commit in groups, in which a delete would make room for a write that is meant to be refused.
    let (growing, others) =
        together.into_iter().partition(|cell| cell.row.0 == Class::GrowingWrite && !state.is_stuck());
    for (cells, at_once) in [(growing, at_once), (others, at_once), (alone, 1)] {
        let ends = stream::iter(cells).map(|cell| cell.fault(&scene, state)).buffer_unordered(at_once);
        faults.extend(ends.collect::<Vec<_>>().await.into_iter().flatten());
    }
    assert!(
        faults.is_empty(),
        "{state:?}: {} of {} cells are wrong:\n{}",
        faults.len(),
        cells.len(),
        faults.join("\n")
    );
}

macro_rules! in_each_state {
    ($($test:ident: $state:ident,)*) => {
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                check_every_call(State::$state).await;
            }
        )*
    };
}

in_each_state! {
    on_a_healthy_node: Healthy,
    without_a_leader: NoLeader,
    without_progress: NoProgress,
    before_a_restore: AwaitsRestore,
    with_a_full_disk: DiskFull,
    at_the_quota: AtQuota,
    with_a_full_prefix: PrefixFull,
    on_a_read_replica: ReadReplica,
    during_a_shutdown: ShuttingDown,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_has_a_row() {
    let has_row = |rows: &[Row], name: &str| rows.iter().any(|row| row.2 == name);
    let methods = calls::METHODS.iter().map(|(path, _)| path.as_str()).filter(|path| !path.starts_with("grpc.health."));
    let mut missing: BTreeSet<&str> = methods.filter(|path| !has_row(table::GRPC, path)).collect();

    let routes: Vec<_> =
        table::HTTP.iter().filter_map(|row| row.3.strip_prefix("/v1/")?.split(['/', '?', ' ']).next()).collect();
    missing.extend(HTTP_ROUTES.iter().map(|(name, _)| *name).filter(|name| !routes.contains(name)));

    let scene = Scene::start(State::Healthy).await;
    let commands = scene.redis(Caller::Root).await.replies("command list").await;
    assert!(commands.len() > 70, "{commands:?}");
    missing.extend(commands.iter().map(String::as_str).filter(|name| !has_row(table::REDIS, name)));
    assert!(missing.is_empty(), "add these calls to table.rs: {missing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_leader_sends_redis_clients_away_between_transactions() {
    let mut scene = Scene::start(State::NoLeader).await;
    let mut idle = scene.redis(Caller::Root).await;
    let mut busy = scene.redis(Caller::Root).await;
    assert_eq!(idle.call("set k 1").await.0, Outcome::Served);
    assert_eq!(busy.replies("multi").await, ["+OK"]);
    let mut watching = scene.redis(Caller::Root).await;
    assert_eq!(watching.replies("watch k").await, ["+OK"]);
    scene.enter_state().await;
    timeout(PATIENCE, idle.closed()).await.expect("the idle connection is closed");
    assert_eq!(busy.replies("set k 2").await, ["+QUEUED"]);
    assert_eq!(busy.call("exec").await.0, Outcome::Unavailable);
    timeout(PATIENCE, busy.closed()).await.expect("the connection is closed after its transaction");
    assert_eq!(watching.call("get k").await.0, Outcome::Unavailable);
    timeout(PATIENCE, watching.closed()).await.expect("the connection is closed after its first error");
}

#[tokio::test(flavor = "multi_thread")]
async fn not_even_a_node_changes_the_rules_that_a_restore_will_replace() {
    let mut scene = Scene::start(State::AwaitsRestore).await;
    scene.enter_state().await;
    let rule = SetPrefixRequest { prefix: "a/".into(), max_keys: Some(1), ..SetPrefixRequest::default() };
    let refused = scene.node().cluster().set_prefix(rule).await.expect_err("the rule would be lost");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_cannot_be_checked_ends_its_connection() {
    let mut scene = Scene::start(State::AwaitsRestore).await;
    scene.enter_state().await;
    let replies = scene.redis(Caller::Root).await.replies("auth app secret; select 1").await;
    assert!(replies[0].starts_with("-LOADING"), "{replies:?}");
    assert_eq!(replies[1], "-the connection was closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_restore_from_hands_a_waiting_cluster_back() {
    let mut cluster = Cluster::without_nodes(|options| options.begins_with_backup = options.name == "node-0", None);
    cluster.add_node().await;
    cluster.add_node().await;
    cluster.join(1, false).await;
    let hand_over = || async {
        cluster.nodes[0].cluster().transfer_leader(TransferLeaderRequest { member: "node-1".into() }).await
    };
    eventually("the other node leads", hand_over).await;
    assert_eq!(cluster.nodes[1].set("k", "v").await.expect_err("it waits").code(), Code::Unavailable);
    let leads_again = || async {
        let status = cluster.nodes[0].status().await?;
        if status.leader_id == status.node_id { Ok(()) } else { Err(Status::unavailable(format!("{status:?}"))) }
    };
    eventually("the node that can restore leads", leads_again).await;
}
