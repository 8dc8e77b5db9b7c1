//! Consistency checkers for recorded histories of a mökv store.
//!
//! A [`History`] contains the calls and responses that clients observed, and optionally the writes that nodes applied.
//! This crate shares no code with the server, so a server bug cannot be masked by the same bug in the checker.

mod answer;
mod calls;
mod counters;
mod history;
mod op;
mod revisions;
mod values;
mod verdict;
mod watch;

pub use answer::{Answer, Outcome, Pair, TxnDone, TxnResult};
pub use calls::Malformed;
pub use counters::{CounterViolation, check_counters};
pub use history::{Change, Event, History, ReadError};
pub use op::{Compare, Comparison, Condition, Consistency, Delete, List, Op, Range, Read, Set, Target, Txn, TxnOp};
pub use revisions::{Fact, RevisionReport, Violation, check_revisions};
pub use values::{Limits, ValueReport, ValueViolation, check_values};
pub use verdict::{Ruling, Verdict, check, check_without_revisions};
pub use watch::{Seen, Watch, WatchEvent, Watched};
