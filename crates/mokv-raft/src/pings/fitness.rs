//! Compares the health of the voters, to decide which of them can lead.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::units::micros;
use mokv_proto::internal::{Health, LogId};
use mokv_store::Position;
use tokio::time::Instant;

use super::State;
use super::link::Quality;
use super::slow_network::is_slow;
use crate::types::NodeId;
use crate::{Leader, Raft};

/// A disk counts as much slower than another if its writes take more than this many times as long.
const SLOWER_TIMES: u32 = 4;

/// Returns a node's current disk latency, taking any write in progress into account.
pub fn disk_delay(health: &Health) -> Duration {
    Duration::from_micros(health.disk_delay_us)
}

/// Returns whether the disk latency `delay` is both above `patience` and much higher than `other`.
pub fn is_much_slower(delay: Duration, other: Duration, patience: Duration) -> bool {
    delay >= patience && delay > SLOWER_TIMES * other
}

impl Raft {
    /// Returns the voters whose round-trip time is too long for the heartbeat interval.
    pub fn slow_links(&self) -> Vec<NodeId> {
        let mut links = self.links.all();
        links.retain(|_, link| is_slow(link.round_trip(), self.heartbeat_interval()));
        links.into_keys().collect()
    }

    /// Returns the health report that this node sends to the other voters.
    pub fn health(&self) -> Health {
        let State { served_in_term, is_stopping, .. } = *self.links.lock();
        Health {
            sync_us: micros(self.log.metrics().last_sync(Duration::MAX)),
            disk_delay_us: micros(self.log.writing_for().max(self.log.metrics().last_sync(2 * self.links.patience()))),
            doubtful_links: self.links.count_from(Quality::Doubtful),
            applied: self.applied.borrow().applied.map(|Position { term, index }| LogId { term, index }),
            served_in_term,
            declines_lead: is_stopping || !self.log.has_room(),
            is_barred: self.links.is_barred(self.node_id),
            ..Health::default()
        }
    }

    /// Returns whether `voter` [could lead](Self::could_lead) and was not recently replaced as an unhealthy leader.
    pub fn is_fit_to_lead(&self, voter: NodeId) -> bool {
        let reports_bar = self.links.to(voter).and_then(|link| link.health).is_some_and(|health| health.is_barred);
        let is_barred = reports_bar || (self.links.is_barred(voter) && !mutant!(UnfitLeaderReturns));
        self.could_lead(voter) && !is_barred
    }

    /// Returns whether `voter` is reachable, keeps up with the log, and is about as healthy as this node or healthier.
    /// Only meaningful on the leader.
    pub fn could_lead(&self, voter: NodeId) -> bool {
        let Some(link) = self.links.to(voter) else { return false };
        let own = self.health();
        let is_as_good = |other: Health| {
            let is_slow = is_much_slower(disk_delay(&other), disk_delay(&own), self.links.patience());
            !other.declines_lead && !is_slow && other.doubtful_links <= own.doubtful_links
        };
        link.quality(Instant::now()) < Quality::Down
            && link.large_silent_since.is_none()
            && link.health.is_none_or(is_as_good)
            && self.lag_of(voter).is_some_and(|lag| !lag.is_excessive)
    }

    /// Returns whether this node has a working leader. A follower must be in contact with the leader. The leader must
    /// have heard from a quorum within `limit`.
    pub fn has_working_leader(&self, limit: Duration) -> bool {
        match self.leader() {
            Leader::Unknown => false,
            Leader::ThisNode => self.has_quorum_within(limit),
            Leader::Other(..) => self.contact.is_there(),
        }
    }
}
