//! Exports metrics under etcd's names, so that its alerts and dashboard keep working. A series is exported only if
//! mökv measures the same thing. docs/replace-etcd.md lists the others.

use mokv_node::status::NodeStatus;
use mokv_proto::cluster::Member;

use super::text::{Kind, MetricsPage};

pub(super) fn page(status: &NodeStatus, members: &[Member]) -> String {
    let (mut page, consensus) = (MetricsPage::default(), &status.consensus);
    for (name, help, value) in [
        ("etcd_server_has_leader", "As mokv_raft_has_leader.", status.has_leader().into()),
        ("etcd_server_is_leader", "As mokv_raft_is_leader.", status.is_leader().into()),
        ("etcd_server_proposals_pending", "As mokv_raft_proposals_pending.", consensus.pending),
        ("etcd_server_proposals_committed_total", "As mokv_raft_committed_index.", status.committed_index),
        ("etcd_server_proposals_applied_total", "As mokv_raft_applied_index.", status.applied_index),
        ("etcd_mvcc_db_total_size_in_bytes", "As mokv_store_memory_bytes.", status.memory_bytes),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "As mokv_store_memory_bytes.", status.memory_bytes),
        ("etcd_debugging_mvcc_keys_total", "As mokv_store_keys.", status.keys),
    ] {
        page.gauge(name, help, value);
    }
    // A quota of 0 would make the alerts about space fire.
    if let Some(quota) = status.memory_quota_bytes {
        page.gauge("etcd_server_quota_backend_bytes", "As mokv_store_memory_quota_bytes.", quota);
    }
    page.counter("etcd_server_leader_changes_seen_total", "As mokv_raft_leader_changes_total.", status.leader_changes);
    page.counter("etcd_server_proposals_failed_total", "As mokv_raft_proposals_failed_total.", consensus.failed);
    page.histogram("etcd_disk_wal_fsync_duration_seconds", "As mokv_log_fsync_duration_seconds.", &status.log_syncs);
    let help = "Round-trip times of the heartbeats that this node has sent as the leader.";
    let mut family = page.family(Kind::Histogram, "etcd_network_peer_round_trip_time_seconds", help);
    for member in members {
        if let Some(times) = consensus.round_trip_times.get(&member.node_id) {
            family.histogram(&[("To", &format!("{:x}", member.node_id))], times);
        }
    }
    page.into_text()
}
