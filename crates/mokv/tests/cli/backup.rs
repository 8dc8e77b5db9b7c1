//! Tests for saving and restoring snapshots, and for recovering a cluster from a single node.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli::{Ended, free_ports, mokv, run, run_with_stdin, wait_until};
use crate::support::child::Command;
use crate::support::dev::{Dev, cluster_ports, directory};
use crate::support::server::Server;

/// Number of 100 kB values in the large test data set.
const LARGE_PAIRS: usize = 300;

fn json(ended: &Ended) -> Value {
    assert_eq!(ended.code, 0, "{}", ended.err);
    serde_json::from_str(&ended.out).expect("JSON")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn snapshot_is_saved_verified_and_restored() {
    let dir = directory();
    let dev = Dev::start(&dir.path().join("cluster"), cluster_ports());
    let ask = |args: &[&str]| dev.ask(&dev.endpoints(), args);
    assert_eq!(ask(&["set", "greeting", "hello"]).code, 0);
    let copy = dir.path().join("backup.snap");
    let save = || json(&ask(&["snapshot", "save", text(&copy), "--force", "-o", "json"]));
    let mut saved = save();
    assert_eq!((&saved["keys"], &saved["revision"]), (&Value::from(1), &Value::from(1)));
    let there = ask(&["snapshot", "save", text(&copy)]);
    assert!(there.code == 1 && there.err.contains("already exists"), "{}", there.err);
    assert_eq!(ask(&["snapshot", "save", text(&copy), "--force"]).code, 0);

    // Save the snapshot to standard output, as users do with `kubectl exec`.
    let args = ["snapshot", "save", "-", "--endpoints", &dev.endpoints()];
    let piped = dir.path().join("piped.snap");
    wait_until("nothing is written meanwhile", || {
        // Retry until the state hash is stable. A newly formed cluster still writes entries that record its nodes'
        // startups.
        let before = std::mem::replace(&mut saved, save());
        let output = mokv(&args).output().expect("mokv");
        assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("keys 1"), "{output:?}");
        fs::write(&piped, &output.stdout).expect("write");
        saved["state_hash"] == before["state_hash"] && save()["state_hash"] == saved["state_hash"]
    });
    let checked = json(&run(&["snapshot", "status", text(&piped), "-o", "json"]));
    assert_eq!((&checked["state_hash"], &checked["keys"]), (&saved["state_hash"], &saved["keys"]));

    let mut damaged = fs::read(&piped).expect("read");
    *damaged.last_mut().expect("a byte") ^= 1;
    fs::write(&piped, damaged).expect("write");
    let spoilt = dir.path().join("spoilt");
    let restore = ["snapshot", "restore", text(&piped), "--data-dir", text(&spoilt)];
    for args in [&["snapshot", "status", text(&piped)][..], &restore] {
        let refused = run(args);
        assert!(refused.code == 1 && refused.err.contains("damaged"), "{args:?}: {}", refused.err);
    }

    assert_eq!(ask(&["set", "late", "x"]).code, 0);
    let new = dir.path().join("new");
    let restore =
        ["snapshot", "restore", text(&copy), "--data-dir", text(&new), "--name", "n", "--bump-revision", "100"];
    let restored = json(&run(&[&restore[..], &["-o", "json"]].concat()));
    assert_eq!((&restored["keys"], &restored["revision"]), (&Value::from(1), &Value::from(101)));
    assert_ne!(restored["cluster_id"], saved["cluster_id"]);
    let again = run(&restore);
    assert!(again.code == 1 && again.err.contains("empty"), "{}", again.err);

    let server = Server::start_on(&new);
    assert_eq!(server.ask(&["get", "greeting"]).out, "hello");
    assert_eq!(server.ask(&["get", "late"]).code, 3);
    assert!(json(&server.ask(&["set", "new", "x", "-o", "json"]))["revision"].as_u64() > Some(101));
    let status = json(&server.ask(&["status", "-o", "json"]));
    assert_eq!(status[0]["cluster_id"], restored["cluster_id"]);
}

/// Starts a node with about 30 MB of data, so that saving a snapshot takes a noticeable time.
fn large(dir: &Path) -> Server {
    let server = Server::start_at(free_ports(3), &dir.join("data"), &["--bootstrap"], &[]);
    wait_until("it serves", || server.is_ready());
    let value = "x".repeat(100_000);
    let pairs: String = (0..LARGE_PAIRS).map(|key| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")).collect();
    let imported = run_with_stdin(&["import", "-", "--endpoints", server.endpoint()], pairs.as_bytes());
    assert_eq!(imported.code, 0, "{}", imported.err);
    server
}

/// Returns the names of the files in `dir`.
fn files(dir: &Path) -> Vec<String> {
    let entries = dir.read_dir().expect("directory").map(|entry| entry.expect("an entry").file_name());
    entries.map(|name| name.into_string().expect("UTF-8")).collect()
}

/// Simulates cron jobs on several machines that write to the same file on a shared disk.
#[test]
fn concurrent_saves_produce_complete_files() {
    let dir = tempfile::tempdir().expect("directory");
    let server = large(dir.path());
    let shared = dir.path().join("shared");
    fs::create_dir(&shared).expect("directory");
    let file = shared.join("file");
    let write_at_once = |args: &[&str]| {
        let cluster = ["--timeout", "60s", "--endpoints", server.endpoint()];
        let write = || mokv(&[args, &cluster].concat()).spawn().expect("mokv");
        let writing: Vec<_> = (0..4).map(|_| write()).collect();
        for child in writing {
            let ended = Ended::from(child.wait_with_output().expect("mokv"));
            assert_eq!(ended.code, 0, "{args:?}: {}", ended.err);
        }
        assert_eq!(files(&shared), ["file"]);
    };
    for _ in 0..3 {
        write_at_once(&["snapshot", "save", text(&file), "--force"]);
        assert_eq!(json(&run(&["snapshot", "status", text(&file), "-o", "json"]))["keys"], LARGE_PAIRS);
        write_at_once(&["export", text(&file), "--force"]);
        let exported = fs::read_to_string(&file).expect("read");
        assert_eq!(exported.lines().filter(|line| serde_json::from_str::<Value>(line).is_ok()).count(), LARGE_PAIRS);
    }
    server.stop();
}

#[test]
fn failed_or_interrupted_save_keeps_previous_backup() {
    let dir = tempfile::tempdir().expect("directory");
    let server = large(dir.path());
    let backups = dir.path().join("backups");
    fs::create_dir(&backups).expect("directory");
    let file = backups.join("file");
    fs::write(&file, "of yesterday").expect("write");
    let is_as_before = || files(&backups) == ["file"] && fs::read(&file).expect("read") == b"of yesterday";
    let args = ["snapshot", "save", text(&file), "--force", "--endpoints", server.endpoint()];

    // Simulate a full disk by limiting the file size to 1000 blocks of 512 bytes.
    let mut limited = Command::new("sh");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 1000; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_mokv")]).args(args);
    let ended = Ended::from(limited.output().expect("sh"));
    assert_eq!(ended.code, 1, "{}", ended.err);
    assert!(ended.err.contains(&format!("can't write {}: File too large", text(&file))), "{}", ended.err);
    assert!(is_as_before());

    wait_until("a save is interrupted while it writes", || {
        fs::write(&file, "of yesterday").expect("write");
        let mut child = mokv(&args).spawn().expect("mokv");
        while files(&backups).len() == 1 && child.try_wait().expect("mokv").is_none() {}
        child.signal(Signal::TERM);
        let ended = child.wait().expect("mokv");
        // Try again if the save finished before the signal arrived.
        !ended.success() && {
            assert_eq!(ended.code(), Some(128 + Signal::TERM.as_raw()));
            assert!(is_as_before(), "{:?}", files(&backups));
            true
        }
    });
    server.stop();
}

#[test]
fn recovers_cluster_from_single_node() {
    let dir = directory();
    let cluster = dir.path().join("cluster");
    let dev = Dev::start(&cluster, crate::support::dev::cluster_ports());
    assert_eq!(dev.ask(&dev.endpoints(), &["set", "greeting", "hello"]).code, 0);
    dev.wait_until_whole();
    let left = cluster.join("node-1");
    let recover = ["recover", "--data-dir", text(&left), "-o", "json"];
    let agreed = [&recover[..], &["--i-understand-that-writes-may-be-lost"]].concat();
    let running = run(&agreed);
    assert!(running.code == 1 && running.err.contains("in use"), "{}", running.err);

    drop(dev);
    let mut asked = run(&recover);
    wait_until("the nodes have ended", || {
        asked = run(&recover);
        !asked.err.contains("in use")
    });
    assert!(asked.code != 0 && asked.out.is_empty(), "{}", asked.out);
    for said in ["node-1", "1 key", "node-0", "node-2", "nothing was changed"] {
        assert!(asked.err.contains(said), "{said}: {}", asked.err);
    }
    let made = json(&run(&agreed));
    assert_eq!(made["keys"], 1);
    let server = Server::start_on(&left);
    assert_eq!(server.ask(&["get", "greeting"]).out, "hello");
    assert_eq!(json(&server.ask(&["member", "list", "-o", "json"])).as_array().map(Vec::len), Some(1));
}
