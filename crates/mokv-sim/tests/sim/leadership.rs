//! Tests leadership during network partitions, process pauses and leadership transfers.

use std::time::Duration;

use futures_util::future::join_all;
use mokv_check::{Answer, Op, Outcome, Read};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::time::{Instant, sleep};

use crate::calls::{CALL_TIMEOUT, reason, transfer};
use crate::scenario::{
    Expected, SEEDS, all_ready, client_at, each_seed, ensure, leader, node_id, planted, progress, serves, set, three,
    until,
};

/// Time within which a majority of the nodes must serve requests again after a link is cut.
const SERVED_WITHIN: Duration = Duration::from_secs(10);

/// Time within which a leader must serve requests again after a majority has restarted.
const RESUMED_WITHIN: Duration = Duration::from_secs(1);

/// Duration of the partial network partition. It spans many election timeouts.
const BRIDGE: Duration = Duration::from_secs(10);

/// Time within which the cluster must recover from a failed leadership transfer, including any election.
const GIVEN_UP_WITHIN: Duration = Duration::from_secs(5);

/// Timeout for a leadership transfer request.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of writes, and of reads, to send to the paused leader.
const QUEUED: u64 = 6;

fn term(world: &World, host: usize) -> u64 {
    world.cluster.running(host).map_or(0, |running| running.node.status().term)
}

fn patience(world: &World) -> Duration {
    world.cluster.plan().node_options(0, String::new()).raft.patience()
}

fn is_leading(world: &World, host: usize) -> bool {
    world.cluster.running(host).is_some_and(|running| running.node.status().is_leader())
}

fn others(world: &World, host: usize) -> Vec<usize> {
    (0..world.cluster.len()).filter(|other| *other != host).collect()
}

/// Returns the revision of a successful set or get.
fn revision(outcome: &Outcome) -> Option<u64> {
    match outcome {
        Outcome::Ok { answer: Answer::Set { revision, .. } | Answer::Get { revision, .. } } => Some(*revision),
        _ => None,
    }
}

#[test]
fn s02_paused_leader_returns_no_stale_results() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        let old = leader(&world).await?;
        progress(&world, 20).await?;
        let (paused, old_term) = (Instant::now(), term(&world, old));
        world.cluster.pause(old);
        until(&world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
        let new = leader(&world).await?;
        set(&mut client_at(&world, new, 800), "queued").await?;
        let acknowledged = world.cluster.observer().revision();

        let client = |number| client_at(&world, old, number).with_timeout(Duration::from_secs(10));
        let writing = join_all((0..QUEUED).map(|number| {
            let mut client = client(810 + number);
            let op = Op::set("queued", client.token());
            async move { client.write(op, false).await }
        }));
        let reading = join_all((0..QUEUED).map(|number| {
            let mut client = client(820 + number);
            async move { client.get("queued", Read::linearizable()).await }
        }));
        let resuming = async {
            // Keep the old leader paused for three election timeouts, and at least until the requests have reached it.
            let pause = 3 * world.cluster.plan().node_options(old, String::new()).raft.election_timeout_max;
            sleep((paused + pause).saturating_duration_since(Instant::now()).max(Duration::from_millis(50))).await;
            let still = is_leading(&world, old) && term(&world, old) == old_term;
            world.cluster.resume(old);
            ensure(still, "the paused node should still consider itself the leader")
        };
        let (written, read, resumed) = tokio::join!(writing, reading, resuming);
        resumed?;
        for outcome in written.iter().chain(&read) {
            let is_new = revision(outcome).is_none_or(|revision| revision >= acknowledged);
            ensure(is_new, format_args!("{outcome:?} after revision {acknowledged} was acknowledged"))?;
        }
        load.stop().await;
        Ok(())
    });
}

#[derive(Debug, Clone, Copy)]
enum Cut {
    LeaderToOne,
    OneToLeader,
    LeaderToAll,
    AllToLeader,
    BetweenFollowers,
}

impl Cut {
    const ALL: [Self; 5] =
        [Self::LeaderToOne, Self::OneToLeader, Self::LeaderToAll, Self::AllToLeader, Self::BetweenFollowers];

    /// Returns the links to cut, as `(from, to)` pairs of hosts.
    fn ways(self, leader: usize, followers: &[usize]) -> Vec<(usize, usize)> {
        match self {
            Self::LeaderToOne => vec![(leader, followers[0])],
            Self::OneToLeader => vec![(followers[0], leader)],
            Self::LeaderToAll => followers.iter().map(|to| (leader, *to)).collect(),
            Self::AllToLeader => followers.iter().map(|from| (*from, leader)).collect(),
            Self::BetweenFollowers => vec![(followers[0], followers[1])],
        }
    }

    /// Returns `true` if this cut separates the leader from its quorum.
    fn needs_another_leader(self) -> bool {
        matches!(self, Self::LeaderToAll | Self::AllToLeader)
    }
}

/// Returns `true` if a write and a read through `host` both succeed before the deadline.
async fn serves_by(world: &World, host: usize, round: usize, deadline: Instant) -> bool {
    let mut client = client_at(world, host, (830 + 10 * round + host) as u64).with_timeout(Duration::from_secs(1));
    while Instant::now() < deadline {
        let op = Op::set("served", client.token());
        let is_written = matches!(client.write(op, false).await, Outcome::Ok { .. });
        if is_written && matches!(client.get("served", Read::linearizable()).await, Outcome::Ok { .. }) {
            return true;
        }
    }
    false
}

#[test]
fn s03_a_cut_in_one_direction_does_not_stop_the_service() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        for (round, cut) in Cut::ALL.into_iter().enumerate() {
            all_ready(&world).await?;
            let old = leader(&world).await?;
            for (from, to) in cut.ways(old, &others(&world, old)) {
                world.cluster.net().cut(from, to);
            }
            let deadline = Instant::now() + SERVED_WITHIN;
            let serving = join_all((0..3).map(|host| serves_by(&world, host, round, deadline))).await;
            let count = serving.iter().filter(|serves| **serves).count();
            ensure(count >= 2, format_args!("{cut:?} with {old} as leader: serving {serving:?}"))?;
            if cut.needs_another_leader() {
                ensure(world.cluster.leader() != Some(old), format_args!("{cut:?}: nobody but {old} leads"))?;
            }
            world.cluster.net().heal();
        }
        load.stop().await;
        Ok(())
    });
}

/// Three nodes can elect a leader, but one of them still hears from the old one. The old leader could hand over to that
/// follower, unless the follower was recently an unfit leader.
#[test]
fn a_leader_that_reaches_only_a_minority_is_replaced() {
    for is_barred in [false, true] {
        each_seed(
            SEEDS,
            |seed| Plan::quiet(seed, 5),
            |world| async move {
                let load = world.load();
                all_ready(&world).await?;
                let old = leader(&world).await?;
                let [held, cut_off @ .., dead] = &others(&world, old)[..] else { return Err("not five hosts".into()) };
                world.cluster.kill(*dead);
                for other in cut_off {
                    world.cluster.net().cut(old, *other);
                    world.cluster.net().cut(*other, old);
                }
                if is_barred {
                    let leading = world.cluster.running(old).ok_or("the leader is down")?;
                    leading.node.health().bar(world.cluster.node_id(*held).ok_or("no node ID")?);
                }
                // Stop before the cut has lasted long enough to override the bar.
                let is_replaced = serves_by(&world, cut_off[0], 0, Instant::now() + 20 * patience(&world)).await;
                ensure(is_replaced, "the old leader blocks the election")?;
                world.cluster.net().heal();
                world.cluster.start(*dead);
                load.stop().await;
                Ok(())
            },
        );
    }
}

/// Answers take long enough for a heartbeat to time out, but not for a greeting.
#[test]
fn a_leader_is_replaced_if_its_followers_answer_only_greetings() {
    each_seed(SEEDS, three, |world| async move {
        all_ready(&world).await?;
        let old = leader(&world).await?;
        // Wait until the leader has nothing left to append, because an append has a longer timeout.
        sleep(Duration::from_secs(5)).await;
        for other in others(&world, old) {
            world.cluster.net().slow_down(other, old, 7 * world.cluster.plan().heartbeat / 2);
        }
        let has_successor = || world.cluster.leader().is_some_and(|now| now != old);
        let is_replaced = world.cluster.wait(Instant::now() + SERVED_WITHIN, has_successor).await;
        world.cluster.net().heal();
        ensure(is_replaced, "the old leader blocks the election")
    });
}

planted! {
    planted_leader_never_quiet: LeaderNeverQuiet by a_leader_that_reaches_only_a_minority_is_replaced, "blocks the election";
    planted_bar_outlasts_cut: BarOutlastsCut by a_barred_voter_leads_again_if_a_lasting_cut_leaves_a_follower_out, "left out";
}

#[test]
fn a_leader_goes_on_as_soon_as_its_majority_is_back() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        let timeout = world.cluster.plan().node_options(0, String::new()).raft.election_timeout_max;
        // Each round gives the outage in quarters of the timeout, and the number of followers that return.
        for (round, (down, returning)) in [(5, 1), (5, 2), (8, 1), (8, 2), (14, 1), (21, 2)].into_iter().enumerate() {
            all_ready(&world).await?;
            progress(&world, 20).await?;
            let old = leader(&world).await?;
            let (before, followers) = (term(&world, old), others(&world, old));
            followers.iter().for_each(|host| world.cluster.kill(*host));
            sleep(down * timeout / 4).await;
            followers[..returning].iter().for_each(|host| world.cluster.start(*host));
            let began = Instant::now();
            let serves = serves_by(&world, old, round, began + SERVED_WITHIN).await;
            let (took, now) = (began.elapsed(), term(&world, old));
            let outcome = format!("round {round}: it took {took:?}, and the term went from {before} to {now}");
            ensure(serves && took < RESUMED_WITHIN && now == before, outcome)?;
            followers[returning..].iter().for_each(|host| world.cluster.start(*host));
        }
        load.stop().await;
        Ok(())
    });
}

/// Splits the cluster into two sides that can both reach one middle node, and verifies that the middle node ends up
/// leading, with no needless election. At first, the leader is either the middle node or on one side.
async fn is_calm_on_a_bridge(world: &World, is_leader_middle: bool) -> Expected {
    let begin = leader(world).await?;
    let rest = others(world, begin);
    let (middle, one, other) = match is_leader_middle {
        true => (begin, rest[..rest.len() / 2].to_vec(), rest[rest.len() / 2..].to_vec()),
        false => {
            let half = rest.len() / 2;
            (rest[0], [&[begin], &rest[1..half]].concat(), rest[half..].to_vec())
        }
    };
    for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
        world.cluster.net().cut(a, b);
        world.cluster.net().cut(b, a);
    }
    let before = term(world, begin);
    let revision = world.cluster.observer().revision();
    sleep(BRIDGE).await;
    let now: Vec<u64> = (0..world.cluster.len()).map(|host| term(world, host)).collect();
    let expected = before + u64::from(!is_leader_middle);
    ensure(now.iter().all(|term| *term == expected), format_args!("terms {now:?} instead of {expected}"))?;
    ensure(is_leading(world, middle), "the node in the middle does not lead")?;
    let written = world.cluster.observer().revision() - revision;
    ensure(
        written > 50,
        format_args!("only {written} writes were committed, the leader in the middle: {is_leader_middle}"),
    )?;
    serves(world, middle).await?;
    world.cluster.net().heal();
    all_ready(world).await
}

#[test]
fn s04_partial_partition_only_moves_the_leader_to_the_middle() {
    for nodes in [3, 5] {
        let plan = |seed| {
            let mut plan = Plan::quiet(seed, nodes);
            // Use a short timeout, so that clients don't get stuck on a node that can't reach the leader.
            plan.load.timeout = Duration::from_millis(300);
            plan
        };
        each_seed(0..4, plan, |world| async move {
            let load = world.load();
            all_ready(&world).await?;
            is_calm_on_a_bridge(&world, true).await?;
            is_calm_on_a_bridge(&world, false).await?;
            load.stop().await;
            Ok(())
        });
    }
}

/// The first cut bars the old leader. The second cut leaves it as the only node that reaches both others.
#[test]
fn a_barred_voter_leads_again_if_a_lasting_cut_leaves_a_follower_out() {
    each_seed(0..4, three, |world| async move {
        all_ready(&world).await?;
        let first = leader(&world).await?;
        let [left_out, second] = others(&world, first)[..] else { return Err("not three hosts".into()) };
        let cut_off_from = |host| {
            world.cluster.net().cut(host, left_out);
            world.cluster.net().cut(left_out, host);
        };
        cut_off_from(first);
        until(&world, "the node in the middle leads", || is_leading(&world, second)).await?;
        world.cluster.net().heal();
        all_ready(&world).await?;

        cut_off_from(second);
        let (began, patience) = (Instant::now(), patience(&world));
        let is_back = world.cluster.wait(began + 32 * patience, || is_leading(&world, first)).await;
        ensure(is_back, "a follower stays left out")?;
        ensure(began.elapsed() >= 25 * patience, "a short cut overrides the bar")?;
        all_ready(&world).await?;
        serves(&world, left_out).await?;
        world.cluster.net().heal();
        Ok(())
    });
}

#[derive(Debug, Clone, Copy)]
enum Unfit {
    /// The node's process is paused.
    Paused,
    /// The node is partitioned from the leader and falls behind.
    CutOff,
    /// The node's disk hangs, so it can't take part in an election.
    Hung,
}

impl Unfit {
    const ALL: [Self; 3] = [Self::Paused, Self::CutOff, Self::Hung];

    fn begin(self, world: &World, host: usize) {
        match self {
            Self::Paused => world.cluster.pause(host),
            Self::CutOff => world.cluster.isolate(host),
            Self::Hung => world.cluster.disk_control(host).set(|behaviour| behaviour.is_hung = true),
        }
    }

    fn end(self, world: &World, host: usize) {
        match self {
            Self::Paused => world.cluster.resume(host),
            Self::CutOff => world.cluster.net().heal(),
            Self::Hung => world.cluster.disk_control(host).set(|behaviour| behaviour.is_hung = false),
        }
    }
}

#[test]
fn s10_transfer_to_an_unhealthy_node_is_aborted() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        for (round, unfit) in Unfit::ALL.into_iter().enumerate() {
            all_ready(&world).await?;
            let old = leader(&world).await?;
            let [target, third] = others(&world, old)[..] else { return Err("not three hosts".into()) };
            unfit.begin(&world, target);
            progress(&world, 20).await?;
            let deadline = Instant::now() + GIVEN_UP_WITHIN;
            let to = node_id(&world, target)?;
            let asking = transfer(&world, old, to, TRANSFER_TIMEOUT);
            let serving = join_all([old, third].map(|host| serves_by(&world, host, round, deadline)));
            let (asked, serving) = tokio::join!(asking, serving);
            ensure(serving == [true, true], format_args!("{unfit:?}: {serving:?} serve, transfer: {asked:?}"))?;
            ensure(world.cluster.leader() != Some(target), format_args!("{unfit:?}: it leads"))?;
            unfit.end(&world, target);
        }
        load.stop().await;
        Ok(())
    });
}

#[test]
fn s10_a_transfer_to_a_node_that_was_removed_is_refused() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        let old = leader(&world).await?;
        let [target, third] = others(&world, old)[..] else { return Err("not three hosts".into()) };
        let (removed, before) = (node_id(&world, target)?, term(&world, old));
        ensure(world.cluster.remove(removed, Instant::now() + CALL_TIMEOUT).await, "it can't be removed")?;
        for host in [old, third] {
            match transfer(&world, host, removed, TRANSFER_TIMEOUT).await {
                Ok(()) => return Err(format!("host {host} accepted a transfer to a removed node")),
                Err(status) => ensure(reason(&status) == "NOT_FOUND", format_args!("host {host}: {status:?}"))?,
            }
            serves(&world, host).await?;
        }
        ensure(is_leading(&world, old) && term(&world, old) == before, "the leader has changed")?;
        world.cluster.kill(target);
        world.cluster.replace_disk(target);
        ensure(world.cluster.join(target, Instant::now() + CALL_TIMEOUT).await, "a new node can't join")?;
        load.stop().await;
        Ok(())
    });
}
