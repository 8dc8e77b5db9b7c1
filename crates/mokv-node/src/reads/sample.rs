//! Samples reads to estimate the read rate for each key prefix.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use tokio::time::Instant;

/// One in this many reads is sampled, because recording every key would slow down all reads.
const EACH: u64 = 16;

/// Maximum number of sampled reads to keep.
const NOTED_MAX: usize = 4096;

/// Maximum age of a sampled read.
const SPAN: Duration = Duration::from_secs(60);

/// A sample of the keys recently read on this node.
#[derive(Debug, Default)]
pub struct ReadSample {
    reads: AtomicU64,
    noted: Mutex<VecDeque<(Instant, Bytes)>>,
}

impl ReadSample {
    /// Counts a read, and records its key if the read is selected for the sample.
    pub fn note(&self, key: &[u8]) {
        if !self.reads.fetch_add(1, Ordering::Relaxed).is_multiple_of(EACH) {
            return;
        }
        let now = Instant::now();
        let mut noted = self.noted.locked();
        while noted.len() >= NOTED_MAX || noted.front().is_some_and(|(at, _)| now - *at > SPAN) {
            noted.pop_front();
        }
        noted.push_back((now, Bytes::copy_from_slice(key)));
    }

    /// Returns the number of reads since the node started.
    pub fn total(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Returns the keys of the recently sampled reads, and a scale factor. A key's number of occurrences, multiplied by
    /// the factor, estimates its reads per second.
    pub fn rates(&self) -> (Vec<Bytes>, f64) {
        let now = Instant::now();
        let noted = self.noted.locked();
        let recent: Vec<&(Instant, Bytes)> = noted.iter().filter(|(at, _)| now - *at <= SPAN).collect();
        // A full buffer may have evicted recent reads, so measure the time span from the oldest remaining sample.
        let span = match recent.first() {
            Some((first, _)) if noted.len() >= NOTED_MAX => (now - *first).as_secs_f64().max(0.1),
            _ => SPAN.as_secs_f64(),
        };
        (recent.into_iter().map(|(_, key)| key.clone()).collect(), EACH as f64 / span)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sample_tells_how_often_keys_are_read() {
        let sample = ReadSample::default();
        for second in 0..60 {
            (0..160).for_each(|_| sample.note(if second % 4 == 0 { b"a" } else { b"b" }));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let (keys, rate) = sample.rates();
        let reads = |key: &[u8]| (keys.iter().filter(|read| *read == key).count() as f64 * rate).round();
        assert_eq!((reads(b"a"), reads(b"b")), (40.0, 120.0));
        tokio::time::advance(2 * SPAN).await;
        assert_eq!(sample.rates().0.len(), 0);
    }
}
