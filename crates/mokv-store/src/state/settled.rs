//! Summary statistics of the state, updated after each log entry.

use super::starts::MemberStarts;
use crate::access::AccessState;
use crate::hash::{self, Counters, StateHash};
use crate::pairs::Pairs;
use crate::sessions::Sessions;
use crate::time::cluster_time::ClusterTime;
use crate::{Position, Progress};

/// Statistics as of the last fully applied log entry. They do not change until the next entry is fully applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Settled {
    pub(crate) progress: Progress,
    pub(crate) keys: usize,
    pub(crate) sessions: usize,
    pub(crate) leases: usize,
    pub(crate) purges: u64,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) hash: StateHash,
}

impl Settled {
    pub(crate) fn new(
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
