//! Checks that data written by older releases can still be read.
//!
//! `formats/` has the samples, and docs/storage.md says which build wrote each.
//!
//! Each sample has a `.jsonl` file, which was recorded from the server that wrote the sample. For `full-*` and
//! `level-11` it holds commands and their answers. For the others it holds an export.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use crate::cli::from_etcd::post;
use crate::cli::{free_ports, run, wait_until};
use crate::support::child::Command;
use crate::support::dev::directory;
use crate::support::server::Server;

fn formats() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/formats")
}

fn recorded(name: &str) -> String {
    fs::read_to_string(formats().join(name).with_extension("jsonl")).expect("the sample's record")
}

/// Copies a fixture into a temporary directory. Returns the copy's path and the pairs it should contain.
fn stored(name: &str) -> (TempDir, PathBuf, Vec<Value>) {
    let (dir, data_dir) = unpack(name);
    (dir, data_dir, pairs(&recorded(name)))
}

/// Copies a fixture into a temporary directory, and returns the copy's path.
fn unpack(name: &str) -> (TempDir, PathBuf) {
    let dir = directory();
    let data_dir = dir.path().join("data");
    let archive = formats().join(name).with_extension("tar.gz");
    if archive.exists() {
        fs::create_dir(&data_dir).expect("a directory");
        assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&data_dir).status().expect("tar").success());
    } else {
        copy(&formats().join(name), &data_dir);
    }
    (dir, data_dir)
}

/// Reduces a command's answer to the stored facts. Only the presence of a TTL is kept, because a TTL runs down.
fn facts(answer: &Value) -> Value {
    const FIELDS: &str = "key value revision create_revision mod_revision version lease_id ids name roles has_password \
                          permissions what keys prefix keep_versions versions kind time_ms";
    match answer {
        Value::Array(items) => items.iter().map(facts).collect(),
        Value::Object(fields) => {
            let kept = FIELDS.split(' ').filter_map(|name| Some((name, facts(fields.get(name)?))));
            kept.chain([("expires", fields.contains_key("ttl_ms").into())]).collect()
        }
        other => other.clone(),
    }
}

/// Asserts that `server` answers every recorded command as the server that wrote `sample` did.
fn assert_same_answers(server: &Server, sample: &str, source: &str) {
    let json = |line: &str| serde_json::from_str::<Value>(line).expect("a line of JSON");
    wait_until("the node is ready", || server.is_ready());
    for record in recorded(sample).lines().map(json) {
        let ask = record["ask"].as_str().expect("a command");
        let args: Vec<&str> = ask.split(' ').chain(["-o", "json"]).collect();
        let answer = server.say(&args).lines().map(json).collect();
        assert_eq!(facts(&answer), facts(&record["answer"]), "mokv {ask}, on {source} of {sample}");
    }
}

/// Restores the snapshot file of a sample, and its continuous backup if it has one.
fn assert_restores(fixture: &Path, sample: &str, sources: &[&str]) {
    for source in sources {
        let (from, to) = (fixture.join(source), fixture.join(format!("restored-{source}")));
        let paths = [from.to_str().expect("UTF-8"), "--data-dir", to.to_str().expect("UTF-8")];
        let made = run(&[&["snapshot", "restore", "--node-name", "n", "--bump-revision", "0"][..], &paths].concat());
        assert_eq!(made.code, 0, "{}", made.err);
        let server = Server::start_on(&to);
        assert_same_answers(&server, sample, source);
        server.stop();
    }
}

/// Opens the data directory of a `full-*` sample, and restores `sources`.
///
/// The samples use what their build had of TTLs, leases, users, roles, kept versions and purges. The names with `early`
/// are in the snapshot, and those with `late` are in the log.
fn assert_opens_whole(sample: &str, sources: &[&str]) {
    let (_dir, fixture) = unpack(sample);
    assert_restores(&fixture, sample, sources);
    for source in ["the directory", "the upgraded directory"] {
        let server = Server::start_on(&fixture.join("data"));
        assert_same_answers(&server, sample, source);
        server.stop();
    }
}

#[test]
fn format_1_opens_whole() {
    assert_opens_whole("full-1", &["saved.snap"]);
}

#[test]
fn format_2_opens_whole() {
    assert_opens_whole("full-2", &["saved.snap"]);
}

#[test]
fn format_3_opens_whole() {
    assert_opens_whole("full-3", &["saved.snap", "backups"]);
}

#[test]
fn format_4_opens_whole() {
    assert_opens_whole("full-4", &["saved.snap", "backups"]);
}

#[test]
fn format_5_opens_whole() {
    assert_opens_whole("full-5", &["saved.snap", "backups"]);
}

/// `17572ca` formed a cluster of `a`, `b` and `c`, and wrote the names with `early`. Then `a` and `b` ran `fd0b142`
/// while `c` stayed down, so the cluster stayed at feature level 11. They wrote `middle`, a snapshot, and `late`.
///
/// Later rules would replay the log differently: `late/overdue` was overwritten after its TTL had ended but before it
/// was deleted, and writing the same value to `late/kept/repeated` evicted its older versions.
#[test]
fn format_5_at_feature_level_11_opens_whole_while_a_member_is_down() {
    let (_dir, fixture) = unpack("level-11");
    assert_restores(&fixture, "level-11", &["saved.snap", "backups"]);
    let (port, backups) = (free_ports(6), fixture.join("backups"));
    let join = format!("127.0.0.1:{port},127.0.0.1:{}", port + 3);
    let flags = ["--retry-join", &join, "--backup-to", backups.to_str().expect("UTF-8")];
    for source in ["the directories", "the upgraded directories"] {
        let servers = [("a", port), ("b", port + 3)]
            .map(|(name, port)| Server::start_named(Some(name), port, &fixture.join(name), &flags, &[]));
        for server in &servers {
            assert_same_answers(server, "level-11", source);
        }
        servers[0].say(&["backup", "verify"]);
        servers.into_iter().for_each(Server::stop);
    }
}

/// Opens a format 1 data directory written by release `ccf250a`. The fixture has text, binary, empty and numeric
/// values, a TTL, a lease, and a snapshot followed by deletions in the log.
#[test]
fn opens_format_1() {
    let (_dir, data_dir, expected) = stored("1");

    // Start the node twice, so that the second run also reads data written by the current version.
    for _ in 0..2 {
        let server = Server::start_on(&data_dir);
        let exported = server.ask(&["export", "-"]).out;
        assert_eq!(pairs(&exported), expected);
        assert!(
            exported.contains(r#""value":"y","lease_id":1}"#) && exported.contains(r#""value":"x","ttl_ms":"#),
            "{exported}"
        );
        assert_eq!(server.ask(&["lease", "list"]).out, "1\n");
        assert_ne!(server.ask(&["ttl", "session"]).out, "", "the key is to end");
        assert_eq!(server.ask(&["set", "new", "value"]).code, 0);
        assert_eq!(server.ask(&["delete", "new"]).code, 0);
        server.stop();
    }
}

/// Continuous backups must remain restorable for years. The fixture contains a snapshot followed by log entries.
#[test]
fn a_continuous_backup_of_format_1_is_restored() {
    let (dir, backup, expected) = stored("backup-1");
    let restored = dir.path().join("restored");
    let (from, to) = (backup.to_str().expect("UTF-8"), restored.to_str().expect("UTF-8"));
    let made = run(&["snapshot", "restore", from, "--data-dir", to, "--name", "a", "--bump-revision", "0"]);
    assert_eq!(made.code, 0, "{}", made.err);
    let server = Server::start_on(&restored);
    assert_eq!(pairs(&server.ask(&["export", "-"]).out), expected);
    server.stop();
}

/// The fixture was written by `15c221b`. It has two clusters, and the second was restored from the first.
#[test]
fn a_continuous_backup_of_format_3_is_restored() {
    let (dir, backup, expected) = stored("backup-3");
    let from = backup.to_str().expect("UTF-8");
    let server =
        Server::start_at(free_ports(3), &dir.path().join("new"), &["--bootstrap", "--restore-from", from], &[]);
    wait_until("the restore is complete", || server.is_ready());
    assert_eq!(pairs(&server.ask(&["export", "-"]).out), expected);
    assert!(server.ask(&["user", "list"]).out.contains("ann"));
    server.stop();
    let earlier = dir.path().join("earlier");
    let made = run(&[
        "snapshot",
        "restore",
        from,
        "--revision",
        "1",
        "--data-dir",
        earlier.to_str().expect("UTF-8"),
        "-o",
        "json",
    ]);
    assert_eq!(crate::cli::undo::json(&made)["keys"], 1, "a revision of the first cluster");
}

/// Opens a data directory that uses the features of level 5: permissions, binary keys, etcd transactions and
/// compactions. Each feature appears in both the snapshot and the log.
#[test]
fn opens_format_1_with_feature_level_5() {
    let (_dir, data_dir, expected) = stored("1-level-5");
    for _ in 0..2 {
        let server = Server::start_on(&data_dir);
        assert_eq!(pairs(&server.ask(&["export", "-"]).out), expected);
        assert_eq!(server.ask(&["lease", "list"]).out.lines().count(), 4);
        assert!(server.ask(&["user", "list"]).out.contains("alice  reader"));
        let at_20 = post(server.endpoint(), "/v3/kv/range", r#"{"key":"dGV4dA==","revision":20}"#);
        assert!(at_20.contains("required revision has been compacted"), "{at_20}");
        server.stop();
    }
}

/// The fixture has a data directory and its continuous backup, written by `15c221b`.
#[test]
fn opens_and_continues_format_3() {
    let (_dir, fixture, expected) = stored("3");
    let server = Server::start_with(
        &fixture.join("data"),
        &["--backup-to", &fixture.join("backups").display().to_string()],
        &[],
    );
    assert_eq!(pairs(&server.say(&["export", "-"])), expected);
    server.say(&["backup", "verify"]);
    assert!(!server.say(&["backup", "status"]).contains("new folder"), "an upgrade must not start a new backup folder");
    server.stop();
}

/// The fixture has a data directory and its continuous backup, written by `17572ca`. Kept versions appear in both the
/// snapshot and the log, which also has a repeated value and a purge.
#[test]
fn opens_and_continues_format_4() {
    let (_dir, fixture, expected) = stored("4");
    let backups = fixture.join("backups").display().to_string();
    for (data_dir, flag) in [("new", "--restore-from"), ("data", "--backup-to")] {
        let server = Server::start_with(&fixture.join(data_dir), &["--bootstrap", flag, &backups], &[]);
        wait_until("the node is ready", || server.is_ready());
        assert_eq!(pairs(&server.say(&["export", "-"])), expected);
        assert_eq!(server.say(&["history", "c/a"]), "2\tput\tc/a\t2\n5\tput\tc/a\t3\n6\tput\tc/a\t3\n");
        assert_eq!(server.say(&["get", "c/gone", "--revision", "3"]), "x");
        assert!(server.ask(&["restore", "c/secret", "--revision", "7"]).err.contains("purged"));
        if flag == "--backup-to" {
            server.say(&["backup", "verify"]);
            assert!(
                !server.say(&["backup", "status"]).contains("new folder"),
                "an upgrade must not start a new backup folder"
            );
        }
        server.stop();
    }
}

/// The fixture has a data directory, its continuous backup and a snapshot file, written by `fd0b142`. In the first two,
/// the keys and users named `early` are in the snapshot, and those named `late` are in the log.
#[test]
fn opens_and_continues_format_5() {
    let (_dir, fixture, expected) = stored("5");
    let path = |name: &str| fixture.join(name).display().to_string();
    let backups = path("backups");
    for (source, data_dir) in [("saved.snap", "of-file"), ("backups", "of-backup")] {
        let made = run(&["snapshot", "restore", &path(source), "--data-dir", &path(data_dir), "--name", "n"]);
        assert_eq!(made.code, 0, "{}", made.err);
    }
    let starts: [(&str, &[&str]); 4] = [
        ("of-file", &[]),
        ("of-backup", &[]),
        ("new", &["--bootstrap", "--restore-from", &backups]),
        ("data", &["--backup-to", &backups]),
    ];
    for (data_dir, flags) in starts {
        let server = Server::start_with(&fixture.join(data_dir), flags, &[]);
        wait_until("the keys whose end has passed are gone", || {
            server.is_ready() && pairs(&server.say(&["export", "-"])) == expected
        });
        let exported = server.say(&["export", "-"]);
        let field = |key: String, name: &str| {
            let line = exported.lines().find(|line| line.contains(&format!("\"{key}\""))).expect("the key");
            serde_json::from_str::<Value>(line).expect("a line of JSON")[name].as_u64().expect("a number")
        };
        for (part, lease_id, first) in [("early", 7_261_125_132_592_607, 6), ("late", 5_964_781_697_018_990, 16)] {
            let ttl_ms = field(format!("{part}/ttl"), "ttl_ms");
            assert!(
                (3_400_000..3_600_000).contains(&ttl_ms),
                "{data_dir}: data without a time keeps its TTL: {ttl_ms}"
            );
            assert_eq!(field(format!("{part}/end"), "expires_at_ms"), 4_102_444_800_000);
            assert_eq!(field(format!("{part}/leased"), "lease_id"), lease_id);
            assert!(server.say(&["user", "list"]).contains(&format!("{part}-user")));
            let versions = [1, 2, 3].map(|value| format!("{}\tput\tc/{part}\t{value}\n", first + value - 1));
            assert_eq!(server.say(&["history", &format!("c/{part}")]), versions.concat());
            let secret = format!("c/{part}-secret");
            assert_eq!(server.say(&["history", &secret]), format!("{}\tput\t{secret}\treplaced\n", first + 4));
        }
        if data_dir == "data" {
            assert!(server.ask(&["restore", "c/late-secret", "--revision", "19"]).err.contains("purged"));
            server.say(&["backup", "verify"]);
            assert!(
                !server.say(&["backup", "status"]).contains("new folder"),
                "an upgrade must not start a new backup folder"
            );
        }
        server.stop();
    }
}

/// Parses an export, keeping only the keys and values.
fn pairs(export: &str) -> Vec<Value> {
    let pair = |line| {
        let mut pair: Value = serde_json::from_str(line).expect("a line of JSON");
        let fields = pair.as_object_mut().expect("an object");
        fields.retain(|name, _| ["key", "key_base64", "value", "value_base64"].contains(&name.as_str()));
        (!fields.is_empty()).then_some(pair)
    };
    export.lines().filter_map(pair).collect()
}

pub(super) fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("its type").is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("a copy");
        }
    }
}
