//! Mirrors leases from a source cluster to a target cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use mokv_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::{StreamExt, iter};
use tonic::Request;

use super::remote::{Remote, ask};
use crate::exit::Failure;

/// Interval between keep-alives for copied leases. Must be shorter than the minimum lease TTL.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// The leases that have been copied to the target cluster.
///
/// Clients renew their leases only on the source, so a background task renews the copies. The task runs until this
/// value is dropped, even while the source is unreachable.
pub(super) struct Leases {
    copied: Copied,
    _keep_alive: JoinSet<()>,
}

#[derive(Clone, Default)]
struct Copied(Arc<Mutex<BTreeSet<i64>>>);

impl Copied {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Leases {
    pub(super) fn new(to: &Remote) -> Self {
        let copied = Copied::default();
        let mut keep_alive = JoinSet::new();
        keep_alive.spawn(keep_all_alive(to.clone(), copied.clone()));
        Self { copied, _keep_alive: keep_alive }
    }

    /// Returns the lease ID to attach to a key that is copied to the target cluster.
    ///
    /// Returns 0 (no lease) if the lease has already ended on the source. This is safe because the source deletes the
    /// lease's keys, and those deletions are mirrored too.
    pub(super) fn at_target(&self, lease: i64) -> i64 {
        if self.copied.lock().contains(&lease) { lease } else { 0 }
    }

    /// Syncs leases to the target cluster: grants new leases, and revokes leases that no longer exist on the source.
    pub(super) async fn compare(&mut self, from: &mut Remote, to: &mut Remote) -> Result<(), Failure> {
        let there = all(from).await?;
        let here = self.copied.lock().clone();
        for id in there.difference(&here).copied() {
            let asked = LeaseTimeToLiveRequest { id, keys: false };
            let ttl = ask!(from, LeaseClient.lease_time_to_live(asked)).await?.granted_ttl;
            let granted = to.try_ask(LeaseGrantRequest { id, ttl }, |channel, request| async move {
                LeaseClient::new(channel).lease_grant(request).await
            });
            match granted.await {
                Ok(_) => {}
                Err(status) if status.message().contains("lease already exists") => {}
                Err(status) => return Err(to.failed(&status)),
            }
            self.copied.lock().insert(id);
        }
        for id in here.difference(&there).copied() {
            // Ignore errors, because the lease may have already expired on the target.
            drop(ask!(to, LeaseClient.lease_revoke(LeaseRevokeRequest { id })).await);
            self.copied.lock().remove(&id);
        }
        Ok(())
    }

    /// Re-grants copied leases that have expired on the target cluster. Called when a write fails with "lease not
    /// found".
    pub(super) async fn restore(&mut self, from: &mut Remote, to: &mut Remote) -> Result<(), Failure> {
        let there = all(to).await?;
        self.copied.lock().retain(|id| there.contains(id));
        self.compare(from, to).await
    }
}

async fn all(remote: &mut Remote) -> Result<BTreeSet<i64>, Failure> {
    let leases = ask!(remote, LeaseClient.lease_leases(LeaseLeasesRequest {})).await?.leases;
    Ok(leases.into_iter().map(|lease| lease.id).collect())
}

async fn keep_all_alive(mut to: Remote, copied: Copied) {
    let mut ticks = interval(KEEP_ALIVE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let asked: Vec<_> = copied.lock().iter().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
        if asked.is_empty() {
            continue;
        }
        let answers = to.ask(asked, |channel, request| async move {
            let (metadata, extensions, asked) = request.into_parts();
            LeaseClient::new(channel).lease_keep_alive(Request::from_parts(metadata, extensions, iter(asked))).await
        });
        // Ignore keep-alive errors. If the target is unreachable, the main copy task reports the failure.
        if let Ok(mut answers) = answers.await {
            while let Some(Ok(_)) = answers.next().await {}
        }
    }
}
