//! One story from start to end: configuration goes from git through mökv to nginx, and a bad change is undone.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use futures_util::{StreamExt, TryStreamExt, stream};
use mokv_client::{Client, ClientTls, Txn, TxnOp};
use serde_json::Value;

use crate::faults::tools::{Tool, has};
use crate::support::child::{Command, Killed};
use crate::support::command::{Ended, mokv, run_with_stdin};
use crate::support::dev::{Dev, PORTS_EACH, cluster_ports, directory};
use crate::support::ports::free_port;
use crate::support::shell::Running;
use crate::support::wait::{WAIT_MAX, wait_until};

/// The other writes are sent as this many transactions, each of which sets `KEYS_EACH` keys.
const TRANSACTIONS: usize = 8000;
const KEYS_EACH: usize = 125;

/// Stops nginx with SIGTERM, which also ends its workers.
struct Nginx(Killed);

impl Drop for Nginx {
    fn drop(&mut self) {
        self.0.signal(rustix::process::Signal::TERM);
        drop(self.0.wait());
    }
}

fn page(port: u16) -> String {
    let mut answer = String::new();
    let asked = TcpStream::connect(("127.0.0.1", port)).and_then(|mut connection| {
        connection.set_read_timeout(Some(WAIT_MAX))?;
        connection.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        connection.read_to_string(&mut answer)
    });
    asked.map(|_| answer).unwrap_or_default()
}

#[test]
#[ignore = "needs nginx and git"]
fn a_bad_change_is_traced_and_undone_after_a_million_writes() {
    if !has("a_bad_change_is_traced_and_undone_after_a_million_writes", &[Tool::Proxies]) {
        return;
    }
    let (dir, ports, port) = (directory(), cluster_ports(), free_port());
    let path = |name: &str| dir.path().join(name).display().to_string();
    let dev = Dev::start_with(&dir.path().join("cluster"), [ports, ports + PORTS_EACH], 3, &["--secure"]);
    let (endpoints, tls_dir) = (dev.endpoints(), dev.tls_dir.as_ref().expect("TLS").display().to_string());
    let variables = [("MOKV_ENDPOINTS", &*endpoints), ("MOKV_TLS_DIR", &*tls_dir)];
    let ask = |args: &[&str]| -> Ended { mokv(args).envs(variables).output().expect("mokv").into() };
    let say = |args: &[&str]| {
        let ended = ask(args);
        assert_eq!(ended.code, 0, "{args:?}: {}", ended.err);
        ended.out
    };
    let status = || serde_json::from_str::<Vec<Value>>(&ask(&["status", "-o", "json"]).out).unwrap_or_default();
    let await_all =
        || wait_until("three nodes are ready", || status().iter().filter(|node| node["ready"] == true).count() == 3);
    let add = ["user", "add", "ada", "--role", "root", "--endpoints", &endpoints, "--tls-dir", &tls_dir];
    assert_eq!(run_with_stdin(&add, b"secret\n").code, 0);
    say(&["prefix", "set", "config/", "--keep-versions", "20"]);

    let site = |text: &str| format!("server {{ listen 127.0.0.1:{port}; return 200 '{text}'; }}\n");
    assert!(Command::new("git").args(["init", "--quiet", &path("checkout")]).status().expect("git").success());
    fs::write(path("checkout/site.conf"), site("good")).expect("written");
    assert_eq!(say(&["sync", &path("checkout"), "config/", "--delete"]), "+ config/site.conf\n");

    let temporary =
        "client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;";
    let config =
        format!("daemon off; pid nginx.pid; events {{}} http {{ access_log off; {temporary} include live/*; }}");
    fs::write(path("nginx.conf"), config).expect("written");
    let options = ["-p", &path(""), "-e", &path("nginx.log"), "-c", &path("nginx.conf")];
    let _nginx = Nginx(Killed::spawn(Command::new("nginx").args(options).stdin(Stdio::null())));
    wait_until("nginx has started", || fs::read(path("nginx.pid")).is_ok_and(|pid| !pid.is_empty()));
    let (live, search_path) = (path("live"), std::env::var("PATH").expect("PATH"));
    let pull = [&["pull", "config/", &live, "--watch", "--", "nginx"][..], &options, &["-s", "reload"]].concat();
    let _pull = Running::start(&pull, &[variables[0], variables[1], ("PATH", &search_path)]);
    wait_until("nginx serves the checkout", || page(port).ends_with("good"));

    say(&["set", "config/site.conf", &site("bad"), "--user", "ada:secret"]);
    wait_until("nginx serves the bad change", || page(port).ends_with("bad"));

    let leader = status().iter().position(|node| node["state"] == "leader").expect("a leader");
    tokio::runtime::Runtime::new().expect("threads").block_on(async {
        let client = Client::connect_with_tls(&endpoints, ClientTls::in_dir(&tls_dir).expect("certificates"));
        let client = client.expect("a client").with_timeout(crate::support::wait::WAIT_MAX);
        let writes = stream::iter(0..TRANSACTIONS).map(|number| {
            if number == TRANSACTIONS / 2 {
                dev.kill_node(leader);
            }
            let set = |txn: Txn, key| txn.then(TxnOp::set(format!("sessions/{key}"), &[0; 64][..]));
            client.txn((0..KEYS_EACH).fold(Txn::new(), set)).into_future()
        });
        writes.buffer_unordered(16).try_for_each(async |_| Ok(())).await.expect("all writes");
    });
    await_all();
    (0..3).for_each(|node| dev.kill_node(node));
    await_all();
    let compacted = ask(&["list", "config/", "--revision", "3"]);
    assert!(compacted.err.contains("compacted"), "the shared history should have lost the change: {}", compacted.err);

    let history = say(&["history", "config/site.conf", "-o", "json"]);
    let last: Value = serde_json::from_str(history.lines().last().expect("a version")).expect("JSON");
    assert_eq!((&last["user"], &last["value"]), (&Value::from("ada"), &Value::from(site("bad"))));
    assert!(say(&["undo", "config/site.conf"]).contains("by ada"));
    wait_until("nginx is mended", || page(port).ends_with("good"));
    assert_eq!(say(&["sync", &path("checkout"), "config/", "--delete", "--dry-run"]), "");
}
