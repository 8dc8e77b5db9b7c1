//! Mirrors leases from a source cluster to a target cluster.
//!
//! A copied lease is never revoked, because its holder may have moved to the target and renew it there. When a lease
//! ends at the source, the copy merely stops renewing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use mokv_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_stream::{StreamExt, iter};
use tonic::Request;

use super::ledger::{Copied, Ledger};
use super::remote::{Remote, ask};
use crate::exit::Failure;

/// Interval at which the copied leases are renewed and compared. Must be shorter than the minimum lease TTL.
pub(super) const LEASES_INTERVAL: Duration = Duration::from_millis(500);

/// Precision of the remaining TTL that etcd reports.
const TTL_PRECISION: Duration = Duration::from_secs(1);

/// The leases that have been copied to the target cluster.
///
/// Clients that still use the source renew their leases only there, so a background task renews the copies. The task
/// runs until this value is dropped, even while the source is unreachable.
pub(super) struct Leases {
    from: Remote,
    to: Remote,
    /// Leases that an earlier run has copied. The first comparison takes them over.
    inherited: BTreeSet<i64>,
    /// For each lease, the time before which it cannot expire at the source.
    alive_until: BTreeMap<i64, Instant>,
    /// Leases that a client has revoked at the target. They are not granted again.
    revoked: BTreeSet<i64>,
    renewals: Renewals,
    _keep_alive: JoinSet<()>,
}

/// State shared with the task that renews the leases at the target.
#[derive(Clone, Default)]
struct Renewals(Arc<Mutex<RenewalState>>);

#[derive(Default)]
struct RenewalState {
    /// The time of each lease's last renewal. This is wall-clock time, because it is kept between runs.
    renewed: BTreeMap<i64, SystemTime>,
    /// Leases that the target no longer has, each with the time from its last renewal until it was found missing.
    lost: BTreeMap<i64, Duration>,
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, RenewalState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends one keep-alive for each lease.
    async fn renew_all(&self, to: &mut Remote) -> Result<(), Failure> {
        let began = SystemTime::now();
        let asked: Vec<_> = self.lock().renewed.keys().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
        if asked.is_empty() {
            return Ok(());
        }
        let answers = to.ask(asked, |channel, request| async move {
            let (metadata, extensions, asked) = request.into_parts();
            LeaseClient::new(channel).lease_keep_alive(Request::from_parts(metadata, extensions, iter(asked))).await
        });
        let mut answers = answers.await?;
        while let Some(Ok(answer)) = answers.next().await {
            let mut state = self.lock();
            // Skip a lease that was dropped or granted again while this request was under way.
            let Some(last) = state.renewed.get(&answer.id).copied().filter(|last| *last <= began) else { continue };
            if answer.ttl > 0 {
                state.renewed.insert(answer.id, began);
            } else {
                state.renewed.remove(&answer.id);
                state.lost.insert(answer.id, last.elapsed().unwrap_or_default());
            }
        }
        Ok(())
    }
}

impl Leases {
    pub(super) fn new(from: Remote, to: Remote, ledger: &Ledger) -> Self {
        let (renewals, mut keep_alive) = (Renewals::default(), JoinSet::new());
        let (shared, mut target) = (renewals.clone(), to.clone());
        keep_alive.spawn(async move {
            loop {
                // Ignore errors. If the target is unreachable, the main copy task reports the failure.
                drop(tokio::join!(shared.renew_all(&mut target), sleep(LEASES_INTERVAL)));
            }
        });
        let inherited = ledger.leased().map(|(_, copied)| copied.lease).collect();
        Self {
            from,
            to,
            inherited,
            alive_until: BTreeMap::new(),
            revoked: BTreeSet::new(),
            renewals,
            _keep_alive: keep_alive,
        }
    }

    /// Returns whether the lease `id` has been copied, and still existed at the source at the last comparison.
    pub(super) fn is_copied(&self, id: i64) -> bool {
        let state = self.renewals.lock();
        state.renewed.contains_key(&id) || state.lost.contains_key(&id)
    }

    /// Returns whether a client has revoked the lease `id` at the target.
    pub(super) fn is_revoked(&self, id: i64) -> bool {
        self.revoked.contains(&id)
    }

    /// Copies the lease `id` if necessary. Returns `false` if it has ended at the source or was revoked at the target.
    pub(super) async fn provide(&mut self, id: i64) -> Result<bool, Failure> {
        if self.is_revoked(id) || self.is_copied(id) {
            return Ok(!self.is_revoked(id));
        }
        let Some(ttl) = self.ttl_at_source(id).await? else { return Ok(false) };
        let began = SystemTime::now();
        let granted = self.to.try_ask(LeaseGrantRequest { id, ttl }, |channel, request| async move {
            LeaseClient::new(channel).lease_grant(request).await
        });
        let renewed = match granted.await {
            Ok(_) => began,
            // The last renewal of an existing lease is unknown, so the lease may be about to expire.
            Err(status) if status.message().contains("lease already exists") => SystemTime::UNIX_EPOCH,
            Err(status) => return Err(self.to.failed(&status)),
        };
        self.renewals.lock().renewed.insert(id, renewed);
        Ok(true)
    }

    /// Returns whether the lease `id` may have expired at the source. `false` means that it is alive or was revoked.
    pub(super) async fn may_have_expired(&mut self, id: i64) -> Result<bool, Failure> {
        let is_too_early = self.alive_until.get(&id).is_some_and(|until| Instant::now() < *until);
        Ok(!is_too_early && self.ttl_at_source(id).await?.is_none())
    }

    /// Renews the copied leases now, and records the time in `ledger`.
    pub(super) async fn renew(&mut self, ledger: &mut Ledger) -> Result<(), Failure> {
        self.renewals.renew_all(&mut self.to).await?;
        self.record(ledger)
    }

    fn record(&self, ledger: &mut Ledger) -> Result<(), Failure> {
        let state = self.renewals.lock();
        // Keep the old time while a lease is lost, so that a later run can still tell that the lease may have expired.
        if let Some(oldest) = state.renewed.values().min().filter(|_| state.lost.is_empty()) {
            ledger.set_renewed(*oldest);
        }
        ledger.save()
    }

    /// Compares the leases of both clusters. With `copies_all`, also copies leases that no copied key uses.
    ///
    /// Returns `true` if leases have expired at the target because the copy could not renew them in time. Their keys
    /// must then be copied again.
    pub(super) async fn compare(&mut self, ledger: &mut Ledger, copies_all: bool) -> Result<bool, Failure> {
        let listed = ask!(self.from, LeaseClient.lease_leases(LeaseLeasesRequest {})).await?.leases;
        let (at_source, now): (BTreeSet<i64>, _) = (listed.into_iter().map(|lease| lease.id).collect(), Instant::now());
        self.revoked.retain(|id| at_source.contains(id));
        self.alive_until.retain(|id, until| at_source.contains(id) || now < *until);
        self.renewals.lock().renewed.retain(|id, _| at_source.contains(id));
        if !self.inherited.is_empty() {
            let inherited = &std::mem::take(&mut self.inherited) & &at_source;
            self.renewals.lock().renewed.extend(inherited.into_iter().map(|id| (id, ledger.renewed())));
            self.renewals.renew_all(&mut self.to).await?;
        }
        let has_expired = self.handle_lost(ledger).await?;
        for id in at_source {
            let is_due = self.alive_until.get(&id).is_some_and(|until| *until < now + TTL_PRECISION);
            if (copies_all || self.is_copied(id))
                && self.provide(id).await?
                && (is_due || !self.alive_until.contains_key(&id))
            {
                self.ttl_at_source(id).await?;
            }
        }
        self.record(ledger)?;
        Ok(has_expired)
    }

    /// Updates `ledger` for the leases that the target no longer has. Returns whether any of them may have expired.
    async fn handle_lost(&mut self, ledger: &mut Ledger) -> Result<bool, Failure> {
        let (lost, mut expired) = (self.renewals.lock().lost.clone(), BTreeSet::new());
        if lost.is_empty() {
            return Ok(false);
        }
        for (id, unrenewed) in &lost {
            // A lease that vanishes within its TTL cannot have expired.
            match self.ttl_at_source(*id).await? {
                Some(ttl) if *unrenewed < Duration::from_secs(ttl.cast_unsigned()) => self.revoked.insert(*id),
                Some(_) => expired.insert(*id),
                None => false,
            };
        }
        let affected =
            ledger.leased().filter(|(_, copied)| self.is_revoked(copied.lease) || expired.contains(&copied.lease));
        for (key, copied) in affected.map(|(key, copied)| (key.to_vec(), copied)).collect::<Vec<_>>() {
            // A key of a revoked lease stays in the ledger, so that it counts as deleted by a client.
            ledger.set(&key, self.is_revoked(copied.lease).then_some(Copied { lease: 0, ..copied }));
        }
        self.renewals.lock().lost.retain(|id, _| !lost.contains_key(id));
        Ok(!expired.is_empty())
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
