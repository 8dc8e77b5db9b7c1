//! A minimal Redis client. Each caller has its own connection.

use std::sync::Arc;

use bytes::Bytes;
use mokv_client::ClientTls;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};

use super::stream::{self, Stream};
use crate::args::cluster::Login;
use crate::exit::Failure;

/// Maximum number of keys to delete with a single Redis command.
const DELETE_MAX: usize = 1000;

/// The channel to which written values are published for watchers.
const CHANNEL: &str = "mokv-bench";

pub(super) struct Connection {
    stream: BufStream<Box<dyn Stream>>,
    /// The commands of one call.
    request: Vec<u8>,
}

impl Connection {
    pub(super) async fn open(
        address: &str,
        tls: Option<&Arc<ClientTls>>,
        login: Option<&Login>,
    ) -> Result<Self, Failure> {
        let stream = BufStream::new(stream::connect(address, tls).await?);
        let mut opened = Self { stream, request: Vec::new() };
        let greeting = match login {
            Some((name, password)) => opened.call(&[&[b"AUTH", name.as_bytes(), password.as_bytes()]]).await,
            None => opened.call(&[&[b"PING"]]).await,
        };
        match greeting {
            Ok(_) => Ok(opened),
            Err(error) => Err(Failure::error(format!("{address}: {error}"))),
        }
    }

    pub(super) async fn get(&mut self, key: &str) -> Result<(), String> {
        self.call(&[&[b"GET", key.as_bytes()]]).await.map(drop)
    }

    pub(super) async fn set(&mut self, key: &str, value: &[u8]) -> Result<(), String> {
        self.call(&[&[b"SET", key.as_bytes(), value]]).await.map(drop)
    }

    pub(super) async fn txn(&mut self, read: &str, set: &str, value: &[u8]) -> Result<(), String> {
        let commands: [&[&[u8]]; 4] =
            [&[b"MULTI"], &[b"GET", read.as_bytes()], &[b"SET", set.as_bytes(), value], &[b"EXEC"]];
        self.call(&commands).await.map(drop)
    }

    /// Writes a key and publishes the new value to the Redis channel that the watchers subscribe to.
    pub(super) async fn publish(&mut self, key: &str, value: &[u8]) -> Result<(), String> {
        self.call(&[&[b"SET", key.as_bytes(), value], &[b"PUBLISH", CHANNEL.as_bytes(), value]]).await.map(drop)
    }

    /// Subscribes to the benchmark's Redis channel. After this call, the connection can only be used to receive
    /// messages.
    pub(super) async fn watch(&mut self) -> Result<(), String> {
        self.call(&[&[b"SUBSCRIBE", CHANNEL.as_bytes()]]).await.map(drop)
    }

    /// Waits for the next value that was published.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        // "message", the channel, and the value.
        Ok(self.reply().await?.pop())
    }

    pub(super) async fn delete(&mut self, keys: &[String]) -> Result<(), String> {
        for keys in keys.chunks(DELETE_MAX) {
            let command: Vec<&[u8]> = [&b"UNLINK"[..]].into_iter().chain(keys.iter().map(String::as_bytes)).collect();
            self.call(&[&command]).await?;
        }
        Ok(())
    }

    /// Sends `commands` as one pipelined batch and returns the reply to the last command.
    async fn call(&mut self, commands: &[&[&[u8]]]) -> Result<Vec<Bytes>, String> {
        self.request.clear();
        for command in commands {
            self.request.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
            for part in *command {
                self.request.extend_from_slice(format!("${}\r\n", part.len()).as_bytes());
                self.request.extend_from_slice(part);
                self.request.extend_from_slice(b"\r\n");
            }
        }
        self.stream.write_all(&self.request).await.map_err(|error| error.to_string())?;
        self.stream.flush().await.map_err(|error| error.to_string())?;
        let (mut last, mut failure) = (Vec::new(), None);
        // Read every reply, even after an error. Redis sends one reply per command, and an unread reply would be
        // mistaken for the response to the next request.
        for _ in commands {
            match self.reply().await {
                Ok(reply) => last = reply,
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(last), Err)
    }

    /// Reads one reply and returns all bulk strings in it.
    async fn reply(&mut self) -> Result<Vec<Bytes>, String> {
        let (mut values, mut failure, mut missing) = (Vec::new(), None, 1);
        while missing > 0 {
            missing -= 1;
            let mut line = Vec::new();
            let read = self.stream.read_until(b'\n', &mut line).await.map_err(|error| error.to_string())?;
            let text = String::from_utf8_lossy(&line);
            let Some((kind, rest)) = text.trim_end().split_at_checked(1).filter(|_| read > 0) else {
                return Err("the server closed the connection".into());
            };
            match (kind, rest.parse::<i64>()) {
                ("-", _) => failure = Some(rest.to_owned()),
                ("*", Ok(count)) => missing += count.max(0),
                // Null.
                ("$", Ok(..0)) => {}
                ("$", Ok(length)) => {
                    // It ends with a line break.
                    let mut value = vec![0; usize::try_from(length).unwrap_or(0) + 2];
                    self.stream.read_exact(&mut value).await.map_err(|error| error.to_string())?;
                    value.truncate(value.len() - 2);
                    values.push(value.into());
                }
                ("+" | ":", _) => {}
                _ => return Err(format!("invalid Redis reply: {}", text.trim_end())),
            }
        }
        failure.map_or(Ok(values), Err)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// A connection to a server that has sent `replies`.
    async fn answered(replies: &str) -> Connection {
        let (ours, mut theirs) = duplex(1 << 16);
        theirs.write_all(replies.as_bytes()).await.expect("room");
        // Kept open: the connection can be written to.
        tokio::spawn(async move { theirs.read_to_end(&mut Vec::new()).await });
        Connection { stream: BufStream::new(Box::new(ours)), request: Vec::new() }
    }

    #[tokio::test]
    async fn replies_are_read_to_their_end() {
        let mut redis = answered("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$2\r\na\n\r\n+OK\r\n$-1\r\n").await;
        redis.txn("a", "b", b"value").await.expect("a transaction");
        redis.get("missing").await.expect("null");
        let mut redis = answered("*3\r\n$7\r\nmessage\r\n$10\r\nmokv-bench\r\n$1\r\nv\r\n").await;
        assert_eq!(redis.next().await.expect("a message").expect("a value"), "v");
    }

    #[tokio::test]
    async fn an_error_within_a_transaction_is_returned() {
        let mut redis = answered("+OK\r\n+QUEUED\r\n-OOM no memory\r\n-EXECABORT\r\n$-1\r\n").await;
        assert_eq!(redis.txn("a", "b", b"value").await, Err("OOM no memory".into()));
        redis.get("next").await.expect("the next reply");
        let mut redis = answered("HTTP/1.1 400 Bad Request\r\n").await;
        assert!(redis.get("a").await.is_err_and(|error| error.contains("invalid Redis reply")));
    }
}
