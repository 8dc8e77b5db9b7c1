//! Tests that the cluster keeps serving while a machine or a link is half broken, and that it stays calm otherwise.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use mokv_base::environment::disk::{Disk, OpenMode};
use mokv_base::types::error::RequestError;
use mokv_check::{Consistency, Op, Outcome, Read};
use mokv_cluster::discovery::NodeRole;
use mokv_cluster::policy::Policy;
use mokv_node::peer_service::PeerService;
use mokv_proto::api::WatchRequest;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::{ForwardItem, ForwardRequest, ForwardResult, LogId, Vote, VoteRequest, forward_result};
use mokv_raft::peer::Peer;
use mokv_sim::doctor;
use mokv_sim::gray::{self, Gray};
use mokv_sim::liveness::{self, Bounds};
use mokv_sim::net::Weather;
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use mokv_store::access::Principal;
use mokv_store::command;
use tokio::time::{Instant, sleep, timeout};

use crate::scenario::{
    Expected, all_ready, client_at, each_seed, ensure, from_nothing, leader, node_id, planted, three, until,
};

const SEEDS: std::ops::Range<u64> = 0..2;

/// Duration of each fault.
const LASTING: Duration = Duration::from_secs(6);

/// Time within which a node reports that it has fallen behind, and ends its watches.
const UNTOLD: Duration = Duration::from_secs(4);

/// Time for which a leader is barred from leading after it was unfit for the first time.
const FIRST_BAR: Duration = Duration::from_secs(60);

/// Time after which the leader has purged the entries that a dead member lacks.
const LOG_PURGED: Duration = Duration::from_secs(12);

/// Returns a plan with the default timing of a real node.
fn plan(seed: u64) -> Plan {
    Plan { heartbeat: Duration::from_millis(150), segment_bytes: 1 << 20, snapshot_log_bytes: 1 << 20, ..three(seed) }
}

fn term(world: &World) -> u64 {
    world.cluster.all_running().iter().map(|(_, running)| running.node.raft().term()).max().unwrap_or(0)
}

/// Waits until the cluster has been at rest for a while, and returns the leader's host.
async fn rested(world: &World) -> Expected<usize> {
    all_ready(world).await?;
    sleep(Duration::from_millis(2000 + 37 * world.cluster.plan().seed)).await;
    leader(world).await
}

/// Makes the leader on `leading` treat `hosts` as voters that were recently unfit to lead.
fn bar(world: &World, leading: usize, hosts: &[usize]) -> Expected {
    let running = world.cluster.running(leading).ok_or("the leader is down")?;
    for host in hosts {
        running.node.health().bar(node_id(world, *host)?);
    }
    Ok(())
}

/// Checks the rules while `fault` lasts. Returns the number of elections.
async fn endure(world: &World, fault: Gray, victim: usize, outage_ms: u64) -> Expected<u64> {
    let (before, healthy) = (term(world), fault.healthy(&world.cluster, victim));
    let bounds =
        Bounds { outage: Duration::from_millis(outage_ms), untold: UNTOLD.max(Duration::from_millis(outage_ms)) };
    let kept = tokio::select! {
        biased;
        never = fault.last(&world.cluster, victim) => never,
        kept = liveness::check(world, &healthy, bounds, LASTING) => kept,
    };
    gray::heal(&world.cluster);
    kept.map_err(|why| format!("{fault:?}: {why}"))?;
    Ok(term(world) - before)
}

/// Checks that one election replaces a leader that has `fault`, and that no outage is longer than `outage_ms`.
fn leader_is_replaced(fault: Gray, outage_ms: u64) {
    each_seed(SEEDS, plan, |world| async move {
        let old = rested(&world).await?;
        let elections = endure(&world, fault, old, outage_ms).await?;
        ensure(elections == 1, format_args!("{fault:?}: there were {elections} elections"))
    });
}

/// Gives one follower a round-trip time of 300 ms, lets the nodes measure it, and returns the follower's host.
async fn slow_down_follower(world: &World, leader: usize) -> usize {
    let (far, third) = ((leader + 1) % 3, (leader + 2) % 3);
    for (from, to) in [(far, leader), (leader, far), (far, third), (third, far)] {
        world.cluster.net().slow_down(from, to, Duration::from_millis(150));
    }
    sleep(Duration::from_secs(30)).await;
    far
}

#[test]
fn the_doctor_names_slow_links_and_still_finds_the_leader() {
    each_seed(SEEDS, plan, |world| async move {
        let leader = rested(&world).await?;
        let far = slow_down_follower(&world, leader).await;
        let node = world.cluster.running(far).ok_or("the follower is down")?.node.clone();
        let findings = node.diagnose(&Principal::Node).await.findings;
        let faults = findings.iter().flat_map(|finding| &finding.faults);
        let problems: Vec<&str> = faults.map(|fault| fault.problem.as_str()).collect();
        let has_leader = findings.iter().all(|finding| finding.kind != "no_leader");
        ensure(has_leader && problems == ["slow"; 4], format_args!("the findings are {findings:?}"))
    });
}

#[test]
fn the_doctor_names_the_node_with_a_lasting_fault_and_none_afterwards() {
    for (fault, steps_from_leader) in Gray::ALL.into_iter().flat_map(|fault| [(fault, 0), (fault, 1)]) {
        each_seed(0..1, plan, |world| async move {
            let victim = (rested(&world).await? + steps_from_leader) % 3;
            let name = world.cluster.running(victim).ok_or("the node is down")?.node.options().name.clone();
            let (asked, load) = (fault.healthy(&world.cluster, victim)[0], world.load());
            let named = tokio::select! {
                biased;
                never = fault.last(&world.cluster, victim) => never,
                named = sleep(UNTOLD).then(|()| doctor::names(&world.cluster, asked, &name)) => named,
            };
            gray::heal(&world.cluster);
            load.stop().await;
            named.map_err(|why| format!("{fault:?}: {why}"))?;
            all_ready(&world).await?;
            doctor::names_none(&world.cluster, asked).await
        });
    }
}

#[test]
fn a_starved_node_is_blamed_and_not_its_links() {
    each_seed(SEEDS, plan, |world| async move {
        let leading = rested(&world).await?;
        let node = world.cluster.running(leading).ok_or("the leader is down")?.node;
        let findings = tokio::select! {
            biased;
            never = Gray::Starved.last(&world.cluster, (leading + 1) % 3) => never,
            diagnosis = sleep(2 * LASTING).then(|()| node.diagnose(&Principal::Node)) => diagnosis.findings,
        };
        gray::heal(&world.cluster);
        let blames_link = findings.iter().flat_map(|finding| &finding.faults).any(|fault| !fault.to.is_empty());
        let blames_processor = findings.iter().any(|finding| finding.kind == "processor");
        ensure(blames_processor && !blames_link, format_args!("the findings are {findings:?}"))
    });
}

#[test]
fn the_processor_is_not_blamed_once_a_starved_machine_has_vanished() {
    each_seed(0..2, plan, |world| async move {
        let leading = rested(&world).await?;
        let (node, victim) = (world.cluster.running(leading).ok_or("the leader is down")?.node, (leading + 1) % 3);
        drop(timeout(2 * LASTING, Gray::Starved.last(&world.cluster, victim)).await);
        world.cluster.cut_power(victim);
        sleep(LASTING).await;
        let findings = format!("{:?}", node.diagnose(&Principal::Node).await.findings);
        gray::heal(&world.cluster);
        ensure(findings.contains("silent_node") && !findings.contains("processor"), findings)
    });
}

/// Waits until the leader's doctor has a finding of `kind` that contains `words`.
async fn doctor_says(world: &World, kind: &str, words: &str) -> Expected {
    let end = Instant::now() + 2 * LASTING;
    loop {
        let node = world.cluster.running(leader(world).await?).ok_or("the leader is down")?.node;
        let found = node.diagnose(&Principal::Node).await.findings;
        if found.iter().any(|finding| finding.kind == kind && finding.summary.contains(words)) {
            return Ok(());
        }
        ensure(Instant::now() < end, format_args!("no finding says {words:?}: {found:?}"))?;
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn the_doctor_shows_a_snapshot_that_does_not_fit_and_then_its_progress() {
    each_seed(0..1, plan, |world| async move {
        let (cluster, leading) = (&world.cluster, rested(&world).await?);
        let full = (leading + 1) % 3;
        leave_behind(&world, full, leading).await;
        sleep(LOG_PURGED).await;
        let disk = cluster.disk(full);
        disk.set_capacity(Some(disk.used() + 2_000_000));
        cluster.start(full);
        let refused = doctor_says(&world, "snapshot", "its disk has no space for").await;
        cluster.net().set_bandwidth(2_000_000);
        disk.set_capacity(None);
        refused.and(doctor_says(&world, "snapshot_transfer", " MiB").await)
    });
}

#[test]
fn a_leader_replaces_a_snapshot_that_is_damaged() {
    for offset in [20, 2_000_000] {
        each_seed(0..1, plan, |world| async move {
            let (cluster, leading) = (&world.cluster, rested(&world).await?);
            let behind = (leading + 1) % 3;
            leave_behind(&world, behind, leading).await;
            sleep(LOG_PURGED).await;
            let node = cluster.running(leading).ok_or("the leader is down")?.node;
            let path = node.data_dir().snapshot_dir().join(node.snapshots().latest().ok_or("no snapshot")?.name());
            let file =
                cluster.disk(leading).open(&path, OpenMode::ReadWrite).await.map_err(|error| error.to_string())?;
            file.write_at(offset, b"damage").await.map_err(|error| error.to_string())?;
            all_ready(&world).await?;
            doctor_says(&world, "snapshot", "is damaged").await
        });
    }
}

#[test]
fn a_learner_that_does_not_serve_is_not_promoted() {
    let with_learner = |seed| Plan { nodes: 4, discovery: Discovery::Alone, ..plan(seed) };
    from_nothing(0..1, with_learner, |world| async move {
        let cluster = &world.cluster;
        all_ready(&world).await?;
        sleep(LASTING).await;
        let leading = leader(&world).await?;
        let node = cluster.running(leading).ok_or("the leader is down")?.node;
        let learner = node.raft().members().into_iter().find(|member| !member.is_voter).ok_or("no learner")?.node_id;
        let host = (0..4).find(|host| cluster.node_id(*host) == Some(learner)).ok_or("no such host")?;
        cluster.disk_control(host).set(|behaviour| behaviour.is_hung = true);
        client_at(&world, leading, 100).write(Op::set("key", "value"), false).await;
        until(&world, "the learner is not ready", || !cluster.is_ready(host)).await?;
        cluster.start(cluster.add_host());
        let is_promoted = cluster.wait(Instant::now() + 2 * LASTING, || node.raft().votes(learner)).await;
        gray::heal(cluster);
        ensure(!is_promoted, "the learner was promoted")?;
        until(&world, "the learner is promoted", || node.raft().votes(learner)).await
    });
}

#[test]
fn the_first_diagnosis_reaches_a_distant_voter_between_rare_pings() {
    let plan = |seed| Plan { heartbeat: Duration::from_millis(700), ..plan(seed) };
    each_seed(0..6, plan, |world| async move {
        let leader = rested(&world).await?;
        let far = slow_down_follower(&world, leader).await;
        let node = world.cluster.running(far).ok_or("the follower is down")?.node.clone();
        let nodes = node.diagnose_with_retry(&Principal::Node, Instant::now() + LASTING).await.nodes;
        let reached: Vec<usize> = nodes.iter().map(|node| node.reaches.len()).collect();
        ensure(reached == [3; 3], format_args!("the nodes reach {reached:?} members"))
    });
}

#[test]
fn a_leader_that_cannot_dial_is_replaced() {
    leader_is_replaced(Gray::CannotDial, 1000);
}

#[test]
fn a_leader_that_cannot_be_dialled_is_replaced() {
    leader_is_replaced(Gray::CannotBeDialled, 1000);
}

#[test]
fn a_leader_whose_large_packets_are_lost_is_replaced() {
    leader_is_replaced(Gray::LargePacketsLost, 1000);
}

#[test]
fn a_leader_that_gets_no_large_packets_is_replaced() {
    leader_is_replaced(Gray::LargePacketsLostInbound, 1000);
}

#[test]
fn an_election_on_slow_disks_finishes() {
    leader_is_replaced(Gray::KilledAmidSlowDisks, 4000);
}

/// Tiny segments make each append take several syncs. One follower hangs, so it reports that it has no leader.
#[test]
fn a_new_leader_on_slow_disks_gets_time_to_commit() {
    let five = |seed| Plan { segment_bytes: 4096, request_timeout: Duration::from_secs(9), ..Plan::quiet(seed, 5) };
    each_seed(0..8, five, |world| async move {
        let (old, load) = (rested(&world).await?, world.load());
        world.cluster.disk_control((old + 1) % 5).set(|behaviour| behaviour.is_hung = true);
        drop(timeout(Duration::from_millis(1), Gray::KilledAmidSlowDisks.last(&world.cluster, old)).await);
        leader(&world).await?;
        let first = term(&world);
        let is_replaced = world.cluster.wait(Instant::now() + 2 * LASTING, || term(&world) > first).await;
        gray::heal(&world.cluster);
        load.stop().await;
        ensure(!is_replaced, "the new leader was replaced")
    });
}

#[test]
fn a_silent_leader_is_replaced_quickly() {
    for fault in [Gray::Paused, Gray::Vanished, Gray::Deaf, Gray::Mute, Gray::Flapping, Gray::Starved] {
        leader_is_replaced(fault, 800);
    }
}

#[test]
fn a_leader_with_a_bad_disk_hands_over() {
    for fault in [Gray::SlowDisk, Gray::HungDisk] {
        leader_is_replaced(fault, 300);
    }
}

#[test]
fn a_leader_with_bad_links_hands_over() {
    leader_is_replaced(Gray::LinkCut, 300);
    each_seed(SEEDS, plan, |world| async move {
        let old = rested(&world).await?;
        replaced_within(&world, Gray::Lossy, old, 2 * LASTING).await
    });
}

/// Four of five nodes reach only the fifth, which does not lead at first.
#[test]
fn all_nodes_of_a_star_keep_serving() {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let center = (rested(&world).await? + 1) % 5;
            let rays = || (0..5).filter(|host| *host != center);
            rays().for_each(|from| rays().for_each(|to| world.cluster.net().cut(from, to)));
            let bounds = Bounds { outage: Duration::from_secs(2), untold: UNTOLD };
            let kept = liveness::check(&world, &[0, 1, 2, 3, 4], bounds, LASTING).await;
            gray::heal(&world.cluster);
            kept
        },
    );
}

/// One of five voters is down, and two miss the leader's large packets. Those two are too few to elect a new leader.
/// With `are_barred`, the three running followers have recently been unfit leaders.
fn stuck_leader_hands_over(are_barred: bool, outage_ms: u64) {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let old = rested(&world).await?;
            let [dead, first, second, third] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            if are_barred {
                bar(&world, old, &[first, second, third])?;
            }
            world.cluster.kill(dead);
            [first, second].into_iter().for_each(|to| world.cluster.net().lose_large_packets(old, to));
            let bounds = Bounds { outage: Duration::from_millis(outage_ms), untold: UNTOLD };
            let kept = liveness::check(&world, &[first, second, third], bounds, LASTING).await;
            gray::heal(&world.cluster);
            kept
        },
    );
}

#[test]
fn a_leader_that_commits_nothing_hands_over() {
    stuck_leader_hands_over(false, 1500);
}

#[test]
fn a_leader_that_commits_nothing_hands_over_to_a_barred_voter() {
    stuck_leader_hands_over(true, 3300);
}

/// One of five voters is down, and two miss everybody's large packets, so no leader can commit the large entry. Then
/// the links of the barred voter are repaired, but not those of the leader.
#[test]
fn a_stall_that_no_leader_can_end_delays_no_recovery_and_lengthens_no_bar() {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let (cluster, old) = (&world.cluster, rested(&world).await?);
            let [dead, first, second, healthy] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            let spoil_links = |from| [first, second].map(|to| cluster.net().lose_large_packets(from, to));
            cluster.kill(dead);
            spoil_links(old);
            spoil_links(healthy);
            let large = Op::set("key", ".".repeat(4000));
            client_at(&world, old, 100).with_timeout(UNTOLD).write(large, false).await;
            sleep(4 * LASTING).await;

            let stuck = leader(&world).await?;
            // Drop the leader's waiting packets, which the repair would otherwise deliver.
            cluster.net().reset(stuck);
            cluster.net().heal();
            spoil_links(stuck);
            let applied = || cluster.running(stuck).map(|running| running.node.store().stats().applied);
            let before = applied();
            let has_resumed = cluster.wait(Instant::now() + LASTING, || applied() > before).await;
            cluster.net().heal();
            ensure(has_resumed, "the commits have not resumed")?;
            ensure(cluster.leader() != Some(stuck), "the commits have resumed without a new leader")?;
            sleep(FIRST_BAR + LASTING).await;
            ensure(!is_barred(&world, old) && !is_barred(&world, healthy), "a bar has grown during the stall")
        },
    );
}

/// Kills `host`, and writes 4.5 MB. Once the others have purged their logs, it needs a snapshot.
async fn leave_behind(world: &World, host: usize, leading: usize) {
    let mut client = client_at(world, leading, 100).with_timeout(UNTOLD);
    world.cluster.kill(host);
    for number in 0..45 {
        client.write(Op::set(format!("key-{number}"), format!("{number:.<100}").repeat(1000)), false).await;
    }
}

/// Writes a large entry that does not commit within `stall`, and checks that `witness` applies it within `limit`.
async fn commits_resume(world: &World, witness: usize, stall: Duration, limit: Duration) -> Expected {
    let cluster = &world.cluster;
    let applied = || cluster.running(witness).map(|running| running.node.store().stats().applied);
    let (before, began) = (applied(), Instant::now());
    let mut client = client_at(world, leader(world).await?, 101).with_timeout(stall);
    client.write(Op::set("key", ".".repeat(4000)), false).await;
    ensure(applied() == before, "the commits have not stalled")?;
    let has_resumed = cluster.wait(began + limit, || applied() > before).await;
    cluster.net().heal();
    ensure(has_resumed, "the commits have not resumed")
}

/// Two of five voters are down. Commits need a third one, which needs a snapshot and misses the leader's large packets.
#[test]
fn a_leader_hands_over_if_commits_wait_for_a_snapshot_that_cannot_arrive() {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let (cluster, old) = (&world.cluster, rested(&world).await?);
            let [dead, also_dead, behind, healthy] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            leave_behind(&world, behind, old).await;
            sleep(LOG_PURGED).await;
            cluster.net().lose_large_packets(old, behind);
            cluster.start(behind);
            sleep(UNTOLD).await;
            [dead, also_dead].into_iter().for_each(|host| cluster.kill(host));
            commits_resume(&world, healthy, cluster.plan().heartbeat, LASTING).await
        },
    );
}

/// Two of five voters miss the leader's large packets, and the only able successor is barred.
#[test]
fn a_stuck_leader_does_not_wait_for_a_voter_that_cannot_store_its_snapshot() {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let (cluster, old) = (&world.cluster, rested(&world).await?);
            let [full, first, second, barred] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            leave_behind(&world, full, old).await;
            sleep(LOG_PURGED).await;
            let disk = cluster.disk(full);
            disk.set_capacity(Some(disk.used() + 2_000_000));
            cluster.start(full);
            sleep(UNTOLD).await;
            bar(&world, old, &[first, second, barred])?;
            [first, second].into_iter().for_each(|to| cluster.net().lose_large_packets(old, to));
            let resumed = commits_resume(&world, barred, cluster.plan().heartbeat, LASTING).await;
            disk.set_capacity(None);
            resumed
        },
    );
}

/// Commits need a voter whose snapshot takes 10 s, and every change of leader would restart that transfer.
#[test]
fn voters_take_no_turns_while_one_of_them_receives_a_snapshot() {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, ..plan(seed) },
        |world| async move {
            let (cluster, old) = (&world.cluster, rested(&world).await?);
            let [dead, behind, narrow, healthy] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            leave_behind(&world, behind, old).await;
            sleep(LASTING).await;
            cluster.kill(dead);
            cluster.net().set_bandwidth(450_000);
            [old, healthy].into_iter().for_each(|from| cluster.net().lose_large_packets(from, narrow));
            cluster.start(behind);
            commits_resume(&world, healthy, UNTOLD, 4 * LASTING).await
        },
    );
}

/// Commits need a voter that returns over a slow link, and all successors are barred. A new leader would start that
/// voter's transfer again.
fn stuck_leader_waits_for_catch_up(snapshot_log_bytes: u64) {
    each_seed(
        0..1,
        |seed| Plan { nodes: 5, snapshot_log_bytes, ..plan(seed) },
        |world| async move {
            let (cluster, old) = (&world.cluster, rested(&world).await?);
            let [dead, behind, narrow, healthy] = [1, 2, 3, 4].map(|step| (old + step) % 5);
            leave_behind(&world, behind, old).await;
            sleep(LOG_PURGED).await;
            bar(&world, old, &[narrow, healthy])?;
            cluster.kill(dead);
            cluster.net().set_bandwidth(450_000);
            [old, healthy].into_iter().for_each(|from| cluster.net().lose_large_packets(from, narrow));
            cluster.start(behind);
            let before = term(&world);
            commits_resume(&world, healthy, UNTOLD, 4 * LASTING).await?;
            ensure(term(&world) == before, "the leader has handed over")
        },
    );
}

#[test]
fn a_stuck_leader_waits_for_a_voter_that_catches_up_from_the_log() {
    stuck_leader_waits_for_catch_up(1 << 30);
}

/// The leader's attempts have failed while the voter was down.
#[test]
fn a_stuck_leader_waits_for_a_voter_that_catches_up_from_a_snapshot() {
    stuck_leader_waits_for_catch_up(1 << 20);
}

fn is_barred(world: &World, host: usize) -> bool {
    world.cluster.running(host).is_some_and(|running| running.node.raft().health().is_barred)
}

#[test]
fn a_half_broken_follower_causes_no_election() {
    for fault in Gray::ALL.into_iter().filter(|fault| ![Gray::KilledAmidSlowDisks, Gray::LinkCut].contains(fault)) {
        each_seed(0..1, plan, |world| async move {
            let follower = (rested(&world).await? + 1) % 3;
            let elections = endure(&world, fault, follower, 300).await?;
            ensure(elections == 0, format_args!("{fault:?}: there were {elections} elections"))
        });
    }
}

/// Runs `scenario` on three voters and a replica, which is host 3.
fn with_replica<R: Future<Output = Expected>>(scenario: impl Fn(World) -> R) {
    let four = |seed| Plan {
        discovery: Discovery::Alone,
        roles: (0..4).map(|host| NodeRole { never_votes: host == 3, ..NodeRole::default() }).collect(),
        heartbeat: Duration::from_millis(150),
        ..Plan::quiet(seed, 4)
    };
    from_nothing(0..1, four, async |world| {
        all_ready(&world).await?;
        until(&world, "three nodes vote", || world.cluster.observer().voters().iter().flatten().count() == 3).await?;
        rested(&world).await?;
        scenario(world).await
    });
}

#[test]
fn a_replica_that_the_leader_cannot_dial_ends_its_watches() {
    with_replica(|world| async move {
        let running = world.cluster.running(3).ok_or("the replica is down")?;
        let watch = running.kv().watch(WatchRequest { key: "key".into(), ..WatchRequest::default() }).await;
        let answers = watch.map_err(|status| status.to_string())?.into_inner();
        world.cluster.net().block_dialling(leader(&world).await?, 3);
        let has_ended = timeout(LASTING, answers.any(async |answer| answer.is_err())).await;
        gray::heal(&world.cluster);
        ensure(has_ended == Ok(true), "the watch stayed open")
    });
}

#[test]
fn a_replica_whose_large_writes_are_lost_turns_unready() {
    with_replica(|world| async move {
        world.cluster.net().lose_large_packets(3, leader(&world).await?);
        let (mut client, is_unready) = (client_at(&world, 3, 900), || !world.cluster.is_ready(3));
        let write = client.write(Op::set("key", ".".repeat(4000)), false);
        let (is_told, _) = tokio::join!(world.cluster.wait(Instant::now() + UNTOLD, is_unready), write);
        gray::heal(&world.cluster);
        ensure(is_told, "the replica stayed ready")
    });
}

#[test]
fn a_follower_with_a_full_disk_turns_unready_and_ends_its_watches() {
    each_seed(SEEDS, three, |world| async move {
        let leader = rested(&world).await?;
        let (full, load) = ((leader + 1) % 3, world.load());
        let disk = world.cluster.disk(full);
        let is_full = || {
            disk.set_capacity(Some(disk.used()));
            world.cluster.running(full).is_some_and(|running| running.node.status().disk_full)
        };
        until(&world, "the disk is full", is_full).await?;
        load.stop().await;
        let bounds = Bounds { outage: Duration::from_millis(300), untold: UNTOLD };
        let kept = liveness::check(&world, &[leader, (leader + 2) % 3], bounds, LASTING).await;
        disk.set_capacity(None);
        kept
    });
}

/// Each voter's log grows while it asks the other for a pre-vote.
#[test]
fn a_busy_leader_that_cannot_be_dialled_is_replaced() {
    let busy = |seed| {
        let mut plan = plan(seed);
        plan.weather.latency_min = Duration::from_millis(3);
        plan.weather.latency_max = Duration::from_millis(4);
        plan
    };
    each_seed(SEEDS, busy, |world| async move {
        let old = rested(&world).await?;
        let write = async |number| {
            let mut client = client_at(&world, old, number);
            loop {
                client.write(Op::delete(format!("busy-{number}")), false).await;
                sleep(Duration::from_millis(number % 3)).await;
            }
        };
        tokio::select! {
            biased;
            replaced = replaced_within(&world, Gray::CannotBeDialled, old, Duration::from_secs(1)) => replaced,
            _ = futures_util::future::join_all((900..904).map(write)) => Err("the clients have stopped".into()),
        }
    });
}

#[test]
fn an_idle_leader_that_cannot_dial_is_replaced() {
    each_seed(SEEDS, plan, |world| async move {
        let old = rested(&world).await?;
        replaced_within(&world, Gray::CannotDial, old, Duration::from_secs(1)).await
    });
}

async fn replaced_within(world: &World, fault: Gray, old: usize, limit: Duration) -> Expected {
    let is_replaced = || world.cluster.leader().is_some_and(|now| now != old);
    let is_replaced = tokio::select! {
        biased;
        never = fault.last(&world.cluster, old) => never,
        is_replaced = world.cluster.wait(Instant::now() + limit, is_replaced) => is_replaced,
    };
    gray::heal(&world.cluster);
    ensure(is_replaced, format_args!("the leader was not replaced within {limit:?}"))
}

#[test]
fn no_call_waits_long_for_a_node_that_is_cut_off() {
    // The victim and the client's node, each counted from the leader.
    for (victim, used) in [(0, 0), (0, 1), (1, 1)] {
        each_seed(0..1, plan, |world| async move {
            let leader = rested(&world).await?;
            let mut client = client_at(&world, (leader + used) % 3, 900);
            client.write(Op::set("key", "before"), false).await;
            world.cluster.isolate((leader + victim) % 3);
            let began = Instant::now();
            let outcome = client.write(Op::set("key", "during"), false).await;
            let took = began.elapsed();
            let refusal = client.write(Op::set("key", "later"), false).await;
            gray::heal(&world.cluster);
            ensure(
                took < Duration::from_millis(if victim == used { 2800 } else { 800 }),
                format_args!("the call waited {took:?}: {outcome:?}"),
            )?;
            ensure(matches!(refusal, Outcome::Failed { .. }) == (victim == used), format_args!("then {refusal:?}"))
        });
    }
}

/// The write never reaches the leader, so the follower can repeat it without a request ID.
#[test]
fn a_write_that_was_forwarded_to_a_frozen_leader_succeeds() {
    each_seed(SEEDS, plan, |world| async move {
        let leader = rested(&world).await?;
        world.cluster.pause(leader);
        let outcome = client_at(&world, (leader + 1) % 3, 900).write(Op::set("key", "once"), false).await;
        gray::heal(&world.cluster);
        ensure(matches!(outcome, Outcome::Ok { .. }), format_args!("{outcome:?}"))
    });
}

/// The leader commits the write with the other follower, and freezes before its answer gets through.
#[test]
fn a_forwarded_write_that_was_committed_is_not_repeated() {
    each_seed(SEEDS, plan, |world| async move {
        let leader = rested(&world).await?;
        let (follower, revision) = ((leader + 1) % 3, || world.cluster.observer().revision());
        let mut client = client_at(&world, follower, 900);
        client.write(Op::set("key", "first"), false).await;
        let before = revision();
        world.cluster.net().cut(leader, follower);
        let freeze = async {
            sleep(Duration::from_millis(50)).await;
            world.cluster.pause(leader);
        };
        let (outcome, ()) = tokio::join!(client.write(Op::set("key", "once"), false), freeze);
        gray::heal(&world.cluster);
        ensure(matches!(outcome, Outcome::Unknown { .. }), format_args!("the write was repeated: {outcome:?}"))?;
        until(&world, "the write is applied", || revision() == before + 1).await
    });
}

/// A forwarded write could be held up until the old leader leads again. By then, the follower has repeated it.
#[test]
fn a_forwarded_write_for_another_term_is_refused() {
    each_seed(SEEDS, plan, |world| async move {
        let leader = rested(&world).await?;
        let Some(running) = world.cluster.running(leader) else { return Err("the leader is down".into()) };
        let item = ForwardItem {
            call: Some(Call::Command(command::set("key", "late"))),
            timeout_ms: 1000,
            term: running.node.raft().term() + 1,
            ..ForwardItem::default()
        };
        let requests = stream::iter([ForwardRequest { items: vec![item] }]).boxed();
        let answers =
            PeerService::new(running.node.clone()).forward(requests).await.map_err(|status| status.to_string())?;
        let results: Vec<_> =
            answers.flat_map(|answer| stream::iter(answer.unwrap_or_default().results)).collect().await;
        let is_refused = matches!(&results[..], [ForwardResult { result: Some(forward_result::Result::Error(_)), .. }]);
        ensure(is_refused, format_args!("the late write was proposed: {results:?}"))
    });
}

/// The batch reaches the followers, so it commits although the leader never learns of that.
#[test]
fn a_batch_in_flight_on_a_deaf_leader_has_an_unknown_outcome() {
    each_seed(0..1, plan, |world| async move {
        let leader = rested(&world).await?;
        let Some(running) = world.cluster.running(leader) else { return Err("the leader is down".into()) };
        let deadline = Instant::now() + 2 * LASTING;
        let outcomes = tokio::select! {
            biased;
            never = Gray::Deaf.last(&world.cluster, leader) => never,
            outcomes = running.node.write_all(&Principal::Plain, vec![command::delete("absent")], deadline) => outcomes,
        };
        gray::heal(&world.cluster);
        ensure(matches!(outcomes[..], [Err(RequestError::OutcomeUnknown { .. })]), format_args!("{outcomes:?}"))
    });
}

fn leased(seed: u64) -> Plan {
    Plan { read_lease: Duration::from_millis(200), ..plan(seed) }
}

#[test]
fn with_read_leases_a_silent_leader_gets_the_election_timeouts() {
    each_seed(SEEDS, leased, |world| async move {
        let old = rested(&world).await?;
        let timeouts = world.cluster.plan().node_options(old, String::new()).raft;
        let (before, began) = (term(&world), Instant::now());
        world.cluster.pause(old);
        until(&world, "an election", || term(&world) > before).await?;
        world.cluster.resume(old);
        let least = timeouts.election_timeout_max + timeouts.election_timeout_min - timeouts.heartbeat_interval;
        ensure(began.elapsed() >= least, format_args!("it was given up after {:?}", began.elapsed()))
    });
}

#[test]
fn the_leader_zone_does_not_bring_an_unfit_leader_back() {
    let zoned = |seed| Plan {
        discovery: Discovery::Expect,
        roles: ["a", "b", "c"].map(|zone| NodeRole { zone: Some(zone.into()), ..NodeRole::default() }).into(),
        policy: Policy {
            leader_zone: Some("a".into()),
            move_leader_after: Duration::from_secs(2),
            ..Policy::default()
        },
        ..plan(seed)
    };
    each_seed(0..1, zoned, |world| async move {
        until(&world, "the leader is in its zone", || world.cluster.leader() == Some(0)).await?;
        rested(&world).await?;
        endure(&world, Gray::LargePacketsLost, 0, 1000).await?;
        let is_back = || world.cluster.leader() == Some(0);
        ensure(!world.cluster.wait(Instant::now() + 2 * LASTING, is_back).await, "the unfit leader is back")?;
        let minute = || Instant::now() + Duration::from_secs(60);
        (1..3).for_each(|other| world.cluster.net().lose_large_packets(0, other));
        ensure(!world.cluster.wait(minute(), is_back).await, "a node that loses large packets leads")?;
        gray::heal(&world.cluster);
        ensure(world.cluster.wait(minute(), is_back).await, "the leader never returns")
    });
}

/// Runs the clients and `trouble` concurrently. Fails if an election starts or a node becomes unready.
async fn stays_calm(world: &World, trouble: impl Future<Output = ()>) -> Expected {
    rested(world).await?;
    let (before, load) = (term(world), world.load());
    let is_upset = || term(world) > before || !(0..3).all(|host| world.cluster.is_ready(host));
    let (is_upset, ()) = tokio::join!(world.cluster.wait(Instant::now() + 5 * LASTING, is_upset), trouble);
    gray::heal(&world.cluster);
    load.stop().await;
    ensure(!is_upset, format_args!("there were {} elections, or a node was not ready", term(world) - before))
}

#[test]
fn disks_that_are_all_slow_cause_no_election() {
    each_seed(SEEDS, plan, |world| async move {
        let slow =
            async { (0..3).for_each(|host| gray::slow_down_disk(&world.cluster, host, Duration::from_millis(700))) };
        stays_calm(&world, slow).await
    });
}

#[test]
fn long_links_with_some_loss_cause_no_election() {
    let (latency_min, latency_max) = (Duration::from_millis(75), Duration::from_millis(78));
    let far =
        |seed| Plan { weather: Weather { latency_min, latency_max, loss: 0.01, ..Weather::default() }, ..plan(seed) };
    each_seed(SEEDS, far, |world| async move { stays_calm(&world, async {}).await });
}

#[test]
fn calls_outlast_a_short_failure_of_the_whole_network() {
    each_seed(SEEDS, plan, |world| async move {
        rested(&world).await?;
        (0..3).for_each(|host| world.cluster.isolate(host));
        let write = async |host: usize| {
            sleep(Duration::from_millis(900)).await;
            client_at(&world, host, 900 + host as u64).write(Op::set("key", format!("through {host}")), false).await
        };
        let heal = async {
            sleep(Duration::from_millis(1100)).await;
            gray::heal(&world.cluster);
        };
        let (outcomes, ()) = tokio::join!(futures_util::future::join_all((0..3).map(write)), heal);
        ensure(outcomes.iter().all(|outcome| matches!(outcome, Outcome::Ok { .. })), format_args!("{outcomes:?}"))
    });
}

#[test]
fn large_values_on_slow_links_cause_no_election() {
    let roomy = |seed| Plan { segment_bytes: 16 << 20, snapshot_log_bytes: 64 << 20, ..plan(seed) };
    each_seed(0..1, roomy, |world| async move {
        let leader = rested(&world).await?;
        world.cluster.net().set_bandwidth(450_000);
        let (before, mut client) = (term(&world), client_at(&world, leader, 900));
        let writes = async {
            for (letter, bytes) in [("a", 1_000_000), ("b", 1_000_000), ("c", 3_000_000)] {
                client.write(Op::set("key", letter.repeat(bytes)), false).await;
            }
        };
        let is_upset = || term(&world) > before || !(0..3).all(|host| world.cluster.is_ready(host));
        let (is_upset, ()) = tokio::join!(world.cluster.wait(Instant::now() + 3 * LASTING, is_upset), writes);
        ensure(!is_upset, "there was an election, or a node was not ready")?;
        let stored: Vec<_> = world.cluster.all_running().iter().map(|(_, on)| on.node.store().data_bytes()).collect();
        ensure(stored.iter().all(|bytes| *bytes >= 3_000_000), format_args!("the nodes hold {stored:?} bytes"))
    });
}

#[test]
fn a_local_read_on_a_node_that_is_cut_off_says_that_it_lacks_the_revision() {
    each_seed(0..1, plan, |world| async move {
        let leader = rested(&world).await?;
        world.cluster.isolate((leader + 1) % 3);
        client_at(&world, leader, 900).write(Op::set("key", "missed"), false).await;
        let min_revision = world.cluster.observer().revision();
        let read = Read { consistency: Consistency::Local, min_revision, ..Read::default() };
        let outcome = client_at(&world, (leader + 1) % 3, 901).get("key", read).await;
        gray::heal(&world.cluster);
        let is_told = matches!(&outcome, Outcome::Failed { reason } if reason.contains("REVISION_NOT_REACHED"));
        ensure(is_told, format_args!("{outcome:?}"))
    });
}

#[test]
fn one_slow_sync_moves_no_leader() {
    each_seed(0..1, plan, |world| async move {
        let leader = rested(&world).await?;
        gray::slow_down_disk(&world.cluster, leader, Duration::from_millis(500));
        client_at(&world, leader, 900).write(Op::set("key", "slow"), false).await;
        gray::heal(&world.cluster);
        sleep(LASTING).await;
        ensure(world.cluster.leader() == Some(leader), "the leader has handed over")
    });
}

#[test]
fn heavy_loss_on_all_links_causes_few_elections() {
    each_seed(SEEDS, plan, |world| async move {
        rested(&world).await?;
        world.cluster.net().set_weather(Weather { loss: 0.2, ..Weather::default() });
        sleep(LASTING).await;
        let before = term(&world);
        sleep(20 * LASTING).await;
        world.cluster.net().set_weather(Weather::default());
        ensure(term(&world) <= before + 1, format_args!("there were {} elections", term(&world) - before))
    });
}

/// All nodes run on one machine, which stalls. The leader is the last to run again.
#[test]
fn a_stall_of_all_nodes_causes_no_election() {
    each_seed(SEEDS, plan, |world| async move {
        let leader = rested(&world).await?;
        let before = term(&world);
        // Stall the leader first, so that each follower has a ping pending.
        world.cluster.pause(leader);
        sleep(Duration::from_millis(120)).await;
        (0..3).for_each(|host| world.cluster.pause(host));
        sleep(Duration::from_millis(900)).await;
        for host in [leader + 1, leader + 2, leader] {
            world.cluster.resume(host % 3);
            sleep(Duration::from_millis(80)).await;
        }
        sleep(LASTING).await;
        ensure(term(&world) == before, "there was an election")
    });
}

/// Asks openraft itself, because its timer decides whenever the followers do not agree sooner.
#[test]
fn reads_do_not_renew_the_election_timer() {
    each_seed(0..1, leased, |world| async move {
        let old = rested(&world).await?;
        let (first, net) = ((old + 1) % 3, world.cluster.net());
        net.block_dialling(old, first);
        client_at(&world, old, 900).write(Op::set("key", "missed"), false).await;
        let Some(running) = world.cluster.running(first) else { return Err("the follower is down".into()) };
        let (raft, timeouts) = (running.node.raft(), running.node.options().raft.clone());
        let stop = Instant::now() + timeouts.election_timeout_max + timeouts.heartbeat_interval;
        while Instant::now() < stop {
            raft.confirmed_mark().await;
            sleep(Duration::from_millis(50)).await;
        }
        let request = VoteRequest {
            vote: Some(Vote { term: raft.term() + 1, node_id: 1, committed: false }),
            last_log_id: Some(LogId { term: raft.term(), index: u64::MAX >> 1 }),
            pre_vote: true,
            ..VoteRequest::default()
        };
        let is_granted = raft.vote(request).await.is_ok_and(|answer| answer.granted);
        gray::heal(&world.cluster);
        ensure(is_granted, "the follower still backs a leader that it has not heard")
    });
}

planted! {
    planted_old_news_renews_timer: OldNewsRenewsTimer by reads_do_not_renew_the_election_timer, "still backs a leader";
    planted_late_vote_dropped: LateVoteDropped by an_election_on_slow_disks_finishes, "served no write";
    planted_hasty_hand_over: HastyHandOver by a_new_leader_on_slow_disks_gets_time_to_commit, "was replaced";
    planted_replica_does_not_ping: ReplicaDoesNotPing by a_replica_that_the_leader_cannot_dial_ends_its_watches, "stayed open";
    planted_replica_stays_ready: ReplicaDoesNotPing by a_replica_whose_large_writes_are_lost_turns_unready, "stayed ready";
    planted_election_cut_short: ElectionCutShort by an_election_on_slow_disks_finishes, "KilledAmidSlowDisks";
    planted_unanswered_ping_ignored: UnansweredPingIgnored by a_leader_that_cannot_be_dialled_is_replaced, "served no write";
    planted_missing_heartbeat_ignored: MissingHeartbeatIgnored by an_idle_leader_that_cannot_dial_is_replaced, "was not replaced";
    planted_stuck_forward_ignored: StuckForwardIgnored by a_leader_that_gets_no_large_packets_is_replaced, "served no write";
    planted_large_packets_ignored: LargePacketsIgnored by a_leader_whose_large_packets_are_lost_is_replaced, "served no write";
    planted_suspect_keeps_appending: SuspectKeepsAppending by a_busy_leader_that_cannot_be_dialled_is_replaced, "was not replaced";
    planted_stalled_node_suspects: StalledNodeSuspects by a_stall_of_all_nodes_causes_no_election, "there was an election";
    planted_lease_holder_suspected_early: LeaseHolderSuspectedEarly by with_read_leases_a_silent_leader_gets_the_election_timeouts, "given up after";
    planted_cut_off_node_waits: CutOffNodeWaits by no_call_waits_long_for_a_node_that_is_cut_off, "the call waited";
    planted_forwarded_write_waits: ForwardedWriteWaits by no_call_waits_long_for_a_node_that_is_cut_off, "the call waited";
    planted_repeated_without_proof: RepeatedWithoutProof by a_forwarded_write_that_was_committed_is_not_repeated, "the write was repeated";
    planted_write_of_another_term: WriteOfAnotherTerm by a_forwarded_write_for_another_term_is_refused, "the late write was proposed";
    planted_stuck_leader_stays: StuckLeaderStays by a_leader_that_commits_nothing_hands_over, "served no write";
    planted_unfit_leader_stays: UnfitLeaderStays by a_leader_with_a_bad_disk_hands_over, "there were 0 elections";
    planted_unfit_leader_returns: UnfitLeaderReturns by the_leader_zone_does_not_bring_an_unfit_leader_back, "the unfit leader is back";
    planted_lag_ignored: LagIgnored by a_follower_with_a_full_disk_turns_unready_and_ends_its_watches, "was ready, but served no read";
    planted_stale_watch_stays_open: StaleWatchStaysOpen by a_follower_with_a_full_disk_turns_unready_and_ends_its_watches, "stayed open";
}
