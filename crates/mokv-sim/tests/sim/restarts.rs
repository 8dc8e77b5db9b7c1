//! Tests reads and elections on restarted nodes that the leader hasn't contacted yet.

use std::time::Duration;

use mokv_check::{Op, Outcome, Read};
use mokv_sim::run::World;
use tokio::time::{Instant, sleep};

use crate::scenario::{
    Expected, SEEDS, client_at, each_seed, ensure, leader, planted, serves, set, term_of, three, until,
};

/// Time limit for a request that should succeed or fail without blocking.
const AT_ONCE: Duration = Duration::from_millis(100);

/// The node restarts at a new address where the leader can't find it. It must reject reads quickly instead of blocking.
#[test]
fn s45_a_restarted_node_refuses_reads_until_a_leader_has_reached_it() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        set(&mut client_at(&world, 0, 100), "key").await?;
        let moving = (0..3).find(|host| Some(*host) != cluster.leader()).ok_or("a follower")?;
        cluster.kill(moving);
        write_without(&world, moving).await?;
        let moved = cluster.add_host();
        cluster.set_disk(moved, cluster.disk(moving));
        cluster.start(moved);
        until(&world, "the node is running", || cluster.running(moved).is_some()).await?;
        let mut client = client_at(&world, moved, 101);
        for _ in 0..20 {
            let began = Instant::now();
            let read = client.get("key", Read::linearizable()).await;
            let took = began.elapsed();
            ensure(matches!(read, Outcome::Failed { .. }), format_args!("it answers {read:?}"))?;
            ensure(took < AT_ONCE, format_args!("the read took {took:?} to return {read:?}"))?;
            sleep(AT_ONCE).await;
        }
        cluster.abandon(moved);
        cluster.set_disk(moving, cluster.disk(moved));
        cluster.start(moving);
        Ok(())
    });
}

/// Performs a few writes while the node on the host `missing` is down.
async fn write_without(world: &World, missing: usize) -> Expected {
    let host = (0..3).find(|host| *host != missing).ok_or("another host")?;
    let mut client = client_at(world, host, 102);
    for _ in 0..5 {
        set(&mut client, "key").await?;
    }
    Ok(())
}

/// Reads on a restarted follower must not block while the leader's replication to it is still backing off.
#[test]
fn s45_reads_do_not_block_while_a_restarted_node_catches_up() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        set(&mut client_at(&world, 0, 100), "key").await?;
        let restarted = (0..3).find(|host| Some(*host) != cluster.leader()).ok_or("a follower")?;
        cluster.kill(restarted);
        write_without(&world, restarted).await?;
        cluster.start(restarted);
        until(&world, "the node is running", || cluster.running(restarted).is_some()).await?;
        let mut client = client_at(&world, restarted, 101);
        for _ in 0..100 {
            let began = Instant::now();
            let read = client.get("key", Read::linearizable()).await;
            ensure(began.elapsed() < AT_ONCE, format_args!("the read took {:?} to return {read:?}", began.elapsed()))?;
            sleep(AT_ONCE / 10).await;
        }
        let read = client.get("key", Read::linearizable()).await;
        ensure(matches!(read, Outcome::Ok { .. }), format_args!("it still answers {read:?}"))
    });
}

#[test]
fn s45_reads_wait_for_the_election_after_all_nodes_were_restarted() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        set(&mut client_at(&world, 0, 100), "key").await?;
        (0..3).for_each(|host| cluster.kill(host));
        (0..3).for_each(|host| cluster.start(host));
        until(&world, "all run", || (0..3).all(|host| cluster.running(host).is_some())).await?;
        for host in 0..3 {
            let read = client_at(&world, host, 101 + host as u64).get("key", Read::linearizable()).await;
            ensure(matches!(read, Outcome::Ok { .. }), format_args!("host {host} answers {read:?}"))?;
        }
        Ok(())
    });
}

/// Only the restarted node has the last write, so no other node can win the election. With odd seeds, the
/// other voter is far away.
#[test]
fn a_restarted_follower_replaces_a_silent_leader_within_an_election_timeout() {
    each_seed(SEEDS, three, |world| async move {
        let (cluster, old) = (&world.cluster, leader(&world).await?);
        let [restarted, behind] = [1, 2].map(|step| (old + step) % 3);
        let timeout = cluster.plan().node_options(restarted, String::new()).raft.election_timeout_max;
        cluster.net().cut(old, behind);
        set(&mut client_at(&world, old, 100), "key").await?;
        cluster.isolate(old);
        cluster.kill(restarted);
        let delay = Duration::from_millis(60 * (cluster.plan().seed % 2));
        cluster.net().slow_down(restarted, behind, delay);
        cluster.net().slow_down(behind, restarted, delay);
        sleep(timeout).await;
        cluster.start(restarted);
        until(&world, "the node is running", || cluster.running(restarted).is_some()).await?;
        let began = Instant::now();
        until(&world, "the restarted node leads", || cluster.leader() == Some(restarted)).await?;
        cluster.net().heal();
        // The pre-vote and the vote each take a round trip.
        ensure(began.elapsed() < timeout + 4 * delay, format_args!("the election took {:?}", began.elapsed()))
    });
}

/// The restarted node has heard of a later term, so it rejects the old leader. It cannot win an election itself, because
/// the old leader has the longer log. The third node is dead, so the old leader must learn the term from the rejection.
#[test]
fn a_restarted_node_tells_an_outdated_leader_of_the_later_term() {
    each_seed(SEEDS, three, |world| async move {
        let (cluster, old) = (&world.cluster, leader(&world).await?);
        let followers @ [restarted, dead] = [1, 2].map(|step| (old + step) % 3);
        let mut client = client_at(&world, old, 100);
        set(&mut client, "key").await?;
        cluster.isolate(old);
        let unreplicated = Op::set("key", client.token());
        client.with_timeout(AT_ONCE).write(unreplicated, false).await;
        interrupt_election(&world, followers).await?;
        start_and_greet(&world, followers).await?;
        ensure(cluster.leader() == Some(old), "the old leader was replaced too early")?;
        cluster.kill(dead);
        cluster.net().heal();
        serves(&world, restarted).await
    });
}

/// Winning that term would make the node a second leader beside the one that it may have elected.
#[test]
fn a_rolled_back_node_does_not_win_a_term_that_was_reported_at_its_start() {
    each_seed(SEEDS, three, |world| async move { Rollback::cause(&world).await?.wins_a_later_term(&world).await });
}

#[test]
fn a_rolled_back_node_remembers_the_reported_term_after_another_restart() {
    each_seed(SEEDS, three, |world| async move {
        let (cluster, rollback) = (&world.cluster, Rollback::cause(&world).await?);
        let saved = || cluster.running(rollback.host)?.node.data_dir().identity().reported_term;
        until(&world, "the reported term is saved", || saved().is_some()).await?;
        cluster.kill(rollback.host);
        cluster.start(rollback.host);
        rollback.wins_a_later_term(&world).await
    });
}

planted! {
    planted_reported_term_forgotten: ReportedTermForgotten by a_rolled_back_node_remembers_the_reported_term_after_another_restart, "was reported";
}

/// A disk rollback has erased a node's vote. The only member that knew of that term has reported it and died.
struct Rollback {
    host: usize,
    /// The leader of the term before. It is down.
    old_leader: usize,
    reported: Option<u64>,
}

impl Rollback {
    async fn cause(world: &World) -> Expected<Self> {
        let (cluster, old_leader) = (&world.cluster, leader(world).await?);
        let followers @ [host, dead] = [1, 2].map(|step| (old_leader + step) % 3);
        serves(world, host).await?;
        let image = cluster.disk(host).copy();
        cluster.kill(old_leader);
        interrupt_election(world, followers).await?;
        cluster.set_disk(host, image);
        start_and_greet(world, followers).await?;
        let reported = term_of(world, dead);
        cluster.kill(dead);
        Ok(Self { host, old_leader, reported })
    }

    /// Starts the old leader, and checks that the rolled-back node is elected above the reported term.
    async fn wins_a_later_term(self, world: &World) -> Expected {
        let (cluster, reported) = (&world.cluster, self.reported);
        // Keep the old leader from campaigning, because the refusal would tell it of the reported term.
        cluster.net().block_dialling(self.old_leader, self.host);
        cluster.start(self.old_leader);
        let won = term_of(world, leader(world).await?);
        cluster.net().heal();
        ensure(won > reported, format_args!("the node won term {won:?}, although {reported:?} was reported"))
    }
}

/// Starts both `voters`, and waits until the first has finished its startup check.
async fn start_and_greet(world: &World, voters: [usize; 2]) -> Expected {
    let cluster = &world.cluster;
    voters.into_iter().for_each(|host| cluster.start(host));
    until(world, "both voters run", || voters.iter().all(|host| cluster.running(*host).is_some())).await?;
    let first = cluster.running(voters[0]).ok_or("the first voter is down")?;
    first.node.rejoin_check().over().await.map_err(|status| status.to_string())
}

/// Kills both `voters` after they have entered a new term, but before either has won the election.
async fn interrupt_election(world: &World, voters: [usize; 2]) -> Expected {
    let cluster = &world.cluster;
    let delay_votes = |delay| {
        cluster.net().slow_down(voters[0], voters[1], delay);
        cluster.net().slow_down(voters[1], voters[0], delay);
    };
    let old_term = term_of(world, voters[0]);
    delay_votes(Duration::from_millis(60));
    until(world, "a new term", || voters.iter().all(|host| term_of(world, *host) > old_term)).await?;
    voters.into_iter().for_each(|host| cluster.kill(host));
    delay_votes(Duration::ZERO);
    Ok(())
}
