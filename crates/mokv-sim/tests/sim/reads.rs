//! Tests read consistency, and requests that are in flight during leader changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mokv_check::{Answer, Op, Outcome, Read};
use mokv_node::{Consistency, Freshness};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::calls::{SessionWrite, open_session, reason, transfer};
use crate::scenario::{
    Expected, PATIENCE, SEEDS, all_ready, client_at, each_seed, ensure, get, leader, node_id, progress, set, three,
    until,
};

/// Time for which the test keeps sending reads to a deposed leader.
const DEPOSED: Duration = Duration::from_secs(5);

/// Polling interval. It is short enough to catch a new leader before it commits its first entry.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// Duration of a process pause. It exceeds the election timeout even on the slowest clock.
const PAUSE: Duration = Duration::from_secs(3);

/// Number of leadership transfers per run.
const TRANSFERS: usize = 10;

/// Request timeout for the tests that check that deadlines are honored.
const SHORT: Duration = Duration::from_millis(500);

#[test]
fn s01_a_deposed_leader_answers_no_linearizable_read() {
    each_seed(SEEDS, three, |world| async move {
        let load = world.load();
        let old = leader(&world).await?;
        let before = set(&mut client_at(&world, old, 800), "read").await?;
        world.cluster.isolate(old);
        let end = Instant::now() + DEPOSED;
        let reading = async {
            let mut client = client_at(&world, old, 801).with_timeout(Duration::from_millis(700));
            let mut old_values = 0;
            while Instant::now() < end {
                let found = client.get("read", Read::linearizable()).await;
                ensure(!matches!(found, Outcome::Ok { .. }), format_args!("the deposed leader answers {found:?}"))?;
                let listed = client.list("rea", Read::linearizable()).await;
                ensure(!matches!(listed, Outcome::Ok { .. }), format_args!("the deposed leader lists {listed:?}"))?;
                let local = client.get("read", Read::local(0)).await;
                let is_old = |pair: &mokv_check::Pair| pair.value == before;
                if matches!(local, Outcome::Ok { answer: Answer::Get { pair: Some(pair), .. } } if is_old(&pair)) {
                    old_values += 1;
                }
            }
            ensure(old_values > 0, "there was no old value to read")
        };
        let writing = async {
            until(&world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
            let new = leader(&world).await?;
            let after = set(&mut client_at(&world, new, 802), "read").await?;
            ensure(Instant::now() < end, "nobody else led in time")?;
            Expected::Ok(after)
        };
        let (read, written) = tokio::join!(reading, writing);
        read?;
        world.cluster.net().heal();
        let found = get(&mut client_at(&world, old, 803), "read").await?;
        ensure(found.is_some_and(|pair| Ok(pair.value) == written), "the new value is not there")?;
        load.stop().await;
        Ok(())
    });
}

/// The followers acknowledge four writes, but the acknowledgements travel so slowly that another node leads by the time
/// they arrive. A read that began in between must not take them as proof that the old leader still leads.
#[test]
fn s01_late_acknowledgements_confirm_no_read() {
    each_seed(SEEDS, three, |world| async move {
        let (old, net) = (leader(&world).await?, world.cluster.net());
        set(&mut client_at(&world, old, 800), "read").await?;
        let followers = || (0..3).filter(|host| *host != old);
        let options = world.cluster.plan().node_options(old, String::new()).raft;
        let step = options.heartbeat_interval / 5;
        let delay = options.network.append_timeout - step;
        followers().for_each(|host| net.slow_down(host, old, delay));
        let began = Instant::now();
        let write = async |number: u32| {
            sleep(number * step).await;
            client_at(&world, old, 801 + u64::from(number)).write(Op::set("late", number.to_string()), false).await
        };
        let depose = async {
            sleep(4 * step).await;
            for host in followers() {
                net.cut(old, host);
                net.slow_down(host, old, DEPOSED);
            }
            until(&world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
            set(&mut client_at(&world, leader(&world).await?, 810), "read").await?;
            Expected::Ok(began.elapsed())
        };
        let read = async {
            sleep(delay).await;
            // Ask Raft directly, because a client's read would wait behind a round that the node started for itself.
            let running = world.cluster.running(old).ok_or("the old leader is not running")?;
            Expected::Ok(running.node.raft().read_index().await)
        };
        let (overwritten, found, ..) = tokio::join!(depose, read, write(0), write(1), write(2), write(3));
        let (overwritten, found) = (overwritten?, found?);
        net.heal();
        ensure(
            found.is_err(),
            format_args!("overwritten after {overwritten:?}; a read after {delay:?} on the old leader gets {found:?}"),
        )
    });
}

/// Returns the node's term if it is the leader and hasn't applied an entry from that term yet.
fn new_in_term(world: &World, host: usize) -> Option<u64> {
    let running = world.cluster.running(host)?;
    let status = running.node.status();
    let is_new = running.node.store().stats().applied.is_none_or(|applied| applied.term < status.term);
    (status.is_leader() && is_new).then_some(status.term)
}

#[test]
fn s08_a_new_leader_answers_no_read_before_it_has_committed_an_entry() {
    each_seed(SEEDS, three, |world| async move {
        let old = leader(&world).await?;
        let [a, b] = (0..3).filter(|host| *host != old).collect::<Vec<_>>()[..] else { return Err("not three".into()) };
        // Slow down the link between the followers, so that the next leader takes a while to commit its first entry.
        world.cluster.net().slow_down(a, b, Duration::from_millis(100));
        world.cluster.net().slow_down(b, a, Duration::from_millis(100));
        let mut writer = client_at(&world, old, 800);
        let mut last = String::new();
        for _ in 0..5 {
            last = set(&mut writer, "read").await?;
        }
        // Kill the leader before the followers learn that the last write is committed.
        world.cluster.kill(old);
        let deadline = Instant::now() + PATIENCE;
        let (new, term) = loop {
            if let Some(new) = [a, b].into_iter().find_map(|host| Some((host, new_in_term(&world, host)?))) {
                break new;
            }
            ensure(Instant::now() < deadline, "no new leader was met in time")?;
            sleep(LOOK_EVERY).await;
        };
        let found = client_at(&world, new, 801).get("read", Read::linearizable()).await;
        // Compare terms, because the node may have been deposed and re-elected while the read was pending.
        let is_still_new = new_in_term(&world, new) == Some(term);
        ensure(!is_still_new, format_args!("the new leader answered before its first entry: {found:?}"))?;
        match found {
            Outcome::Ok { answer: Answer::Get { pair: Some(pair), .. } } => {
                ensure(pair.value == last, format_args!("{} instead of {last}", pair.value))?;
            }
            Outcome::Failed { .. } => {}
            found => return Err(format!("the new leader answers {found:?}")),
        }
        world.cluster.net().heal();
        world.cluster.start(old);
        Ok(())
    });
}

/// Sends writes and reads through `host` until `stop` is set. Returns the number of successful calls and the outcomes
/// of the failed ones.
async fn calls(world: &World, host: usize, number: u64, stop: &watch::Receiver<bool>) -> (usize, Vec<Outcome>) {
    let mut client = client_at(world, host, number);
    let (mut succeeded, mut failed) = (0, Vec::new());
    while !*stop.borrow() {
        let op = Op::set("moved", client.token());
        for outcome in [client.write(op, true).await, client.get("moved", Read::linearizable()).await] {
            match outcome {
                Outcome::Ok { .. } => succeeded += 1,
                outcome => failed.push(outcome),
            }
        }
    }
    (succeeded, failed)
}

fn forwarded(world: &World, from: usize) -> u64 {
    let counts = world.trace.counts();
    counts.iter().filter(|(what, _)| what.starts_with(&format!("forward.{from}>"))).map(|(_, count)| count).sum()
}

#[test]
fn s09_calls_during_transfers_take_one_hop() {
    each_seed(SEEDS, three, |world| async move {
        let begin = leader(&world).await?;
        let home = (begin + 1) % 3;
        let (stop, stopped) = watch::channel(false);
        let moving = async {
            for number in 0..TRANSFERS {
                let now = leader(&world).await?;
                ensure(now != home, "the wrong node leads")?;
                let next = (0..3).find(|host| *host != now && *host != home).ok_or("not three hosts")?;
                let to = node_id(&world, next)?;
                let moved = transfer(&world, home, to, PATIENCE).await;
                moved.map_err(|status| format!("transfer {number}: {status:?}"))?;
                until(&world, "it leads", || world.cluster.leader() == Some(next)).await?;
                let revision = world.cluster.observer().revision();
                until(&world, "writes go on", || world.cluster.observer().revision() > revision + 5).await?;
            }
            Expected::Ok(())
        };
        let moving = async {
            let moved = moving.await;
            stop.send_replace(true);
            moved
        };
        let calling = async { tokio::join!(calls(&world, home, 800, &stopped), calls(&world, home, 801, &stopped)) };
        let (moved, (one, other)) = tokio::join!(moving, calling);
        moved?;
        for (succeeded, failed) in [one, other] {
            ensure(succeeded > TRANSFERS, format_args!("only {succeeded} calls succeeded: {failed:?}"))?;
            // The only acceptable failure is a response that the simulator dropped on purpose.
            let is_lost = |outcome: &Outcome| format!("{outcome:?}").contains("the response was lost");
            ensure(failed.iter().all(is_lost), format_args!("calls that failed: {failed:?}"))?;
        }
        ensure(forwarded(&world, home) > 0, "nothing was forwarded")?;
        let second_hops: u64 = (0..3).filter(|host| *host != home).map(|host| forwarded(&world, host)).sum();
        ensure(second_hops == 0, format_args!("{second_hops} writes were forwarded twice"))
    });
}

#[test]
fn s09_calls_keep_their_deadline_when_the_leader_is_out_of_reach() {
    each_seed(SEEDS, three, |world| async move {
        let home = (leader(&world).await? + 1) % 3;
        let session = open_session(&world, home).await.map_err(|status| status.to_string())?;
        let load = world.load();
        for sequence in 1..4 {
            all_ready(&world).await?;
            let old = leader(&world).await?;
            let host = if old == home { (home + 1) % 3 } else { home };
            let to = node_id(&world, 3 - old - host)?;
            let write = SessionWrite::new(&world, session, sequence, "late");
            world.cluster.isolate(host);
            let begin = Instant::now();
            let sending = async {
                let sent = write.send(&world, host, SHORT).await;
                (sent, begin.elapsed())
            };
            let reading = async {
                let mut client = client_at(&world, host, 800 + sequence).with_timeout(SHORT);
                let found = client.get("late", Read::linearizable()).await;
                (found, begin.elapsed())
            };
            let ((sent, write_took), (found, read_took), _) =
                tokio::join!(sending, reading, transfer(&world, old, to, SHORT));
            match &sent {
                Ok(answer) => return Err(format!("a node that is cut off writes: {answer:?}")),
                Err(status) => {
                    let is_said = ["OUTCOME_UNKNOWN", "NO_LEADER"].contains(&reason(status).as_str());
                    ensure(is_said, format_args!("the write ended with {status:?}"))?;
                }
            }
            ensure(write_took <= SHORT, format_args!("the write took {write_took:?} of {SHORT:?}"))?;
            let is_said = matches!(&found, Outcome::Failed { reason } if !reason.contains("the client timed out"));
            ensure(is_said, format_args!("the read ended with {found:?}"))?;
            ensure(read_took <= SHORT + SHORT / 10, format_args!("the read took {read_took:?} of {SHORT:?}"))?;
            world.cluster.net().heal();
            let answer = write.send(&world, host, PATIENCE).await.map_err(|status| status.to_string())?;
            write.answered(&world, &answer);
        }
        load.stop().await;
        Ok(())
    });
}

/// Clock drift must not cause stale reads, because linearizable reads are confirmed by a quorum rather than by a timer.
#[test]
fn s14_clock_drift_causes_no_stale_reads() {
    let plan = |seed| {
        let mut plan = Plan { clock_rates: vec![0.67, 1.0, 1.5, 1.0, 1.0], ..three(seed) };
        plan.clock_rates.rotate_left(seed as usize % 3);
        plan.load.writes = 30;
        plan.load.local = 0;
        plan
    };
    each_seed(SEEDS, plan, |world| async move {
        let load = world.load();
        for round in 0..4 {
            all_ready(&world).await?;
            let old = leader(&world).await?;
            let host = if round % 2 == 0 { old } else { (old + 1) % 3 };
            world.cluster.pause(host);
            sleep(PAUSE).await;
            world.cluster.resume(host);
            progress(&world, 10).await?;
            world.cluster.kill((host + 1) % 3);
            progress(&world, 10).await?;
        }
        load.stop().await;
        let leaders = world.trace.counts().get("leaders").copied().unwrap_or(0);
        ensure(leaders > 2, "leadership did not change")
    });
}

async fn barrier(world: &World, host: usize, freshness: Freshness) -> Expected<Consistency> {
    let node = world.cluster.running(host).ok_or("it is down")?.node;
    node.read_barrier(freshness, Instant::now() + SHORT).await.map_err(|error| error.to_string())
}

#[test]
fn an_answer_says_how_fresh_it_is() {
    each_seed(0..3, three, |world| async move {
        for consistency in [Consistency::Linearizable, Consistency::Local] {
            for host in 0..3 {
                let served =
                    barrier(&world, host, Freshness { consistency, min_revision: 0, max_staleness: None }).await?;
                ensure(served == consistency, format_args!("{served:?} instead of {consistency:?}"))?;
            }
        }
        Ok(())
    });
}

#[test]
fn local_read_respects_max_staleness() {
    each_seed(0..6, three, |world| async move {
        let old = leader(&world).await?;
        let follower = (old + 1) % 3;
        let within = |bound| Freshness { consistency: Consistency::Local, min_revision: 0, max_staleness: Some(bound) };
        set(&mut client_at(&world, old, 800), "read").await?;
        sleep(DEPOSED).await;
        let served = barrier(&world, follower, within(Duration::from_secs(1))).await?;
        ensure(served == Consistency::Local, "a connected follower should serve the read locally")?;
        let served = barrier(&world, follower, within(Duration::ZERO)).await?;
        ensure(served == Consistency::Linearizable, "no state is that fresh")?;

        world.cluster.isolate(follower);
        sleep(DEPOSED).await;
        let written = set(&mut client_at(&world, (old + 2) % 3, 801), "read").await?;
        let served = barrier(&world, follower, within(Duration::from_secs(60))).await?;
        ensure(served == Consistency::Local, "it is fresh enough")?;
        let refused = barrier(&world, follower, within(Duration::from_secs(1))).await;
        ensure(refused.is_err(), "it is too old, and the leader can't be asked")?;
        world.cluster.net().heal();
        let mut client = client_at(&world, follower, 802);
        let read = Read { max_staleness_ms: 1_000, ..Read::local(0) };
        let deadline = Instant::now() + PATIENCE;
        loop {
            match client.get("read", read).await {
                Outcome::Ok { answer: Answer::Get { pair, .. } } => {
                    return ensure(pair.is_some_and(|pair| pair.value == written), "an old value");
                }
                outcome => ensure(Instant::now() < deadline, format_args!("{outcome:?}"))?,
            }
        }
    });
}

/// A restarted node can vote immediately, because leaders don't rely on time-based leases for reads.
#[test]
fn restarted_voter_can_vote_immediately() {
    // Use a long heartbeat interval, so that an election can finish within one leader lease.
    let heartbeat = Duration::from_millis(430);
    let lease = 7 * heartbeat;
    let elected_soon = Arc::new(AtomicU64::new(0));
    each_seed(
        0..10,
        // With read leases, the leader does not hand over during the first cut.
        |seed| Plan { heartbeat, read_lease: Duration::from_millis(20), ..three(seed) },
        |world| {
            let elected_soon = elected_soon.clone();
            async move {
                set(&mut client_at(&world, 0, 800), "key").await?;
                world.compare_states().await;
                let old = leader(&world).await?;
                let [restarted, other] = [1, 2].map(|step| (old + step) % 3);
                let cut = |a, b| {
                    world.cluster.net().cut(a, b);
                    world.cluster.net().cut(b, a);
                };
                // Cut `other` off from the leader, so that it campaigns. Its log is complete, so it only needs the
                // restarted node's vote.
                cut(old, other);
                sleep(lease + Duration::from_millis(150 * world.cluster.plan().seed)).await;
                world.cluster.kill(restarted);
                cut(old, restarted);
                let started = Instant::now();
                world.cluster.start(restarted);
                until(&world, "another node leads", || world.cluster.leader().is_some_and(|now| now != old)).await?;
                elected_soon.fetch_add(u64::from(started.elapsed() < lease), Ordering::Relaxed);
                world.cluster.net().heal();
                Ok(())
            }
        },
    );
    if std::env::var("MOKV_SIM_SEED").is_err() {
        let elected_soon = elected_soon.load(Ordering::Relaxed);
        assert!(elected_soon > 5, "{elected_soon} of 10");
    }
}
