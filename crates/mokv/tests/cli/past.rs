//! Tests answers about the past where features meet: rollbacks, restores, purges, kept versions and the backup.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use mokv_client::{Client, Moment};

use crate::cli::backup_repair::{Site, await_safe, store};
use crate::cli::files::write;
use crate::cli::formats::copy;
use crate::cli::terminal::terminal;
use crate::cli::undo::{cluster_folder, json};
use crate::cli::{WAIT_MAX, free_ports, mokv, run, run_with_stdin, wait_until};
use crate::support::child::Killed;
use crate::support::dev::directory;
use crate::support::server::Server;
use crate::support::wait::eventually;

/// Empties the history that all keys share.
pub(super) fn compact(server: &Server) {
    server.say(&["set", "other", "v"]);
    server.say(&["history", "other", "--purge", "--yes"]);
}

#[test]
fn after_three_disks_are_rolled_back_both_histories_can_be_restored() {
    let (site, port) = (Site::new(), free_ports(9));
    let start = |disks| site.start_three(port, disks);
    for keys in [&["shared"][..], &["lost/1", "lost/2"]] {
        let nodes = start("disks");
        keys.iter().for_each(|key| _ = store(&nodes[0], key));
        assert!(
            !nodes[0].say(&["backup", "status"]).contains("new folder"),
            "a restart must not start a new backup folder"
        );
        nodes.into_iter().for_each(Server::stop);
        if !site.path("image").exists() {
            copy(&site.path("disks"), &site.path("image"));
        }
    }
    let (old, nodes) = (cluster_folder(&site.path("backups")).display().to_string(), start("image"));
    store(&nodes[0], "new");
    nodes.iter().for_each(|node| _ = node.say(&["backup", "verify"]));
    assert!(nodes[0].say(&["backup", "status"]).contains(&format!("after revision 1 are in {old}")));
    nodes.into_iter().for_each(Server::stop);
    assert_eq!(json(&site.restore("latest", &[]))["keys"], 2);
    let lost =
        run(&["snapshot", "restore", &old, "--data-dir", site.path("lost").to_str().expect("UTF-8"), "-o", "json"]);
    assert_eq!(json(&lost)["keys"], 3);
}

#[test]
fn after_a_repeated_rollback_the_status_names_the_folder_of_the_last_lost_writes_first() {
    let site = Site::new();
    for (disk, key) in [("disk", "shared"), ("monday", "lost first"), ("tuesday", "lost last")] {
        let server = site.start(disk, &[]);
        store(&server, key);
        server.stop();
        if disk == "disk" {
            ["monday", "tuesday", "today"].iter().for_each(|image| copy(&site.path(disk), &site.path(image)));
        }
    }
    let server = site.start("today", &[]);
    server.say(&["backup", "verify"]);
    let status = server.say(&["backup", "status"]);
    server.stop();
    let folder = status.split(" are in ").nth(1).and_then(|rest| rest.split([' ', ',']).next()).expect(&status);
    let restored = site.path("lost");
    assert_eq!(
        run(&["snapshot", "restore", folder, "--data-dir", restored.to_str().expect("UTF-8"), "--name", "n"]).code,
        0
    );
    let server = Server::start_at(free_ports(3), &restored, &[], &[]);
    assert_eq!(server.say(&["count", "lost last"]), "1\n");
    server.stop();
}

#[test]
fn going_back_to_the_image_of_an_earlier_rollback_starts_a_new_folder_too() {
    let site = Site::new();
    let run_on = |disk: &str, work: &dyn Fn(&Server)| {
        let server = site.start(disk, &[]);
        work(&server);
        server.say(&["backup", "verify"]);
        server.stop();
    };
    run_on("disk", &|server| {
        server.say(&["prefix", "set", "pw", "--keep-versions", "5"]);
        ["leaked", "new"].iter().for_each(|value| _ = server.say(&["set", "pw", value]));
    });
    ["first", "second"].iter().for_each(|image| copy(&site.path("disk"), &site.path(image)));
    run_on("disk", &|server| _ = store(server, "lost"));
    run_on("first", &|server| _ = store(server, "kept"));
    run_on("second", &|server| _ = server.say(&["history", "pw", "--purge", "--yes"]));
    run_on("first", &|server| {
        server.say(&["backup", "verify"]);
        assert!(!server.say(&["history", "pw"]).contains("leaked"));
        assert!(server.say(&["backup", "status"]).contains("newest first"));
    });
    assert_eq!(json(&site.restore("latest", &[]))["keys"], 2);
}

#[test]
fn the_rollback_of_a_test_copy_leaves_the_folder_of_the_real_cluster_open() {
    let site = Site::new();
    let run_on = |disk: &str| {
        let server = site.start(disk, &[]);
        store(&server, disk);
        server.say(&["backup", "verify"]);
        server.stop();
    };
    run_on("disk");
    copy(&site.path("disk"), &site.path("real"));
    ["disk", "real"].into_iter().for_each(run_on);
    assert_eq!(site.restore("test", &[]).code, 0);
    run_on("test");
    copy(&site.path("test"), &site.path("image"));
    ["test", "image"].into_iter().for_each(run_on);
    let folders = || fs::read_dir(site.path("backups")).expect("a directory").count();
    let (before, server) = (folders(), site.start("real", &[]));
    store(&server, "later");
    server.stop();
    assert_eq!(folders(), before);
}

#[test]
fn files_of_other_programs_do_not_hide_a_backup() {
    let site = Site::new();
    write(&site.path("backups"), &[("base/dump.tar", "x"), ("notes", "x"), (&"a".repeat(32), "x")]);
    let server = site.start("a", &[]);
    store(&server, "k");
    server.say(&["backup", "verify"]);
    server.stop();
    assert_eq!(json(&site.restore("b", &[]))["keys"], 1);
}

#[test]
fn verify_fails_if_a_restore_would_choose_another_folder() {
    let site = Site::new();
    let server = site.start("a", &[]);
    store(&server, "k");
    let (own, other) = (cluster_folder(&site.path("backups")), site.path("backups").join("b".repeat(32)));
    copy(&own, &other);
    let id = own.file_name().expect("an ID").display();
    write(&other, &[(&format!("notes/origin-1-{id}"), ""), (&format!("notes/fork-0-{id}"), "")]);
    let verified = server.ask(&["backup", "verify"]);
    assert!(verified.code == 5 && verified.err.contains("would choose"), "{}", verified.err);
    server.stop();
}

#[test]
fn a_purge_hides_the_backup_is_uploaded_at_once_and_spares_other_keys() {
    let site = Site::new();
    let audit = site.path("audit").display().to_string();
    let more = ["--bootstrap", "--backup-to", &site.backups, "--backup-interval", "60s", "--audit-log", &audit];
    let mut server = Server::start_with(&site.path("a"), &more, &[]);
    await_safe(&server);
    for (key, value) in [("c/secret", "leaked"), ("c/b", "good"), ("c/secret", "new"), ("c/b", "bad")] {
        server.say(&["set", key, value]);
    }
    server.say(&["history", "c/secret", "--purge", "--yes"]);
    server.child.kill().and_then(|()| server.child.wait()).expect("killed");
    assert_eq!(json(&site.restore("b", &[]))["keys"], 2);
    let server = site.start("b", &["--audit-log", &audit]);
    await_safe(&server);
    for [command, flag] in [["restore", "--revision"], ["history", "--revision"], ["undo", "--to"]] {
        let refused = server.ask(&[command, "c/secret", flag, "1"]);
        assert!(refused.code == 3 && refused.err.contains("purged"), "{}", refused.err);
    }
    assert_eq!(server.ask(&["restore", "--prefix", "c/", "--revision", "2", "--exact", "--yes"]).code, 5);
    assert_eq!(server.say(&["list", "c/"]), "c/b\tgood\nc/secret\tnew\n");
    server.stop();
    assert!(
        fs::read_to_string(audit)
            .expect("a log")
            .lines()
            .any(|line| line.contains("ReadPast") && line.contains("revision 2"))
    );
}

#[test]
fn a_purge_through_a_replica_without_a_backup_is_uploaded_at_once() {
    let (site, port) = (Site::new(), free_ports(6));
    let more = ["--bootstrap", "--backup-to", &site.backups, "--backup-interval", "60s"];
    let mut voter = Server::start_named(Some("a"), port, &site.path("a"), &more, &[]);
    let more = ["--voter=false", "--retry-join", &format!("127.0.0.1:{port}")];
    let replica = Server::start_named(Some("r"), port + 3, &site.path("r"), &more, &[]);
    wait_until("the replica serves", || replica.is_ready());
    await_safe(&voter);
    voter.say(&["set", "secret", "leaked"]);
    voter.say(&["set", "secret", "new"]);
    let only_replica = format!("{}?routing=single", replica.endpoint());
    let purged = run(&["history", "secret", "--purge", "--yes", "--endpoints", &only_replica]);
    assert!(purged.code == 0 && !purged.err.contains("warning"), "{}", purged.err);
    voter.child.kill().and_then(|()| voter.child.wait()).expect("killed");
    assert_eq!(json(&site.restore("b", &["--bump-revision", "0"]))["revision"], 2);
}

#[test]
fn kept_versions_do_not_answer_for_revisions_that_a_restore_skipped() {
    let site = Site::new();
    let server = site.start("a", &[]);
    server.say(&["prefix", "set", "k", "--keep-versions", "5"]);
    store(&server, "k");
    server.say(&["set", "k", "lost"]);
    server.stop();
    assert_eq!(site.restore("b", &["--revision", "1"]).code, 0);
    let server = site.start("b", &[]);
    await_safe(&server);
    assert_eq!(server.ask(&["get", "k", "--revision", "2"]).code, 3);
    assert_eq!(server.say(&["history", "k", "--revision", "2"]), "2\tput\tk\tlost\n");
    server.say(&["undo", "k", "--to", "2"]);
    assert_eq!(server.say(&["get", "k"]), "lost");
    server.stop();
}

#[test]
fn the_printed_command_undoes_a_sync_in_one_revision_from_kept_versions() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["sync", &write(&dir.path().join("good"), &[("a", "1"), ("b", "1")]), "c/"]);
    server.say(&["prefix", "set", "c/", "--keep-versions", "2"]);
    let bad = server.ask(&["sync", &write(&dir.path().join("bad"), &[("a", "2"), ("new", "2")]), "c/", "--delete"]);
    compact(&server);
    let undo = bad.err.lines().find_map(|line| line.strip_prefix("to undo: mokv ")).expect("a command");
    assert_eq!(run(&undo.split(' ').chain(["--yes"]).collect::<Vec<_>>()).code, 0);
    assert_eq!(server.say(&["list", "c/"]), "c/a\t1\nc/b\t1\n");
    assert_eq!(json(&server.ask(&["get", "c/a", "-o", "json"]))["revision"], 4);
    server.stop();
}

#[test]
fn undo_passes_over_repeats_and_keeps_an_absolute_expiry() {
    let server = Server::start();
    server.say(&["prefix", "set", "k", "--keep-versions", "2"]);
    let good = br#"{"key":"k","value":"good","expires_at_ms":4102444800000}"#;
    assert_eq!(run_with_stdin(&["import", "-", "--endpoints", server.endpoint()], good).code, 0);
    (0..4).for_each(|_| _ = server.say(&["set", "k", "bad"]));
    compact(&server);
    server.say(&["undo", "k"]);
    let found = json(&server.ask(&["get", "k", "-o", "json"]));
    assert!(found["value"] == "good" && found["expires_at_ms"] == 4_102_444_800_000_u64, "{found}");
    server.stop();
}

#[test]
fn undo_of_a_new_ttl_keeps_the_key_when_the_backup_answers() {
    let site = Site::new();
    let server = site.start("a", &[]);
    store(&server, "k");
    server.say(&["ttl", "k", "1h"]);
    compact(&server);
    assert!(server.say(&["undo", "k"]).contains("no longer has a TTL"));
    assert_eq!(server.say(&["get", "k"]), "v");
    server.stop();
}

#[test]
fn undo_finds_the_last_different_value_in_the_backup_behind_many_repeats() {
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    for value in ["bad", "good"].into_iter().chain(["bad"; 80]) {
        server.say(&["set", "k", value]);
    }
    compact(&server);
    server.say(&["undo", "k"]);
    assert_eq!(server.say(&["get", "k"]), "good");
    server.stop();
}

#[test]
fn removing_a_nested_rule_says_which_versions_go() {
    let server = Server::start();
    server.say(&["prefix", "set", "c/", "--keep-versions", "2"]);
    server.say(&["prefix", "set", "c/in/", "--keep-versions", "9"]);
    for (key, value) in [("c/a", "1"), ("c/in/a", "1"), ("c/in/a", "2"), ("c/in/a", "3")] {
        server.say(&["set", key, value]);
    }
    assert!(server.ask(&["prefix", "remove", "c/"]).err.contains("1 kept version under c/ (but not under c/in/)"));
    assert_eq!(server.ask(&["prefix", "remove", "c/in/"]).code, 5);
    assert!(server.ask(&["prefix", "remove", "c/in/", "--yes"]).err.contains("all but the newest 2 of up to 9"));
    server.stop();
}

#[test]
fn a_rollback_neither_undoes_a_purge_nor_mixes_up_revisions() {
    let site = Site::new();
    let server = site.start("a", &[]);
    server.say(&["prefix", "set", "secret", "--keep-versions", "5"]);
    server.say(&["set", "secret", "leaked"]);
    store(&server, "secret");
    server.stop();
    copy(&site.path("a"), &site.path("image"));
    let (old, server) = (cluster_folder(&site.path("backups")), site.start("a", &[]));
    server.say(&["set", "k", "lost", "--ttl", "1h"]);
    await_safe(&server);
    let lost_time = chrono::Utc::now().to_rfc3339();
    server.say(&["history", "secret", "--purge", "--yes"]);
    server.stop();
    fs::remove_dir_all(site.path("a"))
        .and_then(|()| fs::rename(site.path("image"), site.path("a")))
        .expect("rolled back");

    let server = site.start("a", &[]);
    store(&server, "k");
    // The old folder's list of purges is no longer needed.
    fs::read_dir(old.join("notes"))
        .expect("notes")
        .flatten()
        .for_each(|note| fs::write(note.path(), "damaged").expect("written"));
    assert!(!server.say(&["history", "secret"]).contains("leaked"));
    assert!(server.say(&["history", "k", "--at", &lost_time]).contains("lost"));
    let refused = server.ask(&["restore", "k", "--at", &lost_time]).err;
    assert!(refused.contains("rolled back") && refused.contains("mokv undo KEY --at "), "{refused}");
    server.say(&["undo", "k", "--at", &lost_time, "--no-ttl"]);
    assert_eq!(server.say(&["get", "k"]), "lost");
    server.stop();
}

#[test]
fn undo_finds_a_deleted_key_in_the_backup_also_after_a_restore() {
    let site = Site::new();
    let server = site.start("a", &[]);
    // The cluster tracks the deletions of these long keys as one range.
    let keys = ["1", "2", "3"].map(|end| "k".repeat(70) + end);
    for key in &keys {
        store(&server, key);
        server.say(&["set", key, "last"]);
        server.say(&["delete", key]);
    }
    for _ in 0..70 {
        server.say(&["set", &keys[2], "v"]);
        server.say(&["delete", &keys[2]]);
    }
    compact(&server);
    server.say(&["undo", &keys[0]]);
    server.stop();
    let server = site.start("b", &["--restore-from", &site.backups]);
    await_safe(&server);
    server.say(&["undo", &keys[1]]);
    assert_eq!(server.say(&["list", "k"]), format!("{}\tlast\n{}\tlast\n", keys[0], keys[1]));
    assert_eq!(server.ask(&["undo", "never"]).code, 3);
    server.stop();
}

#[test]
fn the_undo_of_a_sync_brings_back_ttls_and_leases_and_leaves_new_locks_alone() {
    for keeps_versions in [false, true] {
        let (server, dir) = (Server::start(), directory());
        server.say(&["prefix", "set", if keeps_versions { "c/" } else { "x/" }, "--keep-versions", "5"]);
        let lease = server.say(&["lease", "grant", "1h"]);
        server.say(&["set", "c/a", "1", "--ttl", "1h"]);
        server.say(&["set", "c/b", "1", "--lease", lease.trim()]);
        let bad = server.ask(&["sync", &write(dir.path(), &[("a", "2"), ("b", "2")]), "c/", "--delete"]);
        server.say(&["set", "c/lock", "1", "--ttl", "1h"]);
        if keeps_versions {
            compact(&server);
        }
        let undo = bad.err.lines().find_map(|line| line.strip_prefix("to undo: mokv ")).expect("a command");
        assert_eq!(run(&undo.split(' ').chain(["--yes"]).collect::<Vec<_>>()).code, 0);
        assert_eq!(server.say(&["list", "c/"]), "c/a\t1\nc/b\t1\nc/lock\t1\n");
        let [a, b] = ["c/a", "c/b"].map(|key| json(&server.ask(&["get", key, "-o", "json"])));
        assert!(a["ttl_ms"].as_u64().is_some_and(|ttl_ms| (3_000_000..3_600_000).contains(&ttl_ms)), "{a}");
        assert!(b["lease_id"].to_string().contains(lease.trim()) && a["mod_revision"] == b["mod_revision"], "{a} {b}");
        server.stop();
    }
}

#[test]
fn restore_finds_a_ttl_that_the_kept_versions_have_dropped() {
    let server = Server::start();
    server.say(&["prefix", "set", "k", "--keep-versions", "5"]);
    server.say(&["set", "k", "v"]);
    server.say(&["ttl", "k", "1h"]);
    compact(&server);
    server.say(&["set", "k", "v"]);
    server.say(&["restore", "k", "--revision", "3", "--expiring", "--yes"]);
    assert!(json(&server.ask(&["get", "k", "-o", "json"]))["ttl_ms"].as_u64() > Some(3_000_000));
    server.stop();
}

#[test]
fn a_ttl_is_not_guessed_if_its_renewal_is_no_longer_kept() {
    let server = Server::start();
    server.say(&["prefix", "set", "k", "--keep-versions", "5"]);
    for ttl in ["700h", "1h", "1h"] {
        server.say(&["set", "k", "v", "--ttl", ttl]);
    }
    server.say(&["delete", "k"]);
    compact(&server);
    assert_eq!(server.ask(&["restore", "--prefix", "k", "--revision", "2", "--expiring"]).code, 5);
    assert_eq!(server.ask(&["undo", "k", "--to", "2"]).code, 5);
    server.say(&["restore", "--prefix", "k", "--revision", "3", "--expiring"]);
    assert_eq!(server.say(&["get", "k"]), "v");
    server.stop();
}

#[test]
fn restore_reverts_a_changed_key_that_expires_but_not_one_that_was_created_again() {
    let server = Server::start();
    let set_both = |value| ["c/a", "c/lock"].map(|key| server.say(&["set", key, value, "--ttl", "1h"]));
    set_both("old");
    server.say(&["delete", "c/lock"]);
    set_both("new");
    server.say(&["restore", "--prefix", "c/", "--revision", "2", "--exact", "--expiring", "--yes"]);
    assert_eq!(server.say(&["list", "c/"]), "c/a\told\nc/lock\tnew\n");
    server.stop();
}

#[test]
fn the_time_at_the_prompt_of_a_restore_does_not_extend_a_ttl() {
    let server = Server::start();
    server.say(&["set", "k", "v", "--ttl", "1h"]);
    server.say(&["set", "clock", "v", "--ttl", "1h"]);
    server.say(&["set", "k", "newer"]);
    let (mut keyboard, name) = terminal();
    let screen = || fs::File::options().read(true).write(true).open(&name).expect("the terminal");
    let mut restore = mokv(&["restore", "k", "--revision", "1", "--expiring", "--endpoints", server.endpoint()]);
    let _restore = Killed::spawn(restore.stdin(screen()).stderr(screen()).stdout(screen()));
    drop(restore);
    BufReader::new(&mut keyboard).skip_until(b'?').expect("the prompt");
    let ttl_ms = |key| json(&server.ask(&["get", key, "-o", "json"]))["ttl_ms"].as_u64().expect("a TTL");
    let at_prompt = ttl_ms("clock");
    wait_until("three seconds have passed at the prompt", || ttl_ms("clock") + 3000 < at_prompt);
    keyboard.write_all(b"y\n").expect("typed");
    wait_until("the key is restored", || server.say(&["get", "k"]) == "v");
    assert!(ttl_ms("k") + 2000 < at_prompt);
    server.stop();
}

fn newest_log(site: &Site) -> PathBuf {
    let objects = fs::read_dir(cluster_folder(&site.path("backups")).join("log")).expect("a log").flatten();
    objects.map(|object| object.path()).filter(|path| path.extension().is_none()).max().expect("an object")
}

/// Changes the time in the name of a log object.
fn set_time(object: &Path, time_ms: u64) {
    let name = object.file_name().expect("a name").display().to_string();
    let renamed = name.replace(name.split('-').nth(3).expect("a time"), &time_ms.to_string());
    fs::rename(object, object.with_file_name(renamed)).expect("renamed");
}

#[test]
fn a_restore_by_time_has_a_write_that_overtook_the_first_upload_after_a_restart() {
    let site = Site::new();
    let start = || {
        let more = ["--bootstrap", "--backup-to", &site.backups, "--backup-interval", "60s"];
        let server = Server::start_with(&site.path("a"), &more, &[]);
        await_safe(&server);
        server.say(&["backup", "verify"]);
        server
    };
    start().stop();
    let (server, first_upload) = (start(), newest_log(&site));
    server.say(&["set", "before", "v"]);
    let time = chrono::Utc::now();
    wait_until("that millisecond is over", || chrono::Utc::now().timestamp_millis() > time.timestamp_millis());
    for key in ["after", "last"] {
        server.say(&["set", key, "v"]);
        server.say(&["backup", "verify"]);
    }
    server.stop();
    set_time(&first_upload, time.timestamp_millis().unsigned_abs() + 1);
    assert_eq!(json(&site.restore("b", &["--at", &time.to_rfc3339()]))["keys"], 1);
}

#[tokio::test]
async fn a_read_by_time_waits_for_a_write_that_is_older_than_the_last_upload() {
    let site = Site::new();
    let more = ["--bootstrap", "--backup-to", &site.backups, "--backup-interval", "10s"];
    let server = Server::start_with(&site.path("a"), &more, &[]);
    await_safe(&server);
    server.say(&["set", "k", "old"]);
    server.say(&["backup", "verify"]);
    server.say(&["set", "k", "new"]);
    let time_ms = chrono::Utc::now().timestamp_millis().unsigned_abs();

    // A new leader's first object can have such a late time.
    set_time(&newest_log(&site), time_ms + 1);
    let client = Client::connect(server.endpoint()).expect("an address").with_timeout(WAIT_MAX);
    eventually("the leader has seen the object", async || {
        let spans = client.backup().await.expect("a status").spans;
        spans.last().filter(|span| span.until_ms >= time_ms || span.revision == 2).map(drop).ok_or("not yet")
    })
    .await;

    let past = client.read_past("k", Moment::TimeMs(time_ms)).await.expect("an answer");
    assert_eq!(past.pairs[0].value, "new");
}

#[test]
fn a_time_at_which_a_copy_of_the_disks_ran_has_the_values_of_the_live_cluster() {
    let site = Site::new();
    let live = site.start("a", &[]);
    store(&live, "k");
    live.stop();
    copy(&site.path("a"), &site.path("copy"));
    let live = site.start("a", &[]);
    live.say(&["set", "k", "live"]);
    live.say(&["backup", "verify"]);
    let other = site.start("copy", &[]);
    other.say(&["set", "k", "copy"]);
    await_safe(&other);
    let time = chrono::Utc::now().to_rfc3339();
    store(&other, "later");
    other.stop();
    live.say(&["backup", "verify"]);
    live.say(&["set", "k", "bad"]);
    let restored = live.ask(&["restore", "k", "--at", &time, "--exact", "--yes"]);
    assert!(restored.code == 0 && !restored.err.contains("rolled back"), "{}", restored.err);
    assert_eq!(live.say(&["get", "k"]), "live");
    live.stop();
}
