//! Owns child processes, and inspects processes with `ps`, which works on both Linux and macOS.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed on drop.
pub(crate) struct Killed(Child);

impl Killed {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self), signal).expect("a signal");
    }
}

impl Deref for Killed {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Killed {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        // Ignore errors, because the process may have already exited.
        drop(self.kill());
        drop(self.wait());
    }
}

fn ps(args: &[&str]) -> String {
    let output = Command::new("ps").args(args).output().expect("ps");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Returns whether a process is running. Zombie processes do not count.
pub(crate) fn runs(pid: &str) -> bool {
    let state = ps(&["-o", "stat=", "-p", pid]);
    !state.trim().is_empty() && !state.trim().starts_with('Z')
}

/// Finds the child process of `parent` whose command line contains `argument`.
pub(crate) fn child_of(parent: u32, argument: &str) -> Pid {
    let parent = parent.to_string();
    let child = ps(&["-A", "-ww", "-o", "ppid=,pid=,args="]).lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let (ppid, pid) = (words.next()?, words.next()?);
        (ppid == parent && words.any(|word| word == argument)).then(|| pid.parse().ok())?
    });
    child.and_then(Pid::from_raw).expect("the process")
}
