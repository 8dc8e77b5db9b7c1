//! Watchers for `mokv bench --workload watch`. Each watcher receives every value written during the benchmark.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::tally::Tally;
use super::target::Watcher;

/// Length of the timestamp at the beginning of a value, in bytes.
const STAMP: usize = 16;

/// Returns a copy of `value` that begins with a timestamp, measured from the start of the run.
pub(super) fn stamped(value: &[u8], since_start: Duration) -> Bytes {
    let mut stamped = format!("{:0STAMP$x}", since_start.as_micros()).into_bytes();
    stamped.extend_from_slice(value.get(STAMP..).unwrap_or_default());
    stamped.into()
}

/// Returns when the value was written.
fn written_at(value: &[u8], start: Instant) -> Option<Instant> {
    let micros = u64::from_str_radix(str::from_utf8(value.get(..STAMP)?).ok()?, 16).ok()?;
    Some(start + Duration::from_micros(micros))
}

/// Tasks that receive the values.
pub(super) struct Watchers {
    tasks: JoinSet<()>,
    tally: Arc<Tally>,
}

impl Watchers {
    pub(super) fn start(watchers: Vec<Watcher>, tally: &Arc<Tally>) -> Self {
        let mut tasks = JoinSet::new();
        for watcher in watchers {
            tasks.spawn(receive(watcher, tally.clone()));
        }
        Self { tasks, tally: tally.clone() }
    }

    /// Waits until all writes have been delivered to every watcher. Fails if this takes longer than `limit`.
    pub(super) async fn finish(self, limit: Duration) -> Result<(), String> {
        let expected = self.tally.writes.load(Ordering::Relaxed) * self.tasks.len() as u64;
        let received = || self.tally.events.load(Ordering::Relaxed);
        let all = async {
            while received() < expected {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let late =
            |_| format!("{} of {expected} events did not arrive within {limit:?}", expected.saturating_sub(received()));
        timeout(limit, all).await.map_err(late)
    }
}

async fn receive(mut watcher: Watcher, tally: Arc<Tally>) {
    loop {
        match watcher.next().await {
            Ok(values) => {
                let (now, mut latencies) = (Instant::now(), tally.latencies());
                for at in values.iter().filter_map(|value| written_at(value, tally.start)) {
                    latencies.record(at, now);
                    tally.events.fetch_add(1, Ordering::Relaxed);
                }
            }
            Err(error) => return tally.fail(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_has_its_time_and_its_size() {
        let (start, age) = (Instant::now(), Duration::from_secs(5));
        let value = stamped(&[b'x'; 20], age);
        assert_eq!((value.len(), &value[STAMP..]), (20, &b"xxxx"[..]));
        assert_eq!(written_at(&value, start), Some(start + age));
        assert_eq!(stamped(b"", age).len(), STAMP);
        assert_eq!(written_at(b"short", start), None);
    }
}
