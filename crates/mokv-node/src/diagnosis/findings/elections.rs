//! Explains recent elections from the journals of the nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mokv_base::types::units::timestamp;
use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Event, Finding};
use mokv_proto::phrases::PROCESS_ENDED;

use super::builder::{Details, finding};
use super::reports::{ClusterReports, is_starved};
use super::{CLOCK_MS, HOUR_MS, UNFIT};
use crate::diagnosis::exits::{FAILED, STARTED, STOPPING};

/// Maximum time between an event and an election for the two to be considered related. The window is wide to allow for
/// clock skew.
const RELATED_WITHIN_MS: u64 = 30_000;

/// Tolerance for clock skew, in milliseconds, when comparing timestamps from different nodes.
const CLOCK_SLACK_MS: u64 = 1_000;

/// Reports unplanned leader changes in the last hour.
pub(super) fn elections(view: &ClusterReports<'_>) -> Vec<Finding> {
    // For each term, find the earliest event that names its leader.
    let mut leaders = BTreeMap::<u64, &Event>::new();
    for event in view.events.iter().filter(|event| event.kind == "leader") {
        leaders.insert(event.term, event);
    }
    let leaders: Vec<&Event> = leaders.into_values().collect();
    let unplanned = leaders.iter().zip(leaders.iter().skip(1)).filter(|(before, after)| {
        let was_planned = |event: &Event| {
            let is_of_leader = leads(before, &event.node) && event.time_ms >= before.time_ms;
            let is_stop = event.kind == STOPPING && precedes(event, after);
            is_of_leader && (event.kind == "hand_over" || is_stop) && is_about(event, after)
        };
        let was_unfit = view.events.iter().any(|event| event.kind == UNFIT && event.term == before.term);
        before.text != after.text
            && after.time_ms + HOUR_MS > view.now_ms
            && (was_unfit || !view.events.iter().any(was_planned))
    });
    unplanned.rev().map(|(before, after)| election(view, before, after)).collect()
}

/// Returns whether `event` names `node` as the leader.
fn leads(event: &Event, node: &str) -> bool {
    event.text == format!("{node} leads")
}

fn is_about(event: &Event, other: &Event) -> bool {
    event.time_ms.abs_diff(other.time_ms) < RELATED_WITHIN_MS
}

/// Returns whether `event` began before `election`. Subtracts the event's duration, because a stall is timestamped when
/// it ends, possibly long after the election.
fn precedes(event: &Event, election: &Event) -> bool {
    event.time_ms.saturating_sub(event.duration_ms) < election.time_ms + CLOCK_SLACK_MS
}

/// Returns the longest disk or CPU stall shortly before `election`. Returns `None` if all those stalls together were
/// too short to cause an election.
fn stall_before<'a>(view: &ClusterReports<'_>, events: &[&'a Event], election: &Event) -> Option<&'a Event> {
    let timeouts = view.answering().filter(|node| node.votes).map(|node| match node.patience_ms {
        0 => node.election_timeout_ms,
        patience => patience.min(node.election_timeout_ms),
    });
    let is_near =
        |stall: &Event| precedes(stall, election) && election.time_ms < stall.time_ms + CLOCK_MS.unsigned_abs();
    let stalls = events.iter().filter(|event| matches!(&*event.kind, "disk_stall" | "cpu_stall") && is_near(event));
    let is_enough = stalls.clone().map(|stall| stall.duration_ms).sum::<u64>() >= timeouts.min().unwrap_or(0);
    stalls.copied().max_by_key(|stall| stall.duration_ms).filter(|_| is_enough)
}

fn election(view: &ClusterReports<'_>, before: &Event, after: &Event) -> Finding {
    let [old, new] = [before, after].map(|event| event.text.trim_end_matches(" leads"));
    // Ignore events from before the old leader was elected, because they cannot explain why it was replaced.
    let mut events: Vec<&Event> = view.events.iter().filter(|event| event.time_ms > before.time_ms).collect();
    let reason = cause(view, old, &events, after);
    let summary = format!("{new} took over from {old} at {}: {reason}", timestamp(after.time_ms));
    // Show the events that are nearest to the election, newest first.
    events.retain(|event| is_about(event, after) && event.kind != "leader");
    events.sort_by_key(|event| event.time_ms.abs_diff(after.time_ms));
    events.truncate(10);
    events.sort_by_key(|event| Reverse(event.time_ms));
    let around = events.iter().map(|event| format!("{} {}: {}", timestamp(event.time_ms), event.node, event.text));
    finding("election", Severity::Info, summary).because(around)
}

/// Returns the likely cause of the `election` that replaced the leader `old`, based on `events`.
fn cause(view: &ClusterReports<'_>, old: &str, events: &[&Event], election: &Event) -> String {
    let report = view.answering().find(|node| node.name == old);
    let kept_running = report.is_some_and(|node| view.now_ms.saturating_sub(node.uptime_ms) < election.time_ms);
    let has_ended = format!("leader {old} {PROCESS_ENDED}");
    let is_exit = |event: &Event| event.kind == "no_leader" && event.text.ends_with(&has_ended);
    let exit = events.iter().find(|event| is_exit(event) && is_about(event, election) && precedes(event, election));
    if let Some(failure) =
        events.iter().find(|event| event.kind == FAILED && event.node == old && is_about(event, election))
    {
        return format!("{old} failed: {}", failure.text);
    }
    // Ignore a reported exit if the old leader kept running. Followers cannot distinguish a process exit from a
    // firewall that refuses connections.
    if let Some(exit) = exit.filter(|_| !kept_running) {
        return exit.text.clone();
    }
    let of_old: Vec<&Event> = events.iter().copied().filter(|event| event.node == old).collect();
    if let Some(stall) = stall_before(view, &of_old, election) {
        return format!("on {old}, {}", stall.text);
    }
    if report.is_some_and(is_starved) && kept_running {
        return format!("{old} answered too late, probably because it waits for a processor");
    }
    if let Some(start) = of_old.iter().rfind(|event| event.kind == STARTED && is_about(event, election)) {
        return format!("{old} stopped answering, and was restarted at {}", timestamp(start.time_ms));
    }
    let is_complaint = |event: &&&Event| event.kind == UNFIT && event.term < election.term && is_about(event, election);
    if let Some(complaint) = events.iter().find(is_complaint) {
        return complaint.text.clone();
    }
    match report {
        Some(_) if kept_running => {
            format!("the other nodes lost contact with {old}, although it kept running: check the network")
        }
        Some(_) => format!("the cause is unknown, because {old} has restarted since"),
        None => format!("the cause is unknown, because {old} does not answer"),
    }
}
