//! Tests that commands connect the way their options say: with TLS for `https://`, and as the given user.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::path::Path;

use tempfile::TempDir;

use crate::cli::following::await_content;
use crate::cli::tls::Certs;
use crate::cli::{Ended, WAIT_MAX, free_ports, mokv, run, run_with_stdin, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

/// First byte of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// A node with TLS and permissions. The user `boss` is root, and `weak` has no role. Both have the password `pw`.
struct Secured {
    server: Server,
    port: u16,
    certs: Certs,
    node_dir: String,
    ca: String,
    dir: TempDir,
}

impl Secured {
    fn start() -> Self {
        let dir = directory();
        let certs = Certs::new(dir.path(), "ca");
        let node_dir = certs.make(&["create-node", "node", "127.0.0.1"]);
        let more = ["--bootstrap", "--tls-dir", &node_dir];
        let port = free_ports(3);
        let server = Server::start_at(port, &dir.path().join("data"), &more, &[]);
        wait_until("the node is ready", || server.is_ready());
        for change in ["user add boss --role root", "user add weak", "auth enable", "set k v"] {
            let args: Vec<_> =
                change.split(' ').chain(["--tls-dir", &node_dir, "--endpoints", server.endpoint()]).collect();
            let ended = run_with_stdin(&args, b"pw");
            assert_eq!(ended.code, 0, "{change}: {}", ended.err);
        }
        Self { server, port, certs, ca: format!("{node_dir}/ca.crt"), node_dir, dir }
    }

    /// Runs `mokv ARGS` with the given variables and standard input.
    fn run(&self, args: &[&str], variables: &[(&str, &str)], input: &str) -> Ended {
        let file = self.dir.path().join("input");
        fs::write(&file, input).expect("written");
        let mut command = mokv(args);
        command.env("MOKV_ENDPOINTS", self.server.endpoint()).env("XDG_STATE_HOME", self.dir.path());
        command.envs(variables.iter().copied()).stdin(fs::File::open(file).expect("opened"));
        command.output().expect("mokv").into()
    }
}

#[test]
fn pull_logs_in_again_when_its_token_is_no_longer_valid() {
    let secured = Secured::start();
    let out = secured.dir.path().join("out");
    let login = ["--user", "boss:pw", "--cacert", &secured.ca];
    let _pull = secured.server.begin(&[&["pull", "", out.to_str().expect("UTF-8"), "--watch"], &login[..]].concat());
    await_content(&out.join("k"), "v");
    for change in [["user", "passwd", "boss"], ["set", "k", "new"]] {
        let ended = secured.run(&[&change[..], &["--tls-dir", &secured.node_dir]].concat(), &[], "pw");
        assert_eq!(ended.code, 0, "{}", ended.err);
    }
    await_content(&out.join("k"), "new");
}

#[test]
fn another_cluster_at_the_address_is_not_reported_as_a_wrong_password() {
    let secured = Secured::start();
    let (out, port) = (secured.dir.path().join("out"), secured.port);
    let login = ["--user", "boss:pw", "--cacert", &secured.ca, "--timeout", "2s"];
    let mut pull = secured.server.begin(&[&["pull", "", out.to_str().expect("UTF-8"), "--watch"], &login[..]].concat());
    await_content(&out.join("k"), "v");
    secured.server.stop();
    let other = Server::start_at(
        port,
        &secured.dir.path().join("other"),
        &["--bootstrap", "--tls-dir", &secured.node_dir],
        &[],
    );
    pull.wait_for("but this client first connected to cluster");
    other.stop();
}

#[test]
fn pull_says_that_a_restored_cluster_refuses_its_password() {
    let mut secured = Secured::start();
    let [out, snapshot, restored] =
        ["out", "snapshot", "restored"].map(|name| secured.dir.path().join(name).display().to_string());
    let as_node = |secured: &Secured, args: &[&str]| {
        let ended = secured.run(&[args, &["--tls-dir", &secured.node_dir]].concat(), &[], "newer");
        assert_eq!(ended.code, 0, "{}", ended.err);
    };
    for args in [["snapshot", "save", &snapshot], ["user", "passwd", "boss"], ["set", "k", "lost"]] {
        as_node(&secured, &args);
    }
    let login = ["--user", "boss:newer", "--cacert", &secured.ca, "--timeout", "2s"];
    let mut pull = secured.server.begin(&[&["pull", "", &out, "--watch"], &login[..]].concat());
    await_content(&Path::new(&out).join("k"), "lost");
    secured.server.stop();
    assert_eq!(run(&["snapshot", "restore", &snapshot, "--data-dir", &restored, "--name", "n"]).code, 0);
    secured.server = Server::start_at(secured.port, Path::new(&restored), &["--tls-dir", &secured.node_dir], &[]);
    pull.wait_for("refuses the credentials");
    as_node(&secured, &["user", "passwd", "boss"]);
    await_content(&Path::new(&out).join("k"), "v");
}

#[test]
fn shell_commands_use_the_certificate_and_user_of_the_shell() {
    let secured = Secured::start();
    let Secured { node_dir, ca, .. } = &secured;
    let weak_dir = secured.certs.make(&["create-client", "weak"]);
    let (cert, key) = (format!("{weak_dir}/tls.crt"), format!("{weak_dir}/tls.key"));
    let https = format!("https://{}", secured.server.endpoint());
    let shell = |options: &[&str], variables: &[(&str, &str)], line: &str| {
        secured.run(&[&["shell"], options].concat(), variables, line)
    };

    for options in [&["--tls-dir", node_dir][..], &["--cacert", ca, "--user", "boss:pw"]] {
        let read = shell(options, &[], "get k\n");
        assert_eq!((read.code, read.out.trim()), (0, "v"), "{options:?}: {}", read.err);
    }
    let read =
        shell(&["--endpoints", &https, "--user", "boss"], &[("SSL_CERT_FILE", ca), ("MOKV_PASSWORD", "pw")], "get k\n");
    assert_eq!((read.code, read.out.trim()), (0, "v"), "{}", read.err);

    // In a pod, MOKV_TLS_DIR holds the node's certificate, which has full access.
    let in_pod = [("MOKV_TLS_DIR", node_dir.as_str())];
    for options in [&["--user", "weak:pw"][..], &["--tls-dir", &weak_dir], &["--cert", &cert, "--key", &key]] {
        let refused = shell(options, &in_pod, "set k changed\n");
        assert!(refused.code == 5 && refused.err.contains("weak"), "{options:?}: {}", refused.err);
    }

    // Options on a line replace those of the shell.
    let as_weak = shell(&["--user", "boss:pw"], &in_pod, "get k --user weak:pw\n");
    assert_eq!(as_weak.code, 5, "{}", as_weak.err);
    let as_node = shell(&["--cert", &cert, "--key", &key], &in_pod, &format!("get k --tls-dir {node_dir}\n"));
    assert_eq!((as_node.code, as_node.out.trim()), (0, "v"), "{}", as_node.err);
    let of_node = ["crt", "key"].map(|kind| format!("{node_dir}/tls.{kind}"));
    let variables = [("MOKV_CLIENT_CERT", of_node[0].as_str()), ("MOKV_CLIENT_KEY", of_node[1].as_str())];
    let as_weak = secured.run(&["get", "k", "--tls-dir", &weak_dir], &variables, "");
    assert_eq!(as_weak.code, 5, "--tls-dir should replace the variables: {}", as_weak.err);
    secured.server.stop();
}

#[test]
fn https_verifies_the_server_with_the_system_roots() {
    let secured = Secured::start();
    let https = format!("https://{}", secured.server.endpoint());
    let get = |endpoint: &str, roots: &str, login: &[&str]| {
        let args = [&["get", "k", "--timeout", "5s", "--endpoints", endpoint], login].concat();
        secured.run(&args, &[("SSL_CERT_FILE", roots)], "")
    };
    let password = ["--user", "boss:pw"];
    let (cert, key) = (format!("{}/tls.crt", secured.node_dir), format!("{}/tls.key", secured.node_dir));
    for login in [&password[..], &["--cert", &cert, "--key", &key]] {
        let read = get(&https, &secured.ca, login);
        assert_eq!((read.code, read.out.trim()), (0, "v"), "{login:?}: {}", read.err);
    }

    let other = Certs::new(secured.dir.path(), "other").make(&["create-client", "app"]);
    let other_ca = format!("{other}/ca.crt");
    let untrusted = get(&https, &other_ca, &password);
    assert!(untrusted.code != 0 && untrusted.err.contains("that this system trusts"), "{}", untrusted.err);
    let own_ca = get(&https, &other_ca, &["--user", "boss:pw", "--cacert", &secured.ca]);
    assert_eq!(own_ca.code, 0, "--cacert should replace the system's roots: {}", own_ca.err);

    let no_roots = get(&https, "/dev/null", &password);
    assert!(no_roots.code == 2 && no_roots.err.contains("no root certificates"), "{}", no_roots.err);
    secured.server.stop();
}

#[test]
fn https_never_connects_in_plaintext() {
    let dir = directory();
    let roots = Path::new(&Certs::new(dir.path(), "ca").make(&["create-client", "app"])).join("ca.crt");
    for line in [
        "get k --endpoints https://ADDRESS",
        "status --endpoints HTTPS://ADDRESS/",
        "bench --api etcd --endpoints https://ADDRESS",
        "import --from-etcd https://ADDRESS --etcd-user root:secret",
        "export --to-etcd Https://ADDRESS --etcd-user root:secret",
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("not blocking");
        let line = line.replace("ADDRESS", &listener.local_addr().expect("an address").to_string());
        let args: Vec<_> = line.split(' ').collect();
        let mut child = mokv(&args).env("SSL_CERT_FILE", &roots).spawn().expect("mokv");
        let mut accepted = None;
        wait_until("the command connects or ends", || {
            let has_ended = child.try_wait().expect("mokv").is_some();
            accepted = listener.accept().ok();
            accepted.is_some() || has_ended
        });
        let first = accepted.map(|(mut connection, _)| {
            let mut first = [0];
            connection.set_nonblocking(false).expect("blocking");
            connection.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
            connection.read_exact(&mut first).expect("a byte");
            first[0]
        });
        child.kill().expect("killed");
        let output = child.wait_with_output().expect("mokv");
        assert_eq!(first, Some(TLS_HANDSHAKE), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let unknown = run(&["import", "--from-etcd", "unixs://127.0.0.1:1"]);
    assert!(unknown.code == 2 && unknown.err.contains("unixs://"), "{}", unknown.err);
}
