//! HTTP login and logout. A password is exchanged for a token, which browsers store in a cookie.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_node::{Node, PlainClients};
use mokv_proto::auth::{LogInRequest, WhoAmIRequest, WhoAmIResponse};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::header::{COOKIE, HeaderMap, HeaderValue, SET_COOKIE};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response};

use super::caller::{HttpCaller, bearer, check_is_json, token_in};
use super::problem::Problem;
use super::{Web, json, not_allowed, respond};
use crate::call::http::Content;
use crate::edge::Edge;

/// Time to cache a successful password check. Without the cache, every request would spend tens of milliseconds hashing
/// the password.
const REMEMBERED: Duration = Duration::from_secs(30);

/// Maximum number of tokens in the login cache.
const REMEMBERED_MAX: usize = 1024;

/// Number of characters of the cluster ID to include in the cookie name.
const CLUSTER_CHARS: usize = 8;

/// The gRPC method whose audience may log in and out.
const LOG_IN: &str = "/mokv.auth.v1.Auth/LogIn";

/// Cache of recently issued tokens, keyed by a digest of the user name, the password and the version of the access
/// rules. A change of the rules may have revoked the token.
#[derive(Debug, Default)]
pub(super) struct TokenCache(Mutex<BTreeMap<Vec<u8>, (HeaderValue, Instant)>>);

impl TokenCache {
    /// Exchanges a user name and password for a bearer token, using the cache if possible.
    pub(super) async fn log_in(
        &self,
        caller: &HttpCaller,
        node: &Node,
        user: &str,
        password: &str,
    ) -> Result<HeaderValue, Problem> {
        let version = node.access_version();
        let known = digest(&SHA256, format!("{version}\0{user}\0{password}").as_bytes()).as_ref().to_vec();
        let now = Instant::now();
        let remembered = self.0.locked().get(&known).cloned();
        if let Some((authorization, _)) = remembered.filter(|(_, until)| *until > now) {
            return Ok(authorization);
        }
        let request = LogInRequest { user: user.to_owned(), password: password.to_owned(), fixed_lifetime: false };
        let answer = caller.auth().log_in(request).await?.into_inner();
        let authorization = bearer(&answer.token)?;
        let mut tokens = self.0.locked();
        if tokens.len() >= REMEMBERED_MAX {
            tokens.clear();
        }
        let until = now + REMEMBERED.min(Duration::from_millis(answer.ttl_ms) / 2);
        tokens.insert(known, (authorization.clone(), until));
        Ok(authorization)
    }

    /// Returns the token from the console's session cookie.
    pub(super) fn cookie<'a>(&self, headers: &'a HeaderMap, node: &Node) -> Option<&'a str> {
        let name = cookie_name(node);
        let cookies = headers.get_all(COOKIE).iter().filter_map(|cookies| cookies.to_str().ok());
        let mut cookies =
            cookies.flat_map(|cookies| cookies.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
        cookies.find(|(found, _)| *found == name).map(|(_, token)| token)
    }
}

/// Returns the name of the session cookie. It includes the cluster ID, because browsers share cookies across ports and
/// several clusters may run on one host.
fn cookie_name(node: &Node) -> String {
    let cluster_id = node.data_dir().identity().cluster_id.unwrap_or_default();
    format!("mokv-{}", cluster_id.chars().take(CLUSTER_CHARS).collect::<String>())
}

/// Handles `POST /v1/login`. Expects `{"user": ..., "password": ...}` and sets the session cookie.
pub(super) async fn log_in(grpc: Edge, web: &Web, head: &Parts, body: Body) -> Result<Response<Body>, Problem> {
    if head.method != Method::POST {
        return Err(not_allowed("POST"));
    }
    check_is_json(&head.headers)?;
    let caller = HttpCaller::unknown(grpc, head);
    let body = caller.body(&web.node, LOG_IN, body, Content::Json).await?;
    let body: Value = serde_json::from_slice(&body).map_err(|error| Problem::invalid(error.to_string()))?;
    let text = |name: &str| body[name].as_str().map(str::to_owned);
    let (Some(user), Some(password)) = (text("user"), text("password")) else {
        return Err(Problem::invalid(
            "the login request body must be {\"user\": \"NAME\", \"password\": \"PASSWORD\"}",
        ));
    };
    let answer = caller.auth().log_in(LogInRequest { user, password, fixed_lifetime: true }).await?.into_inner();
    let seconds = answer.ttl_ms / 1000;
    let mut response = respond(&json!({ "expires_in": seconds }));
    set_cookie(&mut response, web, &answer.token, seconds);
    Ok(response)
}

/// Handles `POST /v1/logout`. Ends the login of the request's cookie or token. After an error, the browser keeps the
/// cookie, because it needs the token to try again.
pub(super) async fn log_out(caller: &HttpCaller, web: &Web, head: &Parts) -> Result<Response<Body>, Problem> {
    let in_header = token_in(&head.headers);
    for token in [web.logins.cookie(&head.headers, &web.node), in_header.as_deref()].into_iter().flatten() {
        caller.admit(&web.node, LOG_IN).await?.log_out(token).await?;
    }
    let mut response = respond(&json!({}));
    set_cookie(&mut response, web, "", 0);
    Ok(response)
}

/// Sets the session cookie. It is hidden from scripts and is sent only with same-site requests. It needs TLS
/// unless all clients may connect without.
fn set_cookie(response: &mut Response<Body>, web: &Web, token: &str, seconds: u64) {
    let name = cookie_name(&web.node);
    let secure = if web.node.options().clients.plain == PlainClients::All { "" } else { "Secure; " };
    let cookie = format!("{name}={token}; Path=/; Max-Age={seconds}; HttpOnly; {secure}SameSite=Strict");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().insert(SET_COOKIE, cookie);
    }
}

/// Handles `GET /v1/me`, which returns the caller's user name, roles and permissions.
pub(super) async fn who_am_i(caller: &HttpCaller, web: &Web) -> Result<Response<Body>, Problem> {
    let me = match web.node.has_permissions() {
        true => caller.auth().who_am_i(WhoAmIRequest {}).await?.into_inner(),
        // Skip the lookup when permissions are disabled, so that the request also works without a leader.
        false => caller.admit(&web.node, "/mokv.auth.v1.Auth/WhoAmI").await.map(|_| WhoAmIResponse::default())?,
    };
    let mode = me.mode().name();
    let WhoAmIResponse { user, is_node, roles, permissions, .. } = me;
    let permissions = permissions.iter().map(|permission| {
        let (start, end) = (json::bytes("start", &permission.start), json::bytes("end", &permission.end));
        let mut shown = json!({ "read": permission.read, "write": permission.write });
        [start, end].into_iter().for_each(|(name, value)| shown[name] = value);
        shown
    });
    Ok(respond(&json!({
        "permissions_are": mode,
        "user": user,
        "is_node": is_node,
        "roles": roles,
        "permissions": permissions.collect::<Vec<_>>(),
        "cluster_id": web.node.data_dir().identity().cluster_id,
    })))
}
