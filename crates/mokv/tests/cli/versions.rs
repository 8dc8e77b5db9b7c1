//! Tests `mokv history`, `undo` and `edit`, and `mokv restore` without a backup.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli::from_etcd::post;
use crate::cli::values::http;
use crate::cli::{Ended, mokv, run, run_with_stdin, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

/// Starts a node with a small history that keeps three versions under `config/`.
fn start(data_dir: &Path, more: &[&str]) -> Server {
    let server = Server::start_with(data_dir, &[&["--bootstrap", "--history-size", "4MiB"], more].concat(), &[]);
    server.say(&["prefix", "set", "config/", "--keep-versions", "3"]);
    server
}

/// Writes enough to push all earlier changes out of the shared history.
fn flood(server: &Server) {
    let lines = format!("{{\"key\":\"noise\",\"value\":\"{}\"}}\n", "x".repeat(400_000)).repeat(20);
    assert_eq!(run_with_stdin(&["import", "-", "--endpoints", server.endpoint()], lines.as_bytes()).code, 0);
}

fn history(server: &Server, key: &str) -> Vec<Value> {
    let lines = server.say(&["history", key, "-o", "json"]);
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn kept_versions_outlast_other_writes_restarts_and_snapshots() {
    let dir = directory();
    let [data, restored, snapshot] =
        ["data", "restored", "snapshot"].map(|name| dir.path().join(name).display().to_string());
    let server = start(Path::new(&data), &[]);
    for value in ["1", "2", "3"] {
        server.say(&["set", "config/a", value]);
    }
    server.say(&["delete", "config/a"]);
    flood(&server);
    let before = history(&server, "config/a");
    assert!(before.iter().all(|version| version["time"].is_string()), "{before:?}");
    server.say(&["snapshot", "save", &snapshot]);
    server.stop();
    assert_eq!(run(&["snapshot", "restore", &snapshot, "--data-dir", &restored, "--name", "n"]).code, 0);
    for data_dir in [&restored, &data] {
        let server = Server::start_with(Path::new(data_dir), &["--history-size", "4MiB"], &[]);
        assert_eq!(history(&server, "config/a"), before);
        assert_eq!(
            server.say(&["history", "config/a"]),
            "2\tput\tconfig/a\t2\n3\tput\tconfig/a\t3\n4\tdelete\tconfig/a\n"
        );
        assert!(server.say(&["history", "config/a", "--diff"]).contains("-2\n+3\n"));
        assert_eq!(server.say(&["get", "config/a", "--revision", "2"]), "2");
        assert_eq!(server.ask(&["get", "config/a", "--revision", "1"]).code, 3);
        server.say(&["undo", "config/a"]);
        assert_eq!(server.say(&["get", "config/a"]), "3");
        server.stop();
    }
}

#[test]
fn shared_history_shows_the_value_that_its_oldest_change_replaced() {
    let dir = directory();
    let server = start(dir.path(), &[]);
    server.say(&["set", "plain", "good"]);
    flood(&server);
    assert_eq!(server.say(&["history", "plain"]), "1\tput\tplain\tgood\n");
    server.say(&["set", "plain", "oops"]);
    assert_eq!(server.say(&["history", "plain"]), "1\tput\tplain\tgood\n22\tput\tplain\toops\n");
    flood(&server);
    let gone = server.ask(&["undo", "plain"]);
    assert!(gone.code == 3 && gone.err.contains("--keep-versions"), "{}", gone.err);
    assert_eq!(server.say(&["get", "plain"]), "oops");
    server.stop();
}

#[test]
fn the_history_has_the_values_from_before_the_kept_versions() {
    let dir = directory();
    let server = start(dir.path(), &[]);
    server.say(&["set", "app/a", "first", "--ttl", "1h"]);
    server.say(&["delete", "app/a"]);
    server.say(&["set", "app/a", "second"]);
    server.say(&["prefix", "set", "app/", "--keep-versions", "2"]);
    for value in ["third", "fourth", "fifth"] {
        server.say(&["set", "app/a", value]);
    }
    let listed = |field: &str| Value::from_iter(history(&server, "app/a").iter().map(|version| version[field].clone()));
    assert_eq!(listed("value"), json!(["first", null, "second", "third", "fourth", "fifth"]));
    assert_eq!(history(&server, "app/a").iter().filter(|version| version["time"].is_string()).count(), 2);
    let console = http(&server, "GET /v1/history/app/a?values=1", b"").expect("a history");
    let console: Value = serde_json::from_slice(&console).expect("JSON");
    let values = console["changes"].as_array().expect("changes").iter().rev().map(|change| change["value"].clone());
    assert_eq!(Value::from_iter(values), listed("value"));
    assert!(server.say(&["undo", "app/a", "--to", "1", "--dry-run"]).contains("-fifth\n+first\n"));

    flood(&server);
    assert_eq!(listed("value"), json!(["fourth", "fifth"]));
    server.stop();
}

#[test]
fn a_long_history_is_listed_without_gaps() {
    const WRITES: usize = 6000;
    let dir = directory();
    let server = start(dir.path(), &[]);
    let lines: String = (1..=WRITES).map(|value| format!("{{\"key\":\"config/a\",\"value\":\"{value}\"}}\n")).collect();
    assert_eq!(run_with_stdin(&["import", "-", "--endpoints", server.endpoint()], lines.as_bytes()).code, 0);
    let expected: String = (1..=WRITES).map(|value| format!("{value}\tput\tconfig/a\t{value}\n")).collect();
    assert!(server.say(&["history", "config/a"]) == expected);
    server.stop();
}

#[test]
fn undo_goes_back_and_says_what_happens_to_a_ttl() {
    let dir = directory();
    let server = start(dir.path(), &[]);
    server.say(&["set", "config/a", "good", "--ttl", "1h"]);
    server.say(&["set", "config/a", "oops"]);
    assert_eq!(server.ask(&["undo", "config/a", "--if-revision", "1"]).code, 5);
    assert_eq!(server.ask(&["undo", "config/a", "--to", "99"]).code, 3);
    assert!(server.say(&["undo", "config/a", "--dry-run"]).contains("-oops\n+good\n"));
    assert!(server.say(&["undo", "config/a", "--if-revision", "2"]).contains("value of revision 1, with a TTL of "));
    assert!(server.say(&["undo", "config/a", "--to", "2"]).contains("no longer has a TTL"));
    assert_eq!((server.say(&["get", "config/a"]), server.say(&["ttl", "config/a"])), ("oops".into(), "none\n".into()));

    let lease = server.say(&["lease", "grant", "1m"]);
    server.say(&["set", "config/leased", "v", "--lease", lease.trim()]);
    server.say(&["lease", "revoke", lease.trim()]);
    let ended = server.ask(&["undo", "config/leased"]);
    assert!(ended.code == 5 && ended.err.contains("--no-ttl"), "{}", ended.err);
    server.say(&["undo", "config/leased", "--no-ttl"]);

    server.say(&["set", "config/token", "v", "--ttl", "50ms"]);
    wait_until("the token expires", || server.ask(&["get", "config/token"]).code == 3);
    assert_eq!(server.ask(&["undo", "config/token"]).code, 5);

    server.say(&["set", "new", "v"]);
    server.say(&["undo", "new"]);
    assert_eq!(server.ask(&["get", "new"]).code, 3);
    server.stop();
}

#[test]
fn restore_needs_no_backup_while_the_revision_is_in_memory() {
    let dir = directory();
    let server = start(dir.path(), &[]);
    for (key, value) in
        [("users/a", "1"), ("users/ab", "1"), ("config/a", "good"), ("config/a", "oops"), ("users/a", "2")]
    {
        server.say(&["set", key, value]);
    }
    server.say(&["delete", "users/ab"]);
    server.say(&["restore", "users/a", "--revision", "2", "--yes"]);
    assert_eq!(server.say(&["list", "users/"]), "users/a\t1\n");
    server.say(&["restore", "--prefix", "users/", "--revision", "2"]);
    assert_eq!(server.say(&["list", "users/"]), "users/a\t1\nusers/ab\t1\n");
    flood(&server);
    let gone = server.ask(&["restore", "--prefix", "users/", "--revision", "2"]);
    assert!(gone.code == 5 && gone.err.contains("--backup-to") && gone.err.contains("not in memory"), "{}", gone.err);
    server.say(&["restore", "config/a", "--revision", "3", "--yes"]);
    assert_eq!(server.say(&["get", "config/a"]), "good");
    let written = history(&server, "config/a")[1]["time"].as_str().expect("a time").to_owned();
    server.say(&["restore", "config/a", "--at", &written, "--yes"]);
    assert_eq!(server.say(&["get", "config/a"]), "oops");
    server.stop();
}

#[test]
fn versions_are_dropped_only_on_purpose() {
    let dir = directory();
    let server = start(dir.path(), &[]);
    server.say(&["set", "config/password", "leaked"]);
    server.say(&["set", "config/password", "new"]);
    assert_eq!(server.ask(&["prefix", "set", "config/", "--keep-versions", "1"]).code, 5);
    assert_eq!(server.ask(&["history", "config/password", "--purge"]).code, 5);
    server.say(&["history", "config/password", "--purge", "--yes"]);
    assert_eq!(server.say(&["history", "config/password"]), "2\tput\tconfig/password\tnew\n");
    assert_eq!(server.ask(&["get", "config/password", "--revision", "1"]).code, 3);
    assert_eq!(server.ask(&["prefix", "remove", "config/"]).code, 5);
    server.say(&["prefix", "remove", "config/", "--yes"]);
    assert!(history(&server, "config/password")[0]["time"].is_null());
    server.stop();
}

#[test]
fn audit_record_has_the_address_and_only_a_revision_that_the_write_created() {
    let dir = directory();
    let log = dir.path().join("audit");
    let server = start(&dir.path().join("data"), &["--audit-writes", "--audit-log", log.to_str().expect("UTF-8")]);
    server.say(&["set", "a", "1"]);
    server.ask(&["delete", "missing"]);
    post(server.endpoint(), "/v3/kv/put", r#"{"key":"Yg==","value":"Yg=="}"#);
    let writes = || {
        let lines = fs::read_to_string(&log).unwrap_or_default();
        let records = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        records.filter(|record| record["call"] == "write").collect::<Vec<_>>()
    };
    wait_until("three writes are recorded", || writes().len() == 3);
    assert_eq!(writes().iter().map(|write| write["revision"].as_u64()).collect::<Vec<_>>(), [Some(1), None, Some(2)]);
    assert!(writes().iter().all(|write| write["address"].as_str().is_some_and(|at| at.starts_with("127.0.0.1:"))));
    server.stop();
}

#[test]
fn edit_keeps_the_ttl_and_never_overwrites_a_newer_change() {
    let dir = directory();
    let server = start(&dir.path().join("data"), &[]);
    let edit = |script: &str| -> Ended {
        let mut command = mokv(&["edit", "config/app.json"]);
        command
            .env("MOKV_ENDPOINTS", server.endpoint())
            .env("MOKV", env!("CARGO_BIN_EXE_mokv"))
            .env("TMPDIR", dir.path());
        command.env("EDITOR", format!("edit() {{ {script}; }}; edit")).output().expect("mokv").into()
    };
    server.say(&["set", "config/app.json", "[1]", "--ttl", "1h"]);
    assert_eq!(edit(r#"case $1 in */app.json) echo '[2]' >"$1"; esac"#).code, 0);
    assert_eq!(server.say(&["get", "config/app.json"]), "[2]");
    assert_ne!(server.say(&["ttl", "config/app.json"]), "none\n");
    assert_eq!(edit(r#"echo 3 >"$1"; false"#).code, 1);
    assert!(edit(":").err.contains("unchanged"));

    let invalid = edit(r#"echo '[3' >"$1""#);
    assert!(invalid.code == 5 && invalid.err.contains("--yes; your text is in"), "{}", invalid.err);
    assert_eq!(server.say(&["get", "config/app.json"]), "[2]");

    let conflict = edit(r#"echo '"mine"' >"$1"; "$MOKV" set config/app.json theirs"#);
    assert!(conflict.code == 5 && conflict.out.contains("+theirs"), "{}", conflict.err);
    let kept = conflict.err.trim_end().rsplit_once("your text is in ").expect("a file").1;
    assert_eq!(
        (fs::read_to_string(kept).expect("the text"), server.say(&["get", "config/app.json"])),
        ("\"mine\"\n".into(), "theirs".into())
    );
    server.stop();
}
