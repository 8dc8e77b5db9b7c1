//! A watchdog process that terminates the user's command when `mokv` cannot. This happens if `mokv` is killed, or if it
//! is suspended while its lease expires.
//!
//! The watchdog runs as the hidden `mokv guard` subcommand. It prints one byte when it is ready, then reads lines from
//! standard input. Each line contains a process group ID and a deadline in milliseconds on the system's monotonic
//! clock. EOF means that the parent has exited.

use std::fmt::Arguments;
use std::io::{self, BufRead, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::Duration;

use clap::Args;
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::exit::Failure;
use crate::process::group::{FORWARDED, end_group};
use crate::process::program::own_program;
use crate::process::signals::Signals;

/// Handle to the watchdog process that terminates the user's command if `mokv` is killed or suspended.
pub struct Guard {
    process: Child,
    /// The watchdog's standard input. Closing this pipe makes the watchdog exit.
    pipe: Option<ChildStdin>,
}

impl Guard {
    /// Spawns the watchdog process and waits until it is ready.
    ///
    /// Call this before starting the user's command. Without the watchdog, killing `mokv` would leave the command
    /// running.
    pub(crate) async fn start() -> Result<Self, Failure> {
        let cannot =
            |error: io::Error| Failure::error(format!("can't start the watchdog process for the command: {error}"));
        let mut command = Command::new(own_program().map_err(cannot)?);
        // Give the watchdog its own process group, so that it survives signals sent to the parent's group.
        command.arg("guard").process_group(0).current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().map_err(cannot)?;
        let pipe = process.stdin.take();
        let stdout = process.stdout.take();
        let guard = Self { process, pipe };
        if let Some(pipe) = &guard.pipe {
            // Make the pipe non-blocking, so that a suspended watchdog cannot block this process.
            ioctl_fionbio(pipe, true).map_err(|error| cannot(error.into()))?;
        }
        if let Some(stdout) = stdout {
            let mut stdout = pipe::Receiver::from_owned_fd(stdout.into()).map_err(cannot)?;
            stdout.read_u8().await.map_err(cannot)?;
        }
        Ok(guard)
    }

    /// Instructs the watchdog to kill `group` after `time`. If `time` is `None`, the group may run until this process
    /// exits.
    pub(crate) fn allow(&mut self, group: Pid, time: Option<Duration>) {
        let until = time.map_or(u64::MAX, |time| millis(monotonic_clock().saturating_add(time)));
        self.say(format_args!("{group} {until}\n"));
    }

    /// Notifies the watchdog that the command has finished and no longer needs to be monitored.
    pub(crate) fn end(&mut self) {
        self.say(format_args!("0 0\n"));
    }

    fn say(&mut self, line: Arguments<'_>) {
        if let Some(pipe) = &mut self.pipe {
            // Ignore write errors, so that the user's command keeps running even if the watchdog has died.
            drop(pipe.write_all(line.to_string().as_bytes()));
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        drop(self.pipe.take());
        drop(self.process.wait());
    }
}

/// Internal watchdog that terminates a command if the parent mokv process dies
#[derive(Debug, Args)]
pub struct GuardArgs {}

impl GuardArgs {
    /// Runs the guard process.
    pub async fn run(self) -> Result<(), Failure> {
        // Ignore termination signals, so that the watchdog survives `pkill mokv` and can still terminate the user's
        // command.
        let _unheeded = Signals::of(&FORWARDED)?;
        let mut told = read_lines();
        if io::stdout().write_all(b"!").and_then(|()| io::stdout().flush()).is_err() {
            // The parent exited before it started the command, so there is nothing to monitor.
            return Ok(());
        }
        let mut watched = None;
        loop {
            let until = watched.and_then(|(_, until)| until);
            let is_over = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                line = told.recv() => match line {
                    Some(line) => watched = parse(&line, monotonic_clock())
                        .map(|(group, left)| (group, left.map(|left| Instant::now() + left))),
                    None => break,
                },
                () = is_over => {
                    if let Some((group, _)) = watched.take() {
                        kill_process_group(group, Signal::KILL).unwrap_or_default();
                    }
                }
            }
        }
        if let Some((group, until)) = watched {
            end_group(group, until).await;
        }
        Ok(())
    }
}

fn read_lines() -> mpsc::UnboundedReceiver<String> {
    let (lines, told) = mpsc::unbounded_channel();
    // Use a dedicated thread, because a blocking read from stdin cannot be cancelled.
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if lines.send(line).is_err() {
                return;
            }
        }
    });
    told
}

/// Reads the system-wide monotonic clock. Unlike an `Instant`, the result can be sent to another process.
fn monotonic_clock() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a `GROUP DEADLINE` line. Returns the process group and the time left until the deadline, if there is one.
fn parse(line: &str, clock: Duration) -> Option<(Pid, Option<Duration>)> {
    let (group, until) = line.split_once(' ')?;
    let group = Pid::from_raw(group.parse().ok()?)?;
    let until = Some(until.parse().ok()?).filter(|until| *until != u64::MAX);
    Some((group, until.map(|until| Duration::from_millis(until).saturating_sub(clock))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_read_does_not_extend_deadline() {
        let group = Pid::from_raw(7);
        let left = |clock| parse("7 1500", Duration::from_millis(clock)).unzip();
        assert_eq!(left(0), (group, Some(Some(Duration::from_millis(1500)))));
        assert_eq!(left(1000), (group, Some(Some(Duration::from_millis(500)))));
        assert_eq!(left(2000), (group, Some(Some(Duration::ZERO))));
    }

    #[test]
    fn parses_lines_without_deadline_or_group() {
        assert_eq!(parse(&format!("7 {}", u64::MAX), Duration::ZERO).unzip(), (Pid::from_raw(7), Some(None)));
        assert!(parse("0 0", Duration::ZERO).is_none() && parse("", Duration::ZERO).is_none());
    }
}
