//! Handles `GET /v1/findings`, which returns detected problems, the status of each node, and recent events.

use mokv_proto::inspect::{BackupHealth, DiagnoseRequest, Event, Fault, Finding, LoadSample, NodeReport};
use serde_json::{Value, json};

use super::caller::HttpCaller;
use super::problem::Problem;

pub(super) async fn diagnose(caller: &HttpCaller) -> Result<Value, Problem> {
    let answer = caller.inspect().diagnose(DiagnoseRequest {}).await?.into_inner();
    Ok(json!({
        "findings": answer.findings.iter().map(finding).collect::<Vec<_>>(),
        "nodes": answer.nodes.iter().map(node).collect::<Vec<_>>(),
        "events": answer.events.iter().map(event).collect::<Vec<_>>(),
        "voters": answer.voters,
        "tolerates": answer.tolerates,
    }))
}

fn finding(finding: &Finding) -> Value {
    let Finding { kind, summary, evidence, commands, nodes, .. } = finding;
    json!({
        "kind": kind,
        "severity": finding.severity().name(),
        "summary": summary,
        "evidence": evidence,
        "commands": commands,
        "nodes": nodes,
        "faults": finding.faults.iter().map(fault).collect::<Vec<_>>(),
    })
}

fn fault(fault: &Fault) -> Value {
    let Fault { node, to, problem } = fault;
    json!({ "node": node, "to": (!to.is_empty()).then_some(to), "problem": problem })
}

/// Returns the IDs of the members that the node can reach, or `None` if the node did not answer.
fn reaches(node: &NodeReport) -> Option<Vec<String>> {
    node.answers.then(|| node.reaches.iter().map(u64::to_string).collect())
}

fn node(node: &NodeReport) -> Value {
    json!({
        "name": node.name,
        "node_id": node.node_id.to_string(),
        "rpc_addr": node.rpc_addr,
        "answers": node.answers,
        "role": if node.votes { "voter" } else { "learner" },
        "state": node.state,
        "version": node.version,
        "term": node.term,
        "ready": node.ready,
        "not_ready_reason": node.not_ready_reason,
        "warning": node.warning,
        "no_space": node.no_space,
        "reaches": reaches(node),
        "lag": node.lag,
        "heard_ms": node.heard_ms,
        "revision": node.revision,
        "keys": node.keys,
        "memory_bytes": node.memory_bytes,
        "memory_quota_bytes": node.memory_quota_bytes,
        "process_memory_bytes": node.process_memory_bytes,
        "disk_bytes": node.disk_bytes,
        "disk_free_bytes": node.disk_free_bytes,
        "sync_p99_us": node.sync_p99_us,
        "write_p99_us": node.write_p99_us,
        "writes_per_second": node.writes_per_second,
        "certificate_expires_ms": node.certificate_expires_ms,
        "clock_ahead_ms": node.clock_ahead_ms,
        "uptime_ms": node.uptime_ms,
        "backup": backup(node),
        "load": node.load.iter().map(load).collect::<Vec<_>>(),
    })
}

/// Returns the node's view of the continuous backup, or null if it has none.
fn backup(node: &NodeReport) -> Value {
    let health = match node.backup_health() {
        BackupHealth::Unspecified => return Value::Null,
        BackupHealth::Healthy => "healthy",
        BackupHealth::Unknown => "unknown",
        BackupHealth::Failing => "failing",
    };
    json!({ "health": health, "problem": node.backup_problem, "warning": node.backup_warning })
}

fn load(sample: &LoadSample) -> Value {
    let LoadSample { ago_ms, reads_per_second, writes_per_second, write_p99_us, memory_bytes } = sample;
    let rounded = |rate: &f64| (rate * 10.0).round() / 10.0;
    json!({
        "ago_ms": ago_ms,
        "reads_per_second": rounded(reads_per_second),
        "writes_per_second": rounded(writes_per_second),
        "write_p99_us": write_p99_us,
        "memory_bytes": memory_bytes,
    })
}

fn event(event: &Event) -> Value {
    let Event { time_ms, node, kind, text, term, duration_ms } = event;
    json!({ "time_ms": time_ms, "node": node, "kind": kind, "text": text, "term": term, "duration_ms": duration_ms })
}
