//! Tests for the cluster key file, and for a node's refusal to run unprotected.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::cli::tls::Counting;
use crate::cli::{Ended, free_ports, mokv, run, wait_until};
use crate::support::dev::directory;
use crate::support::server::{Server, serve};

fn path(dir: &Path, name: &str) -> String {
    dir.join(name).to_str().expect("UTF-8").to_owned()
}

#[track_caller]
fn cert(args: &[&str]) -> String {
    let ended = run(&[&["cert"], args].concat());
    assert_eq!(ended.code, 0, "{args:?}: {}", ended.err);
    ended.out
}

/// Creates a client's directory below `dir`, and returns its path.
fn client(key: &str, dir: &Path, name: &str) -> String {
    cert(&["create-client", name, "--cluster-key-file", key, "--dir", &path(dir, "certs")]);
    path(dir, &format!("certs/{name}"))
}

/// Three nodes that each have a copy of the key file.
struct Cluster<'a> {
    dir: &'a Path,
    port: u16,
    nodes: Vec<Server>,
}

impl<'a> Cluster<'a> {
    fn start(dir: &'a Path, key: &str, flags: &[&str]) -> Self {
        let mut cluster = Self { dir, port: free_ports(12), nodes: Vec::new() };
        cluster.distribute(key);
        cluster.nodes = (0..3).map(|number| cluster.start_node(number, flags)).collect();
        cluster.await_ready();
        cluster
    }

    /// Starts a node. `KEY` among the flags stands for its copy of the key file.
    fn start_node(&self, number: u16, flags: &[&str]) -> Server {
        let (name, join) = (format!("n{number}"), format!("127.0.0.1:{},127.0.0.1:{}", self.port, self.port + 3));
        let key = path(self.dir, &format!("{name}.key"));
        let flags = flags.iter().map(|flag| if *flag == "KEY" { key.as_str() } else { flag });
        let flags: Vec<&str> = flags.chain(["--retry-join", &join, "--bootstrap-expect", "3"]).collect();
        Server::start_named(Some(&name), self.port + 3 * number, &self.dir.join(&name), &flags, &[])
    }

    fn distribute(&self, key: &str) {
        for number in 0..4 {
            fs::copy(key, self.dir.join(format!("n{number}.key"))).expect("a copy");
        }
    }

    fn await_ready(&self) {
        wait_until("all nodes are ready", || self.nodes.iter().all(Server::is_ready));
    }

    fn restart_each(&mut self, load: &Counting, flags: &[&str]) {
        for number in 0..3 {
            self.nodes.remove(0).stop();
            self.nodes.push(self.start_node(number, flags));
            self.await_ready();
            load.goes_on();
        }
    }

    fn endpoints(&self) -> String {
        self.nodes.iter().map(Server::endpoint).collect::<Vec<_>>().join(",")
    }

    /// Waits until a client with the certificate in `tls_dir` is accepted, or refused, by every node.
    fn await_client(&self, tls_dir: &str, is_accepted: bool) {
        for node in &self.nodes {
            let endpoint = format!("{}?routing=single", node.endpoint());
            let ask = || run(&["count", "--endpoints", &endpoint, "--tls-dir", tls_dir]).code;
            wait_until("the node has read the key file", || ask() == if is_accepted { 0 } else { 5 });
        }
    }
}

#[test]
fn the_key_of_a_cluster_is_replaced_under_load() {
    let dir = directory();
    let key = path(dir.path(), "cluster.key");
    cert(&["create-key", &key]);
    assert_eq!(fs::metadata(&key).expect("the file").permissions().mode() & 0o777, 0o600);
    assert!(run(&["cert", "create-key", &key]).err.contains("already exists"));
    let mut cluster = Cluster::start(dir.path(), &key, &["--cluster-key-file", "KEY", "--auth"]);
    let as_root =
        |cluster: &Cluster<'_>, args: &[&str]| cluster.nodes[0].ask(&[args, &["--cluster-key-file", &key]].concat());
    for user in ["app", "old", "new"] {
        wait_until("root adds a user", || {
            as_root(&cluster, &["user", "add", user, "--role", "root", "--no-password"]).code == 0
        });
    }
    assert!(cluster.nodes[0].ask(&["count"]).err.contains("accepts only TLS"));
    let (app, old) = (client(&key, dir.path(), "app"), client(&key, dir.path(), "old"));
    let load = Counting::start(&cluster.endpoints(), Some(&app));
    load.goes_on();

    cert(&["rotate-key", &key, "trust"]);
    cluster.distribute(&key);
    let new = client(&key, dir.path(), "new");
    cluster.await_client(&new, true);
    client(&key, dir.path(), "app");
    fs::copy(format!("{new}/ca.crt"), format!("{old}/ca.crt")).expect("a copy");

    cert(&["rotate-key", &key, "use"]);
    cluster.distribute(&key);
    for node in &cluster.nodes {
        wait_until("the node uses the new key", || cert(&["show", node.endpoint()]).contains("mokv cluster key 2"));
    }
    cluster.await_client(&old, true);

    cert(&["rotate-key", &key, "drop"]);
    fs::copy(&key, dir.path().join("n1.key")).expect("a copy");
    wait_until("the doctor sees the others lag", || {
        as_root(&cluster, &["doctor"]).out.contains("different cluster key")
    });
    cluster.distribute(&key);
    cluster.await_client(&old, false);
    // This node knows only the new gossip key.
    cluster.nodes.push(cluster.start_node(3, &["--cluster-key-file", "KEY"]));
    cluster.await_ready();
    load.goes_on();
    let counted = load.stop();
    assert_eq!(as_root(&cluster, &["get", "count"]).out, counted.to_string());
}

#[test]
fn an_open_cluster_moves_to_a_key_file_under_load() {
    let dir = directory();
    let key = path(dir.path(), "cluster.key");
    cert(&["create-key", &key]);
    let mut cluster = Cluster::start(dir.path(), &key, &[]);
    let plain = Counting::start(&cluster.endpoints(), None);
    cluster.restart_each(&plain, &["--cluster-key-file", "KEY", "--tls-mode", "prefer"]);
    let mut counted = plain.stop();
    let status = cluster.nodes[0].ask(&["status"]);
    assert!(status.code == 0 && status.err.contains("): tls-mode is prefer"), "{}", status.err);
    let doctor = cluster.nodes[0].ask(&["doctor"]).out;
    assert!(doctor.contains("info: The cluster is insecure"), "{doctor}");

    let app = client(&key, dir.path(), "app");
    let secure = Counting::start(&cluster.endpoints(), Some(&app));
    cluster.restart_each(&secure, &["--cluster-key-file", "KEY", "--insecure"]);
    counted += secure.stop();
    assert_eq!(cluster.nodes[0].say(&["get", "count", "--tls-dir", &app]), counted.to_string());
    assert_eq!(cluster.nodes[0].ask(&["get", "count"]).code, 5, "insecure does not turn TLS off");
    assert_eq!(cluster.nodes[0].ask(&["status", "--tls-dir", &app]).err, "");
}

#[test]
fn a_users_certificate_is_never_replaced_by_the_exported_key() {
    let dir = directory();
    let key = path(dir.path(), "cluster.key");
    cert(&["create-key", &key]);
    let app = client(&key, dir.path(), "app");
    let flags = ["--bootstrap", "--cluster-key-file", &key, "--auth"];
    // The node ignores the variable too.
    let server = Server::start_with(&dir.path().join("data"), &flags, &[("MOKV_TLS_DIR", &app)]);
    let set = |variables: &[(&str, &str)]| {
        let mut command = mokv(&["set", "a", "1", "--endpoints", server.endpoint()]);
        Ended::from(command.envs(variables.iter().copied()).output().expect("mokv"))
    };
    wait_until("root may write", || set(&[("MOKV_CLUSTER_KEY_FILE", &key)]).code == 0);
    let refused = set(&[("MOKV_CLUSTER_KEY_FILE", &key), ("MOKV_TLS_DIR", &app)]);
    assert!(refused.code == 5 && refused.err.contains("\"app\""), "{}", refused.err);
}

#[test]
fn the_doctor_reports_an_open_door_and_a_refused_key_file() {
    let dir = directory();
    let [key, own, other] = ["cluster.key", "own.key", "other.key"].map(|name| path(dir.path(), name));
    for file in [&key, &other] {
        cert(&["create-key", file]);
    }
    fs::copy(&key, &own).expect("a copy");
    let flags = ["--bootstrap", "--cluster-key-file", &own, "--tls-client-cert", "optional"];
    let server = Server::start_with(&dir.path().join("data"), &flags, &[]);
    let finds = |words: &str| server.ask(&["doctor", "--cluster-key-file", &key]).out.contains(words);
    wait_until("the doctor sees the open door", || finds("a client needs no credential"));
    fs::copy(&other, &own).expect("a copy");
    wait_until("the doctor sees the wrong file", || finds("has none of the keys that this node uses"));
}

#[test]
fn a_node_does_not_start_open_to_the_network() {
    let dir = directory();
    // This address is reserved for documentation, so the node could not listen on it.
    let flags = ["--bind-addr", "192.0.2.1:8401", "--data-dir", &path(dir.path(), "data")];
    let [served, checked] = ["serve", "config"].map(|command| run(&[&[command], &flags[..]].concat()));
    let lines: Vec<&str> = served.err.lines().collect();
    assert!(lines[1].contains("cluster-key-file") && lines[2].contains("insecure: true"), "{}", served.err);
    assert_eq!((served.code, checked.code, &checked.err), (2, 2, &served.err));
    assert!(!dir.path().join("data").exists());
    let chosen = run(&[&["config", "--insecure"], &flags[..]].concat());
    assert!(chosen.code == 0 && chosen.err.starts_with("insecure: TLS is off"), "{}", chosen.err);
}

#[test]
fn backup_secrets_that_cannot_encrypt_are_refused() {
    let dir = directory();
    let check = || run(&["config", "--data-dir", "d", "--backup-to", "/b", "--backup-secrets", &path(dir.path(), "")]);
    let key = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2U=\n";
    for (name, text, code) in [("backup.key.txt", key, 2), ("backup.key", "", 2), ("backup.key", key, 0)] {
        fs::write(dir.path().join(name), text).expect("a file");
        let ended = check();
        assert_eq!((ended.code, ended.err.contains("backup.key")), (code, code == 2), "{}", ended.err);
    }
}

#[test]
fn an_empty_name_of_the_config_file_is_refused() {
    let by_variable = mokv(&["config"]).env("MOKV_CONFIG_FILE", "").output().expect("mokv").into();
    for ended in [run(&["config", "--config-file", ""]), by_variable] {
        assert!(ended.code == 2 && ended.err.contains("is empty"), "{}", ended.err);
    }
}

#[test]
fn auth_is_refused_for_a_cluster_that_has_data() {
    let dir = directory();
    let (key, data_dir) = (path(dir.path(), "cluster.key"), dir.path().join("data"));
    cert(&["create-key", &key]);
    let server = Server::start_with(&data_dir, &["--bootstrap", "--cluster-key-file", &key], &[]);
    server.say(&["set", "a", "1", "--cluster-key-file", &key]);
    server.stop();

    let port = free_ports(3);
    let mut command = serve(&[], "127.0.0.1", [port, port + 1, port + 2], &data_dir);
    command.args(["--node-name", "n", "--cluster-key-file", &key, "--auth"]);
    let mut node = command.spawn().expect("mokv");
    wait_until("the node exits", || node.try_wait().expect("mokv").is_some());
    let ended = Server::end(node);
    assert!(ended.code == 2 && ended.err.contains("mokv auth enable"), "{}", ended.err);
}

#[test]
fn users_are_created_from_a_secret_any_number_of_times() {
    let dir = directory();
    let key = path(dir.path(), "cluster.key");
    cert(&["create-key", &key]);
    let node =
        Server::start_with(&dir.path().join("data"), &["--bootstrap", "--cluster-key-file", &key, "--auth"], &[]);
    let create = |commands: &str, password: &str| {
        fs::write(dir.path().join("commands"), commands).expect("a file");
        fs::write(dir.path().join("app.password"), password).expect("a file");
        node.ask(&["kubernetes", "create-users", "--dir", &path(dir.path(), ""), "--cluster-key-file", &key])
    };
    for (mistake, said) in [("user add b secret", "expected `role add`"), ("user add b", "b.password")] {
        let ended = create(&format!("role add early\n{mistake}\n"), "first");
        assert!(ended.code == 2 && ended.err.contains("line 2") && ended.err.contains(said), "{}", ended.err);
        assert!(!ended.err.contains("secret"), "{}", ended.err);
    }
    let commands = "\u{feff}# Orders\r\nrole add orders\r\nrole grant orders readwrite --prefix orders/\r\nuser add app --role orders";
    for password in ["first\n", "second\n"] {
        let ended = create(commands, password);
        assert_eq!(ended.code, 0, "{}", ended.err);
    }
    assert!(!node.say(&["role", "list", "--cluster-key-file", &key]).contains("early"));
    let ca = format!("{}/ca.crt", client(&key, dir.path(), "nobody"));
    let set = |name: &str| node.ask(&["set", name, "1", "--cacert", &ca, "--user", "app:first"]).code;
    assert_eq!([set("orders/1"), set("billing/1")], [0, 5]);
}
