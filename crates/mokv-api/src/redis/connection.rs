//! Serves one connection: reads requests, runs them in order, and sends the replies.
//!
//! Commands that arrive together run together, so they share one read barrier or one commit.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_node::CallError;
use mokv_node::account::{CallBudget, FREE_BYTES, MANY_ITEMS, QUANTUM, Reservation};
use tokio::time::{Instant, sleep};

use super::attempt::STEP_KEYS_MAX;
use super::commands::{self, COMMANDS, Effect, Kind};
use super::decode::{self, Decoder, Discard, ProtocolError};
use super::reply::{Failure, Reply};
use super::session::{Action, Session};
use super::socket::{READ_BYTES, Socket};
use super::step::Step;
use crate::metrics::redis::RedisMetrics;

/// Maximum number of commands in one batch, and their maximum memory use in bytes.
const STEPS_MAX: usize = 1000;
const STEPS_BYTES_MAX: usize = 1 << 20;

/// How long a connection stays open after its first reply, if it was opened while the node could not serve. Closing it
/// at once would make clients reconnect in a tight loop.
const OUTAGE_STAY: Duration = Duration::from_secs(1);

/// What an idle connection waits for.
enum Event {
    Input,
    /// Sentinel has named a new master, and this connection subscribes to Sentinel's events.
    Switch,
    Outage,
    /// The client has closed its side, or the node is stopping.
    End,
}

pub(super) struct Connection {
    socket: Socket,
    decoder: Decoder,
    session: Session,
    budget: CallBudget,
    metrics: Arc<RedisMetrics>,
    /// The commands that wait to run.
    steps: Vec<Step>,
    /// Memory that the commands in `steps` take, in bytes.
    steps_bytes: usize,
    /// Memory reservations for the `MULTI` transactions in `steps`.
    transactions: Vec<Reservation>,
    /// The earliest time at which the node may close this connection because it cannot serve. `None` means not yet: the
    /// connection was opened during an outage, and is still waiting for its first reply.
    stays_until: Option<Instant>,
    /// Whether the latest reply was an error.
    has_error: bool,
}

impl Connection {
    pub(super) fn new(socket: Socket, session: Session, budget: CallBudget, metrics: Arc<RedisMetrics>) -> Self {
        Self {
            socket,
            decoder: Decoder::default(),
            budget,
            metrics,
            steps: Vec::new(),
            steps_bytes: 0,
            transactions: Vec::new(),
            stays_until: (!session.should_leave(false)).then(Instant::now),
            has_error: false,
            session,
        }
    }

    /// Serves requests until the client disconnects. Once `stopping` completes, returns as soon as the connection is idle.
    ///
    /// During an outage, the connection is closed between two commands, so that a load balancer moves the client.
    pub(super) async fn serve(
        mut self: Box<Self>,
        mut stopping: Pin<&mut (dyn Future<Output = ()> + Send)>,
    ) -> io::Result<()> {
        self.session.admit().await;
        let mut outage = self.until_outage();
        loop {
            let event = {
                let _receiving = self.holds_memory().then(|| self.budget.connection().receiving());
                let has_memory = self.covers_read();
                let mut switch = self.session.until_switch();
                let next = poll_fn(|cx| match self.socket.poll_read(cx, has_memory) {
                    Poll::Ready(is_open) => {
                        Poll::Ready(is_open.map(|is_open| if is_open { Event::Input } else { Event::End }))
                    }
                    _ if switch.as_mut().is_some_and(|switch| switch.poll_unpin(cx).is_ready()) => {
                        Poll::Ready(Ok(Event::Switch))
                    }
                    _ if stopping.as_mut().poll(cx).is_ready() => Poll::Ready(Ok(Event::End)),
                    _ => outage.as_mut().poll(cx).map(|()| Ok(Event::Outage)),
                });
                next.await?
            };
            // Box the work, so that an idle connection takes little memory.
            match event {
                Event::Input if Box::pin(self.serve_input()).await? => {}
                Event::Switch => Box::pin(self.announce_switch()).await?,
                Event::Outage if !self.is_sent_away() => outage = self.until_outage(),
                Event::Input | Event::Outage => return Box::pin(self.socket.close_and_linger()).await,
                Event::End => return self.socket.close().await,
            }
        }
    }

    async fn announce_switch(&mut self) -> io::Result<()> {
        let messages = self.session.take_messages();
        self.reply(messages).await?;
        self.flush().await
    }

    /// Sleeps for [`OUTAGE_STAY`], then waits until the node can no longer serve clients.
    fn until_outage(&self) -> BoxFuture<'static, ()> {
        let outage = self.session.until_outage();
        Box::pin(sleep(OUTAGE_STAY).then(|()| outage))
    }

    /// Returns whether to close the connection now, so that the client fails over to another node.
    fn is_sent_away(&self) -> bool {
        self.session.should_leave(self.has_error) && self.stays_until.is_some_and(|until| Instant::now() >= until)
    }

    /// Answers all requests that have arrived. Returns `false` if the connection must be closed.
    async fn serve_input(&mut self) -> io::Result<bool> {
        self.session.admit().await;
        let mut reading_since = None;
        loop {
            // Announce a large request before it is decoded, because it takes little memory until then.
            if let Some((words, name)) = self.decoder.announced(&self.socket.input) {
                let kind = commands::find(name).map(|index| &COMMANDS[index].kind);
                self.expect(words.min(STEP_KEYS_MAX), matches!(kind, Some(Kind::Data(Effect::Reads, _)))).await?;
            }
            let decoded = self.decoder.next(&mut self.socket.input, self.session.request_bytes_max());
            let action = match decoded {
                Ok(Some(request)) => {
                    self.steps_bytes += request.memory_bytes();
                    if let Some(sha) = self.session.missing_script(&request) {
                        Box::pin(self.session.fetch_script(&sha)).await;
                    }
                    self.session.prepare(request)
                }
                Err(ProtocolError(reason)) => Action::Close(Some(Reply::Error(reason))),
                Ok(None) if !self.wait_for_memory().await => {
                    Action::Close(Some(Failure::from(CallError::TooManyRequests).into()))
                }
                Ok(None) if self.read_more().await? => {
                    // The socket can hold megabytes, so let other tasks run between reads.
                    if reading_since.get_or_insert_with(Instant::now).elapsed() >= QUANTUM {
                        tokio::task::yield_now().await;
                        reading_since = None;
                    }
                    continue;
                }
                Ok(None) => {
                    let incomplete = self.socket.input.len();
                    self.run_steps().await?;
                    self.flush().await?;
                    if self.is_sent_away() {
                        return Ok(false);
                    }
                    // More requests may have been read while the replies were being sent.
                    if self.socket.input.len() == incomplete && (self.try_cover() || !self.session.is_admitted()) {
                        if incomplete + self.decoder.arrived_bytes() == 0 {
                            self.budget.end_pipeline();
                        }
                        return Ok(true);
                    }
                    continue;
                }
            };
            if !self.act(action).await? {
                return Ok(false);
            }
        }
    }

    /// Waits for the turn of the pending commands, and of a request with `more_words`, if they are large.
    ///
    /// Fails if they only read, the node is overloaded and the client has left. A client that has closed only its
    /// sending side looks the same, so other requests are answered in any case.
    async fn expect(&mut self, more_words: usize, more_only_reads: bool) -> io::Result<()> {
        let words = self.steps.iter().map(Step::keys).sum::<usize>() + more_words;
        if words < MANY_ITEMS {
            return Ok(());
        }
        self.budget.expect(words).await;
        let only_reads = || more_only_reads && self.steps.iter().all(|step| step.effect() != Effect::Writes);
        if self.socket.has_hung_up() && only_reads() && self.budget.connection().account().is_overloaded() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    fn holds_memory(&self) -> bool {
        self.budget.covered_bytes() > FREE_BYTES
    }

    /// Returns whether memory is reserved for the pending commands and one full read of the socket.
    fn covers_read(&self) -> bool {
        self.needed_bytes() + READ_BYTES <= self.budget.covered_bytes()
    }

    /// Returns the memory needed for all commands that have arrived, including an incomplete one.
    fn needed_bytes(&self) -> usize {
        self.steps_bytes + self.decoder.held_bytes() + self.socket.uncharged_bytes()
    }

    /// Tries to reserve memory for the pending commands without waiting. Returns whether there is enough memory for
    /// them. Nothing is reserved for a client that has not logged in.
    fn try_cover(&mut self) -> bool {
        let bytes = self.needed_bytes();
        if self.session.is_admitted() {
            self.budget.try_cover(bytes, READ_BYTES)
        } else {
            self.steps_bytes <= FREE_BYTES
        }
    }

    /// Waits for the memory to read the rest of the current request. Discards the request if the wait fails. Returns
    /// `false` if memory is still short afterwards, because a partly read line, such as an inline command, cannot be
    /// discarded.
    async fn wait_for_memory(&mut self) -> bool {
        // Answer the complete commands first, because that frees their memory.
        let has_work = !self.steps.is_empty() || !self.socket.output.is_empty();
        if self.try_cover() || has_work || !self.session.is_admitted() {
            return true;
        }
        let arrived = self.decoder.arrived_bytes() + self.socket.uncharged_bytes();
        // Add `arrived`, so that the reservation grows in ever larger steps. A request with many arguments then has to
        // wait for memory only a few times.
        if self.budget.wait_to_cover(self.needed_bytes() + arrived + READ_BYTES, arrived).await.is_err() {
            self.decoder.discard(Discard::NoMemory);
        }
        self.try_cover()
    }

    /// Reads more input without blocking, if memory allows. Returns whether anything was read.
    async fn read_more(&mut self) -> io::Result<bool> {
        if !self.try_cover() || !self.socket.has_more || self.steps_bytes >= STEPS_BYTES_MAX {
            return Ok(false);
        }
        let has_memory = self.covers_read();
        match poll_fn(|cx| Poll::Ready(self.socket.poll_read(cx, has_memory))).await {
            Poll::Ready(is_open) => is_open,
            Poll::Pending => Ok(false),
        }
    }

    /// Returns `false` if the connection must be closed.
    async fn act(&mut self, action: Action) -> io::Result<bool> {
        match action {
            Action::Step(step, memory) => {
                self.steps.push(step);
                self.transactions.extend(memory);
                if self.steps.len() >= STEPS_MAX || self.steps_bytes >= STEPS_BYTES_MAX || !self.try_cover() {
                    self.run_steps().await?;
                    tokio::task::yield_now().await;
                    return Ok(!self.is_sent_away());
                }
            }
            Action::Control(control, words) => {
                self.run_steps().await?;
                self.steps_bytes = decode::memory_bytes(&words);
                self.charge_requests();
                let answer = Box::pin(self.session.control(control, &words)).await;
                self.reply(vec![answer.unwrap_or_else(Reply::from)]).await?;
                self.steps_bytes = 0;
                self.budget.stop_expecting();
                return Ok(!self.session.is_half_set_up());
            }
            Action::Close(reply) => {
                self.run_steps().await?;
                self.reply(Vec::from_iter(reply)).await?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reserves memory for the commands that are about to run, even if that exceeds the node's memory budget. Other
    /// connections must then wait for memory.
    fn charge_requests(&mut self) {
        if !self.try_cover() && self.session.is_admitted() && self.steps_bytes > 0 {
            self.budget.force_cover(self.steps_bytes + self.decoder.arrived_bytes() + self.socket.uncharged_bytes());
        }
    }

    async fn run_steps(&mut self) -> io::Result<()> {
        self.charge_requests();
        self.expect(0, true).await?;
        let (steps, mut done) = (Arc::new(std::mem::take(&mut self.steps)), 0);
        while done < steps.len() {
            let began = Instant::now();
            let replies = self.session.run(&steps, done).await;
            self.metrics.observe(began.elapsed());
            // Count only script replies against the memory budget. Other replies just reference stored values.
            if steps[done..done + replies.len()].iter().any(Step::has_script) {
                self.budget.charge_result(replies.iter().map(Reply::bytes).sum());
            }
            done += replies.len();
            self.reply(replies).await?;
            // Do not hold back these replies while later commands wait for the cluster.
            self.flush().await?;
        }
        (self.steps_bytes, self.transactions) = (0, Vec::new());
        if done > 0 {
            self.budget.stop_expecting();
        }
        let needed = self.needed_bytes();
        self.budget.uncover_beyond(if needed > FREE_BYTES { needed + READ_BYTES } else { 0 });
        Ok(())
    }

    async fn reply(&mut self, replies: Vec<Reply>) -> io::Result<()> {
        let bytes = replies.iter().map(Reply::bytes).sum();
        let is_large = self.socket.output.len() + bytes > FREE_BYTES;
        if is_large {
            self.budget.reserve_response(bytes).await;
        }
        self.socket.output.reserve(bytes);
        self.stays_until.get_or_insert_with(|| Instant::now() + OUTAGE_STAY);
        self.has_error = matches!(replies.last(), Some(Reply::Error(_)));
        for reply in replies {
            reply.encode(self.session.protocol(), &mut self.socket.output);
            if let Reply::Error(text) | Reply::Denied(text) = &reply {
                self.metrics.count_error(text);
            }
            if reply.is_refusal_for_memory() {
                self.budget.report("refused: the node had no memory left for it");
            }
            if let Reply::Denied(text) = &reply {
                self.session.note("redis", "refused", text);
            }
        }
        self.budget.release_result();
        if is_large {
            self.flush().await?;
            self.budget.release_response();
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        // Mark the connection as holding request memory. If its client stops reading, the node can then close it to
        // free memory for other connections.
        let _receiving = self.holds_memory().then(|| self.budget.connection().receiving());
        self.socket.flush(self.session.is_admitted()).await
    }
}
