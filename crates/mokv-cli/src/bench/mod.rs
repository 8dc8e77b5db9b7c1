//! `mokv bench`: a load generator for mökv, etcd and Redis.

mod check;
mod etcd;
mod latencies;
mod load;
mod pace;
mod plot;
mod redis;
mod report;
mod tally;
mod target;
mod watchers;

use std::convert::Infallible;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures_util::TryFutureExt;
use futures_util::future::{LocalBoxFuture, try_join_all};
use mokv_base::types::units::parse_duration;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::check::{Checked, Counters};
use self::load::{Caller, Workload};
use self::pace::Pace;
use self::report::Report;
use self::tally::Tally;
use self::target::{Api, Call, Connection, Watcher};
use self::watchers::Watchers;
use crate::args::cluster::ClusterArgs;
use crate::atomic_file::{AtomicFile, write_failure};
use crate::exit::Failure;
use crate::output::progress::{PROGRESS_INTERVAL, show_line};
use crate::output::{self, ResultOutput};
use crate::process::signals::Signals;

const EXAMPLES: &str = "\
Keys begin with mokv-bench/ and are deleted at the end. SIGINT or SIGTERM ends the run early and prints the report.

Without --rate, each client waits for a response before it sends the next request. A stall then delays only a few \
requests, so the latencies look too good (coordinated omission). With --rate, requests follow a fixed schedule, and \
latency is measured from the scheduled time.

With --check, clients verify that they read what they wrote, and that counters match the acknowledged increments. You can \
kill nodes during the run: no call fails if a new leader is elected within --timeout.

Examples:
  mokv bench --duration 10s --clients 256 --reads 90
  mokv bench --rate 5000 --workload set --plot latency.svg
  mokv bench --workload watch --watchers 1000 --clients 1
  mokv bench --api etcd --endpoints 10.0.0.1:2379
  mokv bench --check --duration 60s --endpoints 10.0.0.1:8400,10.0.0.2:8400,10.0.0.3:8400";

/// Prefix of all keys that the benchmark writes.
const PREFIX: &str = "mokv-bench/";
/// Exclusive end of the key range that starts with `PREFIX`.
const PREFIX_END: &str = "mokv-bench0";

/// Measure the speed of a cluster, or check its guarantees while nodes fail
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct BenchArgs {
    /// How long to run
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,

    /// Number of concurrent clients to simulate. Each client sends one request at a time
    #[arg(long, value_name = "NUMBER", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=65536))]
    clients: u64,

    /// Kind of requests to send
    #[arg(long, value_name = "NAME", default_value = "mixed")]
    workload: Workload,

    /// Percentage of requests that are reads. Applies only to --workload mixed
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=100))]
    reads: u32,

    /// Total requests per second [default: as fast as the store responds]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,

    /// Number of watchers. Applies only to --workload watch
    #[arg(long, value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=65536))]
    watchers: u64,

    /// Number of keys per client
    #[arg(long, value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,

    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    value_size: usize,

    /// API to use. To compare mökv with etcd, use `etcd` for both
    #[arg(long, value_name = "NAME", default_value = "mokv")]
    api: Api,

    /// Number of connections shared by all clients. Applies only to --api etcd
    #[arg(long, value_name = "NUMBER", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=65536))]
    connections: u64,

    /// Write a plot of latency over time to this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,

    /// Reuse existing keys instead of creating them before the run and deleting them afterwards. The keys are named
    /// mokv-bench/CLIENT/NUMBER
    #[arg(long, conflicts_with = "check")]
    keep_keys: bool,

    /// Verify that reads return the latest value and that no write is lost or applied twice
    #[arg(long)]
    check: bool,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl BenchArgs {
    /// Runs the benchmark.
    pub fn run(self) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<(), Failure> {
        if self.check && (self.api != Api::Mokv || self.workload != Workload::Mixed) {
            return Err(Failure::usage("--check works only with --api mokv and --workload mixed"));
        }
        // Open the plot file first, so that a bad path is reported before the run.
        let plot = self.plot.as_ref().map(|path| {
            AtomicFile::open(path, 0o666).map(|file| (path, file)).map_err(|error| write_failure(path, &error))
        });
        let plot = plot.transpose()?;
        // Test the connection first, so that the user learns about a wrong address without waiting for the timeout.
        if self.api == Api::Mokv
            && let Err(error) = self.cluster.client()?.servers().await
        {
            output::note(format_args!("{error}; waiting for up to {:?}", self.cluster.timeout));
        }
        // Delete leftover keys, in case an earlier run was killed.
        self.delete_keys().await?;
        let mut connections = self.connect(self.clients).await?;
        if matches!(self.workload, Workload::Get | Workload::Txn) && !self.keep_keys {
            self.create_keys(&mut connections).await?;
        }

        let watchers = self.watch().await?;
        let tally = Arc::new(Tally::new(self.duration));
        let signals = Signals::new()?;
        let watchers = Watchers::start(watchers, &tally);
        let pace = Pace::new(self.rate, tally.start, self.duration);
        let counters = Arc::<Counters>::default();
        let mut wrong = tokio::select! {
            wrong = self.call(connections, &pace, &tally, &counters) => wrong?,
            never = supervise(&tally, self.duration, signals) => match never {},
        };
        let took = tally.start.elapsed();
        let not_begun = pace.not_begun();
        let missing = watchers.finish(self.cluster.timeout).await.err();
        if io::stderr().is_terminal() {
            show_line("");
        }

        // Check the counters only if no call failed, because a failed increment may still have been applied.
        if self.check && wrong.is_none() && tally.first_failure().is_none() {
            wrong = counters.find_wrong(&self.cluster.patient_client()?).await?;
        }
        let deleted = self.delete_keys().await;
        let report = Report::new(&tally, took, self.workload, not_begun, self.check);
        output::answer(self.output.format, format_args!("{report}"), &report)?;
        if let Some((path, mut file)) = plot {
            let drawn = plot::draw(&self.title(), &tally.latencies().over_time());
            let written = file.write_all(drawn.as_bytes()).and_then(|()| file.replace());
            written.map_err(|error| write_failure(path, &error))?;
        }
        let wrong = wrong.map(|wrong| format!("{wrong}. Check that no second benchmark writes under {PREFIX}"));
        match (wrong.or(missing), tally.first_failure()) {
            (Some(wrong), _) => Err(Failure::error(wrong)),
            (None, Some(error)) => {
                Err(Failure::error(format!("{} calls failed. The first error was: {error}", report.failed)))
            }
            (None, None) => deleted,
        }
    }

    async fn connect(&self, callers: u64) -> Result<Vec<Connection>, Failure> {
        self.in_time(Connection::open(self.api, &self.cluster, callers, self.connections)).await
    }

    /// Writes every key once, so that reads return values.
    async fn create_keys(&self, connections: &mut [Connection]) -> Result<(), Failure> {
        let value = self.value();
        let callers = (0..).zip(connections).map(async |(caller, connection)| {
            for index in 0..self.keys {
                let set = connection.call(Call::Set(key(caller, index), value.clone()));
                self.in_time(set.map_err(Failure::error)).await?;
            }
            Ok(())
        });
        try_join_all(callers).await.map(drop)
    }

    async fn delete_keys(&self) -> Result<(), Failure> {
        if self.keep_keys {
            return Ok(());
        }
        self.in_time(self.connect(1).await?[0].delete_keys(self.clients, self.keys)).await
    }

    /// Returns the timeout for calls to etcd or Redis. The mökv client enforces its own timeout.
    fn timeout(&self) -> Option<Duration> {
        (self.api != Api::Mokv).then_some(self.cluster.timeout)
    }

    async fn in_time<T>(&self, step: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let result = load::within(self.timeout(), step).await;
        result.map_err(|error| Failure::unavailable(format!("{}: {error}", self.cluster.endpoints)))?
    }

    fn value(&self) -> Bytes {
        vec![b'x'; self.value_size].into()
    }

    /// Opens the watchers of the workload.
    async fn watch(&self) -> Result<Vec<Watcher>, Failure> {
        let count = if self.workload == Workload::Watch { self.watchers } else { 0 };
        let mut watchers = Vec::new();
        for connection in self.connect(count).await? {
            watchers.push(self.in_time(connection.watch()).await?);
        }
        Ok(watchers)
    }

    /// Runs one simulated client per connection. If `--check` detects an incorrect value, returns a description of the
    /// first mismatch.
    async fn call(
        &self,
        connections: Vec<Connection>,
        pace: &Pace,
        tally: &Arc<Tally>,
        counters: &Arc<Counters>,
    ) -> Result<Option<String>, Failure> {
        let value = self.value();
        let mut callers = JoinSet::new();
        for (number, connection) in (0..).zip(connections) {
            let checked = match &connection {
                Connection::Mokv(client) if self.check => {
                    Some(Checked::new(client.clone(), number, self.keys, self.value_size, counters.clone()))
                }
                _ => None,
            };
            let caller = Caller {
                connection,
                number,
                random: SmallRng::seed_from_u64(number),
                duration: self.duration,
                timeout: self.timeout(),
                pace: pace.clone(),
                keys: self.keys,
                value: value.clone(),
                workload: self.workload,
                reads: self.reads,
                checked,
                tally: tally.clone(),
            };
            callers.spawn(caller.run());
        }
        let mut wrong = None;
        while let Some(ended) = callers.join_next().await {
            wrong = wrong.or(ended.map_err(Failure::error)?);
        }
        Ok(wrong)
    }

    /// The title of the plot.
    fn title(&self) -> String {
        let names = [self.workload.to_possible_value(), self.api.to_possible_value()];
        let [workload, api] = names.map(|name| name.unwrap_or_default().get_name().to_owned());
        let rate = self.rate.map(|rate| format!(", {rate} calls a second")).unwrap_or_default();
        format!("mokv bench: {workload}, {api} API, {} callers{rate}", self.clients)
    }
}

/// Builds a benchmark key of the form `mokv-bench/CLIENT/INDEX`. Each simulated client has its own keys.
fn key(caller: u64, index: u64) -> String {
    format!("{PREFIX}{caller}/{index}")
}

/// Ends the run early at a signal, and shows its progress on a terminal.
async fn supervise(tally: &Tally, duration: Duration, mut signals: Signals) -> Infallible {
    let (mut counted, is_watched) = (0, io::stderr().is_terminal());
    loop {
        let began = Instant::now();
        tokio::select! {
            _ = signals.next() => tally.end(),
            () = sleep(PROGRESS_INTERVAL), if is_watched => {
                let count = tally.count();
                let per_second = (count - counted) as f64 / began.elapsed().as_secs_f64();
                counted = count;
                let p99 = tally.latencies().latest().p99 as f64 / 1000.0;
                let (now, end) = (tally.start.elapsed().as_secs(), duration.as_secs_f64());
                show_line(&format!("{now} s of {end} s  {per_second:.0} calls/s  99 % below {p99:.2} ms"));
            }
        }
    }
}
