//! Tests that a new cluster with `auth: true` never serves unauthenticated clients, even if nodes fail during its
//! setup, and that enabling permissions leaves no member open.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_proto::api::{GetRequest, SetRequest};
use mokv_proto::cluster::AddMemberRequest;
use mokv_proto::internal::access_rules::Mode;
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use mokv_store::access::{Principal, ROOT, Rules, RulesError};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request};

use crate::scenario::{Expected, PATIENCE, SEEDS, each_seed, ensure, from_nothing, generator, leader, until};

/// Timeout for each request.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

fn with_auth(seed: u64) -> Plan {
    Plan { auth: true, discovery: Discovery::Expect, ..Plan::quiet(seed, 3) }
}

/// Repeatedly sends unauthenticated requests to `host`. Reports a violation if any request is served, even with "key
/// not found".
async fn stranger(world: World, host: usize, mut stop: watch::Receiver<bool>) {
    let is_refusal =
        |code| matches!(code, Code::Unavailable | Code::Unauthenticated | Code::DeadlineExceeded | Code::Cancelled);
    for number in 0_u64.. {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(Duration::from_millis(5)) => {}
        }
        let Some(running) = world.cluster.running(host) else { continue };
        let mut kv = running.kv();
        let call = running.node.tasks().spawn(async move {
            if number.is_multiple_of(2) {
                let mut get = Request::new(GetRequest { key: "k".into(), ..Default::default() });
                get.set_timeout(CALL_TIMEOUT);
                return kv.get(get).await.map(drop);
            }
            let mut set = Request::new(SetRequest { key: "k".into(), value: "v".into(), ..Default::default() });
            set.set_timeout(CALL_TIMEOUT);
            kv.set(set).await.map(drop)
        });
        // Ignore join errors, which mean that the node was killed during the call.
        let Ok(answer) = call.await else { continue };
        if !answer.as_ref().is_err_and(|status| is_refusal(status.code())) {
            return world.trace.violate(format_args!("node {host} answered a stranger: {answer:?}"));
        }
    }
}

/// Changes the access rules with node privileges, retrying on random nodes until the change succeeds.
async fn change(world: &World, edit: fn(&mut Rules) -> Result<(), RulesError>) -> Expected {
    let deadline = Instant::now() + PATIENCE;
    let mut rng = generator(world);
    while Instant::now() < deadline {
        let host = rng.random_range(0..world.cluster.len());
        if let Some(running) = world.cluster.running(host) {
            let (node, timeout) = (running.node.clone(), Instant::now() + CALL_TIMEOUT);
            let changing = async move { node.change_rules(&Principal::Node, edit, timeout).await };
            if matches!(running.node.tasks().spawn(changing).await, Ok(Ok(()))) {
                return Ok(());
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    Err("the rules can't be changed".into())
}

/// Adds a user with the `root` role. An existing user is not an error, because an earlier attempt may have succeeded.
fn add_root(rules: &mut Rules) -> Result<(), RulesError> {
    match rules.add_user("alice", None, &[ROOT.into()]) {
        Err(RulesError::Exists { .. }) => Ok(()),
        added => added,
    }
}

/// Randomly stops, kills, pauses or isolates nodes, one at a time.
async fn disturb(world: &World) {
    let mut rng = generator(world);
    for _ in 0..12 {
        let host = rng.random_range(0..world.cluster.len());
        match rng.random_range(0..4) {
            0 => world.cluster.kill(host),
            1 => world.cluster.stop(host).await,
            2 => world.cluster.pause(host),
            _ => world.cluster.isolate(host),
        }
        sleep(Duration::from_millis(rng.random_range(50..800))).await;
        world.cluster.resume(host);
        world.cluster.net().heal();
        world.cluster.start(host);
    }
}

/// Forms a cluster and adds its first user while injecting faults. Returns once access control is enabled on all nodes.
async fn begin(world: &World) -> Expected {
    let (_, (), added) = tokio::join!(world.cluster.form(), disturb(world), change(world, add_root));
    added?;
    let has_permissions = |host| {
        world.cluster.running(host).is_some_and(|running| {
            let access = running.node.store().access();
            access.rules().mode() == Mode::On && access.rules().user("alice").is_some()
        })
    };
    until(world, "permissions are on everywhere", || (0..world.cluster.len()).all(has_permissions)).await
}

#[test]
fn s43_new_cluster_with_auth_never_serves_unauthenticated_clients() {
    from_nothing(SEEDS, with_auth, |world| async move {
        let (stop, stopped) = watch::channel(false);
        let strangers = join_all((0..3).map(|host| stranger(world.clone(), host, stopped.clone())));
        let beginning = async {
            let begun = begin(&world).await;
            stop.send_replace(true);
            begun
        };
        tokio::join!(strangers, beginning).1?;
        ensure(world.cluster.observer().revision() <= 1, "a write took effect")?;
        // Disable access control, because the end-of-run checks use an unauthenticated client.
        disable(&world).await
    });
}

async fn disable(world: &World) -> Expected {
    let open = |rules: &mut Rules| {
        rules.set_mode(Mode::Off);
        Ok(())
    };
    change(world, open).await
}

#[test]
fn a_node_that_accepts_plaintext_cannot_join_while_permissions_are_being_enabled() {
    let plan = |seed| Plan { host_with_plaintext: Some(3), ..Plan::quiet(seed, 3) };
    each_seed(SEEDS, plan, |world| async move {
        let leader = leader(&world).await?;
        let (enabler, slow, newcomer) = ((leader + 1) % 3, (leader + 2) % 3, world.cluster.add_host());
        world.cluster.start(newcomer);
        until(&world, "the new node runs", || world.cluster.running(newcomer).is_some()).await?;
        let rpc_addr = world.cluster.running(newcomer).ok_or("the new node is down")?.node.options().rpc_addr.clone();

        // The enabling node lists the members, and then waits for the paused one's answer until the join is over.
        world.cluster.pause(slow);
        let node = world.cluster.running(enabler).ok_or("the node is down")?.node;
        let enabling = node.tasks().clone().spawn(async move {
            let enable = |rules: &mut Rules| {
                rules.set_mode(Mode::On);
                Ok(())
            };
            node.change_rules(&Principal::Node, enable, Instant::now() + PATIENCE).await
        });
        sleep(CALL_TIMEOUT).await;
        let leader = world.cluster.running(leader).ok_or("the leader is down")?;
        let (mut operator, request) = (leader.operator(), AddMemberRequest { rpc_addr, learner: true });
        let joined = leader.node.tasks().spawn(async move { operator.add_member(request).await }).await;
        ensure(!enabling.is_finished(), "the two changes did not overlap")?;
        world.cluster.resume(slow);

        ensure(matches!(enabling.await, Ok(Ok(()))), "permissions were not enabled")?;
        let is_refused = matches!(&joined, Ok(Err(status)) if status.message().contains("connections without TLS"));
        ensure(is_refused, format_args!("permissions are on, and the join gave {joined:?}"))?;
        world.cluster.abandon(newcomer);
        disable(&world).await
    });
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "answered a stranger")]
fn planted_user_opens_new_cluster() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::UserOpensNewCluster));
    s43_new_cluster_with_auth_never_serves_unauthenticated_clients();
}
