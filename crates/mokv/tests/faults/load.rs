//! A background workload of clients that read and write continuously and record every operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mokv_client::Client;
use tokio::task::JoinHandle;

use crate::faults::cluster::Cluster;
use crate::faults::history::{History, Recorder};
use crate::support::wait::eventually;

const CLIENTS: usize = 8;

/// Number of shared keys that all clients read and write. All other keys are written only once.
const REGISTERS: usize = 4;

/// Timeout for each request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Delay after a failed request before the client sends the next one.
const PAUSE: Duration = Duration::from_millis(20);

/// Determines which nodes each workload client connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Clients can use any node. Half of the clients retry writes whose outcome is unknown.
    All,
    /// Each client is pinned to a single node and never fails over.
    One,
}

pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    recorder: Recorder,
    stop: AtomicBool,
    acknowledged: AtomicU64,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster, reach: Reach) -> Self {
        let shared =
            Shared { recorder: Recorder::start(), stop: AtomicBool::new(false), acknowledged: AtomicU64::new(0) };
        let shared = Arc::new(shared);
        let clients = (0..CLIENTS).map(|number| {
            let node = number % cluster.nodes.len();
            let client = match reach {
                Reach::All => cluster.client(node),
                Reach::One => cluster.nodes[node].client().clone(),
            };
            let client = client.with_timeout(TIMEOUT);
            let repeats = reach == Reach::All && number % 2 == 1;
            let client = if repeats { client } else { client.at_most_once() };
            let worker = Worker { shared: shared.clone(), number, client };
            tokio::spawn(worker.run())
        });
        Self { clients: clients.collect(), shared }
    }

    pub(crate) fn now(&self) -> Duration {
        self.shared.recorder.now()
    }

    /// Returns the recorder, through which a test must make its own writes.
    pub(crate) fn recorder(&self) -> Recorder {
        self.shared.recorder.clone()
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits until the given number of additional writes has been acknowledged.
    pub(crate) async fn progress(&self, writes: u64) {
        let until = self.acknowledged() + writes;
        eventually("writes are acknowledged", async || {
            let now = self.acknowledged();
            if now >= until { Ok(()) } else { Err(format!("{now} of {until}")) }
        })
        .await;
    }

    /// Stops the workload, waits for in-flight requests, and returns the recorded history.
    pub(crate) async fn stop(self) -> History {
        self.shared.stop.store(true, Ordering::SeqCst);
        for client in self.clients {
            client.await.expect("client");
        }
        self.shared.recorder.history()
    }
}

struct Worker {
    shared: Arc<Shared>,
    number: usize,
    client: Client,
}

impl Worker {
    async fn run(self) {
        let Shared { recorder, stop, acknowledged } = &*self.shared;
        for count in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
            let key = match count % 4 {
                0 | 1 => format!("client-{}/{count}", self.number),
                _ => format!("register-{}", (self.number + count / 4) % REGISTERS),
            };
            let has_failed = if count % 4 == 3 {
                recorder.get(&self.client, &key).await.is_err()
            } else {
                let result = recorder.set(&self.client, &key, &self.number.to_string()).await;
                result.map(|_| acknowledged.fetch_add(1, Ordering::SeqCst)).is_err()
            };
            if has_failed {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
