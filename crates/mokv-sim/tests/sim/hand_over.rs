//! Tests leadership transfers.

use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_proto::internal::{Vote, VoteRequest};
use mokv_raft::Leadership;
use mokv_raft::types::log_id_to_proto;
use mokv_sim::net::Weather;
use mokv_sim::plan::Plan;
use mokv_sim::run;
use tokio::time::{Instant, sleep};

use crate::scenario::{self, PATIENCE, each_seed, ensure, leader, node_id, three, until};

const SEEDS: u64 = 30;

/// Time limit for 90% of leadership transfers. A transfer that falls back to a regular election takes longer.
const USUAL_MAX: Duration = Duration::from_secs(1);

/// Time limit for the slowest 10% of leadership transfers.
///
/// If the transfer's messages are lost, a follower waits for the leader lease and the election timeout, up to 700 ms
/// each. Each lost vote (about one in three) adds another timeout.
const SELDOM_MAX: Duration = Duration::from_millis(4 * 700);

#[test]
fn a_hand_over_survives_lost_messages() {
    let mut spans = Vec::new();
    for seed in 0..SEEDS {
        let (told, hears) = std::sync::mpsc::channel();
        let mut plan = Plan::quiet(seed, 3);
        plan.weather = Weather { loss: 0.2, ..Weather::default() };
        let report = run::direct(&plan, false, |world| async move {
            let cluster = &world.cluster;
            cluster.form().await;
            let load = world.load();
            sleep(Duration::from_secs(2)).await;
            let Ok(leader) = leader(&world).await else { return world.trace.violate("there is no leader") };
            let begin = Instant::now();
            let taken = async {
                let deadline = begin + Duration::from_secs(30);
                cluster.wait(deadline, || cluster.leader().is_some_and(|now| now != leader)).await;
                begin.elapsed()
            };
            let ((), span) = tokio::join!(cluster.stop(leader), taken);
            told.send(span).expect("a listener");
            cluster.start(leader);
            load.stop().await;
        });
        assert_eq!(report.violation, None, "seed {seed}: {:#?}", report.recent);
        spans.push(hears.recv().expect("a span"));
    }
    spans.sort();
    let (usual, seldom) = spans.split_at(spans.len() * 9 / 10);
    assert!(usual.iter().all(|span| *span <= USUAL_MAX), "{spans:?}");
    assert!(seldom.iter().all(|span| *span <= SELDOM_MAX), "{spans:?}");
}

#[test]
fn a_follower_votes_at_once_only_if_its_own_leader_handed_over() {
    each_seed(scenario::SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let voter = world.cluster.running((old + 1) % 3).ok_or("the voter is down")?.node;
        let old_id = node_id(&world, old)?;
        until(&world, "the voter follows", || voter.raft().acknowledged_leader() == Some(old_id)).await?;
        let own_leader = Vote { term: voter.raft().term(), node_id: old_id, committed: true };
        let ordinary = VoteRequest {
            vote: Some(Vote { term: own_leader.term + 1, node_id: node_id(&world, (old + 2) % 3)?, committed: false }),
            last_log_id: voter.log().last().as_ref().map(log_id_to_proto),
            ..VoteRequest::default()
        };
        let from = |leader| VoteRequest { leadership_transfer_from: Some(leader), ..ordinary };
        let earlier_leader = Vote { term: own_leader.term - 1, ..own_leader };
        for (request, expected) in [(ordinary, false), (from(earlier_leader), false), (from(own_leader), true)] {
            let answer = voter.raft().vote(request).await.map_err(|status| status.to_string())?;
            ensure(answer.granted == expected, format_args!("{request:?} got {answer:?}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_failed_transfer_is_refused_even_if_the_old_leader_is_elected_again() {
    each_seed(scenario::SEEDS, three, |world| async move {
        let (cluster, old) = (&world.cluster, leader(&world).await?);
        let (node, target) = (cluster.running(old).ok_or("the leader is down")?.node, (old + 1) % 3);
        let (term, name) = (node.raft().term(), node_id(&world, target)?.to_string());
        // Delay the request, so that the target dies before it arrives.
        cluster.net().slow_down(old, target, cluster.plan().heartbeat);
        let killing = async {
            let has_begun = until(&world, "the transfer begins", || node.raft().has_handed_over(term)).await;
            cluster.kill(target);
            has_begun
        };
        let (answer, killed) =
            tokio::join!(node.membership().transfer_leader(&name, Instant::now() + PATIENCE), killing);
        cluster.net().heal();
        killed?;
        let is_refused = matches!(&answer, Err(RequestError::Refused(why)) if why.contains("did not take over"));
        ensure(is_refused, format_args!("the transfer ended with {answer:?}"))
    });
}

/// The seed decides in which phase of the first transfer the second one begins.
#[test]
fn a_transfer_that_overlaps_another_blames_no_healthy_node() {
    each_seed(scenario::SEEDS, three, |world| async move {
        let (cluster, old) = (&world.cluster, leader(&world).await?);
        let node = cluster.running(old).ok_or("the leader is down")?.node;
        let (term, name) = (node.raft().term(), node_id(&world, (old + 1) % 3)?.to_string());
        let transfer = async || node.membership().transfer_leader(&name, Instant::now() + PATIENCE).await;
        let overlapping = async {
            match cluster.plan().seed % 2 {
                0 => {
                    while !node.raft().has_handed_over(term) {
                        sleep(Duration::from_millis(1)).await;
                    }
                }
                _ => drop(node.raft().leadership().wait_for(|now| now.term > term).await),
            }
            transfer().await
        };
        let (first, second) = tokio::join!(transfer(), overlapping);
        let is_true = matches!(second, Ok(_) | Err(RequestError::Unavailable { .. }));
        ensure(first.is_ok() && is_true, format_args!("the transfers ended with {first:?} and {second:?}"))
    });
}

#[test]
fn a_new_leader_can_leave_before_it_has_heard_from_the_other_voters() {
    each_seed(scenario::SEEDS, three, |world| async move {
        scenario::all_ready(&world).await?;
        let old = leader(&world).await?;
        let new = (old + 1) % 3;
        let [from, to] = [old, new].map(|host| world.cluster.running(host).expect("it runs").node);
        from.raft().transfer_leader(to.node_id()).await;
        to.raft().leadership().wait_for(Leadership::is_leader).await.map_err(|_| "the new leader has stopped")?;
        world.cluster.leave(new).await.map_err(|status| format!("it cannot leave: {}", status.message()))?;
        world.cluster.abandon(new);
        scenario::serves(&world, old).await
    });
}

#[test]
fn a_leaving_leader_waits_for_a_successor_that_is_far_behind() {
    each_seed(0..1, three, |world| async move {
        let old = leader(&world).await?;
        let (behind, third) = ((old + 1) % 3, (old + 2) % 3);
        world.cluster.disk_control(behind).set(|behaviour| behaviour.is_hung = true);
        let mut client = scenario::client_at(&world, old, 800);
        for _ in 0..1100 {
            scenario::set(&mut client, "key").await?;
        }
        world.cluster.kill(third);
        sleep(Duration::from_secs(3)).await;
        let recovery = async {
            sleep(Duration::from_millis(500)).await;
            world.cluster.disk_control(behind).set(|behaviour| behaviour.is_hung = false);
            world.cluster.start(third);
        };
        let (left, ()) = tokio::join!(biased; world.cluster.leave(old), recovery);
        left.map_err(|status| format!("it cannot leave: {}", status.message()))?;
        world.cluster.abandon(old);
        scenario::serves(&world, behind).await
    });
}

#[test]
fn a_leader_that_has_removed_itself_stops_without_waiting_for_a_successor() {
    each_seed(scenario::SEEDS, three, |world| async move {
        scenario::all_ready(&world).await?;
        let old = leader(&world).await?;
        let node = world.cluster.running(old).ok_or("the leader is down")?.node;
        let name = node.node_id().to_string();
        let removed = node.membership().remove_member(&name, false, Instant::now() + PATIENCE).await;
        removed.map_err(|error| error.to_string())?;
        let began = Instant::now();
        node.hand_over(PATIENCE).await;
        let took = began.elapsed();
        world.cluster.abandon(old);
        ensure(took < USUAL_MAX, format_args!("it waited for {took:?}"))?;
        scenario::serves(&world, (old + 1) % 3).await
    });
}
