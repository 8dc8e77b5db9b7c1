//! Carries a stream of calls between nodes as frames on a connection of its own.
//!
//! With gRPC, each message passes three libraries and several tasks. Here, the task that polls a stream also reads and
//! writes the socket. The connection begins as an HTTP/1.1 request, which is checked like a gRPC call and then upgraded.
//!
//! ```text
//! bytes  frame
//!     4  length of the rest, big-endian
//!     1  kind: 0 is a keep-alive, 1 is a protobuf message, and 2 ends the stream in this direction
//!  rest  the message. After kind 2: one byte with a gRPC status code, and the status' text
//! ```

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mokv_base::environment::lock::Locked;
use mokv_raft::peer::{AnswerStream, MessageStream};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_util::codec::{Decoder, LengthDelimitedCodec};
use tokio_util::io::poll_read_buf;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response, StatusCode};
use tonic::{Code, Status};

use super::network::{KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT};
use super::{MESSAGE_BYTES_MAX, messages};
use crate::port::linger;

const PROTOCOL: HeaderValue = HeaderValue::from_static("mokv-frames");

const KEEP_ALIVE: u8 = 0;
const MESSAGE: u8 = 1;
const END: u8 = 2;

/// Time after which the caller gives up a silent connection.
const CALLER_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL.saturating_add(KEEP_ALIVE_TIMEOUT);

/// Time after which the called node gives up a silent connection, and either side a blocked one. It only frees resources,
/// because the caller has opened another connection by then.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(40);

/// Size of a buffer for reading, and the free space below which a new one is used.
const READ_BYTES: usize = 16 << 10;
const READ_BYTES_MIN: usize = 2 << 10;

/// An upgraded connection. Clones share it, so that one task can read while another writes.
#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<Box<dyn mokv_net::Stream>>>);

/// Returns whether `request` asks for frames.
pub(crate) fn is_requested<B>(request: &Request<B>) -> bool {
    request.headers().get(UPGRADE) == Some(&PROTOCOL)
}

fn name_protocol(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, PROTOCOL);
}

/// Sends `request` on a new connection, and returns the socket and the response's headers. Returns `None` if the server
/// does not switch to frames.
pub(super) fn upgrade(
    io: impl mokv_net::Stream + 'static,
    mut request: Request<String>,
) -> BoxFuture<'static, Option<(Socket, HeaderMap)>> {
    name_protocol(request.headers_mut());
    Box::pin(async move {
        let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await.ok()?;
        let upgraded = async move {
            let mut response = sender.send_request(request).await.ok()?;
            let upgraded = hyper::upgrade::on(&mut response).await.ok()?;
            Some((Socket::new(upgraded), response.into_parts().0.headers))
        };
        tokio::join!(biased; upgraded, connection.with_upgrades()).0
    })
}

/// Returns the response that accepts `request`, and a future for the socket that follows it.
pub(super) fn accept(request: Request<Body>) -> (Response<Body>, impl Future<Output = Option<Socket>>) {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    name_protocol(response.headers_mut());
    (response, hyper::upgrade::on(request).map(|upgraded| upgraded.ok().map(Socket::new)))
}

impl Socket {
    fn new(upgraded: Upgraded) -> Self {
        Self(Arc::new(Mutex::new(Box::new(TokioIo::new(upgraded)))))
    }

    /// Returns the responses to `requests`. The requests are sent only while the responses are polled.
    pub(super) fn call<Q, A>(self, requests: MessageStream<Q>) -> AnswerStream<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut sending = Box::pin(self.clone().send(requests.map(Ok)).fuse());
        let mut answers = self.receive(CALLER_TIMEOUT);
        Box::pin(stream::poll_fn(move |cx| {
            let answer = answers.poll_next_unpin(cx);
            if answer.is_pending() {
                // Ignore a failed write, because reading reports the failure after the responses that have arrived.
                drop(sending.poll_unpin(cx));
            }
            answer
        }))
    }

    /// Sends the responses that `answer` makes of the requests, until they end or the connection fails.
    pub(super) async fn serve<Q, A, F>(mut self, answer: impl FnOnce(MessageStream<Q>) -> F)
    where
        F: Future<Output = Result<AnswerStream<A>, Status>>,
        Q: Message + Default + 'static,
        A: Message + 'static,
    {
        let answers = answer(messages(self.clone().receive(ABANDONED_TIMEOUT))).await;
        let answers = answers.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
        if self.clone().send(answers).await.is_ok() {
            linger(&mut self).await;
        }
    }

    /// Writes each message at once, up to the end or the first error of `messages`.
    async fn send<T: Message>(mut self, messages: impl Stream<Item = Result<T, Status>>) -> io::Result<()> {
        let (mut messages, mut is_open) = (pin!(messages), true);
        let mut keep_alives = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
        keep_alives.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while is_open {
            let next = poll_fn(|cx| match messages.poll_next_unpin(cx) {
                Poll::Pending => keep_alives.poll_tick(cx).map(|_| frame(KEEP_ALIVE, 0)),
                Poll::Ready(Some(Ok(message))) => {
                    let mut frame = frame(MESSAGE, message.encoded_len());
                    message.encode_raw(&mut frame);
                    Poll::Ready(frame)
                }
                Poll::Ready(end) => {
                    is_open = false;
                    let status = end.and_then(Result::err).unwrap_or_else(|| Status::ok(""));
                    let mut frame = frame(END, 1 + status.message().len());
                    frame.push(status.code() as u8);
                    frame.extend(status.message().bytes());
                    Poll::Ready(frame)
                }
            });
            let mut rest = &next.await[..];
            while !rest.is_empty() {
                if timeout(ABANDONED_TIMEOUT, self.write_buf(&mut rest)).await?? == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
            }
            timeout(ABANDONED_TIMEOUT, self.flush()).await??;
        }
        Ok(())
    }

    /// Returns the messages that arrive. The stream fails if no byte arrives for `limit`.
    fn receive<T: Message + Default + 'static>(
        mut self,
        limit: Duration,
    ) -> impl Stream<Item = Result<T, Status>> + Unpin {
        let mut codec = LengthDelimitedCodec::builder().max_frame_length(MESSAGE_BYTES_MAX).new_codec();
        let (mut buffer, mut silence) = (BytesMut::new(), Box::pin(sleep(limit)));
        let mut poll_message = move |cx: &mut Context<'_>| -> Poll<Result<Option<T>, Status>> {
            loop {
                let Some(mut frame) = codec.decode(&mut buffer).map_err(broken)? else {
                    if buffer.capacity() - buffer.len() < READ_BYTES_MIN {
                        buffer.reserve(READ_BYTES);
                    }
                    match poll_read_buf(Pin::new(&mut self), cx, &mut buffer).map_err(broken)? {
                        Poll::Ready(0) => return Poll::Ready(Err(broken(io::ErrorKind::UnexpectedEof.into()))),
                        Poll::Ready(_) => silence.as_mut().reset(Instant::now() + limit),
                        Poll::Pending => {
                            ready!(silence.poll_unpin(cx));
                            return Poll::Ready(Err(broken(io::ErrorKind::TimedOut.into())));
                        }
                    }
                    continue;
                };
                // Leave a large buffer to its message, so that it is freed with that.
                if frame.len() > READ_BYTES {
                    buffer = BytesMut::from(&buffer[..]);
                }
                return Poll::Ready(match (frame.try_get_u8(), &frame[..]) {
                    (Ok(KEEP_ALIVE), _) => continue,
                    (Ok(MESSAGE), _) => T::decode(frame.freeze()).map(Some).map_err(|error| broken(error.into())),
                    (Ok(END), [0, ..]) => Ok(None),
                    (Ok(END), [code, text @ ..]) => {
                        Err(Status::new(Code::from_i32((*code).into()), String::from_utf8_lossy(text)))
                    }
                    _ => Err(broken(io::ErrorKind::InvalidData.into())),
                });
            }
        };
        let mut is_open = true;
        stream::poll_fn(move |cx| {
            let next = if is_open { ready!(poll_message(cx)).transpose() } else { None };
            is_open = matches!(next, Some(Ok(_)));
            Poll::Ready(next)
        })
    }
}

/// Returns the head of a frame, with space for `bytes` more.
fn frame(kind: u8, bytes: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(5 + bytes);
    frame.put_u32(u32::try_from(1 + bytes).unwrap_or(u32::MAX));
    frame.push(kind);
    frame
}

fn broken(error: io::Error) -> Status {
    Status::unavailable(format!("the connection to the other node has failed: {error}"))
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.locked()).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.locked()).poll_write(cx, data)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.locked()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.locked()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::runtime::{DiskTasks, Tasks};
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    fn socket(io: DuplexStream) -> Socket {
        Socket(Arc::new(Mutex::new(Box::new(io))))
    }

    /// Calls a server that echoes each request, and ends with an error at an empty one.
    fn echoed(requests: impl Stream<Item = Vec<u8>> + Send + 'static) -> AnswerStream<Vec<u8>> {
        let (near, far) = duplex(1000);
        let echo = |request: Vec<u8>| if request.is_empty() { Err(Status::aborted("größer")) } else { Ok(request) };
        Tasks::new(1, DiskTasks::Inline)
            .spawn(socket(far).serve(move |requests| std::future::ready(Ok(requests.map(echo).boxed()))));
        socket(near).call(requests.boxed())
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_in_order_until_the_end_or_an_error() {
        let sent: Vec<_> = [1, 5000, 3, READ_BYTES, 1 << 20, 2].iter().map(|size| vec![*size as u8; *size]).collect();
        let answers: Vec<_> = echoed(stream::iter(sent.clone())).map(|answer| answer.expect("an echo")).collect().await;
        assert!(answers == sent);

        let answers: Vec<_> = echoed(stream::iter([vec![1], vec![]]).chain(stream::repeat(vec![2]))).collect().await;
        let [Ok(first), Err(end)] = &answers[..] else { panic!("{answers:?}") };
        assert_eq!((&first[..], end.code(), end.message()), (&[1][..], Code::Aborted, "größer"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_stays_open_and_a_silent_one_fails() {
        let late = stream::once(sleep(3 * ABANDONED_TIMEOUT)).map(|()| vec![1]);
        assert_eq!(echoed(late).next().await.expect("an answer").expect("an echo"), [1]);

        let ((near, _far), began) = (duplex(1000), Instant::now());
        let end = socket(near).call::<Vec<u8>, Vec<u8>>(stream::pending().boxed()).next().await;
        assert_eq!(
            (end.expect("an end").expect_err("silence").code(), began.elapsed()),
            (Code::Unavailable, CALLER_TIMEOUT)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_damaged_or_cut_frame_is_an_error_at_once() {
        let inputs: [&[u8]; 6] =
            [b"", b"\0\0\0\x09\x01ab", b"\x7f\0\0\0", b"\0\0\0\0", b"\0\0\0\x01\x09", b"\0\0\0\x02\x01\xff"];
        for (number, input) in inputs.into_iter().enumerate() {
            let ((near, mut far), began) = (duplex(1000), Instant::now());
            far.write_all(input).await.expect("space");
            let _open = (number > 1).then_some(far);
            let answers: Vec<_> = socket(near).call::<Vec<u8>, Vec<u8>>(stream::pending().boxed()).collect().await;
            assert!(matches!(answers[..], [Err(_)]) && began.elapsed().is_zero(), "{input:?}: {answers:?}");
        }
    }
}
