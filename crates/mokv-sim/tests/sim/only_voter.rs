//! Tests clusters that have only one voter, and its removal.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::types::error::RequestError;
use mokv_cluster::discovery::NodeRole;
use mokv_node::Node;
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::scenario::{PATIENCE, SEEDS, each_seed, ensure, generator, node_id, serves, until};

/// Adds a learner through the voter on `through`. Returns the voter and the learner's host.
pub(crate) async fn add_learner(world: &World, through: usize) -> Result<(Node, usize), String> {
    let voter = world.cluster.running(through).ok_or("the voter is down")?.node;
    let host = world.cluster.add_host();
    world.cluster.start(host);
    until(world, "the learner runs", || world.cluster.running(host).is_some()).await?;
    let address = world.cluster.running(host).ok_or("the learner is down")?.node.options().rpc_addr.clone();
    let added = voter.membership().add_member(address, true, Instant::now() + PATIENCE).await;
    added.map_err(|error| error.to_string())?;
    Ok((voter, host))
}

/// Like [`add_learner`], but also waits until the voter knows that the learner has caught up.
async fn add_heir(world: &World) -> Result<(Node, usize), String> {
    let (voter, host) = add_learner(world, 0).await?;
    let has_caught_up = || voter.raft().members().iter().all(|member| member.has_caught_up());
    until(world, "the learner catches up", has_caught_up).await?;
    Ok((voter, host))
}

#[test]
fn the_only_voter_serves_a_returning_learner_at_once() {
    let plan = |seed| Plan::quiet(seed, 1);
    each_seed(SEEDS, plan, |world| async move {
        let (_, host) = add_heir(&world).await?;
        for seconds in 1..8 {
            world.cluster.kill(host);
            sleep(Duration::from_secs(seconds)).await;
            let began = Instant::now();
            world.cluster.start(host);
            let running = || world.cluster.running(host);
            let has_contact = || running().is_some_and(|it| it.node.raft().leader_contact().was_after(began));
            let end = began + 5 * world.cluster.plan().heartbeat;
            ensure(world.cluster.wait(end, has_contact).await, format_args!("no heartbeat after {seconds} s away"))?;
        }
        Ok(())
    });
}

/// Without gossip, only the replica itself knows that it is one.
#[test]
fn a_read_replica_never_succeeds_the_only_voter() {
    let replica = NodeRole { never_votes: true, ..NodeRole::default() };
    let plan = |seed| Plan { roles: vec![NodeRole::default(), replica.clone()], ..Plan::quiet(seed, 1) };
    each_seed(SEEDS, plan, |world| async move {
        let (voter, _) = add_learner(&world, 0).await?;
        let deadline = Instant::now() + PATIENCE;
        let name = voter.node_id().to_string();
        for answer in
            [voter.membership().leave(deadline).await, voter.membership().remove_member(&name, false, deadline).await]
        {
            let is_refused = matches!(&answer, Err(RequestError::Refused(why)) if why.contains("may vote"));
            ensure(is_refused, format_args!("removing the only voter ended with {answer:?}"))?;
        }
        Ok(())
    });
}

/// Removes the only voter, and its heir on `host` after `pause`. Checks that only the voter's removal is refused.
async fn remove_both(world: &World, voter: &Node, host: usize, pause: impl Future<Output = ()>) -> Result<(), String> {
    let [own, heir] = [voter.node_id(), node_id(world, host)?].map(|id| id.to_string());
    let remove = async |name| voter.membership().remove_member(name, false, Instant::now() + PATIENCE).await;
    let removing_heir = async {
        pause.await;
        remove(&heir).await
    };
    let (answer, removed) = tokio::join!(biased; remove(&own), removing_heir);
    world.cluster.abandon(host);
    let is_refused = matches!(&answer, Err(RequestError::Refused(why)) if why.contains("may vote"));
    ensure(removed.is_ok() && is_refused, format_args!("the removals ended with {answer:?} and {removed:?}"))
}

#[test]
fn the_only_voter_stays_if_its_heir_is_removed_at_the_same_time() {
    let plan = |seed| Plan::quiet(seed, 1);
    each_seed(SEEDS, plan, |world| async move {
        let (voter, host) = add_heir(&world).await?;
        // The voter's removal chooses its heir first, but waits for that node's answer.
        remove_both(&world, &voter, host, async {}).await
    });
}

#[test]
fn the_only_voter_does_not_blame_an_heir_that_was_removed_during_the_check() {
    let plan = |seed| Plan::quiet(seed, 1);
    each_seed(SEEDS, plan, |world| async move {
        let (voter, host) = add_heir(&world).await?;
        // The heir is chosen after one round trip, and its next heartbeat takes another.
        let round_trip = Duration::from_millis(100);
        world.cluster.net().slow_down(0, host, round_trip);
        remove_both(&world, &voter, host, sleep(3 * round_trip / 2)).await
    });
}

#[test]
fn one_member_stays_if_the_last_two_leave_at_the_same_time() {
    let plan = |seed| Plan::quiet(seed, 1);
    each_seed(0..16, plan, |world| async move {
        let (_, learner) = add_heir(&world).await?;
        let mut random = generator(&world);
        let leaving = [0, learner].map(|host| {
            let (delay, cluster) = (Duration::from_millis(random.random_range(0..10)), &world.cluster);
            async move {
                sleep(delay).await;
                cluster.leave(host).await.map_err(|status| status.message().to_owned())
            }
        });
        let (gone, staying) = match &join_all(leaving).await[..] {
            [Ok(()), Err(why)] if why.contains("is the last member") => (0, learner),
            [Err(why), Ok(())] if why.contains("is the last member") || why.contains("may vote") => (learner, 0),
            answers => return Err(format!("the requests ended with {answers:?}")),
        };
        world.cluster.abandon(gone);
        serves(&world, staying).await
    });
}

#[test]
fn a_learner_that_was_just_added_succeeds_the_only_voter() {
    let plan = |seed| Plan::quiet(seed, 1);
    each_seed(SEEDS, plan, |world| async move {
        let (voter, host) = add_learner(&world, 0).await?;
        let name = voter.node_id().to_string();
        let removed = voter.membership().remove_member(&name, false, Instant::now() + PATIENCE).await;
        removed.map_err(|error| format!("the removal ended with {error}"))?;
        world.cluster.abandon(0);
        until(&world, "the learner leads", || world.cluster.leader() == Some(host)).await
    });
}
