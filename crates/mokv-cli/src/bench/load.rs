//! The concurrent callers of a benchmark.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::check::Checked;
use super::pace::Pace;
use super::tally::Tally;
use super::target::{Call, Connection};
use super::{key, watchers};

/// The kind of requests that callers send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// Reads and writes, in the proportion set by --reads
    Mixed,
    /// Writes only
    Set,
    /// Linearizable reads only
    Get,
    /// Transactions that read one key and set another one
    Txn,
    /// Writes to watched keys. Measures how long each write takes to reach the watchers
    Watch,
}

/// A simulated client that sends one request at a time. The benchmark runs many of them concurrently.
pub(super) struct Caller {
    pub(super) connection: Connection,
    pub(super) number: u64,
    pub(super) random: SmallRng,
    pub(super) duration: Duration,
    pub(super) timeout: Option<Duration>,
    pub(super) pace: Pace,
    pub(super) keys: u64,
    pub(super) value: Bytes,
    pub(super) workload: Workload,
    /// Percentage of reads in a mixed workload.
    pub(super) reads: u32,
    pub(super) checked: Option<Checked>,
    pub(super) tally: Arc<Tally>,
}

impl Caller {
    /// Sends requests until the benchmark ends. If `--check` detects an incorrect value, stops early and returns a
    /// description of the mismatch.
    pub(super) async fn run(mut self) -> Option<String> {
        while self.tally.start.elapsed() < self.duration && !self.tally.is_over.load(Ordering::Relaxed) {
            let due = self.pace.next().await?;
            let result = within(self.timeout, self.call(due)).await.flatten();
            if self.workload != Workload::Watch {
                self.tally.latencies().record(due, Instant::now());
            }
            match result {
                Ok(None) => {}
                Ok(wrong) => {
                    self.tally.end();
                    return wrong;
                }
                Err(error) => {
                    self.tally.fail(error);
                    // Stop calling etcd or Redis after an error, because only the mökv client reconnects.
                    if !matches!(self.connection, Connection::Mokv(_)) {
                        break;
                    }
                }
            }
        }
        None
    }

    async fn call(&mut self, due: Instant) -> Result<Option<String>, String> {
        let index = self.random.random_range(0..self.keys);
        let is_read = match self.workload {
            Workload::Mixed => self.random.random_range(0..100) < self.reads,
            workload => workload == Workload::Get,
        };
        if let Some(checked) = &mut self.checked {
            let wrong = checked.call(is_read, index, &mut self.random).await.map_err(|error| error.to_string())?;
            self.count(is_read);
            return Ok(wrong);
        }
        let key = key(self.number, index);
        match self.workload {
            _ if is_read => self.connection.call(Call::Get(key)).await?,
            Workload::Txn => {
                let read = super::key(self.number, self.random.random_range(0..self.keys));
                self.connection.call(Call::Txn { read, set: key, value: self.value.clone() }).await?;
            }
            Workload::Watch => {
                let value = watchers::stamped(&self.value, due - self.tally.start);
                self.connection.publish(key, value).await?;
            }
            _ => self.connection.call(Call::Set(key, self.value.clone())).await?,
        }
        self.count(is_read);
        Ok(None)
    }

    fn count(&self, is_read: bool) {
        let counter = match self.workload {
            _ if is_read => &self.tally.reads,
            Workload::Txn => &self.tally.transactions,
            _ => &self.tally.writes,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Awaits `call`, with a timeout if `limit` is set.
pub(super) async fn within<T>(limit: Option<Duration>, call: impl Future<Output = T>) -> Result<T, String> {
    let Some(limit) = limit else { return Ok(call.await) };
    tokio::time::timeout(limit, call).await.map_err(|_| format!("no response within {limit:?}"))
}
