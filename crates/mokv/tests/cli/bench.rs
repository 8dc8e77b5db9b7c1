//! Tests for `mokv bench`.

use std::fs;
use std::net::TcpListener;

use crate::cli::run;
use crate::support::shell::Shell;

const SHORT_RUN: [&str; 5] = ["bench", "--duration=1s", "--clients=2", "--keys=3", "--watchers=2"];

#[test]
fn every_workload_runs_on_both_apis_and_deletes_its_keys() {
    let shell = Shell::start();
    for api in ["mokv", "etcd"] {
        for (workload, counted) in [("set", "writes"), ("get", "reads"), ("txn", "transactions"), ("watch", "events")] {
            let report = shell.json(&[&SHORT_RUN[..], &["--api", api, "--workload", workload]].concat());
            assert!(report[format!("{counted}_per_second")].as_u64() > Some(0), "{api} {workload}: {report}");
            assert_eq!(report["failed"], 0);
            shell.expect(&["count"], 0, "0\n");
        }
    }
}

#[test]
fn a_fixed_rate_is_not_exceeded_and_is_plotted() {
    let (shell, dir) = (Shell::start(), tempfile::tempdir().expect("a directory"));
    let plot = dir.path().join("latency.svg");
    let more = ["--workload=set", "--rate=20", "--keep-keys", "--plot", plot.to_str().expect("UTF-8")];
    let report = shell.json(&[&SHORT_RUN[..], &more].concat());
    assert!(report["writes_per_second"].as_u64().is_some_and(|rate| rate <= 20), "{report}");
    assert!(fs::read_to_string(plot).expect("a plot").contains("<polyline"));
    assert_ne!(shell.ask(&["count"]).out, "0\n");
}

#[test]
fn a_server_that_never_responds_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    for api in ["etcd", "redis"] {
        let ended = run(&["bench", "--api", api, "--timeout=200ms", "--endpoints", &address]);
        assert_eq!(ended.code, 4, "{}", ended.err);
        assert!(ended.err.contains(&format!("{address}: no response within 200ms")), "{}", ended.err);
    }
}
