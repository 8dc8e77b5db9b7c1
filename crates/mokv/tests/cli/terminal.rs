//! Tests for output that is formatted differently on a terminal than in a pipe.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::process::Stdio;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::cli::{mokv, wait_until};
use crate::support::child::{Command, Killed, Pipe};
use crate::support::shell::Shell;

/// A key that no test writes. With it, a command fails and its error is shown, too.
const MISSING: &str = "missing\x1b[2J";

/// Opens a pseudo-terminal. Returns the master side and the device path for child processes.
pub(crate) fn terminal() -> (Pipe, String) {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&master).and_then(|()| unlockpt(&master)).expect("a terminal");
    let name = ptsname(&master, Vec::new()).expect("a name").into_string().expect("UTF-8");
    (Pipe::new(master, &format!("the command on {name}")), name)
}

/// Runs a command on an 80-column pseudo-terminal and returns its output.
fn shown(shell: &Shell, args: &[&str]) -> String {
    let (mut terminal, name) = terminal();
    let screen = File::options().read(true).write(true).open(name).expect("the terminal");
    tcsetwinsize(&screen, Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).expect("a size");
    let mut command = mokv(&shell.with_endpoints(args));
    command.env("NO_COLOR", "1").stdout(screen.try_clone().expect("the terminal"));
    if args.contains(&MISSING) {
        command.stderr(screen);
    } else {
        drop(screen);
    }
    assert_eq!(command.status().expect("mokv").success(), !args.contains(&MISSING), "{args:?}");
    // Close the command's side of the pseudo-terminal, so that the read loop terminates.
    drop(command);
    let (mut text, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(length @ 1..) = terminal.read(&mut buffer) {
        text.extend(&buffer[..length]);
    }
    String::from_utf8(text).expect("UTF-8").replace("\r\n", "\n")
}

#[test]
fn control_characters_are_escaped_on_terminal() {
    let shell = Shell::start();
    let value = "\x1b[2Jone\ntwo\x07";
    shell.expect(&["set", "k", value], 0, "OK\n");
    let escaped = "\\u{1b}[2Jone\ntwo\\u{7}\n";
    assert_eq!(shown(&shell, &["get", "k"]), escaped);
    assert_eq!(shown(&shell, &["list"]), format!("k\t{escaped}"));
    assert!(shown(&shell, &["history", "k"]).contains("  \\u{1b}[2Jone\\ntwo\\u{7}\n"));
    assert_eq!(shown(&shell, &["txn", "--then", "get k"]), format!("SUCCESS\nk\t{escaped}"));
    assert_eq!(shown(&shell, &["set", "k", value, "--previous"]), format!("OK\n{escaped}"));
    shell.expect(&["get", "k"], 0, value);
    shell.expect(&["list"], 0, &format!("k\t{value}\n"));
    assert_eq!(shown(&shell, &["delete", "k", "--previous"]), format!("deleted\n{escaped}"));
}

#[test]
fn tables_fit_into_80_columns() {
    let shell = Shell::start();
    shell.expect(&["set", "k", &"words ".repeat(40)], 0, "OK\n");
    for args in [&["status"][..], &["member", "list"], &["list", "-o", "table"], &["get", "k", "-o", "table"]] {
        let table = shown(&shell, args);
        assert!(table.lines().count() > 1 && table.lines().all(|line| line.chars().count() <= 80), "{table}");
    }
}

#[test]
fn terminal_gets_words_and_units_while_pipe_keeps_its_format() {
    let shell = Shell::start();
    shell.expect(&["set", "k", "v", "--ttl", "150m"], 0, "OK\n");
    assert!(shown(&shell, &["ttl", "k"]).starts_with("2h "));
    assert!(shell.ask(&["ttl", "k"]).out.ends_with("ms\n"));
    assert!(shown(&shell, &["usage"]).contains("(no prefix)"));
    assert!(shell.ask(&["usage", "-o", "plain"]).out.starts_with("\t1\t"));
    assert!(shown(&shell, &["top", "--once"]).contains("the cluster can"));
    assert!(shell.ask(&["top"]).out.contains("may fail"));
}

#[test]
fn stored_text_is_escaped_in_every_format() {
    let shell = Shell::start();
    let text = "\x1b[2J\u{9b}\u{202e}\x7f";
    shell.expect(&["set", &format!("{text}/k"), text], 0, "OK\n");
    let commands = [
        "list",
        "list -0",
        "list -o json",
        "list -o table",
        "export",
        "export /dev/stdout",
        "usage",
        "usage -o json",
        "delete --all --dry-run",
    ];
    for args in commands.map(|line| line.split(' ').collect()).into_iter().chain([vec!["get", MISSING]]) {
        let screen = shown(&shell, &args);
        assert!(
            screen.contains("[2J") && !screen.contains(['\x1b', '\u{9b}', '\u{202e}', '\x7f']),
            "{args:?}: {screen:?}"
        );
    }
}

/// Starts a command in a new session on a pseudo-terminal, and waits until it has printed `text`.
#[cfg(target_os = "linux")]
fn interactive(shell: &Shell, args: &[&str], text: &str) -> (Killed, Pipe) {
    let (mut terminal, name) = terminal();
    let screen = || File::options().read(true).write(true).open(&name).expect("the terminal");
    let mut command = Command::new("setsid");
    command
        .args(["--ctty", env!("CARGO_BIN_EXE_mokv")])
        .args(shell.with_endpoints(args))
        .env_clear()
        .env("TERM", "xterm");
    let child = Killed::spawn(command.stdin(screen()).stdout(screen()).stderr(screen()));
    let (mut seen, mut buffer) = (String::new(), [0; 4096]);
    while !seen.contains(text) {
        let length = terminal.read(&mut buffer).expect("more output");
        seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
    (child, terminal)
}

#[test]
#[cfg(target_os = "linux")]
fn shell_runs_every_pasted_line_and_top_quits_on_q() {
    let shell = Shell::start();
    let (_running, mut keyboard) = interactive(&shell, &["shell"], "mokv> ");
    keyboard.write_all(b"set p/1 a\rset p/2 b\r\x1b[200~set p/3 c\rset p/4 d\r\x1b[201~\r").expect("a paste");
    wait_until("all lines have run", || shell.ask(&["count", "p/"]).out == "4\n");

    let (mut top, mut keyboard) = interactive(&shell, &["top", "--interval", "1h"], "NODE");
    keyboard.write_all(b"q").expect("a key");
    wait_until("top has quit", || top.try_wait().expect("top").is_some_and(|status| status.success()));
}

#[test]
#[cfg(target_os = "linux")]
fn shell_survives_an_upgrade_of_its_binary() {
    let shell = Shell::start();
    let program = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("directory");
    let file = program.path().join("mokv");
    fs::hard_link(env!("CARGO_BIN_EXE_mokv"), &file).expect("a link");
    let mut command = Command::new(&file);
    command.args(shell.with_endpoints(&["shell"])).env_clear().stdin(Stdio::piped()).stdout(Stdio::null());
    let mut running = Killed::spawn(&mut command);
    fs::remove_file(&file).expect("removed");
    running.stdin.take().expect("stdin").write_all(b"set k v\n").expect("a command");
    assert!(running.wait().expect("the shell").success());
    shell.expect(&["get", "k"], 0, "v");
}
