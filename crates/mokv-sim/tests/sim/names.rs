//! Tests clusters whose name server is slow, dead or wrong.

use std::time::Duration;

use mokv_sim::net::Names;
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use mokv_store::access::Principal;
use tokio::time::{Instant, sleep};

use crate::scenario::{Expected, PATIENCE, SEEDS, all_ready, each_seed, ensure, from_nothing, leader, serves};

/// The first of two name servers is down.
const SLOW: Names = Names { delay: Duration::from_secs(5), fails: false, shift: 0 };
/// No name server answers.
const DEAD: Names = Names { delay: Duration::from_secs(10), fails: true, shift: 0 };

/// Returns a plan in which the members know each other only by name.
fn without_gossip(seed: u64) -> Plan {
    Plan { discovery: [Discovery::Listed, Discovery::Operator][seed as usize % 2], ..Plan::quiet(seed, 3) }
}

/// Waits until all nodes are ready and have had time to save their addresses.
async fn settled(world: &World) -> Expected {
    all_ready(world).await?;
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

#[test]
fn no_restart_and_no_election_waits_for_a_lookup() {
    for names in [SLOW, DEAD] {
        each_seed(SEEDS, without_gossip, |world| async move {
            settled(&world).await?;
            world.cluster.net().set_names(names);
            (0..3).for_each(|host| world.cluster.cut_power(host));
            let began = Instant::now();
            all_ready(&world).await?;
            ensure(began.elapsed() < Duration::from_secs(4), format_args!("the restart took {:?}", began.elapsed()))?;
            sleep(Duration::from_secs(2)).await;
            let (old, began) = (leader(&world).await?, Instant::now());
            world.cluster.kill(old);
            serves(&world, (old + 1) % 3).await?;
            ensure(began.elapsed() < Duration::from_secs(1), format_args!("the failover took {:?}", began.elapsed()))
        });
    }
}

#[test]
fn a_cluster_forms_with_slow_lookups() {
    let plan =
        |seed| Plan { discovery: [Discovery::Listed, Discovery::Expect][seed as usize % 2], ..Plan::quiet(seed, 3) };
    from_nothing(SEEDS, plan, |world| async move {
        world.cluster.net().set_names(SLOW);
        all_ready(&world).await?;
        serves(&world, 0).await
    });
}

#[test]
fn members_follow_names_that_led_to_each_other() {
    each_seed(SEEDS, without_gossip, |world| async move {
        settled(&world).await?;
        world.cluster.net().set_names(Names { shift: 1, ..Names::default() });
        (0..3).for_each(|host| world.cluster.kill(host));
        (0..3).for_each(|host| world.cluster.start(host));
        sleep(Duration::from_secs(5)).await;
        ensure(world.cluster.leader().is_none(), "a leader was elected at the wrong addresses")?;
        world.cluster.net().set_names(SLOW);
        all_ready(&world).await?;
        serves(&world, 0).await
    });
}

#[test]
fn a_node_that_was_added_by_a_wrong_name_is_listed_under_its_own() {
    let plan = |seed| Plan { discovery: Discovery::Operator, ..Plan::quiet(seed, 3) };
    from_nothing(SEEDS, plan, |world| async move {
        world.cluster.net().set_names(Names { shift: 1, ..Names::default() });
        (0..3).for_each(|host| world.cluster.start(host));
        let has_joined = world.cluster.join(1, Instant::now() + Duration::from_secs(3)).await;
        ensure(!has_joined, "a node has joined although no name led to it")?;
        world.cluster.net().heal();
        for host in [1, 2] {
            ensure(world.cluster.join(host, Instant::now() + PATIENCE).await, format_args!("{host} did not join"))?;
        }
        all_ready(&world).await?;
        serves(&world, 2).await
    });
}

#[test]
fn the_doctor_names_the_lookups_and_nothing_else() {
    for (names, expected) in [(SLOW, "takes 5.0 s"), (DEAD, "fails: no answer")] {
        each_seed(0..2, without_gossip, |world| async move {
            settled(&world).await?;
            world.cluster.net().set_names(names);
            (0..3).for_each(|host| world.cluster.set_wall_clock(host, Duration::from_secs(3_600_000)));
            let node = world.cluster.running(0).ok_or("the node is down")?.node;
            node.diagnose(&Principal::Plain).await;
            sleep(names.delay).await;
            let findings = node.diagnose(&Principal::Plain).await.findings;
            let is_named = |line: &String| *line == format!("node-1: the lookup of host-2 {expected}");
            let is_right = matches!(&findings[..], [only] if only.kind == "dns" && only.evidence.iter().any(is_named));
            ensure(is_right, format_args!("{findings:?}"))
        });
    }
}
