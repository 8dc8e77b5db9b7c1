//! Writes consecutive records of an import as one transaction, which costs a fraction of as many single writes.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use mokv_client::{Client, Error, Set, Txn};

use super::record::Record;
use crate::transfer::exported::Exported;

/// Maximum number of records in a group. The default of `max-txn-ops` allows that many.
const RECORDS_MAX: usize = 128;

/// Maximum size of a group's keys and values in bytes. A larger record is written alone.
const BYTES_MAX: usize = 256 << 10;

/// The records of a group, each with the result of its write.
pub(super) type Written = Vec<(Record, Result<(), Error>)>;

/// Records with different keys.
#[derive(Default)]
pub(super) struct Group {
    records: Vec<Record>,
    bytes: usize,
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn takes(&self, record: &Record) -> bool {
        self.records.len() < RECORDS_MAX && self.bytes + record.bytes() <= BYTES_MAX
    }

    pub(super) fn push(&mut self, record: Record) {
        self.bytes += record.bytes();
        self.records.push(record);
    }

    pub(super) fn last_line(&self) -> Option<u64> {
        self.records.last().map(|record| record.line)
    }

    /// Writes the records. If the cluster rejects the transaction, they are written singly, so that a rejection names its
    /// line and affects no other.
    pub(super) async fn write(self, client: Client) -> Written {
        let sets = || self.records.iter().map(|record| set(&client, &record.pair));
        // A transaction cannot set an absolute end.
        let is_worth_trying = self.records.len() > 1 && self.records.iter().all(|record| record.pair.end.is_none());
        let together = match is_worth_trying {
            true => Some(client.txn(sets().fold(Txn::new(), Txn::then)).await.map(drop)),
            false => None,
        };
        let results = match together {
            Some(
                result @ (Ok(()) | Err(Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Unexpected { .. })),
            ) => {
                vec![result; self.records.len()]
            }
            Some(Err(_)) | None => join_all(sets().map(async |set| set.await.map(drop))).await,
        };
        self.records.into_iter().zip(results).collect()
    }
}

pub(super) fn set(client: &Client, pair: &Exported) -> Set {
    let set = client.set_binary(pair.key.clone(), pair.value.clone());
    match (pair.end, pair.ttl_at(SystemTime::now())) {
        (Some(end), _) => set.expires_at(end),
        // The TTL may have run out while the pair waited for its turn, and a TTL of 0 is invalid.
        (None, Some(ttl)) => set.ttl(ttl.max(Duration::from_millis(1))),
        (None, None) => set,
    }
}
