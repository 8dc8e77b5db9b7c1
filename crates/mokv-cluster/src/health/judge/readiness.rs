//! Decides whether this node is ready for clients.

use mokv_base::environment::mutants::mutant;
use mokv_proto::phrases::DISK_IS_STALLED;
use tokio::time::Instant;

use crate::health::observe::{Observations, Probe};
use crate::health::timing::{DISK_TIMEOUT, QUORUM_TIMEOUT};
use crate::health::verdict::{CutOff, Readiness, Shortage, Staleness};

#[derive(Debug, Default)]
pub(super) struct Serving {
    pub(super) readiness: Readiness,
    pub(super) unready_since: Option<Instant>,
    /// Since when the node has been a member with a leader. Earlier probes do not count.
    pub(super) probe_since: Option<Instant>,
    /// Whether the node is ready, or would be if it were listed.
    serves: bool,
}

impl Serving {
    /// Updates the readiness. Returns whether the node can serve, which is what the leader needs to promote it.
    pub(super) fn judge(
        &mut self,
        seen: &Observations,
        cut_off: Option<&CutOff>,
        shortage: Shortage,
        now: Instant,
    ) -> bool {
        let is_led = check(&seen.not_a_member).and_then(|()| check_leader(seen, cut_off));
        // No node serves before the restore, but the restore may need this one to vote.
        let awaits_only_restore =
            is_led.is_ok() && seen.awaited_restore.is_some() && !seen.lag.is_excessive && stalled_disk(seen).is_none();
        let joined = is_led.and(check(&seen.awaited_restore));
        self.probe_since = self.probe_since.or(Some(now)).filter(|_| joined.is_ok());
        let checked = match joined {
            Err(unready) => Some(Err(unready)),
            // Keep the last readiness until the first probe has ended.
            Ok(()) => seen.probe.filter(|probe| Some(probe.began) >= self.probe_since).map(|probe| {
                self.check_progress(seen, probe, shortage)
                    .and(check(&seen.missing_level))
                    .and(check(&stalled_disk(seen)))
            }),
        };
        if let Some(checked) = checked {
            self.serves = checked.is_ok();
            let unlisted = !seen.is_listed && !shortage.of_disk;
            let listed = check(&unlisted.then(|| "the node has not finished joining its cluster".into()));
            self.readiness = checked.and(listed).err().unwrap_or(Readiness::Ready);
        }
        self.unready_since = self.unready_since.or(Some(now)).filter(|_| self.staleness().is_some());
        self.serves || awaits_only_restore
    }

    /// Returns what the current readiness means for watches, if it lasts.
    pub(super) fn staleness(&self) -> Option<Staleness> {
        match self.readiness {
            Readiness::NoLeader(_) => Some(Staleness::NoLeader),
            Readiness::Behind(_) => Some(Staleness::Behind).filter(|_| !mutant!(StaleWatchStaysOpen)),
            Readiness::NotReady(_) => Some(Staleness::NotReady),
            Readiness::Ready => None,
        }
    }

    /// Checks that the leader has confirmed a read index, and that this node keeps up.
    fn check_progress(&self, seen: &Observations, probe: Probe, shortage: Shortage) -> Result<(), Readiness> {
        let Some(has_caught_up) = probe.has_caught_up else {
            let why = format!("no leader has confirmed its leadership within {QUORUM_TIMEOUT:?}");
            return Err(Readiness::NoLeader(with_disk(seen, why)));
        };
        // If too many voters have full disks to form a quorum, writes are stuck on every node. Stay ready in that case,
        // so that clients can still read.
        let serves_reads = shortage.of_disk && has_caught_up;
        let why = match seen.leadership.is_leader() {
            _ if serves_reads || ((self.serves || has_caught_up) && !seen.lag.is_excessive) => return Ok(()),
            true => "the node leads, but its entries are not being committed and applied",
            false if seen.own.disk_full => "the disk is full, so the node is missing recent writes",
            false => "the node is missing recent writes",
        };
        // Report `Behind` only if this node has not applied all committed entries. That status ends the clients'
        // watches, which is needless while they are up to date.
        let why = with_disk(seen, why.into());
        Err(if seen.misses_commits { Readiness::Behind(why) } else { Readiness::NotReady(why) })
    }
}

fn check(obstacle: &Option<String>) -> Result<(), Readiness> {
    obstacle.clone().map_or(Ok(()), |why| Err(Readiness::NotReady(why)))
}

fn check_leader(seen: &Observations, cut_off: Option<&CutOff>) -> Result<(), Readiness> {
    let why = match cut_off {
        Some(left_out @ CutOff::LeftOut(_)) => return Err(Readiness::Behind(with_disk(seen, left_out.to_string()))),
        Some(isolated @ CutOff::Isolated) => isolated.to_string(),
        None if seen.leadership.leader.is_none() => "no leader is known".into(),
        None if seen.leadership.is_leader() || seen.has_contact => return Ok(()),
        None => {
            "the leader does not contact this node: it is down or cut off, or uses an old address of this node".into()
        }
    };
    Err(Readiness::NoLeader(with_disk(seen, why)))
}

fn stalled_disk(seen: &Observations) -> Option<String> {
    (seen.writing_for > DISK_TIMEOUT)
        .then(|| format!("{DISK_IS_STALLED}: a write has been pending for {} s", seen.writing_for.as_secs()))
}

/// Returns the reason to report for not being ready. A stalled disk takes precedence over `why`, because it is the
/// likely root cause.
fn with_disk(seen: &Observations, why: String) -> String {
    stalled_disk(seen).unwrap_or(why)
}
