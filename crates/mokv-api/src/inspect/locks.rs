//! Lists locks and elections with their holders and waiters.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use mokv_base::types::units::millis;
use mokv_node::Gate;
use mokv_proto::inspect::{ListLocksResponse, Lock, Place};
use mokv_store::{KeyRange, Lease, Pair};
use tonic::Status;

/// Maximum number of locks in one response.
const LOCKS_MAX: usize = 1000;

/// Maximum number of queue entries returned per lock, including the holder.
const PLACES_MAX: usize = 100;

/// Lock holder names longer than this are truncated in the response.
const HOLDER_BYTES_MAX: usize = 1024;

/// Maximum size of the locks in one response, in bytes.
const BYTES_MAX: usize = 2 << 20;

/// Maximum number of locks for which the remaining lease time is fetched from the leader.
const REMAINING_MAX: usize = 100;

pub(super) async fn locks(gate: &Gate, prefix: &str) -> Result<ListLocksResponse, Status> {
    let Found { locks, more, .. } = places(gate, prefix).await?;
    let mut locks: Vec<Lock> = locks.into_iter().map(|(name, places)| Lock { name, places }).collect();
    let holders = locks.iter_mut().take(REMAINING_MAX).filter_map(|lock| lock.places.first_mut());
    let asked = holders.map(async |holder| {
        // Ignore errors, because the list of locks is still useful without the remaining lease time.
        if let Ok(Some(time)) = gate.lease_time(holder.lease_id).await {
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
async fn places(gate: &Gate, prefix: &str) -> Result<Found, Status> {
    let mut found = Found::default();
    let add = |lease: &Lease, Pair { key, record }| {
        let Ok(key) = str::from_utf8(&key) else { return };
        let Some((name, id)) = key.rsplit_once('/').filter(|(name, _)| name.starts_with(prefix)) else { return };
        if id == lease.id.to_string() || id == format!("{:x}", lease.id) {
            let place = Place {
                key: key.to_owned(),
                holder: Bytes::copy_from_slice(&record.value[..record.value.len().min(HOLDER_BYTES_MAX)]),
                lease_id: lease.id,
                token: record.create_revision,
                ttl_ms: millis(lease.ttl),
                remaining_ms: 0,
            };
            found.add(name, place);
        }
    };
    gate.each_leased_pair(gate.latest().await?, &KeyRange::prefix(prefix.to_owned()), add).await?;
    Ok(found)
}
