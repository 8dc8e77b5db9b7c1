//! Builds this node's health report, and combines the reports of all members into a diagnosis.

// This module may query the OS directly. The results are only displayed, so they don't affect deterministic simulation.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::environment::process::ProcessStats;
use mokv_base::problems::{Problem as Kind, Record};
use mokv_base::types::units::{micros, millis};
use mokv_cluster::health::processor_problem;
use mokv_proto::inspect::{Event, Finding, NodeReport, Problem, Refusal};
use mokv_proto::internal::{IdentifyRequest, Progress, ReportRequest, ReportResponse};
use mokv_proto::phrases::DISK_IS_FULL;
use mokv_raft::peer::{RpcTarget, refusal};
use mokv_raft::types::NodeId;
use mokv_raft::{Lag, Member};
use mokv_store::KeyRange;
use mokv_store::access::{Needs, Principal, ROOT};
use rustix::fs::statvfs;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;

use super::findings::{ClusterReports, NEARLY_FULL, REACH_TIMEOUT, findings};
use super::recent::Sample;
use crate::{Node, Readiness};

/// Timeout for fetching a member's health report. It is the time that the member may take to probe its peers, plus the
/// longest acceptable round trip to the member.
const REPORT_TIMEOUT: Duration = LARGE_PING_TIMEOUT.saturating_add(REACH_TIMEOUT);

/// Timeout for a ping with a large payload. If the round-trip time is below `NEAR` (50 ms), this is enough to connect
/// and to retransmit twice.
const LARGE_PING_TIMEOUT: Duration = Duration::from_millis(800);
const NEAR: Duration = Duration::from_millis(50);

/// Maximum number of round trips for a call on a new connection, including the handshakes of TCP, TLS and HTTP/2.
const FIRST_CALL_ROUND_TRIPS: u32 = 4;

/// Maximum number of events included in a diagnosis.
const EVENTS_MAX: usize = 1000;

/// The health of the cluster, based on the reports of all members.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Diagnosis {
    /// Detected problems, most severe first.
    pub findings: Vec<Finding>,
    /// One report for each member.
    pub nodes: Vec<NodeReport>,
    /// Journal events from all nodes, newest first.
    pub events: Vec<Event>,
    /// Number of voting members.
    pub voters: usize,
    /// Number of additional voters that can fail without the cluster losing quorum.
    pub tolerates: usize,
}

impl Diagnosis {
    /// Returns whether a probe failed to reach a member that shows other signs of life.
    fn misses_live_member(&self) -> bool {
        let answering = || self.nodes.iter().filter(|node| node.answers);
        self.nodes.iter().any(|member| {
            let reaches = |node: &NodeReport| node.reaches.contains(&member.node_id);
            let follows = |node: &NodeReport| node.has_leader && node.leader_id == member.node_id;
            let hears = |node: &NodeReport| member.heard_ms.is_some_and(|ago| ago < node.election_timeout_ms);
            let is_alive = answering().any(|node| reaches(node) || follows(node) || hears(node));
            is_alive && !(member.answers && answering().all(reaches))
        })
    }
}

impl Sample {
    pub(super) fn of(node: &Node) -> Self {
        let consensus = node.raft().counters().stats();
        Self {
            syncs: node.log().metrics().syncs(),
            commits: consensus.commits,
            writes: node.store().revision(),
            reads: node.read_sample().total(),
            memory_bytes: node.memory_bytes(),
            is_ready: *node.readiness().borrow() == Readiness::Ready,
        }
    }
}

impl Node {
    /// Returns an error message if this node's disk is full or its memory quota is reached.
    pub fn no_space(&self) -> Option<String> {
        if !self.log().has_room() {
            return Some(format!("{DISK_IS_FULL}: free up space, and writes resume automatically"));
        }
        let (used, quota) = self.over_quota()?;
        let versions = match self.store().version_bytes() {
            0 => String::new(),
            bytes => format!(". Kept versions take {bytes} bytes: see `mokv prefix list`"),
        };
        Some(format!(
            "the store uses {used} bytes and its quota is {quota}: delete keys, or raise memory-quota or the memory \
             limit{versions}"
        ))
    }

    /// Returns this node's health report and journal events.
    pub(crate) async fn report(&self) -> ReportResponse {
        let members = self.raft().members();
        let probe = async |member: &Member| {
            let (round_trip, misses) = tokio::join!(self.round_trip_to(member), self.misses_large_ping(member));
            Ok((member.node_id, round_trip? < NEAR && misses))
        };
        let (probed, lookup_problems) = tokio::join!(join_all(members.iter().map(probe)), self.lookup_problems());
        let reached = probed.iter().flatten().copied();
        let progress = members.iter().filter(|member| member.lag.is_some() && self.raft().is_leader());
        let progress = progress.map(|member| Progress {
            node_id: member.node_id,
            lag: member.lag,
            heard_ms: member.last_heard.map(millis),
            behind_ms: self.raft().lag_of(member.node_id).map_or(0, behind_ms),
        });
        let report = NodeReport {
            reaches: reached.clone().map(|(member, _)| member).collect(),
            loses_large_packets_to: reached.filter(|(_, misses)| *misses).map(|(member, _)| member).collect(),
            refusals: probed.iter().filter_map(|probed: &Result<_, Option<_>>| probed.clone().err()?).collect(),
            lookup_problems,
            ..self.own_report()
        };
        ReportResponse { report: Some(report), events: self.journal().events(), progress: progress.collect() }
    }

    /// Describes the slow or failing lookups of the members. A node outside a cluster checks every name that it uses.
    async fn lookup_problems(&self) -> Vec<String> {
        let mut hosts = self.membership().host_names();
        if self.raft().members().is_empty() {
            hosts.extend(self.resolver().hosts());
        }
        join_all(hosts.iter().map(|host| self.resolver().problem(host))).await.into_iter().flatten().collect()
    }

    /// Returns whether a large ping to `member` times out. Skips a member that needs a snapshot, because the transfer
    /// would delay the ping.
    async fn misses_large_ping(&self, member: &Member) -> bool {
        let progress = self.raft().progress();
        let needs_snapshot = member.lag.is_some_and(|lag| progress.last_log.saturating_sub(lag) < progress.purged);
        if needs_snapshot || member.node_id == self.node_id() {
            return false;
        }
        let answer = self.raft().ping_large(member.node_id, &member.info, false, LARGE_PING_TIMEOUT).await;
        answer.is_err_and(|status| status.code() == Code::DeadlineExceeded)
    }

    /// Returns the round-trip time to `member`. Fails if it is unreachable, with the reason if its address has answered.
    async fn round_trip_to(&self, member: &Member) -> Result<Duration, Option<Refusal>> {
        let (began, node_id) = (Instant::now(), member.node_id);
        if node_id == self.node_id() {
            return Ok(Duration::ZERO);
        }
        let peer = self.peer(&RpcTarget { node_id: Some(node_id), rpc_addr: member.info.rpc_addr.clone() });
        let reason = match timeout(REACH_TIMEOUT, peer.identify(IdentifyRequest {})).await {
            Ok(Ok(node)) if node.node_id == node_id => return Ok(began.elapsed()),
            Ok(Err(status)) => refusal(&status),
            Ok(Ok(_)) | Err(_) => None,
        };
        if let Some(reason) = reason {
            return Err(Some(Refusal { node_id, reason }));
        }
        // The request failed, but the link may still work: a lost large packet may block the connection, or the member
        // may be too far away to connect in time. So fall back to the periodic pings, which keep their own connection
        // open.
        let link = self.raft().links().to(member.node_id).filter(|link| link.answered > Some(began)).ok_or(None)?;
        let is_far = FIRST_CALL_ROUND_TRIPS * link.round_trip() > REACH_TIMEOUT;
        (is_far || link.large_silent_since.is_some()).then(|| link.round_trip()).ok_or(None)
    }

    /// Adds what the pings since `began` say of a member that has sent no report.
    fn add_news_from_pings(&self, node: &mut NodeReport, began: Instant) {
        let link = self.raft().links().to(node.node_id);
        let Some(link) = link.filter(|link| link.answered.max(Some(link.called)) > Some(began)) else { return };
        // An earlier ping does not prove that the member reaches this node, because it may have died just after that.
        if link.called > began + REACH_TIMEOUT {
            node.reaches.push(self.node_id());
        }
        if let Some(percent) = link.health.map(|health| health.processor_wait).filter(|percent| *percent > 0) {
            let (kind, text, now) = (Kind::Processor, processor_problem(percent), Instant::now());
            node.problems.push(problem(Record { kind, member: None, text, count: 1, first: now, last: now }, now));
        }
    }

    fn own_report(&self) -> NodeReport {
        let (status, now) = (self.status(), Instant::now());
        let figures = self.recent().figures(now, &Sample::of(self));
        // Like `df`, count blocks reserved for root as neither free nor used.
        let (disk_bytes, disk_free_bytes) = statvfs(&self.options().data_dir).map_or((0, 0), |disk| {
            ((disk.f_blocks - disk.f_bfree + disk.f_bavail) * disk.f_frsize, disk.f_bavail * disk.f_frsize)
        });
        let not_ready_reason = status.readiness.reason().unwrap_or_default().to_owned();
        let has_leader = status.has_leader();
        let backup = self.backup_state().unwrap_or_default();
        let full_prefixes = status.prefixes.into_iter().filter(|prefix| prefix.percent() >= NEARLY_FULL);
        NodeReport {
            full_prefixes: full_prefixes.map(Into::into).collect(),
            read_lease_ms: millis(self.options().raft.lease.length),
            election_timeout_ms: millis(self.options().raft.election_timeout_max),
            patience_ms: millis(self.raft().links().patience()),
            redis_time_ahead_ms: self.script_time_ahead().map_or(0, millis),
            slow_links_to: self.raft().slow_links(),
            poor_links_to: self.raft().poor_links(),
            has_leader,
            behind_ms: behind_ms(status.lag),
            problems: status.problems.into_iter().map(|record| problem(record, now)).collect(),
            load: self.recent().load(now),
            offenders: self.account().offenders().list(),
            backup_health: backup.health,
            backup_problem: backup.problem,
            backup_warning: backup.warning,
            name: status.name,
            node_id: status.node_id,
            rpc_addr: status.rpc_addr,
            answers: true,
            state: status.state.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            term: status.term,
            leader_id: status.leader_id.unwrap_or(0),
            ready: not_ready_reason.is_empty(),
            not_ready_reason,
            warning: status.warning.unwrap_or_default(),
            cluster_keys: self.cluster_keys(),
            uncertified_addresses: self.uncertified_addresses(),
            insecure: status.insecure.unwrap_or_default(),
            applied_index: status.applied_index,
            state_hash: status.state_hash,
            revision: status.revision,
            keys: status.keys,
            memory_bytes: status.memory_bytes,
            memory_quota_bytes: status.memory_quota_bytes.unwrap_or(0),
            process_memory_bytes: ProcessStats::read().resident_bytes.unwrap_or(0),
            disk_bytes,
            disk_free_bytes,
            no_space: self.no_space().unwrap_or_default(),
            sync_p99_us: micros(figures.sync_p99),
            write_p99_us: micros(figures.write_p99),
            writes_per_second: figures.writes_per_second,
            wall_time_ms: millis(self.options().wall_clock.now()),
            certificate_expires_ms: self.certificate_expires().map_or(0, |seconds| seconds * 1000),
            uptime_ms: millis(self.inner.notes.started.elapsed()),
            ..NodeReport::default()
        }
    }

    /// Like [`Node::diagnose`], but checks again before it calls a live member unreachable. The first probe of a distant
    /// member can time out while its connection is still being opened.
    pub async fn diagnose_with_retry(&self, principal: &Principal, deadline: Instant) -> Diagnosis {
        let first = self.diagnose(principal).await;
        if !first.misses_live_member() {
            return first;
        }
        timeout_at(deadline, self.diagnose(principal)).await.unwrap_or(first)
    }

    /// Collects health reports from all members and analyzes them for problems. Leaves out the prefixes and clients
    /// that `principal` may not see.
    pub async fn diagnose(&self, principal: &Principal) -> Diagnosis {
        let (members, began) = (self.raft().members(), Instant::now());
        let others = members.iter().filter(|member| member.node_id != self.node_id());
        let answers = join_all(others.map(async |member| (member.node_id, self.report_of(member).await)));
        let (own, answers) = tokio::join!(self.report(), answers);
        let mut reports: BTreeMap<NodeId, ReportResponse> =
            answers.into_iter().filter_map(|(id, report)| Some((id, report?))).collect();
        reports.insert(self.node_id(), own);

        let progress: BTreeMap<NodeId, Progress> =
            reports.values().flat_map(|report| report.progress.clone()).map(|of| (of.node_id, of)).collect();
        let mut events: Vec<Event> = reports.values().flat_map(|report| report.events.clone()).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.time_ms));
        events.truncate(EVENTS_MAX);
        let mut nodes: Vec<NodeReport> = members.iter().map(|member| node_of(member, &reports, &progress)).collect();
        if members.is_empty() {
            nodes.extend(reports.into_values().filter_map(|report| report.report));
        }
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let sees_clients = self.may(principal, &Needs::role(ROOT));
        for node in &mut nodes {
            if !node.answers {
                self.add_news_from_pings(node, began);
            }
            node.zone = self.membership().role_of(node.node_id).zone.unwrap_or_default();
            node.full_prefixes.retain(|full| self.may(principal, &Needs::read(KeyRange::prefix(full.prefix.clone()))));
            node.offenders.retain(|_| sees_clients);
        }
        let view = ClusterReports { nodes: &nodes, events: &events, now_ms: own_time(&nodes, self.node_id()) };
        let (findings, voters, tolerates) = (findings(&view), view.voters().count(), view.tolerates());
        Diagnosis { findings, nodes, events, voters, tolerates }
    }

    /// Fetches another member's health report and estimates its clock offset from this node.
    async fn report_of(&self, member: &Member) -> Option<ReportResponse> {
        let target = RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
        let asked = self.options().wall_clock.now();
        let mut answer = timeout(REPORT_TIMEOUT, self.peer(&target).report(ReportRequest {})).await.ok()?.ok()?;
        let answered = self.options().wall_clock.now();
        let midway = i64::try_from((asked + answered).as_millis() / 2).unwrap_or(i64::MAX);
        if let Some(report) = &mut answer.report {
            report.clock_ahead_ms = report.wall_time_ms.cast_signed() - midway;
        }
        Some(answer)
    }

    /// Returns the members whose disk is full or whose memory quota is reached.
    pub async fn full_members(&self) -> Vec<NodeId> {
        let members = self.raft().members();
        let is_full = members.iter().map(async |member| match member.node_id == self.node_id() {
            true => self.no_space().is_some(),
            false => self
                .identity_of(member, Instant::now() + REACH_TIMEOUT)
                .await
                .is_some_and(|node| node.disk_full || node.memory_quota != 0),
        });
        let is_full = join_all(is_full).await;
        members.iter().zip(is_full).filter_map(|(member, is_full)| is_full.then_some(member.node_id)).collect()
    }
}

fn problem(record: Record, now: Instant) -> Problem {
    Problem {
        kind: record.kind.name().into(),
        severity: record.kind.severity().into(),
        text: record.text,
        count: record.count,
        first_ms_ago: millis(now - record.first),
        last_ms_ago: millis(now - record.last),
        member: record.member.unwrap_or(0),
    }
}

fn behind_ms(lag: Lag) -> u64 {
    if lag.is_excessive { millis(lag.behind) } else { 0 }
}

fn own_time(nodes: &[NodeReport], own_id: NodeId) -> u64 {
    nodes.iter().find(|node| node.node_id == own_id).map_or(0, |node| node.wall_time_ms)
}

/// Returns a member's health report, combined with its replication progress as seen by the leader.
fn node_of(
    member: &Member,
    reports: &BTreeMap<NodeId, ReportResponse>,
    progress: &BTreeMap<NodeId, Progress>,
) -> NodeReport {
    let mut node = reports.get(&member.node_id).and_then(|report| report.report.clone()).unwrap_or_default();
    (node.name, node.node_id) = (member.info.name.clone(), member.node_id);
    (node.rpc_addr, node.votes) = (member.info.rpc_addr.clone(), member.is_voter);
    if let Some(progress) = progress.get(&member.node_id) {
        (node.lag, node.heard_ms) = (progress.lag, progress.heard_ms);
        node.behind_ms = node.behind_ms.max(progress.behind_ms);
    }
    node
}
