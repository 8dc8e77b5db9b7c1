//! Estimates what each voter's clocks show now, from the clock readings in the voter's ping responses.
//!
//! An estimate is a reading plus the time that has passed since it was taken. That time is not known exactly, because
//! the voter took the reading somewhere between the sending of the ping and the arrival of the response.

use std::ops::RangeInclusive;
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::majority;
use mokv_base::types::units::micros;
use mokv_proto::internal::{Clocks, LeaderTime};
use tokio::time::Instant;

/// Maximum age of a clock reading. Older readings are ignored.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);

/// The clock readings from a voter's latest ping response.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) clocks: Clocks,
    pub(super) sent: Instant,
    pub(super) received: Instant,
}

impl Sample {
    fn is_recent(&self, now: Instant) -> bool {
        now - self.sent < SAMPLE_AGE_MAX
    }
}

/// Returns the bounds of the latest Unix time that a majority of the voters' wall clocks have reached, or `None` if too
/// few clocks are known. The bounds differ only if some clocks are unknown. `own` is this node's wall-clock time if the
/// node is a voter.
pub(super) fn majority_time(
    own: Option<Duration>,
    samples: impl Iterator<Item = Sample>,
    voters: usize,
    now: Instant,
) -> Option<RangeInclusive<Duration>> {
    let recent = samples.filter(|sample| sample.is_recent(now));
    let others = recent.map(|sample| Duration::from_micros(sample.clocks.wall_us) + (now - sample.received));
    let mut times: Vec<Duration> = others.chain(own).collect();
    times.sort_by(|a, b| b.cmp(a));
    let rank = if mutant!(OneClockDecides) { 0 } else { majority(voters) - 1 };
    let unknown = voters.saturating_sub(times.len());
    Some(*times.get(rank)?..=times[rank.saturating_sub(unknown)])
}

/// Returns an upper bound for the time that the leader uses to expire keys, as of `now`. Returns `None` if no leader
/// has answered a ping recently.
///
/// The bound still holds if the leader has changed since, because the cluster's replicated clock pauses during an
/// election.
pub(super) fn leader_time(samples: impl Iterator<Item = Sample>, now: Instant) -> Option<LeaderTime> {
    let recent = samples.filter(|sample| sample.is_recent(now));
    let of_leaders = recent.filter_map(|sample| Some((sample.clocks.leader?, micros(now - sample.sent))));
    let (time, age_us) = of_leaders.max_by_key(|(time, _)| time.term)?;
    Some(LeaderTime {
        term: time.term,
        log_time_ms: time.log_time_ms + age_us.div_ceil(1000),
        majority_us: time.majority_us + age_us,
    })
}

/// Returns whether any voter has reported that it has seen cluster time run. `fd0b142` shows that only as the leader.
pub(super) fn has_seen_time_run(mut samples: impl Iterator<Item = Sample>) -> bool {
    samples.any(|sample| sample.clocks.has_seen_time_run || sample.clocks.leader.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a sample whose ping took one second, and whose answer arrived `age` before `now`.
    fn sample(wall: Duration, leader: Option<LeaderTime>, age: Duration, now: Instant) -> Sample {
        Sample {
            clocks: Clocks { wall_us: micros(wall), leader, has_seen_time_run: true },
            sent: now - age - SECOND,
            received: now - age,
        }
    }

    #[test]
    fn a_minority_of_wrong_clocks_does_not_advance_the_time() {
        let now = Instant::now() + 60 * SECOND;
        let time = |own: u32, others: &[(u32, u32)], voters| {
            let samples = others.iter().map(|(wall, age)| sample(*wall * SECOND, None, *age * SECOND, now));
            majority_time(Some(own * SECOND), samples, voters, now).map(|time| time.start().as_secs())
        };
        assert_eq!(time(9000, &[(100, 2), (100, 1)], 3), Some(102));
        assert_eq!(time(0, &[(100, 2), (100, 1)], 3), Some(101));
        assert_eq!(time(100, &[(9000, 0), (9000, 0), (100, 0), (100, 0)], 5), Some(100));
        assert_eq!(time(9000, &[(100, 0)], 3), Some(100));
        assert_eq!(time(9000, &[(9000, 30)], 3), None, "an old sample does not count");
        assert_eq!(time(100, &[], 1), Some(100));
    }

    #[test]
    fn a_silent_voter_may_agree_with_the_faster_clock() {
        let now = Instant::now() + 60 * SECOND;
        let bounds = |others: &[u32]| {
            let samples = others.iter().map(|wall| sample(*wall * SECOND, None, Duration::ZERO, now));
            majority_time(Some(100 * SECOND), samples, 3, now)
        };
        assert_eq!(bounds(&[9000]), Some(100 * SECOND..=9000 * SECOND));
        assert_eq!(bounds(&[9000, 9001]), Some(9000 * SECOND..=9000 * SECOND));
    }

    #[test]
    fn the_latest_leader_counts_from_the_sending_of_the_ping() {
        let now = Instant::now() + 60 * SECOND;
        let of_term =
            |term, age| sample(SECOND, Some(LeaderTime { term, log_time_ms: term, majority_us: 7 }), age, now);
        let found = leader_time([of_term(3, SECOND), of_term(2, Duration::ZERO)].into_iter(), now);
        assert_eq!(found, Some(LeaderTime { term: 3, log_time_ms: 2003, majority_us: 2_000_007 }));
        assert_eq!(leader_time([of_term(3, SAMPLE_AGE_MAX)].into_iter(), now), None);
    }
}
