//! Terminal size, key presses and job control. Only the foreground process group may read from the terminal, so an interactive child
//! must be moved to the foreground.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;

use nix::sys::signal::{SigSet, Signal};
use rustix::process::{Pid, getpgrp};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr, tcsetpgrp,
};
use tokio::task::spawn_blocking;

/// Returns the terminal width in columns, or `None` if standard output is not a terminal.
pub fn width() -> Option<usize> {
    width_of(io::stdout())
}

/// Returns the width of `stream` in columns, or `None` if it is not a terminal.
pub(crate) fn width_of(stream: impl AsFd) -> Option<usize> {
    let size = tcgetwinsize(stream).ok()?;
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

/// Reads single key presses from the terminal on standard input, without echo. Dropping it restores the terminal.
#[derive(Debug)]
pub struct Keyboard(Termios);

impl Keyboard {
    /// Returns `None` if standard input is not a terminal, or if this process runs in the background.
    pub fn open() -> Option<Self> {
        tcgetpgrp(io::stdin()).ok().filter(|owner| *owner == getpgrp())?;
        let before = tcgetattr(io::stdin()).ok()?;
        let mut modes = before.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok()?;
        Some(Self(before))
    }

    /// Waits until one of `keys` is pressed or the terminal is closed.
    pub async fn pressed(&self, keys: &'static [u8]) {
        let wait = move || io::stdin().lock().bytes().map_while(Result::ok).any(|key| keys.contains(&key));
        drop(spawn_blocking(wait).await);
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // Ignore errors, because the terminal may have been closed.
        tcsetattr(io::stdin(), OptionalActions::Now, &self.0).unwrap_or_default();
    }
}
