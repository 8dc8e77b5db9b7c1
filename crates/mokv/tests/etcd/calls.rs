//! Generates random etcd requests. The key space is small, so that requests often touch the same keys.
//!
//! etcd's releases answer a few requests differently. Those are generated only for the releases that mökv follows. See
//! `docs/etcd.md`.

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb::compare::TargetUnion;
use mokv_proto::etcd::etcdserverpb::request_op::Request;
use mokv_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::etcd::sides::{Answer, etcd_minor};

const KEYS: [&[u8]; 7] = [b"a", b"ab", b"b", b"c", b"\0", b"\xff", b""];
const ENDS: [&[u8]; 7] = [b"", b"", b"\0", b"b", b"c", b"a", b"\xff"];
const VALUES: [&[u8]; 4] = [b"", b"1", b"2", b"\x00\xff"];

/// Lease TTL in seconds, long enough that no lease expires during a test.
const TTL: i64 = 10_000;

#[derive(Debug, Clone)]
pub(crate) enum Call {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases(LeaseLeasesRequest),
}

/// The kinds of operations that a transaction and its nested transactions may contain.
#[derive(Clone, Copy)]
struct Mix {
    deletes: bool,
    reads_past: bool,
}

/// Generates random requests and tracks the servers' current and compacted revisions.
pub(crate) struct Generator {
    random: SmallRng,
    etcd_minor: u32,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// Target revision of the last request if it was a compaction, otherwise 0.
    compacting: i64,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            etcd_minor: etcd_minor(),
            revision: 1,
            compacted: 0,
            compacting: 0,
        }
    }

    /// Updates the tracked revisions from a response.
    pub(crate) fn learn(&mut self, answer: &Answer) {
        if let Some(revision) = answer.revision() {
            self.learned(revision);
        }
    }

    pub(crate) fn learn_json(&mut self, answer: &Value) {
        if let Some(revision) = answer["header"]["revision"].as_str() {
            self.learned(revision.parse().expect("a number"));
        }
    }

    fn learned(&mut self, revision: i64) {
        self.revision = revision;
        self.compacted = self.compacted.max(self.compacting);
    }

    pub(crate) fn next(&mut self) -> Call {
        self.compacting = 0;
        match self.random.random_range(0..1000) {
            0..300 => Call::Range(self.range(true)),
            300..550 => Call::Put(self.put(true)),
            550..650 => Call::Delete(self.delete()),
            650..900 => Call::Txn(self.txn(2)),
            900..905 => {
                // Usually compact at a recent revision, and occasionally at an invalid future revision.
                let revision = self.revision - self.random.random_range(-1..50);
                self.compacting = revision;
                Call::Compact(CompactionRequest { revision, physical: false })
            }
            905..940 => Call::Grant(LeaseGrantRequest { ttl: TTL, id: self.lease() }),
            940..960 => Call::Revoke(LeaseRevokeRequest { id: self.lease() }),
            960..990 => Call::TimeToLive(LeaseTimeToLiveRequest { id: self.lease(), keys: self.random.random() }),
            _ => Call::Leases(LeaseLeasesRequest {}),
        }
    }

    fn lease(&mut self) -> i64 {
        self.random.random_range(1..5)
    }

    fn one_of(&mut self, of: &[&'static [u8]]) -> Bytes {
        Bytes::from_static(of.choose(&mut self.random).expect("some"))
    }

    fn key(&mut self) -> Bytes {
        // Pick the empty key only rarely, because requests with an empty key are rejected.
        let known = if self.random.random_bool(0.02) { KEYS.len() } else { KEYS.len() - 1 };
        self.one_of(&KEYS[..known])
    }

    fn seldom(&mut self) -> bool {
        self.random.random_bool(0.2)
    }

    fn range(&mut self, of_past: bool) -> RangeRequest {
        let revision = match self.random.random_range(0..10) {
            _ if !of_past => 0,
            0..7 => 0,
            7..9 => self.revision - self.random.random_range(0..60),
            _ => self.revision + self.random.random_range(-1..2),
        };
        let mut range = RangeRequest { key: self.key(), range_end: self.one_of(&ENDS), revision, ..Default::default() };
        (range.keys_only, range.count_only, range.serializable) = (self.seldom(), self.seldom(), self.seldom());
        // Since 3.7, etcd omits the leases along with the values.
        range.keys_only &= self.etcd_minor < 7;
        if self.seldom() {
            range.limit = self.random.random_range(-1..4);
        }
        if self.seldom() {
            // Sort only by key, because the order of ties is unspecified for other sort targets.
            range.sort_order = self.random.random_range(0..3);
        }
        if self.seldom() {
            let near = self.revision - self.random.random_range(0..20);
            match self.random.random_range(0..4) {
                0 => range.min_mod_revision = near,
                1 => range.max_mod_revision = near,
                2 => range.min_create_revision = near,
                _ => range.max_create_revision = near,
            }
        }
        range
    }

    fn put(&mut self, may_keep: bool) -> PutRequest {
        let mut put =
            PutRequest { key: self.key(), value: self.one_of(&VALUES), prev_kv: self.seldom(), ..Default::default() };
        if self.seldom() {
            put.lease = self.lease();
        }
        if may_keep {
            (put.ignore_value, put.ignore_lease) = (self.seldom(), self.seldom());
            if put.ignore_value && !self.seldom() {
                put.value.clear();
            }
        }
        put
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest { key: self.key(), range_end: self.one_of(&ENDS), prev_kv: self.seldom() }
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        // Never mix deletes with `ignore_value` or `ignore_lease` puts in one transaction. etcd crashes if such a put
        // follows a delete of the same key.
        let mix = Mix { deletes: self.random.random(), reads_past: self.random.random() };
        self.txn_of(depth, mix)
    }

    fn range_in_txn(&mut self, mix: Mix) -> RangeRequest {
        let range = self.range(mix.reads_past);
        // In a transaction, etcd treats a negative revision as compacted.
        let revision = if mix.reads_past && self.seldom() { self.revision + 1 } else { range.revision.max(0) };
        RangeRequest { revision, ..range }
    }

    fn put_in_txn(&mut self, mix: Mix) -> PutRequest {
        // Before 3.6, etcd reports a failing put even if a read before it fails too.
        if mix.reads_past && self.etcd_minor < 6 {
            return PutRequest { lease: 0, ..self.put(false) };
        }
        let put = self.put(!mix.deletes);
        // If both the key and the lease are missing, etcd before 3.7 reports the key instead of the lease.
        if put.ignore_value && self.etcd_minor < 7 { PutRequest { lease: 0, ..put } } else { put }
    }

    fn txn_of(&mut self, depth: u32, mix: Mix) -> TxnRequest {
        let compare = (0..self.random.random_range(0..3)).map(|_| self.compare()).collect();
        let [success, failure] = [(); 2].map(|()| {
            (0..self.random.random_range(0..4))
                .map(|_| {
                    let request = match self.random.random_range(0..10) {
                        0..3 => Request::RequestRange(self.range_in_txn(mix)),
                        3..6 => Request::RequestPut(self.put_in_txn(mix)),
                        6..8 if depth > 0 => Request::RequestTxn(self.txn_of(depth - 1, mix)),
                        _ if mix.deletes => Request::RequestDeleteRange(self.delete()),
                        _ => Request::RequestPut(self.put_in_txn(mix)),
                    };
                    RequestOp { request: Some(request) }
                })
                .collect()
        });
        TxnRequest { compare, success, failure }
    }

    fn compare(&mut self) -> Compare {
        let number = match self.random.random_range(0..3) {
            0 => 0,
            1 => self.random.random_range(1..4),
            _ => self.revision - self.random.random_range(0..20),
        };
        let (target, union) = match self.random.random_range(0..6) {
            0 => (0, Some(TargetUnion::Version(number))),
            1 => (1, Some(TargetUnion::CreateRevision(number))),
            2 => (2, Some(TargetUnion::ModRevision(number))),
            3 => (3, Some(TargetUnion::Value(self.one_of(&VALUES)))),
            4 => (4, Some(TargetUnion::Lease(self.lease()))),
            _ => (self.random.random_range(0..3), None),
        };
        Compare {
            result: self.random.random_range(0..4),
            target,
            key: self.key(),
            range_end: self.one_of(&ENDS),
            target_union: union,
        }
    }
}
