//! A progress indicator for imports and exports.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use crate::output;

/// Minimum interval between updates of the progress line.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Counts processed key-value pairs, and shows a progress line if standard error is a terminal.
pub(crate) struct Progress {
    /// Verb for the final summary, e.g. "imported" in "imported 5 pairs".
    done: &'static str,
    started: Instant,
    shown: Instant,
    is_watched: bool,
    count: u64,
    offset: u64,
    size: Option<u64>,
}

impl Progress {
    pub(crate) fn new(size: Option<u64>, done: &'static str) -> Self {
        let now = Instant::now();
        Self { done, started: now, shown: now, is_watched: io::stderr().is_terminal(), count: 0, offset: 0, size }
    }

    pub(crate) fn add(&mut self, offset: u64) {
        self.count += 1;
        self.offset = self.offset.max(offset);
        if self.is_watched && self.shown.elapsed() >= PROGRESS_INTERVAL {
            self.shown = Instant::now();
            let percent =
                self.size.map(|size| format!("{:3} %  ", self.offset * 100 / size.max(1))).unwrap_or_default();
            self.write(&format!("\r{percent}{} pairs  {:.0} a second\x1b[K", self.count, self.rate()));
        }
    }

    pub(crate) fn finish(&self) -> u64 {
        if self.is_watched {
            self.write("\r\x1b[K");
        }
        let seconds = self.started.elapsed().as_secs_f64();
        output::note(format_args!(
            "{} {} in {seconds:.1} s ({:.0} a second)",
            self.done,
            output::counted(self.count, "pair"),
            self.rate()
        ));
        self.count
    }

    fn rate(&self) -> f64 {
        self.count as f64 / self.started.elapsed().as_secs_f64().max(0.001)
    }

    fn write(&self, text: &str) {
        // Ignore write errors, because a broken progress display should not fail the command.
        drop(io::stderr().lock().write_all(text.as_bytes()));
    }
}
