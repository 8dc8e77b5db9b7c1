//! Signals and terminates the process group of the user's command.

use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, test_kill_process_group, waitpgid};
use tokio::time::{Instant, sleep_until};

/// Maximum grace period between SIGTERM and SIGKILL during a normal shutdown.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

/// Interval between checks for whether a process group has exited.
const POLL: Duration = Duration::from_millis(20);

/// Signals that are forwarded to the child process. Any that were ignored at startup (e.g. under `nohup`) remain
/// ignored.
pub(crate) const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Sends a signal to a process group. Errors are ignored, because the group may have already exited.
pub(crate) fn signal_group(group: Pid, signal: Signal) {
    kill_process_group(group, signal).unwrap_or_default();
}

/// Sends SIGTERM to every process in the group.
pub(crate) fn terminate(group: Pid) {
    signal_group(group, Signal::TERM);
    // Resume any stopped processes so that they can handle SIGTERM.
    signal_group(group, Signal::CONT);
}

/// Waits for the remaining processes in the group to exit. Any that are still running at `kill_at` are killed.
pub(crate) async fn kill_rest(group: Pid, kill_at: Instant) {
    while is_alive(group) && Instant::now() < kill_at {
        sleep_until(kill_at.min(Instant::now() + POLL)).await;
    }
    signal_group(group, Signal::KILL);
}

/// Terminates a process group with SIGTERM. Sends SIGKILL after the grace period or at `until`, whichever comes first.
pub(crate) async fn end_group(group: Pid, until: Option<Instant>) {
    let patient = Instant::now() + GRACE;
    terminate(group);
    kill_rest(group, until.map_or(patient, |until| until.min(patient))).await;
}

/// Returns whether any process in the group is still running. Reaps zombies first, because `mokv` inherits orphaned
/// processes when it runs as PID 1 in a container.
fn is_alive(group: Pid) -> bool {
    while matches!(waitpgid(group, WaitOptions::NOHANG), Ok(Some(_))) {}
    test_kill_process_group(group).is_ok()
}
