//! Shrinks the send buffers of clients while the kernel's memory for TCP is scarce.
//!
//! Linux buffers up to 4 MiB for each client that does not read. A few hundred such clients use up the memory for TCP,
//! and Linux then drops the packets of other connections, including Raft's.
//!
//! The buffers are large at other times, because some clients send a long pipeline before they read any response.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use mokv_base::environment::process::tcp_memory_fraction;
use mokv_base::environment::runtime::is_consensus_thread;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// Memory for TCP is scarce once it exceeds this fraction of the machine's memory. By default, Linux starts to drop
/// packets at twice as much.
const SCARCE_FRACTION: f64 = 1.0 / 32.0;

/// Minimum time between two measurements of the memory for TCP.
const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

/// A small buffer takes this much unsent data. Data in flight does not count, so distant clients keep their throughput.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// A connection checks for scarcity whenever it has offered this much to the kernel.
const UNCHECKED_BYTES_MAX: usize = 16 << 10;

/// How often a connection whose small buffer is full checks whether it may have a large one again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

thread_local! {
    /// The time of the latest measurement, and whether memory was scarce.
    static LATEST: Cell<Option<(Instant, bool)>> = const { Cell::new(None) };
}

/// An accepted TCP connection whose send buffer is limited while memory for TCP is scarce.
#[derive(Debug)]
pub struct LimitedTcp {
    tcp: TcpStream,
    is_scarce: fn() -> bool,
    /// Whether the connection has moved to the consensus thread.
    has_moved: bool,
    has_small_buffer: bool,
    /// Bytes offered to the kernel since the latest check for scarcity.
    unchecked_bytes: usize,
    /// Wakes a writer that is blocked by a small buffer.
    retry: Option<Pin<Box<Sleep>>>,
}

impl LimitedTcp {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, is_scarce, has_moved: false, has_small_buffer: false, unchecked_bytes: 0, retry: None }
    }

    pub(crate) fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Registers the socket with the consensus thread, once that polls it. Its events would otherwise wait for the
    /// runtime that has accepted it.
    fn follow_move(&mut self, cx: &Context<'_>) -> io::Result<()> {
        if !self.has_moved && is_consensus_thread() {
            (self.tcp, self.has_moved) = (TcpStream::from_std(self.tcp.as_fd().try_clone_to_owned()?.into())?, true);
            // A write may be waiting for the old registration.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Adjusts the buffer, and then calls `write`, which offers `bytes` to the kernel.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        bytes: usize,
        write: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        self.unchecked_bytes += bytes;
        if self.has_small_buffer || self.unchecked_bytes >= UNCHECKED_BYTES_MAX {
            self.unchecked_bytes = 0;
            self.adjust_buffer();
        }
        let written = write(Pin::new(&mut self.tcp), cx);
        self.retry = (written.is_pending() && self.has_small_buffer).then(|| Box::pin(sleep(RETRY_INTERVAL)));
        if self.retry.as_mut().is_some_and(|retry| retry.poll_unpin(cx).is_ready()) {
            cx.waker().wake_by_ref();
        }
        written
    }

    fn adjust_buffer(&mut self) {
        let is_scarce = (self.is_scarce)();
        if is_scarce != self.has_small_buffer {
            self.has_small_buffer = is_scarce;
            set_unsent_max(&self.tcp, is_scarce.then_some(UNSENT_BYTES_MAX));
        }
    }
}

fn is_scarce() -> bool {
    let now = Instant::now();
    let recent = LATEST.get().filter(|(measured, _)| now - *measured < MEASURE_INTERVAL);
    let measure = || (now, tcp_memory_fraction().is_some_and(|fraction| fraction > SCARCE_FRACTION));
    let (measured, is_scarce) = recent.unwrap_or_else(measure);
    LATEST.set(Some((measured, is_scarce)));
    is_scarce
}

/// Sets how much unsent data the kernel accepts. `None` restores the machine's default, and wakes a blocked writer.
#[cfg(target_os = "linux")]
fn set_unsent_max(tcp: &TcpStream, bytes: Option<u32>) {
    // This fails if the connection is closed, which the write will report.
    drop(socket2::SockRef::from(tcp).set_tcp_notsent_lowat(bytes.unwrap_or(0)));
}

#[cfg(not(target_os = "linux"))]
fn set_unsent_max(_: &TcpStream, _: Option<u32>) {}

impl AsyncRead for LimitedTcp {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.follow_move(cx)?;
        Pin::new(&mut self.tcp).poll_read(cx, buf)
    }
}

impl AsyncWrite for LimitedTcp {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send(cx, data.len(), |tcp, cx| tcp.poll_write(cx, data))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(cx, data.iter().map(|part| part.len()).sum(), |tcp, cx| tcp.poll_write_vectored(cx, data))
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// More than a small buffer holds, and less than a large one.
    const RESPONSE: &[u8] = &[0; 128 << 10];

    /// Returns a client with a tiny receive buffer, and the server's side of its connection.
    async fn connected(is_scarce: fn() -> bool) -> (TcpStream, LimitedTcp) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let client = TcpSocket::new_v4().expect("socket");
        client.set_recv_buffer_size(4096).expect("a tiny buffer");
        let client = client.connect(listener.local_addr().expect("address")).await.expect("connect");
        let (tcp, _) = listener.accept().await.expect("accept");
        socket2::SockRef::from(&tcp).set_send_buffer_size(4 << 20).expect("a large buffer");
        tcp.writable().await.expect("writable");
        (client, LimitedTcp { is_scarce, ..LimitedTcp::new(tcp) })
    }

    /// Fails if `work` does not complete on its own. Unlike `timeout`, this does not poll it again at the deadline.
    async fn completes<T>(work: impl Future<Output = io::Result<T>>) {
        tokio::select! {
            biased;
            () = sleep(Duration::from_secs(60)) => panic!("the connection is stuck"),
            result = work => drop(result.expect("an open connection")),
        }
    }

    #[tokio::test]
    async fn unread_response_waits_only_while_memory_is_scarce() {
        static IS_SCARCE: AtomicBool = AtomicBool::new(true);
        let (_client, mut server) = connected(|| IS_SCARCE.load(Ordering::Relaxed)).await;
        let mut write = server.write_all(RESPONSE).boxed();
        assert!((&mut write).now_or_never().is_none(), "the small buffer took the whole response");
        let end_scarcity = async {
            IS_SCARCE.store(false, Ordering::Relaxed);
            Ok(())
        };
        // The write is polled first, so only its timer can tell it that the scarcity has ended.
        completes(async { tokio::try_join!(biased; write, end_scarcity) }).await;
    }

    #[tokio::test]
    async fn client_that_reads_is_served_while_memory_is_scarce() {
        let (mut client, mut server) = connected(|| true).await;
        let mut received = vec![1; RESPONSE.len()];
        completes(async { tokio::try_join!(server.write_all(RESPONSE), client.read_exact(&mut received)) }).await;
        assert_eq!(received, RESPONSE);
    }
}
