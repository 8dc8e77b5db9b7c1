//! Validates the `Origin` and `Host` headers to protect all HTTP APIs from malicious web pages.
//!
//! The origin check alone is not enough while permissions are disabled. An attacker can point their own domain at a
//! node (DNS rebinding), which makes their page same-origin. In that mode, the node therefore accepts only private host
//! names, member addresses and explicitly configured names.

use std::net::IpAddr;

use mokv_base::types::url::host_of;
use mokv_node::Node;
use tonic::body::Body;
use tonic::codegen::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, HOST, HeaderValue, ORIGIN, VARY,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{Response, StatusCode, Uri};

use super::problem::Problem;

/// Domain suffixes used on private networks. An outside attacker cannot register names under them.
const PRIVATE: [&str; 8] = [".localhost", ".svc", ".local", ".internal", ".lan", ".home.arpa", ".test", ".intranet"];

/// Selects the requests whose host name is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostCheck {
    Always,
    /// Skips the check for clients other than browsers, as etcd does. Use this only for an API that needs `POST` to
    /// access keys. A browser always sends `Origin` with a `POST`, but its `GET` can look like that of any other client.
    BrowsersOnly,
}

/// The origins allowed by the `http-origins` setting.
#[derive(Debug)]
pub(super) struct Origins(Vec<Uri>);

impl Origins {
    pub(super) fn new(listed: &[String]) -> Self {
        Self(listed.iter().filter_map(|origin| origin.parse().ok()).collect())
    }

    /// Rejects requests from an unlisted origin or to an untrusted host name. For an allowed cross-origin request,
    /// returns the origin to put in the CORS headers.
    pub(super) fn check(&self, head: &Parts, node: &Node, hosts: HostCheck) -> Result<Option<HeaderValue>, Problem> {
        let is_browser = head.headers.contains_key(ORIGIN) || head.headers.contains_key("sec-fetch-site");
        if hosts == HostCheck::BrowsersOnly && !is_browser {
            return Ok(None);
        }
        let meant = authority_of(head)?;
        if let Some(meant) = &meant
            && !node.has_permissions()
            && !self.is_ours(meant.host(), node)
        {
            return Err(Problem::new(
                StatusCode::MISDIRECTED_REQUEST,
                "UNKNOWN_HOST",
                format!(
                    "unrecognized host name {}. To allow it, add http://{meant} to the http-origins setting",
                    meant.host()
                ),
            ));
        }
        let Some(origin) = head.headers.get(ORIGIN) else { return Ok(None) };
        let from = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
        let is_same = from.as_ref().is_some_and(|from| from.scheme().is_some() && from.authority() == meant.as_ref());
        if is_same {
            return Ok(None);
        }
        let is_listed = from.is_some_and(|from| {
            self.0.iter().any(|listed| (listed.scheme(), listed.authority()) == (from.scheme(), from.authority()))
        });
        match is_listed {
            true => Ok(Some(origin.clone())),
            false => Err(Problem::new(
                StatusCode::FORBIDDEN,
                "FOREIGN_ORIGIN",
                "cross-origin requests are not allowed unless the origin is listed in the http-origins setting",
            )),
        }
    }

    fn is_ours(&self, host: &str, node: &Node) -> bool {
        let is_listed = || self.0.iter().any(|listed| listed.host() == Some(host));
        let is_member = || {
            let members = node.membership().members();
            members.iter().any(|member| member.rpc_addr.rsplit_once(':').is_some_and(|(name, _)| name == host))
        };
        let advertised = node.options().etcd.iter().flat_map(|etcd| &etcd.clients.urls);
        let is_advertised = || advertised.filter_map(|url| host_of(url)).any(|own| own == host);
        is_private(host) || is_listed() || is_member() || is_advertised()
    }
}

/// Returns whether a host is safe from DNS rebinding. This is true for IP addresses, names without a dot, and names in
/// a private domain.
fn is_private(host: &str) -> bool {
    let bare = host.trim_matches(['[', ']']);
    bare.parse::<IpAddr>().is_ok() || !host.contains('.') || PRIVATE.iter().any(|end| host.ends_with(end))
}

/// Returns the request's target host and port from the `Host` header, or from the URI for HTTP/2.
fn authority_of(head: &Parts) -> Result<Option<Authority>, Problem> {
    let Some(host) = head.headers.get(HOST) else { return Ok(head.uri.authority().cloned()) };
    let authority = host.to_str().ok().and_then(|host| host.parse().ok());
    authority.map(Some).ok_or_else(|| Problem::invalid("the Host header does not contain a valid host name"))
}

/// Builds the response to a CORS preflight request.
pub(super) fn preflight() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE"));
    let known = "authorization, content-type, if-match, if-none-match, last-event-id, mokv-request";
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(known));
    response
}

/// Adds the CORS headers that allow `origin` to read the response.
pub(super) fn allow(response: &mut Response<Body>, origin: HeaderValue) {
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*, etag, mokv-revision"));
    headers.append(VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_domains_are_not_trusted() {
        for ours in ["127.0.0.1", "[::1]", "localhost", "mokv", "mokv-0.mokv.default.svc.cluster.local", "db.lan"] {
            assert!(is_private(ours), "{ours}");
        }
        for stranger in ["example.com", "127.0.0.1.nip.io", "svc.example.org", "local.example"] {
            assert!(!is_private(stranger), "{stranger}");
        }
    }
}
