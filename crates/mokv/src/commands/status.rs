//! Implements the `mokv status` command.

use std::collections::BTreeMap;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::wrap::wrap;
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_cli::process::terminal;
use mokv_client::Error;
use mokv_client::messages::{Member, StatusResponse};
use serde::Serialize;
use tokio::task::JoinSet;

/// Number of characters to show in the HASH column, which contains a checksum of each node's data.
const HASH_CHARS: usize = 12;

const EXAMPLES: &str = "\
Discovers all cluster members through the endpoints and queries each one. Nodes with the same applied index must have the \
same hash. A mismatch means that a node's state is corrupt.

Examples:
  mokv status
  mokv status -o json | jq '.[] | select(.ready | not)'";

/// Show the state of each node
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The result of a status request to one node.
type Answer = Result<StatusResponse, Error>;

/// The status of one node, printed as one row of output.
#[derive(Debug)]
struct Report {
    address: String,
    /// The node's ID from the member list, or 0 if only its address is known.
    node_id: u64,
    /// The node's name from the member list, or an empty string if only its address is known.
    name: String,
    status: Answer,
}

/// The target of a status request.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Node {
    address: String,
    /// The node's ID and name from the member list. `None` if only its address is known, from `--endpoints`.
    member: Option<(u64, String)>,
}

impl StatusArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let reports = ask_all(&self.cluster).await?;
        match self.output.format {
            TableFormat::Json => output::json(&reports.iter().map(Entry::from).collect::<Vec<_>>())?,
            format => {
                let mut rows: Vec<_> = reports.iter().map(|report| row(report, &reports)).collect();
                let width = terminal::width().filter(|_| format == TableFormat::Table);
                let reasons = if width.is_some() { take_reasons(&mut rows, width) } else { String::new() };
                let headings = [
                    "NAME", "ADDRESS", "STATE", "LEADER", "TERM", "APPLIED", "REVISION", "KEYS", "MEMORY", "HASH",
                    "READY",
                ];
                output::rows_without(&["LEADER", "TERM", "HASH", "APPLIED"], headings, &rows, format)?;
                if !reasons.is_empty() {
                    output::text(&format!("\n{reasons}"))?;
                }
                insecure(&reports).iter().for_each(|line| output::note(format_args!("{line}")));
            }
        }
        if let Some((one, other)) = divergence(&reports) {
            let text = format!(
                "{one} and {other} have the same applied index but different state hashes: one of them has corrupt data"
            );
            return Err(Failure::error(text));
        }
        if reports.iter().all(|report| report.status.is_err()) {
            return Err(Failure::unavailable("no node responded"));
        }
        let (answered, all) = (reports.iter().filter(|report| report.status.is_ok()).count(), reports.len());
        // Skip the outage check if the user limited the query to specific nodes with `routing=single`. The other nodes
        // may still be serving requests.
        if !self.cluster.endpoints.is_single() && is_out_of_service(&reports) {
            let text = format!("the cluster is unavailable: {answered} of {all} nodes responded, but none is ready");
            return Err(Failure::unavailable(text));
        }
        Ok(())
    }
}

/// Returns `true` if some cluster members responded but no node is ready. This usually means that quorum is lost.
fn is_out_of_service(reports: &[Report]) -> bool {
    let mut statuses = reports.iter().filter_map(|report| report.status.as_ref().ok());
    // A node without a cluster ID is still waiting to join, so it is not expected to be ready. Report an outage only if
    // at least one responding node belongs to a cluster.
    statuses.clone().any(|status| !status.cluster_id.is_empty()) && statuses.all(|status| !status.ready)
}

/// Requests the status of every member and every configured endpoint concurrently. Endpoints are included because a
/// member may be reachable only through a forwarded port.
async fn ask_all(cluster: &ClusterArgs) -> Result<Vec<Report>, Failure> {
    // Use the member list only if every member has an address. After a restore from backup, the first node is briefly
    // listed without an address.
    let is_complete =
        |members: &[Member]| !members.is_empty() && members.iter().all(|member| !member.rpc_addr.is_empty());
    let members = if cluster.endpoints.is_single() { Ok(Vec::new()) } else { cluster.client()?.members().await };
    let members =
        members.map(|members| members.into_iter().filter(|member| !member.name.is_empty()).collect::<Vec<_>>());
    let nodes =
        nodes(members.ok().filter(|members| is_complete(members)).unwrap_or_default(), cluster.endpoints.addresses());
    let mut asked = JoinSet::new();
    for (index, node) in nodes.into_iter().enumerate() {
        let client = cluster.client_of(&node.address)?;
        asked.spawn(async move { (index, (node, client.status().await)) });
    }
    let answers: BTreeMap<usize, _> = asked.join_all().await.into_iter().collect();
    Ok(reports(answers.into_values().collect()))
}

/// Returns the nodes to query: all members, plus any endpoints that do not match a member's address.
fn nodes(members: Vec<Member>, endpoints: Vec<String>) -> Vec<Node> {
    let members = members
        .into_iter()
        .map(|Member { node_id, name, rpc_addr, .. }| Node { address: rpc_addr, member: Some((node_id, name)) });
    let mut nodes: Vec<Node> = members.collect();
    for address in endpoints {
        if nodes.iter().all(|node| node.address != address) {
            nodes.push(Node { address, member: None });
        }
    }
    nodes
}

/// Builds one status report per cluster member. If no members are known, builds one per `--endpoints` address.
///
/// A member may be unreachable at its advertised address but respond at an `--endpoints` address, such as a forwarded
/// port. Its report then uses that response.
fn reports(answers: Vec<(Node, Answer)>) -> Vec<Report> {
    let report = |(node, status): (Node, Answer)| {
        let (node_id, name) = node.member.unwrap_or_default();
        Report { address: node.address, node_id, name, status }
    };
    let (members, mut endpoints): (Vec<_>, Vec<_>) = answers.into_iter().partition(|(node, _)| node.member.is_some());
    if members.is_empty() {
        return endpoints.into_iter().map(report).collect();
    }
    let of_member = |(node, status): (Node, Answer)| {
        let node_id = node.member.as_ref().map(|(node_id, _)| *node_id);
        let is_same =
            |(_, status): &(Node, Answer)| status.as_ref().is_ok_and(|status| Some(status.node_id) == node_id);
        match endpoints.iter().position(is_same).filter(|_| status.is_err()) {
            Some(endpoint) => report(endpoints.swap_remove(endpoint)),
            None => report((node, status)),
        }
    };
    members.into_iter().map(of_member).collect()
}

/// Formats `report` as a table row. `all` is used to look up the leader's name.
fn row(report: &Report, all: &[Report]) -> [String; 11] {
    let status = match &report.status {
        Ok(status) => status,
        Err(error) => {
            let mut row: [String; 11] = std::array::from_fn(|_| "-".to_owned());
            if !report.name.is_empty() {
                row[0].clone_from(&report.name);
            }
            row[1] = report.address.clone();
            row[2] = "unreachable".to_owned();
            row[10] = error.to_string();
            return row;
        }
    };
    let mut names = all.iter().map(|other| match &other.status {
        Ok(status) => (status.node_id, &status.name),
        Err(_) => (other.node_id, &other.name),
    });
    let leader = match status.leader_id {
        0 => "none".to_owned(),
        id => names.find(|(other, _)| *other == id).map_or_else(|| id.to_string(), |(_, name)| name.clone()),
    };
    let memory = match status.memory_quota_bytes {
        0 => output::bytes(status.memory_bytes),
        quota => format!("{} of {}", output::bytes(status.memory_bytes), output::bytes(quota)),
    };
    [
        status.name.clone(),
        report.address.clone(),
        status.state.clone(),
        leader,
        status.term.to_string(),
        status.applied_index.to_string(),
        status.revision.to_string(),
        status.keys.to_string(),
        memory,
        match status.state_hash.as_str() {
            "" => "-".to_owned(),
            hash => hash.chars().take(HASH_CHARS).collect(),
        },
        match (status.ready, status.warning.as_str()) {
            (false, "") => format!("no: {}", status.not_ready_reason),
            (false, warning) => format!("no: {}; {warning}", status.not_ready_reason),
            (true, "") => "yes".to_owned(),
            (true, warning) => format!("yes, but {warning}"),
        },
    ]
}

/// Leaves only `yes` or `no` in the READY column, and returns the reasons to print below the table. Long reasons would
/// make the other columns too narrow.
fn take_reasons(rows: &mut [[String; 11]], width: Option<usize>) -> String {
    let mut reasons = String::new();
    for row in rows.iter_mut().filter(|row| row[10] != "yes") {
        let node = if row[0] == "-" { &row[1] } else { &row[0] };
        let (ready, reason) = match row[10].strip_prefix("yes, but ") {
            Some(warning) => ("yes", format!("{node} is ready, but {warning}")),
            None => ("no", format!("{node} is not ready: {}", row[10].trim_start_matches("no: "))),
        };
        reasons.push_str(&wrap("", &reason, 2, width));
        row[10] = ready.to_owned();
    }
    reasons
}

/// Returns a line for each way in which nodes are open to other machines.
fn insecure(reports: &[Report]) -> Vec<String> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for status in reports.iter().filter_map(|report| report.status.as_ref().ok()) {
        status.insecure.split_terminator("; ").for_each(|how| nodes.entry(how).or_default().push(&status.name));
    }
    nodes.iter().map(|(how, names)| format!("insecure ({}): {how}", names.join(", "))).collect()
}

/// Returns the names of two nodes whose data differs even though they have applied the same log entries.
fn divergence(reports: &[Report]) -> Option<(&str, &str)> {
    let mut seen: BTreeMap<(&str, u64), (&str, &str)> = BTreeMap::new();
    for status in reports.iter().filter_map(|report| report.status.as_ref().ok()) {
        // Include the cluster ID, because hashes are only comparable within a cluster.
        let point = (status.cluster_id.as_str(), status.applied_index);
        let (name, hash) = *seen.entry(point).or_insert((&status.name, &status.state_hash));
        if hash != status.state_hash && !status.cluster_id.is_empty() {
            return Some((name, &status.name));
        }
    }
    None
}

/// JSON output for a node's status. IDs are strings, because 64-bit integers can lose precision as JSON numbers.
#[derive(Debug, Serialize)]
struct Entry<'a> {
    address: &'a str,
    /// The name of an unreachable node. `None` if the node responded, because `status` then includes the name.
    #[serde(rename = "name", skip_serializing_if = "Option::is_none")]
    silent: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(flatten)]
    status: Option<Status<'a>>,
}

#[derive(Debug, Serialize)]
struct Status<'a> {
    name: &'a str,
    version: &'a str,
    node_id: String,
    cluster_id: &'a str,
    state: &'a str,
    leader_id: String,
    term: u64,
    last_log_index: u64,
    committed_index: u64,
    applied_index: u64,
    snapshot_index: u64,
    revision: u64,
    keys: u64,
    memory_bytes: u64,
    memory_quota_bytes: u64,
    state_hash: &'a str,
    sessions: u64,
    feature_level: u32,
    ready: bool,
    not_ready_reason: &'a str,
    disk_full: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    warning: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    insecure: &'a str,
}

impl<'a> From<&'a Report> for Entry<'a> {
    fn from(report: &'a Report) -> Self {
        Self {
            address: &report.address,
            silent: Some(report.name.as_str()).filter(|name| report.status.is_err() && !name.is_empty()),
            error: report.status.as_ref().err().map(ToString::to_string),
            status: report.status.as_ref().ok().map(Status::from),
        }
    }
}

impl<'a> From<&'a StatusResponse> for Status<'a> {
    fn from(status: &'a StatusResponse) -> Self {
        Self {
            name: &status.name,
            version: &status.version,
            node_id: status.node_id.to_string(),
            cluster_id: &status.cluster_id,
            state: &status.state,
            leader_id: status.leader_id.to_string(),
            term: status.term,
            last_log_index: status.last_log_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            revision: status.revision,
            keys: status.keys,
            memory_bytes: status.memory_bytes,
            memory_quota_bytes: status.memory_quota_bytes,
            state_hash: &status.state_hash,
            sessions: status.sessions,
            feature_level: status.feature_level,
            ready: status.ready,
            not_ready_reason: &status.not_ready_reason,
            disk_full: status.disk_full,
            warning: &status.warning,
            insecure: &status.insecure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, applied_index: u64, state_hash: &str) -> Report {
        let status = StatusResponse {
            name: name.into(),
            cluster_id: "c".into(),
            applied_index,
            state_hash: state_hash.into(),
            ..StatusResponse::default()
        };
        Report { address: format!("{name}:8400"), node_id: 0, name: name.into(), status: Ok(status) }
    }

    fn down(name: &str) -> Report {
        let status = Err(Error::Unavailable("refused".into()));
        Report { address: "d:1".into(), node_id: 0, name: name.into(), status }
    }

    #[test]
    fn hashes_are_compared_only_at_same_applied_index() {
        assert_eq!(divergence(&[node("a", 1, "x"), node("b", 2, "y"), node("c", 1, "x"), down("d")]), None);
        assert_eq!(divergence(&[node("a", 1, "x"), node("b", 2, "y"), node("c", 1, "z")]), Some(("a", "c")));
    }

    #[test]
    fn cluster_is_out_of_service_if_no_member_is_ready() {
        let with = |change: fn(&mut StatusResponse)| {
            let mut report = node("a", 1, "x");
            report.status.as_mut().map(change).expect("a status");
            report
        };
        let (ready, lone) = (with(|status| status.ready = true), with(|_| {}));
        let newcomer = with(|status| status.cluster_id = String::new());
        assert!(!is_out_of_service(&[ready, node("b", 1, "x")]) && !is_out_of_service(&[newcomer]));
        assert!(is_out_of_service(&[lone]) && !is_out_of_service(&[]));
    }

    #[test]
    fn an_unreachable_node_keeps_its_row() {
        let row = row(&down("d"), &[]);
        assert_eq!((row[0].as_str(), row[1].as_str(), row[2].as_str()), ("d", "d:1", "unreachable"));
        assert!(row[10].contains("refused"));
        let json = |name| serde_json::to_string(&Entry::from(&down(name))).expect("JSON");
        assert_eq!(json(""), r#"{"address":"d:1","error":"unavailable: refused"}"#);
        assert_eq!(json("d"), r#"{"address":"d:1","name":"d","error":"unavailable: refused"}"#);
    }

    #[test]
    fn reasons_move_below_the_table() {
        let mut rows = [row(&down("d"), &[])];
        assert_eq!(take_reasons(&mut rows, Some(30)), "d is not ready: unavailable:\n  refused\n");
        assert_eq!(rows[0][10], "no");
    }

    #[test]
    fn endpoint_response_replaces_unreachable_member() {
        let member = |node_id, name: &str| {
            let rpc_addr = format!("{name}:8400");
            Member { node_id, name: name.into(), rpc_addr, ..Member::default() }
        };
        let endpoints = || vec!["localhost:1".to_owned(), "c:8400".to_owned()];
        let asked =
            nodes([(1, "a"), (2, "b"), (3, "c")].map(|(node_id, name)| member(node_id, name)).into(), endpoints());
        let addresses: Vec<_> = asked.iter().map(|node| node.address.as_str()).collect();
        assert_eq!(addresses, ["a:8400", "b:8400", "c:8400", "localhost:1"]);

        let unavailable = || Err(Error::Unavailable(String::new()));
        let status = |node_id| Ok(StatusResponse { node_id, ..StatusResponse::default() });
        let told = |answers: [Answer; 4]| {
            let reports = reports(asked.iter().cloned().zip(answers).collect());
            reports.into_iter().map(|report| (report.address, report.status.is_ok())).collect::<Vec<_>>()
        };
        let expect = |rows: [(&str, bool); 3]| rows.map(|(address, is_up)| (address.to_owned(), is_up));
        let forwarded = told([unavailable(), unavailable(), unavailable(), status(2)]);
        assert_eq!(forwarded, expect([("a:8400", false), ("localhost:1", true), ("c:8400", false)]));
        let direct = told([status(1), status(2), unavailable(), status(2)]);
        assert_eq!(direct, expect([("a:8400", true), ("b:8400", true), ("c:8400", false)]));

        let alone = nodes(Vec::new(), endpoints()).into_iter().map(|node| (node, unavailable()));
        assert_eq!(reports(alone.collect()).len(), 2);
    }
}
