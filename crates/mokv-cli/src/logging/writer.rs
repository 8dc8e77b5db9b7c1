//! A non-blocking log writer backed by a dedicated thread.
//!
//! Logging never blocks or fails, even if the disk is full or the log consumer hangs or exits. If the queue is full or
//! a write fails, the line is dropped, counted and reported as a problem.

use std::fmt::Display;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use mokv_base::problems::{self, Problem};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum number of log lines queued for the writer thread.
const WAITING_MAX: usize = 4096;

/// Timeout for flushing queued log lines at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between warnings about dropped log lines.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Interval between attempts to enqueue a flush request while the queue is full.
const POLL: Duration = Duration::from_millis(5);

enum Message {
    Line(Vec<u8>),
    /// A flush request. The writer thread acknowledges it after writing all earlier lines.
    End(SyncSender<()>),
}

/// A handle that queues log lines for the writer thread without blocking.
#[derive(Clone)]
pub struct LogWriter {
    waiting: SyncSender<Message>,
    dropped: Arc<Dropped>,
}

/// The lines that a log has lost.
struct Dropped {
    kind: Problem,
    count: AtomicU64,
}

impl Dropped {
    fn add(&self, why: &dyn Display) {
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let what = if self.kind == Problem::AuditLog { "audit records" } else { "log lines" };
        problems::report(self.kind, format_args!("{what} are being dropped, {count} since the start: {why}"));
    }
}

impl LogWriter {
    /// Spawns the writer thread. If log lines are dropped, the thread calls `report` with their total count to build the
    /// line that marks the gap.
    pub(crate) fn start(
        out: impl Write + Send + 'static,
        kind: Problem,
        report: fn(u64) -> String,
    ) -> io::Result<Self> {
        let (waiting, messages) = sync_channel(WAITING_MAX);
        let dropped = Arc::new(Dropped { kind, count: AtomicU64::new(0) });
        let writer = Self { waiting, dropped: dropped.clone() };
        thread::Builder::new().name("log".into()).spawn(move || write_all(out, &messages, &dropped, report))?;
        Ok(writer)
    }

    /// Waits until all queued lines are written, or until the flush timeout expires.
    pub(crate) fn end(&self) {
        let until = Instant::now() + FLUSH_TIMEOUT;
        let (told, written) = sync_channel(1);
        let mut message = Message::End(told);
        while let Err(TrySendError::Full(returned)) = self.waiting.try_send(message) {
            if Instant::now() > until {
                return;
            }
            message = returned;
            thread::sleep(POLL);
        }
        written.recv_timeout(until.saturating_duration_since(Instant::now())).unwrap_or_default();
    }
}

fn write_all(mut out: impl Write, messages: &Receiver<Message>, dropped: &Dropped, report: fn(u64) -> String) {
    let (mut told, mut told_at): (u64, Option<Instant>) = (0, None);
    for message in messages {
        let line = match message {
            Message::Line(line) => line,
            Message::End(told) => {
                told.send(()).unwrap_or_default();
                continue;
            }
        };
        if let Err(error) = out.write_all(&line) {
            dropped.add(&error);
            continue;
        }
        let lines = dropped.count.load(Ordering::Relaxed);
        if lines > told && told_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            // Write the warning directly, because queueing it could cause another line to be dropped.
            out.write_all(report(lines).as_bytes()).unwrap_or_default();
            (told, told_at) = (lines, Some(Instant::now()));
        }
    }
}

/// Callers must pass exactly one complete line per write.
impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.waiting.try_send(Message::Line(line.to_vec())).is_err() {
            self.dropped.add(&"the disk or the reader of the log is too slow");
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn report(lines: u64) -> String {
        format!("{lines} dropped\n")
    }

    /// A mock disk that rejects writes while `is_full` is set.
    #[derive(Clone, Default)]
    struct Disk {
        is_full: Arc<Mutex<bool>>,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Disk {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            if *self.is_full.lock().expect("lock") {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.written.lock().expect("lock").write(line)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn failed_writes_are_dropped_and_counted() {
        let disk = Disk::default();
        let mut log = LogWriter::start(disk.clone(), Problem::AuditLog, report).expect("a thread");
        for (line, is_full) in [("a\n", false), ("b\n", true), ("c\n", true), ("d\n", false)] {
            *disk.is_full.lock().expect("lock") = is_full;
            log.write_all(line.as_bytes()).expect("never fails");
            log.end();
        }
        let written = String::from_utf8(disk.written.lock().expect("lock").clone()).expect("text");
        assert!(written.starts_with("a\nd\n") && written.contains("2 dropped"), "{written}");
        let reported = problems::Problems::default().list();
        assert!(reported.iter().any(|problem| problem.text.contains("dropped, 2 since the start")), "{reported:?}");
    }

    #[test]
    fn stalled_reader_does_not_block_logging() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut log = LogWriter::start(writer, Problem::ServerLog, report).expect("a thread");
        let line = [b'x'; 1000];
        for _ in 0..2 * WAITING_MAX {
            log.write_all(&line).expect("never fails");
        }
        assert!(log.dropped.count.load(Ordering::Relaxed) > 0);
        log.end();
        drop(reader);
    }
}
