//! Tests for CA rotation, certificate revocation, and the error messages for invalid TLS files.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber};
use serde_json::Value;
use time::{Duration, OffsetDateTime};

use crate::cli::{Ended, free_ports, run, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

/// A directory that contains a test CA and the certificates it has issued.
struct Certs(PathBuf);

impl Certs {
    fn new(dir: &Path) -> Self {
        let certs = Self(dir.join("certs"));
        certs.make(&["create-ca"]);
        certs
    }

    fn run(&self, args: &[&str]) -> Ended {
        run(&[&["cert"], args, &["--dir", self.0.to_str().expect("UTF-8")]].concat())
    }

    /// Runs a `mokv cert` subcommand, asserts that it succeeds, and returns the directory it created.
    fn make(&self, args: &[&str]) -> String {
        let made = self.run(args);
        assert_eq!(made.code, 0, "{}", made.err);
        self.0.join(args[1 % args.len()]).to_str().expect("UTF-8").to_owned()
    }

    /// Returns a PEM revocation list, signed by the current CA, for the certificate in the `revoked` directory.
    fn list(&self, revoked: &str) -> String {
        let shown = run(&["cert", "show", &format!("{revoked}/tls.crt"), "-o", "json"]);
        let shown: Value = serde_json::from_str(&shown.out).expect("JSON");
        let serial = shown[0]["serial"].as_str().expect("a serial number").split(':');
        let serial: Vec<u8> = serial.map(|byte| u8::from_str_radix(byte, 16).expect("a byte")).collect();
        let now = OffsetDateTime::now_utc();
        let params = CertificateRevocationListParams {
            this_update: now - Duration::days(1),
            next_update: now + Duration::days(1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from(serial),
                revocation_time: now - Duration::days(1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let read = |name: &str| fs::read_to_string(self.0.join(name)).expect("a file");
        let key = KeyPair::from_pem(&read("ca.key")).expect("a key");
        let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), key).expect("an authority");
        params.signed_by(&issuer).expect("a list").pem().expect("text")
    }
}

fn start(data: &Path, tls_dir: &str) -> Server {
    let server = Server::start_at(free_ports(3), data, &["--bootstrap", "--tls-dir", tls_dir], &[]);
    wait_until("the node is ready", || server.is_ready());
    server
}

/// Returns the warning that `mokv status` reports for the node, or an empty string.
fn warning(server: &Server, tls_dir: &str) -> String {
    let status = server.ask(&["status", "-o", "json", "--tls-dir", tls_dir]);
    let status: Value = serde_json::from_str(&status.out).unwrap_or_else(|_| panic!("{}", status.err));
    status[0]["warning"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn user_and_node_certificates_cannot_overwrite_each_other() {
    let dir = directory();
    let certs = Certs::new(dir.path());
    for (args, other, reason) in [
        (["create-client", "app"], ["create-node", "app"], "already contains a certificate for user \"app\""),
        (["create-node", "node-0"], ["create-client", "node-0"], "already contains a certificate for node \"node-0\""),
    ] {
        let cert = Path::new(&certs.make(&args)).join("tls.crt");
        let before = fs::read(&cert).expect("a certificate");
        let refused = certs.run(&other);
        assert_eq!(refused.code, 1, "{}", refused.err);
        assert!(refused.err.contains(reason) && refused.err.contains("remove the directory first"), "{}", refused.err);
        assert_eq!(fs::read(&cert).expect("a certificate"), before);
        certs.make(&args);
        assert_ne!(fs::read(&cert).expect("a certificate"), before, "the same kind renews");
    }
}

#[test]
fn revocation_survives_ca_rotation() {
    let dir = directory();
    let certs = Certs::new(dir.path());
    let (node, gone) = (certs.make(&["create-node", "node"]), certs.make(&["create-client", "gone"]));
    let old_app = certs.make(&["create-client", "old-app"]);
    fs::write(Path::new(&node).join("crl.pem"), certs.list(&gone)).expect("written");
    certs.make(&["create-ca", "--next"]);
    certs.make(&["create-node", "node"]);
    let app = certs.make(&["create-client", "app"]);
    for tls_dir in [&old_app, &gone] {
        fs::copy(certs.0.join("ca.crt"), Path::new(tls_dir).join("ca.crt")).expect("copied");
    }
    // Start the node with a certificate issued by the new CA.
    let server = start(&dir.path().join("data"), &node);
    for tls_dir in [&app, &old_app, &node] {
        let written = server.ask(&["set", "k", "v", "--tls-dir", tls_dir]);
        assert_eq!(written.code, 0, "{}", written.err);
    }
    let refused = server.ask(&["get", "k", "--tls-dir", &gone]);
    assert!(refused.code == 5 && refused.err.contains("was revoked"), "{}", refused.err);
    assert_eq!(warning(&server, &node), "");
    server.stop();
}

#[test]
fn empty_revocation_list_is_reported_and_previous_list_kept() {
    let dir = directory();
    let certs = Certs::new(dir.path());
    let [gone, app] = ["gone", "app"].map(|user| certs.make(&["create-client", user]));
    let node = certs.make(&["create-node", "node"]);
    let crl = Path::new(&node).join("crl.pem");
    fs::write(&crl, certs.list(&gone)).expect("written");
    let server = start(&dir.path().join("data"), &node);
    // Truncate the revocation list, as a failed download would.
    fs::write(&crl, "").expect("written");
    let reason = "crl.pem: expected a revocation list, found an empty file";
    wait_until("the status warns", || warning(&server, &app).contains(reason));
    let refused = server.ask(&["get", "k", "--tls-dir", &gone]);
    assert!(refused.code == 5 && refused.err.contains("was revoked"), "{}", refused.err);
    let log = server.stop_and_say();
    let said = log.lines().find(|line| line.contains(reason)).expect("a line of the log");
    assert!(said.contains("ERROR") && said.contains("The previous revocation lists stay in use"), "{said}");
}

#[test]
fn config_command_validates_certificates() {
    let dir = directory();
    let certs = Certs::new(dir.path());
    let node = certs.make(&["create-node", "node"]);
    let check = |tls_dir: &str| run(&["config", "--tls-dir", tls_dir, "-o", "json"]);
    let fine = check(&node);
    assert_eq!((fine.code, fine.err.as_str()), (0, ""));
    let missing = check("/no/such/folder");
    assert!(missing.code == 1 && missing.err.contains("/no/such/folder: No such file"), "{}", missing.err);
    assert!(missing.out.starts_with('['), "the settings are shown all the same: {}", missing.out);
    for (name, text, reason) in [
        ("crl.pem", "", "crl.pem: expected a revocation list, found an empty file"),
        ("gossip.key", "", "gossip.key: invalid encryption key"),
        ("ca.crt", "-----BEGIN CERTIFICATE-----\n", "ca.crt is truncated"),
    ] {
        let file = Path::new(&node).join(name);
        let before = fs::read(&file).ok();
        fs::write(&file, text).expect("written");
        let wrong = check(&node);
        assert!(wrong.code == 1 && wrong.err.contains(reason), "{}", wrong.err);
        assert!(serde_json::from_str::<Value>(&wrong.out).is_ok(), "the settings are shown all the same");
        match before {
            Some(before) => fs::write(&file, before).expect("written"),
            None => fs::remove_file(&file).expect("removed"),
        }
    }
}

#[test]
fn ca_mismatch_between_nodes_is_logged_once() {
    let dir = directory();
    let port = free_ports(6);
    let join = format!("127.0.0.1:{port},127.0.0.1:{}", port + 3);
    // Give each node its own CA but the same gossip key, so that discovery succeeds and TLS fails.
    let folders = ["a", "b"].map(|name| Certs::new(&dir.path().join(name)).make(&["create-node", "node"]));
    let key = |folder: &str| Path::new(folder).join("gossip.key");
    fs::copy(key(&folders[0]), key(&folders[1])).expect("copied");
    let nodes = [0, 1].map(|number| {
        let (name, port) = (format!("n{number}"), port + 3 * u16::try_from(number).expect("a number"));
        let more = ["--tls-dir", &folders[number], "--retry-join", &join, "--bootstrap-expect", "2"];
        Server::start_named(Some(&name), port, &dir.path().join(&name), &more, &[])
    });
    // Let the nodes make many connection attempts, to check that the error is logged only once.
    thread::sleep(std::time::Duration::from_secs(5));
    for log in nodes.map(Server::stop_and_say) {
        let lines: Vec<&str> = log.lines().filter(|line| line.contains("can't connect to the node at")).collect();
        assert_eq!(lines.len(), 1, "once a minute: {log}");
        assert!(lines[0].contains("was issued by a CA named \"mokv\", but"), "{log}");
    }
}
