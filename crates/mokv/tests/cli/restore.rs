//! Tests for revisions, TTLs and purges after a restore, and for restoring the same backup on several machines.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::stream;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::cli::backup_repair::{Site, await_safe, store};
use crate::cli::lost_purges::etcd_snapshot;
use crate::cli::names::members;
use crate::cli::undo::cluster_folder;
use crate::cli::{free_ports, run, wait_until};
use crate::support::server::Server;

/// Creates a backup that contains the key `k`. Returns the backup's path and revision.
fn backup(dir: &Path) -> (PathBuf, u64) {
    let (file, data_dir) = (dir.join("backup.snap"), dir.join("source"));
    let source = Server::start_at(free_ports(3), &data_dir, &["--bootstrap"], &[]);
    wait_until("the source serves", || source.ask(&["set", "k", "v"]).code == 0);
    let saved = source.ask(&["snapshot", "save", text(&file), "-o", "json"]);
    assert_eq!(saved.code, 0, "{}", saved.err);
    source.stop();
    (file, revision(&saved.out))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn revision(json: &str) -> u64 {
    let answer: Value = serde_json::from_str(json).expect("JSON");
    answer["revision"].as_u64().expect("a revision")
}

/// Restores `source` into the directory `name` beside it, and starts a node there.
fn restored(source: &Path, name: &str, more: &[&str]) -> Server {
    let data_dir = source.with_file_name(name);
    let made =
        run(&[&["snapshot", "restore", text(source), "--data-dir", text(&data_dir), "--name", "n"], more].concat());
    assert_eq!(made.code, 0, "{}", made.err);
    Server::start_on(&data_dir)
}

#[test]
fn a_second_restore_of_a_file_repeats_no_revision() {
    let dir = tempfile::tempdir().expect("directory");
    let (file, _) = backup(dir.path());
    let [first, second] = ["first", "second"].map(|name| {
        let server = restored(&file, name, &[]);
        let revisions = [0; 3].map(|_| revision(&server.say(&["set", "lock", "held", "-o", "json"])));
        server.stop();
        revisions
    });
    assert!(first[2] < second[0] && second[2] < 1 << 53, "{first:?} and {second:?}");
}

#[test]
fn a_ttl_counts_the_time_until_a_restart_or_a_restore() {
    const TTL: Duration = Duration::from_secs(10);
    let site = Site::new();
    let server = site.start("a", &[]);
    await_safe(&server);
    let ttl = format!("{}s", TTL.as_secs());
    let lease = server.say(&["lease", "grant", &ttl]);
    server.say(&["set", "leased", "v", "--lease", lease.trim()]);
    server.say(&["set", "token", "v", "--ttl", &ttl]);
    server.say(&["set", "deleted", "v", "--ttl", &ttl]);
    let written = Instant::now();
    server.say(&["delete", "deleted"]);
    server.say(&["set", "lasting", "v", "--ttl", "30d"]);
    let [file, of_etcd] = ["saved.snap", "saved.db"].map(|name| site.path(name));
    server.say(&["snapshot", "save", text(&file)]);
    fs::write(&of_etcd, Runtime::new().expect("a runtime").block_on(etcd_snapshot(&server))).expect("written");
    await_safe(&server);
    server.stop();

    let sources = [(text(&file), "of-file"), (text(&of_etcd), "of-etcd"), (site.backups.as_str(), "of-backup")];
    for (source, name) in sources.into_iter().chain([(text(&file), "kept")]) {
        let data_dir = site.path(name);
        let restore = ["snapshot", "restore", source, "--data-dir", text(&data_dir), "--name", "a", "--keep-ttls"];
        assert_eq!(run(&restore[..restore.len() - usize::from(name != "kept")]).code, 0);
    }
    wait_until("the TTL has passed", || written.elapsed() > TTL + Duration::from_millis(100));
    for name in ["a", "of-file", "of-etcd", "of-backup", "kept"] {
        let server = Server::start_named(Some("a"), free_ports(3), &site.path(name), &[], &[]);
        wait_until("it serves", || server.is_ready());
        let listed = server.say(&["export", "-"]);
        let found = ["leased", "lasting", "token"].map(|key| listed.contains(&format!("\"{key}\"")));
        assert_eq!(found, [true, true, name == "kept"], "{name}: {listed}");
        if name == "a" {
            let refused = server.ask(&["undo", "deleted"]);
            assert!(refused.err.contains("TTL"), "an undo must not revive an expired key: {}", refused.err);
        }
        server.stop();
    }
}

#[test]
fn a_restore_of_an_earlier_moment_applies_the_later_purges() {
    let site = Site::new();
    let purge = |server: &Server, key| server.say(&["history", key, "--purge", "--yes"]);
    let server = site.start("a", &[]);
    await_safe(&server);
    server.say(&["prefix", "set", "c/", "--keep-versions", "5"]);
    for key in ["c/current", "c/replaced", "c/in-successor"] {
        server.say(&["set", key, "leaked"]);
    }
    let moment = store(&server, "c/replaced").to_string();
    store(&server, "c/current");
    purge(&server, "c/current");
    purge(&server, "c/replaced");
    server.stop();
    let folder = cluster_folder(&site.path("backups"));
    assert_eq!(site.restore("b", &[]).code, 0);
    let server = site.start("b", &[]);
    store(&server, "c/in-successor");
    purge(&server, "c/in-successor");
    server.stop();

    let check = |source: &str, name: &str| {
        let data_dir = site.path(name);
        let made =
            run(&["snapshot", "restore", source, "--revision", &moment, "--data-dir", text(&data_dir), "--name", "n"]);
        assert!(made.code == 0 && made.err.matches("was left out").count() == 2, "{name}: {}", made.err);
        let server = Server::start_on(&data_dir);
        assert_eq!(server.say(&["get", "c/replaced"]), "v");
        assert!(!server.say(&["export", "-"]).contains("leaked"), "{name}");
        for key in ["c/current", "c/replaced", "c/in-successor"] {
            assert!(!server.ask(&["history", key]).out.contains("leaked"), "{name}: {key}");
        }
        server.stop();
    };
    check(&site.backups, "of-location");
    check(text(&folder), "of-folder");
    let notes = fs::read_dir(folder.join("notes")).expect("a directory").flatten();
    let lists = notes.filter(|note| note.file_name().to_string_lossy().starts_with("purges"));
    lists.for_each(|list| fs::write(list.path(), "damaged").expect("written"));
    check(&site.backups, "without-list");
}

/// Resuming an old watch after a restore must fail, because the client may have seen revisions that are missing from
/// the backup.
#[test]
fn watch_from_before_restore_reports_compaction() {
    let dir = tempfile::tempdir().expect("directory");
    let (file, saved) = backup(dir.path());
    let restore = |name: &str, more: &[&str]| {
        let data_dir = dir.path().join(name);
        let restore = ["snapshot", "restore", text(&file), "--data-dir", text(&data_dir), "--name", "n", "-o", "json"];
        let restored = run(&[&restore[..], more].concat());
        assert_eq!(restored.code, 0, "{}", restored.err);
        (data_dir, revision(&restored.out))
    };
    assert_eq!(restore("for-reading", &["--bump-revision", "0"]).1, saved);

    let (data_dir, restored) = restore("new", &[]);
    assert!(restored > saved + 1_000_000_000, "{restored}");
    let server = Server::start_on(&data_dir);
    wait_until("it serves", || server.ask(&["get", "k"]).out == "v");
    for seen in [saved, saved + 1000] {
        let watch = server.ask(&["watch", "--all", "--revision", &seen.to_string()]);
        assert_eq!(watch.code, 3, "from {seen}: {}", watch.err);
    }
    let runtime = Runtime::new().expect("threads");
    for seen in [saved, saved + 1000] {
        let compacted = runtime.block_on(etcd_watch(server.endpoint(), seen));
        assert!(compacted > seen, "a watch of etcd's API from {seen} goes on from {compacted}");
    }
    assert!(revision(&server.ask(&["set", "k", "w", "-o", "json"]).out) > restored);
}

/// Starts a watch through the etcd API, waits for it to be cancelled, and returns the reported compaction revision.
async fn etcd_watch(endpoint: &str, start_revision: u64) -> u64 {
    let mut client = WatchClient::connect(format!("http://{endpoint}")).await.expect("a node");
    let start_revision = start_revision.cast_signed();
    let create = WatchCreateRequest { key: "k".into(), start_revision, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::StreamExt::chain(stream::iter([request]), stream::pending());
    let mut answers = client.watch(requests).await.expect("a stream").into_inner();
    loop {
        let answer = answers.message().await.expect("an answer").expect("an answer");
        if answer.canceled {
            return answer.compact_revision.cast_unsigned();
        }
        assert!(answer.created && answer.events.is_empty(), "{answer:?}");
    }
}

/// Three nodes that were each restored from the same backup. This is the normal procedure for etcd, but a mistake with
/// mökv.
struct Restored {
    dir: TempDir,
    port: u16,
    join: String,
}

impl Restored {
    fn new() -> Self {
        let port = free_ports(9);
        let join = [0, 3, 6].map(|offset| format!("127.0.0.1:{}", port + offset)).join(",");
        let restored = Self { dir: tempfile::tempdir().expect("directory"), port, join };
        let (file, _) = backup(restored.dir.path());
        for node in 0..3 {
            let (name, data_dir) = (name(node), restored.data_dir(node));
            let made = run(&["snapshot", "restore", text(&file), "--data-dir", text(&data_dir), "--name", &name]);
            assert_eq!(made.code, 0, "{}", made.err);
            let start = format!("mokv --data-dir {} --node-name {name} ", data_dir.display());
            assert!(made.err.contains(&start) && made.err.contains(" --retry-join "), "{}", made.err);
        }
        restored
    }

    fn data_dir(&self, node: u16) -> PathBuf {
        self.dir.path().join(name(node))
    }

    fn start(&self, node: u16) -> Server {
        let more = ["--retry-join", &self.join];
        Server::start_named(Some(&name(node)), self.port + 3 * node, &self.data_dir(node), &more, &[])
    }

    /// Moves the node's data directory aside and starts the node with an empty one.
    fn start_empty(&self, node: u16) -> Server {
        fs::rename(self.data_dir(node), self.dir.path().join(format!("{}.old", name(node)))).expect("rename");
        self.start(node)
    }
}

fn name(node: u16) -> String {
    format!("n{node}")
}

fn refuses_as_copy(server: &Server) -> bool {
    let readiness = server.probe("/readyz");
    readiness.starts_with("HTTP/1.1 503") && readiness.contains("were restored from the same cluster")
}

#[test]
fn separately_restored_nodes_reject_clients_until_one_remains() {
    let restored = Restored::new();
    let [first, second, third] = [0, 1, 2].map(|node| restored.start(node));
    wait_until("all refuse clients", || [&first, &second, &third].into_iter().all(refuses_as_copy));
    for command in [&["set", "k", "w"][..], &["get", "k"], &["get", "k", "--local"]] {
        let ended = first.ask(&[command, &["--timeout", "1s"]].concat());
        assert_eq!(ended.code, 4, "{command:?}: {} {}", ended.out, ended.err);
    }
    let readiness = first.probe("/readyz");
    let moved = format!("mv {0} {0}.old", restored.data_dir(0).display());
    assert!(readiness.contains(&moved) && readiness.contains("--retry-join"), "{readiness}");

    second.stop();
    let second = restored.start_empty(1);
    wait_until("an empty node waits", || second.probe("/readyz").contains("to add this node"));
    assert!(refuses_as_copy(&first) && refuses_as_copy(&third), "two are still alone");
    third.stop();
    let third = restored.start_empty(2);
    wait_until("the others have joined the first", || [&first, &second, &third].into_iter().all(Server::is_ready));
    assert_eq!(members(&first).len(), 3);
    assert_eq!(third.ask(&["get", "k"]).out, "v");
    [first, second, third].into_iter().for_each(Server::stop);
}

#[test]
fn restored_multi_node_cluster_keeps_serving_despite_duplicate_restore() {
    let restored = Restored::new();
    let first = restored.start(0);
    let second = restored.start_empty(1);
    wait_until("the second has joined", || second.is_ready() && members(&first).len() == 2);
    let third = restored.start(2);
    wait_until("the third refuses clients", || refuses_as_copy(&third));
    wait_until("the first warns", || first.ask(&["status"]).out.contains("two clusters share one gossip"));
    assert_eq!(first.ask(&["set", "k", "w"]).code, 0);
    assert_eq!(second.ask(&["get", "k"]).out, "w");
    [first, second, third].into_iter().for_each(Server::stop);
}
