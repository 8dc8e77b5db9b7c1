//! Tests Redis' protocol under faults.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use mokv_node::account::Part;
use mokv_sim::plan::{Load, Plan};
use mokv_sim::redis_client::Connection;
use mokv_sim::run::{self, World};
use tokio::time::{Instant, sleep};

use crate::scenario::{Expected, PATIENCE, SEEDS, each_seed, ensure, leader, three, until};

fn with_redis(plan: Plan) -> Plan {
    Plan { load: Load { redis: true, ..plan.load.clone() }, ..plan }
}

pub(crate) fn on_three_nodes<R: Future<Output = Expected>>(scenario: impl Fn(World) -> R) {
    let plan = |seed| with_redis(three(seed));
    each_seed(SEEDS, plan, |world| {
        world.recorder.keep_nothing();
        scenario(world)
    });
}

pub(crate) fn connect(world: &World, host: usize) -> Expected<Connection> {
    Connection::open(&world.cluster, host).ok_or_else(|| format!("node {host} is down"))
}

pub(crate) async fn call(connection: &mut Connection, commands: &str) -> Expected<String> {
    connection.call(commands).await.map_err(|error| format!("{commands}: {error}"))
}

/// Sends `commands` to `host` over new connections, until the last reply is not an error.
pub(crate) async fn insist(world: &World, host: usize, commands: &str) -> Expected<String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let reply = async { call(&mut connect(world, host)?, commands).await }.await;
        if reply.as_ref().is_ok_and(|reply| !reply.starts_with('-')) {
            return reply;
        }
        ensure(Instant::now() < deadline, format_args!("{commands} got {reply:?}"))?;
        sleep(Duration::from_millis(10)).await;
    }
}

/// `MOKV_SIM_SEED=7` replays one seed, and `MOKV_SIM_SEEDS=1000` runs more.
#[test]
fn random_faults_lose_and_repeat_nothing() {
    let number = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().expect("a number"));
    let (only, mut answered) = (number("MOKV_SIM_SEED"), 0);
    for seed in only.map_or(0..number("MOKV_SIM_SEEDS").unwrap_or(20), |seed| seed..seed + 1) {
        let report = run::run_plan(&with_redis(Plan::from_seed(seed)), only.is_some());
        if let Some(violation) = report.violation {
            panic!("{}\nseed {seed}: {violation}\nagain: MOKV_SIM_SEED={seed}", report.recent.join("\n"));
        }
        answered += report.counts.get("redis.ok").copied().unwrap_or(0);
    }
    assert!(only.is_some() || answered > 5000, "only {answered} calls were answered");
}

#[test]
fn a_connection_counts_on_while_the_leader_is_cut_off() {
    on_three_nodes(|world| async move {
        let old = leader(&world).await?;
        let mut connection = connect(&world, (old + 1) % 3)?;
        let counting = async {
            for expected in 1..=200 {
                let reply = call(&mut connection, "INCR n").await?;
                ensure(reply == format!(":{expected}"), format_args!("increment {expected} got {reply}"))?;
            }
            Ok(())
        };
        let has_counted = || world.cluster.running(old).is_some_and(|running| running.node.store().revision() > 20);
        let cutting =
            async { until(&world, "some increments", has_counted).await.map(|()| world.cluster.isolate(old)) };
        let (counted, cut) = tokio::join!(counting, cutting);
        let has_moved = world.cluster.leader().is_some_and(|now| now != old);
        world.cluster.net().heal();
        cut.and(counted).and(ensure(has_moved, "the increments ended before the leader changed"))
    });
}

#[test]
fn a_read_after_an_unknown_outcome_is_final() {
    on_three_nodes(|world| async move {
        let old = leader(&world).await?;
        let mut connection = connect(&world, old)?;
        call(&mut connection, "INCR n").await?;
        (0..3).for_each(|host| world.cluster.isolate(host));
        for (command, code) in [
            ("INCR n", "-OUTCOME_UNKNOWN"),
            ("GET n", "-LOADING"),
            ("INCR n", "-LOADING"),
            ("ECHO a", "$a"),
            ("PING", "-LOADING"),
        ] {
            let reply = call(&mut connection, command).await?;
            ensure(reply.starts_with(code), format_args!("{command} got {reply}"))?;
        }
        world.cluster.net().heal();
        let mut read = String::from("-");
        while read.starts_with('-') {
            read = call(&mut connection, "GET n").await?;
        }
        let pong = call(&mut connection, "PING").await?;
        ensure(pong == "+PONG", format_args!("PING got {pong} after the cut"))?;
        let next = call(&mut connection, "INCR n").await?;
        ensure(matches!((&*read, &*next), ("$1", ":2") | ("$2", ":3")), format_args!("read {read}, and then {next}"))
    });
}

#[test]
fn every_node_gets_its_share_of_a_hot_key() {
    on_three_nodes(|world| async move {
        let end = Instant::now() + Duration::from_secs(2);
        let count = async |client: usize| {
            let (mut connection, mut count) = (connect(&world, client % 3)?, 0);
            while Instant::now() < end {
                let reply = call(&mut connection, "INCR n").await?;
                ensure(reply.starts_with(':'), reply)?;
                count += 1;
            }
            Ok(count)
        };
        let counts = join_all((0..9).map(count)).await.into_iter().collect::<Expected<Vec<u64>>>()?;
        let total: u64 = counts.iter().sum();
        ensure(counts.iter().all(|count| *count > total / 9 / 4), format_args!("unfair shares: {counts:?}"))?;
        let read = call(&mut connect(&world, 0)?, "GET n").await?;
        ensure(read == format!("${total}"), format_args!("{read} after {total} increments"))
    });
}

#[test]
fn a_long_line_for_which_there_is_no_memory_ends_its_connection() {
    on_three_nodes(|world| async move {
        let host = leader(&world).await?;
        let account = world.cluster.running(host).ok_or("the leader is down")?.node.account().clone();
        let other_client = account.open(None);
        let all_memory = [Part::Streams, Part::Requests].map(|part| other_client.charge(part, account.bytes()));
        // Connections that hold little have a reserve of their own.
        let reserve: Vec<_> = std::iter::from_fn(|| account.open(None).try_reserve(Part::Requests, 16 << 10)).collect();
        let mut connection = connect(&world, host)?;
        let reply = call(&mut connection, &format!("ECHO {}", "a".repeat(8 << 10))).await?;
        ensure(reply.starts_with("-LOADING"), format_args!("the long line got {reply}"))?;
        let reported = account.offenders().list();
        ensure(reported.iter().any(|offender| offender.what.starts_with("refused")), format_args!("{reported:?}"))?;
        drop((all_memory, reserve));
        ensure(connection.call("PING").await.is_err(), "the rest of the line was read as a command")
    });
}

#[test]
fn a_transaction_for_which_there_is_no_memory_is_reported() {
    on_three_nodes(|world| async move {
        let host = leader(&world).await?;
        let account = world.cluster.running(host).ok_or("the leader is down")?.node.account().clone();
        let mut connection = connect(&world, host)?;
        call(&mut connection, "MULTI").await?;
        let _all_memory = account.open(None).charge(Part::Streams, account.bytes());
        let reply = call(&mut connection, &format!("SET a {}", "a".repeat(60_000))).await?;
        ensure(reply.starts_with("-OOM"), format_args!("the queued command got {reply}"))?;
        let reported = account.offenders().list();
        ensure(reported.iter().any(|offender| offender.what.starts_with("refused")), format_args!("{reported:?}"))
    });
}

#[test]
fn a_client_without_a_login_that_reads_nothing_is_reported_as_a_redis_client() {
    on_three_nodes(|world| async move {
        let host = leader(&world).await?;
        let account = world.cluster.running(host).ok_or("the leader is down")?.node.account().clone();
        insist(&world, host, "SETRANGE big 3000000 x").await?;
        let mut stalled = connect(&world, host)?;
        ensure(stalled.call("GET big").now_or_never().is_none(), "the reply came at once")?;
        until(&world, "the reply", || account.stats()[Part::Responses as usize].used > 0).await?;
        let other_client = account.open(None);
        let _all_memory = other_client.charge(Part::Responses, account.bytes());
        let mut waiting = other_client.reserve(Part::Responses, account.bytes()).boxed();
        ensure((&mut waiting).now_or_never().is_none(), "memory was left")?;
        until(&world, "the report", || account.offenders().list().iter().any(|offender| offender.call == "redis")).await
    });
}
