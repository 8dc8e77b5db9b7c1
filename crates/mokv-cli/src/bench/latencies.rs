//! Records benchmark latencies, using one histogram per time interval.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

/// Number of time intervals to divide a benchmark run into. Each interval has its own latency histogram.
const SLICES: u32 = 100;

/// Minimum length of time that a histogram covers.
const SLICE_MIN: Duration = Duration::from_millis(100);

/// One histogram for each time slice of the run.
pub(super) struct Latencies {
    start: Instant,
    slice: Duration,
    /// In microseconds.
    slices: Vec<Histogram<u32>>,
}

/// Percentiles of some calls, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Percentiles {
    pub(super) p50: u64,
    pub(super) p90: u64,
    pub(super) p99: u64,
    pub(super) p99_9: u64,
    pub(super) p99_99: u64,
    pub(super) max: u64,
}

impl Latencies {
    pub(super) fn new(start: Instant, duration: Duration) -> Self {
        Self { start, slice: (duration / SLICES).max(SLICE_MIN), slices: Vec::new() }
    }

    /// Records a call that ended now.
    pub(super) fn record(&mut self, began: Instant, now: Instant) {
        let slice = now.duration_since(self.start).div_duration_f64(self.slice) as usize;
        while self.slices.len() <= slice {
            // Three significant digits keep the rounding error below 0.1 %.
            self.slices.push(Histogram::new(3).expect("three digits are valid"));
        }
        let micros = u64::try_from(now.duration_since(began).as_micros()).unwrap_or(u64::MAX);
        // Ignore the error, because the histogram grows to fit any realistic latency.
        self.slices[slice].record(micros).unwrap_or_default();
    }

    /// Percentiles of the whole run.
    pub(super) fn total(&self) -> Percentiles {
        let mut total = Histogram::<u32>::new(3).expect("three digits are valid");
        for slice in &self.slices {
            // Merging cannot fail, because the `total` histogram resizes automatically.
            total.add(slice).unwrap_or_default();
        }
        Percentiles::of(&total)
    }

    /// Returns the percentiles of the latest complete time slice.
    pub(super) fn latest(&self) -> Percentiles {
        self.slices.iter().rev().nth(1).map(Percentiles::of).unwrap_or_default()
    }

    /// Returns the midpoint (in seconds) and the percentiles of each non-empty time slice.
    pub(super) fn over_time(&self) -> Vec<(f64, Percentiles)> {
        let seconds = self.slice.as_secs_f64();
        let slices = self.slices.iter().enumerate().filter(|(_, slice)| !slice.is_empty());
        slices.map(|(number, slice)| ((number as f64 + 0.5) * seconds, Percentiles::of(slice))).collect()
    }
}

impl Percentiles {
    fn of(histogram: &Histogram<u32>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            p99_99: at(0.9999),
            max: if histogram.is_empty() { 0 } else { histogram.max() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_the_whole_run() {
        let now = Instant::now();
        let mut latencies = Latencies::new(now, Duration::from_secs(1));
        assert_eq!(latencies.total(), Percentiles::default());
        for ms in 1..=100 {
            latencies.record(now - Duration::from_millis(ms), now);
        }
        let total = latencies.total();
        let about = |micros: u64, ms: u64| micros.abs_diff(ms * 1000) <= ms;
        assert!(about(total.p50, 50) && about(total.p99, 99) && about(total.max, 100), "{total:?}");
        assert_eq!(latencies.over_time(), [(0.05, total)]);
    }
}
