//! Tests for `mokv kubernetes serve`, which keeps the Helm chart from closing an open release unasked.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;

use crate::cli::{free_ports, run, wait_until};
use crate::support::child::Killed;
use crate::support::command::mokv;
use crate::support::server::Server;

/// Starts a node with the cluster key on `volume`, and kills it once it runs. Returns the error if it refuses to start.
fn start(volume: &Path, key: &str, mode: &str, service: &str) -> Result<(), String> {
    let (port, log) = (free_ports(3), volume.join("log"));
    let mut command = mokv(&["kubernetes", "serve", "--endpoints", service, "--volume"]);
    command.arg(volume).env("MOKV_DATA_DIR", volume.join("data")).stderr(fs::File::create(&log).expect("a file"));
    command.envs([("MOKV_CLUSTER_KEY_FILE", key), ("MOKV_TLS_MODE", mode), ("MOKV_NODE_NAME", "n")]);
    command.env("MOKV_BIND_ADDR", format!("127.0.0.1:{port}")).env("MOKV_RPC_PORT", (port + 1).to_string());
    let mut pod = Killed::spawn(command.env("MOKV_METRICS_PORT", (port + 2).to_string()));
    let runs = || TcpStream::connect((Ipv4Addr::LOCALHOST, port + 1)).is_ok() && volume.join("data/identity").exists();
    wait_until("the node runs or has ended", || runs() || pod.try_wait().expect("mokv").is_some());
    if runs() { Ok(()) } else { Err(fs::read_to_string(log).expect("the log")) }
}

#[test]
fn the_first_pod_of_an_open_release_stops_until_the_operator_has_chosen() {
    let dir = tempfile::tempdir().expect("directory");
    let key = dir.path().join("cluster.key").display().to_string();
    assert_eq!(run(&["cert", "create-key", &key]).code, 0);
    let [new, upgraded, unused] = ["new", "upgraded", "unused"].map(|name| dir.path().join(name));
    fs::create_dir(&new).expect("directory");
    for volume in [&upgraded, &unused] {
        let node = Server::start_with(&volume.join("data"), &["--bootstrap"], &[]);
        wait_until("the node is ready", || node.is_ready());
        node.stop();
    }
    let open = Server::start();
    let nobody = format!("127.0.0.1:{}", free_ports(1));

    for _ in 0..2 {
        assert_eq!(start(&new, &key, "require", &nobody), Ok(()));
    }
    // With a single replica, no other pod responds.
    for service in [open.endpoint(), &nobody] {
        let error = start(&upgraded, &key, "require", service).expect_err("a refusal");
        assert!(error.contains("insecure=true") && error.contains("tls.mode=prefer"), "{error}");
    }
    for mode in ["prefer", "require"] {
        assert_eq!(start(&upgraded, &key, mode, &nobody), Ok(()));
    }

    // A scale-up finds a volume from the time when the release was open.
    let closed = Server::start_with(&dir.path().join("closed"), &["--bootstrap", "--cluster-key-file", &key], &[]);
    wait_until("the node is ready", || closed.is_ready());
    assert_eq!(start(&unused, &key, "require", closed.endpoint()), Ok(()));
}
