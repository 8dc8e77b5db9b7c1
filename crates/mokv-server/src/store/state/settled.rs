//! Summary statistics of the state, updated after each log entry.

use super::starts::MemberStarts;
use crate::store::access::AccessState;
use crate::store::hash::{self, Counters, StateHash};
use crate::store::pairs::Pairs;
use crate::store::sessions::Sessions;
use crate::store::time::cluster_time::ClusterTime;
use crate::store::{Position, Progress};

/// Statistics as of the last fully applied log entry. They do not change until the next entry is fully applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct Settled {
    pub(in crate::store) progress: Progress,
    pub(in crate::store) keys: usize,
    pub(in crate::store) sessions: usize,
    pub(in crate::store) leases: usize,
    pub(in crate::store) purges: u64,
    pub(in crate::store) cluster_time: ClusterTime,
    pub(in crate::store) hash: StateHash,
}

impl Settled {
    pub(in crate::store) fn new(
        applied: Option<Position>,
        pairs: &Pairs,
        sessions: &Sessions,
        starts: &MemberStarts,
        access: &AccessState,
        cluster_time: ClusterTime,
        feature_level: u32,
    ) -> Self {
        let versions = hash::versions(pairs.versions.totals().hash);
        let script_time = hash::script_time(pairs.script_time);
        let parts = [
            pairs.hash(),
            pairs.leases.hash(),
            versions,
            script_time,
            hash::catch_up(pairs.majority_ms, pairs.awaits_bump),
            pairs.timeline.purges.hash,
            sessions.hash(),
            starts.hash(),
            access.hash(),
        ];
        let counters = Counters {
            revision: pairs.revision(),
            next_client_id: sessions.next_client_id(),
            cluster_time,
            next_lease_id: pairs.leases.next_id(),
            feature_level,
            compacted: pairs.compacted(),
        };
        Self {
            progress: Progress { applied, revision: pairs.revision() },
            keys: pairs.len(),
            sessions: sessions.len(),
            leases: pairs.leases.len(),
            purges: pairs.timeline.purges.count,
            cluster_time,
            hash: StateHash::of(parts.into_iter().fold(0, u128::wrapping_add), &counters),
        }
    }
}
