//! Lists locks and elections with their holders and waiters.

use std::collections::BTreeMap;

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

/// Number of leases to scan before yielding to other tasks.
const LEASES_AT_ONCE: usize = 100;

/// Maximum number of locks for which the remaining lease time is fetched from the leader.
const REMAINING_MAX: usize = 100;

pub(super) async fn locks(
    node: &Node,
    asker: &Asker,
    prefix: &str,
    deadline: Instant,
) -> Result<ListLocksResponse, Status> {
    node.read_barrier(Freshness::LINEARIZABLE, deadline).await.map_err(|error| status::from_error(&error))?;
    let found = places(node, prefix, deadline).await?;
    let needs = || Needs::read(KeyRange::prefix(prefix.to_owned()));
    node.let_in(asker, needs).map_err(|error| status::from_error(&error))?;
    let more = found.len() > LOCKS_MAX;
    let mut locks: Vec<Lock> = found.into_iter().take(LOCKS_MAX).map(|(name, places)| Lock { name, places }).collect();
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

/// Returns the clients that hold or wait for each lock, keyed by lock name. At most [`PLACES_MAX`] clients are returned
/// per lock.
///
/// Each such client has a key named `<lock>/<lease ID>` that is attached to that lease (see `queue.rs` in
/// `mokv-client`).
async fn places(node: &Node, prefix: &str, deadline: Instant) -> Result<BTreeMap<String, Vec<Place>>, Status> {
    let store = node.store();
    let mut locks = BTreeMap::<String, Vec<Place>>::new();
    for (index, lease) in store.leases().into_iter().enumerate() {
        if index % LEASES_AT_ONCE == 0 {
            yield_now().await;
            if Instant::now() >= deadline {
                return Err(status::deadline_exceeded());
            }
        }
        let ends = [format!("/{}", lease.id), format!("/{:x}", lease.id)];
        for key in store.lease_keys(lease.id).unwrap_or_default() {
            let Ok(text) = std::str::from_utf8(&key) else { continue };
            let Some(name) = ends.iter().find_map(|end| text.strip_suffix(end)) else { continue };
            if !name.starts_with(prefix) {
                continue;
            }
            let Some(record) = store.get(&key).record else { continue };
            locks.entry(name.to_owned()).or_default().push(Place {
                key: text.to_owned(),
                holder: record.value.slice(..record.value.len().min(HOLDER_BYTES_MAX)),
                lease_id: lease.id,
                token: record.create_revision,
                ttl_ms: millis(lease.ttl),
                remaining_ms: 0,
            });
        }
    }
    for places in locks.values_mut() {
        places.sort_unstable_by_key(|place| place.token);
        places.truncate(PLACES_MAX);
    }
    Ok(locks)
}
