//! Background task that expires keys and leases while this node is the leader.
//!
//! The task only proposes commands. The state machine selects the expired keys using the timestamp in the log entry, so
//! keys never expire early and are deleted at the same revision on every node. Expired leases are selected by the
//! leader's [`lessor`](crate::leases::lessor).
//!
//! A leader change loses the time elapsed since the last log entry. To limit this loss, the leader writes an entry at
//! least once per `TICK` while any relative TTL or lease exists.

use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::units::millis;
use mokv_store::access::Principal;
use mokv_store::command::{self, Command, Op};
use mokv_store::features::REAL_TIME_TTLS;
use mokv_store::{Deadline, Now, Progress, named_keys};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Node;
use crate::forward::ForwardFailure;
use crate::leases::cluster_clock::Phase;
use crate::leases::lessor::{Due, PendingRevocation};

/// Minimum interval between expiry checks. Without this limit, a check would run after every applied entry, thousands
/// of times per second under load.
const LOOK_PAUSE: Duration = Duration::from_millis(5);

/// Interval at which an idle leader writes the cluster time to the log.
const TICK: Duration = Duration::from_secs(1);

/// Maximum interval between expiry checks while any key has an absolute deadline. A longer sleep could miss a jump of
/// the wall clocks.
const CLOCKS_CHECK: Duration = Duration::from_millis(500);

/// Delay before retrying a rejected proposal.
const REFUSED_PAUSE: Duration = Duration::from_millis(200);

/// Maximum number of leases revoked by one command. Leases with many keys are revoked in smaller batches, because the
/// command deletes all their keys at once.
const LEASES_TOGETHER_MAX: usize = 1000;

/// Counts the keys that expire while this node is the leader.
#[derive(Debug, Default)]
pub struct Expired {
    /// The store's count at the last update.
    seen: u64,
    as_leader: u64,
}

impl Node {
    /// Returns the number of keys deleted by TTL or lease expiry while this node was the leader.
    pub fn expired_keys(&self) -> u64 {
        let mut expired = self.inner.expired.locked();
        let before = std::mem::replace(&mut expired.seen, self.store().expired_keys());
        expired.as_leader += if self.raft().is_leader() { expired.seen - before } else { 0 };
        expired.as_leader
    }

    /// Rejects commands on keys with an absolute deadline until this leader knows the voters' wall clocks. A new leader
    /// learns the clocks from its first pings.
    pub(crate) fn check_knows_time(&self, command: &Command) -> Result<(), ForwardFailure> {
        if !self.store().has_absolute_deadlines() || self.majority_time().is_some() {
            return Ok(());
        }
        let keys = match &command.op {
            Some(Op::ExpireKeys(expire)) => expire.keys.clone(),
            op => op.as_ref().map(named_keys).unwrap_or_default(),
        };
        let mut deadlines = keys.iter().filter_map(|key| self.store().get(key).record?.deadline);
        match deadlines.any(|deadline| matches!(deadline, Deadline::Absolute(_))) {
            true => Err(ForwardFailure::NotLeader),
            false => Ok(()),
        }
    }
}

/// Spawns the task that expires keys and leases.
pub fn start(node: &Node) {
    let expiry = Expiry { node: node.clone(), progress: node.store().progress() };
    let tasks = node.tasks().for_consensus();
    tasks.spawn(super::catch_up::run(node.clone()));
    tasks.spawn(expiry.run());
    tasks.spawn(watch_for_stalls(node.clone()));
}

/// Extends all leases while full disks prevent log entries from being committed. Clients cannot renew their leases
/// then, so every lease would otherwise expire as soon as space is freed.
async fn watch_for_stalls(node: Node) {
    let mut verdicts = node.health().verdicts();
    while verdicts.wait_for(|now| now.shortage.of_disk).await.is_ok() {
        if node.log().last().map(|last| last.index) > node.store().stats().applied.map(|applied| applied.index) {
            node.lessor().note_stall();
        }
        sleep(REFUSED_PAUSE).await;
    }
}

struct Expiry {
    node: Node,
    progress: watch::Receiver<Progress>,
}

impl Expiry {
    async fn run(mut self) {
        let mut leadership = self.node.raft().leadership();
        loop {
            self.progress.borrow_and_update();
            leadership.borrow_and_update();
            let clock = self.node.cluster_clock();
            let is_stopped = clock.phase() == Phase::Stopped;
            clock.note_applied();
            // Update the count of expired keys often, so that it stays accurate around a leader change. An update
            // credits this node with all keys expired since the last update, provided that it leads at that moment.
            self.node.expired_keys();
            let next = match self.node.lessor().due(LEASES_TOGETHER_MAX) {
                Some(due) => self.expire_in_term(due).await,
                None => None,
            };
            let until_next = async {
                match next {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() { return },
                changed = self.progress.changed() => if changed.is_err() { return },
                () = clock.reach(Phase::Running), if is_stopped => {}
                () = until_next => {}
            }
            sleep(LOOK_PAUSE).await;
        }
    }

    /// Runs [`Expiry::expire`], but stops waiting if this node loses leadership. A deposed leader may not learn the
    /// outcome of its proposals for a long time.
    async fn expire_in_term(&self, due: Due) -> Option<Instant> {
        let term = due.now.term;
        tokio::select! {
            biased;
            next = self.expire(due) => next,
            () = self.node.raft().until_deposed(term) => None,
        }
    }

    /// Proposes the removal of expired keys and leases. Returns the time of the next check, or `None` if there is
    /// nothing left to expire.
    async fn expire(&self, due: Due) -> Option<Instant> {
        let unix_ms = self.node.majority_time().map_or(0, millis);
        let now = Now { cluster_time: due.now.cluster_time, unix_ms };
        let [relative, absolute] = self.node.store().next_deadlines();
        let has_lives = due.next.is_some() || relative.is_some();
        let tick = has_lives.then(|| Deadline::from(self.node.store().cluster_time() + TICK));
        // Propose `expire_keys` on every tick, even if no key has expired, to record the current time in the log.
        let reasons = [relative, absolute, tick.filter(|_| !mutant!(TimeUntold))];
        // After an upgrade, record the Unix time at once, so that a stop within the next tick counts too.
        let store = self.node.store();
        let lacks_time = store.feature_level() >= REAL_TIME_TTLS && store.logged_time().unix_ms == 0 && unix_ms > 0;
        let keys =
            (lacks_time && relative.is_some()) || reasons.iter().flatten().any(|deadline| deadline.has_passed(now));
        if due.doomed.is_none() && !keys {
            let next = [relative, absolute, tick, due.next.map(Deadline::from)];
            let wait = next.iter().flatten().map(|deadline| deadline.remaining(now)).min()?;
            return Some(Instant::now() + if absolute.is_some() { wait.min(CLOCKS_CHECK) } else { wait });
        }
        let keys = async { if keys { self.propose(command::expire_keys()).await } else { Proposed::Applied } };
        let (keys, leases) = futures_util::join!(keys, self.revoke(due.doomed));
        let is_refused = [keys, leases].contains(&Proposed::Refused);
        Some(Instant::now() + if is_refused { REFUSED_PAUSE } else { Duration::ZERO })
    }

    async fn revoke(&self, doomed: Option<PendingRevocation>) -> Proposed {
        let Some(doomed) = doomed else { return Proposed::Applied };
        let proposed = self.propose(command::expire_leases(doomed.term, doomed.lease_ids.clone())).await;
        match proposed {
            Proposed::Refused => self.node.lessor().spare(&doomed),
            Proposed::Applied | Proposed::Unknown => self.node.lessor().settle(&doomed),
        }
        proposed
    }

    async fn propose(&self, command: Command) -> Proposed {
        match self.node.write_as_leader(&Principal::Node, &command).await {
            Ok(_) => Proposed::Applied,
            Err(ForwardFailure::Unknown(_)) => Proposed::Unknown,
            Err(ForwardFailure::NotLeader | ForwardFailure::Refused(_)) => Proposed::Refused,
        }
    }
}

/// Outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proposed {
    Applied,
    /// The outcome is unknown, and the proposal may still be applied.
    Unknown,
    /// The proposal was rejected and had no effect.
    Refused,
}
