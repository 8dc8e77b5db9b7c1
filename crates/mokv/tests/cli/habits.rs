//! Usability tests for command syntax borrowed from other stores, and for data that could be mistaken for options.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use crate::cli::{Ended, mokv, run};
use crate::support::server::Server;
use crate::support::shell::Shell;

#[test]
fn accepts_aliases_and_argument_order_of_other_stores() {
    let shell = Shell::start();
    shell.expect(&["put", "users/1", "ann"], 0, "OK\n");
    shell.expect(&["set", "users/10", "bob"], 0, "OK\n");
    shell.expect(&["get", "users/1", "users/10"], 0, "users/1\tann\nusers/10\tbob\n");
    shell.expect(&["get", "users/1", "none"], 3, "users/1\tann\n");
    for all in [["get", "--prefix", "users/"], ["get", "users/", "--prefix"]] {
        shell.expect(&all, 0, "users/1\tann\nusers/10\tbob\n");
    }
    shell.expect(&["exists", "users/1"], 0, "true\n");
    shell.expect(&["exists", "users/"], 3, "false\n");
    shell.expect(&["touch", "users/1", "1h"], 0, "OK\n");
    let endpoints = shell.with_endpoints(&[])[1].to_owned();
    assert_eq!(run(&["--timeout", "5s", "--endpoints", &endpoints, "get", "users/1"]).out, "ann");

    let seen = shell.ask(&["delete", "--prefix", "users/1", "--dry-run"]);
    assert_eq!((seen.code, seen.out.as_str()), (0, "users/1\nusers/10\n"), "{}", seen.err);
    let deleted = shell.ask(&["del", "--prefix", "users/1", "--raw-prefix"]);
    assert_eq!(deleted.out, "deleted 2 keys\n");
    let revision = deleted.err.split("--revision ").nth(1).and_then(|rest| rest.split('`').next()).expect("a revision");
    shell.expect(&["get", "users/1", "--revision", revision], 0, "ann");
    assert!(deleted.err.contains(&format!("`mokv list --prefix users/1 --revision {revision}`")), "{}", deleted.err);
    assert!(deleted.err.contains(&format!("`mokv restore --prefix=users/1 --revision={revision}`")), "{}", deleted.err);

    let history = shell.ask(&["history", "users/1"]);
    let kinds: Vec<_> = history.out.lines().map(|line| line.split('\t').nth(1).expect("a kind")).collect();
    assert_eq!((history.code, kinds), (0, vec!["put", "put", "delete"]), "{}", history.err);
    shell.expect(&["history", "never"], 3, "");
}

/// Runs a command whose words are separated by single spaces. `''` stands for an empty word.
fn typed(server: &Server, line: &str) -> Ended {
    server.ask(&line.split(' ').map(|word| word.trim_matches('\'')).collect::<Vec<_>>())
}

#[test]
fn an_empty_prefix_or_bound_needs_all() {
    let server = Server::start();
    for line in ["set a 1", "set m 1", "set z 1", "role add r"] {
        assert_eq!(typed(&server, line).code, 0);
    }
    let dir = tempfile::tempdir().expect("directory");
    let pull = format!("pull '' {} --delete", dir.path().display());
    let lines = [
        "restore --prefix '' --revision 3 --exact --yes",
        "role grant r read --prefix ''",
        "role revoke r read --start a --end ''",
        &pull,
        "delete --start z --end ''",
        "delete --start '' --end b",
        "delete --prefix '' --start n",
    ];
    for line in lines {
        let refused = typed(&server, line);
        assert!(refused.code == 2 && refused.err.contains("add --all"), "{line}: {}", refused.err);
        let allowed = typed(&server, &format!("{line} --all"));
        assert_eq!(allowed.code, 0, "{line}: {}", allowed.err);
    }
    assert_eq!(server.say(&["list"]), "m\t1\n", "--all does not widen the other options");
    assert!(server.ask(&["delete", "--all"]).err.contains("`mokv restore --all --revision="));
    server.say(&["restore", "--all", "--revision", "3"]);
    assert_eq!(server.say(&["count"]), "3\n");
    server.say(&["role", "grant", "r", "read", "--all"]);
    assert_eq!(server.say(&["role", "list", "-o", "plain"]), "r\tread\tall\n");
    server.stop();
}

#[test]
fn an_empty_user_does_not_fall_back_to_the_cluster_key() {
    let refused = Server::start().ask(&["get", "a", "--cluster-key-file", "cluster.key", "--user", ""]);
    assert!(refused.code == 2 && refused.err.contains("the user is empty"), "{}", refused.err);
}

#[test]
fn a_prefix_takes_its_neighbour_only_with_the_flag() {
    let server = Server::start();
    for line in ["set t/1 old", "set t/1/a old", "set t/1/b old", "set t/10/a old", "set t/10/a new", "role add r"] {
        assert_eq!(typed(&server, line).code, 0);
    }
    let preview = typed(&server, "delete --prefix t/1 --dry-run");
    assert!(preview.code == 0 && preview.err.contains("would be refused"), "{}", preview.err);
    let before = server.say(&["list"]);
    assert!(server.ask(&["txn", "--then", "delete --prefix t/1"]).err.contains("--raw-prefix"));
    let lines = [
        ("role grant r read --prefix t/1", 2),
        ("restore --prefix t/1 --revision 4 --exact --yes", 5),
        ("delete --prefix t/1", 5),
    ];
    for (line, code) in lines {
        let refused = typed(&server, line);
        let names_both = refused.err.contains("t/10/") && refused.err.contains("--raw-prefix");
        assert!(refused.code == code && names_both, "{line}: {}", refused.err);
    }
    assert_eq!((server.say(&["list"]), &*server.say(&["role", "list", "-o", "plain"])), (before, "r\tnothing\t-\n"));
    for (line, _) in lines {
        assert_eq!(typed(&server, &format!("{line} --raw-prefix")).code, 0, "{line}");
    }
    assert_eq!(typed(&server, "restore --prefix t/1 --revision 4").code, 0);
    assert_eq!(typed(&server, "delete --prefix t/1 --end t/10").out, "deleted 3 keys\n");
    assert_eq!(typed(&server, "delete --prefix t/10").out, "deleted 1 key\n");
    server.stop();
}

#[test]
fn special_keys_and_values_are_not_misinterpreted() {
    let shell = Shell::start();
    let asked = shell.ask(&["set", "note", "--help"]);
    assert_eq!((asked.code, asked.out.as_str()), (2, ""));
    assert!(asked.err.contains("nothing was written"), "{}", asked.err);
    for value in ["--help", "@x", "-", "--ttl", ""] {
        shell.expect(&["set", "--value", value, "--", "--key"], 0, "OK\n");
        shell.expect(&["get", "--", "--key"], 0, value);
    }
    shell.expect(&["delete", "--all"], 0, "deleted 1 key\n");

    for key in ["a\nb", "\"quoted", "plain"] {
        shell.expect(&["set", key, "1"], 0, "OK\n");
    }
    shell.expect(&["list", "--keys-only"], 0, "\"\\\"quoted\"\n\"a\\nb\"\nplain\n");
    shell.expect(&["list", "--keys-only", "-0"], 0, "\"quoted\0a\nb\0plain\0");
    shell.expect(&["txn", "--then", "get 'a\nb'"], 0, "SUCCESS\n\"a\\nb\"\t1\n");
}

/// The CLI must print complete results even if they exceed the size limit of a single response.
#[test]
fn large_results_are_not_truncated() {
    let shell = Shell::start();
    let value = "v".repeat(120_000);
    let keys: Vec<String> = (0..12).map(|n| format!("large/{n:02}")).collect();
    for key in &keys {
        shell.expect(&["set", key, &value], 0, "OK\n");
    }
    let gets: Vec<String> = keys.iter().map(|key| format!("get {key}")).collect();
    let args: Vec<&str> = ["txn"].into_iter().chain(gets.iter().flat_map(|get| ["--then", get])).collect();
    let answer = shell.ask(&args);
    assert_eq!((answer.code, answer.err.as_str()), (0, ""));
    assert!(answer.out.lines().skip(1).all(|line| line.ends_with(&value)), "{} bytes", answer.out.len());

    let lease = shell.ask(&["lease", "grant", "1h"]).out;
    let prefix = "k".repeat(4000);
    let lines: String = (0..400).map(|n| format!("set {prefix}/{n:03} 1 --lease {lease}")).collect();
    for part in lines.lines().collect::<Vec<_>>().chunks(100) {
        let args: Vec<&str> = ["txn"].into_iter().chain(part.iter().flat_map(|op| ["--then", op])).collect();
        assert_eq!(shell.ask(&args).code, 0);
    }
    let told = shell.ask(&["lease", "ttl", lease.trim(), "--keys"]);
    assert_eq!(told.out.lines().count(), 401, "{}", told.err);
}

#[test]
fn import_reads_common_formats() {
    let shell = Shell::start();
    let dir = tempfile::tempdir().expect("directory");
    let import = |name: &str, text: &[u8], more: &[&str]| {
        let file = dir.path().join(name);
        fs::write(&file, text).expect("file");
        shell.ask(&[&["import", file.to_str().expect("UTF-8")][..], more].concat())
    };
    let utf16: Vec<u8> = "\u{feff}key,value\r\na,1\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let ended = import("table.csv", &utf16, &[]);
    assert_eq!(ended.code, 0, "{}", ended.err);
    assert!(ended.err.contains("reading CSV") && ended.err.contains("imported 1 pair "), "{}", ended.err);
    let ended = import("etcd.json", br#"{"kvs":[{"key":"Yg==","value":"Mg=="}],"count":1}"#, &[]);
    assert_eq!(ended.code, 0, "{}", ended.err);
    let ended = import("mixed", b"C=3\nnonsense\nD=4\n", &["--keep-going"]);
    assert_eq!(ended.code, 1);
    assert!(ended.err.contains("line 2: expected KEY=VALUE"), "{}", ended.err);
    shell.expect(&["list"], 0, "C\t3\nD\t4\na\t1\nb\t2\n");

    let file = dir.path().join("etcd.json");
    let restored = run(&[
        "snapshot",
        "restore",
        file.to_str().expect("UTF-8"),
        "--data-dir",
        dir.path().join("data").to_str().expect("UTF-8"),
    ]);
    assert!(restored.code != 0 && restored.err.contains("use `mokv import` to load it"), "{}", restored.err);
}

#[test]
fn a_shell_runs_lines_as_commands() {
    let shell = Shell::start();
    let args = shell.with_endpoints(&["shell"]);
    let home = tempfile::tempdir().expect("directory");
    let mut child = mokv(&args).env("HOME", home.path()).stdin(Stdio::piped()).spawn().expect("mokv");
    let lines = b"set greeting 'hello there'\n\nget greeting\nget nothing\n";
    child.stdin.take().expect("stdin").write_all(lines).expect("lines");
    let ended: Ended = child.wait_with_output().expect("mokv").into();
    assert_eq!((ended.code, ended.out.as_str()), (3, "OK\nhello there"), "{}", ended.err);
}

#[test]
fn generates_manual_pages() {
    let page = run(&["man", "lock"]);
    assert!(page.code == 0 && page.out.contains(".TH") && page.out.contains("fencing token"), "{}", page.err);
    let dir = tempfile::tempdir().expect("directory");
    assert_eq!(run(&["man", "--dir", dir.path().to_str().expect("UTF-8")]).code, 0);
    assert!(dir.path().join("mokv.1").exists() && dir.path().join("mokv-lease-grant.1").exists());
}
