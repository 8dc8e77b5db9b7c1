//! Request and response bodies, for both the `/v1/` API and etcd's JSON gateway.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderValue, Response, StatusCode};

/// The reason why a request body was not read.
#[derive(Debug)]
pub(in crate::rpc) enum BodyError {
    TooLarge,
    TooSlow,
}

/// Reads a whole request body of at most `bytes_max` bytes.
pub(in crate::rpc) async fn read_body(body: Body, bytes_max: usize, within: Duration) -> Result<Bytes, BodyError> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(BodyError::TooLarge);
    }
    let body = timeout(within, Limited::new(body, bytes_max).collect()).await.map_err(|_| BodyError::TooSlow)?;
    Ok(body.map_err(|_| BodyError::TooLarge)?.to_bytes())
}

/// Builds a response with the content type `kind`.
pub(in crate::rpc) fn text(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
