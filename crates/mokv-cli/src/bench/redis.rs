//! Sends the benchmark's requests as Redis commands. Each caller has its own connection.

use std::sync::Arc;

use bytes::Bytes;
use mokv_client::ClientTls;

use crate::args::cluster::Login;
use crate::exit::Failure;
use crate::transfer::redis::{self, Reply};

/// Maximum number of keys to delete with a single Redis command.
const DELETE_MAX: usize = 1000;

/// The channel to which written values are published for watchers.
const CHANNEL: &str = "mokv-bench";

pub(super) struct Connection(redis::Connection);

impl Connection {
    pub(super) async fn open(
        address: &str,
        tls: Option<&Arc<ClientTls>>,
        login: Option<&Login>,
    ) -> Result<Self, Failure> {
        redis::Connection::open(address, tls, login).await.map(Self)
    }

    pub(super) async fn get(&mut self, key: &str) -> Result<(), String> {
        self.0.call(&[&[b"GET", key.as_bytes()]]).await.map(drop)
    }

    pub(super) async fn set(&mut self, key: &str, value: &[u8]) -> Result<(), String> {
        self.0.call(&[&[b"SET", key.as_bytes(), value]]).await.map(drop)
    }

    pub(super) async fn txn(&mut self, read: &str, set: &str, value: &[u8]) -> Result<(), String> {
        let commands: [&[&[u8]]; 4] =
            [&[b"MULTI"], &[b"GET", read.as_bytes()], &[b"SET", set.as_bytes(), value], &[b"EXEC"]];
        match self.0.call(&commands).await? {
            Reply::Array(replies) if !replies.iter().any(|reply| matches!(reply, Reply::Error(_))) => Ok(()),
            other => Err(format!("the transaction failed: {other:?}")),
        }
    }

    /// Writes a key and publishes the new value to the Redis channel that the watchers subscribe to.
    pub(super) async fn publish(&mut self, key: &str, value: &[u8]) -> Result<(), String> {
        self.0.call(&[&[b"SET", key.as_bytes(), value], &[b"PUBLISH", CHANNEL.as_bytes(), value]]).await.map(drop)
    }

    /// Subscribes to the benchmark's Redis channel. After this call, the connection can only be used to receive
    /// messages.
    pub(super) async fn watch(&mut self) -> Result<(), String> {
        self.0.call(&[&[b"SUBSCRIBE", CHANNEL.as_bytes()]]).await.map(drop)
    }

    /// Waits for the next value that was published.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        match self.0.reply().await? {
            // "message", the channel, and the value.
            Reply::Array(parts) => {
                Ok(if let [.., Reply::Text(value)] = &parts[..] { Some(value.clone()) } else { None })
            }
            other => Err(format!("expected a message, got {other:?}")),
        }
    }

    pub(super) async fn delete(&mut self, keys: &[String]) -> Result<(), String> {
        for keys in keys.chunks(DELETE_MAX) {
            let command: Vec<&[u8]> = [&b"UNLINK"[..]].into_iter().chain(keys.iter().map(String::as_bytes)).collect();
            self.0.call(&[&command]).await?;
        }
        Ok(())
    }
}
