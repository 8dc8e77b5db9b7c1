//! The progress line of imports, exports and benchmarks.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use crate::output;

/// Interval between updates of the progress line.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Replaces the last line on the terminal.
pub(crate) fn show_line(text: &str) {
    // Ignore write errors, because a broken progress display should not fail the command.
    drop(write!(io::stderr().lock(), "\r{text}\x1b[K"));
}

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
            show_line(&format!("{percent}{} pairs  {:.0} a second", self.count, self.rate()));
        }
    }

    pub(crate) fn finish(&self) -> u64 {
        if self.is_watched {
            show_line("");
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
}
