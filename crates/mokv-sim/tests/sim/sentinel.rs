//! Tests what Redis clients need in order to change nodes: a Sentinel's answers, and shared scripts and cursors.

use std::time::Duration;

use mokv_sim::cluster::REDIS_PORT;
use mokv_sim::redis_client::Connection;
use mokv_sim::run::World;
use tokio::time::{Instant, sleep, timeout};

use crate::redis::{call, connect, insist, on_three_nodes};
use crate::scenario::{Expected, all_ready, ensure, leader};

const SECOND: Duration = Duration::from_secs(1);

/// Returns the host that the node on `sentinel` names as the master of `shop`.
async fn master(world: &World, sentinel: usize) -> Expected<Option<usize>> {
    let reply = call(&mut connect(world, sentinel)?, "SENTINEL get-master-addr-by-name shop").await?;
    Ok(reply.strip_prefix('$').and_then(|port| port.parse::<u16>().ok()).map(|port| (port - REDIS_PORT).into()))
}

/// Waits until the nodes know each other, and returns the leader.
async fn settled(world: &World) -> Expected<usize> {
    all_ready(world).await?;
    sleep(SECOND).await;
    leader(world).await
}

/// Writes as a Sentinel client does that subscribes to nothing: it asks for the master only when its connection is
/// closed. Returns when a write has succeeded.
async fn write(world: &World, connection: &mut Connection, sentinels: [usize; 3]) -> Expected {
    while !connection.call("SET a 1").await.is_ok_and(|reply| reply == "+OK") {
        if connection.call("ECHO open").await.is_err() {
            sleep(Duration::from_millis(10)).await;
            for sentinel in sentinels {
                if let Ok(Some(host)) = master(world, sentinel).await {
                    *connection = connect(world, host).unwrap_or(connect(world, sentinel)?);
                    break;
                }
            }
        }
    }
    Ok(())
}

#[test]
fn a_client_writes_again_soon_after_its_node_is_killed_or_cut_off() {
    on_three_nodes(|world| async move {
        for (kills, is_leader) in [(true, true), (false, true), (false, false)] {
            let leader = settled(&world).await?;
            for sentinel in 0..3 {
                ensure(master(&world, sentinel).await? == Some(leader), "the leader is not the master")?;
            }
            let own = if is_leader { leader } else { (leader + 1) % 3 };
            let (mut connection, began) = (connect(&world, own)?, Instant::now());
            if kills {
                world.cluster.kill(own)
            } else {
                world.cluster.isolate(own)
            };
            let limit = if kills { SECOND } else { 3 * SECOND };
            let written = timeout(limit, write(&world, &mut connection, [own, (own + 1) % 3, (own + 2) % 3])).await;
            written
                .map_err(|_| format!("no write for {:?} (killed: {kills}, leader: {is_leader})", began.elapsed()))??;
            ensure(kills || master(&world, own).await? != Some(own), "a node that is cut off names itself")?;
            world.cluster.net().heal();
        }
        Ok(())
    });
}

#[test]
fn a_subscriber_hears_of_the_new_master_under_a_name_that_only_the_old_one_was_asked_for() {
    on_three_nodes(|world| async move {
        let old = settled(&world).await?;
        master(&world, old).await?;
        let mut subscriber = connect(&world, (old + 1) % 3)?;
        call(&mut subscriber, "SUBSCRIBE +switch-master").await?;
        sleep(SECOND).await;
        world.cluster.kill(old);
        // The names come in alphabetical order, so `mymaster` is first.
        let message = timeout(SECOND, subscriber.receive(2)).await.map_err(|_| "no message")?;
        let [from, to] = [old, leader(&world).await?].map(|host| REDIS_PORT as usize + host);
        let expected = format!("$shop redis {from} redis {to}");
        ensure(message.as_ref().is_ok_and(|text| *text == expected), format_args!("{message:?} instead of {expected}"))
    });
}

#[test]
fn a_loaded_script_outlives_its_node() {
    on_three_nodes(|world| async move {
        settled(&world).await?;
        let sha = insist(&world, 0, "SCRIPT LOAD return(7)").await?;
        world.cluster.kill(0);
        ensure(insist(&world, 1, &format!("EVALSHA {} 0", &sha[1..])).await? == ":7", "the wrong script ran")
    });
}

#[test]
fn a_silent_node_delays_the_search_for_a_script_only_once() {
    on_three_nodes(|world| async move {
        let leader = settled(&world).await?;
        world.cluster.isolate((leader + 1) % 3);
        let calls = format!("EVALSHA {} 0\n", "0".repeat(40)).repeat(20);
        let reply = call(&mut connect(&world, leader)?, calls.trim_end()).await;
        world.cluster.net().heal();
        ensure(reply.as_ref().is_ok_and(|reply| reply.starts_with("-NOSCRIPT")), format_args!("{reply:?}"))
    });
}
