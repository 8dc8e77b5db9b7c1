//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_node::account::Reservation;
use mokv_node::{Fresh, Gate, Named};

use super::Session;
use crate::redis::attempt::{Attempt, STEP_KEYS_MAX, Seen};
use crate::redis::reply::{Answer, Failure, OK, Reply};
use crate::redis::step::Step;

/// Fixed memory overhead of each queued command or watched key, in bytes.
const ENTRY_BYTES: usize = 128;

/// Number of keys that `WATCH` reads before it lets other tasks run.
const SLICE_KEYS: usize = 256;

/// The queued commands and watched keys of a connection, until its next `EXEC`.
#[derive(Debug, Default)]
pub(super) struct Multi {
    /// The commands queued since `MULTI`, or `None` if no transaction is open.
    queued: Option<Vec<Step>>,
    watched: BTreeMap<Bytes, Seen>,
    /// Whether a command was refused after `MULTI`.
    has_error: bool,
    /// Whether a `WATCH` failed. `EXEC` then aborts, because the client may have ignored the error.
    has_failed_watch: bool,
    bytes: usize,
    memory: Vec<Reservation>,
}

impl Multi {
    pub(super) fn is_open(&self) -> bool {
        self.queued.is_some()
    }

    pub(super) fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    pub(super) fn begin(&mut self) -> Answer {
        if self.is_open() {
            return Err(Failure::error("MULTI calls can not be nested"));
        }
        self.queued = Some(Vec::new());
        Ok(OK)
    }

    pub(super) fn fail_watch(&mut self) {
        self.has_failed_watch = true;
    }

    /// Makes the next `EXEC` fail, if a transaction is open.
    pub(super) fn spoil(&mut self) {
        if self.is_open() {
            *self = Self { queued: Some(Vec::new()), has_error: true, ..Self::default() };
        }
    }

    pub(super) fn discard(&mut self) -> Answer {
        if !self.is_open() {
            return Err(Failure::error("DISCARD without MULTI"));
        }
        *self = Self::default();
        Ok(OK)
    }

    /// Closes the transaction and returns it. The caller must hold the memory reservations until it has run.
    pub(super) fn exec(&mut self) -> Answer<(Step, Vec<Reservation>)> {
        let steps = self.queued.take().ok_or_else(|| Failure::error("EXEC without MULTI"))?;
        let Self { watched, has_error, has_failed_watch, memory, .. } = std::mem::take(self);
        let step = if has_error {
            Step::Known(Reply::error("EXECABORT Transaction discarded because of previous errors."))
        } else if has_failed_watch {
            Step::Known(Reply::NullArray)
        } else {
            Step::Exec { watched, steps }
        };
        Ok((step, memory))
    }
}

impl Session {
    /// Adds a command to the open transaction. `bytes` is the command's request size, and `memory_bytes` its memory
    /// use.
    pub(super) fn queue(&mut self, step: Step, bytes: usize, memory_bytes: usize) -> Answer {
        if !self.multi.has_error {
            self.reserve(bytes, memory_bytes)?;
            self.multi.queued.get_or_insert_default().push(step);
        }
        Ok(Reply::status("QUEUED"))
    }

    pub(super) async fn watch(&mut self, names: &[Bytes]) -> Answer {
        if self.multi.is_open() {
            return Err(Failure::error("WATCH inside MULTI is not allowed"));
        }
        self.add_watches(names).await.map(|()| OK).inspect_err(|_| self.multi.fail_watch())
    }

    async fn add_watches(&mut self, names: &[Bytes]) -> Answer<()> {
        let gate = self.gate();
        let fresh = self.fresh_keys(&gate).await?;
        for (index, slice) in names.chunks(SLICE_KEYS).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            self.watch_slice(&gate, fresh, slice).await?;
        }
        Ok(())
    }

    async fn watch_slice(&mut self, gate: &Gate, fresh: Fresh, names: &[Bytes]) -> Answer<()> {
        let keys: Vec<Bytes> = names.iter().map(|name| self.database.key(name)).collect();
        let overdue = keys.iter().flat_map(|key| gate.overdue(fresh, Named::Key(key)));
        gate.expire(&overdue.collect::<Vec<_>>()).await?;
        let mut attempt = Attempt::new(gate, fresh);
        for key in keys {
            if self.multi.watched.contains_key(&key) {
                continue;
            } else if self.multi.watched.len() >= STEP_KEYS_MAX {
                return Err(Failure::error(format_args!("a connection may watch {STEP_KEYS_MAX} keys at most")));
            }
            self.reserve(key.len(), key.len())?;
            let seen = attempt.watch(&key)?;
            attempt.roll_back();
            self.multi.watched.insert(key, seen);
        }
        Ok(())
    }

    fn reserve(&mut self, bytes: usize, memory_bytes: usize) -> Answer<()> {
        let (bytes, bytes_max) = (ENTRY_BYTES + bytes, self.node().limits().request_bytes_max);
        if self.multi.bytes + bytes > bytes_max {
            return Err(Failure::error(format_args!("the transaction exceeds max-request-bytes ({bytes_max})")));
        }
        let no_memory = |_| Failure::Command(Reply::error("OOM the node has no memory left for open transactions"));
        self.multi.memory.push(self.budget.keep(ENTRY_BYTES + memory_bytes).map_err(no_memory)?);
        self.multi.bytes += bytes;
        Ok(())
    }
}
