//! Tests that a purge stays in force when the cluster's disk is rolled back to a time before it.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use mokv_proto::etcd::etcdserverpb::SnapshotRequest;
use mokv_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use mokv_proto::inspect::ListVersionsRequest;
use mokv_proto::inspect::inspect_client::InspectClient;
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::cli::backup_repair::{Site, await_safe, store};
use crate::cli::formats::copy;
use crate::cli::from_etcd::{post, post_with};
use crate::cli::past::compact;
use crate::cli::undo::cluster_folder;
use crate::cli::{free_ports, mokv, run, wait_until};
use crate::support::child::Killed;
use crate::support::server::Server;

/// Purges the value `leaked` of the key `secret`, and rolls the disk of node `a` back. Returns its backup folder.
fn lose_a_purge(site: &Site) -> PathBuf {
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["prefix", "set", "secret", "--keep-versions", "5"]);
    server.say(&["set", "secret", "leaked"]);
    store(&server, "secret");
    roll_back(site, server, |server| {
        store(server, "lost");
        server.say(&["history", "secret", "--purge", "--yes"]);
    });
    cluster_folder(&site.path("backups"))
}

/// Runs `lost` on node `a`, stops the node, and puts its earlier disk back.
fn roll_back(site: &Site, server: Server, lost: impl FnOnce(&Server)) {
    server.stop();
    copy(&site.path("a"), &site.path("image"));
    let server = site.start("a", &[]);
    lost(&server);
    server.stop();
    fs::remove_dir_all(site.path("a")).expect("removed");
    fs::rename(site.path("image"), site.path("a")).expect("rolled back");
}

/// Returns the last file in `dir` whose name begins with `prefix`.
fn newest(dir: &Path, prefix: &str) -> PathBuf {
    let files = fs::read_dir(dir).expect("a directory").flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    files.map(|file| file.path()).max().expect("a file")
}

#[test]
fn a_missing_or_damaged_list_of_purges_is_rebuilt_from_the_log() {
    for contents in [None, Some(""), Some("damaged")] {
        let site = Site::new();
        let list = newest(&lose_a_purge(&site).join("notes"), "purges");
        contents.map_or_else(|| fs::remove_file(&list), |contents| fs::write(&list, contents)).expect("damaged");
        let server = site.start("a", &[]);
        await_safe(&server);
        assert!(server.say(&["backup", "status"]).contains("has lost its list"), "{contents:?}");
        assert!(!server.say(&["history", "secret"]).contains("leaked"), "{contents:?}");
        assert!(server.ask(&["history", "secret", "--revision", "1"]).err.contains("were purged"), "{contents:?}");
        server.stop();
    }
}

#[test]
fn the_old_backup_is_closed_to_clients_if_its_purges_are_unknown() {
    let site = Site::new();
    let folder = lose_a_purge(&site);
    for object in [newest(&folder.join("notes"), "purges"), newest(&folder.join("log"), "")] {
        fs::write(object, "damaged").expect("written");
    }
    let server = site.start("a", &[]);
    let later = store(&server, "other").to_string();
    assert!(server.say(&["backup", "status"]).contains("Repeat any purge"));
    // Drop the kept versions and the history, so that only the backup can answer.
    server.say(&["prefix", "remove", "secret", "--yes"]);
    server.say(&["set", "secret", "newest"]);
    compact(&server);
    let refused = server.ask(&["history", "secret", "--revision", "1"]);
    assert!(refused.code == 5 && refused.err.contains("is incomplete"), "{}{}", refused.out, refused.err);
    assert_eq!(server.say(&["history", "secret", "--revision", &later]), "2\tput\tsecret\tv\n");
    server.stop();
}

#[test]
fn no_read_gets_the_purged_value_before_the_purge_is_repeated() {
    let site = Site::new();
    lose_a_purge(&site);
    // Each of these folders is searched for purges, which gives the reads time to arrive.
    (0..3000).for_each(|id| fs::create_dir(site.path(&format!("backups/{id:032}"))).expect("created"));
    let server = site.start("a", &[]);
    let reads = ["history secret", "history secret --revision 1", "get secret --revision 1", "list s --revision 1"];
    let read = |line: &str| {
        let mut code = 0;
        // If the search takes long, a read fails as unavailable instead of waiting.
        wait_until(line, || {
            let ended = server.ask(&line.split(' ').chain(["--timeout", "60s"]).collect::<Vec<_>>());
            assert!(!ended.out.contains("leaked"), "{line}: {}", ended.out);
            code = ended.code;
            code != 4
        });
        code
    };
    let ended = thread::scope(|scope| {
        reads.map(|line| scope.spawn(move || read(line))).map(|reader| reader.join().expect("a result"))
    });
    assert_eq!(ended, [0, 3, 3, 3]);
    server.stop();
}

#[test]
fn the_leader_replaces_a_lost_list_of_purges() {
    let site = Site::new();
    let server = site.start("a", &[]);
    store(&server, "k");
    let notes = cluster_folder(&site.path("backups")).join("notes");
    fs::remove_file(newest(&notes, "purges")).expect("removed");
    server.say(&["backup", "verify"]);
    assert!(newest(&notes, "purges").is_file());
    server.stop();
}

#[test]
fn a_purged_value_that_a_restore_makes_current_is_purged_when_it_is_replaced() {
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["prefix", "set", "secret", "--keep-versions", "5"]);
    server.say(&["set", "secret", "leaked"]);
    // Unlike a continuous backup, a file does not know of later purges.
    let [file, data_dir] = ["saved.snap", "b"].map(|name| site.path(name).display().to_string());
    server.say(&["snapshot", "save", &file]);
    store(&server, "secret");
    server.say(&["history", "secret", "--purge", "--yes"]);
    server.stop();
    assert_eq!(run(&["snapshot", "restore", &file, "--data-dir", &data_dir, "--name", "b"]).code, 0);
    let server = site.start("b", &[]);
    await_safe(&server);
    let warns = |server: &Server| server.say(&["backup", "status"]).contains("a purged value may be current again");
    assert!(warns(&server));
    server.stop();

    let server = site.start("c", &["--restore-from", &site.backups]);
    await_safe(&server);
    assert_eq!(server.say(&["get", "secret"]), "leaked");
    let before = (store(&server, "secret") - 1).to_string();
    assert!(!server.say(&["history", "secret"]).contains("leaked"));
    for read in [["history", "secret", "--revision", "1"], ["get", "secret", "--revision", &before]] {
        assert_eq!(server.ask(&read).code, 3, "{read:?}");
    }
    assert!(!warns(&server));
    server.stop();
}

#[test]
fn a_restore_from_a_snapshot_in_etcds_format_repeats_only_later_purges() {
    let site = Site::new();
    let server = site.start("a", &[]);
    let replace_and_purge = |key| {
        store(&server, key);
        server.say(&["history", key, "--purge", "--yes"]);
    };
    replace_and_purge("earlier");
    server.say(&["set", "earlier", "good"]);
    server.say(&["set", "secret", "leaked"]);
    let file = site.path("snapshot.db").display().to_string();
    fs::write(&file, Runtime::new().expect("a runtime").block_on(etcd_snapshot(&server))).expect("written");
    replace_and_purge("secret");
    server.stop();
    let data_dir = site.path("b").display().to_string();
    assert_eq!(run(&["snapshot", "restore", &file, "--data-dir", &data_dir, "--name", "b"]).code, 0);
    let server = site.start("b", &[]);
    store(&server, "earlier");
    assert!(server.say(&["history", "earlier"]).contains("good"));
    store(&server, "secret");
    assert!(!server.say(&["history", "secret"]).contains("leaked"));
    server.stop();
}

pub(super) async fn etcd_snapshot(server: &Server) -> Vec<u8> {
    let mut client = MaintenanceClient::connect(format!("http://{}", server.endpoint())).await.expect("a node");
    let (mut pieces, mut file) =
        (client.snapshot(SnapshotRequest {}).await.expect("a stream").into_inner(), Vec::new());
    while let Some(piece) = pieces.message().await.expect("a piece") {
        file.extend(piece.blob);
    }
    file
}

#[test]
fn a_folder_that_lost_all_notes_is_not_taken_for_that_of_an_older_release() {
    let site = Site::new();
    let folder = lose_a_purge(&site);
    fs::remove_dir_all(folder.join("notes")).expect("removed");
    fs::write(newest(&folder.join("log"), ""), "damaged").expect("written");
    let server = site.start("a", &[]);
    await_safe(&server);
    assert!(server.say(&["backup", "status"]).contains("is incomplete"));
    server.stop();
}

#[test]
fn a_node_without_a_leader_serves_old_values_only_if_it_has_every_purge() {
    let (site, port) = (Site::new(), free_ports(9));
    let run_cluster = |commands: &[&[&str]]| {
        let nodes = site.start_three(port, "disks");
        commands.iter().for_each(|command| _ = nodes[0].say(command));
        nodes[0].say(&["backup", "verify"]);
        nodes.into_iter().for_each(Server::stop);
    };
    let read = |node: &Server| node.ask(&["get", "secret", "--revision", "1", "--local", "--timeout", "3s"]);
    run_cluster(&[&["set", "secret", "leaked"], &["set", "secret", "new"]]);
    let alone = site.start_member(port, "disks", 0);
    wait_until("the old value is served", || read(&alone).out == "leaked");
    alone.stop();
    copy(&site.path("disks"), &site.path("image"));
    run_cluster(&[&["history", "secret", "--purge", "--yes"]]);

    let alone = site.start_member(port, "image", 0);
    wait_until("the current value is served", || alone.ask(&["get", "secret", "--local"]).out == "new");
    assert_eq!(read(&alone).out, "");
    assert_eq!(alone.say(&["get", "secret", "secret", "--local"]), "secret\tnew\nsecret\tnew\n");
    wait_until("the status warns", || alone.ask(&["backup", "status"]).out.contains("all old values are withheld"));
    let watched = post(alone.endpoint(), "/v3/watch", r#"{"create_request":{"key":"c2VjcmV0","start_revision":1}}"#);
    assert!(watched.contains("checked for purges"), "{watched}");
    alone.stop();
}

#[test]
fn a_restore_of_the_latest_state_has_a_purge_whose_log_object_is_lost() {
    let site = Site::new();
    let folder = lose_a_purge(&site);
    fs::remove_file(newest(&folder.join("log"), "")).expect("removed");
    assert_eq!(site.restore("b", &[]).code, 0);
    for name in ["b", "c"] {
        let more = ["--bootstrap", "--restore-from", &site.backups];
        let server = Server::start_named(Some(name), free_ports(3), &site.path(name), &more, &[]);
        wait_until("the node serves", || server.is_ready());
        assert_eq!(server.say(&["history", "secret"]), "2\tput\tsecret\tv\n", "{name}");
        server.stop();
    }
}

#[test]
fn old_values_are_withheld_while_the_backup_cannot_be_checked() {
    let site = Site::new();
    lose_a_purge(&site);
    unmount(&site);
    let server = site.start("a", &[]);
    wait_until("the status warns", || server.ask(&["backup", "status"]).out.contains("before revision 2 are withheld"));
    let ask = |line: &str| server.ask(&line.split(' ').collect::<Vec<_>>());
    let listed = ask("history secret");
    assert_eq!((listed.code, &listed.out[..]), (4, "2\tput\tsecret\tv\n"), "{}", listed.err);
    for read in
        ["get secret --revision 1", "history secret --revision 1", "list s --revision 1", "restore secret --revision 1"]
    {
        let refused = ask(&format!("{read} --timeout 2s"));
        assert_eq!((refused.code, &refused.out[..]), (4, ""), "{read}: {}", refused.err);
    }
    // Changes since the start can be watched and undone.
    for write in ["set secret/new 1", "set secret/new 2", "undo secret/new", "set secret newer"] {
        assert_eq!(ask(write).code, 0, "{write}");
    }
    assert!(ask("watch secret/new --revision 1 --count 1").out.starts_with("3\tput"));
    let missed = ask("watch secret --revision 1 --count 1");
    assert!(missed.out.is_empty() && missed.err.contains("compacted"), "{}{}", missed.out, missed.err);

    mount(&site, &server);
    assert_eq!(server.say(&["history", "secret"]), "6\tput\tsecret\tnewer\n");
    assert!(!server.say(&["backup", "status"]).contains("purge"), "a value from after the start is not a purged one");
    server.stop();
}

fn open_session(server: &Server) -> String {
    let answer = post(server.endpoint(), "/v1/sessions", "");
    let (_, id) = answer.split_once("client_id").expect("a session");
    id.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty()).expect("an ID").to_owned()
}

/// Replaces the value of `key` as the first write of `session`. Returns the response, which has the previous value.
fn swap(server: &Server, session: &str, key: &str) -> String {
    let headers = format!("Content-Type: application/json\r\nMokv-Request: {session}/1/1\r\n");
    let body = format!(r#"{{"then": [{{"set": {{"key": "{key}", "value": "new", "return_previous": true}}}}]}}"#);
    post_with(server.endpoint(), "/v1/txn", &headers, &body)
}

#[test]
fn a_retry_does_not_return_a_value_whose_purge_was_rolled_back() {
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    let [of_secret, of_plain, later] = [(); 3].map(|()| open_session(&server));
    for (session, key, value) in [(&of_secret, "secret", "leaked"), (&of_plain, "plain", "harmless")] {
        server.say(&["set", key, value]);
        assert!(swap(&server, session, key).contains(value));
    }
    server.say(&["set", "later", "current"]);
    roll_back(&site, server, |server| {
        store(server, "lost");
        server.say(&["history", "secret", "--purge", "--yes"]);
    });
    unmount(&site);
    let server = site.start("a", &[]);
    wait_until("the status warns", || server.ask(&["backup", "status"]).out.contains("before revision 5 are withheld"));
    let withheld = swap(&server, &of_secret, "secret");
    assert!(withheld.contains("OUTCOME_UNKNOWN") && !withheld.contains("leaked"), "{withheld}");
    assert!(swap(&server, &later, "later").contains("current"), "a new write should return the value that it replaced");

    mount(&site, &server);
    wait_until("the purge is repeated", || swap(&server, &of_secret, "secret").contains("SESSION_EXPIRED"));
    wait_until("other retries work again", || swap(&server, &of_plain, "plain").contains("harmless"));
    server.stop();
}

#[test]
fn a_rolling_restart_withholds_nothing_although_the_backup_is_gone() {
    let (site, port) = (Site::new(), free_ports(9));
    let mut nodes = Vec::from(site.start_three(port, "disks"));
    nodes[0].say(&["set", "k", "old"]);
    store(&nodes[0], "k");
    unmount(&site);
    for node in 0..3 {
        nodes.remove(0).stop();
        let restarted = site.start_member(port, "disks", node);
        let read = || post(restarted.endpoint(), "/v3/kv/range", r#"{"key":"aw==","revision":1}"#);
        wait_until("the node serves the old value", || read().contains("b2xk"));
        nodes.push(restarted);
    }
    nodes.into_iter().for_each(Server::stop);
}

/// Starts node `a` from an image in which `c/1` and `c/2` have the purged value `leaked`. Its backup is unreachable.
fn revive_without_backup(site: &Site) -> Server {
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["set", "c/1", "leaked"]);
    server.say(&["set", "c/2", "leaked"]);
    roll_back(site, server, |server| {
        for key in ["c/1", "c/2"] {
            store(server, key);
            server.say(&["history", key, "--purge", "--yes"]);
        }
    });
    unmount(site);
    site.start("a", &[])
}

fn unmount(site: &Site) {
    fs::rename(&site.backups, site.path("share")).expect("unmounted");
}

fn mount(site: &Site, server: &Server) {
    fs::rename(site.path("share"), &site.backups).expect("mounted");
    await_safe(server);
}

#[test]
fn only_running_watches_get_the_write_that_replaces_a_revived_value() {
    let site = Site::new();
    let mut server = revive_without_backup(&site);
    mount(&site, &server);
    let mut watch = mokv(&["watch", "c/1", "--list-first", "--endpoints", server.endpoint()]);
    let _watch = Killed::spawn(watch.stdout(fs::File::create(site.path("watched")).expect("a file")));
    let has_seen = |value| fs::read_to_string(site.path("watched")).is_ok_and(|text| text.contains(value));
    let mut with_previous =
        mokv(&["watch", "c/1", "--list-first", "--previous", "-ojson", "--endpoints", server.endpoint()]);
    let _with_previous = Killed::spawn(with_previous.stdout(fs::File::create(site.path("json")).expect("a file")));
    let json = || fs::read_to_string(site.path("json")).expect("the output");
    wait_until("the watches run", || has_seen("leaked") && json().contains("leaked"));
    server.say(&["set", "c/1", "fresh"]);
    wait_until("the watch gets the write", || has_seen("3\tput\tc/1\tfresh") && json().contains("fresh"));
    assert_eq!(json().matches("leaked").count(), 1, "only the first listing has the value: {}", json());
    for _ in 0..2 {
        assert_eq!(server.say(&["history", "c/1"]), "3\tput\tc/1\tfresh\n");
        assert_eq!(["get", "list"].map(|read| server.ask(&[read, "c/1", "--revision", "2"]).code), [3, 3]);
        server.stop();
        server = site.start("a", &[]);
    }
    server.stop();
}

#[test]
fn values_that_were_written_after_the_rollback_are_not_taken_for_purged_ones() {
    for is_compacted in [false, true] {
        let site = Site::new();
        let server = revive_without_backup(&site);
        server.say(&["set", "c/1", "good"]);
        server.say(&["set", "c/2", "good"]);
        if is_compacted {
            compact(&server);
        }
        server.stop();
        let server = site.start("a", &[]);
        mount(&site, &server);
        for key in ["c/1", "c/2"] {
            server.say(&["set", key, "typo"]);
            server.say(&["undo", key]);
            assert_eq!(server.say(&["get", key]), "good");
        }
        server.stop();
    }
}

#[test]
fn neither_a_purge_nor_a_repeated_write_before_the_check_hides_a_revived_value() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    server.say(&["history", "c/1", "--purge", "--yes"]);
    server.say(&["set", "c/2", "leaked"]);
    mount(&site, &server);
    for key in ["c/1", "c/2"] {
        server.say(&["set", key, "fresh"]);
        assert!(!server.say(&["history", key]).contains("leaked"), "{key}");
    }
    server.stop();
}

#[test]
fn the_status_warns_if_a_start_finds_no_backup_to_check_for_purges() {
    let site = Site::new();
    fs::remove_dir_all(lose_a_purge(&site)).expect("removed");
    let server = site.start("a", &[]);
    await_safe(&server);
    assert!(server.say(&["backup", "status"]).contains("no earlier backup to check for purges"));
    server.stop();
}

#[test]
fn a_leader_without_a_backup_releases_nothing_on_other_nodes() {
    let (site, port) = (Site::new(), free_ports(9));
    let nodes = site.start_three(port, "disks");
    nodes[0].say(&["set", "k", "old"]);
    store(&nodes[0], "k");
    nodes.into_iter().for_each(Server::stop);
    unmount(&site);
    let leader = Server::start_named(Some("n0"), port, &site.path("disks/n0"), &[], &[]);
    let second = site.start_member(port, "disks", 1);
    wait_until("n0 leads", || second.ask(&["member", "transfer-leader", "n0"]).code == 0);
    let third = site.start_member(port, "disks", 2);
    wait_until("n2 withholds", || third.ask(&["backup", "status"]).out.contains("are withheld"));
    let read = |node: &Server| post(node.endpoint(), "/v3/kv/range", r#"{"key":"aw==","revision":1}"#).contains("b2xk");
    assert_eq!([&leader, &third].map(read), [true, false]);

    // A node with a new location has nothing to check. It serves the value, but releases nothing on n2 either.
    second.stop();
    let moved = ["--backup-to", &format!("{}-new", site.backups)];
    let second = Server::start_named(Some("n1"), port + 3, &site.path("disks/n1"), &moved, &[]);
    wait_until("n1 serves the old value", || read(&second));
    third.stop();
    let third = site.start_member(port, "disks", 2);
    wait_until("n2 withholds again", || third.ask(&["backup", "status"]).out.contains("are withheld"));
    assert!(!read(&third));
    [leader, second, third].into_iter().for_each(Server::stop);
}

#[test]
fn withheld_changes_are_not_called_compacted_and_later_ones_can_be_undone() {
    let site = Site::new();
    let server = site.start("a", &[]);
    server.say(&["set", "k", "old"]);
    server.say(&["set", "k", "v", "--ttl", "1h"]);
    store(&server, "other");
    server.stop();
    unmount(&site);
    let server = site.start("a", &[]);
    let listed = server.ask(&["history", "k"]);
    assert!(listed.code == 4 && listed.err.contains("withheld"), "{}", listed.err);
    let refused = server.ask(&["undo", "k", "--timeout", "2s"]);
    assert!(refused.code == 4 && refused.err.contains("withheld"), "{}", refused.err);
    server.say(&["delete", "k"]);
    assert!(server.say(&["undo", "k"]).contains("with a TTL"));
    mount(&site, &server);
    server.say(&["undo", "k"]);
    assert_eq!(server.ask(&["get", "k"]).code, 3);
    server.say(&["undo", "k", "--to", "1"]);
    assert_eq!(server.say(&["get", "k"]), "old");
    server.stop();
}

#[test]
fn a_sync_that_purges_a_revived_value_warns_that_its_undo_is_incomplete() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    mount(&site, &server);
    fs::create_dir(site.path("source")).expect("created");
    let warns = ["fresh", "later"].map(|value| {
        fs::write(site.path("source/1"), value).expect("written");
        server.ask(&["sync", site.path("source").to_str().expect("UTF-8"), "c/"]).err.contains("may be incomplete")
    });
    assert_eq!(warns, [true, false]);
    server.stop();
}

#[test]
fn a_purge_before_the_check_does_not_replace_the_lost_one() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    server.say(&["set", "c/2", "leaked"]);
    server.say(&["history", "c/2", "--purge", "--yes"]);
    server.say(&["history", "c/1", "--purge", "--yes"]);
    server.say(&["set", "c/1", "fresh"]);
    mount(&site, &server);
    let leaks = |key| server.say(&["history", key]).contains("leaked");
    assert!(!leaks("c/1"));
    server.say(&["set", "c/2", "fresh"]);
    assert!(!leaks("c/2"));
    server.stop();
}

#[test]
fn the_warning_of_withheld_values_hides_no_other_warning() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    mount(&site, &server);
    server.stop();
    unmount(&site);
    let server = site.start("a", &[]);
    let status = || server.ask(&["backup", "status"]).out;
    wait_until("the node withholds", || status().contains("are withheld"));
    assert!(status().contains("a purged value may be current again"), "{}", status());
    server.stop();
}

#[test]
fn purges_that_were_unknown_before_an_upgrade_keep_the_old_backup_closed() {
    let site = Site::new();
    let server = site.start("a", &[]);
    store(&server, "k");
    server.say(&["set", "k", "new"]);
    compact(&server);
    let now_ms = std::time::UNIX_EPOCH.elapsed().expect("a time").as_millis();
    fs::write(cluster_folder(&site.path("backups")).join(format!("notes/unknown-purges-{now_ms}")), "")
        .expect("written");
    let refused = server.ask(&["history", "k", "--revision", "1"]);
    assert!(refused.code == 5 && refused.err.contains("is incomplete"), "{}{}", refused.out, refused.err);
    wait_until("the status warns", || server.ask(&["backup", "status"]).out.contains("Repeat any purge"));
    server.stop();
}

#[test]
fn a_value_that_was_current_after_the_start_is_readable_only_until_the_check() {
    for keeps_versions in [false, true] {
        let site = Site::new();
        let server = revive_without_backup(&site);
        wait_until("the node withholds", || server.ask(&["backup", "status"]).out.contains("are withheld"));
        let ask = |line: &str| server.ask(&line.split(' ').chain(["--timeout", "2s"]).collect::<Vec<_>>());
        if keeps_versions {
            server.say(&["prefix", "set", "c/", "--keep-versions", "5"]);
        }
        for [key, value] in [["c/2", "leaked"], ["c/1", "fresh"], ["c/2", "fresh"]] {
            server.say(&["set", key, value]);
        }
        assert_eq!(ask("get c/1 --revision 2").out, "leaked");
        assert_eq!(ask("get c/1 --revision 1").code, 4);

        mount(&site, &server);
        assert!(post(server.endpoint(), "/v3/kv/range", r#"{"key":"Yy8x","revision":2}"#).contains("compacted"));
        let reads =
            ["history c/1", "history c/2", "get c/1 --revision 2", "get c/2 --revision 3", "undo c/1 --dry-run"];
        let more =
            ["watch c/1 --revision 3 --count 1 --previous -ojson", "history c/2 --revision 3", "list c/ --revision 3"];
        for read in reads.into_iter().chain(more) {
            assert!(!ask(read).out.contains("leaked"), "{read}");
        }
        server.stop();
    }
}

#[test]
fn no_source_or_page_has_a_value_that_was_replaced_before_the_start() {
    let site = Site::new();
    lose_a_purge(&site);
    unmount(&site);
    let server = site.start("a", &[]);
    wait_until("the node withholds", || server.ask(&["backup", "status"]).out.contains("are withheld"));
    server.say(&["set", "secret", "newer"]);
    for is_compacted in [false, true] {
        if is_compacted {
            compact(&server);
        }
        let listed = server.ask(&["history", "secret"]);
        assert_eq!((listed.code, &listed.out[..]), (4, "2\tput\tsecret\tv\n3\tput\tsecret\tnewer\n"));
        for read in ["get secret --revision 1", "history secret --revision 1", "undo secret --to 1 --dry-run"] {
            let refused = server.ask(&read.split(' ').chain(["--timeout", "1s"]).collect::<Vec<_>>());
            assert_eq!((refused.code, &refused.out[..]), (4, ""), "{read}: {}", refused.err);
        }
        let page = Runtime::new().expect("a runtime").block_on(async {
            let mut client = InspectClient::connect(format!("http://{}", server.endpoint())).await.expect("a node");
            let asked = ListVersionsRequest { key: "secret".into(), before_revision: 2, keys_only: false };
            client.list_versions(asked).await.expect("a page").into_inner()
        });
        assert!(page.withheld && page.versions.is_empty(), "{page:?}");
    }
    server.stop();
}

#[test]
fn voters_that_cannot_check_the_backup_do_not_overrule_a_listed_purge() {
    let (site, port) = (Site::new(), free_ports(9));
    let join = format!("127.0.0.1:{port}");
    let without_backup = |disks: &str, node: u16| {
        let (name, more) = (format!("n{node}"), ["--retry-join", &join, "--bootstrap-expect", "3"]);
        Server::start_named(Some(&name), port + 3 * node, &site.path(disks).join(&name), &more, &[])
    };
    let nodes = [0, 1, 2].map(|node| without_backup("disks", node));
    wait_until("all nodes serve", || nodes.iter().all(Server::is_ready));
    nodes[0].say(&["set", "k", "old"]);
    nodes[0].say(&["set", "k", "new"]);
    nodes.into_iter().for_each(Server::stop);
    copy(&site.path("disks"), &site.path("image"));
    let nodes = site.start_three(port, "disks");
    nodes[0].say(&["history", "k", "--purge", "--yes"]);
    await_safe(&nodes[0]);
    nodes.into_iter().for_each(Server::stop);

    let others = [0, 1].map(|node| without_backup("image", node));
    wait_until("two nodes serve", || others.iter().all(Server::is_ready));
    unmount(&site);
    let third = site.start_member(port, "image", 2);
    let read = || post(third.endpoint(), "/v3/kv/range", r#"{"key":"aw==","revision":1}"#);
    wait_until("n2 sees no backup, and serves what the others serve", || read().contains("b2xk"));
    fs::rename(site.path("share"), &site.backups).expect("mounted");
    wait_until("n2 withholds", || third.is_ready() && read().contains("withheld"));
    others.into_iter().chain([third]).for_each(Server::stop);
}

#[test]
fn work_on_current_values_neither_stalls_nor_loses_results_before_the_check() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    wait_until("the node withholds", || server.ask(&["backup", "status"]).out.contains("are withheld"));
    fs::create_dir(site.path("source")).expect("created");
    for file in ["source/1", "source/3", "source/4"] {
        fs::write(site.path(file), "x".repeat(600_000)).expect("written");
    }
    let synced = server.ask(&["sync", site.path("source").to_str().expect("UTF-8"), "c/"]);
    assert!(synced.code == 0 && !synced.err.contains("warning"), "{}", synced.err);
    assert_eq!(server.say(&["list", "c/", "--keys-only", "--revision", "2"]), "c/1\nc/2\n");
    let deletes = ["delete c/1 --previous", "delete c/3 --previous", "delete c/4 --previous"];
    let take: Vec<_> = ["txn"].into_iter().chain(deletes.into_iter().flat_map(|delete| ["--then", delete])).collect();
    assert!(server.ask(&take).out.len() > 1_800_000);

    // After the check, replacing `c/2` purges its value, so the client could not fetch the rest of the result.
    mount(&site, &server);
    let set = format!("set new @{}", site.path("source/1").display());
    let reads_own_write = [&set, "get new", "get new", "delete c/2 --previous"].map(|op| ["--then", op]);
    assert!(server.ask(&[&["txn"], reads_own_write.as_flattened()].concat()).err.contains("Split the transaction"));
    server.stop();
}

#[test]
fn a_get_of_many_keys_reads_one_state_while_they_are_replaced_before_the_check() {
    let site = Site::new();
    let server = site.start("a", &[]);
    let keys: Vec<_> = (0..2000).map(|key| format!("k{key:04}")).collect();
    let lines: Vec<_> = keys.iter().map(|key| format!(r#"{{"key":"{key}","value":"old"}}"#)).collect();
    fs::write(site.path("keys.jsonl"), lines.join("\n")).expect("written");
    await_safe(&server);
    server.say(&["import", site.path("keys.jsonl").to_str().expect("UTF-8")]);
    server.stop();
    unmount(&site);
    let server = site.start("a", &[]);
    wait_until("the node withholds", || server.ask(&["backup", "status"]).out.contains("are withheld"));
    let get: Vec<_> = ["get"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let read = thread::scope(|scope| {
        let reader = scope.spawn(|| server.say(&get));
        // The keys are replaced from the last to the first, so a consistent state has the old values first.
        keys.iter().rev().take_while(|_| !reader.is_finished()).for_each(|key| _ = server.say(&["set", key, "new"]));
        reader.join().expect("the output")
    });
    assert_eq!(read.lines().count(), keys.len());
    assert!(read.lines().is_sorted_by_key(|line| line.ends_with("new")), "{read}");
    server.stop();
}

#[test]
fn kept_versions_answer_for_a_time_between_the_rollback_and_the_check() {
    let site = Site::new();
    let server = revive_without_backup(&site);
    server.say(&["prefix", "set", "k", "--keep-versions", "5"]);
    server.say(&["set", "k", "then"]);
    let now_ms = || std::time::UNIX_EPOCH.elapsed().expect("a time").as_millis();
    let then_ms = now_ms() + 10;
    wait_until("that time has passed", || now_ms() > then_ms + 10);
    server.say(&["set", "k", "later"]);
    mount(&site, &server);
    let at = chrono::DateTime::from_timestamp_millis(then_ms as i64).expect("a time").to_rfc3339();
    assert_eq!(server.say(&["history", "k", "--at", &at]), "3\tput\tk\tthen\n");
    server.stop();
}

/// Purges the value `leaked` after a rollback. The disk `older` has an image from before both. Returns the first folder.
fn purge_after_a_rollback(site: &Site) -> PathBuf {
    let server = site.start("a", &[]);
    server.say(&["set", "secret", "leaked"]);
    store(&server, "secret");
    roll_back(site, server, |server| _ = store(server, "lost"));
    let first = cluster_folder(&site.path("backups"));
    copy(&site.path("a"), &site.path("older"));
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["history", "secret", "--purge", "--yes"]);
    server.stop();
    first
}

#[test]
fn an_image_whose_folder_has_expired_learns_of_later_purges() {
    let site = Site::new();
    fs::remove_dir_all(purge_after_a_rollback(&site)).expect("removed");
    let server = site.start("older", &[]);
    await_safe(&server);
    assert_eq!(server.say(&["history", "secret"]), "2\tput\tsecret\tv\n");
    server.say(&["backup", "verify"]);
    server.stop();
}

/// An operator may make the old folders read-only, to protect the lost writes.
#[test]
fn a_rollback_writes_nothing_into_the_old_folders() {
    let site = Site::new();
    purge_after_a_rollback(&site);
    let paths_in =
        |dir: &Path| Vec::from_iter(fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    let old_folders = paths_in(&site.path("backups"));
    let notes = || BTreeSet::from_iter(old_folders.iter().flat_map(|folder| paths_in(&folder.join("notes"))));
    let (before, server) = (notes(), site.start("older", &[]));
    await_safe(&server);
    server.stop();
    assert!(notes().is_subset(&before), "{:?}", notes());
}

#[test]
fn an_unreadable_folder_of_an_earlier_rollback_is_not_taken_for_another_clusters() {
    let site = Site::new();
    let notes = other_folder(&site, &purge_after_a_rollback(&site)).join("notes");
    // Not even root can list a link that points to itself.
    fs::rename(&notes, site.path("notes")).and_then(|()| symlink(&notes, &notes)).expect("replaced");
    let server = site.start("older", &[]);
    wait_until("the node serves", || server.is_ready());
    let withheld = server.ask(&["history", "secret", "--timeout", "5s"]);
    assert_eq!((withheld.code, withheld.out.contains("leaked")), (4, false), "{}", withheld.err);
    let path = notes.display().to_string();
    wait_until("the status names the folder", || server.ask(&["backup", "status"]).err.contains(&path));
    fs::remove_file(&notes).and_then(|()| fs::rename(site.path("notes"), &notes)).expect("repaired");
    await_safe(&server);
    assert_eq!(server.say(&["history", "secret"]), "2\tput\tsecret\tv\n");
    server.stop();
}

fn other_folder(site: &Site, first: &Path) -> PathBuf {
    let mut folders = fs::read_dir(&site.backups).expect("a directory").flatten().map(|entry| entry.path());
    folders.find(|folder| folder != first && folder.join("base").exists()).expect("a folder")
}

#[test]
fn the_status_warns_if_the_folder_of_an_earlier_rollback_is_gone_or_has_no_notes() {
    for (removed, has_log) in [("", false), ("notes", true)] {
        let site = Site::new();
        fs::remove_dir_all(other_folder(&site, &purge_after_a_rollback(&site)).join(removed)).expect("removed");
        let server = site.start("older", &[]);
        await_safe(&server);
        assert!(server.say(&["backup", "status"]).contains("Repeat any purge"), "{removed}");
        assert_eq!(server.say(&["history", "secret"]).contains("leaked"), !has_log);
        server.stop();
    }
}

#[test]
fn a_cluster_and_its_restored_copy_warn_of_each_others_purges_until_they_are_repeated() {
    let site = Site::new();
    let server = site.start("a", &[]);
    for key in ["first", "second"] {
        server.say(&["prefix", "set", key, "--keep-versions", "5"]);
        server.say(&["set", key, "old"]);
        store(&server, key);
    }
    server.stop();
    assert_eq!(site.restore("b", &[]).code, 0);
    for (purging, other, key) in [("b", "a", "first"), ("a", "b", "second")] {
        let server = site.start(purging, &[]);
        await_safe(&server);
        server.say(&["history", key, "--purge", "--yes"]);
        server.stop();

        let server = site.start(other, &[]);
        let warns = || server.ask(&["backup", "status"]).out.contains("purged in another copy");
        wait_until("the status warns", warns);
        assert!(server.say(&["history", key]).contains("old"), "a drill must not destroy versions");
        for key in ["first", key] {
            server.say(&["history", key, "--purge", "--yes"]);
        }
        wait_until("the warning ends", || !warns());
        server.stop();
    }
}

/// Restores cluster `a` as `b`, which replaces and purges the value `leaked`. Returns the backup folder of `b`.
fn purge_in_a_restored_cluster(site: &Site) -> PathBuf {
    let server = site.start("a", &[]);
    server.say(&["set", "secret", "leaked"]);
    store(&server, "other");
    server.stop();
    let first = cluster_folder(&site.path("backups"));
    assert_eq!(site.restore("b", &[]).code, 0);
    let server = site.start("b", &[]);
    store(&server, "secret");
    server.say(&["history", "secret", "--purge", "--yes"]);
    server.stop();
    other_folder(site, &first)
}

fn await_warning(server: &Server, text: &str) {
    wait_until(text, || server.ask(&["backup", "status"]).out.contains(text));
}

#[test]
fn old_disks_warn_while_the_purges_of_a_restored_cluster_cannot_be_read() {
    for can_be_listed in [false, true] {
        let site = Site::new();
        let notes = purge_in_a_restored_cluster(&site).join("notes");
        let broken = if can_be_listed { newest(&notes, "purges") } else { notes };
        fs::rename(&broken, site.path("intact")).expect("moved");
        if can_be_listed { fs::write(&broken, "damaged") } else { symlink(&broken, &broken) }.expect("replaced");

        let server = site.start("a", &[]);
        await_warning(&server, "cannot read the purges");
        await_safe(&server);
        fs::remove_file(&broken).and_then(|()| fs::rename(site.path("intact"), &broken)).expect("repaired");
        await_warning(&server, "purged in another copy");
        assert!(!server.say(&["backup", "status"]).contains("cannot read the purges"));
        assert!(server.stop_and_say().contains("replace it, and then purge the key"));
    }
}

#[test]
fn only_a_state_from_before_the_warning_warns_of_a_missing_folder_again() {
    let site = Site::new();
    fs::remove_dir_all(other_folder(&site, &purge_after_a_rollback(&site))).expect("removed");
    copy(&site.path("older"), &site.path("unwarned"));
    let warns = |name| {
        let server = site.start(name, &[]);
        await_safe(&server);
        server.stop_and_say().contains("its backup folder is gone")
    };
    assert!(warns("older"));
    assert!(warns("unwarned"));
    assert_eq!(site.restore("b", &[]).code, 0);
    assert!(!warns("b"));
}

#[test]
fn old_disks_and_a_later_restore_warn_if_the_folder_of_a_restored_cluster_has_lost_its_notes() {
    let site = Site::new();
    let restored = purge_in_a_restored_cluster(&site);
    fs::remove_dir_all(restored.join("notes")).expect("removed");
    let server = site.start("a", &[]);
    await_warning(&server, "has no list of purges");
    server.stop();

    let [from, to] = [other_folder(&site, &restored), site.path("c")].map(|path| path.display().to_string());
    assert_eq!(run(&["snapshot", "restore", &from, "--data-dir", &to, "--name", "c"]).code, 0);
    let server = site.start("c", &[]);
    await_warning(&server, "its backup folder is gone or damaged");
    server.stop();
}

#[test]
fn an_unreadable_old_folder_does_not_hide_the_purges_of_a_restored_cluster() {
    let site = Site::new();
    let notes = other_folder(&site, &purge_in_a_restored_cluster(&site)).join("notes");
    assert_eq!(site.restore("c", &[]).code, 0);
    let server = site.start("c", &[]);
    await_safe(&server);
    server.say(&["history", "other", "--purge", "--yes"]);
    server.stop();
    fs::remove_dir_all(&notes).and_then(|()| symlink(&notes, &notes)).expect("replaced");
    let server = site.start("b", &[]);
    await_warning(&server, "purged in another copy");
    await_warning(&server, "cannot read the purges");
    server.stop();
}

#[test]
fn a_running_disk_copy_does_not_make_the_live_cluster_repeat_the_purges_of_a_drill() {
    let site = Site::new();
    purge_in_a_restored_cluster(&site);
    copy(&site.path("a"), &site.path("copy"));
    let live = site.start("a", &[]);
    store(&live, "secret");
    let other = site.start("copy", &[]);
    await_safe(&other);
    other.stop();
    // The command makes the leader check its folder. Its result does not matter.
    live.ask(&["backup", "verify"]);
    await_warning(&live, "moved to a new folder");
    await_safe(&live);
    assert!(live.say(&["history", "secret"]).contains("leaked"));
    await_warning(&live, "purged in another copy");
    live.stop();
}

#[test]
fn a_cluster_does_not_warn_of_its_own_purge_that_a_drill_has_repeated() {
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["set", "secret", "leaked"]);
    store(&server, "secret");
    server.say(&["history", "secret", "--purge", "--yes"]);
    server.stop();
    assert_eq!(site.restore("drill", &["--revision", "1"]).code, 0);
    let server = site.start("drill", &[]);
    await_safe(&server);
    store(&server, "secret");
    // The warning of this second purge shows when the search has finished.
    store(&server, "other");
    server.say(&["history", "other", "--purge", "--yes"]);
    server.stop();

    let server = site.start("a", &[]);
    await_warning(&server, "The leader's log names the keys");
    let log = server.stop_and_say();
    assert_eq!(log.matches("was purged in a copy").count(), 1, "{log}");
}

#[test]
fn a_cluster_that_a_disk_copy_has_displaced_warns_only_of_the_copys_unknown_purges() {
    let site = Site::new();
    let live = site.start("a", &[]);
    store(&live, "k");
    live.stop();
    let first = cluster_folder(&site.path("backups"));
    copy(&site.path("a"), &site.path("copy"));
    let live = site.start("a", &[]);
    store(&live, "later");
    live.signal(Signal::STOP);
    let other = site.start("copy", &[]);
    await_safe(&other);
    other.stop();
    let of_copy = other_folder(&site, &first);
    fs::remove_dir_all(of_copy.join("notes")).expect("removed");
    live.signal(Signal::CONT);
    live.ask(&["backup", "verify"]);
    await_warning(&live, "its backup folder is gone or damaged");
    await_safe(&live);
    live.stop();

    fs::write(newest(&first.join("notes"), "purges"), "damaged").expect("written");
    // The warning of this unreadable folder shows when the search has finished.
    symlink(of_copy.join("notes"), of_copy.join("notes")).expect("created");
    let live = site.start("a", &[]);
    await_warning(&live, "cannot read the purges");
    let log = live.stop_and_say();
    assert_eq!(log.matches("cannot read another cluster's purges").count(), 1, "{log}");
}

#[test]
fn the_repair_of_an_emptied_folder_does_not_repeat_the_purges_of_a_drill() {
    let site = Site::new();
    let own = purge_in_a_restored_cluster(&site);
    assert_eq!(site.restore("drill", &[]).code, 0);
    let server = site.start("drill", &[]);
    await_safe(&server);
    server.say(&["history", "other", "--purge", "--yes"]);
    server.stop();
    let server = site.start("b", &[]);
    await_safe(&server);
    fs::rename(own, site.path("removed")).expect("moved");
    server.ask(&["backup", "verify"]);
    store(&server, "later");
    let log = server.stop_and_say();
    assert!(log.contains("needs repair") && !log.contains("repeated the purge"), "{log}");
}
