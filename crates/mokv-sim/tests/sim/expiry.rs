//! Tests that keys end on time for the calls that name them, whatever the wall clocks do.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::try_join_all;
use mokv_proto::api;
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::etcd::etcdserverpb as etcd;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdClient;
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use mokv_store::access::Principal;
use mokv_store::features::FEATURE_LEVEL;
use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use crate::redis::{call, connect, insist, on_three_nodes};
use crate::scenario::{
    Expected, SEEDS, all_ready, each_seed, ensure, from_nothing, generator, leader, planted, three, until,
};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The Unix time at which the scenarios with wall clocks begin.
const START: Duration = Duration::from_secs(1_800_000_000);

/// Each way in which a call can name a key. A Redis command comes with its reply for a missing key.
const WAYS: [Way; 15] = [
    Way::Get,
    Way::Count,
    Way::Pipeline,
    Way::EtcdRange,
    Way::EtcdTxn,
    Way::Increment,
    Way::Redis("GET KEY", ""),
    Way::Redis("PTTL KEY", ":-2"),
    Way::Redis("MULTI\nEXISTS KEY\nEXEC", ":0"),
    Way::Redis("SET other 1\nGET KEY", ""),
    Way::Redis("EVAL \"return redis.call('get', 'KEY')\" 0", ""),
    Way::Redis("SET KEY 2 NX", "+OK"),
    Way::Redis("EXPIRE KEY 60", ":0"),
    Way::Redis("DEL KEY", ":0"),
    Way::Watch,
];

#[derive(Debug, Clone, Copy)]
enum Way {
    Get,
    Count,
    Pipeline,
    EtcdRange,
    EtcdTxn,
    Increment,
    Watch,
    Redis(&'static str, &'static str),
}

impl Way {
    /// Returns whether a call to `host` finds `key`, or `None` if the call fails. The key's value must be 1.
    async fn finds(self, world: &World, host: usize, key: &str) -> Option<bool> {
        let running = world.cluster.running(host)?;
        let (mut kv, mut etcd) = (running.kv(), EtcdClient::new(running.service.clone()));
        let get = api::GetRequest { key: key.into(), ..Default::default() };
        let range = etcd::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let is_missing = |status: Status| (status.code() == Code::NotFound).then_some(false);
        match self {
            Self::Get => kv.get(get).await.map_or_else(is_missing, |_| Some(true)),
            Self::Count => {
                let only = api::CountRequest { start: key.into(), end: format!("{key}\0"), ..Default::default() };
                Some(kv.count(only).await.ok()?.into_inner().count > 0)
            }
            Self::Pipeline => {
                let operations =
                    vec![api::PipelineOperation { operation: Some(Operation::Get(get)), ..Default::default() }];
                let answers = kv.pipeline(futures_util::stream::iter([api::PipelineRequest { operations }])).await;
                match answers.ok()?.into_inner().message().await.ok()??.results.pop()?.result? {
                    OperationResult::Error(error) => is_missing(Status::new(error.code.into(), "")),
                    _ => Some(true),
                }
            }
            Self::EtcdRange => Some(etcd.range(range).await.ok()?.into_inner().count > 0),
            Self::EtcdTxn => {
                // The comparison holds if the key's version is 0.
                let compare = vec![etcd::Compare { key: range.key, ..Default::default() }];
                // Without a linearizable operation, the transaction would be a local read, as in etcd.
                let other = etcd::RangeRequest { key: "other".into(), ..Default::default() };
                let success = vec![etcd::RequestOp { request: Some(etcd::request_op::Request::RequestRange(other)) }];
                let txn = etcd::TxnRequest { compare, success, ..Default::default() };
                Some(!etcd.txn(txn).await.ok()?.into_inner().succeeded)
            }
            Self::Increment => {
                let increment = api::IncrementRequest { key: key.into(), delta: 1, ..Default::default() };
                Some(kv.increment(increment).await.ok()?.into_inner().value > 1)
            }
            Self::Watch => {
                let watch = api::WatchRequest { key: key.into(), list_first: true, ..Default::default() };
                Some(!kv.watch(watch).await.ok()?.into_inner().message().await.ok()??.pairs.is_empty())
            }
            Self::Redis(commands, if_missing) => {
                let reply = call(&mut connect(world, host).ok()?, &commands.replace("KEY", key)).await.ok()?;
                (!reply.starts_with('-')).then(|| reply != if_missing)
            }
        }
    }
}

/// Runs a scenario on disks that are slow enough for calls to overtake the leader's own deletions.
fn on_slow_disks<R: Future<Output = Expected>>(scenario: impl Fn(World) -> R) {
    each_seed(
        SEEDS,
        |seed| Plan { sync_max: Duration::from_millis(50), ..three(seed) },
        |world| {
            world.recorder.keep_nothing();
            scenario(world)
        },
    );
}

async fn until_upgraded(world: &World) -> Expected {
    let has_level =
        || world.cluster.all_running().iter().all(|(_, at)| at.node.store().feature_level() == FEATURE_LEVEL);
    until(world, "the feature level", has_level).await
}

#[test]
fn no_call_sees_a_key_that_it_names_after_its_ttl() {
    on_slow_disks(|world| async move {
        until_upgraded(&world).await?;
        let (world, mut rng) = (&world, generator(&world));
        let term = || world.cluster.all_running().iter().map(|(_, at)| at.node.raft().term()).max();
        let probe = async |number: usize, ttl_ms: u64| {
            let (way, host, key, term_before) = (WAYS[number / 3], number % 3, format!("probe-{number}"), term());
            insist(world, host, &format!("SET {key} 1 PX {ttl_ms}")).await?;
            sleep(Duration::from_millis(ttl_ms + 1)).await;
            let found = way.finds(world, host, &key).await;
            // A TTL pauses during an election.
            ensure(found == Some(false) || term() != term_before, format_args!("{way:?} saw an expired key: {found:?}"))
        };
        try_join_all((0..3 * WAYS.len()).map(|number| probe(number, rng.random_range(500..1500)))).await.map(drop)
    });
}

/// The cluster time goes back to the last log entry when the leader fails, so only the log can make a key stay away.
#[test]
fn a_key_that_was_seen_as_gone_stays_gone_after_a_failover() {
    on_slow_disks(|world| async move {
        until_upgraded(&world).await?;
        let mut rng = generator(&world);
        for (round, way) in WAYS[..5].iter().chain(&WAYS[6..9]).enumerate() {
            let (key, host) = (format!("probe-{round}"), rng.random_range(0..3));
            insist(&world, host, &format!("SET {key} 1 PX {}", rng.random_range(500..1000))).await?;
            while way.finds(&world, host, &key).await != Some(false) {
                sleep(Duration::from_millis(1)).await;
            }
            let failed = if rng.random() { vec![leader(&world).await?] } else { vec![0, 1, 2] };
            failed.iter().for_each(|host| world.cluster.cut_power(*host));
            failed.iter().for_each(|host| world.cluster.start(*host));
            let reply = insist(&world, rng.random_range(0..3), &format!("GET {key}")).await?;
            ensure(reply.is_empty(), format_args!("{key} came back after {way:?} saw it gone"))?;
            all_ready(&world).await?;
        }
        Ok(())
    });
}

#[test]
fn a_key_that_is_renewed_while_a_read_finds_it_expired_stays() {
    on_slow_disks(|world| async move {
        until_upgraded(&world).await?;
        let world = &world;
        let race = async |number: u64| {
            let key = format!("probe-{number}");
            insist(world, 0, &format!("SET {key} 1 PX 500")).await?;
            sleep(Duration::from_millis(350 + 5 * number)).await;
            let renewal = format!("SET {key} 2 EX 600");
            let reading = async {
                for _ in 0..20 {
                    Way::Get.finds(world, 2, &key).await;
                }
            };
            tokio::join!(insist(world, 1, &renewal), reading).0?;
            let reply = insist(world, 2, &format!("GET {key}")).await?;
            ensure(reply == "$2", format_args!("the renewed key was deleted: {reply:?}"))
        };
        try_join_all((0..30).map(race)).await.map(drop)
    });
}

/// Sets all wall clocks to [`START`], and returns that instant.
async fn set_clocks(world: &World) -> Expected<Instant> {
    until_upgraded(world).await?;
    let began = Instant::now();
    (0..world.cluster.len()).for_each(|host| world.cluster.set_wall_clock(host, START));
    // The nodes hear of each other's clocks through the pings.
    sleep(SECOND).await;
    Ok(began)
}

/// Returns on how many running nodes `key` is stored.
fn copies(world: &World, key: &str) -> usize {
    world.cluster.all_running().iter().filter(|(_, at)| at.node.store().get(key.as_bytes()).record.is_some()).count()
}

#[test]
fn one_wrong_clock_neither_hastens_nor_delays_an_absolute_end() {
    on_three_nodes(|world| async move {
        let (began, mut rng) = (set_clocks(&world).await?, generator(&world));
        for round in 0..6 {
            let (wrong, right_time) = (round % 3, START + began.elapsed());
            world.cluster.set_wall_clock(wrong, if round < 3 { right_time + DAY } else { right_time - DAY });
            let end = Duration::from_secs(right_time.as_secs() + 5);
            insist(&world, rng.random_range(0..3), &format!("SET token 1 EXAT {}", end.as_secs())).await?;
            let reported = insist(&world, wrong, "EXPIRETIME token").await?;
            ensure(
                reported == format!(":{}", end.as_secs()),
                format_args!("a wrong clock has moved the end to {reported}"),
            )?;
            sleep_until(began + (end - START) - Duration::from_millis(5)).await;
            ensure(copies(&world, "token") == 3, "a wrong clock has deleted the token")?;
            sleep(SECOND).await;
            ensure(copies(&world, "token") == 0, "the token has outlived its end")?;
            world.cluster.set_wall_clock(wrong, START + began.elapsed());
            sleep(SECOND).await;
        }
        Ok(())
    });
}

#[test]
fn absolute_ends_and_ttls_pass_during_a_stop() {
    on_three_nodes(|world| async move {
        let began = set_clocks(&world).await?;
        let end = START.as_secs() + 30;
        let commands = format!(
            "SET named 1 EXAT {end}\nSET old 1\nEXPIREAT old {end}\nRENAME old unread\nSET session 1 EX 30\nSET long 1 EX 100"
        );
        insist(&world, 0, &commands).await?;
        insist(&world, 0, "EVAL \"return redis.call('pexpire', 'unread', redis.call('pttl', 'unread'))\" 0").await?;
        (0..3).for_each(|host| world.cluster.kill(host));
        sleep(60 * SECOND).await;
        (0..3).for_each(|host| world.cluster.start(host));
        ensure(insist(&world, 1, "SET named 2 NX").await? == "+OK", "the key is back after its end")?;
        sleep(2 * SECOND).await;
        let found = ["unread", "session", "long"].map(|key| copies(&world, key));
        ensure(found == [0, 0, 3], format_args!("the wrong keys have expired: {found:?}"))?;
        ensure_left(&world, "long", 100 * SECOND - (began.elapsed() - SECOND)).await
    });
}

/// Checks that `key` has about the TTL `expected` left.
async fn ensure_left(world: &World, key: &str, expected: Duration) -> Expected {
    let reply = insist(world, 0, &format!("PTTL {key}")).await?;
    let is_near = reply[1..].parse().is_ok_and(|left| Duration::from_millis(left).abs_diff(expected) < 2 * SECOND);
    ensure(is_near, format_args!("{key} has {reply} ms left instead of {expected:?}"))
}

/// Stops all nodes for a day, and starts them again.
fn stop_for_a_day(world: &World, began: Instant) {
    let hosts = 0..world.cluster.len();
    hosts.clone().for_each(|host| world.cluster.kill(host));
    hosts.clone().for_each(|host| world.cluster.set_wall_clock(host, START + began.elapsed() + DAY));
    hosts.for_each(|host| world.cluster.start(host));
}

#[test]
fn no_read_sees_a_key_that_expired_during_a_stop() {
    let plan = |seed| Plan { sync_max: Duration::from_millis(50), ..Plan::quiet(seed, [3, 1][seed as usize % 2]) };
    each_seed(SEEDS, plan, |world| async move {
        world.recorder.keep_nothing();
        let (world, began) = (&world, set_clocks(&world).await?);
        // It takes several entries to delete this many keys.
        let many = "EVAL \"for i = 1, 1000 do redis.call('set', ARGV[1] .. i, 1, 'ex', 3600) end return 1\" 0";
        for prefix in ["probe-", "probe-a", "probe-b"] {
            insist(world, 0, &format!("{many} {prefix}")).await?;
        }
        sleep(2 * SECOND).await;
        stop_for_a_day(world, began);
        let count = async |host: usize, consistency: api::Consistency| {
            let (start, end, consistency) = ("probe-".into(), "probe.".into(), consistency.into());
            let request = api::CountRequest { start, end, consistency, ..Default::default() };
            Some(world.cluster.running(host)?.kv().count(request).await.ok()?.into_inner().count > 0)
        };
        let probe = async |host: usize, number: usize| loop {
            let found = match WAYS.get(number) {
                Some(way) => way.finds(world, host, &format!("probe-{}", 100 * (host + 1) + number)).await,
                None => count(host, [api::Consistency::Linearizable, api::Consistency::Local][number % 2]).await,
            };
            match found {
                Some(found) => return ensure(!found, format_args!("read {number} saw an expired key on host {host}")),
                None => sleep(Duration::from_millis(1)).await,
            }
        };
        // The writes among the ways would create keys in the counted range.
        let reads = (0..WAYS.len() + 2).filter(|number| ![5, 11].contains(number));
        let probes = (0..world.cluster.len()).flat_map(|host| reads.clone().map(move |number| (host, number)));
        try_join_all(probes.map(|(host, number)| probe(host, number))).await.map(drop)
    });
}

#[test]
fn a_lease_pauses_during_a_stop_and_a_new_ttl_starts_after_it() {
    on_three_nodes(|world| async move {
        let began = set_clocks(&world).await?;
        let mut kv = world.cluster.running(0).ok_or("host 0 is down")?.kv();
        let grant = api::GrantLeaseRequest { ttl_ms: 100_000, ..Default::default() };
        let lease_id = kv.grant_lease(grant).await.map_err(|status| status.to_string())?.into_inner().lease_id;
        let set = api::SetRequest { key: "leased".into(), lease_id, ..Default::default() };
        kv.set(set).await.map_err(|status| status.to_string())?;
        sleep(50 * SECOND).await;
        stop_for_a_day(&world, began);
        insist(&world, 1, "SET new 1 EX 30").await?;
        ensure_left(&world, "new", 30 * SECOND).await?;
        all_ready(&world).await?;
        ensure_left(&world, "leased", 50 * SECOND).await
    });
}

#[test]
fn no_failover_or_rolling_restart_ends_a_lock_while_the_clocks_jump() {
    on_three_nodes(|world| async move {
        let (began, mut rng) = (set_clocks(&world).await?, generator(&world));
        insist(&world, 0, "SET lock 1 EX 3600").await?;
        for days in 1..5 {
            // The leader alone, or all nodes but one.
            let (old, spared) = (leader(&world).await?, rng.random_range(0..3));
            let failed: Vec<usize> =
                (0..3).filter(|host| if days % 2 == 0 { *host == old } else { *host != spared }).collect();
            if failed.len() > 1 {
                // The spared node misses a write, so that a restarted node wins the election.
                world.cluster.pause(spared);
                sleep(5 * SECOND).await;
                insist(&world, failed[0], "SET missed 1").await?;
            }
            failed.iter().for_each(|host| world.cluster.kill(*host));
            (0..3).for_each(|host| world.cluster.set_wall_clock(host, START + began.elapsed() + days * DAY));
            if failed.len() > 1 {
                world.cluster.resume(spared);
            }
            failed.iter().for_each(|host| world.cluster.start(*host));
            all_ready(&world).await?;
            ensure(
                insist(&world, spared, "GET lock").await? == "$1",
                format_args!("the lock has ended on day {days}"),
            )?;
            sleep(SECOND).await;
        }
        Ok(())
    });
}

#[test]
fn one_wrong_clock_ends_no_ttl_after_a_stop() {
    on_three_nodes(|world| async move {
        let began = set_clocks(&world).await?;
        insist(&world, 0, "SET lock 1 EX 3600").await?;
        for wrong in 0..3 {
            (0..3).for_each(|host| world.cluster.kill(host));
            let ahead = |host| if host == wrong { DAY } else { Duration::ZERO };
            (0..3).for_each(|host| world.cluster.set_wall_clock(host, START + began.elapsed() + ahead(host)));
            all_ready(&world).await?;
            ensure_left(&world, "lock", 3601 * SECOND - began.elapsed()).await?;
        }
        Ok(())
    });
}

#[test]
fn a_node_that_has_just_started_never_reads_back_a_key_whose_end_has_passed() {
    on_three_nodes(|world| async move {
        set_clocks(&world).await?;
        for commands in ["SET k 1 EXAT 1\nDEL k", "MULTI\nSET k 1\nPEXPIREAT k 1\nEXISTS k\nEXEC"] {
            (0..3).for_each(|host| world.cluster.kill(host));
            (0..3).for_each(|host| world.cluster.start(host));
            let replies = try_join_all((0..3).map(|host| insist(&world, host, commands))).await?;
            ensure(replies == [":0"; 3], format_args!("{commands:?} got {replies:?}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_restore_keeps_absolute_ends_and_counts_ttls() {
    let backup = Mutex::new(None);
    each_seed(
        0..1,
        |seed| Plan { backup: true, ..Plan::quiet(seed, 1) },
        async |world| {
            world.recorder.keep_nothing();
            set_clocks(&world).await?;
            let [soon, later] = [START + DAY, START + 3 * DAY].map(|end| end.as_secs());
            insist(&world, 0, &format!("SET soon 1 EXAT {soon}\nSET later 1 EXAT {later}")).await?;
            insist(&world, 0, "SET session 1 EX 86400\nSET long 1 EX 259200").await?;
            sleep(5 * SECOND).await;
            *backup.lock().expect("alive") = world.cluster.backup_disk();
            Ok(())
        },
    );
    from_nothing(
        0..2,
        |seed| three(1000 + seed),
        async |world| {
            world.recorder.keep_nothing();
            world.cluster.begin_with(backup.lock().expect("alive").clone().expect("a backup"));
            let began = Instant::now();
            (0..3).for_each(|host| world.cluster.set_wall_clock(host, START + 2 * DAY));
            world.cluster.form().await;
            ensure(copies(&world, "session") == 0, "the restore has revived a session")?;
            ensure_left(&world, "long", DAY + SECOND - began.elapsed()).await?;
            let ends = [insist(&world, 0, "EXPIRETIME soon").await?, insist(&world, 1, "EXPIRETIME later").await?];
            ensure(
                ends == [":-2".into(), format!(":{}", (START + 3 * DAY).as_secs())],
                format_args!("the ends are {ends:?}"),
            )
        },
    );
}

#[test]
fn writing_a_ttl_back_does_not_stretch_it() {
    const HIT: &str = "EVAL \"local left = redis.call('pttl', 'window') \
        if left > 0 then redis.call('set', 'window', 1, 'px', left) end return left\" 0";
    on_slow_disks(|world| async move {
        until_upgraded(&world).await?;
        for host in 0..3 {
            insist(&world, host, "SET window 1 PX 1000").await?;
            let end = Instant::now() + SECOND;
            loop {
                let is_over = Instant::now() > end;
                if insist(&world, host, HIT).await? == ":-2" {
                    break;
                }
                ensure(!is_over, format_args!("a window of 1 s goes on at host {host}"))?;
            }
            ensure(Instant::now() + SECOND / 2 > end, "the window has ended early")?;
        }
        Ok(())
    });
}

#[test]
fn the_time_of_scripts_never_goes_back() {
    const TIME: &str = "EVAL \"local time = redis.call('time') return time[1] * 1e6 + time[2]\" 0";
    on_three_nodes(|world| async move {
        let (began, mut rng, mut latest) = (set_clocks(&world).await?, generator(&world), 0);
        for step in 0..300 {
            let host = rng.random_range(0..3);
            match rng.random_range(0..40) {
                // Several clocks may be behind at once, but only one is ever ahead.
                0 if host == 0 => world.cluster.set_wall_clock(host, START + DAY),
                1..4 => world.cluster.set_wall_clock(host, START - SECOND * rng.random_range(0..10)),
                4 => {
                    let old = leader(&world).await?;
                    world.cluster.kill(old);
                    world.cluster.start(old);
                }
                _ => {}
            }
            let reply = insist(&world, host, TIME).await?;
            let time: u128 = reply[1..].parse().map_err(|_| reply)?;
            ensure(time >= latest, format_args!("the time went back from {latest} to {time} at step {step}"))?;
            ensure(time < (START + began.elapsed() + SECOND).as_micros(), format_args!("the time {time} is ahead"))?;
            latest = time;
        }
        ensure(latest > (START + 2 * SECOND).as_micros(), "the time has stood still")
    });
}

#[test]
fn the_doctor_reports_a_time_that_is_ahead_until_the_clocks_catch_up() {
    on_three_nodes(|world| async move {
        set_clocks(&world).await?;
        let node = world.cluster.running(0).ok_or("host 0 is down")?.node.clone();
        insist(&world, 0, "EVAL \"return redis.call('time')[1]\" 0").await?;
        for (clock, is_ahead) in [(START - DAY, true), (START + DAY, false)] {
            (0..3).for_each(|host| world.cluster.set_wall_clock(host, clock));
            sleep(2 * SECOND).await;
            let findings = node.diagnose(&Principal::Node).await.findings;
            let is_reported = findings.iter().any(|finding| finding.kind == "redis_time_ahead");
            ensure(is_reported == is_ahead, format_args!("at {clock:?}, the findings are {findings:?}"))?;
        }
        Ok(())
    });
}

planted! {
    planted_read_sees_expired_key: ReadSeesExpiredKey by no_call_sees_a_key_that_it_names_after_its_ttl, "saw an expired key";
    planted_write_sees_expired_key: WriteSeesExpiredKey by no_call_sees_a_key_that_it_names_after_its_ttl, "saw an expired key";
    planted_expired_key_hidden: ExpiredKeyHidden by a_key_that_was_seen_as_gone_stays_gone_after_a_failover, "came back";
    planted_renewed_key_expired: RenewedKeyExpired by a_key_that_is_renewed_while_a_read_finds_it_expired_stays, "was deleted";
    planted_one_clock_decides: OneClockDecides by one_wrong_clock_neither_hastens_nor_delays_an_absolute_end, "a wrong clock has";
}
