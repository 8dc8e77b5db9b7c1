//! Checks that these rules hold *while* a fault lasts:
//!
//! - Every healthy node serves writes and reads.
//! - A node that reports itself as ready serves reads.
//! - An open watch keeps up with the writes.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use mokv_check::{Op, Outcome, Read};
use mokv_proto::api::WatchRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::client::Client;
use crate::world::World;

/// Interval between probes. Each probe sends one write and one read to a node.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Size in bytes of a value that is too large for one packet.
const LARGE_BYTES: usize = 2000;

/// ID of the first probing client. Each probe gets its own client.
const FIRST_CLIENT: u64 = 100_000;

/// The time limits of the rules.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum time without a successful write, or without a successful read, on a healthy node.
    pub outage: Duration,
    /// Maximum time that a node may report itself as ready while its reads fail. Also the maximum time that a watch may
    /// stay open without delivering an acknowledged write.
    pub untold: Duration,
}

/// Probes all nodes for the time `lasting`, and checks the rules. Only the `healthy` hosts must serve.
///
/// # Errors
///
/// Describes the first rule that was broken.
pub async fn check(world: &World, healthy: &[usize], bounds: Bounds, lasting: Duration) -> Result<(), String> {
    let began = Instant::now();
    let probes = Probes { world, healthy, bounds, began, end: began + lasting, revisions: Mutex::default() };
    let hosts = 0..world.cluster.len();
    let (served, watched) = tokio::join!(
        join_all(hosts.clone().map(|host| probes.check_calls(host))),
        join_all(hosts.map(|host| probes.check_watch(host)))
    );
    served.into_iter().chain(watched).collect()
}

struct Probes<'a> {
    world: &'a World,
    healthy: &'a [usize],
    bounds: Bounds,
    began: Instant,
    end: Instant,
    /// The revisions of the successful writes, and when each was acknowledged.
    revisions: Mutex<BTreeMap<u64, Instant>>,
}

/// The result of one probe: its start time, the node's readiness, and when its write and its read succeeded.
struct Probe {
    began: Instant,
    is_ready: bool,
    written: Option<Instant>,
    read: Option<Instant>,
}

impl Probes<'_> {
    async fn check_calls(&self, host: usize) -> Result<(), String> {
        let starts = (0..).map(|number| (number, self.began + PROBE_INTERVAL * number));
        let starts = starts.take_while(|(_, start)| *start < self.end);
        let probes = join_all(starts.map(|(number, start)| self.probe(host, number, start))).await;
        let reads = || probes.iter().filter_map(|probe| probe.read);
        let writes = probes.iter().filter_map(|probe| probe.written);
        for (what, outage) in [("write", self.longest_gap(writes)), ("read", self.longest_gap(reads()))] {
            if self.healthy.contains(&host) && outage > self.bounds.outage {
                return Err(format!("the healthy host {host} served no {what} for {outage:?}"));
            }
        }
        let unready = probes.iter().filter(|probe| !probe.is_ready).map(|probe| probe.began);
        match self.longest_gap(reads().chain(unready)) {
            gap if gap > self.bounds.untold => Err(format!("host {host} was ready, but served no read for {gap:?}")),
            _ => Ok(()),
        }
    }

    /// Returns the longest interval between consecutive `moments`.
    /// The start and end of the check also count as moments.
    fn longest_gap(&self, moments: impl Iterator<Item = Instant>) -> Duration {
        let mut moments: Vec<_> = moments.filter(|at| *at < self.end).chain([self.began, self.end]).collect();
        moments.sort();
        moments.windows(2).map(|two| two[1] - two[0]).max().unwrap_or_default()
    }

    async fn probe(&self, host: usize, number: u32, began: Instant) -> Probe {
        sleep_until(began).await;
        let (cluster, key) = (&self.world.cluster, format!("alive-{host}-{}", number % 16));
        let first = FIRST_CLIENT + 2 * (u64::from(number) * cluster.len() as u64 + host as u64);
        let [mut writer, mut reader] = [first, first + 1].map(|number| {
            Client::alone(number, cluster, &self.world.recorder).at(host).with_timeout(self.bounds.untold)
        });
        let is_ready = cluster.is_ready(host) && !cluster.is_paused(host);
        let write = async {
            let padding = ".".repeat(if number == 0 { LARGE_BYTES } else { 0 });
            let Outcome::Ok { answer } = writer.write(Op::set(&key, format!("{first}{padding}")), false).await else {
                return None;
            };
            self.revisions.lock().unwrap_or_else(PoisonError::into_inner).insert(answer.revision()?, Instant::now());
            Some(Instant::now())
        };
        let read =
            async { matches!(reader.get(&key, Read::linearizable()).await, Outcome::Ok { .. }).then(Instant::now) };
        let (written, read) = tokio::join!(write, read);
        Probe { began, is_ready, written, read }
    }

    /// Checks that a watch on `host` keeps up with the probes' writes, until the node closes the watch or the check
    /// ends. The watch is opened the way the client library opens it.
    async fn check_watch(&self, host: usize) -> Result<(), String> {
        let Some(running) = self.world.cluster.running(host) else { return Ok(()) };
        let (publish, seen) = watch::channel(running.node.store().revision());
        let request = WatchRequest {
            prefix: "alive-".into(),
            start_revision: *seen.borrow() + 1,
            progress_interval_ms: 1000,
            ..WatchRequest::default()
        };
        let watching = running.node.tasks().clone().spawn(async move {
            let mut answers = stream::iter(running.kv().watch(request).await).flat_map(tonic::Response::into_inner);
            while let Some(Ok(answer)) = answers.next().await {
                publish.send_replace(answer.revision);
            }
        });
        let stale = async {
            while seen.has_changed().is_ok() && self.world.cluster.running(host).is_some() {
                let missed = self.first_write_after(*seen.borrow());
                if missed.is_some_and(|at| at.elapsed() > self.bounds.untold) && !self.world.cluster.is_paused(host) {
                    return Err(format!(
                        "a watch on host {host} stayed open without a write of {:?} ago",
                        self.bounds.untold
                    ));
                }
                sleep(PROBE_INTERVAL).await;
            }
            Ok(())
        };
        let verdict = timeout_at(self.end, stale).await.unwrap_or(Ok(()));
        watching.abort();
        verdict
    }

    /// Returns when the first write after `revision` was acknowledged.
    fn first_write_after(&self, revision: u64) -> Option<Instant> {
        let revisions = self.revisions.lock().unwrap_or_else(PoisonError::into_inner);
        revisions.range(revision + 1..).next().map(|(_, at)| *at)
    }
}
