//! Tests for `mokv lock` and `mokv elect`, including how they supervise child processes.

use std::fs;
use std::io::{Read, Write};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli::terminal::terminal;
use crate::cli::{mokv, wait_until};
use crate::support::child::Command;
use crate::support::child::runs;
use crate::support::shell::{Running, Shell};

/// Waits for `mokv lock` to acquire the lock and returns the key that it prints.
fn key(held: &mut Running) -> String {
    let held: Value = serde_json::from_str(&held.line()).expect("JSON");
    held["key"].as_str().expect("a key").to_owned()
}

#[test]
fn lock_is_lost_when_its_key_is_deleted_or_overwritten() {
    let shell = Shell::start();
    shell.expect(&["set", "orders/17", "paid"], 0, "OK\n");
    shell.expect(&["lock", "orders", "--try", "--", "true"], 0, "");
    shell.expect(&["elect", "orders", "--leader"], 3, "");

    for write in [&["delete"][..], &["set"]] {
        let mut held = shell.begin(&["lock", "l", "--ttl", "10m", "-o", "json"]);
        let key = key(&mut held);
        let mut waiting = shell.begin(&["lock", "l", "--ttl", "10m", "-o", "json"]);
        wait_until("two stand in the queue", || shell.ask(&["count", "l/"]).out == "2\n");
        let value = if write == ["set"] { &["x"][..] } else { &[] };
        assert_eq!(shell.ask(&[write, &[key.as_str()], value].concat()).code, 0);
        assert_eq!(held.code(), 5, "the holder should lose the lock after {write:?}");
        assert_ne!(self::key(&mut waiting), key, "the next waiter should acquire the lock");
        waiting.signal(Signal::TERM);
        assert_eq!(waiting.code(), 0);
        shell.ask(&["delete", &key]);
    }
}

#[test]
fn cancelled_waiter_leaves_the_queue() {
    let shell = Shell::start();
    let mut held = shell.begin(&["lock", "l", "--ttl", "10m", "-o", "json"]);
    key(&mut held);
    let places = || shell.ask(&["count", "l/"]).out;
    shell.expect(&["lock", "l", "--ttl", "10m", "--wait", "300ms", "--", "true"], 5, "");
    assert_eq!(places(), "1\n", "after --wait");
    for command in [&["lock", "l"][..], &["elect", "l", "me"]] {
        for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
            let waiting = shell.begin(&[command, &["--ttl", "10m"]].concat());
            wait_until("it waits", || places() == "2\n");
            waiting.signal(signal);
            assert_eq!(waiting.code(), 1);
            assert_eq!(places(), "1\n", "{command:?} after {signal:?}");
        }
    }
    held.signal(Signal::TERM);
    assert_eq!(held.code(), 0);
}

#[test]
fn process_group_exits_before_next_holder_starts() {
    let shell = Shell::start();
    let begin = || {
        let mut held = shell.begin(&["lock", "l", "--ttl", "10s", "--", "sh", "-c", "sleep 600 & echo $$ $!; wait"]);
        let pids: Vec<String> = held.line().split(' ').map(str::to_owned).collect();
        assert!(pids.len() == 2 && pids.iter().all(|pid| runs(pid)), "{pids:?}");
        (held, pids)
    };
    let next = |pids: &[String], signal: Signal| {
        shell.expect(&["lock", "l", "--", "true"], 0, "");
        assert!(
            !pids.iter().any(|pid| runs(pid)),
            "after {signal:?}: {pids:?} are still running although the lock has a new holder"
        );
    };
    for signal in [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::TERM, Signal::KILL, Signal::STOP] {
        let (held, pids) = begin();
        held.signal(signal);
        next(&pids, signal);
    }
    // Losing the lock must also terminate the command and its children.
    let (held, pids) = begin();
    assert_eq!(shell.ask(&["delete", "--prefix", "l/"]).code, 0);
    assert_eq!(held.code(), 5);
    assert!(!pids.iter().any(|pid| runs(pid)), "{pids:?}");
}

#[test]
fn a_command_gets_the_terminal_when_it_asks_and_gives_it_back() {
    let shell = Shell::start();
    let (mut typed, name) = terminal();
    let open = || fs::File::options().read(true).write(true).open(&name).expect("the terminal");
    let script = format!(
        "{} lock l --endpoints {} -- sh -c 'read a; echo inner=$a'; read b; echo outer=$b",
        env!("CARGO_BIN_EXE_mokv"),
        shell.with_endpoints(&[])[1]
    );
    let mut session = Command::new("setsid");
    session.args(["--ctty", "--wait", "sh", "-c", &script]);
    let mut session = session.stdin(open()).stdout(open()).stderr(Stdio::inherit()).spawn().expect("setsid");
    typed.write_all(b"one\ntwo\n").expect("somebody reads");
    assert_eq!(session.wait().expect("a shell").code(), Some(0));
    let (mut shown, mut buffer) = (String::new(), [0; 1024]);
    while !shown.contains("outer=") {
        let length = typed.read(&mut buffer).expect("what was shown");
        shown.push_str(&String::from_utf8_lossy(&buffer[..length]));
    }
    assert!(shown.contains("inner=one") && shown.contains("outer=two"), "{shown}");
}

#[test]
fn export_includes_ttls_and_marks_leased_keys() {
    let shell = Shell::start();
    let mut held = shell.begin(&["lock", "l", "-o", "json"]);
    let key = key(&mut held);
    shell.expect(&["set", "session", "alice", "--ttl", "1h"], 0, "OK\n");
    shell.expect(&["set", "config", "blue"], 0, "OK\n");
    let exported = shell.ask(&["export"]);
    assert!(exported.err.contains("will skip 1 pair attached to a lease"), "{}", exported.err);
    let plain = shell.ask(&["export", "--plain"]);
    assert_eq!(plain.out, "{\"key\":\"config\",\"value\":\"blue\"}\n{\"key\":\"session\",\"value\":\"alice\"}\n");
    assert!(plain.err.contains("skipped 1 pair attached to a lease"), "{}", plain.err);
    assert!(plain.err.contains("1 pair will not expire"), "{}", plain.err);
    held.signal(Signal::TERM);
    assert_eq!(held.code(), 0);
    shell.expect(&["delete", "--prefix", "s"], 0, "deleted 1 key\n");

    let mut import = mokv(&shell.with_endpoints(&["import", "-"])).stdin(Stdio::piped()).spawn().expect("mokv");
    import.stdin.take().expect("stdin").write_all(exported.out.as_bytes()).expect("a reader");
    let ended = import.wait_with_output().expect("mokv");
    assert!(ended.status.success() && String::from_utf8_lossy(&ended.stderr).contains("skipped 1 pair "), "{ended:?}");
    let ttl = shell.json(&["ttl", "session"])["ttl_ms"].as_u64().expect("a ttl");
    assert!((3_000_000..=3_600_000).contains(&ttl), "{ttl}");
    shell.expect(&["ttl", "config"], 0, "none\n");
    shell.expect(&["get", &key], 3, "");
    shell.expect(&["lock", "l", "--try", "--", "true"], 0, "");
}
