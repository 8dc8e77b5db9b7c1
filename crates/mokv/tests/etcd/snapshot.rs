//! Saves snapshots of mökv with `etcdctl`, and restores them into a real etcd and into mökv.

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mokv_proto::etcd::etcdserverpb::request_op::Request;
use mokv_proto::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use serde_json::Value;
use tempfile::TempDir;

use crate::etcd::calls::{Call, Generator};
use crate::etcd::everything;
use crate::etcd::sides::{Side, folder};
use crate::support::child::Command;
use crate::support::command::{Ended, mokv, run};
use crate::support::wait::wait_until;

fn succeeded(ended: Ended) -> String {
    assert_eq!(ended.code, 0, "{}{}", ended.out, ended.err);
    ended.out
}

fn try_etcdctl(side: &Side, line: &str) -> Ended {
    let options = ["--endpoints", &side.address, "--dial-timeout=60s", "--command-timeout=60s"];
    Command::new("etcdctl").args(options).args(line.split(' ')).output().expect("etcdctl").into()
}

fn etcdctl(side: &Side, line: &str) -> String {
    succeeded(try_etcdctl(side, line))
}

/// Runs `etcdutl`. etcd 3.4 has its commands in `etcdctl`.
fn etcdutl(args: &[&str]) -> String {
    let run = |program| Command::new(program).args(args).output();
    succeeded(run("etcdutl").or_else(|_| run("etcdctl")).expect("etcdutl or etcdctl").into())
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

fn path_in(dir: impl AsRef<Path>, name: &str) -> String {
    dir.as_ref().join(name).display().to_string()
}

async fn start_mokv(dir: TempDir) -> Side {
    let mut command = mokv(&["etcd"]);
    command.env("MOKV_PLAIN_CLIENTS", "all");
    Side::with_etcd_flags(command, dir).await
}

async fn restore_etcd(file: &str) -> Side {
    let dir = folder();
    etcdutl(&["snapshot", "restore", file, "--data-dir", &path_in(&dir, "data")]);
    Side::with_etcd_flags(Command::new("etcd"), dir).await
}

async fn restore_mokv(file: &str) -> Side {
    let dir = folder();
    let data = path_in(&dir, "data");
    succeeded(run(&["snapshot", "restore", file, "--data-dir", &data, "--name", "default", "--bump-revision", "0"]));
    start_mokv(dir).await
}

#[tokio::test]
#[ignore = "needs etcd and etcdctl on the PATH"]
async fn etcd_continues_from_a_snapshot_of_mokv() {
    let (mut ours, mut generator, dir) = (start_mokv(folder()).await, Generator::new(3), folder());
    for _ in 0..500 {
        let answer = ours.answer(&generator.next()).await;
        generator.learn(&answer);
    }
    // Write enough for two levels of branch pages, with revisions that are not in key order.
    for batch in 0..30 {
        let put =
            |n: u8| PutRequest { key: vec![b'k', n, batch].into(), value: vec![n; 3000].into(), ..Default::default() };
        let success = (0..100).map(|n| RequestOp { request: Some(Request::RequestPut(put(n))) }).collect();
        ours.answer(&Call::Txn(TxnRequest { success, ..Default::default() })).await.revision().expect("written");
    }
    etcdctl(&ours, &format!("put large {}", "v".repeat(100_000)));
    etcdctl(&ours, "put gone 1");
    etcdctl(&ours, "del gone");
    let file = path_in(&dir, "saved.db");
    etcdctl(&ours, &format!("snapshot save {file}"));

    let (all, leases) = (Call::Range(everything()), Call::Leases(Default::default()));
    let expected = ours.answer(&all).await;
    let revision = expected.revision().expect("a revision");
    assert_eq!(json(&etcdutl(&["snapshot", "status", &file, "-w", "json"]))["revision"], revision);
    let (mut theirs, mut again) = (restore_etcd(&file).await, restore_mokv(&file).await);
    for side in [&mut theirs, &mut again] {
        assert!(side.answer(&all).await == expected, "the keys or the revision differ");
        assert_eq!(side.answer(&leases).await, ours.answer(&leases).await);
        assert!(try_etcdctl(side, &format!("get gone --rev {}", revision - 1)).err.contains("compacted"));
    }

    // etcd now has to merge and free the pages that mökv wrote.
    for side in [&ours, &theirs] {
        etcdctl(side, "del --prefix k");
        etcdctl(side, "put gone 2");
        etcdctl(side, &format!("compact --physical {}", revision + 2));
    }
    etcdctl(&theirs, &format!("snapshot save {file}"));
    etcdutl(&["snapshot", "status", &file]);
    assert_eq!(restore_mokv(&file).await.answer(&all).await, ours.answer(&all).await);
}

#[tokio::test]
#[ignore = "needs etcd and etcdctl on the PATH"]
async fn users_keep_their_passwords_and_permissions() {
    let (ours, dir) = (start_mokv(folder()).await, folder());
    let (file, long) = (path_in(&dir, "saved.db"), "p".repeat(73));
    let setup = format!(
        "user add root:root,user grant-role root root,user add app:app,role add app,user grant-role app app,\
         role grant-permission app readwrite --prefix app/,role grant-permission app read one,\
         user add job:job,user add long:{long},user grant-role long app,\
         role add all,user add all:all,user grant-role all all,role grant-permission all read --prefix "
    );
    setup.split(',').for_each(|line| drop(etcdctl(&ours, line)));
    succeeded(run(&["user", "grant-role", "job", "backup", "--endpoints", &ours.address]));
    etcdctl(&ours, "auth enable");
    assert!(try_etcdctl(&ours, &format!("--user all:all snapshot save {file}")).err.contains("permission denied"));
    etcdctl(&ours, &format!("--user job:job snapshot save {file}"));
    wait_until("the log names the user", || ours.log().contains("hashes of these users: long."));
    let status = run(&["snapshot", "status", &file]);
    assert!(status.code == 0 && status.err.contains("warning: permissions are on"), "{}", status.err);

    let (theirs, again) = (restore_etcd(&file).await, restore_mokv(&file).await);
    for side in [&theirs, &again] {
        for line in ["user list", "role list", "user get app", "role get app", "role get all"] {
            let line = format!("--user root:root {line}");
            assert_eq!(etcdctl(side, &line), etcdctl(&ours, &line));
        }
        for allowed in ["app:app put app/a 1", "app:app get one", "all:all get --prefix "] {
            etcdctl(side, &format!("--user {allowed}"));
        }
        for denied in ["app:app put one 1", "app:app get one2", "all:all put a 1", "job:job get one"] {
            assert!(try_etcdctl(side, &format!("--user {denied}")).err.contains("permission denied"), "{denied}");
        }
        assert!(try_etcdctl(side, "get one").err.contains("user name is empty"));
    }
    let with_argon2 = format!("--user long:{long} get one");
    assert!(try_etcdctl(&theirs, &with_argon2).err.contains("authentication failed"));
    etcdctl(&again, &with_argon2);
}

#[tokio::test]
#[ignore = "needs etcd and etcdctl on the PATH"]
async fn snapshot_from_the_json_gateway_has_leases_for_ttls() {
    let (ours, dir) = (Side::mokv().await, folder());
    succeeded(run(&["set", "short", "v", "--ttl", "1h", "--endpoints", &ours.address]));
    let lines = ours.pages().await.post("maintenance/snapshot", "{}".into()).await;
    let blob = |line| STANDARD.decode(json(line)["result"]["blob"].as_str().expect("a blob")).expect("base64");
    let file = path_in(&dir, "saved.db");
    fs::write(&file, str::from_utf8(&lines).expect("text").lines().flat_map(blob).collect::<Vec<_>>()).expect("a file");

    let theirs = restore_etcd(&file).await;
    let lease = json(&etcdctl(&theirs, "get short -w json"))["kvs"][0]["lease"].as_u64().expect("a lease");
    let terms = json(&etcdctl(&theirs, &format!("lease timetolive {lease:x} -w json")));
    assert!(terms["granted-ttl"].as_u64().is_some_and(|seconds| (3500..=3600).contains(&seconds)), "{terms}");
    etcdctl(&theirs, &format!("lease revoke {lease:x}"));
    assert_eq!(etcdctl(&theirs, "get short"), "");
}
