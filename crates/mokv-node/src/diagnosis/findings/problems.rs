//! Turns the problems that the nodes have recorded into findings.

use mokv_base::problems::Problem as Kind;
use mokv_base::types::units::timestamp;
use mokv_proto::inspect::{Finding, NodeReport, Problem};

use super::builder::{Details, finding};
use super::reports::ClusterReports;

/// Adds each problem to `found`. A problem that explains one of these findings becomes its evidence.
pub(super) fn add_problems(view: &ClusterReports<'_>, found: &mut Vec<Finding>) {
    let mut others = Vec::new();
    for (node, problem) in view.nodes.iter().flat_map(|node| node.problems.iter().map(move |one| (node, one))) {
        let member = view.nodes.iter().find(|other| other.node_id == problem.member);
        match found.iter_mut().find(|found| explains(node, problem, member, found)) {
            Some(found) => found.evidence.push(format!("{}: {}", node.name, problem.text)),
            None => others.push(of_problem(view, node, member, problem)),
        }
    }
    found.extend(others);
}

/// Returns whether the `problem` of `node`, which concerns `member`, has the same subject as `found`.
fn explains(node: &NodeReport, problem: &Problem, member: Option<&NodeReport>, found: &Finding) -> bool {
    let is_of_member = member.is_some_and(|member| found.nodes.contains(&member.name) && !found.faults.is_empty());
    let is_of_node = found.nodes.is_empty() || found.nodes.contains(&node.name);
    (problem.kind == Kind::Peer.name() && is_of_member) || (problem.kind == found.kind && is_of_node)
}

fn of_problem(view: &ClusterReports<'_>, node: &NodeReport, member: Option<&NodeReport>, problem: &Problem) -> Finding {
    let [first, last] = [problem.first_ms_ago, problem.last_ms_ago].map(|ago| view.now_ms.saturating_sub(ago));
    let when = match problem.count {
        1 => format!("at {}", timestamp(last)),
        _ => format!("since {}, last seen at {}", timestamp(first), timestamp(last)),
    };
    let summary = format!("{}: {}", node.name, problem.text);
    let found = finding(&problem.kind, problem.severity(), summary).because([when]).on([node]).on(member);
    // A fault is something that delays replication now.
    match member.or((problem.kind == Kind::Processor.name()).then_some(node)) {
        Some(faulty) => found.node_fault(faulty, &problem.kind.replace('_', " ")),
        None => found,
    }
}
