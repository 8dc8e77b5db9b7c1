//! Renews the leader's read lease for as long as clients use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::LogId;
use mokv_raft::Raft;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The leader stops renewing its lease after this long without a lease read.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Handle through which reads use the lease.
pub(crate) struct ReadLease {
    raft: Raft,
    demand: Arc<Demand>,
}

#[derive(Default)]
struct Demand {
    /// Whether a lease read has arrived since the last renewal.
    is_used: AtomicBool,
    /// Wakes the renewing task when a read finds no lease.
    missed: Notify,
}

impl ReadLease {
    /// Spawns the task that renews a lease of the given `length`. Returns `None` if the length is zero.
    pub(crate) fn start(tasks: &Tasks, raft: &Raft, length: Duration) -> Option<Self> {
        (!length.is_zero()).then(|| {
            let demand = Arc::<Demand>::default();
            tasks.spawn(renew(raft.clone(), demand.clone(), length));
            Self { raft: raft.clone(), demand }
        })
    }

    /// Returns the log entry that a lease read must wait for, or `None` if this node holds no lease. A leader without a
    /// lease starts acquiring one.
    pub(crate) fn mark(&self) -> Option<LogId> {
        self.demand.is_used.store(true, Ordering::Relaxed);
        let mark = self.raft.term_state().lease_mark();
        if mark.is_none() && self.raft.is_leader() {
            self.demand.missed.notify_one();
        }
        mark
    }
}

async fn renew(raft: Raft, demand: Arc<Demand>, length: Duration) {
    loop {
        demand.missed.notified().await;
        let mut used = Instant::now();
        while raft.is_leader() && used.elapsed() < IDLE_MAX {
            tokio::join!(raft.renew_lease(), sleep(length / 2));
            if demand.is_used.swap(false, Ordering::Relaxed) {
                used = Instant::now();
            }
        }
    }
}
