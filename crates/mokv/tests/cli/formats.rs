//! Checks that data written by older releases can still be read.
//!
//! `formats/` contains a data directory for each on-disk format and an export of its expected contents. Only keys and
//! values are compared, because the old exports have no TTLs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::cli::from_etcd::post;
use crate::cli::run;
use crate::support::dev::directory;
use crate::support::server::Server;

/// Copies a fixture into a temporary directory. Returns the copy's path and the pairs it should contain.
fn stored(name: &str) -> (TempDir, PathBuf, Vec<Value>) {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/formats");
    let expected = pairs(&fs::read_to_string(formats.join(name).with_extension("jsonl")).expect("the export"));
    let dir = directory();
    let data_dir = dir.path().join("data");
    let archive = formats.join(name).with_extension("tar.gz");
    if archive.exists() {
        fs::create_dir(&data_dir).expect("a directory");
        assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&data_dir).status().expect("tar").success());
    } else {
        copy(&formats.join(name), &data_dir);
    }
    (dir, data_dir, expected)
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
    let server = Server::start_at(
        crate::cli::free_ports(3),
        &dir.path().join("new"),
        &["--bootstrap", "--restore-from", from],
        &[],
    );
    crate::cli::wait_until("the restore is complete", || server.is_ready());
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
        crate::cli::wait_until("the node is ready", || server.is_ready());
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
        crate::cli::wait_until("the keys whose end has passed are gone", || {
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
