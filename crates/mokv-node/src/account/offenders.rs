//! Remembers which clients made refused or very expensive requests in the last hour.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::types::units::millis;
use mokv_proto::inspect::Offender;
use tokio::time::Instant;

/// Number of entries to keep. When a new one arrives, the one with the fewest requests goes.
const ENTRIES_MAX: usize = 32;

/// An entry is forgotten this long after its last request.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// Maximum length of the description of a request, in characters.
const WHAT_CHARS_MAX: usize = 240;

/// Who made a call, and which.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Culprit {
    /// The user's name, or `None` if the client did not identify itself as a user.
    pub user: Option<Arc<str>>,
    /// The gRPC path of the call.
    pub call: &'static str,
}

/// The refused and very expensive requests of the last hour, grouped by user, IP address and call.
#[derive(Debug, Default)]
pub struct Offenders(Mutex<BTreeMap<(Culprit, Option<IpAddr>), Entry>>);

#[derive(Debug)]
struct Entry {
    count: u64,
    last: Instant,
    address: Option<SocketAddr>,
    what: String,
}

impl Offenders {
    pub(super) fn note(&self, culprit: &Culprit, address: Option<SocketAddr>, what: &str) {
        let (mut entries, now) = (self.0.locked(), Instant::now());
        let key = (culprit.clone(), address.map(|address| address.ip()));
        let count = entries.remove(&key).filter(|entry| now - entry.last < KEPT_FOR).map_or(0, |entry| entry.count) + 1;
        if entries.len() >= ENTRIES_MAX {
            let least = entries.iter().min_by_key(|(_, entry)| (now - entry.last < KEPT_FOR, entry.count, entry.last));
            if let Some(least) = least.map(|(key, _)| key.clone()) {
                entries.remove(&least);
            }
        }
        entries.insert(key, Entry { count, last: now, address, what: what.chars().take(WHAT_CHARS_MAX).collect() });
    }

    /// Returns the entries, those with the most requests first.
    pub fn list(&self) -> Vec<Offender> {
        let entries = self.0.locked();
        let recent = entries.iter().filter(|(_, entry)| entry.last.elapsed() < KEPT_FOR);
        let offenders = recent.map(|((culprit, _), entry)| Offender {
            user: culprit.user.as_deref().unwrap_or_default().to_owned(),
            address: entry.address.map(|address| address.to_string()).unwrap_or_default(),
            call: culprit.call.trim_start_matches('/').to_owned(),
            what: entry.what.clone(),
            count: entry.count,
            last_ms_ago: millis(entry.last.elapsed()),
        });
        let mut offenders: Vec<_> = offenders.collect();
        offenders.sort_by_key(|offender| std::cmp::Reverse(offender.count));
        offenders
    }
}
