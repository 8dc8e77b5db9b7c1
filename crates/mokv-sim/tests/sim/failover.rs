//! Tests how quickly a failed leader is replaced.

use std::time::Duration;

use mokv_proto::phrases::PROCESS_ENDED;
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::scenario::{Expected, SEEDS, all_ready, each_seed, ensure, generator, leader, set, three, until};

/// Time limit for a fast failover. It is well below the time that followers wait for an unresponsive leader.
const AT_ONCE: Duration = Duration::from_millis(300);

/// Waits until all nodes are ready, and returns the leader's host.
async fn settled(world: &World) -> Expected<usize> {
    all_ready(world).await?;
    leader(world).await
}

async fn replaced(world: &World, old: usize) -> Expected<Duration> {
    let began = Instant::now();
    until(world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
    Ok(began.elapsed())
}

#[test]
fn s36_crashed_leader_is_replaced_immediately() {
    each_seed(SEEDS, three, |world| async move {
        let old = settled(&world).await?;
        world.cluster.kill(old);
        let took = replaced(&world, old).await?;
        ensure(took < AT_ONCE, format_args!("it took {took:?}"))?;
        set(&mut crate::scenario::client_at(&world, (old + 1) % 3, 800), "key").await.map(drop)
    });
}

#[test]
fn the_journal_says_that_the_process_of_a_crashed_leader_has_ended() {
    each_seed(SEEDS, three, |world| async move {
        let old = settled(&world).await?;
        let nodes: Vec<_> = world.cluster.all_running().into_iter().map(|(_, running)| running.node).collect();
        let each_says =
            |words| nodes.iter().map(move |node| node.journal().events().iter().any(|it| it.text.contains(words)));
        until(&world, "the journals name the leader", || each_says("leads").all(|says| says)).await?;
        world.cluster.kill(old);
        until(&world, "a journal has the exit", || each_says(PROCESS_ENDED).any(|says| says)).await
    });
}

/// Fast failover must work repeatedly, even if the new leader was itself killed and restarted shortly before.
#[test]
fn s36_fast_failover_works_repeatedly() {
    each_seed(SEEDS, three, |world| async move {
        let mut random = generator(&world);
        for _ in 0..8 {
            let old = settled(&world).await?;
            sleep(Duration::from_millis(random.random_range(0..2_000))).await;
            let old = world.cluster.leader().unwrap_or(old);
            world.cluster.kill(old);
            let took = replaced(&world, old).await?;
            ensure(took < AT_ONCE, format_args!("it took {took:?}"))?;
            sleep(Duration::from_millis(random.random_range(0..500))).await;
        }
        Ok(())
    });
}

/// Failover must be fast even if a supervisor restarts the leader before any follower notices the crash.
#[test]
fn s36_restarted_leader_is_replaced_immediately() {
    each_seed(SEEDS, three, |world| async move {
        let old = settled(&world).await?;
        let term = world.cluster.running(old).map_or(0, |leading| leading.node.raft().term());
        world.cluster.kill(old);
        world.cluster.start(old);
        let began = Instant::now();
        until(&world, "there is a later leader", || {
            let leading = world.cluster.leader().and_then(|host| world.cluster.running(host));
            leading.is_some_and(|leading| leading.node.raft().term() > term)
        })
        .await?;
        ensure(began.elapsed() < AT_ONCE, format_args!("it took {:?}", began.elapsed()))
    });
}

#[test]
fn s36_unresponsive_leader_is_replaced_only_after_a_timeout() {
    each_seed(SEEDS, three, |world| async move {
        let old = settled(&world).await?;
        let patience = world.cluster.plan().node_options(old, String::new()).raft.patience();
        match world.cluster.plan().seed % 2 {
            0 => world.cluster.pause(old),
            _ => world.cluster.isolate(old),
        }
        let took = replaced(&world, old).await?;
        world.cluster.resume(old);
        world.cluster.net().heal();
        ensure(took >= patience, format_args!("it was given up after {took:?}"))
    });
}
