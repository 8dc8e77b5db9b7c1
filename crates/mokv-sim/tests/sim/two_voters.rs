//! Tests clusters that shrink from three voters to two and to one while autopilot runs.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::problems::Problem;
use mokv_sim::run::World;
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use crate::discovery::{gossiping, until_voters, voters};
use crate::scenario::{Expected, all_ready, client_at, each_seed, ensure, generator, leader, serves, set, until};
use crate::voters::remove;

/// Simulated time within which autopilot would have demoted a voter.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// Waits for three voters, and returns their hosts in random order.
async fn three_voters(world: &World) -> Expected<[usize; 3]> {
    until_voters(world, 3).await?;
    all_ready(world).await?;
    let mut hosts = [0, 1, 2];
    hosts.shuffle(&mut generator(world));
    Ok(hosts)
}

async fn leave(world: &World, host: usize) -> Expected {
    world.cluster.leave(host).await.map_err(|status| format!("{host} cannot leave: {}", status.message()))?;
    until(world, "the node exits", || world.cluster.is_gone(host)).await
}

/// Makes the nodes on `hosts` leave at almost the same time.
async fn leave_together(world: &World, hosts: [usize; 2]) -> Vec<Expected> {
    let mut random = generator(world);
    join_all(hosts.map(|host| {
        let delay = Duration::from_millis(random.random_range(0..10));
        async move {
            sleep(delay).await;
            leave(world, host).await
        }
    }))
    .await
}

async fn keeps_voters(world: &World, count: usize) -> Expected {
    sleep(SETTLED_AFTER).await;
    ensure(voters(world) == count, format_args!("{} voters instead of {count}", voters(world)))
}

#[test]
fn three_voters_shrink_one_by_one_and_grow_again() {
    each_seed(0..16, gossiping(3), |world| async move {
        let cluster = &world.cluster;
        let [first, second, last] = three_voters(&world).await?;
        let mut client = client_at(&world, last, 1);
        for (host, remaining) in [(first, 2), (second, 1)] {
            if cluster.plan().seed % 2 == 0 {
                leave(&world, host).await?;
            } else {
                remove(&world, leader(&world).await?, host).await?.map_err(|status| status.to_string())?;
                until(&world, "the node exits", || cluster.is_gone(host)).await?;
            }
            keeps_voters(&world, remaining).await?;
            set(&mut client, "key").await?;
        }
        [cluster.add_host(), cluster.add_host()].into_iter().for_each(|host| cluster.start(host));
        until_voters(&world, 3).await
    });
}

#[test]
fn a_cluster_that_shrinks_on_purpose_records_no_problem() {
    each_seed(0..4, gossiping(3), |world| async move {
        let (cluster, [stopped, leaving, last]) = (&world.cluster, three_voters(&world).await?);
        cluster.set_retry_join(last, &[stopped]);
        cluster.stop(last).await;
        cluster.start(last);
        all_ready(&world).await?;
        cluster.stop(stopped).await;
        let leading = leader(&world).await?;
        remove(&world, leading, stopped).await?.map_err(|status| status.to_string())?;
        cluster.abandon(stopped);
        let problems = |host| cluster.running(host).map(|running| running.node.tasks().problems().clone());
        let (of_leader, of_last) = problems(leading).zip(problems(last)).ok_or("a node is down")?;
        keeps_voters(&world, 2).await?;
        ensure(of_leader.total(Problem::BlockedChange) == 0, "the removed node could not be added")?;
        leave(&world, leaving).await?;
        sleep(6 * SETTLED_AFTER).await;
        let left = of_last.list();
        ensure(left.iter().all(|problem| problem.kind != Problem::Join), format_args!("{left:?}"))
    });
}

#[test]
fn two_voters_outlast_the_removal_of_a_dead_third_and_power_cuts() {
    each_seed(0..8, gossiping(3), |world| async move {
        let cluster = &world.cluster;
        let [dead, one, other] = three_voters(&world).await?;
        let mut client = client_at(&world, one, 1);
        cluster.kill(dead);
        set(&mut client, "key").await?;
        remove(&world, leader(&world).await?, dead).await?.map_err(|status| status.to_string())?;
        cluster.abandon(dead);
        for hosts in [&[one][..], &[other], &[one, other]] {
            hosts.iter().for_each(|host| cluster.cut_power(*host));
            hosts.iter().for_each(|host| cluster.start(*host));
            keeps_voters(&world, 2).await?;
            set(&mut client, "key").await?;
        }
        Ok(())
    });
}

/// The chart stops both surplus pods at once when it is scaled from three to one.
#[test]
fn two_of_three_voters_leave_at_the_same_time() {
    each_seed(0..32, gossiping(3), |world| async move {
        let [first, second, last] = three_voters(&world).await?;
        leave_together(&world, [first, second]).await.into_iter().collect::<Expected>()?;
        serves(&world, last).await
    });
}

#[test]
fn one_voter_stays_if_the_last_two_leave_at_the_same_time() {
    each_seed(0..16, gossiping(3), |world| async move {
        let [first, one, other] = three_voters(&world).await?;
        leave(&world, first).await?;
        keeps_voters(&world, 2).await?;
        let is_last = |why: &str| why.contains("is the last member") || why.contains("may vote");
        match &leave_together(&world, [one, other]).await[..] {
            [Ok(()), Err(why)] if is_last(why) => serves(&world, other).await,
            [Err(why), Ok(())] if is_last(why) => serves(&world, one).await,
            answers => Err(format!("the requests ended with {answers:?}")),
        }
    });
}

#[test]
fn a_learner_that_has_just_died_is_not_promoted() {
    each_seed(0..4, gossiping(3), |world| async move {
        let cluster = &world.cluster;
        three_voters(&world).await?;
        let learner = cluster.add_host();
        cluster.start(learner);
        all_ready(&world).await?;
        keeps_voters(&world, 3).await?;
        let leader = leader(&world).await?;
        cluster.kill(learner);
        remove(&world, leader, (leader + 1) % 3).await?.map_err(|status| status.to_string())?;
        keeps_voters(&world, 2).await
    });
}
