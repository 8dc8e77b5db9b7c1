//! Buffered reads and writes for a connection. The buffers are freed while the connection is idle.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use mokv_node::account::{ConnectionBudget, FREE_BYTES, Reservation};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, Interest, ReadBuf};

use crate::port::linger;
use crate::port::send_buffer::LimitedTcp;
use crate::port::tls::Transport;

/// Maximum number of bytes that one read takes from the socket.
pub(super) const READ_BYTES: usize = 16 << 10;

/// Maximum size of the requests to buffer while the client is not reading replies. Many clients send a whole pipeline
/// before they read, and would deadlock without this buffer.
const READ_AHEAD_BYTES_MAX: usize = 64 << 20;

/// The connection to a client, with or without TLS.
pub(super) trait Io: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns whether the client is known to have closed its side, even if its requests have not all been read.
    fn has_hung_up(&self) -> bool;
}

impl Io for LimitedTcp {
    fn has_hung_up(&self) -> bool {
        matches!(self.tcp().ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed())
    }
}

impl Io for DuplexStream {
    fn has_hung_up(&self) -> bool {
        false
    }
}

impl<I: Io> Io for Transport<I> {
    fn has_hung_up(&self) -> bool {
        self.socket().is_some_and(I::has_hung_up)
    }
}

pub(super) struct Socket {
    io: Box<dyn Io>,
    budget: ConnectionBudget,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
    /// Whether the latest read filled its buffer, which means that more data is probably available.
    pub(super) has_more: bool,
    read_ahead: Vec<Reservation>,
}

impl Socket {
    pub(super) fn new(io: Box<dyn Io>, budget: ConnectionBudget) -> Self {
        Self { io, budget, input: BytesMut::new(), output: BytesMut::new(), has_more: false, read_ahead: Vec::new() }
    }

    /// Adds what has arrived to `input`. Returns `false` if the client has closed its side.
    ///
    /// Unless the connection `has_memory` for a full read, this takes only what needs no reservation.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, has_memory: bool) -> Poll<io::Result<bool>> {
        if self.input.len() <= READ_BYTES && !self.read_ahead.is_empty() {
            (self.input, self.read_ahead) = (self.input[..].into(), Vec::new());
        } else if self.input.len() <= FREE_BYTES {
            // Copy the remaining bytes, so that the larger buffer is freed.
            self.input = self.input[..].into();
        }
        self.poll_fill(cx, if has_memory { READ_BYTES } else { FREE_BYTES })
    }

    pub(super) fn has_hung_up(&self) -> bool {
        self.io.has_hung_up()
    }

    /// Returns the number of buffered input bytes for which no memory is reserved yet.
    pub(super) fn uncharged_bytes(&self) -> usize {
        if self.read_ahead.is_empty() { self.input.len() } else { 0 }
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>, bytes_max: usize) -> Poll<io::Result<bool>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space[..bytes_max]);
        self.has_more = false;
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer))?;
        self.input.extend_from_slice(buffer.filled());
        self.budget.note_moved(buffer.filled().len());
        self.has_more = buffer.remaining() == 0;
        Poll::Ready(Ok(!buffer.filled().is_empty()))
    }

    /// Sends `output`. If `reads_ahead` is `true`, keeps reading requests while the write is blocked.
    pub(super) async fn flush(&mut self, reads_ahead: bool) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        poll_fn(|cx| {
            let sent = self.poll_send(cx);
            while sent.is_pending() && reads_ahead && self.has_room_ahead() && ready!(self.poll_fill(cx, READ_BYTES))? {
            }
            sent
        })
        .await
    }

    fn has_room_ahead(&mut self) -> bool {
        // Reserve twice the size of each step, because the buffer doubles its capacity when it grows.
        const STEP_BYTES: usize = 4 * READ_BYTES;
        if self.input.len() >= self.read_ahead.len() * STEP_BYTES && self.input.len() < READ_AHEAD_BYTES_MAX {
            self.read_ahead.extend(self.budget.try_borrow(2 * STEP_BYTES));
        }
        self.input.len() < self.read_ahead.len() * STEP_BYTES
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => {
                    self.output.advance(sent);
                    self.budget.note_moved(sent);
                }
            }
        }
        self.output = BytesMut::new();
        Pin::new(&mut self.io).poll_flush(cx)
    }

    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.flush(false).await?;
        poll_fn(|cx| Pin::new(&mut self.io).poll_shutdown(cx)).await
    }

    /// Closes a connection whose client may still be sending.
    pub(super) async fn close_and_linger(&mut self) -> io::Result<()> {
        self.close().await?;
        linger(&mut self.io).await;
        Ok(())
    }
}
