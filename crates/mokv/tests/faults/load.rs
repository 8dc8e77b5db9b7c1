//! A background workload of clients that read and write continuously and record every operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, Pair, SetResult as Answered};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, eventually};
use crate::history::{Call, Found, History, Op, Outcome, Written};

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
    clients: Vec<JoinHandle<Vec<Call>>>,
}

struct Shared {
    begin: Instant,
    stop: AtomicBool,
    acknowledged: AtomicU64,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster, reach: Reach) -> Self {
        let shared = Shared { begin: Instant::now(), stop: AtomicBool::new(false), acknowledged: AtomicU64::new(0) };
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
        self.shared.begin.elapsed()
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
        let mut calls = Vec::new();
        for client in self.clients {
            calls.extend(client.await.expect("client"));
        }
        History { calls }
    }
}

struct Worker {
    shared: Arc<Shared>,
    number: usize,
    client: Client,
}

impl Worker {
    async fn run(self) -> Vec<Call> {
        let mut calls = Vec::new();
        for count in 0.. {
            if self.shared.stop.load(Ordering::SeqCst) {
                break;
            }
            let call = self.call(count).await;
            match &call.op {
                Op::Set { outcome: Outcome::Answered(_), .. } => {
                    self.shared.acknowledged.fetch_add(1, Ordering::SeqCst);
                }
                Op::Get(Outcome::Answered(_)) => {}
                _ => tokio::time::sleep(PAUSE).await,
            }
            calls.push(call);
        }
        calls
    }

    async fn call(&self, count: usize) -> Call {
        let register = format!("register-{}", (self.number + count / 4) % REGISTERS);
        let begin = self.shared.begin.elapsed();
        let (key, op) = match count % 4 {
            0 | 1 => {
                let key = format!("client-{}/{count}", self.number);
                let op = self.set(&key, count).await;
                (key, op)
            }
            2 => {
                let op = self.set(&register, count).await;
                (register, op)
            }
            _ => {
                let found = self.client.get(&register).await;
                (register, Op::Get(outcome(found.map(|found| found.map(Found::from)))))
            }
        };
        Call { client: self.number, key, begin, end: self.shared.begin.elapsed(), op }
    }

    async fn set(&self, key: &str, count: usize) -> Op {
        let value = format!("{}/{count}", self.number);
        let answer = self.client.set(key, value.clone()).await;
        Op::Set { value, outcome: outcome(answer.map(|Answered { revision, .. }| Written { revision })) }
    }
}

impl From<Pair> for Found {
    fn from(Pair { value, mod_revision, revision, .. }: Pair) -> Self {
        Self { value: String::from_utf8_lossy(&value).into_owned(), mod_revision, revision }
    }
}

/// Classifies a client result. Any error other than `OutcomeUnknown` or `Unexpected` is assumed to have had no effect.
fn outcome<T>(answer: Result<T, Error>) -> Outcome<T> {
    match answer {
        Ok(answer) => Outcome::Answered(answer),
        Err(error @ Error::OutcomeUnknown(_)) => Outcome::Unknown(error.to_string()),
        Err(error @ Error::Unexpected { .. }) => Outcome::Unknown(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}
