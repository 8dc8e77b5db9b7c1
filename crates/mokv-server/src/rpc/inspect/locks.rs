//! Lists locks and elections with their holders and waiters.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use mokv_proto::inspect::{ListLocksResponse, Lock, Place};
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::Status;

use crate::node::{Freshness, Node};
use crate::rpc::call::status;
use crate::store::KeyRange;
use crate::store::access::{Asker, Needs};
use crate::types::units::millis;

/// Maximum number of locks in one response.
const LOCKS_MAX: usize = 1000;

/// Maximum number of queue entries returned per lock, including the holder.
const PLACES_MAX: usize = 100;

/// Lock holder names longer than this are truncated in the response.
const HOLDER_BYTES_MAX: usize = 1024;

/// Number of leases and keys to scan before yielding to other tasks.
const SCANNED_AT_ONCE: usize = 500;

/// Maximum size of the locks in one response, in bytes.
const BYTES_MAX: usize = 2 << 20;

/// Maximum number of locks for which the remaining lease time is fetched from the leader.
const REMAINING_MAX: usize = 100;

pub(super) async fn locks(
    node: &Node,
    asker: &Asker,
    prefix: &str,
    deadline: Instant,
) -> Result<ListLocksResponse, Status> {
    node.read_barrier(Freshness::LINEARIZABLE, deadline).await.map_err(|error| status::from_error(&error))?;
    let needs = || Needs::read(KeyRange::prefix(prefix.to_owned()));
    node.let_in(asker, needs).map_err(|error| status::from_error(&error))?;
    let Found { locks, more, .. } = places(node, prefix, deadline).await?;
    // Check again, because the permission may have been revoked while the locks were read.
    node.let_in(asker, needs).map_err(|error| status::from_error(&error))?;
    let mut locks: Vec<Lock> = locks.into_iter().map(|(name, places)| Lock { name, places }).collect();
    let holders = locks.iter_mut().take(REMAINING_MAX).filter_map(|lock| lock.places.first_mut());
    let asked = holders.map(async |holder| {
        // Ignore errors, because the list of locks is still useful without the remaining lease time.
        if let Ok(Some(time)) = node.lease_time(holder.lease_id, deadline).await {
            holder.remaining_ms = millis(time.remaining);
        }
    });
    join_all(asked).await;
    Ok(ListLocksResponse { locks, more })
}

/// The first locks by name, as many as fit into a response.
#[derive(Default)]
struct Found {
    /// The first [`PLACES_MAX`] holders and waiters of each lock, in order.
    locks: BTreeMap<String, Vec<Place>>,
    bytes: usize,
    /// Whether later locks were left out.
    more: bool,
}

impl Found {
    fn add(&mut self, name: &str, place: Place) {
        if self.more && self.locks.last_key_value().is_none_or(|(last, _)| name > last.as_str()) {
            return;
        }
        let bytes = |place: &Place| size_of::<Place>() + 2 * place.key.len() + place.holder.len();
        self.bytes += bytes(&place);
        let places = self.locks.entry(name.to_owned()).or_default();
        places.insert(places.partition_point(|earlier| earlier.token < place.token), place);
        self.bytes -= places.drain(PLACES_MAX.min(places.len())..).map(|place| bytes(&place)).sum::<usize>();
        while self.locks.len() > LOCKS_MAX || (self.bytes > BYTES_MAX && self.locks.len() > 1) {
            self.bytes -= self.locks.pop_last().iter().flat_map(|(_, places)| places).map(bytes).sum::<usize>();
            self.more = true;
        }
    }
}

/// Finds the clients that hold or wait for each lock.
///
/// Each such client has a key named `<lock>/<lease ID>` that is attached to that lease (see `queue.rs` in
/// `mokv-client`).
async fn places(node: &Node, prefix: &str, deadline: Instant) -> Result<Found, Status> {
    let (store, mut found, mut scanned) = (node.store(), Found::default(), 0);
    for lease in store.leases().into_iter().filter(|lease| lease.keys > 0) {
        let ends = [format!("/{}", lease.id), format!("/{:x}", lease.id)];
        let mut from = Bytes::copy_from_slice(prefix.as_bytes());
        loop {
            let mut keys = store.lease_keys(lease.id, from).unwrap_or_default();
            scanned += keys.len() + 1;
            keys.retain(|key| key.starts_with(prefix.as_bytes()));
            for text in keys.iter().filter_map(|key| std::str::from_utf8(key).ok()) {
                let name = ends.iter().find_map(|end| text.strip_suffix(end)).filter(|name| name.starts_with(prefix));
                let Some((name, record)) = name.and_then(|name| Some((name, store.get(text.as_bytes()).record?)))
                else {
                    continue;
                };
                let place = Place {
                    key: text.to_owned(),
                    holder: Bytes::copy_from_slice(&record.value[..record.value.len().min(HOLDER_BYTES_MAX)]),
                    lease_id: lease.id,
                    token: record.create_revision,
                    ttl_ms: millis(lease.ttl),
                    remaining_ms: 0,
                };
                found.add(name, place);
            }
            if scanned >= SCANNED_AT_ONCE {
                scanned = 0;
                yield_now().await;
                if Instant::now() >= deadline {
                    return Err(status::deadline_exceeded());
                }
            }
            let Some(last) = keys.last() else { break };
            from = [&last[..], &[0]].concat().into();
        }
    }
    Ok(found)
}
