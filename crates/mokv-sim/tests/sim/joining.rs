//! Tests which cluster a node joins, and which nodes a cluster takes back.

use std::time::Duration;

use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::time::{Instant, sleep};

use crate::discovery::{gossiping, until_voters};
use crate::scenario::{Expected, PATIENCE, SEEDS, each_seed, ensure, is_ready, leader, node_id, serves, until};

/// Time in which a node that is going to form or join a cluster does so.
const AMPLE: Duration = Duration::from_secs(10);

fn cluster_of(world: &World, host: usize) -> Option<String> {
    world.cluster.running(host)?.node.data_dir().identity().cluster_id
}

/// Returns whether the leader lists the node on `host` as a member.
fn is_member(world: &World, host: usize) -> bool {
    let leader = world.cluster.leader().and_then(|leader| world.cluster.running(leader));
    leader
        .zip(world.cluster.node_id(host))
        .is_some_and(|(leader, id)| leader.node.raft().membership().get(id).is_some())
}

/// Restarts the first node on an empty disk, with `bootstrap` and without `retry-join`.
fn wipe_first(world: &World) {
    world.cluster.kill(0);
    world.cluster.wipe(0);
    world.cluster.set_retry_join(0, &[]);
    world.cluster.start(0);
}

/// Kills a follower and removes it by hand. Returns its host.
async fn remove_while_down(world: &World) -> Expected<usize> {
    until_voters(world, 3).await?;
    let leading = leader(world).await?;
    let (host, node) = ((leading + 1) % 3, world.cluster.running(leading).ok_or("the leader is running")?.node);
    world.cluster.kill(host);
    let (name, membership) = (node_id(world, host)?.to_string(), node.membership().clone());
    let removing = async move { membership.remove_member(&name, false, Instant::now() + PATIENCE).await };
    node.tasks().spawn(removing).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    Ok(host)
}

#[test]
fn a_wiped_first_node_rejoins_instead_of_forming_a_cluster() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        until_voters(&world, 3).await?;
        let ours = cluster_of(&world, 0);
        // In the second round, the first node is usually a follower.
        for _ in 0..2 {
            wipe_first(&world);
            world.cluster.wait(Instant::now() + AMPLE, || cluster_of(&world, 0).is_some()).await;
            ensure(cluster_of(&world, 0) == ours, "the wiped node is not in its old cluster")?;
            ensure(world.cluster.join(0, Instant::now() + PATIENCE).await, "the wiped node does not vote")?;
        }
        serves(&world, 0).await
    });
}

#[test]
fn a_wiped_first_node_waits_for_a_cluster_without_a_majority() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        until_voters(&world, 3).await?;
        world.cluster.kill(1);
        wipe_first(&world);
        sleep(AMPLE).await;
        ensure(cluster_of(&world, 0).is_none(), "the wiped node has formed a cluster")?;
        world.cluster.start(1);
        until(&world, "the wiped node is ready", || is_ready(&world, 0)).await
    });
}

#[test]
fn a_wiped_first_node_forms_no_cluster_after_its_automatic_removal() {
    let plan = |seed| Plan { failed_grace: Some(Duration::from_secs(3)), ..gossiping(5)(seed) };
    each_seed(0..3, plan, |world| async move {
        until_voters(&world, 5).await?;
        world.cluster.kill(0);
        until(&world, "the node is removed", || world.cluster.leader().is_some() && !is_member(&world, 0)).await?;
        wipe_first(&world);
        let has_cluster = world.cluster.wait(Instant::now() + AMPLE, || cluster_of(&world, 0).is_some()).await;
        ensure(!has_cluster, "the wiped node is in a cluster")?;
        world.cluster.kill(0);
        world.cluster.set_retry_join(0, &[1]);
        world.cluster.start(0);
        until(&world, "the wiped node is a member", || is_member(&world, 0) && is_ready(&world, 0)).await
    });
}

#[test]
fn a_wiped_learner_rejoins_without_a_join_address() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        let (cluster, learner) = (&world.cluster, world.cluster.add_host());
        cluster.start(learner);
        until(&world, "the learner is ready", || is_ready(&world, learner)).await?;
        cluster.kill(learner);
        cluster.wipe(learner);
        cluster.set_retry_join(learner, &[]);
        cluster.start(learner);
        until(&world, "the new learner is ready", || is_ready(&world, learner)).await
    });
}

#[test]
fn a_node_that_only_shares_the_gossip_pool_joins_when_an_operator_adds_it() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        let (cluster, stranger) = (&world.cluster, world.cluster.add_host());
        cluster.set_retry_join(stranger, &[]);
        cluster.start(stranger);
        // A restarted member contacts all hosts.
        cluster.kill(1);
        cluster.start(1);
        let sees_pool = || cluster.running(stranger).and_then(|running| running.node.membership().peers());
        until(&world, "the stranger is in the pool", || sees_pool().is_some_and(|peers| peers.len() == 4)).await?;
        sleep(AMPLE).await;
        ensure(cluster_of(&world, stranger).is_none(), "the stranger has joined")?;

        let node = cluster.running(leader(&world).await?).ok_or("the leader is running")?.node;
        let (address, membership) = (format!("host-{stranger}:8400"), node.membership().clone());
        let adding = async move { membership.add_member(address, true, Instant::now() + PATIENCE).await };
        node.tasks().spawn(adding).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        serves(&world, stranger).await
    });
}

#[test]
fn a_node_that_was_removed_by_hand_stays_out() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        let (cluster, removed) = (&world.cluster, remove_while_down(&world).await?);
        // The cluster must remember the removal after other changes and a restart.
        let new = cluster.add_host();
        ensure(cluster.join(new, Instant::now() + PATIENCE).await, "the new node does not vote")?;
        let members: Vec<usize> = (0..4).filter(|host| *host != removed).collect();
        members.iter().for_each(|host| cluster.kill(*host));
        (0..4).for_each(|host| cluster.start(host));
        until(&world, "the node exits or joins", || cluster.is_gone(removed) || is_member(&world, removed)).await?;
        ensure(cluster.is_gone(removed), "the removed node is a member again")
    });
}

#[test]
fn a_removed_node_returns_if_it_has_rejoin_after_leave() {
    each_seed(SEEDS, gossiping(3), |world| async move {
        let removed = remove_while_down(&world).await?;
        world.cluster.set_rejoin_after_leave(removed);
        ensure(world.cluster.join(removed, Instant::now() + PATIENCE).await, "the node has not returned")
    });
}

#[test]
fn a_node_that_was_removed_automatically_returns() {
    let plan = |seed| Plan { failed_grace: Some(Duration::from_secs(3)), ..gossiping(3)(seed) };
    each_seed(SEEDS, plan, |world| async move {
        let (cluster, learner) = (&world.cluster, world.cluster.add_host());
        cluster.start(learner);
        until(&world, "the learner is ready", || is_ready(&world, learner)).await?;
        cluster.kill(learner);
        until(&world, "the learner is removed", || !is_member(&world, learner)).await?;
        cluster.start(learner);
        until(&world, "the learner is back", || is_member(&world, learner) && is_ready(&world, learner)).await
    });
}
