//! Starts child processes, and inspects processes with `ps`, which works on both Linux and macOS.

pub(crate) use mokv_test_features::process::{Command, Killed, Pipe};
use rustix::process::Pid;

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
