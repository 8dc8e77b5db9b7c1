//! Terminal size and job control. Only the foreground process group may read from the terminal, so an interactive child
//! must be moved to the foreground.

use std::fs::File;
use std::io;

use nix::sys::signal::{SigSet, Signal};
use rustix::process::{Pid, getpgrp};
use rustix::termios::{tcgetpgrp, tcgetwinsize, tcsetpgrp};

/// Returns the terminal width in columns, or `None` if standard output is not a terminal.
pub(crate) fn width() -> Option<usize> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Tracks whether the controlling terminal has been handed over to a child process group.
#[derive(Debug, Default)]
pub(crate) struct Terminal {
    lent: Option<File>,
}

impl Terminal {
    /// Makes `group` the terminal's foreground process group. Returns `false` if this process does not control the
    /// terminal.
    pub(crate) fn give_to(&mut self, group: Pid) -> bool {
        let Ok(terminal) = File::options().read(true).write(true).open("/dev/tty") else { return false };
        let has_it = tcgetpgrp(&terminal).is_ok_and(|owner| owner == getpgrp());
        if has_it && tcsetpgrp(&terminal, group).is_ok() {
            self.lent = Some(terminal);
        }
        self.lent.is_some()
    }

    /// Moves this process back to the foreground. Returns `false` if the terminal had not been handed over to another
    /// process group.
    pub(crate) fn take_back(&mut self) -> bool {
        let Some(terminal) = self.lent.take() else { return false };
        // Block SIGTTOU, which would otherwise stop this process for calling `tcsetpgrp` from the background.
        let mut blocked = SigSet::empty();
        blocked.add(Signal::SIGTTOU);
        if blocked.thread_block().is_ok() {
            // Ignore errors, because the terminal may have been closed.
            tcsetpgrp(&terminal, getpgrp()).unwrap_or_default();
            blocked.thread_unblock().unwrap_or_default();
        }
        true
    }
}
