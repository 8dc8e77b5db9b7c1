//! The metrics of the Redis port.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use mokv_base::environment::histogram::{Histogram, latencies};

use super::text::{Kind, MetricsPage};

/// The error codes that are counted separately. All others count as the last one.
const CODES: [&str; 8] = ["LOADING", "OUTCOME_UNKNOWN", "OOM", "MISCONF", "NOAUTH", "WRONGPASS", "NOPERM", "ERR"];

#[derive(Debug)]
pub(crate) struct RedisMetrics {
    /// The calls of each command. The last entry counts unknown commands.
    commands: Vec<(&'static str, AtomicU64)>,
    errors: [AtomicU64; CODES.len()],
    seconds: Histogram,
    commits: AtomicU64,
    conflicts: AtomicU64,
    connections: AtomicUsize,
    connections_max: usize,
    accepted: AtomicU64,
    rejected: AtomicU64,
}

/// Counts since the start of the node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RedisTotals {
    pub(crate) accepted_connections: u64,
    pub(crate) rejected_connections: u64,
    pub(crate) commands: u64,
    pub(crate) errors: u64,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedConnection(Arc<RedisMetrics>);

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

impl RedisMetrics {
    pub(crate) fn new(commands: impl Iterator<Item = &'static str>, connections_max: usize) -> Self {
        let commands = commands.chain(["unknown"]).map(|name| (name, AtomicU64::new(0))).collect();
        let seconds = Histogram::new(latencies(Duration::from_micros(100), Duration::from_secs(2)));
        let (errors, commits, conflicts, connections, accepted, rejected) = Default::default();
        Self { commands, errors, seconds, commits, conflicts, connections, connections_max, accepted, rejected }
    }

    /// Counts a call of the command at `index`, or of an unknown command.
    pub(crate) fn count_command(&self, index: Option<usize>) {
        self.commands[index.unwrap_or(self.commands.len() - 1)].1.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_error(&self, text: &str) {
        self.errors[CODES.iter().position(|code| text.starts_with(code)).unwrap_or(CODES.len() - 1)]
            .fetch_add(1, Relaxed);
    }

    pub(crate) fn count_commit(&self, has_succeeded: bool) {
        if has_succeeded { &self.commits } else { &self.conflicts }.fetch_add(1, Relaxed);
    }

    /// Records the duration of one batch of commands from a connection.
    pub(crate) fn observe(&self, took: Duration) {
        self.seconds.observe(took);
    }

    pub(crate) fn count_connection(self: &Arc<Self>) -> CountedConnection {
        self.connections.fetch_add(1, Relaxed);
        self.accepted.fetch_add(1, Relaxed);
        CountedConnection(self.clone())
    }

    /// Counts a connection that was refused because the connection limit was reached.
    pub(crate) fn count_rejection(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    pub(crate) fn totals(&self) -> RedisTotals {
        RedisTotals {
            accepted_connections: self.accepted.load(Relaxed),
            rejected_connections: self.rejected.load(Relaxed),
            commands: self.commands.iter().map(|(_, count)| count.load(Relaxed)).sum(),
            errors: self.errors.iter().map(|count| count.load(Relaxed)).sum(),
        }
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    pub(super) fn write(&self, page: &mut MetricsPage) {
        page.gauge("mokv_redis_connections", "Number of open connections to the Redis port.", self.connections());
        page.gauge(
            "mokv_redis_connections_max",
            "Maximum number of connections to the Redis port.",
            self.connections_max,
        );
        let mut commands = page.family(Kind::Counter, "mokv_redis_commands_total", "Redis commands received, by name.");
        for (name, count) in &self.commands {
            commands.sample(&[("command", name)], count.load(Relaxed));
        }
        let mut errors =
            page.family(Kind::Counter, "mokv_redis_errors_total", "Errors sent to Redis clients, by code.");
        for (code, count) in CODES.iter().zip(&self.errors) {
            errors.sample(&[("code", code)], count.load(Relaxed));
        }
        let help = "Duration of Redis commands. Commands that a connection sent together count once.";
        page.histogram("mokv_redis_handling_seconds", help, &self.seconds.snapshot());
        page.counter(
            "mokv_redis_commits_total",
            "Groups of Redis commands that were committed.",
            self.commits.load(Relaxed),
        );
        let help = "Groups of Redis commands that ran again, because a key that they read had changed.";
        page.counter("mokv_redis_conflicts_total", help, self.conflicts.load(Relaxed));
    }
}
