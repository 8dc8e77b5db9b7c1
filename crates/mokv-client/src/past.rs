//! Client methods for inspecting the continuous backup, and for reading earlier states of keys.

use std::time::Duration;

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb as etcd;
use mokv_proto::etcd::etcdserverpb::request_op::Request as EtcdOp;
use mokv_proto::inspect::read_past_request::Moment as WireMoment;
use mokv_proto::inspect::{self, GetBackupRequest, GetBackupResponse, ReadPastRequest, TryBackupRequest};
use prost::Message;
use tonic::Request;

use crate::client::{Client, check_request_size};
use crate::error::Error;
use crate::range::KeyRange;
use crate::transport::retry::{Effect, RetryPolicy};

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

/// The state of a set of keys at an earlier point in time. See [`Client::recall`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recalled {
    /// A revision at which the keys had this state.
    pub revision: u64,
    /// Unix time of that revision in milliseconds, or 0 if it is unknown.
    pub time_ms: u64,
    /// The keys that existed, in ascending order.
    pub pairs: Vec<inspect::PastPair>,
    /// The keys whose state is unknown because they were purged, in ascending order.
    pub purged: Vec<Bytes>,
    /// Whether this state was lost when the cluster's disks were rolled back to an earlier copy. The cluster may since
    /// have reused the same revision numbers for other writes.
    pub rolled_back: bool,
    /// The last earlier revision at which the requested key may have existed, or 0 if none is known. Use it to look for
    /// a deleted key. Meaningful only if `pairs` is empty.
    pub earlier_revision: u64,
    /// A revision since which the requested key's value has not changed, or 0 if unknown. The value may be older.
    pub value_since: u64,
}

fn request(prefix: &str, single_key: bool, moment: Moment) -> ReadPastRequest {
    let moment = match moment {
        Moment::TimeMs(time_ms) => WireMoment::TimeMs(time_ms),
        Moment::Revision(revision) => WireMoment::Revision(revision),
    };
    ReadPastRequest { prefix: prefix.to_owned(), single_key, moment: Some(moment) }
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
        let Recalled { revision, time_ms, pairs, .. } = self.stream_past(&request(prefix, false, moment), true).await?;
        let mut past = Past { revision, time_ms, ..Past::default() };
        for inspect::PastPair { key, value, ends, .. } in pairs {
            match str::from_utf8(&key) {
                Ok(text) => past.pairs.push(PastPair { key: text.to_owned(), value, ends }),
                Err(_) => past.binary_pairs.push(PastPair { key, value, ends }),
            }
        }
        Ok(past)
    }

    /// Returns what the keys under `prefix` held at `moment`. The answer comes from the history, the kept versions or
    /// the continuous backup. Reading the backup may take longer than the client's timeout.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] or [`Error::Invalid`] if none of them knows the exact answer. See [`Error`] for other
    /// errors.
    pub async fn recall(&self, prefix: &str, moment: Moment) -> Result<Recalled, Error> {
        self.recall_as(&request(prefix, false, moment)).await
    }

    /// Like [`Client::recall`], for a single key.
    ///
    /// # Errors
    ///
    /// Same as [`Client::recall`].
    pub async fn recall_key(&self, key: &str, moment: Moment) -> Result<Recalled, Error> {
        self.recall_as(&request(key, true, moment)).await
    }

    async fn recall_as(&self, request: &ReadPastRequest) -> Result<Recalled, Error> {
        // Check with a quick read that the cluster is reachable, because the `Recall` RPC has a very long timeout.
        self.list(KeyRange::key(&request.prefix)).keys_only().await?;
        self.stream_past(request, false).await
    }

    async fn stream_past(&self, request: &ReadPastRequest, only_backup: bool) -> Result<Recalled, Error> {
        if only_backup {
            // Check with a quick request that the cluster has a backup, because the read below has a very long timeout.
            self.backup().await?;
        }
        let mut patient = self.clone().with_timeout(LOADING_MAX);
        patient.patience = RetryPolicy::WhileLoading(self.limit().deadline);
        let opened = patient.open(patient.limit(), |attempt| async move {
            let (mut node, request) = (attempt.inspect(), Request::new(request.clone()));
            Ok(if only_backup { node.read_past(request).await? } else { node.recall(request).await? }.into_inner())
        });
        let (mut messages, mut past) = (opened.await?.stream, Recalled::default());
        while let Some(message) = messages.message().await.map_err(|status| Error::of_stream(&status))? {
            past.revision = past.revision.max(message.revision);
            past.time_ms = past.time_ms.max(message.time_ms);
            past.earlier_revision = past.earlier_revision.max(message.earlier_revision);
            past.value_since = past.value_since.max(message.value_since);
            past.rolled_back |= message.rolled_back;
            for pair in message.pairs {
                if pair.purged { past.purged.push(pair.key) } else { past.pairs.push(pair) }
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
        Ok(self.replace_binary_keys([(key, mod_revision, value)]).await?.is_some())
    }

    /// Like [`Client::replace_binary_key`], for several keys in one transaction. Returns the new revision, or `None` if any
    /// condition failed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the transaction is too large. See [`Error`] for other errors.
    pub async fn replace_binary_keys(
        &self,
        writes: impl IntoIterator<Item = (Bytes, u64, Option<Bytes>)>,
    ) -> Result<Option<u64>, Error> {
        let mut txn = etcd::TxnRequest::default();
        for (key, mod_revision, value) in writes {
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
            txn.compare.push(compare);
            txn.success.push(etcd::RequestOp { request: Some(write) });
        }
        check_request_size(txn.encoded_len())?;
        let txn = &txn;
        let answer =
            self.ask(Effect::Write, |attempt| async move { attempt.etcd().txn(attempt.request(txn.clone())).await });
        let done = answer.await?;
        Ok(done.succeeded.then(|| done.header.map_or(0, |header| header.revision.cast_unsigned())))
    }
}
