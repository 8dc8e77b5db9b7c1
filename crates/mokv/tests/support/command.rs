//! Runs the `mokv` binary and captures its output.

use std::io::Write;
use std::process::{Output, Stdio};

use super::child::Command;

/// Builds a `mokv` command with an empty environment and captured output.
pub(crate) fn mokv(args: &[&str]) -> Command {
    mokv_under(&[], args)
}

/// Like [`mokv`], but runs the binary through the command `wrapper`, such as `nsenter`.
pub(crate) fn mokv_under(wrapper: &[&str], args: &[&str]) -> Command {
    let words = [wrapper, &[env!("CARGO_BIN_EXE_mokv")], args].concat();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).env_clear().stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The exit code and output of a finished command.
pub(crate) struct Ended {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        Self { code: output.status.code().expect("an exit code"), out: text(output.stdout), err: text(output.stderr) }
    }
}

pub(crate) fn run(args: &[&str]) -> Ended {
    mokv(args).output().expect("mokv").into()
}

pub(crate) fn run_with_stdin(args: &[&str], stdin: &[u8]) -> Ended {
    let mut child = mokv(args).stdin(Stdio::piped()).spawn().expect("mokv");
    // Ignore write errors, because a command that fails early does not read all of its input.
    drop(child.stdin.take().expect("stdin").write_all(stdin));
    child.wait_with_output().expect("mokv").into()
}
