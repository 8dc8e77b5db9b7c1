//! Tests for continuous backups: status, restoring keys, and point-in-time recovery of a cluster.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cli::{Ended, free_ports, mokv, run, run_with_stdin, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

pub(crate) fn json(ended: &Ended) -> Value {
    serde_json::from_str(&ended.out).unwrap_or_else(|_| panic!("no JSON: {} {}", ended.out, ended.err))
}

/// Returns the folder of the only cluster that has a backup in `backups`.
pub(crate) fn cluster_folder(backups: &Path) -> PathBuf {
    let mut folders = fs::read_dir(backups).expect("a directory").map(|entry| entry.expect("an entry").path());
    folders.find(|folder| folder.join("base").exists()).expect("a cluster")
}

#[test]
fn restores_deleted_prefix_from_continuous_backup() {
    let dir = directory();
    let (data_dir, backups) = (dir.path().join("data"), dir.path().join("backups"));
    let backups = backups.to_str().expect("UTF-8");
    let keep = ["--bootstrap", "--backup-to", backups, "--backup-interval", "100ms"];
    let server = Server::start_at(free_ports(3), &data_dir, &keep, &[]);
    wait_until("the first snapshot is stored", || server.ask(&["backup", "status"]).code == 0);
    for user in ["ann", "bob", "eve"] {
        assert_eq!(server.ask(&["set", &format!("users/{user}"), user]).code, 0);
    }
    assert_eq!(server.ask(&["set", "other", "x"]).code, 0);
    let before = json(&server.ask(&["get", "other", "-o", "json"]))["mod_revision"].as_u64().expect("a number");
    assert_eq!(server.ask(&["delete", "--prefix", "users/"]).code, 0);
    assert_eq!(server.ask(&["set", "users/new", "n"]).code, 0);
    assert_eq!(server.ask(&["set", "users/ann", "another"]).code, 0);
    let last = before + 3;
    wait_until("all of it is safe", || {
        json(&server.ask(&["backup", "status", "-o", "json"]))["safe"]["revision"].as_u64() == Some(last)
    });
    let status = server.ask(&["backup", "status"]);
    assert!(status.code == 0 && status.out.contains("everything is safe"), "{}{}", status.out, status.err);
    let tried = server.ask(&["backup", "verify"]);
    assert!(tried.out.contains(&format!("revision {last} was restored")), "{}{}", tried.out, tried.err);

    let at = before.to_string();
    let undo = |more: &[&str]| server.ask(&[&["restore", "--prefix", "users/", "--revision", &at], more].concat());
    let shown = undo(&["--dry-run"]);
    assert_eq!(
        shown.out, "+ 2 missing   ~ 1 changed since   - 1 new since\n+ users/bob\n+ users/eve\n",
        "{}",
        shown.err
    );
    assert_eq!(server.ask(&["get", "users/bob"]).code, 3, "nothing was changed");
    assert!(undo(&[]).out.ends_with("2 keys are as before\n"));
    assert_eq!(server.ask(&["get", "users/bob"]).out, "bob");
    assert_eq!(server.ask(&["get", "users/ann"]).out, "another", "only --exact undoes changes");
    let unasked = undo(&["--exact"]);
    assert!(unasked.code == 5 && unasked.err.contains("replace 1 key and delete 1. To go"), "{}", unasked.err);
    assert!(undo(&["--exact", "--yes"]).out.ends_with("2 keys are as before\n"));
    assert_eq!(server.ask(&["get", "users/ann"]).out, "ann");
    assert_eq!(server.ask(&["get", "users/new"]).code, 3);
    assert_eq!(server.ask(&["get", "other"]).out, "x");

    // Simulate losing the whole cluster, then restore a new cluster at the revision before the deletion.
    server.stop();
    let new = dir.path().join("new");
    let new_dir = new.to_str().expect("UTF-8");
    let restored = run(&[
        "snapshot",
        "restore",
        backups,
        "--revision",
        &at,
        "--data-dir",
        new_dir,
        "--node-name",
        "n",
        "-o",
        "json",
    ]);
    assert_eq!(json(&restored)["keys"], 4, "{}", restored.err);
    let server = Server::start_on(&new);
    assert_eq!(server.ask(&["get", "users/eve"]).out, "eve");
    let revision = json(&server.ask(&["set", "new", "x", "-o", "json"]))["revision"].as_u64();
    assert!(revision > Some(last), "clients have seen {last}");
    let refused = server.ask(&["backup", "status"]);
    assert!(refused.code != 0 && refused.err.contains("--backup-to"), "{}", refused.err);
}

#[test]
fn damaged_or_empty_backup_is_reported() {
    let dir = directory();
    let backups = dir.path().join("backups");
    fs::create_dir(&backups).expect("directory");
    let (from, to) = (backups.to_str().expect("UTF-8"), dir.path().join("new"));
    let restore = || run(&["snapshot", "restore", from, "--data-dir", to.to_str().expect("UTF-8"), "--name", "n"]);
    let refused = restore();
    assert!(refused.code == 1 && refused.err.contains("has no backup"), "{}", refused.err);

    let keep = ["--bootstrap", "--backup-to", from, "--backup-interval", "100ms"];
    let server = Server::start_at(free_ports(3), &dir.path().join("data"), &keep, &[]);
    assert_eq!(server.ask(&["set", "k", "v"]).code, 0);
    wait_until("it is safe", || {
        json(&server.ask(&["backup", "status", "-o", "json"]))["safe"]["revision"].as_u64() == Some(1)
    });
    server.stop();
    let cluster = cluster_folder(&backups);
    for file in fs::read_dir(cluster.join("base")).expect("directory").flatten() {
        fs::write(file.path(), "not gzip").expect("write");
    }
    let refused = restore();
    assert!(refused.code == 1 && refused.err.contains("is damaged"), "{}", refused.err);
}

#[test]
fn cluster_restores_from_backup_after_losing_all_disks() {
    let dir = directory();
    let backups = dir.path().join("backups");
    let backups = backups.to_str().expect("UTF-8");
    assert_eq!(run(&["backup", "init", backups]).code, 0);
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 3, port + 6);
    let start = |life: u16| {
        [0, 1, 2].map(|number| {
            let more =
                ["--retry-join", &join, "--bootstrap-expect", "3", "--backup-to", backups, "--restore-from", backups];
            let more = [&more[..], &["--backup-interval", "100ms"]].concat();
            let name = format!("n{number}");
            Server::start_named(Some(&name), port + 3 * number, &dir.path().join(format!("{life}-{name}")), &more, &[])
        })
    };
    let mut last = 0;
    for life in 0..3 {
        let nodes = start(life);
        wait_until("all nodes serve", || nodes.iter().all(Server::is_ready));
        let ask = |args: &[&str]| nodes[usize::from(life)].ask(args);
        if life > 0 {
            for old in 0..life {
                assert_eq!(ask(&["get", &format!("life-{old}")]).out, old.to_string(), "of life {old}, in life {life}");
            }
            assert_eq!(ask(&["list", "--prefix", "many/", "--keys-only"]).out.lines().count(), 700);
        } else {
            let pairs: String =
                (0..700).map(|number| format!("{{\"key\":\"many/{number}\",\"value\":\"v\"}}\n")).collect();
            let imported =
                crate::cli::run_with_stdin(&["import", "-", "--endpoints", nodes[0].endpoint()], pairs.as_bytes());
            assert_eq!(imported.code, 0, "{}", imported.err);
        }
        let set = ask(&["set", &format!("life-{life}"), &life.to_string(), "-o", "json"]);
        let revision = json(&set)["revision"].as_u64().expect("a revision");
        assert!(revision > last, "{revision} comes after {last}");
        last = revision;
        wait_until("it is safe", || {
            json(&ask(&["backup", "status", "-o", "json"]))["safe"]["revision"].as_u64() >= Some(revision)
        });
        nodes.into_iter().for_each(Server::stop);
    }
}

#[test]
fn an_encrypted_backup_stays_encrypted_and_has_the_last_write() {
    let dir = directory();
    let (backups, secrets, data) = (dir.path().join("backups"), dir.path().join("secrets"), dir.path().join("data"));
    fs::create_dir(&secrets).expect("directory");
    let key = secrets.join("backup.key");
    fs::write(&key, "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2U=\n").expect("a key");
    let (to, keys) = (backups.to_str().expect("UTF-8"), secrets.to_str().expect("UTF-8"));
    let keep = ["--bootstrap", "--backup-to", to, "--backup-secrets", keys, "--backup-interval", "60s"];
    let server = Server::start_with(&data, &keep, &[]);
    wait_until("the first snapshot is stored", || server.ask(&["backup", "status"]).code == 0);
    assert_eq!(server.ask(&["set", "last", "word"]).code, 0);
    server.stop();

    let new = dir.path().join("new");
    let restore = |more: &[&str]| {
        run(&[&["snapshot", "restore", to, "--name", "n", "--data-dir", new.to_str().expect("UTF-8")], more].concat())
    };
    let refused = restore(&[]);
    assert!(refused.code == 1 && refused.err.contains("backup.key"), "{}", refused.err);
    let restored = restore(&["--secrets", keys]);
    assert_eq!(restored.code, 0, "{}", restored.err);
    let server = Server::start_on(&new);
    assert_eq!(server.ask(&["get", "last"]).out, "word", "it was written just before the node was stopped");
    server.stop();

    let server = Server::start_with(&data, &["--backup-to", to, "--backup-interval", "60s"], &[]);
    wait_until("it says what is missing", || server.ask(&["backup", "status"]).err.contains("backup.key"));
    server.stop();
    for file in fs::read_dir(cluster_folder(&backups).join("log")).expect("objects").flatten() {
        assert!(fs::read(file.path()).expect("an object").starts_with(b"mokvseal"), "{:?}", file.path());
    }
}

#[test]
fn restore_from_an_older_snapshot_is_complete_or_fails() {
    const KEYS: u64 = 70;
    let dir = directory();
    let backups = dir.path().join("backups");
    let from = backups.to_str().expect("UTF-8");
    let keep = ["--bootstrap", "--backup-to", from, "--backup-interval", "100ms"];
    let port = free_ports(3);
    let server = Server::start_at(port, &dir.path().join("data"), &keep, &[]);
    wait_until("the first snapshot is stored", || server.ask(&["backup", "status"]).code == 0);
    // Write more than 64 MiB, which triggers a second snapshot.
    let (address, value) = (format!("127.0.0.1:{}", port + 1), vec![b'x'; 1 << 20]);
    for key in 0..KEYS {
        let written = run_with_stdin(&["set", &key.to_string(), "-", "--endpoints", &address], &value);
        assert_eq!(written.code, 0, "{}", written.err);
    }
    let cluster = cluster_folder(&backups);
    let files = |kind| fs::read_dir(cluster.join(kind)).expect("directory").map(|file| file.expect("a file").path());
    wait_until("the second snapshot is uploaded", || files("base").count() > 1);
    assert_eq!(server.ask(&["set", "last", "x"]).code, 0);
    wait_until("all writes are in the backup", || {
        json(&server.ask(&["backup", "status", "-o", "json"]))["safe"]["revision"].as_u64() == Some(KEYS + 1)
    });
    server.stop();

    let restore = |name| {
        let to = dir.path().join(name);
        run(&["snapshot", "restore", from, "--data-dir", to.to_str().expect("UTF-8"), "--name", "n", "-o", "json"])
    };
    fs::write(files("base").max().expect("the newest snapshot"), "not gzip").expect("write");
    assert_eq!(json(&restore("complete"))["keys"], KEYS + 1);
    fs::remove_file(files("log").min().expect("the oldest log object")).expect("remove");
    let refused = restore("incomplete");
    assert!(refused.code == 1 && refused.err.contains("gap"), "{}", refused.err);
}

#[test]
fn a_missing_log_object_fails_the_restore_and_names_the_last_good_revision() {
    let dir = directory();
    let backups = dir.path().join("backups");
    let keep = ["--bootstrap", "--backup-to", backups.to_str().expect("UTF-8"), "--backup-interval", "2s"];
    let server = Server::start_at(free_ports(3), &dir.path().join("data"), &keep, &[]);
    wait_until("the first snapshot is stored", || server.ask(&["backup", "status"]).code == 0);
    let paths =
        |dir: &std::path::Path| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("an entry").path());
    let objects_of = |revision: &str| {
        let ends_there = |path: &std::path::PathBuf| {
            path.file_name().and_then(|name| name.to_str()?.split('-').nth(2)) == Some(revision)
        };
        paths(&backups).flat_map(|cluster| paths(&cluster.join("log"))).filter(ends_there).collect::<Vec<_>>()
    };
    for revision in ["1", "2", "3"] {
        assert_eq!(server.ask(&["set", revision, "v"]).code, 0);
        wait_until("the revision has an object of its own", || !objects_of(revision).is_empty());
    }
    server.stop();

    objects_of("2").into_iter().for_each(|object| fs::remove_file(object).expect("removed"));
    let new = dir.path().join("new");
    let restore = |more: &[&str]| {
        run(&[&["snapshot", "restore", keep[2], "--data-dir", new.to_str().expect("UTF-8")], more].concat())
    };
    for moment in [&[][..], &["--at", "1ms ago"], &["--revision", "3"]] {
        let refused = restore(moment);
        assert!(refused.code == 1 && refused.err.contains("use --revision 1"), "{moment:?}: {}", refused.err);
    }
    assert_eq!(json(&restore(&["--revision", "1", "-o", "json"]))["keys"], 1);
}

#[test]
fn a_local_time_that_occurs_twice_or_never_is_refused_with_both_readings() {
    for (at, earlier, later) in [
        ("2025-10-26 02:30", "2025-10-26T02:30:00+02:00", "2025-10-26T02:30:00+01:00"),
        ("2025-03-30 02:30", "2025-03-30T02:30:00+02:00", "2025-03-30T02:30:00+01:00"),
    ] {
        let mut command = mokv(&["restore", "--prefix", "a", "--at", at, "--endpoints", "127.0.0.1:1"]);
        let refused = Ended::from(command.env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3").output().expect("mokv"));
        let readings = format!("Use {earlier} for the earlier moment, or {later} for the later one");
        assert!(refused.code == 2 && refused.err.contains(&readings), "{}", refused.err);
    }
}

#[test]
fn undo_reverts_the_last_of_several_ttl_changes_under_kept_versions() {
    let server = Server::start();
    server.say(&["prefix", "set", "c/", "--keep-versions", "10"]);
    for (key, last) in [("c/a", "none"), ("c/b", "9h")] {
        server.say(&["set", key, "v"]);
        ["5h", last].iter().for_each(|ttl| _ = server.say(&["ttl", key, ttl]));
        let undone = server.say(&["undo", key]);
        assert!(["TTL of 4h", "TTL of 5h"].iter().any(|ttl| undone.contains(ttl)), "{undone}");
    }
    crate::cli::past::compact(&server);
    let refused = server.ask(&["undo", "c/a"]);
    assert!(refused.code == 5 && refused.err.contains("--ttl"), "{}", refused.err);
    server.stop();
}
