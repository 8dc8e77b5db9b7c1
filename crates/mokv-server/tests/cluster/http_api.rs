//! Tests the HTTP API with the kinds of requests that `curl` and browsers send.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::handshake;
use hyper::header::{HOST, HeaderMap};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Status;

use crate::harness::{Cluster, PATIENCE, TestNode, eventually};

const NO_HEADERS: &[(&str, &str)] = &[];
const JSON: &[(&str, &str)] = &[("content-type", "application/json")];

struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

impl Answer {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("text")
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no JSON: {}", self.text()))
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().expect("text"))
    }
}

/// Sends `call`, such as `GET kv/a`. A path without a leading slash is relative to `/v1/`.
async fn open(node: &TestNode, call: &str, headers: &[(&str, &str)], body: &str) -> Response<Incoming> {
    let tcp = TcpStream::connect(node.addr).await.expect("a connection");
    let (mut connection, driver) = handshake(TokioIo::new(tcp)).await.expect("HTTP");
    tokio::spawn(driver);
    let (method, path) = call.split_once(' ').expect("a method and a path");
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/v1/{path}") };
    let mut request = Request::builder().method(method).uri(path);
    if headers.iter().all(|(name, _)| *name != "host") {
        request = request.header(HOST, node.addr.to_string());
    }
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let request = request.body(Full::new(Bytes::from(body.to_owned()))).expect("a request");
    connection.send_request(request).await.expect("an answer")
}

async fn send(node: &TestNode, call: &str, headers: &[(&str, &str)], body: &str) -> Answer {
    let response = timeout(PATIENCE, open(node, call, headers, body)).await.expect("an answer in time");
    let (status, headers) = (response.status().as_u16(), response.headers().clone());
    Answer { status, headers, body: response.into_body().collect().await.expect("a body").to_bytes() }
}

async fn get(node: &TestNode, path: &str) -> Answer {
    send(node, &format!("GET {path}"), NO_HEADERS, "").await
}

async fn put(node: &TestNode, path: &str, value: &str) -> Answer {
    send(node, &format!("PUT {path}"), NO_HEADERS, value).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_read_and_written_with_etags() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    assert_eq!(put(node, "kv/a//b%20c", "one").await.status, 200);
    let found = get(node, "kv/a//b%20c").await;
    assert_eq!((found.status, found.text()), (200, "one"));
    assert_eq!(get(node, "kv?key=a%2F%2Fb+c").await.text(), "one", "the same key");
    let etag = found.header("etag").to_owned();
    let unchanged = send(node, "GET kv/a//b%20c", &[("if-none-match", &etag)], "").await;
    assert_eq!((unchanged.status, unchanged.text()), (304, ""));

    let written = send(node, "PUT kv/a//b%20c", &[("if-match", &etag)], "two").await;
    assert_eq!(written.status, 200, "{}", written.text());
    let late = send(node, "PUT kv/a//b%20c", &[("if-match", &etag)], "three").await;
    assert_eq!((late.status, late.header("etag")), (412, written.header("etag")));
    assert_eq!((&late.json()["reason"], &late.json()["effect"]), (&json!("CONDITION_NOT_MET"), &json!("none")));
    let old = get(node, &format!("kv/a//b%20c?revision={}", etag.trim_matches('"'))).await;
    assert_eq!(old.text(), "one");

    assert_eq!(send(node, "PUT kv/lock?ttl=1h", &[("if-none-match", "*")], "me").await.status, 200);
    assert_eq!(send(node, "PUT kv/lock", &[("if-none-match", "*")], "you").await.status, 412);
    let head = send(node, "HEAD kv/lock", NO_HEADERS, "").await;
    assert_eq!((head.text(), head.header("content-length")), ("", "2"));
    assert!(head.header("mokv-ttl-ms").parse::<u64>().expect("a number") > 3_500_000);
    for _ in 0..2 {
        assert_eq!(send(node, "DELETE kv/lock", NO_HEADERS, "").await.status, 204, "a missing key, too");
    }
    assert_eq!(get(node, "kv/lock").await.status, 404);
    let history = get(node, "history/lock?values=1").await.json();
    let types = history["changes"].as_array().expect("changes").iter().map(|change| change["type"].clone());
    assert_eq!(types.collect::<Vec<_>>(), ["delete", "put"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_folders_apart_from_keys_and_searches_names() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for key in ["a", "b:1/x", "b:2", "c", "d/Config:1", "d/e/my-config"] {
        node.set(key, "v").await.expect("a write");
    }
    let names = async |query: &str| {
        let (mut names, mut next) = (Vec::new(), Some(format!("?limit=1&{query}")));
        while let Some(query) = next {
            let page = get(node, &format!("kv{query}")).await.json();
            let entries = [("prefixes", "prefix"), ("items", "key")].map(|(list, name)| page[list][0][name].clone());
            names.extend(entries.iter().filter_map(|name| name.as_str().map(str::to_owned)));
            next = page["next"].as_str().map(str::to_owned);
        }
        names
    };
    assert_eq!(names("delimiters=/:&only=folders").await, ["b:", "d/"]);
    assert_eq!(names("delimiters=/:&only=keys").await, ["a", "c"]);
    assert_eq!(names("search=cONFIG").await, ["d/Config:1", "d/e/my-config"]);
    assert_eq!(names("prefix=b:&search=b").await, [""; 0]);
    assert_eq!(get(node, "kv?search=a&delimiter=/").await.status, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pagination_is_consistent_and_counts_prefixes() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for key in ["a", "b/1", "b/2", "b/c/3", "d", "e/1"] {
        node.set(key, "v").await.expect("a write");
    }
    let first = get(node, "kv?delimiter=/&limit=2").await.json();
    assert_eq!(first["items"][0]["key"], "a");
    assert_eq!(first["prefixes"], json!([{ "prefix": "b/", "keys": 3, "more": false }]));
    node.delete("d").await.expect("a deletion");
    let second = get(node, &format!("kv{}", first["next"].as_str().expect("a next page"))).await.json();
    assert_eq!((&second["items"][0]["key"], &second["prefixes"][0]["prefix"]), (&json!("d"), &json!("e/")));
    assert_eq!((second.get("next"), &second["revision"]), (None, &first["revision"]));
    let inner = get(node, "kv?prefix=b/&delimiter=/&values=1").await.json();
    assert_eq!((&inner["items"][1]["value"], &inner["prefixes"][0]["prefix"]), (&json!("v"), &json!("b/c/")));

    let flat = get(node, "kv?limit=4").await.json();
    assert_eq!(flat["items"].as_array().map(Vec::len), Some(4));
    let rest = get(node, &format!("kv{}", flat["next"].as_str().expect("a next page"))).await.json();
    assert_eq!(rest["items"][0]["key"], "e/1");
    assert_eq!(send(node, "DELETE kv?prefix=b/&dry_run", NO_HEADERS, "").await.json()["would_delete"], 3);
    assert_eq!(send(node, "DELETE kv?prefix=b/", NO_HEADERS, "").await.json()["deleted"], 3);
    assert_eq!(send(node, "DELETE kv", NO_HEADERS, "").await.status, 400, "everything only with all=1");
    let usage = get(node, "usage").await.json();
    assert_eq!(usage["items"].as_array().map(Vec::len), Some(2), "{usage}");
}

/// Waits for the next server-sent event of type `wanted` and returns its ID and data.
async fn event(response: &mut Response<Incoming>, wanted: &str) -> (String, Value) {
    let mut text = String::new();
    loop {
        let frame = timeout(PATIENCE, response.body_mut().frame()).await.expect("an event in time");
        let data = frame.expect("the stream goes on").expect("a frame").into_data().expect("data");
        text.push_str(std::str::from_utf8(&data).expect("text"));
        let events = text.split_inclusive("\n\n").filter(|event| event.ends_with("\n\n"));
        for event in events {
            let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            if field("event: ") == wanted {
                return (field("id: ").to_owned(), serde_json::from_str(field("data: ")).expect("JSON"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_on_another_node_without_gap() {
    let cluster = Cluster::start(3).await;
    cluster.nodes[0].set("a/1", "old").await.expect("a write");
    let mut watch = open(&cluster.nodes[0], "GET watch?prefix=a/&list=1&values=1", NO_HEADERS, "").await;
    assert_eq!(event(&mut watch, "list").await.1["items"][0]["value"], "old");
    cluster.nodes[1].set("a/1", "new").await.expect("a write");
    let (last, changed) = event(&mut watch, "change").await;
    assert_eq!(changed["changes"][0]["value"], "new");
    drop(watch);

    cluster.nodes[1].set("b", "another key").await.expect("a write");
    cluster.nodes[1].delete("a/1").await.expect("a deletion");
    let last = [("last-event-id", last.as_str())];
    let mut watch = open(&cluster.nodes[2], "GET watch?prefix=a/&list=1", &last, "").await;
    assert_eq!(event(&mut watch, "change").await.1["changes"][0]["type"], "delete");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_transactions_take_effect_once() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let txn = r#"{"if": [{"key": "n", "version": 0}], "then": [{"set": {"key": "n", "value": "1"}}], "else": [{"get": {"key": "n"}}]}"#;
    assert_eq!(send(node, "POST txn", JSON, txn).await.json()["succeeded"], true);
    let second = send(node, "POST txn", JSON, txn).await.json();
    assert_eq!((&second["succeeded"], &second["results"][0]["get"]["value"]), (&json!(false), &json!("1")));
    assert_eq!(
        send(node, "POST txn", NO_HEADERS, txn).await.status,
        415,
        "the JSON content type is required to block cross-site requests"
    );

    let session = send(node, "POST sessions", JSON, "").await.json();
    let id = format!("{}/1/1", session["client_id"].as_str().expect("an id"));
    let headers = [("mokv-request", id.as_str()), ("if-none-match", "*")];
    for _ in 0..2 {
        assert_eq!(
            send(node, "PUT kv/once", &headers, "x").await.status,
            200,
            "a retry should return the original response"
        );
    }
    assert_eq!(get(node, "kv/once").await.header("mokv-version"), "1");
    assert_eq!(get(node, "kv/once?consistency=lease").await.header("mokv-consistency"), "linearizable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_foreign_origins_and_unknown_hosts() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let own = format!("http://{}", node.addr);
    for (headers, status) in [
        (vec![("origin", own.as_str())], 404),
        (vec![("origin", "https://example.com")], 403),
        (vec![("host", "rebound.example.com")], 421),
        (vec![("host", "mokv.default.svc:8400")], 404),
    ] {
        assert_eq!(send(node, "GET kv/a", &headers, "").await.status, status, "{headers:?}");
    }
    let mistyped = get(node, "kv?prefx=a").await;
    assert!(mistyped.status == 400 && mistyped.text().contains("parameters are prefix"), "{}", mistyped.text());
    assert_eq!(get(node, "nothing").await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_origin_check_guards_all_http_apis() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    assert_eq!(put(node, "kv/a", "1").await.status, 200);
    let delete_all = r#"{"key": "AA==", "range_end": "AA=="}"#;
    for (page, v1) in [
        ([("host", "localhost:8400"), ("origin", "http://localhost:3000")], 403),
        ([("host", "localhost:8400"), ("origin", "null")], 403),
        ([("host", "null"), ("origin", "null")], 403),
        ([("host", "rebound.example.com:8400"), ("origin", "http://rebound.example.com:8400")], 421),
        ([("host", "rebound.example.com:8400"), ("sec-fetch-site", "same-origin")], 421),
    ] {
        for path in ["/v3/kv/deleterange", "/v3beta/kv/deleterange"] {
            let refused = send(node, &format!("POST {path}"), &page, delete_all).await;
            assert_eq!((refused.status, &refused.json()["code"]), (403, &json!(7)), "{page:?}");
        }
        assert_eq!(send(node, "DELETE kv/a", &page, "").await.status, v1, "{page:?}");
        assert_eq!(send(node, "GET /ui/", &page, "").await.status, v1, "{page:?}");
    }
    let behind_proxy = [("host", "mokv"), ("origin", "http://localhost:8080")];
    assert_eq!(send(node, "GET /ui/app.js", &behind_proxy, "").await.status, 200);
    for allowed in [
        [("host", "localhost:8400"), ("origin", "http://localhost:8400")],
        // Programs may use any host name. Node.js sends `Sec-Fetch-Mode`, as browsers do.
        [("host", "etcd.example.com:2379"), ("sec-fetch-mode", "cors")],
    ] {
        eventually("the etcd API is enabled", || async {
            let read = send(node, "POST /v3/kv/range", &allowed, r#"{"key": "YQ=="}"#).await;
            if read.json()["count"] == "1" { Ok(()) } else { Err(Status::unavailable(read.text())) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn findings_report_stopped_nodes_and_missing_leader() {
    let mut cluster = Cluster::start(3).await;
    let kinds = async |node: &TestNode| {
        let findings = get(node, "findings").await.json();
        let kinds = findings["findings"].as_array().expect("findings").iter();
        kinds.map(|finding| finding["kind"].as_str().expect("a kind").to_owned()).collect::<Vec<_>>()
    };
    // Ignore findings that a slow or nearly full disk on the test machine could cause.
    let is_about_nodes = |kind: &String| !["disk_nearly_full", "slow_disk", "election"].contains(&kind.as_str());
    eventually("a healthy cluster has no findings", || async {
        let found: Vec<_> = kinds(&cluster.nodes[0]).await.into_iter().filter(is_about_nodes).collect();
        if found.is_empty() { Ok(()) } else { Err(Status::unavailable(found.join(", "))) }
    })
    .await;

    let leader = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    cluster.stop_node(others[0]).await;
    let found = kinds(&cluster.nodes[leader]).await;
    for kind in ["silent_node", "no_redundancy"] {
        assert!(found.iter().any(|found| found == kind), "{kind}: {found:?}");
    }
    cluster.stop_node(others[1]).await;
    eventually("the last node says why there is no leader", || async {
        let found = kinds(&cluster.nodes[leader]).await;
        if found.iter().any(|kind| kind == "no_leader") { Ok(()) } else { Err(Status::unavailable(found.join(", "))) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_closes_keep_alive_connection_gracefully() {
    let mut cluster = Cluster::start(1).await;
    let tcp = TcpStream::connect(cluster.nodes[0].addr).await.expect("a connection");
    let (mut connection, driver) = handshake(TokioIo::new(tcp)).await.expect("HTTP");
    tokio::spawn(driver);
    let host = cluster.nodes[0].addr.to_string();
    let request = || Request::get("/v1/kv/a").header(HOST, &host).body(Full::<Bytes>::default()).expect("a request");
    let first = connection.send_request(request()).await.expect("an answer");
    assert_eq!(first.headers().get("connection"), None);
    first.into_body().collect().await.expect("a body");

    let stopping = async { cluster.stop_node(0).await };
    let asking = async {
        loop {
            // Keep reusing the connection, like a load balancer that has not noticed the shutdown yet.
            connection.ready().await.expect("it is open");
            let answer = connection.send_request(request()).await.expect("no broken connection");
            let is_last = answer.headers().get("connection").is_some_and(|value| value == "close");
            answer.into_body().collect().await.expect("a body");
            if is_last {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::join!(stopping, asking);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_write_takes_effect_once_under_one_request_number() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let session = send(node, "POST sessions", JSON, "").await.json();
    let lease = send(node, "POST leases?ttl=1h", NO_HEADERS, "").await.json();
    let revoke = format!("DELETE leases/{}", lease["lease_id"].as_str().expect("an id"));
    let writes = [
        ("POST txn", r#"{"then": [{"set": {"key": "t", "value": "v"}}]}"#),
        ("DELETE kv?prefix=p/", ""),
        ("POST increment/n?by=-2", ""),
        ("POST leases?ttl=1h", ""),
        (&revoke, ""),
    ];
    for (number, (call, body)) in (1..).zip(writes) {
        let id = format!("{}/{number}/{number}", session["client_id"].as_str().expect("an id"));
        let headers = [JSON[0], ("mokv-request", &id)];
        let first = send(node, call, &headers, body).await;
        put(node, "kv/p/new", "v").await;
        let again = send(node, call, &headers, body).await;
        assert_eq!((first.status, first.text()), (200, again.text()), "{call}");
        assert_eq!(get(node, "kv/p/new").await.status, 200, "{call}");
    }
    assert_eq!(get(node, "kv/n").await.text(), "-2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_refused_if_a_part_of_it_would_be_ignored() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    put(node, "kv/k", "v").await;
    let (txn, date) = (r#"{"then": [{"delete": {"key": "k"}}]}"#, "Sat, 29 Oct 1994 19:43:31 GMT");
    let table = [
        ("DELETE kv?prefix=k", ("if-match", "\"99\""), "", 400),
        ("POST txn", ("if-none-match", "*"), txn, 400),
        ("POST increment/n", ("if-match", "*"), "", 400),
        ("POST /v3/kv/deleterange", ("mokv-request", "1/1/1"), r#"{"key": "aw=="}"#, 400),
        ("DELETE kv/k", ("if-unmodified-since", date), "", 400),
        ("PUT kv/k", ("content-range", "bytes 0-0/9"), "x", 400),
        ("PUT kv/k", ("content-encoding", "gzip"), "x", 415),
        ("PUT kv/k", ("expect", "more"), "x", 417),
        ("POST increment/n", ("accept", "*/*"), "5", 400),
        ("DELETE kv?prefix=k", ("transfer-encoding", "chunked"), "dry_run=1", 400),
        ("POST locks/l?lease=1&wait=1s", ("mokv-request", "1/1/1"), "", 400),
        ("POST txn?dry_run=1", ("accept", "*/*"), txn, 400),
        ("DELETE kv/k?key=other", ("accept", "*/*"), "", 400),
        ("DELETE kv?prefix=k", ("accept", "*/*"), r#"{"dry_run": true}"#, 400),
    ];
    for (call, header, body, status) in table {
        let refused = send(node, call, &[JSON[0], header], body).await;
        assert_eq!(refused.status, status, "{call} {header:?}: {}", refused.text());
    }
    assert_eq!(get(node, "kv?values=1").await.json()["revision"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_passes_from_lease_to_lease_with_growing_tokens() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let call = async |call: String| send(node, &call, NO_HEADERS, "").await;
    let grant = async || call("POST leases?ttl=1h".into()).await.json()["lease_id"].as_str().expect("an id").to_owned();
    let (one, other) = (grant().await, grant().await);
    let queued = async || get(node, "kv?prefix=jobs/a/").await.json()["items"].as_array().map(Vec::len);

    let held = call(format!("POST locks/jobs/a?lease={one}&holder=me")).await.json();
    assert_eq!(call(format!("POST locks/jobs/a?lease={one}")).await.json(), held, "a retry");
    assert_eq!(get(node, "locks").await.json()["locks"][0]["places"][0]["token"], held["token"]);
    for wait in ["", "&wait=1s"] {
        let refused = call(format!("POST locks/jobs/a?lease={other}{wait}")).await;
        assert_eq!((refused.status, &refused.json()["reason"], queued().await), (409, &json!("LOCK_HELD"), Some(1)));
    }
    let release = async {
        let waits = async || get(node, "/metrics").await.text().contains("\nmokv_watch_watchers 1\n");
        eventually("the other lease waits", async || {
            if waits().await { Ok(()) } else { Err(Status::unavailable("it does not")) }
        })
        .await;
        assert_eq!(queued().await, Some(1), "an abandoned wait must leave nothing to clean up");
        assert_eq!(call(format!("DELETE locks/jobs/a?lease={one}")).await.json()["released"], true);
    };
    let (next, ()) = tokio::join!(call(format!("POST locks/jobs/a?lease={other}&wait=1h")), release);
    assert!(next.json()["token"].as_u64() > held["token"].as_u64(), "{}", next.text());

    assert_eq!(call(format!("POST leases/{other}/renew")).await.json()["ttl_ms"], 3_600_000);
    assert_eq!(call(format!("DELETE leases/{other}")).await.json()["deleted"], 1);
    for ended in ["POST leases/ID/renew", "GET leases/ID", "POST locks/jobs/a?lease=ID"] {
        assert_eq!(call(ended.replace("ID", &other)).await.status, 404, "{ended}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_sends_a_large_body_before_it_reads_gets_413() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let cluster = Cluster::start(1).await;
    let table = [
        ("PUT /v1/kv/k", 4 << 20),
        ("PUT /v1/kv/k", 40 << 20),
        ("POST /v1/txn", 40 << 20),
        ("POST /v3/kv/put", 40 << 20),
    ];
    for (call, length) in table {
        let mut tcp = TcpStream::connect(cluster.nodes[0].addr).await.expect("a connection");
        let head = format!(
            "{call} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\nconnection: close\r\n\
             content-length: {length}\r\n\r\n"
        );
        tcp.write_all(&[head.into_bytes(), vec![b' '; length]].concat()).await.expect(call);
        let mut answer = String::new();
        tcp.read_to_string(&mut answer).await.expect(call);
        assert!(answer.starts_with("HTTP/1.1 413 "), "{call}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn head_has_no_body_over_http2() {
    let cluster = Cluster::start(1).await;
    let address = cluster.nodes[0].addr;
    let tcp = TokioIo::new(TcpStream::connect(address).await.expect("a connection"));
    let (mut connection, driver) =
        hyper::client::conn::http2::handshake(hyper_util::rt::TokioExecutor::new(), tcp).await.expect("HTTP/2");
    tokio::spawn(driver);
    for path in ["/", "/readyz", "/ui/", "/ui/app.js", "/v1/status", "/version", "/health", "/metrics"] {
        let request =
            Request::head(format!("http://{address}{path}")).body(Full::<Bytes>::default()).expect("a request");
        let response = connection.send_request(request).await.expect(path);
        assert_eq!(response.status(), 200, "{path}");
        assert_eq!(response.into_body().collect().await.expect(path).to_bytes(), "", "{path}");
    }
}
