//! Tracks the memory and processor time of one call in the node's [`Account`](crate::node::account::Account).
//!
//! Every call of a client, on any API, has a [`Bill`]. The bill runs the call in its connection's turns and holds its
//! reservations. Memory reserved for a response stays reserved until the response has been written to the socket.
//!
//! An HTTP request is translated into gRPC calls inside the process. They share the HTTP request's bill.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Body as HttpBody;
use tonic::codegen::http::Extensions;

use super::status;
use crate::node::Node;
use crate::node::account::{CALL_BYTES, Culprit, Part, Payer, Reservation};
use crate::rpc::port::Windows;
use crate::store::access::{Asker, Needs};
use crate::store::command::Command;
use crate::store::{KeyRange, VISITS_MAX, View};
use crate::types::error::RequestError;

/// Memory needed to turn a protobuf response into JSON, as a multiple of its size.
const JSON_TIMES: usize = 4;

/// A result of at most this size needs no reservation of its own. It is covered by [`CALL_BYTES`].
const SMALL_RESULT_BYTES: usize = 1 << 10;

/// A call that reserves this much is blamed if its connection is evicted.
const BLAMED_BYTES: usize = 16 << 10;

/// Parsing JSON can take this many times as long as formatting it.
pub(in crate::rpc) const PARSE_SLOWDOWN: usize = 8;

/// Data of this size takes about a millisecond to format as JSON or to compress.
const SLOW_BYTES: usize = 64 << 10;

/// Going through one change of the history counts as formatting this many bytes. It is faster than that, but a read
/// in chunks does it many times.
const CHANGE_WORK: usize = 16;

/// A call that takes this much processor time before its response begins is reported as very expensive.
const EXPENSIVE_TIME: Duration = Duration::from_millis(250);

/// A command that visits this many keys is reported as very expensive.
const EXPENSIVE_VISITS: u64 = VISITS_MAX / 2;

/// A single response of this size is reported as very expensive.
const EXPENSIVE_BYTES: usize = 32 << 20;

/// The memory with which a request may be read.
pub(in crate::rpc) enum Admitted {
    /// All that the request needs.
    Now(Reservation),
    /// Only enough to read it. Too many requests wait unread, so this one is read first and then waits for the rest.
    AfterReading(Reservation),
}

/// The reservations of one call. Cheap to clone.
#[derive(Debug, Clone)]
pub(in crate::rpc) struct Bill(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    payer: Payer,
    is_http: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    culprit: Culprit,
    /// For the open call itself.
    call: Option<Reservation>,
    request: Option<Reservation>,
    result: Option<Reservation>,
    /// For the next piece of the response.
    response: Option<Reservation>,
}

impl Bill {
    /// Starts the bill of a gRPC call, or of an HTTP request if `is_http`.
    pub(in crate::rpc) fn new(payer: Payer, is_http: bool) -> Self {
        payer.note_call();
        Self(Arc::new(Inner { payer, is_http, state: Mutex::default() }))
    }

    /// Returns the bill that the middleware stored in a request.
    pub(in crate::rpc) fn of(extensions: &Extensions) -> Self {
        extensions.get::<Self>().expect("every call of a client has a bill").clone()
    }

    pub(in crate::rpc) fn payer(&self) -> &Payer {
        &self.0.payer
    }

    /// Returns whether the bill belongs to an HTTP request. That request has already paid for the messages that it
    /// passes to the gRPC services.
    pub(in crate::rpc) fn is_http(&self) -> bool {
        self.0.is_http
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names the caller and the call, and charges for keeping the call open. Fails if too many calls are open.
    pub(in crate::rpc) fn begin(&self, asker: &Asker, call: &'static str) -> Result<(), Status> {
        let mut state = self.state();
        asker.user().into_iter().for_each(|user| self.payer().note_user(user));
        state.culprit = Culprit { user: asker.user().cloned(), call };
        // An HTTP request is done with the response to its previous call.
        state.response = None;
        if state.call.is_none() {
            state.call = Some(self.keep_briefly(CALL_BYTES)?);
        }
        Ok(())
    }

    /// Reserves memory that may be held for a long time, such as that of a watch. Fails instead of waiting.
    pub(in crate::rpc) fn keep(&self, bytes: usize) -> Result<Reservation, Status> {
        self.payer().try_reserve(Part::Streams, bytes).ok_or_else(status::too_many_calls)
    }

    /// Reserves memory for a step that ends soon, such as a keep-alive. Fails instead of waiting.
    pub(in crate::rpc) fn keep_briefly(&self, bytes: usize) -> Result<Reservation, Status> {
        self.payer().try_reserve(Part::Calls, bytes).ok_or_else(status::too_many_calls)
    }

    /// Counts the call as a stream, which holds `bytes` more until it ends. Fails instead of waiting.
    pub(in crate::rpc) fn keep_until_end(&self, bytes: usize) -> Result<(), Status> {
        let kept = self.keep(CALL_BYTES + bytes)?;
        self.state().call = Some(kept);
        Ok(())
    }

    /// Reserves `bytes` for a request of `length` bytes that has not been read yet, waiting for its turn if necessary.
    pub(in crate::rpc) async fn admit(&self, bytes: usize, length: usize) -> Result<Admitted, Status> {
        match self.blamed_for(bytes).try_reserve(Part::Requests, bytes) {
            Some(reservation) => Ok(Admitted::Now(reservation)),
            // Boxed, to keep the future of every call small.
            None => Box::pin(self.queue(bytes, length)).await,
        }
    }

    async fn queue(&self, bytes: usize, length: usize) -> Result<Admitted, Status> {
        let payer = self.payer();
        // Unread requests use up the connection's HTTP/2 window. Leave room for the request that gets the next turn, or
        // it could never arrive.
        let (windows, held) = (Windows::of(payer.account()), payer.held(Part::Queued));
        let unread = length.min(windows.stream);
        let leaves_room = held + unread <= windows.connection - windows.stream;
        match leaves_room.then(|| payer.try_reserve(Part::Queued, unread)).flatten() {
            Some(_unread) => Ok(Admitted::Now(payer.reserve(Part::Requests, bytes).await)),
            None => payer.try_borrow(length).map(Admitted::AfterReading).ok_or_else(status::too_many_requests),
        }
    }

    /// Reserves `bytes` for a request of `length` bytes that is in memory, waiting for its turn if necessary.
    pub(in crate::rpc) async fn admit_read(&self, bytes: usize, length: usize) -> Result<Reservation, Status> {
        let payer = self.blamed_for(bytes);
        if let Some(reservation) = payer.try_reserve(Part::Requests, bytes) {
            return Ok(reservation);
        }
        let _read = payer.try_borrow(length).ok_or_else(status::too_many_requests)?;
        Ok(payer.reserve(Part::Requests, bytes).await)
    }

    /// Returns the reservation of `bytes` for an admitted request, once it has been read.
    pub(in crate::rpc) async fn after_reading(&self, admitted: Admitted, bytes: usize) -> Reservation {
        match admitted {
            Admitted::Now(reservation) => reservation,
            Admitted::AfterReading(_read) => self.payer().reserve(Part::Requests, bytes).await,
        }
    }

    /// Adds the memory for the parts of a request to its reservation, if it has one. `length` is the request's size.
    pub(in crate::rpc) async fn add_parts(
        &self,
        reserved: &mut Option<Reservation>,
        length: usize,
        parts_bytes: usize,
    ) -> Result<(), Status> {
        let Some(mut reservation) = reserved.take() else { return Ok(()) };
        let bytes = reservation.bytes() + parts_bytes;
        // Grow the reservation in place if it at most doubles. Otherwise release it and reserve again, because a call
        // must never wait while it holds memory of the same pool.
        if parts_bytes <= reservation.bytes() {
            reservation.resize(bytes);
        } else {
            drop(reservation);
            reservation = self.admit_read(bytes, length).await?;
        }
        *reserved = Some(reservation);
        Ok(())
    }

    /// Keeps a request's memory reserved until the response begins.
    pub(in crate::rpc) fn hold_request(&self, reservation: Option<Reservation>) {
        self.state().request = reservation;
    }

    /// Reserves memory for a result before it is built, until the response is encoded. Replaces an earlier result.
    pub(in crate::rpc) async fn reserve_result(&self, bytes: usize) {
        if bytes > SMALL_RESULT_BYTES {
            self.state().result = None;
            let reservation = self.blamed_for(bytes).reserve(Part::Results, bytes).await;
            self.state().result = Some(reservation);
        }
    }

    /// Returns the memory to reserve for the result of `command`, or `None` if it needs no reservation. Fails if the
    /// command is too expensive. The leader checks that again, but this spares it a flood of such commands.
    pub(in crate::rpc) fn result_bytes(
        &self,
        node: &Node,
        asker: &Asker,
        command: &Command,
    ) -> Result<Option<usize>, RequestError> {
        let cost = node.store().cost(command);
        if cost.is_ok_and(|cost| cost.result_bytes() <= SMALL_RESULT_BYTES && cost.visits < EXPENSIVE_VISITS) {
            return Ok(None);
        }
        // Reveal nothing about keys that the caller may not read. It is up to the leader to refuse the caller.
        if !node.may(asker, &Needs::of_command(command)) {
            return Ok(None);
        }
        let cost = cost.map_err(RequestError::Rejected)?;
        if cost.visits >= EXPENSIVE_VISITS {
            self.report(&format!("expensive: it visits up to {} keys in one step", cost.visits));
        }
        Ok(Some(cost.result_bytes()))
    }

    /// Reserves memory for the next piece of the response, before that piece is encoded.
    ///
    /// If nearly enough is reserved already, the rest is taken without waiting.
    pub(in crate::rpc) async fn reserve_response(&self, bytes: usize) {
        let bytes = if self.is_http() { bytes * JSON_TIMES } else { bytes };
        let earlier = self.state().response.take().filter(|earlier| bytes <= 4 * earlier.bytes());
        let reservation = match earlier {
            Some(mut earlier) => {
                earlier.resize(bytes);
                earlier
            }
            None => self.blamed_for(bytes).reserve(Part::Responses, bytes).await,
        };
        self.state().response = Some(reservation);
    }

    /// Reserves memory for a small piece of a gRPC response if that needs no waiting. Pass it to [`charged`].
    pub(in crate::rpc) fn try_reserve_response(&self, bytes: usize) -> Option<Reservation> {
        let is_plain = !self.is_http() && bytes <= SLOW_BYTES;
        is_plain.then(|| self.blamed_for(bytes).try_reserve(Part::Responses, bytes))?
    }

    /// Gives back the memory reserved for the next piece of the response.
    pub(in crate::rpc) fn release_response(&self) {
        self.state().response = None;
    }

    /// Gives back the memory of the request and its result, which the encoded response has replaced.
    pub(in crate::rpc) fn release_result(&self) {
        let mut state = self.state();
        (state.request, state.result) = (None, None);
    }

    /// Runs one of the many futures of a stream in the connection's turns. A single poll of the stream could otherwise
    /// run a slice of each of them.
    pub(in crate::rpc) fn in_turns<T: 'static>(self, mut work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        let mut spent = Duration::ZERO;
        Box::pin(poll_fn(move |cx| self.payer().poll_in_turn(cx, &mut spent, |cx| work.as_mut().poll(cx))))
    }

    /// Runs a job that parses, formats or compresses about `bytes` of data. A large job runs on another thread.
    pub(in crate::rpc) async fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SLOW_BYTES {
            return Ok(job());
        }
        let done = Box::pin(self.payer().compute(job)).await;
        done.ok_or_else(|| status::internal("the thread for this request failed"))
    }

    /// Reads from a view once. If that means going through a long history, it happens on another thread.
    pub(in crate::rpc) async fn read_once<T: Send + 'static>(
        &self,
        view: View,
        read: impl FnOnce(View) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.compute(view.unsorted_changes() * CHANGE_WORK, move || read(view)).await
    }

    /// Prepares a view for reading `range` in many chunks. Each would otherwise go through the whole history.
    pub(in crate::rpc) async fn index(&self, view: View, range: &KeyRange) -> Result<View, Status> {
        if view.unsorted_changes() * CHANGE_WORK <= SLOW_BYTES {
            return Ok(view);
        }
        let range = range.clone();
        let (bytes, mut view) = self.read_once(view, move |mut view| (view.index(&range), view)).await?;
        view.keep(self.keep(bytes)?);
        Ok(view)
    }

    /// Runs a job that formats the latest gRPC response as JSON.
    pub(in crate::rpc) async fn format<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let bytes = self.state().response.as_ref().map_or(0, Reservation::bytes);
        self.compute(bytes / JSON_TIMES, job).await
    }

    fn blamed_for(&self, bytes: usize) -> &Payer {
        if bytes >= BLAMED_BYTES {
            self.payer().blame(self.state().culprit.clone());
        }
        self.payer()
    }

    /// Records the call for `mokv doctor`.
    pub(in crate::rpc) fn report(&self, what: &str) {
        let culprit = self.state().culprit.clone();
        self.payer().report(&culprit, what);
    }

    /// Records the call if `status` says that it exceeded a limit. A full disk or store is not the caller's fault.
    pub(in crate::rpc) fn report_refusal(&self, status: &Status) {
        if status::is_of_limit(status) {
            self.report(&format!("refused: {}", status.message()));
        }
    }

    /// Records the call if it took very long to compute.
    pub(in crate::rpc) fn report_time(&self, spent: Duration) {
        if spent >= EXPENSIVE_TIME {
            self.report(&format!("expensive: it took {} ms of processor time", spent.as_millis()));
        }
    }

    /// Records the call if its response is very large.
    pub(in crate::rpc) fn report_size(&self, bytes: usize) {
        if bytes >= EXPENSIVE_BYTES {
            self.report(&format!("expensive: its response has {} MiB", bytes >> 20));
        }
    }

    /// Wraps a body that goes to the client, so that it is produced in turns and charged.
    pub(in crate::rpc) fn meter(self, body: Body) -> Body {
        if body.is_end_stream() { body } else { Body::new(Metered { body, bill: self }) }
    }

    /// Ties the response's reservation to `data`. Without a reservation, charges for `data` now.
    pub(in crate::rpc) fn attach(&self, data: Bytes) -> Bytes {
        let mut state = self.state();
        state.request = None;
        let mut reservation = state.response.take().unwrap_or_else(|| self.payer().charge(Part::Responses, data.len()));
        reservation.resize(data.len());
        charged(data, reservation)
    }
}

/// Returns `data` so that its reservation is released when it has been sent.
pub(in crate::rpc) fn charged(data: impl AsRef<[u8]> + Send + 'static, reservation: Reservation) -> Bytes {
    Bytes::from_owner(Charged { data, _reservation: reservation })
}

struct Charged<T> {
    data: T,
    _reservation: Reservation,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for Charged<T> {
    fn as_ref(&self) -> &[u8] {
        self.data.as_ref()
    }
}

/// A response body that shares the threads fairly with other connections, and keeps its memory reserved until it is
/// sent.
struct Metered {
    body: Body,
    bill: Bill,
}

impl HttpBody for Metered {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, bill } = &mut *self;
        let frame = ready!(bill.payer().poll_in_turn(cx, &mut Duration::default(), |cx| Pin::new(body).poll_frame(cx)));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| bill.attach(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
