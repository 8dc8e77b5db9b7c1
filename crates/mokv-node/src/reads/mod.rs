//! Read barriers, which delay a read until the local state is fresh enough.

pub mod freshness;
pub mod index;
pub(crate) mod lease;
pub mod rounds;
pub(crate) mod sample;

use mokv_base::environment::mutants::mutant;
use mokv_base::environment::traces;
use mokv_base::types::error::RequestError;
use mokv_cluster::feature_level;
use mokv_proto::internal::LogId;
use mokv_store::Position;
use tokio::time::{Instant, timeout_at};

use self::lease::ReadLease;
use crate::forward::{APPLY_MAX, ForwardFailure};
use crate::{Consistency, Freshness, Node};

impl Node {
    /// Waits until [`Node::store`] satisfies `freshness`. Returns the consistency level that was used.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn read_barrier(&self, freshness: Freshness, deadline: Instant) -> Result<Consistency, RequestError> {
        self.check_serves()?;
        // A local read must work without a leader, and its result does not depend on the level.
        if freshness.consistency != Consistency::Local {
            self.level_barrier(deadline).await?;
        }
        self.state_barrier(freshness, deadline).await
    }

    /// Waits until the cluster has the feature level from which this node serves reads and writes.
    pub(crate) async fn level_barrier(&self, deadline: Instant) -> Result<(), RequestError> {
        if self.store().has_base_level() {
            return Ok(());
        }
        // Boxed, to keep the future of every call small.
        Box::pin(async {
            let unavailable = |reason| RequestError::Unavailable { reason };
            let (store, caller) = (self.store(), &self.inner.caller);
            let attempt = async || {
                caller.check_no_older_member().map_err(|reason| ForwardFailure::Refused(unavailable(reason)))?;
                store.has_base_level().then_some(()).ok_or(ForwardFailure::NotLeader)
            };
            // Wait as for a leader, so that a node that has none, or is cut off, fails with the usual errors.
            match self.inner.leader.retry(deadline, |waited| RequestError::NoLeader { waited }, attempt).await {
                Err(RequestError::NoLeader { .. }) if self.raft().leadership().borrow().leader.is_some() => {
                    feature_level::await_base(store, caller, deadline).await.map_err(unavailable)
                }
                waited => waited,
            }
        })
        .await
    }

    /// Like [`Node::read_barrier`], for a client that reads keys. With [`leases_all_reads`], the lease may also serve a
    /// linearizable read.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    ///
    /// [`leases_all_reads`]: crate::NodeOptions::leases_all_reads
    pub async fn key_barrier(&self, mut freshness: Freshness, deadline: Instant) -> Result<Consistency, RequestError> {
        if self.inner.options.leases_all_reads {
            freshness.consistency = freshness.consistency.min(Consistency::Lease);
        }
        self.read_barrier(freshness, deadline).await
    }

    /// Returns whether this node has not joined its cluster yet. Such a node must not serve reads, because its store is
    /// empty.
    pub fn is_outside_cluster(&self) -> bool {
        let has_no_cluster = self.inner.caller.cluster_id.borrow().is_none();
        has_no_cluster || (self.inner.options.etcd.is_some() && !self.inner.raft.has_joined())
    }

    /// Like [`Node::read_barrier`], but also works after the node has stopped serving clients. Used to export the whole
    /// state.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn state_barrier(&self, freshness: Freshness, deadline: Instant) -> Result<Consistency, RequestError> {
        let began = Instant::now();
        let Freshness { consistency, min_revision, max_staleness } = freshness;
        let wanted = match (consistency, max_staleness) {
            (Consistency::Local, _) if self.is_outside_cluster() => Consistency::Linearizable,
            (Consistency::Local, Some(max)) if !self.inner.rounds.is_fresh(max, self.applied()) => {
                Consistency::Linearizable
            }
            (wanted, _) => wanted,
        };
        let lease = self.inner.read_lease.as_ref().filter(|_| wanted == Consistency::Lease);
        let leased = lease.and_then(ReadLease::mark);
        let wanted = if wanted == Consistency::Lease && leased.is_none() { Consistency::Linearizable } else { wanted };
        if wanted != Consistency::Local && !mutant!(ReadWithoutIndex) {
            let fresh = async {
                traces::event("asked for the read index");
                let read_index = match leased {
                    Some(mark) => mark,
                    None => self.read_index(deadline).await?,
                };
                traces::event("got the read index");
                if self.inner.store.progress().borrow().covers(read_index) {
                    return Ok(());
                }
                // Box this rarely needed future, because it would otherwise enlarge every read's future.
                let applied = Box::pin(self.await_applied(read_index, began, deadline)).await;
                debug_assert!(
                    applied.is_err()
                        || self.inner.store.progress().borrow().covers(read_index)
                        || mutant!(ReadBeforeApply),
                    "a read misses no committed entry"
                );
                applied
            };
            tokio::select! {
                biased;
                fresh = fresh => fresh?,
                refused = self.inner.leader.left_behind() => return Err(refused),
                // Fail immediately if this node has left the cluster, because it will never receive the entries that
                // the read needs.
                () = self.membership().left() => {
                    let reason = "the node has left its cluster: try another node";
                    return Err(RequestError::Unavailable { reason: reason.into() });
                }
            }
        }
        if min_revision == 0 || mutant!(MinRevisionIgnored) {
            return Ok(wanted);
        }
        let mut progress = self.inner.store.progress();
        let reached = progress.wait_for(|progress| progress.revision >= min_revision);
        match timeout_at(deadline, reached).await.is_ok_and(|reached| reached.is_ok()) {
            true => Ok(wanted),
            false => Err(RequestError::RevisionNotReached {
                wanted: min_revision,
                reached: self.inner.store.stats().revision,
                waited: began.elapsed(),
            }),
        }
    }

    /// Returns the position of the last applied log entry.
    fn applied(&self) -> Position {
        self.inner.store.stats().applied.unwrap_or(Position { term: 0, index: 0 })
    }

    /// Waits until the store includes everything that is committed up to `entry`.
    async fn await_applied(&self, entry: LogId, began: Instant, deadline: Instant) -> Result<(), RequestError> {
        let mut progress = self.inner.store.progress();
        let applied = progress.wait_for(|progress| mutant!(ReadBeforeApply) || progress.covers(entry));
        tokio::select! {
            biased;
            applied = timeout_at(deadline, applied) => match applied.is_ok_and(|applied| applied.is_ok()) {
                true => Ok(()),
                false => Err(RequestError::ReadTimeout { waited: began.elapsed() }),
            },
            refused = self.inner.leader.until_cut_off() => Err(refused),
            () = self.stays_behind() => {
                let reason = "the node's disk is full, so it is missing recent writes: try another node";
                Err(RequestError::Unavailable { reason: reason.into() })
            }
            () = self.stops_behind() => {
                let reason = "the node is stopping and is missing recent writes: try another node";
                Err(RequestError::Unavailable { reason: reason.into() })
            }
        }
    }

    /// Waits until this node has run out of disk space, plus a short grace period. Reads that still lack log entries
    /// then fail, so that clients can retry on another node.
    async fn stays_behind(&self) {
        let mut log = self.inner.log.status();
        if log.wait_for(|now| !now.has_room).await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(APPLY_MAX).await;
    }

    /// Waits until this node starts shutting down, plus a short grace period. Reads that still lack log entries then
    /// fail. Those entries may never arrive, because a new leader cannot connect to a stopping node.
    async fn stops_behind(&self) {
        self.health().until_stopping().await;
        tokio::time::sleep(APPLY_MAX).await;
    }

    /// Returns a log index that covers every write acknowledged before this call.
    async fn read_index(&self, deadline: Instant) -> Result<LogId, RequestError> {
        let round = async || {
            let round = self.inner.rounds.any().read_index().await;
            // Treat every error as retryable, because a leader that lost its quorum may already have been replaced.
            round.map_err(|_| ForwardFailure::NotLeader)
        };
        self.inner.leader.retry(deadline, |waited| RequestError::ReadTimeout { waited }, round).await
    }
}
