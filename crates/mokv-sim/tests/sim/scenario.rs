//! Shared helpers for running scenarios, making assertions and waiting for conditions.

use std::fmt::Display;
use std::future::Future;
use std::ops::Range;
use std::sync::Once;
use std::time::Duration;

use mokv_base::environment::disk::sim::SimDisk;
use mokv_check::{Answer, Op, Outcome, Pair, Read};
use mokv_raft::types::NodeId;
use mokv_sim::client::Client;
use mokv_sim::cluster::{self, Excuse};
use mokv_sim::plan::Plan;
use mokv_sim::run::{self, World};
use mokv_sim::seed;
use rand::rngs::SmallRng;
use tokio::time::Instant;

/// The default range of seeds for a scenario.
pub(crate) const SEEDS: Range<u64> = 0..6;

/// Default timeout when waiting for a condition. Equal to the time that a cluster is given to recover.
pub(crate) const PATIENCE: Duration = run::RECOVERY_MAX;

/// The result of a scenario step. The error describes the expectation that failed.
pub(crate) type Expected<T = ()> = Result<T, String>;

/// For each seed, forms a cluster and runs the scenario on it. Panics if any check fails.
pub(crate) fn each_seed<F, R>(seeds: Range<u64>, plan: impl Fn(u64) -> Plan, scenario: F)
where
    F: Fn(World) -> R,
    R: Future<Output = Expected>,
{
    from_nothing(seeds, plan, |world| async {
        world.cluster.form().await;
        scenario(world).await
    });
}

/// For each seed, runs the scenario without starting any nodes first. Panics if any check fails.
pub(crate) fn from_nothing<F, R>(seeds: Range<u64>, plan: impl Fn(u64) -> Plan, scenario: F)
where
    F: Fn(World) -> R,
    R: Future<Output = Expected>,
{
    static HOOK: Once = Once::new();
    HOOK.call_once(cluster::note_panics);
    let only = std::env::var("MOKV_SIM_SEED").ok().map(|seed| seed.parse().expect("MOKV_SIM_SEED is a number"));
    let seeds = only.map_or(seeds, |seed| seed..seed + 1);
    let scenario = &scenario;
    for seed in seeds {
        let report = run::direct(&plan(seed), only.is_some(), |world| async move {
            if let Err(why) = scenario(world.clone()).await {
                world.trace.violate(why);
            }
        });
        if let Some(violation) = report.violation {
            panic!("{}\nseed {seed}: {violation}\nagain: MOKV_SIM_SEED={seed}", report.recent.join("\n"));
        }
    }
}

/// Returns a plan for three nodes with typical settings and no random faults.
pub(crate) fn three(seed: u64) -> Plan {
    Plan::quiet(seed, 3)
}

/// Returns a random number generator for the scenario, derived from the run's seed.
pub(crate) fn generator(world: &World) -> SmallRng {
    seed::generator(world.cluster.plan().seed, "scenario")
}

/// Returns an error with the message `what` if the condition is false.
pub(crate) fn ensure(holds: bool, what: impl Display) -> Expected {
    if holds { Ok(()) } else { Err(what.to_string()) }
}

/// Waits until the condition is true. On timeout, returns an error that includes `what`.
pub(crate) async fn until(world: &World, what: impl Display, holds: impl Fn() -> bool) -> Expected {
    let is_reached = world.cluster.wait(Instant::now() + PATIENCE, holds).await;
    ensure(is_reached, format_args!("timed out after {PATIENCE:?} waiting for: {what}"))
}

/// Waits until there is a leader and returns its host.
pub(crate) async fn leader(world: &World) -> Expected<usize> {
    until(world, "a leader", || world.cluster.leader().is_some()).await?;
    world.cluster.leader().ok_or_else(|| "the leader is gone".into())
}

/// Waits until the given number of additional writes have been committed.
pub(crate) async fn progress(world: &World, writes: u64) -> Expected {
    let goal = world.cluster.observer().revision() + writes;
    until(world, "writes go on", || world.cluster.observer().revision() >= goal).await
}

/// Returns `true` if the node on `host` is running and ready to serve requests.
pub(crate) fn is_ready(world: &World, host: usize) -> bool {
    world.cluster.is_ready(host)
}

/// Starts any stopped nodes and waits until all nodes are ready.
pub(crate) async fn all_ready(world: &World) -> Expected {
    (0..world.cluster.len()).for_each(|host| world.cluster.start(host));
    until(world, "all nodes are ready", || (0..world.cluster.len()).all(|host| is_ready(world, host))).await
}

/// Creates a client that sends all requests to `host`. `number` identifies the client in the history.
pub(crate) fn client_at(world: &World, host: usize, number: u64) -> Client {
    Client::alone(number, &world.cluster, &world.recorder).at(host).with_timeout(Duration::from_secs(5))
}

/// Sets `key` to a unique value, retrying until the write is acknowledged. Returns the value.
pub(crate) async fn set(client: &mut Client, key: &str) -> Expected<String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let value = client.token();
        match client.write(Op::set(key, value.clone()), true).await {
            Outcome::Ok { .. } => return Ok(value),
            outcome => ensure(Instant::now() < deadline, format_args!("can't set {key}: {outcome:?}"))?,
        }
    }
}

/// Performs a linearizable read of `key`, retrying until it succeeds.
pub(crate) async fn get(client: &mut Client, key: &str) -> Expected<Option<Pair>> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match client.get(key, Read::linearizable()).await {
            Outcome::Ok { answer: Answer::Get { pair, .. } } => return Ok(pair),
            outcome => ensure(Instant::now() < deadline, format_args!("can't get {key}: {outcome:?}"))?,
        }
    }
}

/// Verifies that the node on `host` can write a key and read it back.
pub(crate) async fn serves(world: &World, host: usize) -> Expected {
    let mut client = client_at(world, host, 700 + host as u64);
    let key = format!("served-{host}");
    let value = set(&mut client, &key).await?;
    let found = get(&mut client, &key).await?;
    ensure(found.is_some_and(|pair| pair.value == value), format_args!("host {host} does not read what it wrote"))
}

/// Returns the ID of the node on `host`.
pub(crate) fn node_id(world: &World, host: usize) -> Expected<NodeId> {
    world.cluster.node_id(host).ok_or_else(|| format!("host {host} has no node"))
}

/// Returns the term of the node on `host`, or `None` if it is not running.
pub(crate) fn term_of(world: &World, host: usize) -> Option<u64> {
    world.cluster.running(host).map(|running| running.node.raft().term())
}

/// Starts a node on `disk`, expects startup to fail, and returns the error message.
pub(crate) async fn refused(world: &World, host: usize, disk: SimDisk) -> Expected<String> {
    world.cluster.set_disk(host, disk);
    world.cluster.excuse(host, Excuse::Damage);
    world.cluster.start(host);
    until(world, format_args!("host {host} starts or exits"), || {
        world.cluster.ended(host).is_some() || world.cluster.running(host).is_some()
    })
    .await?;
    world.cluster.ended(host).ok_or_else(|| format!("host {host} started on a disk that it should have rejected"))
}

/// Wipes the host's disk, removes its old node from the cluster, and adds a new node in its place.
pub(crate) async fn replace(world: &World, host: usize) -> Expected {
    let lost = node_id(world, host)?;
    world.cluster.replace_disk(host);
    join_instead_of(world, host, lost).await
}

/// Removes the member `lost` and adds the node on `host` in its place.
pub(crate) async fn join_instead_of(world: &World, host: usize, lost: NodeId) -> Expected {
    let deadline = Instant::now() + PATIENCE;
    ensure(world.cluster.remove(lost, deadline).await, "the lost node can't be removed")?;
    ensure(world.cluster.join(host, deadline).await, "the new node can't join")
}

/// Defines tests that plant a bug, and expect a scenario to catch it. Each failure names the first seed that did.
macro_rules! planted {
    ($($test:ident: $mutant:ident by $scenario:ident, $expected:literal;)*) => {$(
        #[cfg(mokv_mutants)]
        #[test]
        #[should_panic(expected = $expected)]
        fn $test() {
            use mokv_base::environment::mutants::{Mutant, activate};
            activate(Some(Mutant::$mutant));
            $scenario();
        }
    )*};
}
pub(crate) use planted;
