//! Decides when a follower should suspect that its leader has failed.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use tokio::time::Instant;

use crate::health::timing::PENALTY;

/// A follower's reason for wanting another leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Complaint {
    /// The leader is paused, gone or cut off, or does not accept this node's connections.
    Silent,
    /// The leader answers pings, but its heartbeats do not reach this node.
    HeartbeatsMissing,
    /// Small pings come back, but large ones do not.
    LargePacketsLost,
}

impl Complaint {
    /// Describes what `follower` has observed of `leader`.
    pub(super) fn describe(self, leader: &str, follower: &str) -> String {
        match self {
            Self::Silent => format!("the leader {leader} did not answer {follower}"),
            Self::HeartbeatsMissing => {
                format!("the leader {leader} answered {follower}, but its heartbeats did not arrive")
            }
            Self::LargePacketsLost => {
                format!("small messages passed between the leader {leader} and {follower}, but large ones did not")
            }
        }
    }
}

/// The state of a follower's link to its leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Signs {
    /// Timeout for the leader's answers on this link.
    pub(super) patience: Duration,
    /// Whether at least half of this node's links to other voters are poor. A new leader would then not help.
    pub(super) is_network_poor: bool,
    /// When the oldest unanswered ping was sent.
    pub(super) silent_since: Option<Instant>,
    /// When the oldest unanswered large ping was sent.
    pub(super) large_silent_since: Option<Instant>,
    /// When the leader last answered a ping.
    pub(super) answered: Option<Instant>,
    /// When all connections to the leader should have recovered from the last network stall. Until then, only
    /// unanswered pings count as a sign that the leader has failed.
    pub(super) resumed: Instant,
    /// When the next heartbeat was due.
    pub(super) heartbeat_due: Instant,
}

/// Tracks the timeouts after which a follower suspects that its leader has failed. Delays caused by the follower itself
/// do not count. A false alarm lengthens the timeouts.
#[derive(Debug)]
pub(super) struct Suspicion {
    /// Upper limit for the failure detection timeout. openraft starts an election after about the same time.
    patience_max: Duration,
    /// When all timeouts were last restarted. They restart when the leader changes, this process stalls, or this node
    /// cannot reach a majority.
    attentive_since: Instant,
    /// When this node's disk was last slow or full. The timeout for heartbeats restarts at this time.
    receptive_since: Instant,
    /// Factor by which false alarms have lengthened the timeout, and the time of the last false alarm.
    raised: Option<(u32, Instant)>,
}

impl Suspicion {
    pub(super) fn new(patience_max: Duration, now: Instant) -> Self {
        Self { patience_max, attentive_since: now, receptive_since: now, raised: None }
    }

    /// Restarts all timeouts at `now`. Call this after a delay that the leader did not cause.
    pub(super) fn start_over(&mut self, now: Instant) {
        self.attentive_since = now;
    }

    /// Records that this node's disk is slow or full, which holds up the leader's heartbeats.
    pub(super) fn note_own_disk(&mut self, now: Instant) {
        self.receptive_since = now;
    }

    /// Doubles the timeout for a while. Call this when a suspected leader turns out to be working.
    pub(super) fn note_false_alarm(&mut self, now: Instant) {
        self.raised = Some((self.factor(now).saturating_mul(2), now));
    }

    fn factor(&self, now: Instant) -> u32 {
        self.raised.filter(|(_, at)| now - *at < PENALTY).map_or(1, |(factor, _)| factor)
    }

    /// Returns the earliest time at which this node will suspect the leader if nothing more arrives, and the reason.
    pub(super) fn first_due(&self, signs: &Signs, now: Instant) -> Option<(Instant, Complaint)> {
        let factor = if signs.is_network_poor { u32::MAX } else { self.factor(now) };
        let patience = signs.patience.saturating_mul(factor).min(self.patience_max);
        let resumed = signs.resumed.max(self.attentive_since);
        let receptive_since = self.receptive_since.max(resumed);
        let no_answer = signs.silent_since.filter(|_| !mutant!(UnansweredPingIgnored));
        let no_answer = no_answer.map(|since| (since.max(self.attentive_since) + patience, Complaint::Silent));
        let no_heartbeat = Some((signs.heartbeat_due.max(receptive_since) + patience, Complaint::HeartbeatsMissing));
        let no_large = signs.large_silent_since.filter(|_| !mutant!(LargePacketsIgnored));
        let no_large = no_large.map(|since| (since.max(resumed) + patience, Complaint::LargePacketsLost));
        let no_heartbeat = no_heartbeat.filter(|_| !mutant!(MissingHeartbeatIgnored));
        // These two timeouts count only if the leader has answered a ping since they expired. A frozen leader would
        // trigger them too, but should be reported as `Silent`.
        let while_answering =
            [no_heartbeat, no_large].map(|complaint| complaint.filter(|(due, _)| signs.answered >= Some(*due)));
        // If several complaints are overdue, return the first in the order of `Complaint`.
        while_answering.into_iter().chain([no_answer]).flatten().map(|(due, why)| (due.max(now), why)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_millis(400);

    /// Returns a follower whose leader has just fallen silent.
    fn silent(start: Instant) -> (Suspicion, Signs) {
        let heartbeat_due = start + Duration::from_secs(3600);
        let signs = Signs {
            patience: PATIENCE,
            is_network_poor: false,
            silent_since: Some(start),
            large_silent_since: None,
            answered: None,
            resumed: start,
            heartbeat_due,
        };
        (Suspicion::new(Duration::from_millis(1800), start), signs)
    }

    #[test]
    fn false_alarms_double_the_patience_for_a_while() {
        let start = Instant::now();
        let (mut suspicion, signs) = silent(start);
        for millis in [400, 800, 1600, 1800] {
            assert_eq!(
                suspicion.first_due(&signs, start),
                Some((start + Duration::from_millis(millis), Complaint::Silent))
            );
            suspicion.note_false_alarm(start);
        }
        let calm = start + PENALTY;
        suspicion.start_over(calm);
        assert_eq!(suspicion.first_due(&signs, calm), Some((calm + PATIENCE, Complaint::Silent)));
    }

    #[test]
    fn a_stall_of_the_whole_link_is_not_blamed_on_large_packets() {
        let start = Instant::now();
        let (suspicion, signs) = silent(start);
        let now = start + 3 * PATIENCE;
        let signs = Signs { silent_since: None, large_silent_since: Some(start), answered: Some(now), ..signs };
        assert_eq!(suspicion.first_due(&signs, now), Some((now, Complaint::LargePacketsLost)));
        assert_eq!(suspicion.first_due(&Signs { resumed: now, ..signs }, now), None);
    }

    #[test]
    fn heartbeats_get_time_for_the_own_disk() {
        let start = Instant::now();
        let (mut suspicion, signs) = silent(start);
        let later = start + 5 * PATIENCE;
        let signs = Signs { silent_since: None, answered: Some(later), heartbeat_due: start, ..signs };
        assert_eq!(suspicion.first_due(&signs, later), Some((later, Complaint::HeartbeatsMissing)));
        suspicion.note_own_disk(later - PATIENCE / 2);
        assert_eq!(suspicion.first_due(&signs, later), None);
    }
}
