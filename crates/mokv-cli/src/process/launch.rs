//! A launcher process that delays executing the user's command until the [watchdog](crate::process::guard) knows its process
//! group.
//!
//! Without this step, killing `mokv` right after it spawned the command would leave the command running unsupervised.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

use crate::exit::Failure;

/// Internal launcher that waits for SIGCONT and then executes a command
#[derive(Debug, Args)]
pub struct LaunchArgs {
    /// Process ID of the parent mokv process
    parent: i32,

    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl LaunchArgs {
    /// Replaces this process with the program.
    pub fn run(self) -> Result<(), Failure> {
        let has_parent = || getppid().map(Pid::as_raw_pid) == Some(self.parent);
        if has_parent() {
            // Stop this process to signal that it is ready. The parent resumes it once the watchdog is set up.
            kill_process(getpid(), Signal::STOP).unwrap_or_default();
        }
        let [program, args @ ..] = self.command.as_slice() else {
            return Err(Failure::usage("no command was specified"));
        };
        if !has_parent() {
            return Ok(());
        }
        let error = Command::new(program).args(args).exec();
        Err(Failure::error(format!("can't run {}: {error}", program.display())))
    }
}
