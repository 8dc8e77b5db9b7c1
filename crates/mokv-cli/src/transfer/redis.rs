//! A minimal client of Redis' protocol, version 2.

use std::sync::Arc;

use bytes::Bytes;
use mokv_client::ClientTls;
use mokv_net::Stream;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};

use super::stream;
use crate::exit::Failure;

/// Limits on a reply, in case the other side is not Redis.
const LINE_BYTES_MAX: u64 = 64 << 10;
const STRING_BYTES_MAX: usize = 512 << 20;
const DEPTH_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Null,
    Integer(i64),
    Text(Bytes),
    Error(String),
    Array(Vec<Self>),
}

pub(crate) struct Connection {
    stream: BufStream<Box<dyn Stream>>,
}

impl Connection {
    /// Connects and logs in. Without a user name, logs in with the password alone.
    pub(crate) async fn open(
        address: &str,
        tls: Option<&Arc<ClientTls>>,
        login: Option<&(String, String)>,
    ) -> Result<Self, Failure> {
        let mut opened = Self { stream: BufStream::new(stream::connect(address, tls).await?) };
        let greeting: Vec<&[u8]> = match login {
            Some((name, password)) if name.is_empty() => vec![b"AUTH", password.as_bytes()],
            Some((name, password)) => vec![b"AUTH", name.as_bytes(), password.as_bytes()],
            None => vec![b"PING"],
        };
        opened.call(&[&greeting]).await.map_err(|error| Failure::error(format!("{address}: {error}")))?;
        Ok(opened)
    }

    /// Sends `commands` at once, and returns the reply to the last. Fails if any reply is an error.
    pub(crate) async fn call(&mut self, commands: &[&[&[u8]]]) -> Result<Reply, String> {
        Ok(self.call_all(commands).await?.pop().unwrap_or(Reply::Null))
    }

    /// Sends `commands` at once, and returns their replies. Fails if any reply is an error.
    pub(crate) async fn call_all(&mut self, commands: &[&[&[u8]]]) -> Result<Vec<Reply>, String> {
        let mut request = Vec::new();
        for command in commands {
            request.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
            for part in *command {
                request.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
                request.extend_from_slice(part);
                request.extend_from_slice(b"\r\n");
            }
        }
        self.stream.write_all(&request).await.map_err(|error| error.to_string())?;
        self.stream.flush().await.map_err(|error| error.to_string())?;
        let (mut replies, mut failure) = (Vec::new(), None);
        // Read every reply, even after an error. An unread reply would be mistaken for that of the next request.
        for _ in commands {
            match self.reply().await? {
                Reply::Error(error) => failure = failure.or(Some(error)),
                reply => replies.push(reply),
            }
        }
        failure.map_or(Ok(replies), Err)
    }

    /// Reads one reply.
    pub(crate) async fn reply(&mut self) -> Result<Reply, String> {
        self.nested_reply(0).await
    }

    async fn nested_reply(&mut self, depth: usize) -> Result<Reply, String> {
        let mut line = Vec::new();
        (&mut self.stream)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)
            .await
            .map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&line);
        let (kind, rest) = text.trim_end().split_at_checked(1).ok_or("the server closed the connection")?;
        Ok(match (kind, rest.parse::<usize>()) {
            ("+", _) => Reply::Text(rest.to_owned().into()),
            ("-", _) => Reply::Error(rest.to_owned()),
            (":", _) => Reply::Integer(rest.parse().map_err(|_| format!("invalid Redis reply: :{rest}"))?),
            ("$" | "*", _) if rest == "-1" => Reply::Null,
            ("$", Ok(length @ ..=STRING_BYTES_MAX)) => {
                // It ends with a line break.
                let mut value = vec![0; length + 2];
                self.stream.read_exact(&mut value).await.map_err(|error| error.to_string())?;
                Reply::Text(Bytes::from(value).slice(..length))
            }
            ("*", Ok(count)) if depth < DEPTH_MAX => {
                let mut elements = Vec::new();
                for _ in 0..count {
                    elements.push(Box::pin(self.nested_reply(depth + 1)).await?);
                }
                Reply::Array(elements)
            }
            _ => return Err(format!("invalid Redis reply: {:.80}", text.trim_end().escape_debug().to_string())),
        })
    }
}
