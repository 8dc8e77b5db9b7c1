//! Serves one connection: reads requests, runs them in order, and sends the replies.
//!
//! Commands that arrive together run together, so they share one read barrier or one commit.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::decode::{Decoder, ProtocolError};
use super::reply::Reply;
use super::session::{Action, Session};
use super::socket::{READ_BYTES, Socket};
use super::step::Step;
use crate::node::Staleness;
use crate::node::account::{Part, Payer, Reservation};
use crate::rpc::metrics::redis::RedisMetrics;
use std::time::Duration;

/// Limits on the number and total size of the commands in one batch.
const STEPS_MAX: usize = 1000;
const STEPS_BYTES_MAX: usize = 256 << 10;

/// Requests and replies up to this size need no reservation from the node's memory budget.
const SMALL_BYTES_MAX: usize = 2 * READ_BYTES;

/// Time for which a connection that was opened during an outage stays open after its first reply. It keeps clients
/// from reconnecting in a tight loop.
const OUTAGE_STAY: Duration = Duration::from_secs(1);

pub(super) struct Connection {
    socket: Socket,
    decoder: Decoder,
    session: Session,
    payer: Payer,
    metrics: Arc<RedisMetrics>,
    /// The commands that wait to run.
    steps: Vec<Step>,
    /// Total size of the commands in `steps`, in bytes.
    steps_bytes: usize,
    /// Memory reservations for the `MULTI` transactions in `steps`.
    transactions: Vec<Reservation>,
    /// Memory reservations for large requests, held until they have run.
    requests: Vec<Reservation>,
    /// Total size of the reservations in `requests`, in bytes.
    reserved_bytes: usize,
    /// The time from which an outage closes this connection. `None` if it was opened during one, and has had no reply.
    stays_until: Option<Instant>,
}

impl Connection {
    pub(super) fn new(socket: Socket, session: Session, payer: Payer, metrics: Arc<RedisMetrics>) -> Self {
        let (decoder, steps, steps_bytes, transactions, requests, reserved_bytes) = Default::default();
        let stays_until = (!session.should_leave()).then(Instant::now);
        Self {
            socket,
            decoder,
            session,
            payer,
            metrics,
            steps,
            steps_bytes,
            transactions,
            requests,
            reserved_bytes,
            stays_until,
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
            let is_open = {
                let _receiving = (self.reserved_bytes > 0).then(|| self.payer.receiving());
                let read = poll_fn(|cx| match self.socket.poll_read(cx) {
                    Poll::Pending if stopping.as_mut().poll(cx).is_ready() => Poll::Ready(Some(Ok(false))),
                    Poll::Pending => outage.as_mut().poll(cx).map(|()| None),
                    Poll::Ready(is_open) => Poll::Ready(Some(is_open)),
                });
                read.await.transpose()?
            };
            // Box the work, so that an idle connection takes little memory.
            match is_open {
                Some(true) if Box::pin(self.serve_input()).await? => {}
                None if !self.is_sent_away() => outage = self.until_outage(),
                Some(true) | None => return Box::pin(self.socket.close_and_linger()).await,
                Some(false) => return self.socket.close().await,
            }
        }
    }

    /// Waits for [`OUTAGE_STAY`], and then until the node is not ready.
    fn until_outage(&self) -> BoxFuture<'static, ()> {
        let stale = self.session.node().until_stale(Staleness::NotReady);
        Box::pin(sleep(OUTAGE_STAY).then(|()| stale).map(drop))
    }

    /// Returns whether the connection must be closed now, because its client is better served by another node.
    fn is_sent_away(&self) -> bool {
        self.session.should_leave() && self.stays_until.is_some_and(|until| Instant::now() >= until)
    }

    /// Answers all requests that have arrived. Returns `false` if the connection must be closed.
    async fn serve_input(&mut self) -> io::Result<bool> {
        self.session.admit().await;
        loop {
            let unread = self.socket.input.len();
            let decoded = self.decoder.next(&mut self.socket.input, self.session.request_bytes_max());
            self.steps_bytes += unread - self.socket.input.len();
            let action = match decoded {
                Ok(Some(request)) => self.session.prepare(request),
                Err(ProtocolError(reason)) => Action::Close(Some(Reply::Error(reason))),
                Ok(None) if self.read_more().await? => continue,
                Ok(None) => {
                    let incomplete = self.socket.input.len();
                    self.run_steps().await?;
                    self.flush().await?;
                    if self.is_sent_away() {
                        return Ok(false);
                    }
                    // More requests may have been read while the replies were being sent.
                    if self.socket.input.len() == incomplete {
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

    /// Reserves memory for the pending requests, and then reads more input without waiting. Returns whether there was any.
    async fn read_more(&mut self) -> io::Result<bool> {
        let bytes = self.steps_bytes.max(self.decoder.held_bytes());
        if bytes > self.reserved_bytes.max(SMALL_BYTES_MAX) {
            // Let the node close this connection while it waits for memory. Otherwise, connections with half-read
            // requests could hold all of the memory and block each other forever.
            let _receiving = self.payer.receiving();
            let more = bytes - self.reserved_bytes + 2 * SMALL_BYTES_MAX;
            self.requests.push(self.payer.reserve(Part::Requests, more).await);
            self.reserved_bytes += more;
        }
        if !self.socket.has_more || self.steps_bytes >= STEPS_BYTES_MAX {
            return Ok(false);
        }
        match poll_fn(|cx| Poll::Ready(self.socket.poll_read(cx))).await {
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
                if self.steps.len() >= STEPS_MAX || self.steps_bytes >= STEPS_BYTES_MAX {
                    self.run_steps().await?;
                    tokio::task::yield_now().await;
                    return Ok(!self.is_sent_away());
                }
            }
            Action::Control(control, words) => {
                self.run_steps().await?;
                let answer = Box::pin(self.session.control(control, &words)).await;
                self.reply(&[answer.unwrap_or_else(Reply::from)]).await?;
                return Ok(!self.session.is_half_set_up());
            }
            Action::Close(reply) => {
                self.run_steps().await?;
                self.reply(reply.as_slice()).await?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn run_steps(&mut self) -> io::Result<()> {
        let (steps, mut done) = (Arc::new(std::mem::take(&mut self.steps)), 0);
        while done < steps.len() {
            let began = Instant::now();
            let replies = self.session.run(&steps, done).await;
            self.metrics.observe(began.elapsed());
            done += replies.len();
            self.reply(&replies).await?;
            // Do not hold back these replies while later commands wait for the cluster.
            self.flush().await?;
        }
        (self.steps_bytes, self.transactions) = (0, Vec::new());
        if self.decoder.held_bytes() <= SMALL_BYTES_MAX {
            (self.requests, self.reserved_bytes) = (Vec::new(), 0);
        }
        Ok(())
    }

    async fn reply(&mut self, replies: &[Reply]) -> io::Result<()> {
        let bytes = replies.iter().map(Reply::bytes).sum();
        let is_large = self.socket.output.len() + bytes > SMALL_BYTES_MAX;
        let _memory = if is_large { Some(self.payer.reserve(Part::Responses, bytes).await) } else { None };
        self.socket.output.reserve(bytes);
        self.stays_until.get_or_insert_with(|| Instant::now() + OUTAGE_STAY);
        for reply in replies {
            reply.encode(self.session.protocol(), &mut self.socket.output);
            if let Reply::Error(text) | Reply::Denied(text) = reply {
                self.metrics.count_error(text);
            }
            if let Reply::Denied(text) = reply {
                self.session.note("redis", "refused", text);
            }
        }
        if is_large { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.socket.flush(self.session.is_admitted()).await
    }
}
