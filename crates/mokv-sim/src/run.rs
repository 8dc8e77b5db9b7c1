//! Drives a single simulation run.
//!
//! In the *safety phase*, clients use the cluster while faults are injected. In the *liveness phase*, the faults stop
//! and the cluster must recover within a time limit. It must have one leader and no pending membership change, and all
//! nodes must serve requests and have the same state. Some runs then check that the cluster keeps
//! serving while one gray fault lasts. Finally, the recorded history is checked for consistency.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use mokv_check::{Event, History, Op, Outcome, Read, Ruling};
use tokio::runtime::{Builder, RngSeed};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::client::{self, Client};
use crate::cluster::{self, Cluster};
use crate::doctor;
use crate::gray::{self, Gray};
use crate::liveness::{self, Bounds};
use crate::nemesis::{LASTING_MAX, Nemesis};
use crate::net::Net;
use crate::observer::Observer;
use crate::plan::{OUTAGE_MAX, Plan};
use crate::prefix;
use crate::recorder::Recorder;
use crate::seed;
use crate::trace::Trace;
pub use crate::world::World;

/// Maximum time for the cluster to recover after all faults have been cleared.
pub const RECOVERY_MAX: Duration = Duration::from_secs(30);

/// Timeout for the calls that verify that a node is serving requests.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum rate of failed connection attempts per node and second. A higher rate indicates missing backoff.
const ATTEMPTS_MAX: u64 = 100;

/// Polling interval while waiting for the cluster to recover.
const POLL: Duration = Duration::from_millis(50);

/// Maximum number of states that the linearizability search explores per key. A key that exceeds this limit is still
/// verified by the separate check of revision numbers.
const VALUE_STEPS_MAX: u64 = 20_000;

/// Maximum simulated duration of a run. A longer run is considered stuck.
const RUN_MAX: Duration = Duration::from_secs(600);

/// The result of a simulation run.
#[derive(Debug, Clone)]
pub struct Report {
    /// The seed that reproduces this run.
    pub seed: u64,
    /// The first invariant violation, if any.
    pub violation: Option<String>,
    /// A hash of all trace events, used to verify determinism.
    pub hash: u64,
    /// Total number of trace events.
    pub events: u64,
    /// Duration of the run in simulated time.
    pub simulated: Duration,
    /// Counters for faults, RPCs and errors, by name.
    pub counts: BTreeMap<String, u64>,
    /// The most recent trace events, oldest first.
    pub recent: Vec<String>,
    /// The recorded history of client calls and commits.
    pub history: History,
}

/// Generates a plan from `seed` and runs it. If `is_printed` is `true`, events are printed as they occur.
pub fn run_seed(seed: u64, is_printed: bool) -> Report {
    run_plan(&Plan::from_seed(seed), is_printed)
}

/// Runs a simulation with the given plan and returns its report.
pub fn run_plan(plan: &Plan, is_printed: bool) -> Report {
    direct(plan, is_printed, |world| async move {
        if !world.cluster.plan().is_young {
            world.cluster.form().await;
        }
        if world.trace.violation().is_none() {
            safety(&world).await;
        }
        if let Some(fault) = world.cluster.plan().lasting_fault {
            endure(&world, fault).await;
        }
        check_no_findings(&world).await;
    })
}

/// Runs a custom scenario, followed by the standard recovery and consistency checks. The scenario must form the cluster
/// itself.
pub fn direct<F, R>(plan: &Plan, is_printed: bool, scenario: F) -> Report
where
    F: FnOnce(World) -> R,
    R: Future<Output = ()>,
{
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed::derived(plan.seed, "tokio").to_le_bytes()))
        .build()
        .expect("failed to build the tokio runtime");
    drop(cluster::take_panic());
    runtime.block_on(async {
        let trace = Trace::new(is_printed);
        let recorder = Recorder::new(trace.clone());
        let observer = Observer::new(seed::generator(plan.seed, "observer"), trace.clone(), recorder.clone());
        let net = Net::new(seed::generator(plan.seed, "net"), trace.clone(), observer.clone());
        net.set_weather(plan.weather.clone());
        if !plan.has_rounds {
            net.drop_rounds();
        }
        let cluster = Cluster::new(plan.clone(), trace.clone(), net, observer);
        let world = World { cluster, recorder, trace };
        let whole = async {
            scenario(world.clone()).await;
            world.settle_and_judge().await;
        };
        if tokio::time::timeout(RUN_MAX, whole).await.is_err() {
            world.trace.violate(format_args!("the run did not end within {RUN_MAX:?}"));
        }
        let report = world.report(plan.seed);
        world.cluster.end();
        report
    })
}

/// Runs the safety phase, in which clients send requests while faults are injected. All faults are cleared at the end.
async fn safety(world: &World) {
    let (stop, stopped) = watch::channel(false);
    if let Some(backup) = world.cluster.backup() {
        backup.disturb(&world.cluster, world.cluster.plan().safety);
    }
    let mut clients = client::start(&world.cluster, &world.recorder, &stopped);
    let mut nemesis = Nemesis::new(&world.cluster);
    let forming = async {
        if world.cluster.plan().is_young {
            world.cluster.form().await;
        }
    };
    let end = async {
        sleep(world.cluster.plan().safety).await;
        stop.send_replace(true);
    };
    let faults = async {
        tokio::join!(end, nemesis.run(stopped.clone()));
        nemesis.relent().await;
    };
    tokio::join!(forming, faults, prefix::set_rule(&world.cluster, &stopped), prefix::check(&world.cluster, &stopped));
    // Wait for all clients to finish their last call.
    while clients.changed().await.is_ok() {}
}

/// Waits for the cluster to recover, injects `fault`, and checks that the cluster keeps serving while the fault lasts.
async fn endure(world: &World, fault: Gray) {
    let cluster = &world.cluster;
    // The timers that end the earlier faults would end this one too.
    sleep(2 * LASTING_MAX).await;
    if world.trace.violation().is_none() {
        world.recover().await;
    }
    let all_vote = cluster.observer().voters().iter().all(|voters| voters.len() == cluster.len());
    let Some(leader) = cluster.leader().filter(|_| all_vote && world.trace.violation().is_none()) else { return };
    let victim = (leader + usize::from(cluster.plan().seed.is_multiple_of(4))) % cluster.len();
    let (healthy, bounds) = (fault.healthy(cluster, victim), Bounds { outage: OUTAGE_MAX, untold: OUTAGE_MAX });
    let Some(name) = cluster.running(victim).map(|running| running.node.options().name.clone()) else { return };
    let rules = async {
        liveness::check(world, &healthy, bounds, OUTAGE_MAX + Duration::from_secs(1)).await?;
        doctor::names(cluster, healthy[0], &name).await
    };
    let kept = tokio::select! {
        biased;
        never = fault.last(cluster, victim) => never,
        kept = rules => kept,
    };
    gray::heal(cluster);
    world.trace.count("check.lasting fault");
    if let Err(why) = kept {
        world.trace.violate(format_args!("while the fault {fault:?} lasted on host {victim}: {why}"));
    }
}

/// Waits for the cluster to recover, and checks that doctor then finds no fault.
async fn check_no_findings(world: &World) {
    let cluster = &world.cluster;
    if world.trace.violation().is_none() {
        world.recover().await;
    }
    // A member that is gone for good is a lasting fault.
    let is_whole = (0..cluster.len()).all(|host| !cluster.is_gone(host));
    if let Some(leader) = cluster.leader().filter(|_| is_whole && world.trace.violation().is_none()) {
        world.trace.count("check.no findings");
        doctor::names_none(cluster, leader).await.unwrap_or_else(|why| world.trace.violate(why));
    }
}

impl World {
    /// Starts the plan's client workload and returns a handle for stopping it.
    pub fn load(&self) -> LoadHandle {
        let (stop, stopped) = watch::channel(false);
        let clients = client::start(&self.cluster, &self.recorder, &stopped);
        LoadHandle { stop, clients }
    }

    /// Waits for the cluster to recover, then runs the final checks on the history and the backup.
    async fn settle_and_judge(&self) {
        if self.trace.violation().is_none() {
            self.settle().await;
        }
        if let Some(panic) = cluster::take_panic() {
            self.trace.violate(format_args!("a task panicked: {panic}"));
        }
        if self.trace.violation().is_none() {
            self.judge().await;
            self.look_for_storms();
        }
        if let Some(backup) = self.cluster.backup().filter(|_| self.trace.violation().is_none()) {
            backup.check(&self.cluster).await;
        }
    }

    async fn judge(&self) {
        let nodes: Vec<_> = self.cluster.all_running().into_iter().map(|(_, running)| running.node).collect();
        let deadline = Instant::now() + RECOVERY_MAX;
        let is_complete = self.cluster.wait(deadline, || self.cluster.observer().has_seen_all(&nodes)).await;
        let mut history = self.recorder.history();
        if !is_complete {
            // The observer missed some commits, so drop all commit events and check only what the clients saw.
            self.trace.count("judged without commits");
            history.events.retain(|event| !matches!(event, Event::Commit { .. }));
        }
        let limits = mokv_check::Limits { steps_max: VALUE_STEPS_MAX };
        if self.cluster.plan().load.redis {
            return match mokv_check::check_without_revisions(&history, limits) {
                (Ruling::Legal, _) => {}
                (Ruling::GaveUp, _) => self.trace.count("values not judged to the end"),
                (Ruling::Illegal | Ruling::Malformed, why) => {
                    self.trace.violate(format_args!("the history is illegal: {why}"))
                }
            };
        }
        let verdict = mokv_check::check(&history, limits);
        if let Err(violation) = verdict.revisions {
            self.trace.violate(format_args!("the history failed the revision check: {violation}"));
        }
        match verdict.values {
            Ok(report) if report.gave_up.is_empty() => {}
            Ok(_) => self.trace.count("values not judged to the end"),
            Err(violation) => self.trace.violate(format_args!("the history failed the value check: {violation}")),
        }
    }

    /// Reports a violation if nodes retried failed connections too quickly, which indicates missing backoff.
    fn look_for_storms(&self) {
        let attempts = self.trace.counts().get("net.not connected").copied().unwrap_or(0);
        let per_second = attempts / (1 + self.trace.now() / 1_000_000);
        if per_second > ATTEMPTS_MAX * self.cluster.len() as u64 {
            self.trace.violate(format_args!("reconnect storm: {per_second} failed connection attempts per second"));
        }
    }

    async fn settle(&self) {
        self.recover().await;
        if self.trace.violation().is_some() {
            return;
        }
        for (host, _) in self.cluster.all_running() {
            self.use_node(host).await;
        }
        self.compare_states().await;
    }

    /// Waits until the cluster has recovered, and reports a violation if that takes too long.
    async fn recover(&self) {
        let deadline = Instant::now() + RECOVERY_MAX;
        let mut missing = String::new();
        while Instant::now() < deadline {
            match self.is_well() {
                Ok(()) => {
                    missing.clear();
                    break;
                }
                Err(why) => missing = why,
            }
            // Restart any node that has exited, as a process supervisor would.
            (0..self.cluster.len()).for_each(|host| self.cluster.start(host));
            sleep(POLL).await;
        }
        if !missing.is_empty() {
            self.trace.violate(format_args!("the cluster did not recover within {RECOVERY_MAX:?}: {missing}"));
        }
    }

    /// Checks that all nodes are ready, there is exactly one leader, and no membership change is in progress.
    fn is_well(&self) -> Result<(), String> {
        let mut leaders = Vec::new();
        for host in (0..self.cluster.len()).filter(|host| !self.cluster.is_gone(*host)) {
            let Some(running) = self.cluster.running(host) else {
                let why = self.cluster.ended(host).unwrap_or_else(|| "it is down".into());
                return Err(format!("node {host} is not running: {why}"));
            };
            if let Some(why) = running.node.readiness().borrow().reason() {
                return Err(format!("node {host} is not ready: {why}"));
            }
            if running.node.status().is_leader() {
                leaders.push(host);
            }
        }
        if leaders.len() != 1 {
            return Err(format!("expected one leader, found {}", leaders.len()));
        }
        match self.cluster.observer().voters().len() {
            1 => Ok(()),
            configs => Err(format!("membership change is incomplete: expected one set of voters, found {configs}")),
        }
    }

    /// Verifies that the node on `host` can serve a write and a linearizable read.
    async fn use_node(&self, host: usize) {
        let number = 1000 + host as u64;
        let mut client = Client::alone(number, &self.cluster, &self.recorder).at(host).with_timeout(PROBE_TIMEOUT);
        let deadline = Instant::now() + RECOVERY_MAX;
        let key = format!("probe-{host}");
        // With a memory quota, test with a delete instead of a set, because deletes succeed even if the store is full.
        let has_quota = self.cluster.plan().memory_quota.is_some();
        loop {
            let op = match has_quota {
                true => Op::delete(&key),
                false => Op::set(&key, client.token()),
            };
            let written = client.write(op, !has_quota).await;
            let found = client.get(&key, Read::linearizable()).await;
            match (written, found) {
                (Outcome::Ok { .. }, Outcome::Ok { .. }) => return,
                (written, found) if Instant::now() > deadline => {
                    return self
                        .trace
                        .violate(format_args!("node {host} is not serving requests: {written:?}, {found:?}"));
                }
                _ => {}
            }
        }
    }

    /// Waits until all nodes have applied the same entry, then verifies that their states are identical.
    pub async fn compare_states(&self) {
        let deadline = Instant::now() + RECOVERY_MAX;
        let states = || {
            let running = self.cluster.all_running();
            running.iter().map(|(_, running)| running.node.store().stats()).collect::<Vec<_>>()
        };
        let is_equal = || states().windows(2).all(|two| two[0].applied == two[1].applied);
        if !self.cluster.wait(deadline, is_equal).await {
            return self.trace.violate("the nodes did not converge on the same applied index");
        }
        let states = states();
        if states.windows(2).any(|two| two[0].state_hash != two[1].state_hash) {
            self.trace.violate(format_args!("the nodes have different states: {states:?}"));
        }
        for (_, running) in self.cluster.all_running() {
            self.cluster.observer().compare_state(&running.node);
        }
    }

    fn report(&self, seed: u64) -> Report {
        Report {
            seed,
            violation: self.trace.violation(),
            hash: self.trace.hash(),
            events: self.trace.events(),
            simulated: Duration::from_micros(self.trace.now()),
            counts: self.trace.counts(),
            recent: self.trace.recent(),
            history: self.recorder.history(),
        }
    }
}

/// A handle to a running client workload.
pub struct LoadHandle {
    stop: watch::Sender<bool>,
    clients: watch::Receiver<()>,
}

impl LoadHandle {
    /// Stops the clients and waits for their in-flight calls to finish.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while self.clients.changed().await.is_ok() {}
    }
}
