//! Tests for output that is formatted differently on a terminal than in a pipe.

use std::fs::File;
use std::io::Read;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::data::Shell;
use crate::mokv;

/// Opens a pseudo-terminal. Returns the master side and the device path for child processes.
pub(crate) fn terminal() -> (File, String) {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&master).and_then(|()| unlockpt(&master)).expect("a terminal");
    let name = ptsname(&master, Vec::new()).expect("a name").into_string().expect("UTF-8");
    (master.into(), name)
}

/// Runs a command on an 80-column pseudo-terminal and returns its output.
fn shown(shell: &Shell, args: &[&str]) -> String {
    let (mut terminal, name) = terminal();
    let screen = File::options().read(true).write(true).open(name).expect("the terminal");
    tcsetwinsize(&screen, Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).expect("a size");
    let mut command = mokv(&shell.with_endpoints(args));
    assert!(command.env("NO_COLOR", "1").stdout(screen).status().expect("mokv").success());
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
    assert_eq!(shown(&shell, &["history", "k"]).split('\t').next_back(), Some(escaped));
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
