//! Computes rates and latencies from cumulative counters, for the last minute and for the charts of the console.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::histogram::HistogramSnapshot;
use mokv_base::environment::lock::Locked;
use mokv_base::types::units::millis;
use mokv_proto::inspect::LoadSample;
use tokio::time::Instant;

/// Length of the sliding window over which statistics are computed.
const SPAN: Duration = Duration::from_secs(60);

/// How long the load of each interval is kept.
const LOAD_SPAN: Duration = Duration::from_secs(15 * 60);

/// A point-in-time sample of the node's cumulative counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub(super) syncs: HistogramSnapshot,
    pub(super) commits: HistogramSnapshot,
    pub(super) writes: u64,
    pub(super) reads: u64,
    pub(super) memory_bytes: u64,
    /// Whether the node is ready. Until then, its revision rises because it catches up.
    pub(super) is_ready: bool,
}

/// Metric samples from the last minute, and the load of the last 15 minutes. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Recent {
    samples: Arc<Mutex<VecDeque<(Instant, Sample)>>>,
    load: Arc<Mutex<VecDeque<(Instant, LoadSample)>>>,
}

/// Latency and throughput between two samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Figures {
    pub(super) sync_p99: Duration,
    pub(super) write_p99: Duration,
    pub(super) writes_per_second: u64,
}

impl Recent {
    pub(super) fn add(&self, now: Instant, sample: Sample) {
        let mut samples = self.samples.locked();
        if let Some((at, before)) = samples.back().filter(|(_, before)| before.is_ready) {
            let rate =
                |before: u64, after: u64| after.saturating_sub(before) as f64 / (now - *at).as_secs_f64().max(1.0);
            let interval = LoadSample {
                ago_ms: 0,
                reads_per_second: rate(before.reads, sample.reads),
                writes_per_second: rate(before.writes, sample.writes),
                write_p99_us: p99(&before.commits, &sample.commits).as_micros() as u64,
                memory_bytes: sample.memory_bytes,
            };
            let mut load = self.load.locked();
            load.retain(|(at, _)| now - *at <= LOAD_SPAN);
            load.push_back((now, interval));
        }
        while samples.front().is_some_and(|(at, _)| now - *at > SPAN) {
            samples.pop_front();
        }
        samples.push_back((now, sample));
    }

    /// Returns the load of each interval in the last 15 minutes, oldest first.
    pub(super) fn load(&self, now: Instant) -> Vec<LoadSample> {
        let load = self.load.locked();
        load.iter().map(|(at, interval)| LoadSample { ago_ms: millis(now - *at), ..*interval }).collect()
    }

    /// Returns the age of the oldest sample and the store revision at that time.
    pub fn since(&self) -> Option<(Duration, u64)> {
        let samples = self.samples.locked();
        samples.front().map(|(at, oldest)| (at.elapsed(), oldest.writes))
    }

    /// Computes latency and throughput between the oldest stored sample and `sample`.
    pub(super) fn figures(&self, now: Instant, sample: &Sample) -> Figures {
        let samples = self.samples.locked();
        let Some((at, oldest)) = samples.front() else { return Figures::default() };
        let seconds = (now - *at).as_secs_f64().max(1.0);
        // A slow disk finishes few syncs, so the many from before would hide them. Take the worst of the shorter spans
        // too, down to one whole interval.
        let starts = samples.iter().take((samples.len() - 1).max(1)).map(|(_, start)| start);
        Figures {
            sync_p99: starts.map(|start| p99(&start.syncs, &sample.syncs)).max().unwrap_or_default(),
            write_p99: p99(&oldest.commits, &sample.commits),
            writes_per_second: (sample.writes.saturating_sub(oldest.writes) as f64 / seconds).round() as u64,
        }
    }
}

/// Returns the 99th percentile of the durations recorded between two histogram snapshots, or zero if none were
/// recorded.
fn p99(before: &HistogramSnapshot, now: &HistogramSnapshot) -> Duration {
    let counts = now.counts.iter().enumerate();
    let newer: Vec<u64> =
        counts.map(|(bucket, count)| count - before.counts.get(bucket).copied().unwrap_or(0).min(*count)).collect();
    let wanted = (newer.iter().sum::<u64>() * 99).div_ceil(100);
    let mut below = 0;
    let bucket = newer.iter().position(|count| {
        below += count;
        below >= wanted
    });
    match (wanted, bucket) {
        (0, _) | (_, None) => Duration::ZERO,
        (_, Some(bucket)) => now.bounds.get(bucket).or(now.bounds.last()).copied().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static BOUNDS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];

    fn sample(fast_syncs: u64, slow_syncs: u64, writes: u64) -> Sample {
        let syncs = HistogramSnapshot { bounds: &BOUNDS, counts: vec![fast_syncs, slow_syncs, 0], sum: Duration::ZERO };
        Sample { syncs, writes, ..Sample::default() }
    }

    #[test]
    fn many_earlier_syncs_do_not_hide_a_slow_disk() {
        let (recent, began) = (Recent::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        recent.add(at(0), sample(0, 0, 0));
        recent.add(at(10), sample(10_000, 0, 0));
        assert_eq!(recent.figures(at(11), &sample(10_000, 1, 0)).sync_p99, BOUNDS[0], "one slow sync proves nothing");
        recent.add(at(20), sample(10_000, 20, 0));
        assert_eq!(recent.figures(at(20), &sample(10_000, 20, 0)).sync_p99, BOUNDS[1]);
    }

    #[test]
    fn statistics_cover_only_the_current_window() {
        let (recent, now) = (Recent::default(), Instant::now());
        assert_eq!(recent.figures(now, &sample(1, 1, 1)), Figures::default());
        recent.add(now, sample(0, 1000, 100));
        let later = now + Duration::from_secs(10);
        let figures = recent.figures(later, &sample(1000, 1000, 300));
        assert_eq!((figures.sync_p99, figures.writes_per_second), (BOUNDS[0], 20));
        assert_eq!(recent.figures(later, &sample(1000, 1020, 300)).sync_p99, BOUNDS[1]);
        recent.add(now + 2 * SPAN, sample(5000, 1020, 300));
        assert_eq!(recent.figures(now + 2 * SPAN, &sample(5000, 1020, 300)).sync_p99, Duration::ZERO, "nothing is new");
    }
}
