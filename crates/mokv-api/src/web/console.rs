//! Serves the web console's static files at `/ui/`. The console accesses data only through the public `/v1/` API.

use tonic::body::Body;
use tonic::codegen::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, LOCATION, REFERRER_POLICY,
};
use tonic::codegen::http::{Method, Response, StatusCode};

use super::text;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The console's embedded files as `(name, content type, content)`.
const FILES: &[(&str, &str, &str)] = &[
    ("", HTML, include_str!("ui/index.html")),
    ("style.css", CSS, include_str!("ui/style.css")),
    ("access.js", SCRIPT, include_str!("ui/access.js")),
    ("api.js", SCRIPT, include_str!("ui/api.js")),
    ("app.js", SCRIPT, include_str!("ui/app.js")),
    ("charts.js", SCRIPT, include_str!("ui/charts.js")),
    ("cluster.js", SCRIPT, include_str!("ui/cluster.js")),
    ("dialog.js", SCRIPT, include_str!("ui/dialog.js")),
    ("diff.js", SCRIPT, include_str!("ui/diff.js")),
    ("dom.js", SCRIPT, include_str!("ui/dom.js")),
    ("editor.js", SCRIPT, include_str!("ui/editor.js")),
    ("faults.js", SCRIPT, include_str!("ui/faults.js")),
    ("format.js", SCRIPT, include_str!("ui/format.js")),
    ("frame.js", SCRIPT, include_str!("ui/frame.js")),
    ("health.js", SCRIPT, include_str!("ui/health.js")),
    ("history.js", SCRIPT, include_str!("ui/history.js")),
    ("json.js", SCRIPT, include_str!("ui/json.js")),
    ("key.js", SCRIPT, include_str!("ui/key.js")),
    ("keys.js", SCRIPT, include_str!("ui/keys.js")),
    ("listing.js", SCRIPT, include_str!("ui/listing.js")),
    ("locks.js", SCRIPT, include_str!("ui/locks.js")),
    ("login.js", SCRIPT, include_str!("ui/login.js")),
    ("nodes.js", SCRIPT, include_str!("ui/nodes.js")),
    ("pair.js", SCRIPT, include_str!("ui/pair.js")),
    ("prefixes.js", SCRIPT, include_str!("ui/prefixes.js")),
    ("refresh.js", SCRIPT, include_str!("ui/refresh.js")),
    ("route.js", SCRIPT, include_str!("ui/route.js")),
    ("stream.js", SCRIPT, include_str!("ui/stream.js")),
    ("ttl.js", SCRIPT, include_str!("ui/ttl.js")),
    ("usage.js", SCRIPT, include_str!("ui/usage.js")),
    ("watch.js", SCRIPT, include_str!("ui/watch.js")),
];

/// The console's Content Security Policy. It blocks external resources, inline scripts and framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Serves a console file. `path` is the part of the request path after `/ui`.
pub(super) fn answer(method: &Method, path: &str) -> Response<Body> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "method not allowed: use GET or HEAD\n");
    }
    let Some(name) = path.strip_prefix('/') else {
        // Redirect `/ui` to `/ui/`, because relative links need the trailing slash.
        let mut moved = text(StatusCode::FOUND, "text/plain", "ui/\n");
        moved.headers_mut().insert(LOCATION, HeaderValue::from_static("ui/"));
        return moved;
    };
    let Some((_, kind, content)) = FILES.iter().find(|(file, _, _)| *file == name) else {
        return text(StatusCode::NOT_FOUND, "text/plain", "the console has no such file\n");
    };
    let mut response = text(StatusCode::OK, kind, *content);
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));
    response
}
