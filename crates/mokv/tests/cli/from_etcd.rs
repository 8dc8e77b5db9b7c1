//! Tests for `mokv import --from-etcd` and `mokv export --to-etcd`. A second mökv cluster stands in for etcd.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use crate::cli::{Ended, mokv, wait_until};
use crate::support::shell::Shell;

/// Sends a POST request to the etcd JSON API and returns the raw HTTP response.
pub(crate) fn post(endpoint: &str, path: &str, body: &str) -> String {
    post_with(endpoint, path, "", body)
}

/// Like [`post`], with more `headers`. Each must end with CRLF.
pub(crate) fn post_with(endpoint: &str, path: &str, headers: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(endpoint).expect("a connection");
    stream.set_read_timeout(Some(std::time::Duration::from_secs(120))).expect("a timeout");
    let length = body.len();
    write!(
        stream,
        "POST {path} HTTP/1.1\r\nHost: {endpoint}\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
    .expect("a listener");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

fn put_bytes(shell: &Shell) {
    let endpoints = shell.with_endpoints(&[])[1];
    let endpoint = endpoints.split(',').next().expect("an address");
    let answer = post(endpoint, "/v3/kv/put", r#"{"key":"/wA=","value":"MQ=="}"#);
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

fn import_once(old: &Shell, new: &Shell, more: &[&str]) -> Ended {
    let mut command = mokv(&new.with_endpoints(&["import", "--from-etcd", &old.endpoints, "--once"]));
    command.args(more).env("XDG_STATE_HOME", new.dir.path()).output().expect("mokv").into()
}

#[test]
fn import_copies_all_keys_and_mirrors_changes() {
    let (old, new) = (Shell::start(), Shell::start());
    let old_endpoints = old.with_endpoints(&[])[1];
    for number in 0..3 {
        old.expect(&["set", &format!("k/{number}"), "v"], 0, "OK\n");
    }
    old.expect(&["set", "short", "v", "--ttl", "1h"], 0, "OK\n");
    put_bytes(&old);
    new.expect(&["set", "own", "v"], 0, "OK\n");

    let homeless = new.ask(&["import", "--from-etcd", old_endpoints, "--once"]);
    assert!(homeless.code == 2 && homeless.err.contains("XDG_STATE_HOME"), "{}", homeless.err);
    let once = import_once(&old, &new, &[]);
    assert_eq!(once.code, 0, "{}", once.err);
    assert!(once.err.contains("kept 1 key found in mökv but not in etcd"), "{}", once.err);
    let everything = "k/0\tv\nk/1\tv\nk/2\tv\nown\tv\nshort\tv\n\"\\xff\\x00\"\t1\n";
    new.expect(&["list"], 0, everything);

    let mut following = new.begin_noting(&["import", "--from-etcd", old_endpoints]);
    following.wait_for("following etcd's changes");
    old.expect(&["delete", "k/1"], 0, "deleted\n");
    old.expect(&["set", "k/2", "w"], 0, "OK\n");
    wait_until("the last change has followed", || new.ask(&["get", "k/2"]).out == "w");
    new.expect(&["list", "k/"], 0, "k/0\tv\nk/2\tw\n");
    following.signal(Signal::INT);
    assert_eq!(following.code(), 0);
}

#[test]
fn copy_works_both_ways_and_mirrors_deletions() {
    let (old, new) = (Shell::start(), Shell::start());
    let (old_endpoints, new_endpoints) = (old.with_endpoints(&[])[1], new.with_endpoints(&[])[1]);
    let mut held = old.begin(&["lock", "l", "--ttl", "4s", "-o", "json"]);
    held.line();
    old.expect(&["set", "k/1", "v"], 0, "OK\n");
    new.expect(&["set", "other", "v"], 0, "OK\n");
    let exported = old.ask(&["export", "--to-etcd", new_endpoints]);
    assert!(exported.code == 0 && exported.err.contains("exported 2 pairs"), "{}", exported.err);
    assert_eq!(new.ask(&["count"]).out, "3\n", "with the key of the lock");

    let mut following = new.begin_noting(&["import", "--from-etcd", old_endpoints]);
    following.wait_for("following etcd's changes");
    old.expect(&["delete", "k/1"], 0, "deleted\n");
    following.signal(Signal::INT);
    assert_eq!(following.code(), 0);
    new.expect(&["get", "k/1"], 3, "");
    new.expect(&["get", "other"], 0, "v");
    let mirrored = import_once(&old, &new, &["--delete-others"]);
    assert_eq!(mirrored.code, 0, "{}", mirrored.err);
    new.expect(&["get", "other"], 3, "");
    held.signal(Signal::TERM);
    assert_eq!(held.code(), 0);
}

#[test]
fn binary_keys_are_exported_and_imported() {
    let shell = Shell::start();
    put_bytes(&shell);
    let exported = shell.ask(&["export"]);
    assert_eq!(exported.out, "{\"key_base64\":\"/wA=\",\"value\":\"1\"}\n", "{}", exported.err);
    let import = |shell: &Shell, more: &[&str]| {
        let arguments = [&["import", "-"], more].concat();
        crate::cli::run_with_stdin(&shell.with_endpoints(&arguments), exported.out.as_bytes())
    };
    let other = Shell::start();
    assert!(import(&other, &["--dry-run"]).err.contains("1 added"));
    assert_eq!(other.ask(&["export"]).out, "");
    assert_eq!(import(&other, &[]).code, 0);
    assert_eq!(other.ask(&["export"]).out, exported.out);
    assert!(import(&other, &["--dry-run"]).err.contains("1 unchanged"));
}
