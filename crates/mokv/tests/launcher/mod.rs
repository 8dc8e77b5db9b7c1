//! Tests the launcher of processes, and that no test bypasses it.

use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{env, fs};

use nix::sys::signal::SigSet;
use rustix::process::Signal;

use crate::support::child::{Command, Killed};

#[test]
fn children_have_default_signals() {
    SigSet::all().thread_block().expect("a signal mask");
    let dir = tempfile::tempdir().expect("a directory for core dumps");
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM] {
        let mut child = Killed::spawn(Command::new("sleep").arg("30").current_dir(&dir));
        child.signal(signal);
        assert_eq!(child.wait().expect("sleep").signal(), Some(signal.as_raw()));
    }
}

#[test]
fn children_do_not_inherit_ignored_signals() {
    let mut tests = Command::new("sh");
    tests.args(["-c", r#"trap '' HUP INT QUIT TERM; exec "$@""#, "sh"]).arg(env::current_exe().expect("this program"));
    let output = tests.args(["--exact", "launcher::children_have_default_signals"]).output().expect("sh");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
}

/// Starts a script that outlasts its timeout.
fn hanging(script: &str) -> Killed {
    let mut command = Command::new("sh");
    command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    Killed::spawn(command.timeout(Duration::from_millis(200)))
}

#[test]
#[should_panic = r#"timed out waiting for "sh" "-c" "exec sleep 30" to exit"#]
fn a_wait_for_the_exit_times_out() {
    drop(hanging("exec sleep 30").wait());
}

#[test]
#[should_panic = "to end its output"]
fn a_wait_for_all_output_times_out() {
    drop(hanging("exec sleep 30").wait_with_output());
}

#[test]
#[should_panic = "to print"]
fn a_read_times_out() {
    drop(hanging("exec sleep 30").stdout.as_mut().expect("stdout").read(&mut [0]));
}

#[test]
#[should_panic = "to print"]
fn endless_output_does_not_prolong_the_timeout() {
    drop(io::copy(hanging("exec yes").stdout.as_mut().expect("stdout"), &mut io::sink()));
}

#[test]
#[should_panic = "to read its input"]
fn a_write_times_out() {
    drop(hanging("exec sleep 30").stdin.as_mut().expect("stdin").write_all(&vec![0; 4 << 20]));
}

/// Returns whether a source file names the `Command` of `std::process` or `tokio::process`.
fn bypasses_the_launcher(text: &str) -> bool {
    let paths = ["std", "tokio"].map(|library| format!("{library}::process::"));
    paths.iter().flat_map(|path| text.split(path.as_str()).skip(1)).any(|rest| {
        let names = rest.strip_prefix('{').map_or(rest.split([':', ';']).next(), |list| list.split('}').next());
        names.is_some_and(|names| names.split(',').any(|name| name.trim() == "Command"))
    })
}

#[test]
fn all_tests_use_the_launcher() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a folder");
    let (mut left, mut wrong) = (vec![crates.to_owned()], Vec::new());
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(&path).expect("a folder").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let (file, text) = (path.strip_prefix(crates).expect("below it"), fs::read_to_string(&path).expect("text"));
            let is_test = file.iter().any(|part| part == "tests" || part == "tests.rs" || part == "benches");
            let tests = if is_test { Some(&*text) } else { text.split("\nmod tests {").nth(1) };
            wrong.extend(tests.is_some_and(bypasses_the_launcher).then(|| file.to_owned()));
        }
    }
    assert!(wrong.is_empty(), "use mokv_test_features::process::Command, whose waits have a timeout: {wrong:?}");
}
