//! Injects system call failures into a running process using `strace`.

use std::fs;
use std::process::Stdio;

use rustix::process::{Signal, kill_process};

use crate::faults::node::Node;
use crate::support::child::{Command, Killed};
use crate::support::wait::eventually;

/// An attached `strace` process that injects faults until it is dropped.
pub(crate) struct Strace {
    child: Killed,
}

impl Strace {
    /// Attaches to `node` and injects `fault`, given in `strace -e inject=` syntax. `when=N` counts calls per thread,
    /// starting from the time of attachment.
    pub(crate) async fn inject(node: &Node, fault: &str) -> Self {
        let (call, _) = fault.split_once(':').expect("call:fault");
        let pid = node.pid();
        let child = Command::new("strace")
            .args(["-f", "-qq", "-o", "/dev/null", "-e", &format!("trace={call}"), "-e", &format!("inject={fault}")])
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("strace");
        let mut strace = Self { child };
        eventually("strace has all threads", async || {
            // Stop waiting if strace has exited, because the injected fault may have already killed the node.
            if strace.child.try_wait().expect("wait").is_some() { Ok(()) } else { all_traced(pid) }
        })
        .await;
        strace
    }
}

fn all_traced(pid: u32) -> Result<(), String> {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return Ok(()) };
    for task in tasks.flatten() {
        let status = fs::read_to_string(task.path().join("status")).unwrap_or_default();
        if status.contains("TracerPid:\t0\n") {
            return Err(format!("{} is not traced", task.path().display()));
        }
    }
    Ok(())
}

impl Drop for Strace {
    /// Stops strace with SIGTERM, so that it detaches and the node keeps running.
    fn drop(&mut self) {
        // Ignore errors, because strace has already exited if the traced process died.
        let _ = kill_process(self.child.pid(), Signal::TERM);
        drop(self.child.wait());
    }
}
