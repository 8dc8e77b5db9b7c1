//! Tests the HTTP API behind nginx and HAProxy during rolling restarts, using the configurations from docs/http.md.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::faults::cluster::Cluster;
use crate::faults::tools::{Tool, has, number, say};
use crate::support::child::{Command, Killed};
use crate::support::ports::free_port;
use crate::support::wait::eventually;

/// Number of concurrent clients per proxy.
const CALLERS: usize = 8;

/// Delay between a client's consecutive requests.
const PAUSE: Duration = Duration::from_millis(10);

/// Interval between node restarts.
const RESTART_INTERVAL: Duration = Duration::from_secs(3);

/// A reverse proxy in front of the cluster. The process is killed on drop.
struct Proxy {
    name: &'static str,
    addr: String,
    _child: Killed,
}

impl Proxy {
    fn start(name: &'static str, dir: &Path, configuration: impl Fn(u16) -> String) -> Self {
        let port = free_port();
        let file = dir.join(format!("{name}.conf"));
        fs::write(&file, configuration(port)).expect("configuration");
        let mut command = Command::new(name);
        match name {
            "nginx" => command.arg("-p").arg(dir).arg("-e").arg(dir.join("nginx.log")).arg("-c").arg(&file),
            _ => command.args(["-db", "-f"]).arg(&file),
        };
        let child = Killed::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()));
        Self { name, addr: format!("127.0.0.1:{port}"), _child: child }
    }
}

/// Returns a configuration with the block that docs/http.md prints.
fn nginx(nodes: &[String], port: u16) -> String {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/http.md")).expect("the page");
    let block = page.split("\n\n").find(|block| block.starts_with("    upstream mokv")).expect("the nginx block");
    let block = block.replace("listen 8080", &format!("listen 127.0.0.1:{port}"));
    let block =
        (1..).zip(nodes).fold(block, |block, (number, addr)| block.replace(&format!("node-{number}:8400"), addr));
    // Run nginx as a single process, so that killing it leaves no workers behind.
    format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off;
            client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
            {block}
        }}"
    )
}

fn haproxy(nodes: &[String], port: u16) -> String {
    let servers = nodes.iter().enumerate().map(|(index, addr)| format!("  server node-{index} {addr} check\n"));
    let servers: String = servers.collect();
    format!(
        "defaults
  mode http
  timeout connect 1s
  timeout client 60s
  timeout server 60s
  option redispatch
  retry-on conn-failure 503
frontend http
  bind 127.0.0.1:{port}
  default_backend mokv
backend mokv
  option httpchk GET /readyz
  default-server inter 500ms
{servers}"
    )
}

/// Number of responses per HTTP status code.
type Statuses = BTreeMap<u16, u64>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx and HAProxy"]
async fn no_bad_gateway_while_nodes_are_restarted() {
    if !has("no_bad_gateway_while_nodes_are_restarted", &[Tool::Proxies]) {
        return;
    }
    let seconds = number("MOKV_FAULTS_PROXY_SECONDS", 20);
    let mut cluster = Cluster::start(&[]).await;
    let nodes: Vec<String> = cluster.nodes.iter().map(|node| node.addr()).collect();
    let proxies = [
        Proxy::start("nginx", cluster.dir.path(), |port| nginx(&nodes, port)),
        Proxy::start("haproxy", cluster.dir.path(), |port| haproxy(&nodes, port)),
    ];
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = JoinSet::new();
    for proxy in &proxies {
        eventually("the proxy listens", async || TcpStream::connect(&proxy.addr).await).await;
        // Save a large value as the console does.
        let save =
            Request::put("/v1/kv/large").header("host", &proxy.addr).header("origin", format!("http://{}", proxy.addr));
        let save = save.body(Full::new(Bytes::from(vec![0; 2_000_000]))).expect("a request");
        let saved = open(&proxy.addr, None).await.send_request(save).await.expect("a response");
        assert_eq!(saved.status(), 200, "{}", proxy.name);
        for caller in 0..CALLERS {
            let call = call(proxy.addr.clone(), format!("{}-{caller}", proxy.name), stop.clone());
            let name = proxy.name;
            callers.spawn(async move { (name, call.await) });
        }
    }

    let (began, mut restarts) = (Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(seconds) {
        tokio::time::sleep(RESTART_INTERVAL).await;
        let node = &mut cluster.nodes[restarts % 3];
        node.signal(Signal::TERM);
        assert!(node.exit().await.success(), "a node that is stopped ends cleanly");
        node.start(false);
        cluster.serving().await;
        restarts += 1;
    }
    stop.store(true, Ordering::Relaxed);
    let mut answers = BTreeMap::<&str, Statuses>::new();
    while let Some(caller) = callers.join_next().await {
        let (name, statuses) = caller.expect("a caller");
        for (status, count) in statuses {
            *answers.entry(name).or_default().entry(status).or_default() += count;
        }
    }
    say(format_args!("{restarts} restarts behind proxies: {answers:?}"));
    for (name, statuses) in answers {
        assert!(statuses[&200] > 100, "{name}: {statuses:?}");
        // Allow 503, which guarantees that nothing was written. nginx returns it to the client because it does not
        // retry POST requests.
        let errors = |status: &&u16| **status >= 500 && **status != 503;
        assert_eq!(statuses.keys().find(errors), None, "{name}: {statuses:?}");
    }
}

/// Sends reads and writes through a proxy until `stop` is set, reusing the connection where possible.
async fn call(proxy: String, name: String, stop: Arc<AtomicBool>) -> Statuses {
    let mut statuses = Statuses::new();
    let mut connection = None;
    for count in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("/v1/kv/{name}/{}", count / 5 % 100);
        let (method, path, body) = match count % 5 {
            0 => ("PUT", key, count.to_string()),
            1 => ("GET", key, String::new()),
            2 => ("GET", format!("/v1/kv?prefix={name}/&values=1"), String::new()),
            3 => {
                let set = format!(r#"{{"then": [{{"set": {{"key": "{name}/txn", "value": "{count}"}}}}]}}"#);
                ("POST", "/v1/txn".to_owned(), set)
            }
            _ => ("DELETE", key, String::new()),
        };
        let request = Request::builder().method(method).uri(path).header("host", &proxy);
        let request = request.header("content-type", "application/json").body(Full::new(Bytes::from(body)));
        let open = open(&proxy, connection.take()).await;
        let began = Instant::now();
        let answer = match connection.insert(open).send_request(request.expect("a request")).await {
            Ok(answer) => answer,
            // Count a closed connection as a 502. If the node disconnects first, HAProxy closes the client connection
            // without a response.
            Err(error) => {
                say(format_args!("{name}: {method}: {error} after {:?}", began.elapsed()));
                *statuses.entry(502).or_default() += 1;
                connection = None;
                continue;
            }
        };
        let status = answer.status().as_u16();
        let body = answer.into_body().collect().await.expect("all of the answer").to_bytes();
        if status >= 500 {
            say(format_args!("{name}: {method}: {status}: {}", String::from_utf8_lossy(&body)));
        }
        *statuses.entry(status).or_default() += 1;
        tokio::time::sleep(PAUSE).await;
    }
    statuses
}

/// Reuses the `last` connection if it is still open, or opens a new one.
async fn open(proxy: &str, last: Option<SendRequest<Full<Bytes>>>) -> SendRequest<Full<Bytes>> {
    if let Some(mut connection) = last
        && connection.ready().await.is_ok()
    {
        return connection;
    }
    let tcp = TcpStream::connect(proxy).await.expect("a connection");
    let (connection, driver) = handshake(TokioIo::new(tcp)).await.expect("HTTP");
    tokio::spawn(driver);
    connection
}
