//! Turns observations into a verdict. This module does no I/O, and reads no clock.

mod bars;
mod leader;
mod readiness;
mod stalls;
mod successor;
mod suspicion;
#[cfg(test)]
mod tests;

use mokv_base::types::{NodeId, majority};
use mokv_proto::internal;
use tokio::time::Instant;

use self::bars::Bars;
use self::leader::Following;
use self::readiness::Serving;
use self::stalls::Stalls;
use self::successor::Leading;
use super::observe::Observations;
use super::timing::Timing;
use super::verdict::{Shortage, Verdict};

/// What the verdict depends on, apart from the latest observations.
#[derive(Debug)]
pub(super) struct Judge {
    timing: Timing,
    pub(super) bars: Bars,
    following: Following,
    leading: Leading,
    serving: Serving,
    stalls: Stalls,
}

/// A verdict, and what the caller must do to keep it current.
#[derive(Debug)]
pub(super) struct Judgement {
    pub(super) verdict: Verdict,
    /// What this node tells the voters in its pings, apart from what those measure.
    pub(super) report: internal::Health,
    /// The voters whose links must be tested with a large ping.
    pub(super) large_pings: Vec<NodeId>,
    /// When to judge again, unless something changes before.
    pub(super) next: Instant,
}

impl Judge {
    pub(super) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            bars: Bars::default(),
            following: Following::new(timing, now),
            leading: Leading::new(timing),
            serving: Serving::default(),
            stalls: Stalls::new(now),
        }
    }

    pub(super) fn judge(&mut self, seen: &Observations, now: Instant) -> Judgement {
        let of_leader = self.following.judge(seen, &mut self.bars, now);
        let of_self = self.leading.judge(seen, &self.bars, now);
        let shortage = shortage(seen, now);
        let serves = self.serving.judge(seen, of_leader.cut_off.as_ref(), shortage, now);
        self.stalls.judge(seen, now);
        let stale_at = self.serving.unready_since.map(|since| since + self.timing.election_max);
        let (memory_used, memory_quota) = seen.over_quota.unwrap_or_default();
        let report = internal::Health {
            served_in_term: if of_leader.unserved_since.is_none() { seen.leadership.term } else { 0 },
            declines_lead: seen.is_stopping || seen.is_leaving,
            is_barred: self.bars.has(seen.node_id, seen.start, now),
            memory_used,
            memory_quota,
            is_unready: !serves,
            processor_wait: self.stalls.processor_wait().unwrap_or(0),
            ..internal::Health::default()
        };
        let verdict = Verdict {
            readiness: self.serving.readiness.clone(),
            staleness: self.serving.staleness().filter(|_| stale_at <= Some(now)),
            cut_off: of_leader.cut_off,
            unserved_since: of_leader.unserved_since,
            absence: of_leader.absence,
            successors: of_self.successors,
            hand_over: of_self.hand_over,
            shortage,
            is_full: seen.own.disk_full || seen.over_quota.is_some(),
            process_stall: self.stalls.of_process,
            disk_stall: self.stalls.of_disk,
            processor_wait: self.stalls.processor_wait(),
            probe_since: self.serving.probe_since,
        };
        let deadlines = [of_leader.due, stale_at].into_iter().flatten().filter(|due| *due > now);
        let large_pings = of_leader.large_ping.into_iter().chain(of_self.large_pings).collect();
        Judgement { verdict, report, large_pings, next: deadlines.fold(now + self.timing.tick, Instant::min) }
    }
}

/// Returns what the leader knows about full disks and reached quotas. A voter that does not answer counts as neither.
fn shortage(seen: &Observations, now: Instant) -> Shortage {
    if !seen.leadership.is_leader() {
        return Shortage::default();
    }
    let reports = || seen.links().filter(|link| !link.is_silent(now)).filter_map(|link| link.health);
    let voters = seen.voters.len() + usize::from(seen.votes);
    let full = reports().chain(seen.votes.then_some(seen.own)).filter(|report| report.disk_full).count();
    let over_quota = reports().find(|report| report.memory_quota > 0);
    Shortage {
        of_disk: voters - full < majority(voters),
        of_memory: over_quota.map(|report| (report.memory_used, report.memory_quota)),
    }
}
