//! Tests how the continuous backup and its restores deal with a damaged, missing or shared location.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::cli::from_etcd::post;
use crate::cli::undo::{cluster_folder, json};
use crate::cli::{Ended, free_ports, run, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

/// A backup directory, and the data directories of the clusters that use it.
pub(super) struct Site {
    dir: TempDir,
    pub(super) backups: String,
}

impl Site {
    pub(super) fn new() -> Self {
        let dir = directory();
        let backups = dir.path().join("backups").to_str().expect("UTF-8").to_owned();
        Self { dir, backups }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a node that backs up to the site. Does not wait until it is ready.
    pub(super) fn start(&self, name: &str, more: &[&str]) -> Server {
        self.start_with(&self.backups, name, more)
    }

    fn start_with(&self, backup_to: &str, name: &str, more: &[&str]) -> Server {
        let keep = ["--bootstrap", "--backup-to", backup_to, "--backup-interval", "100ms"];
        Server::start_named(Some(name), free_ports(3), &self.path(name), &[&keep, more].concat(), &[])
    }

    /// Starts one of three nodes that back up to the site. They use nine ports from `port`, and the directory `disks`.
    pub(super) fn start_member(&self, port: u16, disks: &str, node: u16) -> Server {
        let join = [0, 3, 6].map(|offset| format!("127.0.0.1:{}", port + offset)).join(",");
        let backup = ["--backup-to", &self.backups, "--backup-interval", "100ms"];
        let more = [["--retry-join", &join, "--bootstrap-expect", "3"], backup].concat();
        let name = format!("n{node}");
        Server::start_named(Some(&name), port + 3 * node, &self.path(disks).join(&name), &more, &[])
    }

    /// Starts all three nodes of [`Site::start_member`], and waits until they are ready.
    pub(super) fn start_three(&self, port: u16, disks: &str) -> [Server; 3] {
        let nodes = [0, 1, 2].map(|node| self.start_member(port, disks, node));
        wait_until("all nodes serve", || nodes.iter().all(Server::is_ready));
        nodes
    }

    pub(super) fn restore(&self, name: &str, more: &[&str]) -> Ended {
        let to = self.path(name).display().to_string();
        run(&[&["snapshot", "restore", &self.backups, "--data-dir", &to, "--name", name, "-o", "json"], more].concat())
    }
}

pub(super) fn await_safe(server: &Server) {
    wait_until("everything is safe", || server.ask(&["backup", "status"]).out.contains("everything is safe"));
}

fn await_verified(server: &Server) {
    wait_until("a test restore passes", || server.ask(&["backup", "verify"]).code == 0);
}

/// Writes `key`, waits until the backup has it, and returns the revision.
pub(super) fn store(server: &Server, key: &str) -> u64 {
    await_safe(server);
    let revision = json(&server.ask(&["set", key, "v", "-o", "json"]))["revision"].as_u64().expect("a revision");
    await_safe(server);
    revision
}

fn await_refusal(server: &Server, reason: &str) {
    wait_until(reason, || server.ask(&["get", "k", "--timeout", "300ms"]).err.contains(reason));
}

#[test]
fn verify_reports_damage_once_and_the_leader_repairs_it() {
    let site = Site::new();
    let server = site.start("a", &[]);
    let revision = ["1", "2", "3"].map(|key| store(&server, key))[2];
    let log = fs::read_dir(cluster_folder(&site.path("backups")).join("log")).expect("a log");
    fs::write(log.map(|entry| entry.expect("an entry").path()).max().expect("an object"), "not gzip").expect("write");
    let found = server.ask(&["backup", "verify"]);
    assert!(found.code == 1 && found.err.contains("is damaged"), "{}", found.err);
    assert_eq!(server.ask(&["backup", "verify"]).code, 0);
    server.stop();
    assert_eq!(json(&site.restore("b", &["--bump-revision", "0"]))["revision"], revision);
}

#[test]
fn a_directory_that_lost_everything_is_unhealthy_until_it_is_confirmed() {
    let site = Site::new();
    let server = site.start("a", &[]);
    store(&server, "k");
    fs::rename(&site.backups, site.path("share")).expect("rename");
    let command = format!("mokv backup init {}", site.backups);
    wait_until("status fails", || server.ask(&["backup", "status"]).err.contains(&command));
    assert!(server.ask(&["doctor"]).out.contains("The backup is failing"));
    assert!(server.ask(&["backup", "verify"]).err.contains(&command));
    assert!(!site.path("backups").exists(), "nothing is written below the mount point");
    assert_eq!(run(&["backup", "init", &site.backups]).code, 0);
    await_safe(&server);
    server.stop();
    assert_eq!(json(&site.restore("b", &[]))["keys"], 1);
}

#[test]
fn prefix_limits_survive_both_kinds_of_restore() {
    let site = Site::new();
    let first = site.start("first", &[]);
    store(&first, "s/a");
    assert_eq!(first.ask(&["prefix", "set", "s/", "--max-keys", "1"]).code, 0);
    await_safe(&first);
    first.stop();
    assert_eq!(site.restore("offline", &[]).code, 0);
    for server in [
        site.start("online", &["--restore-from", &site.backups]),
        Server::start_named(Some("offline"), free_ports(3), &site.path("offline"), &[], &[]),
    ] {
        wait_until("the key is back", || server.ask(&["get", "s/a"]).code == 0);
        assert!(server.ask(&["set", "s/b", "v"]).err.contains(r#"the prefix "s/" is full"#));
    }
}

#[test]
fn restore_from_waits_until_its_source_is_clear() {
    let site = Site::new();
    let restoring = ["--restore-from", &site.backups];
    let first = site.start("first", &restoring);
    await_refusal(&first, "mokv backup init");
    assert_eq!(run(&["backup", "init", &site.backups]).code, 0);
    store(&first, "k");
    first.stop();
    let staging = site.start("staging", &[]);
    store(&staging, "k");
    staging.stop();
    await_refusal(&site.start("next", &restoring), "several independent clusters");
}

#[test]
fn a_restored_cluster_keeps_revisions_reaches_earlier_moments_and_reuses_none() {
    let site = Site::new();
    let first = site.start("first", &[]);
    let gone = store(&first, "users/gone");
    // The key is `users/` followed by the byte 0xff.
    post(first.endpoint(), "/v3/kv/put", r#"{"key":"dXNlcnMv/w==","value":"dg=="}"#);
    let kept = store(&first, "kept");
    assert_eq!(first.ask(&["delete", "--prefix", "users/"]).code, 0);
    await_safe(&first);
    first.stop();

    let second = site.start("second", &["--restore-from", &site.backups]);
    let newest = store(&second, "new");
    assert_eq!(json(&second.ask(&["get", "kept", "-o", "json"]))["create_revision"], kept);
    let undone = second.ask(&["restore", "--prefix", "users/", "--revision", &kept.to_string(), "--yes"]);
    assert!(undone.out.ends_with("2 keys are as before\n"), "{}{}", undone.out, undone.err);
    assert_eq!(second.ask(&["count", "users/"]).out, "2\n");
    second.stop();

    let mut folders = fs::read_dir(&site.backups).expect("clusters").map(|entry| entry.expect("an entry").path());
    let has_origin =
        |notes: fs::ReadDir| notes.flatten().any(|note| note.file_name().to_string_lossy().starts_with("origin"));
    let oldest = folders.find(|folder| fs::read_dir(folder.join("notes")).is_ok_and(|notes| !has_origin(notes)));
    let stale = site.start("stale", &["--restore-from", oldest.expect("the first cluster").to_str().expect("UTF-8")]);
    await_refusal(&stale, "was restored before");
    stale.stop();

    let third = json(&site.restore("third", &["--revision", &gone.to_string()]));
    assert!(third["keys"] == 1 && third["revision"].as_u64() > Some(newest + 1_000_000), "{third}");
}

#[test]
fn the_backup_does_not_fail_while_a_restored_node_looks_for_other_copies() {
    let site = Site::new();
    let first = site.start("first", &[]);
    store(&first, "k");
    await_safe(&first);
    first.stop();
    assert_eq!(site.restore("n0", &[]).code, 0);
    let restored = site.start_member(free_ports(9), "", 0);
    await_safe(&restored);
    let log = restored.stop_and_say();
    assert!(!log.contains("backup upload failed"), "{log}");
}

#[test]
fn unencrypted_objects_need_an_encrypted_successor_or_a_flag() {
    let site = Site::new();
    let server = site.start("a", &[]);
    let plain = store(&server, "k").to_string();
    server.stop();
    let secrets = site.path("secrets");
    fs::create_dir(&secrets).expect("a directory");
    fs::write(secrets.join("backup.key"), "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2U=\n").expect("a key");
    let secrets = secrets.to_str().expect("UTF-8");
    let refused = site.restore("b", &["--secrets", secrets]);
    assert!(refused.code == 1 && refused.err.contains("--allow-unencrypted"), "{}", refused.err);
    assert_eq!(json(&site.restore("c", &["--secrets", secrets, "--allow-unencrypted"]))["keys"], 1);

    let server = site.start("a", &["--backup-secrets", secrets]);
    store(&server, "later");
    server.stop();
    for base in fs::read_dir(cluster_folder(&site.path("backups")).join("base")).expect("snapshots").flatten() {
        if fs::read(base.path()).expect("a part").starts_with(b"mokvseal") {
            fs::remove_file(base.path()).expect("remove");
        }
    }
    assert_eq!(json(&site.restore("d", &["--secrets", secrets, "--revision", &plain]))["keys"], 1);
}

/// Moves the times in the names of all objects below `dir` back by `days`.
fn age(dir: &Path, days: u64) {
    for entry in fs::read_dir(dir).expect("a folder").flatten() {
        if entry.path().is_dir() {
            age(&entry.path(), days);
            continue;
        }
        let earlier = |field: &str| match field.parse::<u64>() {
            Ok(time_ms) if field.len() == 13 && time_ms > 1_700_000_000_000 => {
                (time_ms - days * 86_400_000).to_string()
            }
            _ => field.to_owned(),
        };
        let name: Vec<String> = entry.file_name().to_string_lossy().split('-').map(earlier).collect();
        fs::rename(entry.path(), dir.join(name.join("-"))).expect("rename");
    }
}

#[test]
fn expiry_covers_ancestors_and_spares_other_clusters() {
    let site = Site::new();
    let first = site.start("first", &[]);
    store(&first, "k");
    first.stop();
    let ancestor = cluster_folder(&site.path("backups"));
    let second = site.start("second", &["--restore-from", &site.backups]);
    store(&second, "new");
    second.stop();
    let staging = site.start("staging", &[]);
    store(&staging, "k");
    staging.stop();
    // A directory has no clock of its own, so each jump of the time counts as one day at most.
    age(&site.path("backups"), 5);
    let second = site.start("second", &[]);
    await_verified(&second);
    second.stop();
    age(&site.path("backups"), 5);
    let has_snapshot = |folder: &Path| fs::read_dir(folder.join("base")).is_ok_and(|mut base| base.next().is_some());
    let kept =
        || fs::read_dir(&site.backups).expect("clusters").flatten().filter(|entry| has_snapshot(&entry.path())).count();

    let second = site.start("second", &["--backup-keep", "12h"]);
    await_verified(&second);
    wait_until("the ancestor has expired", || !has_snapshot(&ancestor));
    assert_eq!(kept(), 2);
    second.stop();
}

#[test]
fn an_undo_that_fails_halfway_says_how_many_keys_it_wrote() {
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    let lines: Vec<String> =
        (0..600).map(|number| format!(r#"{{"key":"k/{number}","value":"{number:08000}"}}"#)).collect();
    let file = site.path("keys.jsonl");
    fs::write(&file, lines.join("\n")).expect("a file");
    assert_eq!(server.ask(&["import", file.to_str().expect("UTF-8")]).code, 0);
    let revision = store(&server, "last").to_string();
    assert_eq!(server.ask(&["delete", "--prefix", "k/"]).code, 0);
    server.stop();

    let server = site.start("a", &["--memory-quota", "1MiB"]);
    await_safe(&server);
    let failed = server.ask(&["restore", "--prefix", "k/", "--revision", &revision, "--yes"]);
    let written = server.ask(&["count", "k/"]).out;
    assert!(failed.code != 0 && written != "0\n", "{written}{}", failed.err);
    assert!(failed.err.contains(&format!("{} of 600 keys were written", written.trim())), "{written}{}", failed.err);
    server.stop();
}

#[test]
fn restore_from_warns_and_then_waits_if_the_newest_backup_is_elsewhere() {
    let site = Site::new();
    let [old, empty] = ["old", "empty"].map(|name| site.path(name).display().to_string());
    let first = site.start_with(&old, "first", &[]);
    store(&first, "k");
    first.stop();
    let first = site.start("first", &["--restore-from", &old]);
    store(&first, "later");
    let warning = "if all disks were lost, restore-from would wait";
    wait_until("doctor warns", || first.ask(&["doctor"]).out.contains(warning));
    first.stop();

    await_refusal(&site.start("stale", &["--restore-from", &old]), "has a newer backup");
    assert_eq!(run(&["backup", "init", &empty]).code, 0);
    await_refusal(&site.start("mistyped", &["--restore-from", &empty]), &format!("but {} has one", site.backups));
}
