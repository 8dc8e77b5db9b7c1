//! Coalesces responses into a single write system call.
//!
//! The HTTP/2 library makes one system call for every message above a certain size, which often costs more than
//! producing the message. This wrapper defers a flush until all other runnable tasks have run, so that their responses
//! can be sent in the same write.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::BytesMut;
use futures_util::task::AtomicWaker;
use mokv_base::environment::runtime::poll_again_later;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;

/// Maximum number of buffered bytes. Larger writes bypass the buffer.
const JOINED_BYTES_MAX: usize = 64 << 10;

/// A write of at least this many bytes is probably part of a large response.
const LARGE_BYTES: usize = 8 << 10;

/// A connection that buffers small writes and sends them together. The writing task is woken when the buffer is ready
/// to be sent, and must then call `flush` again.
pub struct JoinedWrites<I> {
    io: I,
    waiting: BytesMut,
    turn: Arc<Turn>,
    /// Waker that the runtime triggers after all other runnable tasks have run.
    turn_waker: Waker,
    is_turn_awaited: bool,
}

/// Notifies the writer that all other runnable tasks have run, so the buffered data can be sent.
#[derive(Default)]
struct Turn {
    has_come: AtomicBool,
    writer: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.writer.wake();
    }
}

impl<I: AsyncWrite + Unpin> JoinedWrites<I> {
    /// Wraps a connection.
    pub fn new(io: I) -> Self {
        let turn = Arc::<Turn>::default();
        Self { io, waiting: BytesMut::new(), turn_waker: turn.clone().into(), turn, is_turn_awaited: false }
    }

    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.turn.writer.register(cx.waker());
        if self.turn.has_come.load(Ordering::Acquire) {
            return Poll::Ready(());
        }
        if !self.is_turn_awaited {
            self.is_turn_awaited = true;
            return poll_again_later(&mut Context::from_waker(&self.turn_waker));
        }
        Poll::Pending
    }

    /// Flushes without waiting for the other tasks.
    pub(super) fn poll_flush_now(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.waiting.is_empty() {
            ready!(self.poll_send(cx))?;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Writes all buffered data to the underlying connection.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut self.io), cx, &mut self.waiting))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        // Free the buffer to save memory, because most connections are idle most of the time.
        self.waiting = BytesMut::new();
        self.turn.has_come.store(false, Ordering::Release);
        self.is_turn_awaited = false;
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for JoinedWrites<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for JoinedWrites<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.waiting.len() + data.len() > JOINED_BYTES_MAX {
            ready!(self.poll_send(cx))?;
        }
        if data.len() > JOINED_BYTES_MAX {
            return Pin::new(&mut self.io).poll_write(cx, data);
        }
        // Allocate the full buffer at once, because growing it in steps would copy the data again.
        if data.len() >= LARGE_BYTES {
            let room = JOINED_BYTES_MAX - self.waiting.len();
            self.waiting.reserve(room);
        }
        self.waiting.extend_from_slice(data);
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.waiting.is_empty() && self.poll_turn(cx).is_pending() {
            return Poll::Ready(Ok(()));
        }
        self.poll_flush_now(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Mutex;

    use tokio::io::AsyncWriteExt;

    use super::*;

    /// A mock writer that records each write. The second field is the maximum number of bytes it accepts per write.
    #[derive(Clone)]
    struct Sent(Arc<Mutex<Vec<Vec<u8>>>>, usize);

    impl AsyncWrite for Sent {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
            let taken = data.len().min(self.1);
            self.0.lock().expect("lock").push(data[..taken].to_vec());
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn connection(bytes_at_once: usize) -> (JoinedWrites<Sent>, impl Fn() -> Vec<Vec<u8>>) {
        let sent = Sent(Arc::default(), bytes_at_once);
        (JoinedWrites::new(sent.clone()), move || std::mem::take(&mut sent.0.lock().expect("lock")))
    }

    /// Flushes on every wake-up until the buffer is empty, like the real server does.
    async fn flush_when_woken(connection: &mut JoinedWrites<Sent>) {
        poll_fn(|cx| {
            let flushed = Pin::new(&mut *connection).poll_flush(cx).map(|flushed| flushed.expect("no error"));
            if connection.waiting.is_empty() { flushed } else { Poll::Pending }
        })
        .await;
    }

    #[tokio::test]
    async fn consecutive_small_writes_are_coalesced() {
        let (mut connection, sent) = connection(usize::MAX);
        for round in 0..3 {
            for answer in [b"one ", b"two "] {
                connection.write_all(answer).await.expect("write");
                connection.flush().await.expect("no error");
            }
            assert!(sent().is_empty(), "the flush should be deferred in round {round}");
            flush_when_woken(&mut connection).await;
            assert_eq!(sent(), [b"one two ".to_vec()], "in round {round}");
        }
    }

    #[tokio::test]
    async fn writes_of_any_size_keep_their_order() {
        let (mut connection, sent) = connection(10_000);
        let mut written = Vec::new();
        for (number, length) in [3, 40_000, 30_000, 200_000, 5, 65_536, 1].into_iter().enumerate() {
            let piece = vec![u8::try_from(number).expect("small"); length];
            connection.write_all(&piece).await.expect("write");
            assert!(connection.waiting.len() <= JOINED_BYTES_MAX);
            written.extend(piece);
        }
        connection.shutdown().await.expect("no error");
        assert!(sent().concat() == written);
    }
}
