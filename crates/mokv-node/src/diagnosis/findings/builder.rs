//! Builds a finding, with its evidence and suggested commands.

use mokv_proto::inspect::finding::Severity;
use mokv_proto::inspect::{Fault, Finding, NodeReport};

pub(super) fn finding(kind: &str, severity: Severity, summary: String) -> Finding {
    Finding { kind: kind.into(), severity: severity.into(), summary, ..Finding::default() }
}

/// Builder methods that add evidence, suggested commands, affected nodes and faults to a `Finding`.
pub(super) trait Details {
    fn because(self, evidence: impl IntoIterator<Item = String>) -> Self;
    fn helped_by(self, command: &str) -> Self;
    fn on<'a>(self, nodes: impl IntoIterator<Item = &'a NodeReport>) -> Self;
    fn node_fault(self, node: &NodeReport, problem: &str) -> Self;
    fn link_faults<'a>(self, links: impl IntoIterator<Item = [&'a NodeReport; 2]>, problem: &str) -> Self;
}

impl Details for Finding {
    fn because(mut self, evidence: impl IntoIterator<Item = String>) -> Self {
        self.evidence.extend(evidence);
        self
    }

    fn helped_by(mut self, command: &str) -> Self {
        self.commands.push(command.to_owned());
        self
    }

    fn on<'a>(mut self, nodes: impl IntoIterator<Item = &'a NodeReport>) -> Self {
        self.nodes.extend(nodes.into_iter().map(|node| node.name.clone()));
        self
    }

    fn node_fault(mut self, node: &NodeReport, problem: &str) -> Self {
        self.faults.push(Fault { node: node.name.clone(), to: String::new(), problem: problem.into() });
        self
    }

    fn link_faults<'a>(mut self, links: impl IntoIterator<Item = [&'a NodeReport; 2]>, problem: &str) -> Self {
        for [from, to] in links {
            self.faults.push(Fault { node: from.name.clone(), to: to.name.clone(), problem: problem.into() });
        }
        self
    }
}

pub(super) fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeReport>) -> String {
    nodes.into_iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ")
}
