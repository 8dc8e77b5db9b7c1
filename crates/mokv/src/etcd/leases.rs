//! Mirrors leases from a source cluster to a target cluster.
//!
//! A copied lease is never revoked, because its holder may have moved to the target and renew it there. When a lease
//! ends at the source, the copy merely stops renewing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use mokv_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_stream::{StreamExt, iter};
use tonic::Request;

use super::ledger::Ledger;
use super::remote::{Remote, ask};
use crate::exit::Failure;

/// Interval between keep-alives for copied leases. Must be shorter than the minimum lease TTL.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// Precision of the remaining TTL that etcd reports.
const TTL_PRECISION: Duration = Duration::from_secs(1);

/// The leases that have been copied to the target cluster.
///
/// Clients that still use the source renew their leases only there, so a background task renews the copies. The task
/// runs until this value is dropped, even while the source is unreachable.
pub(super) struct Leases {
    from: Remote,
    to: Remote,
    /// Leases that this run or an earlier one has granted at the target, and that have not ended at the source.
    known: BTreeSet<i64>,
    /// For each lease, the time before which it cannot expire at the source.
    alive_until: BTreeMap<i64, Instant>,
    /// Leases that a client has revoked at the target. They are not granted again.
    revoked: BTreeSet<i64>,
    renewals: Renewals,
    _keep_alive: JoinSet<()>,
}

/// State shared with the task that renews the leases at the target.
#[derive(Clone)]
struct Renewals(Arc<Mutex<RenewalState>>);

struct RenewalState {
    leases: BTreeSet<i64>,
    /// Start of the last round of keep-alives that the target answered.
    last: Instant,
    /// The longest time without such a round, including the time since an earlier run.
    longest_pause: Duration,
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, RenewalState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Leases {
    pub(super) fn new(from: Remote, to: Remote, ledger: &Ledger) -> Self {
        let state = RenewalState { leases: BTreeSet::new(), last: Instant::now(), longest_pause: ledger.age };
        let renewals = Renewals(Arc::new(Mutex::new(state)));
        let mut keep_alive = JoinSet::new();
        keep_alive.spawn(keep_all_alive(to.clone(), renewals.clone()));
        let known = ledger.leased().map(|(_, lease)| lease).collect();
        Self {
            from,
            to,
            known,
            alive_until: BTreeMap::new(),
            revoked: BTreeSet::new(),
            renewals,
            _keep_alive: keep_alive,
        }
    }

    /// Copies the lease `id` if necessary. Returns `false` if it has ended at the source or was revoked at the target.
    pub(super) async fn provide(&mut self, id: i64) -> Result<bool, Failure> {
        if self.revoked.contains(&id) || self.renewals.lock().leases.contains(&id) {
            return Ok(!self.revoked.contains(&id));
        }
        let Some(ttl) = self.ttl_at_source(id).await? else { return Ok(false) };
        let granted = self.to.try_ask(LeaseGrantRequest { id, ttl }, |channel, request| async move {
            LeaseClient::new(channel).lease_grant(request).await
        });
        match granted.await {
            Err(status) if !status.message().contains("lease already exists") => return Err(self.to.failed(&status)),
            _ => {}
        }
        self.known.insert(id);
        self.renewals.lock().leases.insert(id);
        Ok(true)
    }

    /// Returns whether a client has revoked the lease `id` at the target.
    pub(super) fn is_revoked(&self, id: i64) -> bool {
        self.revoked.contains(&id)
    }

    /// Returns whether the lease `id` may have expired at the source. `false` means that it is alive or was revoked.
    pub(super) async fn may_have_expired(&mut self, id: i64) -> Result<bool, Failure> {
        let is_too_early = self.alive_until.get(&id).is_some_and(|until| Instant::now() < *until);
        Ok(!is_too_early && self.ttl_at_source(id).await?.is_none())
    }

    /// Compares the leases of both clusters. With `copies_all`, also copies leases that no copied key uses.
    ///
    /// Returns the leases that have expired at the target while the copy could not renew them. They have been granted
    /// again, but their keys are missing.
    pub(super) async fn compare(&mut self, copies_all: bool) -> Result<BTreeSet<i64>, Failure> {
        let (at_source, at_target) = (all(&mut self.from).await?, all(&mut self.to).await?);
        let now = Instant::now();
        self.known.retain(|id| at_source.contains(id));
        self.revoked.retain(|id| at_source.contains(id));
        self.alive_until.retain(|id, until| at_source.contains(id) || now < *until);
        let pause = {
            let mut renewals = self.renewals.lock();
            renewals.leases.retain(|id| at_source.contains(id) && at_target.contains(id));
            renewals.longest_pause.max(renewals.last.elapsed())
        };
        let mut expired = BTreeSet::new();
        for id in if copies_all { at_source } else { self.known.clone() } {
            if self.known.contains(&id) && !at_target.contains(&id) && !self.revoked.contains(&id) {
                let Some(ttl) = self.ttl_at_source(id).await? else { continue };
                match pause + TTL_PRECISION >= Duration::from_secs(ttl.cast_unsigned()) {
                    true => expired.insert(id),
                    false => self.revoked.insert(id),
                };
            }
            if self.provide(id).await? && self.alive_until.get(&id).is_none_or(|until| *until < now + TTL_PRECISION) {
                self.ttl_at_source(id).await?;
            }
        }
        Ok(expired)
    }

    /// Returns the TTL in seconds that the lease was granted with, or `None` if the lease has ended.
    async fn ttl_at_source(&mut self, id: i64) -> Result<Option<i64>, Failure> {
        let asked_at = Instant::now();
        let found = ask!(self.from, LeaseClient.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })).await?;
        let Ok(remaining) = u64::try_from(found.ttl) else { return Ok(None) };
        self.alive_until.insert(id, asked_at + Duration::from_secs(remaining).saturating_sub(TTL_PRECISION));
        Ok(Some(found.granted_ttl))
    }
}

async fn all(remote: &mut Remote) -> Result<BTreeSet<i64>, Failure> {
    let leases = ask!(remote, LeaseClient.lease_leases(LeaseLeasesRequest {})).await?.leases;
    Ok(leases.into_iter().map(|lease| lease.id).collect())
}

async fn keep_all_alive(mut to: Remote, renewals: Renewals) {
    let mut ticks = interval(KEEP_ALIVE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let began = Instant::now();
        let asked: Vec<_> = renewals.lock().leases.iter().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
        let mut unanswered = asked.len();
        let answers = to.ask(asked, |channel, request| async move {
            let (metadata, extensions, asked) = request.into_parts();
            LeaseClient::new(channel).lease_keep_alive(Request::from_parts(metadata, extensions, iter(asked))).await
        });
        // Ignore keep-alive errors. If the target is unreachable, the main copy task reports the failure.
        if unanswered > 0
            && let Ok(mut answers) = answers.await
        {
            while let Some(Ok(_)) = answers.next().await {
                unanswered = unanswered.saturating_sub(1);
            }
        }
        if unanswered == 0 {
            let mut renewals = renewals.lock();
            renewals.longest_pause = renewals.longest_pause.max(renewals.last.elapsed());
            renewals.last = began;
        }
    }
}
