//! Client methods for inspecting the continuous backup and reading historical data from it.

use std::time::Duration;

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb as etcd;
use mokv_proto::etcd::etcdserverpb::request_op::Request as EtcdOp;
use mokv_proto::inspect::read_past_request::Moment as WireMoment;
use mokv_proto::inspect::{GetBackupRequest, GetBackupResponse, ReadPastRequest, TryBackupRequest};
use tonic::Request;

use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::Effect;

/// Timeout for requests that make a node load an entire copy of the store from the backup.
const LOADING_MAX: Duration = Duration::from_secs(3600);

/// A point in the store's history, given as a timestamp or a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Milliseconds since the Unix epoch, according to the clock of the leader at the time.
    TimeMs(u64),
    /// The point immediately after this revision was applied.
    Revision(u64),
}

/// Key-value pairs as they were at an earlier point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Past {
    /// The revision at which the pairs were read.
    pub revision: u64,
    /// Time of the most recent write in this version of the store, in milliseconds since the Unix epoch, or 0 if
    /// unknown. A write is timestamped when it is proposed to Raft.
    pub time_ms: u64,
    /// The pairs whose keys are valid UTF-8, sorted by key.
    pub pairs: Vec<PastPair>,
    /// The other pairs, sorted by key. Such keys can be written through the etcd API.
    pub binary_pairs: Vec<PastPair<Bytes>>,
}

/// A historical key-value pair read from the backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastPair<Key = String> {
    /// The key.
    pub key: Key,
    /// The value that the key had at the requested point in time.
    pub value: Bytes,
    /// Whether the key had a lease or a TTL.
    pub ends: bool,
}

impl Client {
    /// Returns the status of the continuous backup, including the periods that can be restored.
    ///
    /// # Errors
    ///
    /// Fails if the cluster has no backup configured. See [`Error`] for other errors.
    pub async fn backup(&self) -> Result<GetBackupResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.inspect().get_backup(attempt.request(GetBackupRequest {})).await
        });
        answer.await
    }

    /// Verifies the backup by having a node restore it in memory, and returns the restored revision. This may take
    /// longer than the client's timeout.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn try_backup(&self) -> Result<u64, Error> {
        // Verifying the backup has a very long timeout, so first make a quick request to check that a backup exists.
        self.backup().await?;
        let patient = self.clone().with_timeout(LOADING_MAX);
        let answer = patient.ask(Effect::Harmless, |attempt| async move {
            attempt.inspect().try_backup(attempt.request(TryBackupRequest {})).await
        });
        Ok(answer.await?.revision)
    }

    /// Reads the keys under `prefix` as they were at `moment`, which can be any point covered by the continuous backup.
    ///
    /// The node has to load the full historical state, so this may take longer than the client's timeout.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn read_past(&self, prefix: &str, moment: Moment) -> Result<Past, Error> {
        let moment = match moment {
            Moment::TimeMs(time_ms) => WireMoment::TimeMs(time_ms),
            Moment::Revision(revision) => WireMoment::Revision(revision),
        };
        // Reading from the backup has a very long timeout, so first make a quick request to check that a backup exists.
        self.backup().await?;
        let patient = self.clone().with_timeout(LOADING_MAX);
        let opened = patient.open(patient.limit(), |attempt| {
            let request = ReadPastRequest { prefix: prefix.to_owned(), moment: Some(moment) };
            async move { Ok(attempt.inspect().read_past(Request::new(request)).await?.into_inner()) }
        });
        let (mut messages, mut past) = (opened.await?.stream, Past::default());
        while let Some(message) = messages.message().await.map_err(|status| Error::of_stream(&status))? {
            past.revision = past.revision.max(message.revision);
            past.time_ms = past.time_ms.max(message.time_ms);
            for mokv_proto::inspect::PastPair { key, value, ends, .. } in message.pairs {
                match str::from_utf8(&key) {
                    Ok(text) => past.pairs.push(PastPair { key: text.to_owned(), value, ends }),
                    Err(_) => past.binary_pairs.push(PastPair { key, value, ends }),
                }
            }
        }
        Ok(past)
    }

    /// Sets `key` to `value`, or deletes it if `value` is `None`, provided that the key was last modified at
    /// `mod_revision`. A `mod_revision` of 0 means that the key must not exist. Returns whether the condition held.
    ///
    /// Unlike other writes, this one accepts a key that is not valid UTF-8. It is not retried if its answer is lost.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn replace_binary_key(&self, key: Bytes, mod_revision: u64, value: Option<Bytes>) -> Result<bool, Error> {
        let compare = etcd::Compare {
            key: key.clone(),
            target: etcd::compare::CompareTarget::Mod.into(),
            target_union: Some(etcd::compare::TargetUnion::ModRevision(mod_revision.cast_signed())),
            ..etcd::Compare::default()
        };
        let write = match value {
            Some(value) => EtcdOp::RequestPut(etcd::PutRequest { key, value, ..Default::default() }),
            None => EtcdOp::RequestDeleteRange(etcd::DeleteRangeRequest { key, ..Default::default() }),
        };
        let success = vec![etcd::RequestOp { request: Some(write) }];
        let txn = &etcd::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        let answer =
            self.ask(Effect::Write, |attempt| async move { attempt.etcd().txn(attempt.request(txn.clone())).await });
        Ok(answer.await?.succeeded)
    }
}
