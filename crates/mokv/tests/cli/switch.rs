//! Tests that a copy between etcd and mökv keeps what clients do at its target. A mökv node stands in for etcd.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::cli::from_etcd::post;
use crate::cli::{Ended, free_ports, mokv, wait_until};
use crate::support::child::{Command, Killed};
use crate::support::dev::directory;
use crate::support::server::Server;

struct Clusters {
    etcd: Server,
    mokv: Server,
    dir: TempDir,
}

/// An import that follows etcd's changes.
struct Following {
    child: Killed,
    log: PathBuf,
}

impl Clusters {
    fn start(etcd_settings: &[&str]) -> Self {
        let dir = directory();
        let [etcd, mokv] = [("etcd", etcd_settings), ("mokv", &[])].map(|(name, settings)| {
            let server =
                Server::start_at(free_ports(3), &dir.path().join(name), &[&["--bootstrap"], settings].concat(), &[]);
            wait_until("the etcd API is enabled", || {
                post(server.endpoint(), "/v3/lease/leases", "{}").contains(" 200 ")
            });
            server
        });
        Self { etcd, mokv, dir }
    }

    fn command(&self, name: &str, option: &str, more: &[&str]) -> Command {
        let mut command = mokv(&[name, option, self.etcd.endpoint(), "--endpoints", self.mokv.endpoint()]);
        command.args(more).env("XDG_STATE_HOME", self.dir.path());
        command
    }

    fn import_once(&self, more: &[&str]) -> Ended {
        self.command("import", "--from-etcd", more).arg("--once").output().expect("mokv").into()
    }

    fn export(&self, more: &[&str]) -> Ended {
        self.command("export", "--to-etcd", more).output().expect("mokv").into()
    }

    fn follow(&self, more: &[&str]) -> Following {
        let log = self.dir.path().join("import.log");
        let mut command = self.command("import", "--from-etcd", more);
        let child = Killed::spawn(command.stdout(Stdio::null()).stderr(File::create(&log).expect("a file")));
        let following = Following { child, log };
        wait_until("the import follows", || following.said().contains("following etcd's changes"));
        following
    }

    /// Waits until the import has processed all changes that etcd has had so far.
    fn catch_up(&self, marker: &str) {
        run(&self.etcd, &format!("set marker {marker}"));
        wait_until("the marker is copied", || self.mokv.ask(&["get", "marker"]).out == marker);
    }
}

impl Following {
    fn said(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    fn stop(mut self) -> (Option<i32>, String) {
        self.child.signal(Signal::TERM);
        (self.child.wait().expect("mokv").code(), self.said())
    }
}

/// Runs the `;`-separated commands on `server`, and returns the output of the last one.
fn run(server: &Server, commands: &str) -> String {
    let mut out = String::new();
    for command in commands.split(';') {
        let ended = server.ask(&command.split_whitespace().collect::<Vec<_>>());
        assert_eq!(ended.code, 0, "{command}: {}", ended.err);
        out = ended.out;
    }
    out
}

/// Calls `/v3/lease/CALL` for the lease `id`. `ttl` matters only for a grant.
fn lease(server: &Server, call: &str, id: u64, ttl: u64) -> String {
    post(server.endpoint(), &format!("/v3/lease/{call}"), &format!(r#"{{"ID": {id}, "TTL": {ttl}}}"#))
}

#[test]
fn changes_made_in_mokv_survive_the_end_of_the_import_and_a_second_run() {
    let both = Clusters::start(&[]);
    run(&both.etcd, "set k/balance 100; set k/job todo; set k/later old; set k/same 1");
    let following = both.follow(&["--delete-others"]);
    run(&both.mokv, "set k/balance 70; delete k/job; set k/new 1");
    let (code, said) = following.stop();
    assert!(code == Some(0) && said.contains("kept 2 keys changed or deleted in mökv"), "{said}");
    assert_eq!(run(&both.mokv, "list"), "k/balance\t70\nk/later\told\nk/new\t1\nk/same\t1\n");

    run(&both.etcd, "set k/later new; delete k/same");
    assert_eq!(both.import_once(&["--overwrite", "--prefix", "other/"]).code, 0);
    let again = both.import_once(&[]);
    assert_eq!(again.code, 0, "{}", again.err);
    assert_eq!(run(&both.mokv, "list"), "k/balance\t70\nk/later\tnew\nk/new\t1\n");
}

#[test]
fn a_key_changed_in_both_clusters_is_reported_and_kept() {
    let both = Clusters::start(&[]);
    run(&both.etcd, "set k/set 1; set k/deleted 1; set k/other 1");
    let following = both.follow(&[]);
    run(&both.mokv, "set k/set mokv; set k/deleted mokv; set k/created mokv");
    let changes = ["set k/set etcd", "delete k/deleted", "set k/created etcd", "set k/other 2"];
    let txn: Vec<_> = ["txn"].into_iter().chain(changes.into_iter().flat_map(|change| ["--then", change])).collect();
    assert_eq!(both.etcd.ask(&txn).code, 0);
    both.catch_up("1");
    let kept = "k/created\tmokv\nk/deleted\tmokv\nk/other\t2\nk/set\tmokv\n";
    assert_eq!(run(&both.mokv, "list k/"), kept);
    let (code, said) = following.stop();
    assert!(
        code == Some(5) && said.contains("k/set was changed in both") && said.contains("3 keys could not"),
        "{said}"
    );
    assert_eq!(run(&both.mokv, "list k/"), kept);

    assert_eq!(both.import_once(&["--overwrite", "--delete-others"]).code, 0);
    assert_eq!(run(&both.mokv, "list"), run(&both.etcd, "list"));
}

#[test]
fn a_lease_that_is_renewed_in_mokv_outlives_its_expiry_in_etcd() {
    let both = Clusters::start(&[]);
    let following = both.follow(&[]);
    for id in [1, 2] {
        lease(&both.etcd, "grant", id, 10);
        run(&both.etcd, &format!("set held/{id} old --lease {id}"));
    }
    // The holder of lease 1 has moved to mökv. The holder of lease 2 has died, and another client takes its key.
    let renew = || assert!(lease(&both.mokv, "keepalive", 1, 0).contains(r#""TTL":"10""#));
    both.catch_up("1");
    wait_until("both leases expire in etcd", || {
        renew();
        run(&both.etcd, "count held/") == "0\n"
    });
    both.catch_up("2");
    run(&both.etcd, "set held/2 new");
    wait_until("the new holder's key is copied", || {
        renew();
        both.mokv.ask(&["get", "held/2"]).out == "new"
    });
    let (code, said) = following.stop();
    assert_eq!((code, run(&both.mokv, "get held/1").as_str()), (Some(0), "old"), "{said}");
}

#[test]
fn a_revoked_lease_loses_its_keys_and_does_not_come_back() {
    let both = Clusters::start(&[]);
    for id in [1, 2] {
        lease(&both.etcd, "grant", id, 3600);
        run(&both.etcd, &format!("set held/{id} v --lease {id}"));
    }
    let following = both.follow(&[]);
    lease(&both.etcd, "revoke", 1, 0);
    lease(&both.mokv, "revoke", 2, 0);
    both.catch_up("1");
    assert_eq!(following.stop().0, Some(0));
    assert_eq!(both.import_once(&[]).code, 0);
    assert_eq!(run(&both.mokv, "count held/"), "0\n");
}

#[test]
fn keys_that_expired_in_mokv_between_two_runs_are_copied_again() {
    let both = Clusters::start(&[]);
    lease(&both.etcd, "grant", 1, 10);
    run(&both.etcd, "set held v --lease 1");
    assert_eq!(both.import_once(&["--prefix", "held"]).code, 0);
    wait_until("the key expires in mökv", || {
        lease(&both.etcd, "keepalive", 1, 0);
        both.mokv.ask(&["get", "held"]).code == 3
    });
    assert_eq!(both.import_once(&["--prefix", "held"]).code, 0);
    assert_eq!(run(&both.mokv, "get held"), "v");
}

#[test]
fn a_second_run_leaves_a_key_to_its_previous_lease_until_that_expires() {
    let both = Clusters::start(&[]);
    lease(&both.etcd, "grant", 1, 10);
    run(&both.etcd, "set leader old --lease 1");
    assert_eq!(both.import_once(&[]).code, 0);
    wait_until("the lease expires in etcd", || {
        lease(&both.mokv, "keepalive", 1, 0);
        both.etcd.ask(&["get", "leader"]).code == 3
    });
    run(&both.etcd, "set leader new");
    lease(&both.mokv, "keepalive", 1, 0);
    let again = both.import_once(&[]);
    assert!(again.code == 0 && again.err.contains("for the previous lease of 1 key to expire"), "{}", again.err);
    assert_eq!(run(&both.mokv, "get leader"), "new");
    assert!(lease(&both.mokv, "timetolive", 1, 0).contains(r#""TTL":"-1""#), "the previous lease should have ended");
}

#[test]
fn the_queue_of_a_lock_keeps_its_order() {
    let both = Clusters::start(&[]);
    for id in [3, 1, 2] {
        lease(&both.etcd, "grant", id, 3600);
        run(&both.etcd, &format!("set lock/{id} v --lease {id}"));
    }
    assert_eq!(both.import_once(&[]).code, 0);
    let created = [3, 1, 2].map(|id| {
        let pair: serde_json::Value =
            serde_json::from_str(&run(&both.mokv, &format!("get lock/{id} -o json"))).expect("JSON");
        pair["create_revision"].as_u64().expect("a revision")
    });
    assert!(created.is_sorted_by(|one, next| one < next), "{created:?}");
}

#[test]
fn export_keeps_ttls_and_respects_the_limits_of_etcd() {
    let both = Clusters::start(&["--max-request-bytes", "8KiB", "--max-txn-ops", "2"]);
    let (fits, too_large) = ("x".repeat(5_000), "x".repeat(9_000));
    run(
        &both.mokv,
        &format!("set a/1 {fits}; set a/2 {fits}; set a/3 {too_large}; set a/4 v; set a/5 v --ttl 1h; set b v"),
    );
    let exported = both.export(&["--prefix", "a/"]);
    assert!(exported.code == 5 && exported.err.contains("a/3 exceeds the request size limit"), "{}", exported.err);
    assert_eq!(run(&both.etcd, "list --keys-only"), "a/1\na/2\na/4\na/5\n");

    let pair: serde_json::Value = serde_json::from_str(&run(&both.etcd, "get a/5 -o json")).expect("JSON");
    let id = pair["lease_id"].to_string().trim_matches('"').parse().expect("a lease");
    let found = lease(&both.etcd, "timetolive", id, 0);
    let ttl: Option<u64> =
        found.split(r#""grantedTTL":""#).nth(1).and_then(|rest| rest.split('"').next()?.parse().ok());
    assert!(ttl.is_some_and(|ttl| (3500..=3601).contains(&ttl)), "{found}");
}

#[test]
fn a_copy_stays_within_its_prefix_and_needs_two_clusters() {
    let both = Clusters::start(&[]);
    run(&both.etcd, "set a 1; set marker 0; set z 1");
    run(&both.mokv, "set own 1");
    let following = both.follow(&["--prefix", "m", "--delete-others"]);
    run(&both.etcd, "set n 1");
    both.catch_up("1");
    assert_eq!(following.stop().0, Some(0));
    assert_eq!(run(&both.mokv, "list --keys-only"), "marker\nown\n");

    let itself = both.mokv.endpoint().replace("127.0.0.1", "localhost");
    for args in [["import", "--from-etcd", &itself], ["export", "--to-etcd", &itself]] {
        let mut command = mokv(&[&args[..], &["--endpoints", both.mokv.endpoint()]].concat());
        let refused = Ended::from(command.env("XDG_STATE_HOME", both.dir.path()).output().expect("mokv"));
        assert!(refused.code == 2 && refused.err.contains("the same cluster"), "{}", refused.err);
    }
}
