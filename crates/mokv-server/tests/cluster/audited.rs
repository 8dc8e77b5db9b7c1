//! Tests that etcd API calls appear correctly in the audit log, even though they use etcd's error codes.

use std::fmt::{Debug, Write};
use std::sync::{Mutex, PoisonError};

use futures_util::stream;
use mokv_api::audit::TARGET;
use mokv_proto::etcd::etcdserverpb::auth_client::AuthClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest, WatchCreateRequest, WatchRequest,
};
use mokv_tls::{ClientTls, Files, NODE_NAME};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::rules::calls;
use crate::secure::Secure;

static NOTED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A tracing subscriber that captures audit events as lines of `name=value` pairs, each followed by a space.
struct Notes;

impl Subscriber for Notes {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == TARGET
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        NOTED.lock().unwrap_or_else(PoisonError::into_inner).push(line.0);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        write!(self.0, "{field}={value} ").expect("writing to a String cannot fail");
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Asserts that at least one audit log line contains all of `parts`.
#[track_caller]
fn assert_noted(parts: &[&str]) {
    let noted = NOTED.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(noted.iter().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?} in {noted:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_calls_appear_in_audit_log() {
    tracing::subscriber::set_global_default(Notes).expect("the only one");
    let secure = Secure::with_permissions().await;
    let ca = Files { ca: Some(secure.dir.path().join("ca.crt")), ..Files::default() };
    let stranger = secure.channel(ClientTls::new(ca, NODE_NAME).expect("TLS"));

    let log_in = |password: &str| AuthenticateRequest { name: "app".into(), password: password.into() };
    AuthClient::new(stranger.clone()).authenticate(log_in("wrong")).await.expect_err("another password");
    AuthClient::new(stranger.clone()).authenticate(log_in("secret")).await.expect("a token");
    assert_noted(&["user=app ", "call=log in ", "result=refused "]);
    assert_noted(&["user=app ", "call=log in ", "result=ok "]);

    KvClient::new(stranger).put(PutRequest::default()).await.expect_err("nobody");
    assert_noted(&["call=etcdserverpb.KV/Put ", "result=refused ", "address=127.0.0.1"]);

    let create = WatchCreateRequest { key: "other".into(), ..Default::default() };
    let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut answers =
        WatchClient::new(secure.channel_of("app")).watch(stream::iter([watch])).await.expect("a stream").into_inner();
    assert!(answers.message().await.expect("an answer").expect("an answer").canceled);
    assert_noted(&["user=app ", "call=etcdserverpb.Watch/Watch ", "result=refused "]);

    let grant = AuthUserGrantRoleRequest { user: "app".into(), role: "backup".into() };
    AuthClient::new(secure.channel(secure.tls("node"))).user_grant_role(grant).await.expect("granted");
    assert_noted(&["call=change access ", "result=ok ", "detail=grant user app role backup "]);

    let password_as_number = r#"/v3/auth/user/add {"name":"new","password":987654321}"#;
    calls::http(secure.channel(secure.tls("node")), "POST", password_as_number).await;
    assert_noted(&["detail=the request is malformed "]);
    let noted = NOTED.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(noted.iter().all(|line| !line.contains("987654321")), "{noted:#?}");
}
