//! Runs commands against a local cluster, as a user in a shell would.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use super::child::{Killed, Pipe};
use super::command::{Ended, mokv, run_with_stdin};
use super::dev::{Dev, cluster_ports, directory};

/// A test cluster with helpers for running CLI commands against it.
pub(crate) struct Shell {
    pub(crate) dev: Dev,
    pub(crate) endpoints: String,
    pub(crate) dir: tempfile::TempDir,
}

impl Shell {
    pub(crate) fn start() -> Self {
        let dir = directory();
        let dev = Dev::start(&dir.path().join("cluster"), cluster_ports());
        let endpoints = dev.endpoints();
        Self { dev, endpoints, dir }
    }

    pub(crate) fn ask(&self, args: &[&str]) -> Ended {
        self.ask_with_stdin(args, b"")
    }

    pub(crate) fn ask_with_stdin(&self, args: &[&str], stdin: &[u8]) -> Ended {
        run_with_stdin(&self.with_endpoints(args), stdin)
    }

    /// Runs a command and asserts its exit code and standard output.
    pub(crate) fn expect(&self, args: &[&str], code: i32, out: &str) {
        let ended = self.ask(args);
        assert_eq!((ended.code, ended.out.as_str()), (code, out), "{args:?}: {}", ended.err);
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let ended = self.ask(&[args, &["-o", "json"][..]].concat());
        serde_json::from_str(&ended.out)
            .unwrap_or_else(|error| panic!("{args:?}: {error}: {} {}", ended.out, ended.err))
    }

    pub(crate) fn begin(&self, args: &[&str]) -> Running {
        let mut child = self.spawn(args, Stdio::piped(), Stdio::inherit());
        let lines = child.stdout.take().expect("stdout");
        Running { child, lines: BufReader::new(lines) }
    }

    /// Starts a command in the background and captures its standard error.
    pub(crate) fn begin_noting(&self, args: &[&str]) -> Running {
        let mut child = self.spawn(args, Stdio::null(), Stdio::piped());
        let lines = child.stderr.take().expect("stderr");
        Running { child, lines: BufReader::new(lines) }
    }

    pub(crate) fn spawn(&self, args: &[&str], stdout: Stdio, stderr: Stdio) -> Killed {
        let mut command = mokv(&self.with_endpoints(args));
        Killed::spawn(command.env("XDG_STATE_HOME", self.dir.path()).stdout(stdout).stderr(stderr))
    }

    /// Adds `--endpoints` to `args`, placing it before any `--` separator.
    pub(crate) fn with_endpoints<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        let split = args.iter().position(|arg| *arg == "--").unwrap_or(args.len());
        [&args[..split], &["--endpoints", &self.endpoints], &args[split..]].concat()
    }
}

/// A command running in the background. The process is killed on drop.
pub(crate) struct Running {
    pub(crate) child: Killed,
    pub(crate) lines: BufReader<Pipe>,
}

impl Running {
    /// Starts `mokv` with only these variables. Its lines are those of standard output and standard error.
    pub(crate) fn start(args: &[&str], variables: &[(&str, &str)]) -> Self {
        let (lines, output) = std::io::pipe().expect("a pipe");
        let mut command = mokv(args);
        command.envs(variables.iter().copied()).stdout(output.try_clone().expect("a pipe")).stderr(output);
        Self { child: Killed::spawn(&mut command), lines: BufReader::new(Pipe::new(lines, &format!("{command:?}"))) }
    }

    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).expect("a line");
        line.trim_end_matches('\n').to_owned()
    }

    /// Reads the command's output until a line contains `text`. Panics if the output ends first, or on a timeout.
    pub(crate) fn wait_for(&mut self, text: &str) {
        let has_come = self.lines.by_ref().lines().any(|line| line.expect("text").contains(text));
        assert!(has_come, "the command exited without printing {text:?}");
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    pub(crate) fn code(mut self) -> i32 {
        self.child.wait().expect("mokv").code().expect("an exit code")
    }
}
