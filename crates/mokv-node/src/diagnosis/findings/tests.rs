//! Tests of the findings, on reports that are made by hand.

use std::cmp::Reverse;

use mokv_base::types::units::timestamp;
use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Event, NodeReport, Problem};
use mokv_proto::phrases::{DISK_IS_FULL, DISK_IS_STALLED, PROCESS_ENDED};

use super::nodes::DAY_MS;
use super::*;

const NOW: u64 = 1_800_000_000_000;

fn node(id: u64) -> NodeReport {
    NodeReport {
        name: format!("node-{id}"),
        node_id: id,
        rpc_addr: format!("node-{id}:8400"),
        answers: true,
        votes: true,
        election_timeout_ms: 1200,
        state: if id == 1 { "leader" } else { "follower" }.into(),
        version: "1".into(),
        ready: true,
        state_hash: "aa".into(),
        disk_bytes: 100,
        disk_free_bytes: 50,
        memory_bytes: 10,
        memory_quota_bytes: 100,
        uptime_ms: HOUR_MS,
        reaches: vec![1, 2, 3],
        lag: Some(0),
        ..NodeReport::default()
    }
}

fn silent_node(id: u64) -> NodeReport {
    NodeReport { name: format!("node-{id}"), node_id: id, votes: true, ..NodeReport::default() }
}

fn event(node: &str, kind: &str, text: &str, term: u64, ago_ms: u64) -> Event {
    Event { time_ms: NOW - ago_ms, node: node.into(), kind: kind.into(), text: text.into(), term, duration_ms: 0 }
}

fn view<'a>(nodes: &'a [NodeReport], events: &'a [Event]) -> ClusterReports<'a> {
    ClusterReports { nodes, events, now_ms: NOW }
}

fn kinds(nodes: &[NodeReport], events: &[Event]) -> Vec<String> {
    let found = findings(&view(nodes, events));
    assert!(found.iter().all(|finding| !finding.summary.is_empty()));
    found.into_iter().map(|finding| finding.kind).collect()
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    let nodes = [node(1), node(2), node(3)];
    let events = [event("node-2", "leader", "node-1 leads", 1, 5000)];
    assert_eq!(kinds(&nodes, &events), [""; 0]);
    assert_eq!(view(&nodes, &[]).tolerates(), 1);
    assert_eq!(kinds(&[NodeReport { reaches: vec![1], ..node(1) }], &[]), [""; 0], "a node alone");
}

#[test]
fn a_leader_that_is_not_ready_is_still_the_leader() {
    let leader = NodeReport { ready: false, has_leader: true, ..node(1) };
    assert_eq!(kinds(&[leader.clone(), node(2), node(3)], &[]), ["no_redundancy", "not_ready"]);
    let stuck = [NodeReport { behind_ms: 5000, ..leader }, NodeReport { behind_ms: 5000, ..node(2) }, node(3)];
    let found = findings(&view(&stuck, &[])).remove(0);
    assert_eq!((found.kind.as_str(), found.evidence), ("no_progress", vec!["node-2 is 5 s behind".into()]));
}

#[test]
fn a_voter_that_misses_large_packets_is_no_margin() {
    let nodes = [NodeReport { loses_large_packets_to: vec![3], ..node(1) }, node(2), node(3)];
    assert_eq!(view(&nodes, &[]).tolerates(), 0);
}

#[test]
fn followers_that_cannot_reach_each_other_are_no_margin() {
    let apart = |id| NodeReport { reaches: vec![1, id], ..node(id) };
    assert_eq!(view(&[node(1), node(2), apart(3)], &[]).tolerates(), 1, "node 2 could lead");
    let nodes = [node(1), apart(2), apart(3)];
    assert_eq!(view(&nodes, &[]).tolerates(), 0);
    let found = no_redundancy(&view(&nodes, &[])).expect("a finding");
    assert_eq!(found.evidence, ["too few followers reach each other to replace the leader"]);
}

#[test]
fn the_hand_over_of_an_unfit_leader_is_reported_with_its_reason() {
    let events = [
        event("node-3", "hand_over", "handed leadership over to node-1", 2, 5000),
        event("node-2", "leader", "node-1 leads", 2, 5000),
        event("node-3", UNFIT, "its disk was slow", 1, 5010),
        event("node-2", "leader", "node-3 leads", 1, 90_000),
    ];
    let found = findings(&view(&[node(1), node(2), node(3)], &events));
    assert!(found[0].summary.ends_with(": its disk was slow"), "{found:?}");
}

fn problem(kind: &str, member: u64) -> Problem {
    let severity = Severity::Warning.into();
    Problem { kind: kind.into(), severity, text: "the real error".into(), count: 1, member, ..Problem::default() }
}

#[test]
fn a_recorded_problem_is_a_finding_unless_it_explains_one() {
    let first = NodeReport { problems: vec![problem("peer", 3), problem("snapshot", 3)], ..node(1) };
    assert_eq!(kinds(&[first.clone(), node(2), node(3)], &[]), ["peer", "snapshot"]);
    let [first, second] = [first, node(2)].map(|node| NodeReport { reaches: vec![1, 2], ..node });
    let found = findings(&view(&[first, second, silent_node(3)], &[]));
    let [_, silent, snapshot] = &found[..] else { panic!("{found:?}") };
    assert_eq!(silent.evidence, ["node-1: the real error"]);
    assert_eq!(snapshot.summary, "node-1: the real error");
    assert_eq!(snapshot.nodes, ["node-1", "node-3"]);
}

#[test]
fn the_network_is_not_blamed_for_a_starved_node() {
    let first = NodeReport { slow_links_to: vec![3], ..node(1) };
    let third = NodeReport { reaches: vec![1, 3], ..node(3) };
    assert_eq!(kinds(&[first.clone(), node(2), third.clone()], &[]), ["slow_link", "unreachable"]);
    let starved = NodeReport { problems: vec![problem("processor", 0)], ..third };
    assert_eq!(kinds(&[first, node(2), starved.clone()], &[]), ["no_redundancy", "processor"]);
    let found = findings(&view(&[NodeReport { slow_links_to: vec![2, 3], ..node(1) }, node(2), starved], &[]));
    let slow = found.iter().find(|found| found.kind == "slow_link").expect("the link to node-2 is slow");
    assert_eq!(slow.nodes, ["node-1", "node-2"]);
}

#[test]
fn each_node_problem_is_reported() {
    type Change = fn(&mut NodeReport);
    let table: [(&str, Change); 18] = [
        ("lag", |node| node.behind_ms = 3000),
        ("large_packets", |node| node.loses_large_packets_to = vec![1]),
        ("blocked_change", |node| node.problems = vec![problem("blocked_change", 0)]),
        ("poor_link", |node| node.poor_links_to = vec![1]),
        ("read_leases_differ", |node| node.read_lease_ms = 20),
        ("zone_missing", |node| node.zone = "a".into()),
        ("no_space", |node| node.no_space = "the disk is full".into()),
        ("disk_nearly_full", |node| node.disk_free_bytes = 9),
        ("quota_nearly_reached", |node| node.memory_bytes = 95),
        ("slow_disk", |node| node.sync_p99_us = 250_000),
        ("certificate", |node| node.certificate_expires_ms = NOW + DAY_MS),
        ("not_ready", |node| (node.ready, node.not_ready_reason) = (false, "why".into())),
        ("warning", |node| node.warning = "two clusters share one gossip".into()),
        ("clock", |node| node.clock_ahead_ms = 43_000),
        ("unreachable", |node| node.reaches = vec![1, 3]),
        ("versions", |node| node.version = "2".into()),
        ("different_states", |node| node.state_hash = "bb".into()),
        ("silent_node", |node| *node = silent_node(3)),
    ];
    for (kind, change) in table {
        let mut nodes = [node(1), node(2), node(3)];
        change(&mut nodes[2]);
        if !nodes[2].answers {
            nodes.iter_mut().for_each(|node| node.reaches.retain(|id| *id != 3));
        }
        let found = kinds(&nodes, &[]);
        assert!(found.contains(&kind.to_owned()), "{kind}: {found:?}");
    }
}

fn faults(nodes: &[NodeReport]) -> Vec<[String; 3]> {
    let faults = findings(&view(nodes, &[])).into_iter().flat_map(|finding| finding.faults);
    faults.map(|fault| [fault.node, fault.to, fault.problem]).collect()
}

#[test]
fn a_fault_names_the_node_or_the_direction_of_the_link() {
    for (third, to, problem) in [
        (NodeReport { sync_p99_us: 250_000, ..node(3) }, "", "slow disk"),
        (NodeReport { no_space: DISK_IS_FULL.into(), ..node(3) }, "", "full disk"),
        (NodeReport { behind_ms: 3000, ..node(3) }, "", "3 s behind"),
        (NodeReport { reaches: vec![1, 3], ..node(3) }, "node-2", "unreachable"),
        (NodeReport { loses_large_packets_to: vec![1], ..node(3) }, "node-1", "loses large packets"),
    ] {
        assert_eq!(faults(&[node(1), node(2), third]), [["node-3", to, problem]]);
    }
    let apart = |id| NodeReport { reaches: vec![1, 2], ..node(id) };
    assert_eq!(faults(&[node(1), apart(2), silent_node(3)]), [["node-2", "node-3", "unreachable"]]);
    assert_eq!(faults(&[apart(1), apart(2), silent_node(3)]), [["node-3", "", "not responding"]]);
}

#[test]
fn recovery_is_not_suggested_while_a_node_follows_the_silent_leader() {
    let nodes = [silent_node(1), silent_node(2), NodeReport { leader_id: 1, ..node(3) }];
    let found = no_leader(&view(&nodes, &[])).expect("a finding");
    assert!(found.summary.starts_with("No leader answered: node-1") && found.commands.is_empty(), "{found:?}");
}

#[test]
fn a_stalled_disk_is_reported_without_a_leader() {
    let unready = |id, reason: &str| NodeReport { ready: false, not_ready_reason: reason.into(), ..node(id) };
    let nodes = [unready(1, "no leader"), unready(2, DISK_IS_STALLED), unready(3, DISK_IS_STALLED)];
    assert_eq!(faults(&nodes), [["node-2", "", "stalled disk"], ["node-3", "", "stalled disk"]]);
    let found = no_leader(&view(&nodes, &[])).expect("a finding");
    assert!(found.summary.ends_with("the disk is stalled on node-2, node-3"), "{found:?}");
}

#[test]
fn without_a_majority_the_missing_nodes_are_named() {
    let lone = NodeReport { ready: false, state: "follower".into(), not_ready_reason: "no leader".into(), ..node(1) };
    let nodes = [lone, silent_node(2), silent_node(3)];
    let found = findings(&view(&nodes, &[]));
    assert_eq!(found[0].kind, "no_leader");
    assert_eq!(
        found[0].summary,
        "No leader: 1 of 3 voters answer, and 2 are needed. Start node-2, node-3, or check the network"
    );
}

#[test]
fn a_node_without_a_cluster_only_says_what_it_waits_for() {
    let (state, not_ready_reason) = ("learner".into(), "found 1 of 3 nodes".into());
    let nodes = [NodeReport { ready: false, votes: false, reaches: Vec::new(), state, not_ready_reason, ..node(1) }];
    let found = findings(&view(&nodes, &[]));
    assert_eq!(found[0].summary, "No cluster has formed yet");
    assert_eq!(found[0].evidence, ["node-1: found 1 of 3 nodes"]);
    assert!(found.iter().all(|finding| finding.kind != "unreachable"), "{found:?}");
}

#[test]
fn lost_redundancy_is_reported() {
    let behind = NodeReport { behind_ms: 48_000, ..node(3) };
    let found = findings(&view(&[node(1), node(2), behind], &[]));
    let redundancy = found.iter().find(|finding| finding.kind == "no_redundancy").expect("a finding");
    assert_eq!(redundancy.evidence, ["node-3 is 48 s behind"]);
}

#[test]
fn a_voter_with_a_full_disk_does_not_count_towards_the_margin() {
    let full = |id| NodeReport { no_space: format!("{DISK_IS_FULL}: free up space"), ..node(id) };
    let over_quota = NodeReport { no_space: "the store uses 2 bytes and its quota is 1".into(), ..node(3) };
    assert_eq!(view(&[node(1), node(2), over_quota], &[]).tolerates(), 1);
    for (nodes, summary) in [
        ([node(1), node(2), full(3)], "If one more voter fails, writes stop"),
        ([full(1), full(2), full(3)], "Fewer than a majority of the voters are healthy"),
    ] {
        let view = view(&nodes, &[]);
        assert_eq!(view.tolerates(), 0);
        assert_eq!(no_redundancy(&view).expect("a finding").summary, summary);
    }
}

#[test]
fn a_node_whose_pings_arrive_is_not_called_dead() {
    let deaf = NodeReport { reaches: vec![1], ..silent_node(3) };
    let nodes = [NodeReport { reaches: vec![1, 2], ..node(1) }, NodeReport { reaches: vec![1, 2], ..node(2) }, deaf];
    let found = silent(&view(&nodes, &[]), &nodes[2]);
    assert!(found.summary.starts_with("node-3 is running, but no node can connect to it"), "{found:?}");
    assert!(found.commands.is_empty(), "it must not be removed: {found:?}");
}

#[test]
fn election_is_explained_by_old_leaders_journal() {
    let nodes = [node(1), node(2), node(3)];
    let mut stall = event("node-3", "disk_stall", "the disk took 2.8s for one write", 4, 60_000);
    stall.duration_ms = 2800;
    let mut events = vec![
        stall,
        event("node-2", "leader", "node-1 leads", 5, 61_000),
        event("node-1", "leader", "node-1 leads", 5, 61_100),
        event("node-2", "leader", "node-3 leads", 4, 900_000),
    ];
    let found = findings(&view(&nodes, &events));
    assert_eq!(found.len(), 1);
    assert!(found[0].summary.ends_with("on node-3, the disk took 2.8s for one write"), "{}", found[0].summary);
    assert!(found[0].summary.starts_with("node-1 took over from node-3 at "), "{}", found[0].summary);

    events[0] = event("node-3", "started", "mökv started", 5, 59_000);
    let found = findings(&view(&nodes, &events));
    assert!(found[0].summary.contains("node-3 stopped answering, and was restarted"), "{}", found[0].summary);

    let mut young = events.clone();
    young[0] = event("node-3", "started", "mökv started", 3, 64_000);
    young[3] = event("node-2", "leader", "node-3 leads", 4, 63_000);
    let found = findings(&view(&nodes, &young));
    assert!(found[0].summary.ends_with("check the network"), "it started before it led: {}", found[0].summary);

    young[0] = event("node-3", "stopping", "mökv is stopping", 3, 64_000);
    assert_eq!(kinds(&nodes, &young), ["election"], "it stopped before it led");

    let restarted = [node(1), node(2), NodeReport { uptime_ms: 1000, ..node(3) }];
    for (nodes, reason) in [(&nodes, "check the network"), (&restarted, "node-3 has restarted since")] {
        let found = findings(&view(nodes, &events[1..]));
        assert!(found[0].summary.ends_with(reason), "{}", found[0].summary);
    }

    events[0] = event("node-3", "hand_over", "handed leadership over to node-1", 5, 61_000);
    assert_eq!(kinds(&nodes, &events), [""; 0], "a planned transfer is not reported");
}

#[test]
fn election_is_not_blamed_on_what_cannot_have_caused_it() {
    let nodes = [node(1), node(2), NodeReport { uptime_ms: 1000, ..node(3) }];
    let stall = |duration_ms, ago_ms| Event { duration_ms, ..event("node-3", "cpu_stall", "stalled", 4, ago_ms) };
    let exit = |name, ago_ms| event("node-2", "no_leader", &format!("leader {name} {PROCESS_ENDED}"), 4, ago_ms);
    let table = [
        ("too short", stall(700, 60_500), 80_000),
        ("long over", stall(3000, 70_000), 80_000),
        ("before it led", stall(3000, 63_000), 62_000),
        ("its exit in an earlier term", exit("node-3", 63_000), 62_000),
        ("its exit in a later term", exit("node-3", 50_000), 80_000),
        ("the exit of its successor", exit("node-1", 59_500), 80_000),
    ];
    for (why, innocent, led_since) in table {
        let mut events = [
            innocent,
            event("node-2", "leader", "node-1 leads", 5, 60_000),
            event("node-2", "leader", "node-3 leads", 4, led_since),
        ];
        events.sort_by_key(|event| Reverse(event.time_ms));
        let found = findings(&view(&nodes, &events));
        assert!(found[0].summary.ends_with("has restarted since"), "{why}: {}", found[0].summary);
    }
}

#[test]
fn election_is_explained_by_what_came_first() {
    let stall = |duration_ms, ago_ms| Event { duration_ms, ..event("node-3", "cpu_stall", "stalled", 4, ago_ms) };
    let own = |kind, ago_ms| event("node-3", kind, kind, 5, ago_ms);
    let exit = event("node-2", "no_leader", &format!("leader node-3 {PROCESS_ENDED}"), 5, 60_010);
    let first_restart = format!("restarted at {}", timestamp(NOW - 59_000));
    let table = [
        (vec![stall(1100, 60_100), stall(1000, 61_300)], 900_000, "on node-3, stalled"),
        (vec![own("started", 50_000), own("stopping", 52_000), own("started", 59_000)], 50_000, &first_restart),
        (vec![stall(2000, 57_500), own("started", 59_900), exit.clone()], 59_900, PROCESS_ENDED),
        (vec![exit], 900_000, "check the network"),
    ];
    for (mut events, uptime_ms, reason) in table {
        let replica = NodeReport { votes: false, election_timeout_ms: 10_000, ..node(4) };
        let nodes = [node(1), node(2), NodeReport { uptime_ms, ..node(3) }, replica];
        events.push(event("node-2", "leader", "node-1 leads", 5, 60_000));
        events.push(event("node-2", "leader", "node-3 leads", 4, 800_000));
        events.sort_by_key(|event| Reverse(event.time_ms));
        let found = elections(&view(&nodes, &events));
        assert!(found.len() == 1 && found[0].summary.ends_with(reason), "{reason}: {found:?}");
    }
}

#[test]
fn one_voter_beside_a_learner_is_reported() {
    assert_eq!(kinds(&[node(1), NodeReport { votes: false, ..node(2) }], &[]), ["one_voter"]);
}

#[test]
fn two_voters_are_reported() {
    assert_eq!(kinds(&[node(1), node(2)], &[]), ["two_voters"]);
}

#[test]
fn a_zone_that_holds_a_majority_is_reported() {
    let severity = |zones: [&str; 3]| {
        let nodes = [1, 2, 3].map(|id| NodeReport { zone: zones[id as usize - 1].into(), ..node(id) });
        crowded_zone(&view(&nodes, &[])).map(|found| found.severity())
    };
    assert_eq!([["a", "b", "c"], ["", "", "a"]].map(severity), [None, None]);
    assert_eq!([["a", "b", "b"], ["a", "a", "a"]].map(severity), [Some(Severity::Warning), Some(Severity::Info)]);
}
