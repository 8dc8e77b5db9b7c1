//! Discards the rest of a request body that was refused.
//!
//! Clients in Python and Java send the whole body before they read the response. If the node stopped reading, they would
//! report a broken connection instead of the refusal.

use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Frame, SizeHint};
use mokv_base::environment::runtime::Tasks;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::Request;
use tonic::codegen::http::header::EXPECT;

/// Timeout for the next piece of a refused body.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Timeout for the whole rest of a refused body.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Makes sure that the request's body is read to its end, even if the handler drops it.
pub(super) fn read_to_end(request: Request<Body>, tasks: &Tasks) -> Request<Body> {
    // With `Expect`, the client waits for the response, and sends no body if it is a refusal.
    if request.body().is_end_stream() || request.headers().contains_key(EXPECT) {
        return request;
    }
    request.map(|body| Body::new(Discarding { body, tasks: tasks.clone() }))
}

/// A request body. If it is dropped before its end, a background task reads and discards the remaining bytes.
struct Discarding {
    body: Body,
    tasks: Tasks,
}

impl HttpBody for Discarding {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if matches!(frame, Poll::Ready(None | Some(Err(_)))) {
            self.body = Body::empty();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Discarding {
    fn drop(&mut self) {
        if !self.body.is_end_stream() {
            let mut body = mem::take(&mut self.body);
            let discard = async move { while let Ok(Some(Ok(_))) = timeout(PAUSE_MAX, body.frame()).await {} };
            self.tasks.spawn(async move { drop(timeout(TIME_MAX, discard).await) });
        }
    }
}
