//! What `mokv bench` prints.

use std::fmt::{self, Display, Formatter};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;

use super::latencies::Percentiles;
use super::load::Workload;
use super::tally::Tally;

/// The result of a run. The field names appear in the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    seconds: f64,
    reads_per_second: u64,
    writes_per_second: u64,
    median_us: u64,
    p99_us: u64,
    slowest_us: u64,
    pub(super) failed: u64,
    checked: bool,
    p90_us: u64,
    p99_9_us: u64,
    p99_99_us: u64,
    transactions_per_second: u64,
    events_per_second: u64,
    /// Number of scheduled calls that had not started when the run ended.
    not_begun: u64,
    #[serde(skip)]
    workload: Workload,
}

impl Report {
    pub(super) fn new(tally: &Tally, took: Duration, workload: Workload, not_begun: u64, checked: bool) -> Self {
        let per_second = |count: &AtomicU64| (count.load(Ordering::Relaxed) as f64 / took.as_secs_f64()) as u64;
        let Percentiles { p50, p90, p99, p99_9, p99_99, max } = tally.latencies().total();
        Self {
            seconds: took.as_secs_f64(),
            reads_per_second: per_second(&tally.reads),
            writes_per_second: per_second(&tally.writes),
            median_us: p50,
            p99_us: p99,
            slowest_us: max,
            failed: tally.failed.load(Ordering::Relaxed),
            checked,
            p90_us: p90,
            p99_9_us: p99_9,
            p99_99_us: p99_99,
            transactions_per_second: per_second(&tally.transactions),
            events_per_second: per_second(&tally.events),
            not_begun,
            workload,
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let ms = |micros: u64| micros as f64 / 1000.0;
        match self.workload {
            Workload::Txn => write!(f, "{} transactions/s", self.transactions_per_second)?,
            Workload::Watch => write!(f, "{} writes/s, {} events/s", self.writes_per_second, self.events_per_second)?,
            _ => write!(f, "{} reads/s, {} writes/s", self.reads_per_second, self.writes_per_second)?,
        }
        write!(
            f,
            " for {:.1} s; median {:.2} ms, 99 % below {:.2} ms, slowest {:.0} ms; {} failed{}",
            self.seconds,
            ms(self.median_us),
            ms(self.p99_us),
            ms(self.slowest_us),
            self.failed,
            if self.checked { "; checked" } else { "" },
        )?;
        write!(
            f,
            "\n90 % below {:.2} ms, 99.9 % below {:.2} ms, 99.99 % below {:.2} ms",
            ms(self.p90_us),
            ms(self.p99_9_us),
            ms(self.p99_99_us),
        )?;
        if self.not_begun > 0 {
            write!(f, "\n{} scheduled calls had not started when the run ended", self.not_begun)?;
        }
        Ok(())
    }
}
