//! The HTTP side of [`CallBudget`], which tracks the memory that a call has reserved. Finds the budget of a request,
//! counts the response body against it, and records refused calls.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use mokv_node::CallError;
use mokv_node::account::CallBudget;
use mokv_node::watches::WatchError;
use mokv_store::ViewError;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::Extensions;

use super::status;

/// Returns the `CallBudget` that the middleware stored in a request's extensions.
pub(crate) fn budget_of(extensions: &Extensions) -> CallBudget {
    extensions.get::<CallBudget>().expect("every call of a client has a budget").clone()
}

/// Records a failed call, so that `mokv doctor` can report it. Only calls that exceeded a limit or needed a
/// compacted revision are recorded. A full disk or store does not count, because the caller is not at fault.
pub(crate) fn report_refusal(budget: &CallBudget, status: &Status) {
    if status::is_of_limit(status) {
        budget.report(&format!("refused: {}", status.message()));
    }
    if let Some(CallError::View(ViewError::Compacted(compacted)) | CallError::Watch(WatchError::Compacted(compacted))) =
        status::cause(status)
    {
        budget.report_compacted(compacted.oldest);
    }
}

/// Wraps a response body so that it shares CPU time fairly with other connections, and keeps its memory reserved
/// until it is sent.
pub(crate) fn meter(budget: CallBudget, body: Body) -> Body {
    if body.is_end_stream() { body } else { Body::new(Metered { body, budget }) }
}

/// A response body that shares CPU time fairly with other connections. Its memory stays reserved until it is sent.
struct Metered {
    body: Body,
    budget: CallBudget,
}

impl HttpBody for Metered {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, budget } = &mut *self;
        let frame =
            ready!(budget.connection().poll_in_turn(cx, &mut Duration::default(), |cx| Pin::new(body).poll_frame(cx)));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| budget.attach(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
