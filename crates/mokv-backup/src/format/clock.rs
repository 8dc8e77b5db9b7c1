//! Finds the log entry that was current at a given time, even if a leader's clock has jumped. This module does no I/O.
//!
//! Each log entry has two timestamps: the leader's wall clock, and the cluster time by which keys expire. Cluster time
//! never runs faster than real time. So if the wall clock advanced less than the cluster time, it was set back.

use crate::format::names::LogName;

pub(crate) const DAY_MS: u64 = 86_400_000;

/// Maximum difference in milliseconds between two leaders' clocks that does not count as a clock jump.
pub(crate) const SKEW_MS: u64 = 2000;

/// The times of one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) index: u64,
    pub(crate) wall_ms: u64,
    /// The cluster time, or 0 if unknown.
    pub(crate) cluster_ms: u64,
}

impl Stamp {
    /// Returns whether the wall clock advanced at least as much as the cluster time since the `earlier` entry.
    fn keeps_up_with(self, earlier: Self) -> bool {
        let passed = if earlier.cluster_ms == 0 { 0 } else { self.cluster_ms.saturating_sub(earlier.cluster_ms) };
        self.wall_ms.saturating_add(SKEW_MS) >= earlier.wall_ms.saturating_add(passed)
    }
}

/// The log position that corresponds to a wall-clock time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reading {
    /// Index of the first entry after the time, or `None` if the log has no such entry.
    pub(crate) next: Option<u64>,
    /// An earlier log index that also matches the time. Set only if a clock was set back, so that the time occurred
    /// twice.
    pub(crate) rival: Option<u64>,
}

/// Finds the log position for `time_ms`. `stamps` are the timestamps of the entries after `start`, in log order.
pub(crate) fn read(start: Stamp, stamps: impl IntoIterator<Item = Stamp>, time_ms: u64) -> Reading {
    let (mut reading, mut before, mut highest) = (Reading { next: None, rival: None }, start, 0);
    for stamp in stamps {
        if stamp.wall_ms > time_ms {
            reading.next = reading.next.or(Some(stamp.index));
            highest = stamp.wall_ms.max(highest);
        } else if reading.next.is_none() {
            before = stamp;
        } else if highest - stamp.wall_ms > SKEW_MS {
            // The clock was set back to `time_ms` or earlier, so search again from here. Keep the first match in
            // `rival`, because the time occurred twice. Drop the match if this step only corrected a wrong jump
            // forward.
            let rival = reading.next.filter(|_| !stamp.keeps_up_with(before));
            (reading, before, highest) = (Reading { next: None, rival: reading.rival.or(rival) }, stamp, 0);
        }
    }
    reading
}

/// Returns the log objects that must be downloaded to locate `time_ms`: the objects near that time or near a clock
/// jump. For all other objects, the timestamp in the name is enough.
pub(crate) fn worth_opening(path: &[LogName], time_ms: u64) -> Vec<LogName> {
    let is_later = |log: &LogName| log.time_ms > time_ms;
    // Select two adjacent objects if the clock may have crossed `time_ms` between them. Either it moved forward past
    // `time_ms`, or it was already past `time_ms` and was set back.
    let turns = |pair: &&[LogName]| match is_later(&pair[0]) {
        false => is_later(&pair[1]),
        true => pair[1].time_ms.saturating_add(SKEW_MS) < pair[0].time_ms,
    };
    let ends = path.first().into_iter().chain(path.last()).filter(|log| is_later(log));
    let mut logs: Vec<LogName> = path.windows(2).filter(turns).flatten().chain(ends).copied().collect();
    logs.sort();
    logs.dedup();
    logs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `time` in a log of (wall time, cluster time) pairs. All times are in minutes.
    fn reading(log: &[(u64, u64)], time: u64) -> (Option<u64>, Option<u64>) {
        let stamp = |(index, (wall, cluster)): (u64, &(u64, u64))| Stamp {
            index,
            wall_ms: wall * 60_000,
            cluster_ms: cluster * 60_000,
        };
        let Reading { next, rival } = read(stamp((0, &(0, 0))), (1..).zip(log).map(stamp), time * 60_000);
        (next, rival)
    }

    #[test]
    fn a_clock_that_jumped_ahead_and_back_is_seen_through() {
        let log = [(500, 1), (621, 2), (502, 3), (504, 5)];
        assert_eq!(reading(&log, 499), (Some(1), None));
        assert_eq!(reading(&log, 503), (Some(4), None));
        assert_eq!(reading(&log, 510), (None, None));
    }

    #[test]
    fn a_time_that_was_shown_twice_has_two_readings() {
        // The clock is set back by two hours. The true time of entry 3 is minute 610.
        let behind = [(480, 1), (600, 121), (490, 131), (620, 141)];
        assert_eq!(reading(&behind, 495), (Some(4), Some(2)));
        // Two entries are stamped two hours too late. Later entries then have the same timestamps.
        let ahead = [(500, 1), (621, 2), (623, 4), (504, 5), (630, 131)];
        assert_eq!(reading(&ahead, 622), (Some(5), Some(3)));
    }

    #[test]
    fn a_small_difference_between_leaders_is_no_jump() {
        let stamp = |index, wall_ms| Stamp { index, wall_ms, cluster_ms: 0 };
        let reading = read(stamp(0, 0), [stamp(1, 10_050), stamp(2, 9980), stamp(3, 10_100)], 10_000);
        assert_eq!(reading, Reading { next: Some(1), rival: None });
    }

    #[test]
    fn only_objects_around_the_time_and_around_jumps_are_opened() {
        let log = |(last, minute): (u64, u64)| LogName {
            last,
            first: last,
            revision: 0,
            time_ms: minute * 60_000,
            random: 0,
        };
        let path: Vec<LogName> = (1..).zip([1, 2, 120, 121, 122, 5, 6, 7, 9, 10, 11, 12]).map(log).collect();
        let opened: Vec<u64> = worth_opening(&path, 8 * 60_000).iter().map(|log| log.last).collect();
        assert_eq!(opened, [2, 3, 5, 6, 8, 9, 12]);
    }
}
