//! Defines the node's metrics and renders them for Prometheus.
//!
//! There is no metrics registry. Most values are read from [`NodeStatus`] at scrape time. Events are counted in fixed
//! tables of atomics ([`Histogram`], [`GrpcMetrics`]).
//!
//! Names follow the pattern `mokv_<subsystem>_<name>_<unit>`, with seconds and bytes as units. Labels must have low
//! cardinality, so never use a key as a label value. The prefixes with limits are few, and chosen by the operator.

mod etcd;
pub mod grpc;
pub mod http;
pub(crate) mod redis;
mod text;

use std::time::Duration;

#[cfg(doc)]
use mokv_base::environment::histogram::Histogram;
use mokv_base::environment::process::ProcessStats;
use mokv_cluster::discovery::PeerState;
use mokv_node::Readiness;
use mokv_node::account::PartStats;
use mokv_node::status::NodeStatus;
use mokv_proto::cluster::{Member, Role};
use mokv_raft::metrics::ConsensusStats;
use mokv_store::Prefix;

pub use self::grpc::GrpcMetrics;
pub use self::text::CONTENT_TYPE;
use self::text::{Kind, MetricsPage};

/// Renders all metrics in the Prometheus text format.
///
/// `started` is the process start time, measured from the Unix epoch.
pub fn page(status: &NodeStatus, members: &[Member], grpc: &GrpcMetrics, started: Duration) -> String {
    let mut page = MetricsPage::default();
    write_build(&mut page);
    write_raft(&mut page, status);
    write_members(&mut page, status, members);
    write_round_trips(&mut page, status, members);
    write_problems(&mut page, status);
    write_gossip(&mut page, status);
    write_log(&mut page, status);
    write_store(&mut page, status);
    write_prefixes(&mut page, status);
    write_watches(&mut page, status);
    write_account(&mut page, status);
    grpc.write(&mut page);
    write_process(&mut page, &ProcessStats::read(), started);
    page.into_text()
}

fn write_build(page: &mut MetricsPage) {
    let help = "Always 1. The version label contains the server version.";
    page.family(Kind::Gauge, "mokv_build_info", help).sample(&[("version", env!("CARGO_PKG_VERSION"))], 1);
}

fn write_raft(page: &mut MetricsPage, status: &NodeStatus) {
    let ready = status.readiness == Readiness::Ready;
    page.gauge("mokv_ready", "1 if the node has a leader and has caught up, otherwise 0.", u8::from(ready));
    let help = "Time for which the node has been behind without applying any log entry. 0 if it is up to date.";
    page.gauge("mokv_raft_stalled_seconds", help, status.lag.stalled.as_secs_f64());
    let help =
        "Age of the oldest log entry that the node has yet to apply. On the leader, this includes uncommitted entries.";
    page.gauge("mokv_raft_behind_seconds", help, status.lag.behind.as_secs_f64());
    let help = "1 if the node has a recently confirmed leader. If all nodes report 0, the cluster has no quorum.";
    page.gauge("mokv_raft_has_leader", help, u8::from(status.has_leader()));
    page.gauge("mokv_raft_is_leader", "1 if this node is the leader, otherwise 0.", u8::from(status.is_leader()));
    page.counter(
        "mokv_raft_leader_changes_total",
        "Number of leader changes seen by this node.",
        status.leader_changes,
    );
    page.gauge("mokv_raft_term", "The node's current Raft term.", status.term);
    page.gauge("mokv_raft_last_log_index", "Index of the last entry in the Raft log.", status.last_log_index);
    page.gauge(
        "mokv_raft_committed_index",
        "Index of the last log entry known to be committed.",
        status.committed_index,
    );
    page.gauge("mokv_raft_applied_index", "Index of the last log entry applied to the store.", status.applied_index);
    let pending = status.committed_index.saturating_sub(status.applied_index);
    page.gauge("mokv_raft_apply_lag_entries", "Number of log entries committed but not yet applied.", pending);
    page.gauge("mokv_snapshot_index", "Index of the last log entry in the latest snapshot.", status.snapshot_index);
    page.gauge("mokv_snapshot_size_bytes", "The size of the newest snapshot.", status.snapshot_bytes);
    let ConsensusStats { proposed, pending, failed, commits, applies, snapshots, .. } = &status.consensus;
    page.histogram("mokv_snapshot_write_seconds", "Time taken to write a snapshot.", snapshots);
    page.counter("mokv_raft_proposals_total", "Number of writes proposed by this node as leader.", proposed);
    let help = "Number of proposed writes waiting to be committed.";
    page.gauge("mokv_raft_proposals_pending", help, pending);
    let help = "Number of proposed writes left unconfirmed because the node lost leadership or shut down.";
    page.counter("mokv_raft_proposals_failed_total", help, failed);
    let help = "Time from proposing a batch of writes until it is committed and applied.";
    page.histogram("mokv_raft_commit_duration_seconds", help, commits);
    page.histogram("mokv_store_apply_seconds", "Time taken to apply a log entry.", applies);
}

fn write_members(page: &mut MetricsPage, status: &NodeStatus, members: &[Member]) {
    let votes = members.iter().any(|member| member.node_id == status.node_id && member.role() == Role::Voter);
    page.gauge("mokv_raft_is_voter", "1 if this node is a voter, otherwise 0.", u8::from(votes));
    let voters = members.iter().filter(|member| member.role() == Role::Voter).count();
    page.gauge("mokv_raft_voters", "Number of voting members.", voters);
    page.gauge("mokv_raft_learners", "Number of non-voting members.", members.len() - voters);
    let help = "Number of log entries by which a member lags behind the leader. Reported only by the leader.";
    let mut lag = page.family(Kind::Gauge, "mokv_raft_replication_lag_entries", help);
    for member in members {
        if let Some(entries) = member.lag {
            lag.sample(&[("peer", &member.name)], entries);
        }
    }
    let help = "Age of the oldest log entry that a member has not stored. Reported only by the leader.";
    let mut behind = page.family(Kind::Gauge, "mokv_raft_replication_lag_seconds", help);
    for member in members {
        if let Some(lag) = status.member_lags.get(&member.node_id) {
            behind.sample(&[("peer", &member.name)], lag.behind.as_secs_f64());
        }
    }
}

fn write_round_trips(page: &mut MetricsPage, status: &NodeStatus, members: &[Member]) {
    let help = "Round-trip time of the last heartbeat to a member. Reported only by the leader.";
    let mut round_trips = page.family(Kind::Gauge, "mokv_raft_peer_rtt_seconds", help);
    for member in members.iter().filter(|_| status.is_leader()) {
        if let Some(took) = status.consensus.round_trips.get(&member.node_id) {
            round_trips.sample(&[("peer", &member.name)], took.as_secs_f64());
        }
    }
}

fn write_problems(page: &mut MetricsPage, status: &NodeStatus) {
    let help = "Number of problems that last, or that occurred in the last hour. `mokv doctor` describes them.";
    let mut problems = page.family(Kind::Gauge, "mokv_problems", help);
    for kind in status.failures.keys() {
        let count = status.problems.iter().filter(|problem| problem.kind == *kind).count();
        problems.sample(&[("kind", kind.name())], count);
    }
    let help = "Number of times that a problem occurred or was found to last. For `audit_log`, the dropped records.";
    let mut failures = page.family(Kind::Counter, "mokv_problems_total", help);
    for (kind, count) in &status.failures {
        failures.sample(&[("kind", kind.name())], count);
    }
}

fn write_gossip(page: &mut MetricsPage, status: &NodeStatus) {
    let Some(members) = &status.gossip else { return };
    let help = "Number of gossip members by status, including this node.";
    let mut family = page.family(Kind::Gauge, "mokv_gossip_members", help);
    for (state, name) in [
        (PeerState::Alive, "alive"),
        (PeerState::Leaving, "leaving"),
        (PeerState::Left, "left"),
        (PeerState::Failed, "failed"),
    ] {
        family.sample(&[("status", name)], members.get(&state).copied().unwrap_or(0));
    }
}

fn write_log(page: &mut MetricsPage, status: &NodeStatus) {
    page.gauge("mokv_log_size_bytes", "The size of the log on disk.", status.log_bytes);
    if let Some(age) = status.log_age {
        let help = "Age of the oldest log entry, measured by the cluster clock. A member that was offline \
                    for less than this time can catch up without a snapshot.";
        page.gauge("mokv_log_oldest_entry_age_seconds", help, age.as_secs_f64());
    }
    page.counter("mokv_log_written_bytes_total", "Bytes written to the log.", status.log_bytes_written);
    page.counter("mokv_log_written_entries_total", "Entries written to the log.", status.log_entries_written);
    page.histogram("mokv_log_fsync_duration_seconds", "Time taken to fsync the log.", &status.log_syncs);
    let help = "1 if writes are being rejected because the log's disk is full, otherwise 0.";
    page.gauge("mokv_log_disk_full", help, u8::from(status.disk_full));
}

fn write_store(page: &mut MetricsPage, status: &NodeStatus) {
    page.gauge("mokv_store_keys", "Number of keys in the store.", status.keys);
    page.gauge("mokv_store_revision", "Current store revision, which increases with each write.", status.revision);
    let help = "Memory used by keys and values, including storage overhead.";
    page.gauge("mokv_store_memory_bytes", help, status.memory_bytes);
    let help = "The store's memory quota, or 0 if there is none. Above the quota, writes that add data are rejected.";
    page.gauge("mokv_store_memory_quota_bytes", help, status.memory_quota_bytes.unwrap_or(0));
    let help = "The memory budget of the process, or 0 if there is none.";
    page.gauge("mokv_memory_budget_bytes", help, status.memory_budget_bytes.unwrap_or(0));
    page.gauge("mokv_store_sessions", "Open client sessions.", status.sessions);
    let help = "Number of read views held open by running list requests and snapshots.";
    page.gauge("mokv_store_read_views", help, status.pins);
    let help = "The cluster clock, used to expire keys and leases. It pauses while there is no leader.";
    page.gauge("mokv_cluster_time_seconds", help, Duration::from_millis(status.cluster_time.as_millis()).as_secs_f64());
    page.gauge("mokv_leases", "Number of active leases.", status.leases);
    let help = "Number of lease keep-alives handled by this node as leader.";
    page.counter("mokv_lease_keep_alives_total", help, status.keep_alives);
    let help = "Number of keys deleted by TTL or lease expiry while this node was the leader.";
    page.counter("mokv_expired_keys_total", help, status.expired_keys);
}

fn write_prefixes(page: &mut MetricsPage, status: &NodeStatus) {
    if status.prefixes.is_empty() {
        return;
    }
    let help = "How full a prefix is, from 0 to 1. The limit label is keys or bytes. Only limits that are set appear.";
    let mut family = page.family(Kind::Gauge, "mokv_prefix_usage_ratio", help);
    for prefix @ Prefix { rule, used, .. } in &status.prefixes {
        // Escape bytes that are not UTF-8, so that two prefixes never get the same label.
        let name = String::from_utf8(rule.prefix.to_vec()).unwrap_or_else(|_| rule.prefix.escape_ascii().to_string());
        for (limit, used, max) in [("keys", used.keys, rule.max_keys), ("bytes", prefix.bytes(), rule.max_bytes)] {
            if max > 0 {
                family.sample(&[("prefix", &name), ("limit", limit)], used as f64 / max as f64);
            }
        }
    }
}

fn write_account(page: &mut MetricsPage, status: &NodeStatus) {
    let mut write = |name, help, value: fn(&PartStats) -> usize| {
        let mut family = page.family(Kind::Gauge, name, help);
        status.account.iter().for_each(|stats| family.sample(&[("part", stats.part.name())], value(stats)));
    };
    write("mokv_client_memory_bytes", "Memory reserved for the calls of clients.", |stats| stats.used);
    write("mokv_client_memory_limit_bytes", "Memory available for the calls of clients.", |stats| stats.capacity);
    write("mokv_client_memory_waiters", "Number of calls that wait for memory.", |stats| stats.waiting);
}

fn write_watches(page: &mut MetricsPage, status: &NodeStatus) {
    let help = "Size of the change history kept for watches and for reads at past revisions.";
    page.gauge("mokv_history_bytes", help, status.history.bytes);
    let help = "The oldest revision that can still be read. A watch must start at a later revision.";
    page.gauge("mokv_history_oldest_revision", help, status.history.oldest);
    let help =
        "The change history reaches back at least this long. A client that is further behind may have to list again.";
    page.gauge("mokv_history_age_seconds", help, status.history.age.as_secs_f64());
    page.gauge("mokv_watch_watchers", "Number of active watches.", status.watches.watchers);
    let help = "Number of watches that have been lagging for over a second because the client reads too slowly.";
    page.gauge("mokv_watch_slow_watchers", help, status.watches.slow);
    page.counter("mokv_watch_events_total", "Events sent to watchers.", status.watches.events);
    let help = "Number of watches cancelled because their unsent events were compacted.";
    page.counter("mokv_watch_compacted_total", help, status.watches.compacted);
}

fn write_process(page: &mut MetricsPage, stats: &ProcessStats, started: Duration) {
    let help = "Start time of the process, in seconds since the Unix epoch.";
    page.gauge("process_start_time_seconds", help, started.as_secs_f64());
    if let Some(bytes) = stats.resident_bytes {
        page.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", bytes);
    }
    if let Some(bytes) = stats.anonymous_bytes {
        page.gauge("mokv_memory_used_bytes", "Resident memory that counts towards the budget, so without code.", bytes);
    }
    if let Some(seconds) = stats.cpu_seconds {
        page.counter("process_cpu_seconds_total", "Total CPU time used, in seconds.", seconds);
    }
    if let Some(fds) = stats.open_fds {
        page.gauge("process_open_fds", "Number of open file descriptors.", fds);
    }
    if let Some(fds) = stats.max_fds {
        page.gauge("process_max_fds", "Maximum number of open file descriptors.", fds);
    }
    if let Some(threads) = stats.threads {
        page.gauge("process_threads", "Number of OS threads in the process.", threads);
    }
}
