//! Finds out from the journal how the node's earlier processes have ended.

use mokv_base::problems::{Problem, SHOWN_FOR};
use mokv_base::types::units::{millis, timestamp};
use mokv_proto::inspect::Event;

/// The kinds of the events that begin and end a process.
pub(super) const STARTED: &str = "started";
pub(super) const STOPPING: &str = "stopping";
pub(super) const FAILED: &str = "failed";

/// Describes the recent crashes and failures. `earlier` has the events before the start at `now_ms`, oldest first.
pub(super) fn describe(earlier: &[Event], now_ms: u64) -> Option<(Problem, String)> {
    let lives = || earlier.iter().filter(|event| [STARTED, STOPPING, FAILED].contains(&event.kind.as_str()));
    let following = lives().skip(1).map(|next| (next.kind == STARTED).then_some(next.time_ms)).chain([Some(now_ms)]);
    // Each process's last event, and when the next process started.
    let ends = lives().zip(following).filter_map(|(last, restart_ms)| Some((last, restart_ms?)));
    let unclean: Vec<_> = ends.filter(|(last, at)| last.kind != STOPPING && at + millis(SHOWN_FOR) > now_ms).collect();
    let times = match unclean.len() {
        1 => "once".into(),
        count => format!("{count} times"),
    };
    let advice = "Look for a kill by the kernel for lack of memory, a failing liveness probe, or errors in its log";
    Some(match unclean.iter().rfind(|(last, _)| last.kind == FAILED) {
        Some((Event { time_ms, text, .. }, _)) => (
            Problem::Exits,
            format!("the process has exited {times} within an hour. At {}, the cause was: {text}", timestamp(*time_ms)),
        ),
        None if unclean.is_empty() => return None,
        // One kill is how many people restart a process. But a disk that takes no writes leaves the same trace.
        None if unclean.len() == 1 => (
            Problem::UnexplainedExit,
            format!(
                "the last process exited without recording why, as after a kill or a failure of the disk. {advice}"
            ),
        ),
        None => {
            (Problem::Exits, format!("the process has exited {times} within an hour without shutting down. {advice}"))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the exits at a start in minute 100.
    fn exits(events: &[(&str, u64)]) -> Option<(Problem, String)> {
        let event = |(kind, minute): &(&str, u64)| Event {
            kind: (*kind).into(),
            time_ms: minute * 60_000,
            text: "Input/output error".into(),
            ..Event::default()
        };
        describe(&events.iter().map(event).collect::<Vec<_>>(), 100 * 60_000)
    }

    #[test]
    fn clean_stops_are_no_problem_and_one_kill_is_a_note() {
        let kind = |events| exits(events).map(|(kind, _)| kind);
        assert_eq!(kind(&[]), None);
        assert_eq!(kind(&[(STARTED, 1), (FAILED, 2), (STARTED, 3), (STOPPING, 91)]), None, "the failure is old");
        let killed = [(STARTED, 1), (STARTED, 39), (STOPPING, 91), (STARTED, 92), ("leader", 93)];
        assert_eq!(kind(&killed), Some(Problem::UnexplainedExit));
    }

    #[test]
    fn a_failure_and_repeated_kills_are_described() {
        let (kind, failed) = exits(&[(STARTED, 1), (FAILED, 80), (STARTED, 81), (STOPPING, 99)]).expect("a problem");
        assert!(failed.contains("exited once") && failed.ends_with("Input/output error"), "{failed}");
        let (same, killed) = exits(&[(STARTED, 1), (STARTED, 41), ("ready", 42)]).expect("a problem");
        assert!(killed.contains("2 times within an hour without shutting down"), "{killed}");
        assert_eq!([kind, same], [Problem::Exits; 2]);
    }
}
