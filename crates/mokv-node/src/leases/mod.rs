//! Leases and key expiry.
//!
//! - [`cluster_clock`] provides the time by which keys and leases expire.
//! - `catch_up` starts that clock, and first lets it catch up after a full stop or a restore.
//! - `leader_time` lets every node estimate that time, and the time of day.
//! - [`lessor`] tracks lease deadlines on the leader.
//! - [`expiry`] removes expired keys and leases.
//! - `pace` lets renewals share a log entry.

mod catch_up;
pub mod cluster_clock;
pub mod expiry;
pub mod leader_time;
pub mod lessor;
pub mod pace;

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::{KeepAlive, LeaseState, LeaseTime as AskLeaseTime};
use mokv_store::access::Principal;
use mokv_store::command::{self, Group, OutcomeResult};
use tokio::time::Instant;

use self::lessor::LeaseTime;
use crate::Node;
use crate::forward::ForwardFailure;

impl Node {
    /// Renews a lease and returns its TTL, or `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. The lease may have been renewed even if an error is returned.
    pub async fn keep_alive(
        &self,
        principal: &Principal,
        lease_id: u64,
        deadline: Instant,
    ) -> Result<Option<Duration>, RequestError> {
        let lease = self.ask_for_lease(principal, Call::KeepAlive(KeepAlive { lease_id }), deadline).await?;
        Ok(lease.map(|lease| lease.ttl))
    }

    /// Implements [`Node::keep_alive`] on the leader.
    pub(crate) async fn keep_alive_as_leader(&self, lease_id: u64) -> Result<Option<LeaseTime>, ForwardFailure> {
        self.check_serves().map_err(ForwardFailure::Refused)?;
        let (store, lessor) = (self.store(), self.lessor());
        let is_logged = !mutant!(RenewalInMemory);
        let kept = loop {
            if is_logged {
                match self.log_renewal(lease_id).await {
                    Err(ForwardFailure::Refused(RequestError::DiskFull)) => {
                        self.allow_renewals_in_memory(lease_id).await?
                    }
                    kept => break kept?,
                }
            }
            let kept = lessor.keep_alive(lease_id).await.map_err(|_| ForwardFailure::NotLeader)?;
            // This renewal exists only in memory, so a leader change would lose it. That is safe if the lease is marked
            // `is_renewed_in_memory`, because a new leader resets the TTL of such leases. Otherwise, retry and write
            // the renewal to the log.
            if !is_logged || store.lease(lease_id).is_none_or(|lease| lease.is_renewed_in_memory) {
                break kept;
            }
        };
        lessor.count_keep_alive();
        Ok(kept)
    }

    /// Allows all leases to be renewed without writing to the log, so that clients don't lose them while disks are
    /// full. Enabling this mode takes one small log entry, which is exempt from the disk space check.
    async fn allow_renewals_in_memory(&self, lease_id: u64) -> Result<(), ForwardFailure> {
        if self.store().lease(lease_id).is_some_and(|lease| !lease.is_renewed_in_memory) {
            self.propose(Group::new([&command::renew_in_memory()])).await?;
        }
        Ok(())
    }

    async fn log_renewal(&self, lease_id: u64) -> Result<Option<LeaseTime>, ForwardFailure> {
        let outcome = self.write_as_leader(&Principal::Node, &command::renew_leases(vec![lease_id])).await.map_err(
            |failure| {
                match failure {
                    // Renewing a lease twice is harmless, so treat an unknown outcome as retryable.
                    ForwardFailure::Unknown(_) => ForwardFailure::NotLeader,
                    failure => failure,
                }
            },
        )?;
        let Some(OutcomeResult::RenewLeases(renewed)) = outcome.result else { return Err(ForwardFailure::NotLeader) };
        let ttl = renewed.ttl_ms.first().copied().filter(|ttl_ms| *ttl_ms > 0).map(Duration::from_millis);
        Ok(ttl.map(|ttl| LeaseTime { ttl, remaining: ttl }))
    }

    /// Returns the TTL and remaining lifetime of a lease, or `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn lease_time(&self, lease_id: u64, deadline: Instant) -> Result<Option<LeaseTime>, RequestError> {
        self.ask_for_lease(&Principal::Plain, Call::LeaseTime(AskLeaseTime { lease_id }), deadline).await
    }

    /// Sends a lease request to the leader, retrying until `deadline`. Lease requests are always safe to retry.
    async fn ask_for_lease(
        &self,
        principal: &Principal,
        call: Call,
        deadline: Instant,
    ) -> Result<Option<LeaseTime>, RequestError> {
        let ask = async || match self.ask_leader(principal, &call, deadline).await? {
            LeaderAnswer::Lease(state) => Ok(lease_from_proto(state)),
            _ => Err(ForwardFailure::NotLeader),
        };
        self.inner.leader.retry(deadline, |waited| RequestError::ReadTimeout { waited }, ask).await
    }
}

pub(crate) fn lease_to_proto(lease: Option<LeaseTime>) -> LeaderAnswer {
    let state = lease.map_or_else(LeaseState::default, |lease| LeaseState {
        remaining_ms: Some(millis(lease.remaining)),
        ttl_ms: millis(lease.ttl),
    });
    LeaderAnswer::Lease(state)
}

fn lease_from_proto(state: LeaseState) -> Option<LeaseTime> {
    let remaining = Duration::from_millis(state.remaining_ms?);
    Some(LeaseTime { ttl: Duration::from_millis(state.ttl_ms), remaining })
}
