//! Implements `mokv bench --check`, which verifies that clients read back the values they wrote.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mokv_client::{Client, Error};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::{PREFIX, key};

const COUNTERS: u64 = 8;

/// Expected values of the counter keys that all benchmark clients increment. Only acknowledged increments are counted.
#[derive(Default)]
pub(super) struct Counters {
    added: [AtomicU64; COUNTERS as usize],
}

impl Counters {
    /// Checks that each counter equals its number of acknowledged increments. Returns a description of the first
    /// mismatch.
    pub(super) async fn find_wrong(&self, client: &Client) -> Result<Option<String>, Error> {
        for (counter, added) in self.added.iter().enumerate() {
            let found = client.get(counter_key(counter as u64)).await?;
            let value = found.map_or_else(|| "0".into(), |pair| String::from_utf8_lossy(&pair.value).into_owned());
            let added = added.load(Ordering::Relaxed).to_string();
            if value != added {
                return Ok(Some(format!("counter {counter} is {value} after {added} additions")));
            }
        }
        Ok(None)
    }
}

fn counter_key(counter: u64) -> String {
    format!("{PREFIX}counter-{counter}")
}

/// A caller that remembers what it wrote.
pub(super) struct Checked {
    client: Client,
    caller: u64,
    value: String,
    /// The last value that this client wrote to each key. An entry is `None` if the key has not been written yet, or if
    /// the outcome of the last write is unknown.
    written: Vec<Option<u64>>,
    counters: Arc<Counters>,
}

impl Checked {
    pub(super) fn new(client: Client, caller: u64, keys: u64, value_size: usize, counters: Arc<Counters>) -> Self {
        let written = vec![None; usize::try_from(keys).unwrap_or(usize::MAX)];
        Self { client, caller, value: "x".repeat(value_size), written, counters }
    }

    /// Performs one read, write or counter increment. If a read does not return the last written value, returns a
    /// description of the mismatch.
    pub(super) async fn call(
        &mut self,
        is_read: bool,
        index: u64,
        random: &mut SmallRng,
    ) -> Result<Option<String>, Error> {
        let key = key(self.caller, index);
        let written = &mut self.written[index as usize];
        if is_read {
            let found = self.client.get(&key).await?;
            let Some(written) = written else { return Ok(None) };
            let is_right = found.is_some_and(|pair| pair.value.starts_with(format!("{written} ").as_bytes()));
            return Ok((!is_right).then(|| format!("{key} does not have the value that was last written to it")));
        }
        if random.random_bool(0.5) {
            let counter = random.random_range(0..COUNTERS);
            self.client.increment(counter_key(counter), 1).await?;
            self.counters.added[counter as usize].fetch_add(1, Ordering::Relaxed);
            return Ok(None);
        }
        let token = random.random();
        *written = None;
        self.client.set(key, format!("{token} {}", self.value)).await?;
        *written = Some(token);
        Ok(None)
    }
}
