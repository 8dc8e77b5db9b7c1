//! Rates the quality of the network link to one voter, based on the pings in both directions. This module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use mokv_proto::internal::{Health, PingResponse, RedisPort, Unacknowledged};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::clocks::Sample;

/// Minimum timeout for a ping, in round trips. It leaves time for a retransmission between distant nodes.
const SILENT_ROUND_TRIPS: u32 = 10;

/// Each ping can raise the estimated round-trip time by at most an eighth. A faster ping lowers the estimate
/// immediately.
const ROUND_TRIP_RISE: u32 = 8;

/// Length of the moving average that measures how often pings are late. The unit is one ping timeout.
const MEMORY: f64 = 25.0;

/// Thresholds for the fraction of time during which pings are late. Above the first, a link is doubtful. Above the
/// second, it is poor.
const DOUBTFUL_SHARE: f64 = 0.03;
const POOR_SHARE: f64 = 0.1;

/// Maximum weight of one ping in the moving average of how often pings are late. With this cap, two isolated stalls are
/// not enough to rate a link as `Poor`.
const WEIGHT_MAX: f64 = 0.045;

/// After a network stall, the pings may recover before the other connections to the same voter. This is the maximum
/// extra time allowed for those connections, in ping timeouts. Keepalive closes a connection that stalls for longer.
const RESUME_MAX: u32 = 5;

/// The quality of a link, from best to worst. `Doubtful` is a margin between `Good` and `Poor`, so that small random
/// differences between links do not cause a leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quality {
    /// Pings pass promptly in both directions.
    Good,
    /// Some pings are late.
    Doubtful,
    /// Many pings are late, because packets get lost or one of the nodes keeps stalling.
    Poor,
    /// Pings fail in at least one direction.
    Down,
}

/// The timing of the pings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// Minimum ping timeout. Links with a long round-trip time use a longer timeout.
    pub(super) patience: Duration,
    /// Interval between pings to a voter other than the leader.
    pub(super) interval: Duration,
}

/// What this node knows about another voter and the link to it.
#[derive(Debug, Clone)]
pub struct Link {
    timing: Timing,
    /// When the oldest unanswered ping was sent.
    pub silent_since: Option<Instant>,
    /// When the oldest unanswered large ping was sent. Large pings are sent only on demand.
    pub large_silent_since: Option<Instant>,
    /// Wakes the task that sends large pings.
    pub(super) large_wanted: Arc<Notify>,
    /// Whether the last ping failed with "connection refused", which means that the host is up but the node is not
    /// running.
    pub is_refused: bool,
    /// When the last answer arrived.
    pub answered: Option<Instant>,
    /// The time by which all connections to the voter should have recovered from the last network stall.
    ///
    /// This is later than the recovery of the pings. Another connection may stall for twice as long, because TCP
    /// doubles its timeout after each retransmission.
    pub resumed: Instant,
    /// When the last ping from the voter arrived.
    pub called: Instant,
    round_trip: Option<Duration>,
    late_share: f64,
    /// The voter's latest health report. `None` if it has sent none yet.
    pub health: Option<Health>,
    /// The entries that this node has not acknowledged yet, according to the leader. The `Instant` is when the leader
    /// first reported them.
    pub unacknowledged: Option<(Unacknowledged, Instant)>,
    pub(super) clocks: Option<Sample>,
    /// The voter's Redis port, as reported in its latest ping response.
    pub redis: Option<Arc<RedisPort>>,
}

impl Link {
    /// Returns a link with the given ping timeout that has just been opened, for tests.
    #[doc(hidden)]
    pub fn with_patience(patience: Duration, now: Instant) -> Self {
        Self::new(Timing { patience, interval: patience }, now)
    }

    pub(super) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            timing,
            silent_since: None,
            large_silent_since: None,
            large_wanted: Arc::default(),
            is_refused: false,
            answered: None,
            resumed: now,
            called: now,
            round_trip: None,
            late_share: 0.0,
            health: None,
            unacknowledged: None,
            clocks: None,
            redis: None,
        }
    }

    /// Records a ping response. The delay is measured from `due`, the scheduled send time, so that it includes stalls
    /// on this node.
    pub(super) fn note_answer(&mut self, answer: &PingResponse, due: Instant, sent: Instant, now: Instant) {
        let round_trip = self.round_trip.map_or(now - sent, |known| (now - sent).min(known + known / ROUND_TRIP_RISE));
        let allowed = 2 * round_trip + self.timing.patience * 3 / 8;
        let is_late = now - due > allowed;
        let span = if is_late { now - due } else { self.answered.map_or(Duration::ZERO, |last| now - last) };
        let weight = (span.div_duration_f64(self.timing.patience) / MEMORY).min(WEIGHT_MAX);
        self.late_share += weight * (f64::from(u8::from(is_late)) - self.late_share);
        let stall = now - self.silent_since.unwrap_or(sent).min(due);
        if stall > allowed {
            self.resumed = self.resumed.max(now + stall.min(RESUME_MAX * self.timing.patience));
        }
        // Keep the estimate at 1 ms or more. It grows only by a fraction of itself, so it could never rise from zero.
        self.round_trip = Some(round_trip.max(Duration::from_millis(1)));
        (self.silent_since, self.is_refused, self.answered, self.health) = (None, false, Some(now), answer.health);
        self.clocks = answer.clocks.map(|clocks| Sample { clocks, sent, received: now });
        self.redis = answer.redis.clone().map(Arc::new);
        self.unacknowledged = match (self.unacknowledged, answer.unacknowledged) {
            (Some((before, since)), Some(told)) if before.after == told.after => Some((told, since)),
            (_, told) => told.map(|told| (told, now)),
        };
    }

    /// Records a ping from the voter. Returns `true` if the voter had stopped sending pings before this one.
    pub(super) fn note_call(&mut self, health: Health, now: Instant) -> bool {
        let was_silent = !self.is_calling(now);
        (self.called, self.health) = (now, Some(health));
        was_silent
    }

    /// Returns the estimated round-trip time, or zero before the first answer.
    pub fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// Returns the ping timeout for this link.
    pub fn patience(&self) -> Duration {
        self.timing.patience.max(SILENT_ROUND_TRIPS * self.round_trip())
    }

    /// Returns whether the voter has left a ping unanswered for too long.
    pub fn is_silent(&self, now: Instant) -> bool {
        self.silent_since.is_some_and(|since| now - since >= self.patience())
    }

    fn is_calling(&self, now: Instant) -> bool {
        now - self.called < self.timing.interval + self.patience()
    }

    /// Returns the quality of the link, judged by the pings in both directions.
    pub fn quality(&self, now: Instant) -> Quality {
        match self.late_share {
            _ if self.is_silent(now) || !self.is_calling(now) => Quality::Down,
            share if share > POOR_SHARE => Quality::Poor,
            share if share > DOUBTFUL_SHARE => Quality::Doubtful,
            _ => Quality::Good,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing { patience: Duration::from_millis(400), interval: Duration::from_millis(300) };

    /// Answers pings after the given times in milliseconds, and returns the link and the time of the last answer.
    fn pinged(times: impl IntoIterator<Item = u64>) -> (Link, Instant) {
        let mut now = Instant::now();
        let mut link = Link::new(TIMING, now);
        for time in times {
            let sent = now + TIMING.interval;
            now = sent + Duration::from_millis(time);
            link.note_answer(&PingResponse::default(), sent, sent, now);
            link.note_call(Health::default(), now);
        }
        (link, now)
    }

    #[test]
    fn only_repeated_delays_make_a_link_poor() {
        let quality = |pattern: &[u64], count| {
            let (link, now) = pinged(pattern.iter().copied().cycle().take(count));
            link.quality(now)
        };
        assert_eq!(quality(&[1, 1, 201], 3), Quality::Good, "one retransmission");
        assert_eq!(quality(&[1, 1, 60_000], 6), Quality::Doubtful, "two long stalls");
        assert_eq!(quality(&[1, 1, 201], 60), Quality::Poor);
        assert_eq!(quality(&[150, 160, 350], 60), Quality::Good, "a long link");
    }

    #[test]
    fn a_long_link_gets_more_patience_but_one_stall_does_not() {
        assert_eq!(pinged([150; 3]).0.patience(), Duration::from_millis(1500));
        assert_eq!(pinged([1, 1, 900]).0.patience(), TIMING.patience);
    }

    #[test]
    fn after_a_stall_the_other_connections_get_as_long_again() {
        let time_to_resume = |stall| {
            let (link, now) = pinged([1, 1, stall]);
            (link.resumed - now).as_millis()
        };
        assert_eq!([1, 900, 60_000].map(time_to_resume), [0, 900, 2000]);
    }

    #[test]
    fn a_link_is_down_if_the_voter_has_stopped_sending_pings() {
        let (mut link, now) = pinged([1; 5]);
        assert_eq!(link.quality(now + TIMING.interval), Quality::Good);
        assert_eq!(link.quality(now + TIMING.interval + TIMING.patience), Quality::Down);
        assert!(link.note_call(Health::default(), now + TIMING.interval + TIMING.patience));
    }
}
