//! Tests that exports, imports and scripts do all that they are given, or fail.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::cli::{Ended, run_with_stdin};
use crate::support::dev::directory;
use crate::support::server::Server;

fn piped(server: &Server, args: &[&str], input: &str) -> Ended {
    run_with_stdin(&[args, &["--endpoints", server.endpoint()]].concat(), input.as_bytes())
}

#[test]
fn an_export_is_private_and_replaces_a_file_only_with_force() {
    let (server, dir) = (Server::start(), directory());
    let path = dir.path().join("all.jsonl");
    let (file, mode) =
        (path.to_str().expect("UTF-8"), || path.metadata().expect("a file").permissions().mode() & 0o777);
    server.say(&["set", "a", "1"]);
    server.say(&["export", file, "--mode", "666"]);
    assert_eq!(mode(), 0o666);
    let refused = server.ask(&["export", file, "--prefix", "typo/"]);
    assert!(refused.code == 1 && refused.err.contains("--force"), "{}", refused.err);
    assert_eq!(fs::read_to_string(file).expect("a file"), "{\"key\":\"a\",\"value\":\"1\"}\n");
    server.say(&["export", file, "--force"]);
    assert_eq!(mode(), 0o600);
    server.stop();
}

#[test]
fn an_import_counts_ttls_from_the_export_and_deletes_nothing() {
    let server = Server::start();
    server.say(&["set", "long", "old", "--ttl", "3h"]);
    server.say(&["set", "short", "old", "--ttl", "1h"]);
    let two_hours_older = |line: &str| {
        let mut pair: Value = serde_json::from_str(line).expect("JSON");
        pair["exported_at_ms"] = (pair["exported_at_ms"].as_u64().expect("a time") - 7_200_000).into();
        format!("{pair}\n")
    };
    let export: String = server.say(&["export"]).lines().map(two_hours_older).collect();
    server.say(&["set", "short", "new"]);
    let imported = piped(&server, &["import", "-"], &export);
    assert!(imported.code == 0 && imported.err.contains("skipped 1 pair that expired"), "{}", imported.err);
    assert_eq!(server.say(&["get", "short"]), "new");
    let long: Value = serde_json::from_str(&server.say(&["ttl", "long", "-o", "json"])).expect("JSON");
    assert!((3_000_000..=3_600_000).contains(&long["ttl_ms"].as_u64().expect("a TTL")), "{long}");
    server.stop();
}

#[test]
fn an_import_keeps_the_last_value_of_a_key_and_skips_only_the_rejected_line_of_a_group() {
    let line = |n: usize| match n {
        700 => format!("{{\"key\":\"{}\",\"value\":\"\"}}\n", "k".repeat(100_000)),
        _ => format!("{{\"key\":\"k{:03}\",\"value\":\"{n}\"}}\n", if n < 400 { n / 2 } else { n - 400 }),
    };
    let input: String = (0..1000).map(line).collect();
    let expected: String = (0..600).filter(|n| *n != 300).map(|n| format!("k{n:03}\t{}\n", n + 400)).collect();
    for txn_ops in ["128", "3"] {
        let dir = directory();
        let server = Server::start_with(&dir.path().join("data"), &["--bootstrap", "--max-txn-ops", txn_ops], &[]);
        let ended = piped(&server, &["import", "-", "--keep-going"], &input);
        assert!(ended.code == 1 && ended.err.contains("line 701"), "{}", ended.err);
        assert_eq!(server.say(&["list"]), expected);
        server.stop();
    }
}

#[test]
fn an_import_writes_many_pairs_in_one_transaction() {
    let server = Server::start();
    let input: String = (0..5000).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"\"}}\n")).collect();
    assert_eq!(piped(&server, &["import", "-"], &input).code, 0);
    let last: Value = serde_json::from_str(&server.say(&["get", "k4999", "-o", "json"])).expect("JSON");
    assert!(last["mod_revision"].as_u64().expect("a revision") < 2500, "{last}");
    assert_eq!(server.say(&["count"]), "5000\n");
    server.stop();
}

#[test]
fn an_export_that_is_cut_off_after_any_line_imports_nothing() {
    let (server, dir) = (Server::start(), directory());
    let path = dir.path().join("cut.jsonl");
    for key in ["a", "b", "c"] {
        server.say(&["set", key, "1"]);
    }
    let export = server.say(&["export"]);
    for lines in 0..=3 {
        fs::write(&path, export.split_inclusive('\n').take(lines).collect::<String>()).expect("a file");
        let ended = server.ask(&["import", path.to_str().expect("UTF-8"), "--prefix", "copy/"]);
        let expected = if lines == 3 { (0, "3\n") } else { (1, "0\n") };
        assert_eq!((ended.code, &*server.say(&["count", "copy/"])), expected, "{}", ended.err);
    }
    server.stop();
}

#[test]
fn a_script_stops_at_its_first_failure() {
    let server = Server::start();
    for (failing, code) in [("get missing", 3), ("set b 'open", 2), ("set b -", 2)] {
        let ended = piped(&server, &["shell"], &format!("\u{feff}# setup\nset a 1\n{failing}\ndelete a\n"));
        assert!(ended.code == code && ended.err.contains("stopped at line 3"), "{failing}: {}", ended.err);
        assert_eq!(server.say(&["list"]), "a\t1\n");
    }
    server.stop();
}
