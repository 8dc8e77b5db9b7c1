//! Handles one request and its response per TCP connection. This module only does I/O and leaves the protocol logic to
//! the `Serf` state machine.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::strangers::{self, Strangers};
use super::transport::{BoxStream, Transport};
use crate::wire::memberlist::StreamMessage;
use crate::wire::{Codec, OpenError, Side, StreamDecoder};

/// Timeout for reading a request from an inbound connection and writing the response.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

const READ_BYTES: usize = 16 << 10;

/// Memory budget for messages that are being received or processed, in bytes. All inbound connections share one budget,
/// and all outbound connections share another.
///
/// When a budget is exhausted, its connections stop reading until memory is released or they time out. The largest
/// allowed message takes more than half of a budget.
pub(super) const HELD_BYTES_MAX: usize = 64 << 20;

/// A memory budget shared by connections. Each semaphore permit represents one buffered byte.
#[derive(Clone)]
pub(super) struct Room(Arc<Semaphore>);

impl Room {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(HELD_BYTES_MAX)))
    }

    /// Reserves `bytes` from the memory budget and adds the permits to `held`. Waits if the budget is exhausted.
    async fn take(&self, held: &mut Option<OwnedSemaphorePermit>, bytes: usize) -> io::Result<()> {
        let bytes = u32::try_from(bytes).map_err(io::Error::other)?;
        let more = Arc::clone(&self.0).acquire_many_owned(bytes).await.map_err(io::Error::other)?;
        match held {
            Some(held) => held.merge(more),
            None => *held = Some(more),
        }
        Ok(())
    }
}

/// A request received on an inbound connection, together with the channel for its response.
pub(super) struct Question {
    pub(super) message: StreamMessage,
    pub(super) answer: oneshot::Sender<Option<StreamMessage>>,
}

/// Connects to a peer and sends an encoded request. If a decoder is passed in `answer`, also reads and returns the
/// response.
pub(super) async fn ask(
    transport: &dyn Transport,
    to: SocketAddr,
    sealed: Bytes,
    answer: Option<StreamDecoder>,
    room: Room,
    within: Duration,
) -> Result<Option<StreamMessage>, String> {
    let exchange = async {
        let mut stream = transport.connect(to).await.map_err(|error| format!("cannot connect: {error}"))?;
        let asked = stream.write_all(&sealed).await;
        let Some(mut decoder) = answer else {
            asked.map_err(|error| format!("cannot send the gossip request: {error}"))?;
            return stream
                .shutdown()
                .await
                .map(|()| None)
                .map_err(|error| format!("cannot send the gossip request: {error}"));
        };
        // Read the response even if the write failed. A peer that rejects the request may send an error message and
        // close the connection before it has read the whole request.
        match (read_message(&mut stream, &mut decoder, &room).await, asked) {
            (Ok((message, _)), _) => Ok(Some(message)),
            (Err(_), Err(error)) => Err(format!("cannot send the gossip request: {error}")),
            (Err(error), Ok(())) => Err(error.to_string()),
        }
    };
    timeout(within, exchange).await.unwrap_or_else(|_| Err(format!("no response within {within:?}")))
}

/// Serves one request on an inbound connection. Like HashiCorp's Serf, responds with an error message if the request
/// cannot be decoded.
pub(super) async fn serve(
    mut stream: BoxStream,
    from: SocketAddr,
    codec: Codec,
    mut rng: StdRng,
    room: Room,
    strangers: Arc<Mutex<Strangers>>,
    questions: mpsc::Sender<Question>,
) {
    let exchange = async {
        let mut decoder = codec.stream(Side::Initiator);
        let answer = match read_message(&mut stream, &mut decoder, &room).await {
            Ok((message, _held)) => {
                let (answer, answered) = oneshot::channel();
                if questions.send(Question { message, answer }).await.is_err() {
                    return Ok(());
                }
                match answered.await {
                    Ok(Some(answer)) => answer,
                    // Close the connection, because the request needs no response or the agent has stopped.
                    Ok(None) | Err(_) => return Ok(()),
                }
            }
            Err(ReadError::Open { error, likely_cause }) => {
                let came = strangers.lock().unwrap_or_else(PoisonError::into_inner).came(from.ip(), Instant::now());
                if let Some(connections) = came {
                    tracing::warn!(%from, connections, "rejected an invalid request on the gossip port: {error}{likely_cause}");
                }
                StreamMessage::Error(error.to_string().into())
            }
            Err(ReadError::Io(error)) => return Err(error),
        };
        let codec = codec.for_answer(&decoder);
        stream.write_all(&codec.seal_stream(&answer, Side::Acceptor, &mut rng)).await?;
        stream.shutdown().await
    };
    match timeout(ANSWER_TIMEOUT, exchange).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%from, "inbound gossip connection failed: {error}"),
        Err(_) => tracing::debug!(%from, "inbound gossip connection timed out after {ANSWER_TIMEOUT:?}"),
    }
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error("the gossip connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("cannot decode the peer's message: {error}{likely_cause}")]
    Open { error: OpenError, likely_cause: &'static str },
}

/// Reads one message. Also returns a permit that counts the message against the memory budget until it is dropped.
///
/// Messages have no delimiter and the peer keeps the connection open, so reading stops as soon as a complete message
/// can be decoded.
async fn read_message(
    stream: &mut BoxStream,
    decoder: &mut StreamDecoder,
    room: &Room,
) -> Result<(StreamMessage, Option<OwnedSemaphorePermit>), ReadError> {
    let mut buffer = vec![0; READ_BYTES];
    let (mut held, mut likely_cause) = (None, None);
    loop {
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        room.take(&mut held, read).await?;
        let likely_cause = *likely_cause.get_or_insert_with(|| strangers::likely_cause(&buffer[..read]));
        decoder.push(&buffer[..read]);
        if let Some(message) = decoder.next().map_err(|error| ReadError::Open { error, likely_cause })? {
            return Ok((message, held));
        }
    }
}
