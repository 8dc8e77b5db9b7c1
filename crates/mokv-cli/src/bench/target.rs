//! Translates benchmark calls into requests to mökv, etcd or Redis.

use std::sync::Arc;

use bytes::Bytes;
use clap::ValueEnum;
use mokv_client::{Client, KeyRange, TxnOp, Watch, WatchItem};

use super::{PREFIX, PREFIX_END, etcd, key, redis};
use crate::args::cluster::ClusterArgs;
use crate::exit::Failure;

/// The API that the benchmark uses to send requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Api {
    /// mökv's native API. All simulated clients share one instance of the Rust client
    Mokv,
    /// etcd's gRPC API, served by both etcd and mökv
    Etcd,
    /// The Redis protocol. Each simulated client has its own connection
    Redis,
}

/// A call of a workload.
pub(super) enum Call {
    Get(String),
    Set(String, Bytes),
    /// A transaction that reads one key and writes another.
    Txn {
        read: String,
        set: String,
        value: Bytes,
    },
}

/// The connection of a caller.
pub(super) enum Connection {
    Mokv(Client),
    Etcd(etcd::Connection),
    Redis(redis::Connection),
}

impl Connection {
    /// Returns a connection handle for each simulated client. With the etcd API, the handles share a pool of HTTP/2
    /// connections, and `connections` is the pool size.
    pub(super) async fn open(
        api: Api,
        cluster: &ClusterArgs,
        callers: u64,
        connections: u64,
    ) -> Result<Vec<Self>, Failure> {
        if api == Api::Mokv {
            let client = cluster.patient_client()?;
            return Ok((0..callers).map(|_| Self::Mokv(client.clone())).collect());
        }
        let (tls, login) = cluster.credentials()?;
        let (tls, login) = (tls.map(Arc::new), login.as_ref());
        let addresses = cluster.endpoints.addresses();
        let mut opened = Vec::new();
        for (number, address) in (0..callers).zip(addresses.iter().cycle()) {
            opened.push(match (api, number.checked_sub(connections)) {
                (Api::Redis, _) => Self::Redis(redis::Connection::open(address, tls.as_ref(), login).await?),
                (_, None) => Self::Etcd(etcd::Connection::open(address, tls.as_ref(), login).await?),
                (_, Some(shared)) => match &opened[shared as usize] {
                    Self::Etcd(connection) => Self::Etcd(connection.clone()),
                    _ => unreachable!("all connections are of one kind"),
                },
            });
        }
        Ok(opened)
    }

    pub(super) async fn call(&mut self, call: Call) -> Result<(), String> {
        match self {
            Self::Mokv(client) => {
                let called = match call {
                    Call::Get(key) => client.get(key).await.map(drop),
                    Call::Set(key, value) => client.set(key, value).await.map(drop),
                    Call::Txn { read, set, value } => {
                        let txn = mokv_client::Txn::new().then(TxnOp::get(read)).then(TxnOp::set(set, value));
                        client.txn(txn).await.map(drop)
                    }
                };
                called.map_err(|error| error.to_string())
            }
            Self::Etcd(connection) => {
                let called = match call {
                    Call::Get(key) => connection.get(key).await,
                    Call::Set(key, value) => connection.set(key, value).await,
                    Call::Txn { read, set, value } => connection.txn(read, set, value).await,
                };
                called.map_err(|status| status.message().to_owned())
            }
            Self::Redis(connection) => match call {
                Call::Get(key) => connection.get(&key).await,
                Call::Set(key, value) => connection.set(&key, &value).await,
                Call::Txn { read, set, value } => connection.txn(&read, &set, &value).await,
            },
        }
    }

    /// Writes a key and notifies the benchmark's watchers of the new value.
    pub(super) async fn publish(&mut self, key: String, value: Bytes) -> Result<(), String> {
        match self {
            Self::Redis(connection) => connection.publish(&key, &value).await,
            _ => self.call(Call::Set(key, value)).await,
        }
    }

    /// Deletes the keys of all callers.
    pub(super) async fn delete_keys(&mut self, callers: u64, keys: u64) -> Result<(), Failure> {
        match self {
            Self::Mokv(client) => client.delete_range(KeyRange::prefix(PREFIX)).await.map(drop).map_err(Failure::from),
            Self::Etcd(connection) => {
                connection.delete(PREFIX, PREFIX_END).await.map_err(|status| Failure::error(status.message()))
            }
            Self::Redis(connection) => {
                for caller in 0..callers {
                    let keys: Vec<_> = (0..keys).map(|number| key(caller, number)).collect();
                    connection.delete(&keys).await.map_err(Failure::error)?;
                }
                Ok(())
            }
        }
    }

    /// Turns this connection into a watcher of all benchmark keys.
    pub(super) async fn watch(self) -> Result<Watcher, Failure> {
        match self {
            Self::Mokv(client) => Ok(Watcher::Mokv(Box::new(client.watch_range(KeyRange::prefix(PREFIX)).await?))),
            Self::Etcd(mut connection) => {
                let watch = connection.watch(PREFIX, PREFIX_END).await;
                watch.map(Watcher::Etcd).map_err(|status| Failure::error(status.message()))
            }
            Self::Redis(mut connection) => {
                connection.watch().await.map_err(Failure::error)?;
                Ok(Watcher::Redis(connection))
            }
        }
    }
}

/// Receives the values that callers write.
pub(super) enum Watcher {
    Mokv(Box<Watch>),
    Etcd(etcd::Watch),
    Redis(redis::Connection),
}

impl Watcher {
    /// Waits for the next values.
    pub(super) async fn next(&mut self) -> Result<Vec<Bytes>, String> {
        match self {
            Self::Mokv(watch) => match watch.next().await.map_err(|error| error.to_string())? {
                WatchItem::Changes(changes) => {
                    Ok(changes.events.into_iter().filter_map(|event| event.pair).map(|pair| pair.value).collect())
                }
                WatchItem::Listed { .. } => Ok(Vec::new()),
            },
            Self::Etcd(watch) => watch.next().await.map_err(|status| status.message().to_owned()),
            Self::Redis(connection) => Ok(connection.next().await?.into_iter().collect()),
        }
    }
}
