//! The Rust client for mökv, a distributed, strongly consistent, in-memory key-value store.
//!
//! ```no_run
//! # async fn example() -> Result<(), mokv_client::Error> {
//! use mokv_client::Client;
//!
//! let client = Client::connect("mokv://127.0.0.1:8400")?;
//!
//! client.set("59°19'14.7\"N", "18°3'47.3\"E").await?;
//! if let Some(pair) = client.get("59°19'14.7\"N").await? {
//!     println!("{} = {}", pair.key, String::from_utf8_lossy(&pair.value));
//! }
//! client.delete("59°19'14.7\"N").await?;
//!
//! for server in client.servers().await? {
//!     println!("{} at {}{}", server.id, server.rpc_addr, if server.is_leader { ", the leader" } else { "" });
//! }
//! # Ok(())
//! # }
//! ```
//!
//! One [`Client`] is enough for a whole process. Clone it and use it from any number of tasks. Concurrent requests to
//! the same node are batched automatically.
//!
//! # Connecting
//!
//! A connection string has the form `[mokv://]host:port[,host:port...][?option=value[&option=value]]`. One address is
//! enough to discover the other nodes. List several so that the client can still connect when a node is down.
//!
//! | option | |
//! |---|---|
//! | `routing=all` | The default. The client discovers all members, sends writes to the leader and balances reads across the nearest nodes. Discovered addresses are only used if they respond, so this also works through a port-forward. |
//! | `routing=single` | Only the given addresses are used. |
//! | `timeout=5s` | Timeout for each call, including retries, such as `500ms`, `1.5s` or `2m`. Defaults to 10 s. [`Client::with_timeout`] and each request's `timeout` override it. |
//!
//! To connect with TLS, provide a directory of certificates. This requires the `tls` feature, which is enabled by
//! default:
//!
//! ```no_run
//! # #[cfg(feature = "tls")]
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mokv_client::{Client, ClientTls};
//!
//! let client = Client::connect_with_tls("db-0:8400,db-1:8400", ClientTls::in_dir("/etc/app/tls")?)?;
//! let with_password = Client::connect_as("db-0:8400", ClientTls::in_dir("/etc/app/tls")?, "app", "secret")?;
//! # drop((client, with_password));
//! # Ok(())
//! # }
//! ```
//!
//! # Reading and writing
//!
//! Methods return a request builder. The request is sent when you await it:
//!
//! ```no_run
//! # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
//! use std::time::Duration;
//!
//! use mokv_client::KeyRange;
//!
//! // Claim a job. The write succeeds only if the key doesn't exist, and the key expires after 30 seconds.
//! let mine = client.set("jobs/7/worker", "me").if_absent().ttl(Duration::from_secs(30)).await?.ok;
//!
//! // Compare-and-swap: write only if the key hasn't changed since it was read.
//! if let Some(pair) = client.get("settings").await? {
//!     let written = client.set("settings", "new").if_revision(pair.mod_revision).previous().await?;
//!     println!("written: {}, before: {:?}", written.ok, written.previous);
//! }
//!
//! // List a range at a single revision. Keep the revision to read the same snapshot again later.
//! let mut list = client.list(KeyRange::prefix("jobs/")).limit(100).await?;
//! let revision = list.revision();
//! while let Some(pair) = list.next().await? {
//!     println!("{}", pair.key);
//! }
//!
//! let hits = client.increment("hits", 1).await?.value;
//! let gone = client.delete_range(KeyRange::prefix("jobs/7/")).await?.deleted;
//! # drop((mine, revision, hits, gone));
//! # Ok(())
//! # }
//! ```
//!
//! A failed condition is not an error. Instead, the result has `ok` set to `false` and describes the key's current
//! state. Use [`Txn`] to apply several operations atomically.
//!
//! Reads are linearizable by default. [`Get::local`] and [`Get::max_staleness`] relax this guarantee. A
//! [`CausalSession`] ensures that local reads reflect the session's earlier reads and writes. A [`Cache`] answers from the
//! program's own memory.
//!
//! Values are [`Bytes`]. Methods that take `impl Into<Bytes>` accept literals, `String` and `Vec<u8>`. To pass a
//! borrowed `&str`, call `to_owned()` on it or use [`Client::set_copy`].
//!
//! # When nodes fail
//!
//! Failed calls are retried on other nodes, with exponential backoff, until they succeed or time out. Writes are safe
//! to retry, because each write has a sequence number. The cluster detects a duplicate and returns the original
//! response.
//!
//! If a node stops responding, reads fail over after one second and writes after two. The node is used again once it
//! recovers.
//!
//! An [`Error`] distinguishes two outcomes. Usually the call *failed* and will never take effect.
//! [`Error::OutcomeUnknown`] means that a write was still in flight when the call timed out, and may have been applied.
//!
//! | call | retried |
//! |---|---|
//! | reads, lists | until the timeout; a list resumes where it left off, at the same revision |
//! | writes | until the timeout, and applied at most once |
//! | writes with [`Client::at_most_once`] | only after failures that are known to have had no effect |
//! | cluster administration ([`Client::members`], [`Client::add_member`] ...) | once on each configured address |
//!
//! With [`Client::fail_fast`], calls fail immediately if no node accepts a connection.
//!
//! # Runtimes
//!
//! A client can be used from several tokio runtimes, concurrently or in sequence. It opens separate connections in each
//! runtime. For example, `#[tokio::test]` functions can share a client in a `static`.
//!
//! Leases, including those behind locks and leaderships, are renewed on the runtime that created them. If that runtime
//! shuts down, renewals resume on the runtime that awaits [`Lease::lost`], [`LockGuard::lost`] or
//! [`LeaderGuard::lost`].
//!
//! # Cluster identity
//!
//! A client is bound to the first cluster that it reaches. After a disk wipe or a restore from backup, a different
//! cluster may be running at the same addresses. Calls then fail with [`Error::OtherCluster`] and have no effect. Use
//! [`Client::start_over`] to switch to the new cluster.
//!
//! # Tracing
//!
//! The client emits one [`tracing`] span per call, and a `debug` event for each failed attempt.

mod access;
mod admin;
mod cache;
mod client;
mod duration;
mod election;
mod error;
mod exactly_once;
mod forecast;
mod history;
mod keeper;
mod lease;
mod list;
mod lock;
mod other_clusters;
mod own_writes;
mod pair;
mod past;
mod queue;
mod range;
mod read;
mod session;
mod snapshot;
#[cfg(feature = "tls")]
mod tls;
mod transport;
mod txn;
mod watch;
mod write;

pub use admin::PrefixRule;
pub use bytes::Bytes;
pub use cache::Cache;
pub use client::{Client, DEFAULT_TIMEOUT};
pub use election::{Campaign, Election, Leader, LeaderGuard, Observer};
pub use error::Error;
pub use history::{History, Version};
pub use lease::{GrantLease, Lease, LeaseTime};
pub use list::{List, ListBuilder};
pub use lock::{Lock, LockGuard};
pub use mokv_proto::api::{Consistency, Server};
#[cfg(feature = "tls")]
pub use mokv_tls::{ClientTls, Files as TlsFiles, TlsError};
pub use other_clusters::OtherCluster;
pub use pair::{CountResult, DeleteRangeResult, DeleteResult, GetResult, IncrementResult, Pair, SetResult};
pub use past::{Moment, Past, PastPair, Recalled};
pub use range::KeyRange;
pub use read::{Count, Get};
pub use session::CausalSession;
pub use snapshot::SnapshotStream;
pub use tonic::Code;
pub use txn::{Compare, CompareBuilder, Txn, TxnAnswer, TxnBuilder, TxnDelete, TxnList, TxnOp, TxnResult, TxnSet};
pub use watch::{Changes, Event, Watch, WatchBuilder, WatchItem};
pub use write::{Delete, DeleteRange, Increment, Set};

/// Protobuf message types used by the cluster administration methods.
pub mod messages {
    pub use mokv_proto::api::{BrowseRequest, BrowseResponse, Folder};
    pub use mokv_proto::auth::change_request::Change as AccessChange;
    pub use mokv_proto::auth::{
        AddUser, GetRulesResponse, Mode as AccessMode, Permission, Role as AccessRole, RolePermission, SetPassword,
        User, UserRole, WhoAmIResponse,
    };
    pub use mokv_proto::cluster::{ListMembersResponse, Member, Peer, PeerState, Role, StatusResponse};
    pub use mokv_proto::inspect::finding::Severity;
    pub use mokv_proto::inspect::{
        BackupHealth, BackupSpan, DiagnoseResponse, Event, ExceededLimit, Fault, Finding, ForecastResponse,
        GetBackupResponse, LimitedPrefix, NodeReport, Offender, PlannedWrite, PrefixUsage,
    };
}
