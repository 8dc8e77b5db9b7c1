//! Tests that a login ends on every node after a logout or a change of the password.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use mokv_client::ClientTls;
use mokv_client::messages::{AccessChange, AccessMode, SetPassword};
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use mokv_tls::{Files, NODE_NAME};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Streaming};

use crate::harness::PATIENCE;
use crate::secure::Secure;

/// A request header that holds a login's token.
type Credential = (&'static str, String);

/// Sends a request to a node, without a client certificate.
async fn send(secure: &Secure, node: usize, call: &str, header: &Credential, body: &'static str) -> Response<Body> {
    let ca = Files { ca: Some(secure.dir.path().join("ca.crt")), ..Files::default() };
    let mut channel = secure.channel_to(node, ClientTls::new(ca, NODE_NAME).expect("TLS"));
    let (method, path) = call.split_once(' ').expect("a method and a path");
    let request = Request::builder().method(method).uri(path).header(header.0, &header.1);
    let request = request.body(Body::new(Full::new(Bytes::from(body)))).expect("a request");
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.expect("a channel");
    channel.call(request).await.expect("a response")
}

async fn log_in(secure: &Secure) -> Credential {
    let json = ("content-type", "application/json".into());
    let response = send(secure, 0, "POST /v1/login", &json, r#"{"user": "app", "password": "secret"}"#).await;
    let cookie = response.headers()["set-cookie"].to_str().expect("text");
    ("cookie", cookie.split(';').next().expect("a cookie").into())
}

fn as_bearer((_, cookie): &Credential) -> Credential {
    ("authorization", format!("Bearer {}", cookie.split_once('=').expect("a token").1))
}

/// Asserts the status of a read and a write on each node.
async fn assert_status(secure: &Secure, login: &Credential, expected: u16) {
    for node in 0..3 {
        for call in ["GET /v1/kv?prefix=app/", "PUT /v1/kv/app/a"] {
            assert_eq!(send(secure, node, call, login, "").await.status(), expected, "{call} on node {node}");
        }
    }
}

async fn watch(secure: &Secure, node: usize, login: &Credential) -> Body {
    let response = send(secure, node, "GET /v1/watch?prefix=app/", login, "").await;
    assert_eq!(response.status(), 200);
    response.into_body()
}

/// Returns whether `watch` reports a change of `key` before it ends.
async fn reports(mut watch: Body, key: &str) -> bool {
    while let Some(frame) = timeout(PATIENCE, watch.frame()).await.expect("an event or the end") {
        if String::from_utf8_lossy(&frame.expect("a frame").into_data().unwrap_or_default()).contains(key) {
            return true;
        }
    }
    false
}

/// Runs `test` with permissions on, off and in report-only mode. In all of them, only the login admits the client.
async fn in_each_mode(test: impl AsyncFn(&Secure)) {
    let secure = Secure::with_permissions().await;
    for mode in [AccessMode::On, AccessMode::Off, AccessMode::ReportOnly] {
        secure.change(&secure.node(), AccessChange::SetMode(mode.into())).await;
        test(&secure).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_logout_ends_one_login_and_its_watches_on_every_node() {
    in_each_mode(async |secure| {
        let (ended, other) = tokio::join!(log_in(secure), log_in(secure));
        let mut watches = Vec::new();
        for node in 0..3 {
            watches.push((watch(secure, node, &ended).await, watch(secure, node, &other).await));
        }
        for node in [1, 2] {
            assert_eq!(send(secure, node, "POST /v1/logout", &ended, "").await.status(), 200);
        }
        assert_status(secure, &ended, 401).await;
        assert_status(secure, &as_bearer(&ended), 401).await;
        assert_status(secure, &other, 200).await;
        secure.node().set("app/later", "1").await.expect("a write");
        for (of_ended, of_other) in watches {
            assert!(!reports(of_ended, "app/later").await && reports(of_other, "app/later").await);
        }
        assert_eq!(send(secure, 0, "POST /v1/logout", &as_bearer(&other), "").await.status(), 200);
        assert_status(secure, &other, 401).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_password_ends_logins_in_every_mode() {
    in_each_mode(async |secure| {
        let login = log_in(secure).await;
        assert_status(secure, &login, 200).await;
        let password = SetPassword { user: "app".into(), password: "secret".into() };
        secure.change(&secure.node(), AccessChange::SetPassword(password)).await;
        assert_status(secure, &login, 401).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotated_password_keeps_logins_and_watches_but_admits_no_new_login() {
    let secure = Secure::with_permissions().await;
    let (login, program) = (log_in(&secure).await, secure.with_password("app", "secret"));
    program.set("app/a", "1").await.expect("a write");
    let open = watch(&secure, 1, &login).await;
    let to = |password: &str| SetPassword { user: "app".into(), password: password.into() };

    secure.node().change_access(AccessChange::SetPasswordKeepingLogins(to(""))).await.expect_err("no password");
    secure.change(&secure.node(), AccessChange::SetPasswordKeepingLogins(to("next"))).await;
    assert_status(&secure, &login, 200).await;
    program.set("app/later", "1").await.expect("its token should be valid");
    assert!(reports(open, "app/later").await);
    secure.with_password("app", "secret").get("app/a").await.expect_err("the old password");
    secure.with_password("app", "next").get("app/a").await.expect("the new password");

    secure.change(&secure.node(), AccessChange::SetPassword(to("secret"))).await;
    assert_status(&secure, &login, 401).await;
}

/// Opens a watch of etcd's API on `app/a`. Returns the first response and the stream.
async fn etcd_watch(secure: &Secure, login: &Credential) -> (WatchResponse, Streaming<WatchResponse>) {
    let create = RequestUnion::CreateRequest(WatchCreateRequest { key: "app/a".into(), ..Default::default() });
    let requests = stream::iter([WatchRequest { request_union: Some(create) }]).chain(stream::pending());
    let mut request = tonic::Request::new(requests);
    request.metadata_mut().insert("token", as_bearer(login).1.parse().expect("text"));
    let mut responses =
        WatchClient::new(secure.channel_of("other")).watch(request).await.expect("a stream").into_inner();
    (responses.message().await.expect("a response").expect("no end"), responses)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_clients_are_told_to_resume_a_watch_and_to_log_in_again() {
    in_each_mode(async |secure| {
        let login = log_in(secure).await;
        let (created, mut responses) = etcd_watch(secure, &login).await;
        assert!(created.created && !created.canceled, "{created:?}");
        let password = SetPassword { user: "app".into(), password: "secret".into() };
        secure.change(&secure.node(), AccessChange::SetPassword(password)).await;
        secure.node().set("app/a", "1").await.expect("a write");
        assert_eq!(responses.message().await.map_err(|status| status.code()), Err(Code::Unavailable));

        let (refused, _) = etcd_watch(secure, &login).await;
        assert!(refused.canceled && refused.cancel_reason.ends_with("etcdserver: invalid auth token"), "{refused:?}");
    })
    .await;
}
