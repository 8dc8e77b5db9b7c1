//! Tracks the memory and processor time of one call in the node's [`Account`].
//!
//! Every call of a client, on any API, has a [`CallBudget`]. The budget runs the call in its connection's turns and holds its
//! reservations. Memory reserved for a response stays reserved until the response has been written to the socket.
//!
//! A call waits for the [`Part`]s in their order. Before it waits for one, it gives back what it holds of that part and
//! of later ones. Calls therefore cannot block each other.
//!
//! An HTTP request is translated into gRPC calls inside the process. They share the HTTP request's budget.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mokv_base::environment::lock::Locked;
use mokv_proto::phrases::COMPACTED;
use mokv_store::access::Principal;

use super::queue::Announcement;
use super::{Account, CALL_BYTES, ConnectionBudget, Culprit, Part, QUANTUM, Reservation};
use crate::error::CallError;

/// Memory needed to turn a protobuf response into JSON, as a multiple of its size.
const JSON_TIMES: usize = 4;

/// Results up to this size need no memory reservation, because each call already reserves [`CALL_BYTES`].
pub const SMALL_RESULT_BYTES: usize = 1 << 10;

/// The requests and replies of a Redis connection need no reservation up to this size, because the connection limit
/// bounds their total.
pub const FREE_BYTES: usize = 2 << 10;

/// Upper estimate of the time that it takes to decode and look up one word of a Redis command, or one part of a message.
const ITEM_TIME: Duration = Duration::from_micros(4);

/// Number of items from which a request is expected to need more than one turn.
pub const MANY_ITEMS: usize = (QUANTUM.as_nanos() / ITEM_TIME.as_nanos()) as usize;

/// Size limit for a stream's received but undecoded data to count against the memory pool for open calls. Larger
/// amounts borrow unused memory instead, so that they do not crowd out other calls.
const SMALL_READ_AHEAD_BYTES: usize = 16 << 10;

/// A call that reserves at least this many bytes is recorded. If the node later closes the connection to free memory,
/// it reports that call as the cause.
const BLAMED_BYTES: usize = 16 << 10;

/// Parsing JSON can take this many times as long as formatting it.
pub const PARSE_SLOWDOWN: usize = 8;

/// Jobs on more than this many bytes run on another thread. Formatting this much JSON, or compressing it, takes about a
/// millisecond.
const SLOW_BYTES: usize = 64 << 10;

/// A call that takes this much processor time before its response begins is reported as very expensive.
const EXPENSIVE_TIME: Duration = Duration::from_millis(250);

/// A single response of this size is reported as very expensive.
const EXPENSIVE_BYTES: usize = 32 << 20;

/// The HTTP/2 flow control windows, in bytes. They limit how much a client can send before the node reads it.
#[derive(Debug, Clone, Copy)]
pub struct Windows {
    /// The window of one stream, in bytes.
    pub stream: usize,
    /// The window of a whole connection, in bytes.
    pub connection: usize,
}

impl Windows {
    /// Returns window sizes in proportion to the node's memory limit for clients. The windows do not count against that
    /// limit.
    pub fn of(account: &Account) -> Self {
        let connection = (account.bytes() / 64).clamp(1 << 20, 8 << 20);
        Self { stream: connection / 4, connection }
    }
}

/// The memory reserved for a request before it is read from the connection.
pub enum Admitted {
    /// All that the request needs.
    Now(Reservation),
    /// Only enough memory to read the request. The memory to decode and run it is reserved afterwards. Used when too
    /// many unread requests are already waiting for memory.
    AfterReading(Reservation),
}

/// The memory reservations of one call. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CallBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    connection: ConnectionBudget,
    is_http: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    culprit: Culprit,
    /// For the open call itself.
    call: Option<Reservation>,
    request: Vec<Reservation>,
    /// Bytes that a growing request has asked for. `request` may hold less, because no reservation exceeds its pool.
    request_bytes: usize,
    announced: Option<Announcement>,
    result: Option<Reservation>,
    /// For the results of a pipeline's operations that are part of the next frame.
    operation_results: Vec<Reservation>,
    /// For the next piece of the response.
    response: Option<Reservation>,
    /// Whether the call holds memory for all of its results. See [`CallBudget::reserve_all_results`].
    has_all_results: bool,
}

impl CallBudget {
    /// Creates the memory budget for a gRPC call, or for an HTTP request if `is_http` is set.
    pub fn new(connection: ConnectionBudget, is_http: bool) -> Self {
        connection.note_call();
        Self(Arc::new(Inner { connection, is_http, state: Mutex::default() }))
    }

    /// Returns the budget of the call's connection.
    pub fn connection(&self) -> &ConnectionBudget {
        &self.0.connection
    }

    /// Returns whether this budget belongs to an HTTP request. Its internal gRPC calls reserve no request memory,
    /// because the HTTP body is already counted.
    pub fn is_http(&self) -> bool {
        self.0.is_http
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.locked()
    }

    /// Records the user and the name of the call, for per-user accounting and for `mokv doctor`.
    pub fn name(&self, principal: &Principal, call: &'static str) {
        principal.user().into_iter().for_each(|user| self.connection().note_user(user));
        self.state().culprit = Culprit { user: principal.user().cloned(), call };
    }

    /// Creates a separate budget for one operation of a pipeline, so that each operation reserves memory for its own
    /// result.
    pub fn of_operation(&self) -> Self {
        let state = State { culprit: self.state().culprit.clone(), ..State::default() };
        Self(Arc::new(Inner { connection: self.connection().clone(), is_http: false, state: Mutex::new(state) }))
    }

    /// Records the user and the name of the call, and reserves memory for the open call. Fails if too many calls are
    /// open.
    pub fn begin(&self, principal: &Principal, call: &'static str) -> Result<(), CallError> {
        self.name(principal, call);
        let mut state = self.state();

        // An HTTP request can make several gRPC calls in turn, so release the memory of the previous call's response.
        state.response = None;
        if state.call.is_none() {
            state.call = Some(self.keep_briefly(CALL_BYTES)?);
        }
        Ok(())
    }

    /// Reserves memory for a long-lived use, such as a watch. Fails immediately if not enough is free.
    pub fn keep(&self, bytes: usize) -> Result<Reservation, CallError> {
        self.connection().try_reserve(Part::Streams, bytes).ok_or(CallError::TooManyCalls)
    }

    /// Reserves memory for a short operation, such as a keep-alive. Fails immediately if not enough is free.
    pub fn keep_briefly(&self, bytes: usize) -> Result<Reservation, CallError> {
        self.connection().try_reserve(Part::Calls, bytes).ok_or(CallError::TooManyCalls)
    }

    /// Reserves memory for data that a stream has received but not yet decoded. Fails immediately if not enough is free.
    pub fn keep_read_ahead(&self, bytes: usize) -> Result<Reservation, CallError> {
        match bytes <= SMALL_READ_AHEAD_BYTES {
            true => self.keep_briefly(bytes),
            false => self.connection().try_borrow_for_open_call(bytes).ok_or(CallError::TooManyRequests),
        }
    }

    /// Counts the call as a long-lived stream, and reserves an extra `bytes` until it ends. Fails immediately if not
    /// enough memory is free.
    pub fn keep_until_end(&self, bytes: usize) -> Result<(), CallError> {
        let kept = self.keep(CALL_BYTES + bytes)?;
        self.state().call = Some(kept);
        Ok(())
    }

    /// Reserves `bytes` of memory for a request that has not been read yet, waiting if necessary. `length` is the
    /// request's size.
    pub async fn admit(&self, bytes: usize, length: usize) -> Result<Admitted, CallError> {
        match self.blamed_for(bytes).try_reserve(Part::Requests, bytes) {
            Some(reservation) => Ok(Admitted::Now(reservation)),
            // Boxed, to keep the future of every call small.
            None => Box::pin(self.queue(bytes, length)).await,
        }
    }

    async fn queue(&self, bytes: usize, length: usize) -> Result<Admitted, CallError> {
        let connection = self.connection();
        // A request stays unread while it waits for memory, so it occupies part of the connection's HTTP/2 flow-control
        // window. Leave enough of that window free for one stream. Otherwise the waiting requests could block the
        // request that gets memory next.
        let (windows, held) = (Windows::of(connection.account()), connection.held(Part::Queued));
        let unread = length.min(windows.stream);
        let leaves_room = held + unread <= windows.connection - windows.stream;
        match leaves_room.then(|| connection.try_reserve(Part::Queued, unread)).flatten() {
            Some(_unread) => Ok(Admitted::Now(connection.reserve(Part::Requests, bytes).await)),
            None => connection.try_borrow(length).map(Admitted::AfterReading).ok_or(CallError::TooManyRequests),
        }
    }

    /// Reserves `bytes` of memory for a request that has already been read, waiting if necessary. `length` is the
    /// request's size.
    pub async fn admit_read(&self, bytes: usize, length: usize) -> Result<Reservation, CallError> {
        let connection = self.blamed_for(bytes);
        if let Some(reservation) = connection.try_reserve(Part::Requests, bytes) {
            return Ok(reservation);
        }
        let _read =
            (length > 0).then(|| connection.try_borrow(length).ok_or(CallError::TooManyRequests)).transpose()?;
        Ok(connection.reserve(Part::Requests, bytes).await)
    }

    /// Returns the full memory reservation for a request that has been read. If `admitted` was only enough to read the
    /// request, waits until `bytes` can be reserved.
    pub async fn after_reading(&self, admitted: Admitted, bytes: usize) -> Reservation {
        match admitted {
            Admitted::Now(reservation) => reservation,
            Admitted::AfterReading(_read) => self.connection().reserve(Part::Requests, bytes).await,
        }
    }

    /// Adds `parts_bytes` to a request's reservation, to cover the request's decoded fields. Does nothing if there is
    /// no reservation. `length` is the request's encoded size.
    pub async fn add_parts(
        &self,
        reserved: &mut Option<Reservation>,
        length: usize,
        parts_bytes: usize,
    ) -> Result<(), CallError> {
        let Some(mut reservation) = reserved.take() else { return Ok(()) };
        let bytes = reservation.bytes() + parts_bytes;
        // A small increase is granted without waiting. For a larger one, release the reservation first and then wait
        // for the total, because a call must never wait for a pool whose memory it holds.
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
    pub fn hold_request(&self, reservation: Option<Reservation>) {
        self.state().request = Vec::from_iter(reservation);
    }

    /// Releases the memory and the expected time of a request that has been handled.
    pub fn release_request(&self) {
        let mut state = self.state();
        (state.request, state.announced) = (Vec::new(), None);
    }

    /// Returns the size up to which a growing request needs no more memory. The pending commands of a Redis connection
    /// are such a request.
    pub fn covered_bytes(&self) -> usize {
        self.state().request_bytes + FREE_BYTES
    }

    /// Returns whether `bytes` of a growing request are covered. If not, first tries to reserve them and `ahead` more.
    pub fn try_cover(&self, bytes: usize, ahead: usize) -> bool {
        let mut state = self.state();
        if bytes > state.request_bytes + FREE_BYTES {
            let more = self.connection().try_reserve(Part::Requests, bytes + ahead - state.request_bytes);
            let Some(more) = more else { return false };
            state.request.push(more);
            state.request_bytes = bytes + ahead;
        }
        true
    }

    /// Covers `bytes` of a growing request, even if that overdraws the pool, because the memory is already in use.
    pub fn force_cover(&self, bytes: usize) {
        let mut state = self.state();
        if bytes > state.request_bytes {
            let more = self.connection().charge(Part::Requests, bytes - state.request_bytes);
            state.request.push(more);
            state.request_bytes = bytes;
        }
    }

    /// Releases the memory of a growing request, and then waits until `bytes` are covered. Fails if no memory can be
    /// borrowed for the `arrived` bytes, which stay buffered meanwhile.
    pub async fn wait_to_cover(&self, bytes: usize, arrived: usize) -> Result<(), CallError> {
        self.uncover_beyond(0);
        let reservation = self.admit_read(bytes, arrived.saturating_sub(FREE_BYTES)).await?;
        let mut state = self.state();
        (state.request, state.request_bytes) = (vec![reservation], bytes);
        Ok(())
    }

    /// Releases what a growing request holds beyond `bytes`.
    pub fn uncover_beyond(&self, bytes: usize) {
        let mut state = self.state();
        state.request_bytes = state.request_bytes.min(bytes);
        let mut left = state.request_bytes;
        state.request.retain_mut(|reservation| {
            reservation.resize(reservation.bytes().min(left));
            left -= reservation.bytes();
            reservation.bytes() > 0
        });
    }

    /// Announces that the request has at least this many `items`, which are words or parts. If they are many and the
    /// node is busy, the call continues in a later turn, behind cheaper connections.
    pub async fn expect(&self, items: usize) {
        if items >= MANY_ITEMS && self.raise_expected(ITEM_TIME * u32::try_from(items).unwrap_or(u32::MAX)) {
            tokio::task::yield_now().await;
        }
    }

    /// Returns whether the call must yield.
    fn raise_expected(&self, time: Duration) -> bool {
        self.state().announced.get_or_insert_with(|| self.connection().announce()).raise(time)
    }

    /// Takes back what [`CallBudget::expect`] has announced, because the work is done. The call keeps its place in the
    /// queue, for the rest of its pipeline.
    pub fn stop_expecting(&self) {
        self.state().announced.iter_mut().for_each(Announcement::settle);
    }

    /// Gives up the call's place in the queue.
    pub fn end_pipeline(&self) {
        self.state().announced = None;
    }

    /// Reserves memory for a result that is about to be built, and holds it until the response is encoded. Reuses an
    /// earlier reservation if that is large enough.
    pub async fn reserve_result(&self, bytes: usize) {
        let is_covered =
            |state: &State| state.has_all_results || state.result.as_ref().is_some_and(|held| held.bytes() >= bytes);
        if bytes > SMALL_RESULT_BYTES && !is_covered(&self.state()) {
            let reservation = self.wait_for_results(bytes).await;
            self.state().result = Some(reservation);
        }
    }

    /// Reserves memory up front for all results of a request. An HTTP request can make several internal gRPC calls,
    /// which then need not reserve memory for their own results.
    pub async fn reserve_all_results(&self, bytes: usize) -> Reservation {
        let reservation = self.wait_for_results(bytes).await;
        self.state().has_all_results = self.is_http();
        reservation
    }

    async fn wait_for_results(&self, bytes: usize) -> Reservation {
        self.state().result = None;
        self.release_response();
        self.blamed_for(bytes).reserve(Part::Results, bytes).await
    }

    /// Accounts for the memory of a result that is already built. The memory is held until the response is encoded.
    pub fn charge_result(&self, bytes: usize) {
        let reservation = self.blamed_for(bytes).charge(Part::Results, bytes);
        self.state().result = Some(reservation);
    }

    /// Reserves memory for the next chunk of the response, before that chunk is encoded.
    ///
    /// If the call already has a response reservation, that reservation may grow to four times its size without
    /// waiting.
    pub async fn reserve_response(&self, bytes: usize) {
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

    /// Tries to reserve memory for a small chunk of a gRPC response, without waiting. Pass the reservation to
    /// [`charged`].
    pub fn try_reserve_response(&self, bytes: usize) -> Option<Reservation> {
        let is_plain = !self.is_http() && bytes <= SLOW_BYTES;
        is_plain.then(|| self.blamed_for(bytes).try_reserve(Part::Responses, bytes))?
    }

    /// Releases the memory reserved for the next chunk of the response.
    pub fn release_response(&self) {
        self.state().response = None;
    }

    /// Releases the memory of the result, which is not needed once the response is encoded.
    pub fn release_result(&self) {
        self.state().result = None;
    }

    /// Takes over the result memory of one of a pipeline's operations, because that result may have to wait until it is
    /// encoded.
    pub fn keep_result_of(&self, operation: &Self) {
        let result = operation.state().result.take();
        self.state().operation_results.extend(result);
    }

    /// Releases the memory that [`CallBudget::keep_result_of`] has taken over.
    pub fn release_operation_results(&self) {
        self.state().operation_results = Vec::new();
    }

    /// Wraps one of a stream's futures so that it pauses whenever the connection has used up its CPU time slice.
    /// Otherwise a single poll of the stream could run all of its futures without yielding.
    pub fn in_turns<T: 'static>(self, mut work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        let mut spent = Duration::ZERO;
        Box::pin(poll_fn(move |cx| self.connection().poll_in_turn(cx, &mut spent, |cx| work.as_mut().poll(cx))))
    }

    /// Runs a job that parses, formats or compresses about `bytes` of data. A large job runs on another thread.
    pub async fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        if bytes <= SLOW_BYTES {
            return Ok(job());
        }
        self.connection().compute(job).await.ok_or(CallError::ThreadFailed)
    }

    /// Runs a job that formats the latest gRPC response as JSON.
    pub async fn format<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Result<T, CallError> {
        let bytes = self.state().response.as_ref().map_or(0, Reservation::bytes);
        self.compute(bytes / JSON_TIMES, job).await
    }

    fn blamed_for(&self, bytes: usize) -> &ConnectionBudget {
        if bytes >= BLAMED_BYTES {
            self.connection().blame(self.state().culprit.clone());
        }
        self.connection()
    }

    /// Records the call for `mokv doctor`.
    pub fn report(&self, what: &str) {
        let culprit = self.state().culprit.clone();
        self.connection().report(&culprit, what);
    }

    /// Records that the call failed because it needed a compacted revision. `oldest` is the oldest available one.
    pub fn report_compacted(&self, oldest: u64) {
        self.report(&format!("{COMPACTED} it needed a revision before {oldest}"));
    }

    /// Records the call for `mokv doctor` if it used a lot of CPU time.
    pub fn report_time(&self, spent: Duration) {
        if spent >= EXPENSIVE_TIME {
            self.report(&format!("expensive: it took {} ms of processor time", spent.as_millis()));
        }
    }

    /// Records the call for `mokv doctor` if its response is very large.
    pub fn report_size(&self, bytes: usize) {
        if bytes >= EXPENSIVE_BYTES {
            self.report(&format!("expensive: its response has {} MiB", bytes >> 20));
        }
    }

    /// Attaches the response's memory reservation to `data`, so that both are freed together. Creates the reservation
    /// if there is none.
    pub fn attach(&self, data: Bytes) -> Bytes {
        self.release_request();
        let reserved = self.state().response.take();
        let mut reservation = reserved.unwrap_or_else(|| self.connection().charge(Part::Responses, data.len()));
        reservation.resize(data.len());
        charged(data, reservation)
    }
}

/// Wraps `data` in a `Bytes` that releases `reservation` when it is dropped after sending.
pub fn charged(data: impl AsRef<[u8]> + Send + 'static, reservation: Reservation) -> Bytes {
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
