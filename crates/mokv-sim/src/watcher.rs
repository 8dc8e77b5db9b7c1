//! Simulated watch clients, which record every response they receive. Each watcher periodically switches to a random
//! node and resumes from its last revision.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use mokv_check::{Range, Seen, Watch, Watched};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, watch as tokio_watch};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::cluster::{Cluster, Running};
use crate::recorder::Recorder;
use crate::seed;
use crate::{etcd_watch, messages};

/// Maximum time that a watcher stays connected to one node.
const STAY_MAX: Duration = Duration::from_secs(4);

/// Delay before a watcher connects to the next node.
const PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of responses buffered for a watcher.
const QUEUE_MAX: usize = 16;

/// Spawns a watcher that first connects to `host` and runs until `stop` becomes `true`.
pub(crate) fn start(
    cluster: &Cluster,
    recorder: &Recorder,
    stop: &tokio_watch::Receiver<bool>,
    over: Arc<tokio_watch::Sender<()>>,
    host: usize,
) {
    let rng = seed::generator(cluster.plan().seed, &format!("watcher {host}"));
    let number = 2000 + host as u64;
    let watcher = Watcher { cluster: cluster.clone(), recorder: recorder.clone(), rng, number, next: 0 };
    let stop = stop.clone();
    crate::task::harness(async move {
        watcher.run(stop, host).await;
        drop(over);
    });
}

/// Opens a watch through mökv's native API and returns its stream of responses.
async fn watch(running: &Running, asked: &Watch) -> Result<BoxStream<'static, Result<Seen, Status>>, Status> {
    let answers = running.kv().watch(messages::watch(asked)).await?.into_inner();
    Ok(answers.map(|answer| answer.map(messages::seen)).boxed())
}

struct Watcher {
    cluster: Cluster,
    recorder: Recorder,
    rng: SmallRng,
    number: u64,
    /// The revision from which to resume the watch, or 0 to start a new watch.
    next: u64,
}

impl Watcher {
    async fn run(mut self, mut stop: tokio_watch::Receiver<bool>, mut host: usize) {
        let keys = self.any_keys();
        while !*stop.borrow() {
            tokio::select! {
                biased;
                _ = stop.changed() => {}
                () = sleep(PAUSE) => self.watch_at(host, &keys, &mut stop).await,
            }
            host = self.rng.random_range(0..self.cluster.len());
        }
    }

    fn any_keys(&mut self) -> Watched {
        match self.rng.random_range(0..4) {
            0 => Watched::Key("key-0".into()),
            1 => Watched::Range(Range::prefix("key-")),
            2 => Watched::Range(Range { start: "key-1".into(), end: "key-3".into(), ..Range::default() }),
            _ => Watched::Range(Range::default()),
        }
    }

    /// Runs a watch on `host` for a random duration, or until the watch fails.
    async fn watch_at(&mut self, host: usize, keys: &Watched, stop: &mut tokio_watch::Receiver<bool>) {
        let Some(running) = self.cluster.running(host) else { return };
        let begins = self.next == 0;
        // Don't use the etcd API while the store is at revision 0. etcd's revisions start at 1, so the server would
        // make a write of its own to advance the revision.
        let is_etcds = self.rng.random_bool(0.3) && running.node.store().revision() > 0;
        let asked = Watch {
            keys: keys.clone(),
            start_revision: self.next,
            local: begins && (self.rng.random_bool(0.3) || is_etcds),
            list_first: begins && self.rng.random_bool(0.5) && !is_etcds,
            previous: self.rng.random_bool(0.5),
            keys_only: self.rng.random_bool(0.1) && !is_etcds,
            no_puts: self.rng.random_bool(0.1),
            no_deletes: self.rng.random_bool(0.1),
        };
        let id = self.recorder.watch(self.number, asked.clone());
        let until = Instant::now() + STAY_MAX.mul_f64(self.rng.random());
        let (sender, mut answers) = mpsc::channel::<Result<Seen, Status>>(QUEUE_MAX);
        // Run the stream as one of the node's tasks, so that it ends if the node is killed.
        let tasks = running.node.tasks().clone();
        let watching = tasks.spawn(async move {
            let told = if is_etcds { etcd_watch::watch(&running, &asked).await } else { watch(&running, &asked).await };
            let mut answers = told.unwrap_or_else(|status| stream::once(ready(Err(status))).boxed());
            while let Some(answer) = answers.next().await {
                let is_last = answer.is_err();
                if sender.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        });
        self.cluster.trace().count(if is_etcds { "rpc.etcd Watch" } else { "rpc.Watch" });
        let reason = loop {
            let answer = tokio::select! {
                biased;
                _ = stop.changed() => break "stopped".to_owned(),
                answer = timeout_at(until, answers.recv()) => answer,
            };
            match answer {
                Err(_) => break "moves on".to_owned(),
                Ok(None) => break "the node died".to_owned(),
                Ok(Some(Err(status))) => {
                    if status.code() == tonic::Code::OutOfRange {
                        self.next = 0;
                    }
                    break status.message().to_owned();
                }
                Ok(Some(Ok(seen))) => {
                    if !seen.more {
                        self.next = seen.revision + 1;
                    }
                    self.recorder.seen(id, seen);
                }
            }
        };
        watching.abort();
        self.cluster.trace().note(format_args!("watch {id} at host {host} ends: {reason}; next is {}", self.next));
        self.recorder.unwatch(id, reason);
    }
}
