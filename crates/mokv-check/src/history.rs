//! The recorded history of a test run: client calls, their responses, and the writes that nodes applied.
//!
//! This module defines the in-memory types and the JSON Lines format, with one [`Event`] per line. Validation is left
//! to the checkers.
//!
//! # Recording a history
//!
//! - Record each call *before* sending the request, and each return *after* receiving the response. A call then appears
//!   slightly longer than it really was. This may hide a violation, but never causes a false alarm.
//! - Take all timestamps from one clock. The checkers use the timestamps, not the order of the events.
//! - Record every client. The checkers assume that the store starts empty and that the history contains all writes.
//! - Record retries as one call if a session deduplicates them. Without a session, record each retry as a new call and
//!   end the previous attempt with [`Outcome::Unknown`].
//! - Keep calls that are still pending when the recording ends, and omit only their [`Event::Return`]. Their outcome is
//!   treated as unknown. Dropping them could make a correct history fail the check.
//! - [`Event::Commit`] events are optional. Without them, the checkers skip expiry, watch events, and keys modified by
//!   anything other than plain sets and deletes.
//! - If you record commits, include every write that any node applied before the last call returned.

use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};

use crate::answer::Outcome;
use crate::op::Op;
use crate::watch::{Seen, Watch};

/// One event in a recorded history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case", deny_unknown_fields)]
pub enum Event {
    /// A client is about to send a request.
    Call {
        /// The call ID, unique within the history.
        id: u64,
        /// ID of the client making the call.
        client: u64,
        /// Start time of the call, in microseconds since the run began.
        at: u64,
        /// The requested operation.
        op: Op,
    },
    /// A call has returned. Each call has at most one return event.
    Return {
        /// ID of the call that returned.
        id: u64,
        /// Return time of the call, in microseconds since the run began.
        at: u64,
        /// The outcome observed by the client.
        result: Outcome,
    },
    /// A node applied a write. Recorded by a hook in the state machine, or by a watch that starts at revision 1.
    ///
    /// A node may report the same revision more than once, for example when it replays its log.
    Commit {
        /// ID of the node that applied the write.
        node: u64,
        /// The revision created by the write.
        revision: u64,
        /// The changes made by the write, in any order. Each key appears at most once.
        changes: Vec<Change>,
        /// ID of the call that caused the write, if the recorder can determine it (for example from the request ID).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        call: Option<u64>,
    },
    /// A node removed expired keys or leases.
    ///
    /// A history that records commits must record expiries too. Deleting expired keys creates a revision, which would
    /// otherwise be missing from the history.
    Expiry {
        /// ID of the node that applied the expiry.
        node: u64,
        /// The time at which the expiry was recorded. The recorder must read its clock after the node has applied the
        /// expiry, or the expiry could appear to be too early.
        at: u64,
        /// The revision created by the expiry, or the store's current revision if no key was deleted.
        revision: u64,
        /// The keys that were deleted.
        keys: Vec<String>,
        /// IDs of the leases that expired.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        leases: Vec<u64>,
    },
    /// The time of keys caught up with the wall clocks, after all nodes had been stopped. The keys that existed then may
    /// expire that much earlier, because the wall clocks may be wrong. Leases may not.
    CatchUp {
        /// The time at which the catch-up was recorded: after a node applied it, and before any later expiry.
        at: u64,
        /// How far the time of keys advanced, in milliseconds.
        by_ms: u64,
    },
    /// A client is about to open a watch.
    Watch {
        /// The watch ID. Must be unique among all watches and calls in the history.
        id: u64,
        /// ID of the client opening the watch.
        client: u64,
        /// Start time of the watch, in microseconds since the run began.
        at: u64,
        /// The parameters of the watch request.
        watch: Watch,
    },
    /// A watcher received a response. Unlike other events, the responses to one watch must be recorded in order.
    Seen {
        /// ID of the watch that received the response.
        id: u64,
        /// Arrival time of the response, in microseconds since the run began.
        at: u64,
        /// The response that the watcher received.
        seen: Seen,
    },
    /// A watch has ended. If the client resumes it, the resumed watch is recorded under a new ID.
    Unwatch {
        /// ID of the watch that ended.
        id: u64,
        /// End time of the watch, in microseconds since the run began.
        at: u64,
        /// A human-readable description of why the watch ended.
        reason: String,
    },
    /// Declares the speed of the node clocks relative to the recorder's clock. Without this event, all clocks are
    /// assumed to run at 100%.
    Clocks {
        /// Speed of the fastest node clock, as a percentage of the recorder's clock speed.
        fastest_percent: u64,
        /// Speed of the slowest node clock, as a percentage of the recorder's clock speed.
        slowest_percent: u64,
    },
}

/// A change that a write made to one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// The key was set to a new value.
    Put {
        /// The key that was written.
        key: String,
        /// The key's new value.
        value: String,
    },
    /// An existing key was deleted.
    Delete {
        /// The key that was deleted.
        key: String,
    },
}

/// All events recorded during a test run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The recorded events. They do not need to be sorted by time.
    pub events: Vec<Event>,
}

/// Error returned when a history cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The input could not be opened or read.
    #[error("can't read the history (failed after {line} lines): {source}")]
    Io {
        /// Number of lines read before the error.
        line: usize,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A line could not be parsed as an event.
    #[error("line {line} is not a valid event: {source}")]
    NoEvent {
        /// The line number, starting at 1.
        line: usize,
        /// The underlying JSON error.
        source: serde_json::Error,
    },
}

impl History {
    /// Reads a history in JSON Lines format, skipping empty lines.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if reading fails or a line is not a valid event.
    pub fn read(input: impl BufRead) -> Result<Self, ReadError> {
        let mut events = Vec::new();
        for (number, text) in input.lines().enumerate() {
            let line = number + 1;
            let text = text.map_err(|source| ReadError::Io { line: number, source })?;
            if text.trim().is_empty() {
                continue;
            }
            events.push(serde_json::from_str(&text).map_err(|source| ReadError::NoEvent { line, source })?);
        }
        Ok(Self { events })
    }

    /// Writes the history in JSON Lines format.
    ///
    /// # Errors
    ///
    /// Returns any I/O error from `output`.
    pub fn write(&self, mut output: impl Write) -> io::Result<()> {
        for event in &self.events {
            serde_json::to_writer(&mut output, event)?;
            output.write_all(b"\n")?;
        }
        output.flush()
    }
}

impl From<Vec<Event>> for History {
    fn from(events: Vec<Event>) -> Self {
        Self { events }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sample of the exact file format. The format must stay stable, because the recorder and the checker may come
    /// from different builds.
    const LINES: &str = r#"{"event":"call","id":1,"client":2,"at":3,"op":{"op":"set","key":"k","value":"v1"}}
{"event":"call","id":4,"client":3,"at":4,"op":{"op":"list","range":{},"read":{"consistency":"local","min_revision":7}}}
{"event":"call","id":5,"client":4,"at":4,"op":{"op":"txn","compare":[{"key":"k","is":"equal","target":{"version":0}},{"key":"k","range_end":"l","is":"greater","target":{"mod_revision":3}}],"then":[{"op":"delete","key":"k"}],"otherwise":[{"op":"get","key":"k"}]}}
{"event":"commit","node":1,"revision":1,"changes":[{"change":"put","key":"k","value":"v1"}],"call":1}
{"event":"commit","node":2,"revision":1,"changes":[{"change":"put","key":"k","value":"v1"}]}
{"event":"return","id":1,"at":9,"result":{"outcome":"ok","answer":{"answer":"set","revision":1,"create_revision":1,"version":1}}}
{"event":"return","id":4,"at":9,"result":{"outcome":"ok","answer":{"answer":"list","revision":1,"pairs":[{"key":"k","value":"v1","create_revision":1,"mod_revision":1,"version":1}]}}}
{"event":"return","id":5,"at":10,"result":{"outcome":"ok","answer":{"answer":"txn","revision":1,"done":{"succeeded":false,"results":[{"result":"get","pair":null}]}}}}
{"event":"return","id":6,"at":11,"result":{"outcome":"unknown","reason":"timeout"}}
{"event":"call","id":7,"client":4,"at":12,"op":{"op":"set","key":"k","value":"v2","ttl_ms":5,"condition":{"mod_revision":1},"keep_ttl":true}}
{"event":"call","id":8,"client":4,"at":12,"op":{"op":"grant_lease","ttl_ms":5,"lease":0}}
{"event":"expiry","node":1,"at":13,"revision":2,"keys":["k"],"leases":[3]}
{"event":"watch","id":9,"client":4,"at":12,"watch":{"keys":{"range":{"prefix":"k"}},"start_revision":1}}
{"event":"seen","id":9,"at":13,"seen":{"revision":2,"events":[{"key":"k","revision":2,"pair":null}]}}
{"event":"unwatch","id":9,"at":14,"reason":"stopped"}
{"event":"clocks","fastest_percent":150,"slowest_percent":67}
"#;

    #[test]
    fn json_lines_round_trip() {
        let history = History::read(LINES.as_bytes()).expect("a history");
        assert_eq!(history.events.len(), 16);
        let mut written = Vec::new();
        history.write(&mut written).expect("written");
        assert_eq!(String::from_utf8(written).expect("UTF-8"), LINES);
    }

    #[test]
    fn parse_error_reports_line_number() {
        let broken = format!("{}\n\n{{\"event\":\"commit\",\"node\":1}}\n", LINES.trim_end());
        let error = History::read(broken.as_bytes()).expect_err("no event");
        assert!(matches!(error, ReadError::NoEvent { line: 18, .. }), "{error}");
        assert!(error.to_string().starts_with("line 18 is not a valid event: missing field `revision`"), "{error}");
    }

    #[test]
    fn unknown_field_is_rejected() {
        let line = r#"{"event":"commit","node":1,"revision":1,"changes":[],"caller":1}"#;
        assert!(matches!(History::read(line.as_bytes()), Err(ReadError::NoEvent { line: 1, .. })));
    }
}
