//! The kinds of problems, and the list in which a node keeps them. [`problems`](crate::problems) adds to that list.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use mokv_proto::inspect::finding::Severity;
use tokio::time::Instant;

use super::lock::Locked;

/// How long something that has happened is shown to the operator.
pub const SHOWN_FOR: Duration = Duration::from_secs(3600);

/// First interval between two log lines about the same problem. It doubles up to [`SHOWN_FOR`].
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of different texts of events that are kept for one kind. A further text replaces the oldest.
pub(crate) const TEXTS_MAX: usize = 8;

/// The name under which problems are logged. Users refer to it in `log-level`.
const LOG_TARGET: &str = "mokv::problem";

/// The problems of code that runs outside a node's tasks, such as the thread that writes the audit log.
static OF_PROCESS: LazyLock<Problems> = LazyLock::new(Problems::default);

macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $kind:ident: $name:literal, $severity:ident;)+) => {
        /// The kind of a problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Problem {
            $($(#[doc = $doc])+ $kind,)+
        }

        impl Problem {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)+];

            /// Returns the kind's name in findings, metrics and the log.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }

            /// Returns how urgent a problem of this kind is.
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$severity,)+
                }
            }
        }
    };
}

kinds! {
    /// Audit records are dropped, or their file cannot be reopened.
    AuditLog: "audit_log", Warning;
    /// Work on the continuous backup fails.
    Backup: "backup", Warning;
    /// The leader needs to change the membership or to hand over, but cannot.
    BlockedChange: "blocked_change", Warning;
    /// The code has panicked.
    Bug: "bug", Warning;
    /// A certificate or a key cannot be loaded, or expires soon.
    Certificate: "certificate", Warning;
    /// A file in the data directory cannot be read, written or removed.
    Disk: "disk", Warning;
    /// A host name cannot be resolved.
    Dns: "dns", Warning;
    /// The process has failed, or has been killed repeatedly.
    Exits: "exits", Warning;
    /// The node cannot join gossip or its cluster, or cannot announce itself there.
    Join: "join", Warning;
    /// A port cannot accept connections, or has refused a client at its limit.
    Listener: "listener", Warning;
    /// The process holds more memory than its budget.
    Memory: "memory", Critical;
    /// Another member cannot be reached, or sends what this node cannot read.
    Peer: "peer", Warning;
    /// Permissions cannot be enabled, or a password or a login cannot be stored as intended.
    Permissions: "permissions", Warning;
    /// The processor is overloaded or throttled.
    Processor: "processor", Warning;
    /// A call between nodes was refused. Anyone who can connect can cause that.
    RefusedPeer: "refused_peer", Info;
    /// A restore from a backup fails.
    Restore: "restore", Critical;
    /// Lines of the server log are dropped.
    ServerLog: "server_log", Warning;
    /// A snapshot cannot be written, read, sent or received.
    Snapshot: "snapshot", Warning;
    /// A snapshot is on its way to this node. The text gives its progress.
    SnapshotTransfer: "snapshot_transfer", Info;
    /// systemd cannot be notified.
    Systemd: "systemd", Warning;
    /// Traces cannot be exported.
    Traces: "traces", Warning;
    /// The last process has ended without a shutdown or a recorded failure.
    UnexplainedExit: "unexplained_exit", Info;
}

/// A problem that a node has now, or has had within [`SHOWN_FOR`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The kind of the problem.
    pub kind: Problem,
    /// ID of the other member that the problem concerns.
    pub member: Option<u64>,
    /// What went wrong the last time, with the underlying error.
    pub text: String,
    /// Number of times that it went wrong.
    pub count: u64,
    /// When it first went wrong.
    pub first: Instant,
    /// When it last went wrong.
    pub last: Instant,
}

/// The problems of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Problems(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    next_id: u64,
    totals: BTreeMap<Problem, u64>,
}

#[derive(Debug)]
struct Entry {
    record: Record,
    logged: Option<Instant>,
    /// Whether the problem lasts until it is removed. Other problems expire.
    is_lasting: bool,
}

impl State {
    fn expire(&mut self, now: Instant) {
        self.entries.retain(|_, entry| entry.is_lasting || now - entry.record.last < SHOWN_FOR);
    }

    fn open(&mut self, kind: Problem, member: Option<u64>, is_lasting: bool, now: Instant) -> u64 {
        let record = Record { kind, member, text: String::new(), count: 0, first: now, last: now };
        self.next_id += 1;
        self.entries.insert(self.next_id, Entry { record, logged: None, is_lasting });
        self.next_id
    }

    /// Returns the entry that an event with `text` repeats or replaces, or `None` if it needs a new one.
    fn entry_of_event(&self, kind: Problem, text: &str) -> Option<u64> {
        let events = || self.entries.iter().filter(|(_, entry)| !entry.is_lasting && entry.record.kind == kind);
        let repeated = events().find(|(_, entry)| has_same_words(&entry.record.text, text));
        let replaced = || events().min_by_key(|(_, entry)| entry.record.last).filter(|_| events().count() >= TEXTS_MAX);
        repeated.or_else(replaced).map(|(id, _)| *id)
    }

    /// Counts a failure. Returns the record if it is time to log it.
    fn count(&mut self, id: u64, text: String, now: Instant) -> Option<Record> {
        let Entry { record, logged, is_lasting } = self.entries.get_mut(&id)?;
        let has_new_cause = *is_lasting && !has_same_words(&record.text, &text);
        (record.text, record.count, record.last) = (text, record.count + 1, now);
        *self.totals.entry(record.kind).or_default() += 1;
        logged.take_if(|at| has_new_cause || now - *at >= (*at - record.first).clamp(LOG_INTERVAL, SHOWN_FOR));
        logged.is_none().then(|| {
            *logged = Some(now);
            record.clone()
        })
    }
}

/// Compares two texts without their digits, so that "expired 20 s ago" repeats "expired 21 s ago".
fn has_same_words(one: &str, other: &str) -> bool {
    let is_kept = |c: &char| !c.is_ascii_digit();
    one.chars().filter(is_kept).eq(other.chars().filter(is_kept))
}

/// Writes a problem to the log. The caller must not hold the lock, because a dropped log line is a problem too.
fn log(record: Record) {
    let Record { kind, text, count, .. } = record;
    let (problem, times) = (kind.name(), (count > 1).then_some(count));
    let is_of_security = matches!(kind, Problem::AuditLog | Problem::Certificate);
    match kind.severity() {
        _ if kind == Problem::SnapshotTransfer => tracing::info!(target: LOG_TARGET, "{text}"),
        Severity::Warning | Severity::Info if !is_of_security => {
            tracing::warn!(target: LOG_TARGET, problem, times, "{text}")
        }
        _ => tracing::error!(target: LOG_TARGET, problem, times, "{text}"),
    }
}

impl Problems {
    /// Returns the list for code that runs outside a node's tasks.
    pub(crate) fn of_process() -> Self {
        OF_PROCESS.clone()
    }

    /// Records something that has happened.
    pub(crate) fn add_event(&self, kind: Problem, text: String) {
        let (mut state, now) = (self.0.locked(), Instant::now());
        state.expire(now);
        let id = state.entry_of_event(kind, &text).unwrap_or_else(|| state.open(kind, None, false, now));
        let due = state.count(id, text, now);
        drop(state);
        due.into_iter().for_each(log);
    }

    /// Records a failure of the lasting problem `id`, or of a new one. Returns the problem's ID.
    pub(crate) fn add_lasting(&self, id: Option<u64>, kind: Problem, member: Option<u64>, text: String) -> u64 {
        let (mut state, now) = (self.0.locked(), Instant::now());
        let id = id.unwrap_or_else(|| state.open(kind, member, true, now));
        let due = state.count(id, text, now);
        drop(state);
        due.into_iter().for_each(log);
        id
    }

    /// Removes the lasting problem `id`. If it `is_solved`, the log says so.
    pub(crate) fn remove(&self, id: u64, is_solved: bool) {
        let removed = self.0.locked().entries.remove(&id).filter(|_| is_solved);
        if let Some(Entry { record, .. }) = removed {
            tracing::info!(target: LOG_TARGET, problem = record.kind.name(), "this problem is over: {}", record.text);
        }
    }

    /// Returns the current problems of this node and of its process.
    pub fn list(&self) -> Vec<Record> {
        let list = |problems: &Self| {
            let mut state = problems.0.locked();
            state.expire(Instant::now());
            state.entries.values().map(|entry| entry.record.clone()).collect::<Vec<_>>()
        };
        [self, &OF_PROCESS].into_iter().flat_map(list).collect()
    }

    /// Returns the number of failures of `kind` since the start.
    pub fn total(&self, kind: Problem) -> u64 {
        [self, &OF_PROCESS].into_iter().filter_map(|problems| problems.0.locked().totals.get(&kind).copied()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_logged_ever_more_rarely_until_its_cause_changes() {
        let (mut state, start) = (State::default(), Instant::now());
        let id = state.open(Problem::Disk, None, true, start);
        let mut is_logged =
            |text, minute: u64| state.count(id, text, start + Duration::from_secs(60 * minute)).is_some();
        let logged: Vec<u64> = (0..200).filter(|minute| is_logged(format!("full for {minute} min"), *minute)).collect();
        assert_eq!(logged, [0, 1, 2, 4, 8, 16, 32, 64, 124, 184]);
        assert!(is_logged("broken".into(), 200));
    }
}
