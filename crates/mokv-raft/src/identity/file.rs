//! Format of the `identity` file, a small text file that is always replaced atomically.
//!
//! ```text
//! # mökv node identity. Do not edit or copy: see docs/storage.md
//! format-version = 1
//! node-id = 5577006791947779410
//! cluster-id = 0f2c9a4be67d4c5e9a3b1d2c4e5f6071
//! name = node-0
//! incarnation = 2
//! starts = 8c1f0a64e2b95d37 03d2c8e1b7f4a695
//! crc32 = 3f9a01c2
//! ```
//!
//! - `cluster-id` is added when the node joins a cluster and never changes afterwards.
//! - `incarnation` counts the node's starts. `starts` lists the random IDs of the most recent ones, oldest first
//!   ([`IncarnationHistory`]). Both are absent before the first start.
//! - `refused = REASON` keeps the node from starting again, for example because the directory is a stale copy.
//! - `generation = 2` means that this is the second node to use the directory. Its data is in `log-2` and
//!   `snapshots-2`.
//! - `source-cluster-id = ID` is the cluster that this cluster was restored or recovered from. `grown = true` means
//!   that other members have joined since.
//! - `left-pod = UID` is the pod in which the previous node left its cluster.
//! - `promise-ms = 25` is the longest promise for a read lease that this node has ever been set up to make.
//! - `reported-term = 7` is a term that this node did not know until another member reported it in a startup check.
//! - `early-change = KIND ID TIME CONFIRMED ADDRESS URL...` is a membership change that `fd0b142` had yet to apply.
//! - `crc32` covers all preceding lines.
//!
//! See [`promise`](super::promise) for the fields used while a new cluster is forming.

use std::fmt::Write;
use std::time::Duration;

use mokv_base::types::{IncarnationHistory, NodeId};

use super::promise::Pledge;

const FORMAT_VERSION: u32 = 1;
const HEADER: &str = "# mökv node identity. Do not edit or copy: see docs/storage.md";

/// Describes the source of a restored or recovered cluster's data. Stored by the cluster's first member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// ID of the cluster that the data came from.
    pub source_cluster_id: String,
    /// Whether the new cluster has ever had more than one member.
    pub has_grown: bool,
}

/// The persistent identity of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Randomly generated ID of the node. Never zero.
    pub node_id: NodeId,
    /// ID of the node's cluster, or `None` if the node has not joined one.
    pub cluster_id: Option<String>,
    /// The name that the node was last started with.
    pub name: String,
    /// The node's state in the protocol for forming a new cluster.
    pub pledge: Pledge,
    /// Starts at 1 and increases each time this data directory is reused for a node with a new ID.
    pub generation: u32,
    /// History of the node's recent starts.
    pub incarnations: IncarnationHistory,
    /// If set, the reason why this data directory must never be used again.
    pub refused: Option<String>,
    /// Source of the cluster's data. Set only on the first member of a restored or recovered cluster.
    pub origin: Option<Origin>,
    /// UID of the Kubernetes pod that was running when the node left its cluster and had to start over with a new ID.
    ///
    /// The node does not rejoin automatically while it runs in this pod, because its removal may have been deliberate.
    /// An operator can still add it.
    pub left_pod: Option<String>,
    /// The longest promise for a read lease that this node may have made. After a restart, it waits that long before it
    /// acknowledges entries.
    pub longest_promise: Duration,
    /// The highest term that other members have reported in a startup check (`mokv_cluster::rejoin_check`). This node
    /// may have voted in that term, and then lost the vote in a disk rollback.
    pub reported_term: Option<u64>,
    /// The `early-change` lines. A node under etcd's flags logs them, and deletes them once its log has peer URLs.
    pub early_changes: Vec<String>,
}

impl Identity {
    /// Creates the identity of a new node that has not joined a cluster.
    pub fn new(node_id: NodeId, name: String) -> Self {
        let (pledge, incarnations) = (Pledge::default(), IncarnationHistory::default());
        let (origin, left_pod, longest_promise) = (None, None, Duration::ZERO);
        Self {
            node_id,
            cluster_id: None,
            name,
            pledge,
            generation: 1,
            incarnations,
            refused: None,
            origin,
            left_pod,
            longest_promise,
            reported_term: None,
            early_changes: Vec::new(),
        }
    }
}

pub(super) fn encode(identity: &Identity) -> String {
    let mut text = format!("{HEADER}\nformat-version = {FORMAT_VERSION}\nnode-id = {}\n", identity.node_id);
    if let Some(cluster_id) = &identity.cluster_id {
        text.push_str(&format!("cluster-id = {cluster_id}\n"));
    }
    text.push_str(&format!("name = {}\n", identity.name));
    if identity.generation > 1 {
        text.push_str(&format!("generation = {}\n", identity.generation));
    }
    if let Some(Origin { source_cluster_id, has_grown }) = &identity.origin {
        text.push_str(&format!("source-cluster-id = {source_cluster_id}\n"));
        if *has_grown {
            text.push_str("grown = true\n");
        }
    }
    identity.pledge.encode(&mut text);
    let incarnations = &identity.incarnations;
    if !incarnations.numbers().is_empty() {
        let numbers: Vec<String> = incarnations.numbers().iter().map(|number| format!("{number:016x}")).collect();
        text.push_str(&format!("incarnation = {}\nstarts = {}\n", incarnations.start().incarnation, numbers.join(" ")));
    }
    if let Some(reason) = &identity.refused {
        text.push_str(&format!("refused = {reason}\n"));
    }
    if let Some(uid) = &identity.left_pod {
        text.push_str(&format!("left-pod = {uid}\n"));
    }
    if !identity.longest_promise.is_zero() {
        text.push_str(&format!("promise-ms = {}\n", identity.longest_promise.as_micros().div_ceil(1000)));
    }
    if let Some(term) = identity.reported_term {
        text.push_str(&format!("reported-term = {term}\n"));
    }
    for change in &identity.early_changes {
        text.push_str(&format!("early-change = {change}\n"));
    }
    let crc = crc32fast::hash(text.as_bytes());
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, "crc32 = {crc:08x}");
    text
}

/// An error while parsing the identity file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// The file is corrupt or was edited outside mökv.
    Damaged(&'static str),
    /// The file uses a newer format version than this release supports.
    NewerVersion(u32),
}

pub(super) fn decode(bytes: &[u8]) -> Result<Identity, DecodeError> {
    let damaged = DecodeError::Damaged;
    let text = std::str::from_utf8(bytes).map_err(|_| damaged("the file is not valid UTF-8"))?;
    let lines = text.strip_suffix('\n').and_then(|text| text.rsplit_once('\n'));
    let (body, crc) = lines.ok_or_else(|| damaged("the file is truncated"))?;
    let crc = crc.strip_prefix("crc32 = ").ok_or_else(|| damaged("the file is truncated"))?;
    let fields = |name: &'static str| {
        let lines = body.lines().filter_map(|line| line.split_once(" = "));
        lines.filter(move |(found, _)| *found == name).map(|(_, value)| value)
    };
    let field = |name| fields(name).next();
    // Check the version before the checksum, because a newer release may use a different format for the rest of the
    // file.
    let version: u32 = field("format-version")
        .and_then(|version| version.parse().ok())
        .ok_or_else(|| damaged("the format version is missing"))?;
    if version > FORMAT_VERSION {
        return Err(DecodeError::NewerVersion(version));
    }
    if crc != format!("{:08x}", crc32fast::hash(&bytes[..body.len() + 1])) {
        return Err(damaged("the checksum does not match"));
    }
    let node_id = field("node-id").and_then(|id| id.parse().ok()).filter(|id| *id != 0);
    // The `incarnation` and `starts` fields are optional, because early releases did not write them.
    let incarnation = field("incarnation").map_or(Some(0), |incarnation| incarnation.parse().ok());
    let starts = field("starts").unwrap_or_default().split_whitespace();
    let numbers = starts.map(|number| u64::from_str_radix(number, 16)).collect::<Result<Vec<_>, _>>().ok();
    let incarnations = incarnation
        .zip(numbers)
        .and_then(|(incarnation, numbers)| IncarnationHistory::from_parts(incarnation, numbers));
    Ok(Identity {
        node_id: node_id.ok_or_else(|| damaged("the node ID is missing"))?,
        cluster_id: field("cluster-id").map(str::to_owned),
        name: field("name").unwrap_or_default().to_owned(),
        pledge: Pledge::decode(fields).ok_or_else(|| damaged("the bootstrap state is invalid"))?,
        generation: field("generation")
            .map_or(Some(1), |generation| generation.parse().ok())
            .ok_or_else(|| damaged("the generation is invalid"))?,
        incarnations: incarnations.ok_or_else(|| damaged("the incarnation history is invalid"))?,
        refused: field("refused").map(str::to_owned),
        origin: field("source-cluster-id").map(|source_cluster_id| Origin {
            source_cluster_id: source_cluster_id.to_owned(),
            has_grown: field("grown").is_some(),
        }),
        left_pod: field("left-pod").map(str::to_owned),
        longest_promise: field("promise-ms")
            .map_or(Some(0), |millis| millis.parse().ok())
            .map(Duration::from_millis)
            .ok_or_else(|| damaged("the length of the promise is invalid"))?,
        reported_term: field("reported-term")
            .map(str::parse)
            .transpose()
            .map_err(|_| damaged("the reported term is invalid"))?,
        early_changes: fields("early-change").map(str::to_owned).collect(),
    })
}

#[cfg(test)]
mod tests {
    use mokv_base::types::NodeAddress;

    use super::super::promise::{InitialMember, Proposal};
    use super::*;

    /// Identity files from early releases have no incarnation fields and must still load.
    #[test]
    fn missing_incarnation_defaults_to_zero() {
        let body = format!("{HEADER}\nformat-version = 1\nnode-id = 7\nname = a\n");
        let text = format!("{body}crc32 = {:08x}\n", crc32fast::hash(body.as_bytes()));
        let identity = decode(text.as_bytes()).expect("decode");
        assert_eq!((identity.node_id, identity.incarnations), (7, IncarnationHistory::default()));
    }

    #[test]
    fn detects_corruption_and_truncation() {
        let initial_member = |id, turn| {
            let node = NodeAddress { id, name: format!("node-{id}"), rpc_addr: format!("[fd00::{id}]:8400") };
            InitialMember { node, turn }
        };
        let proposal =
            Proposal { cluster_id: "0a".repeat(16), initial_members: vec![initial_member(7, 2), initial_member(8, 0)] };
        let pledge = Pledge { turn: 3, promise: Some(proposal) };
        let incarnations = IncarnationHistory::default().next(11).next(u64::MAX);
        let identity = Identity {
            longest_promise: Duration::from_millis(25),
            reported_term: Some(7),
            early_changes: vec!["3 8 0 true  ".into(), "1 9 5 true m9:2379 http://m9:2380".into()],
            node_id: 7,
            cluster_id: Some("c".into()),
            name: "a = b".into(),
            pledge,
            generation: 2,
            incarnations,
            refused: Some("an old = copy".into()),
            origin: Some(Origin { source_cluster_id: "b".into(), has_grown: true }),
            left_pod: Some("0d5f0c1e-8f0a".into()),
        };
        let text = encode(&identity);
        assert_eq!(decode(text.as_bytes()).expect("decode"), identity);
        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err(), "byte {at}");
            assert!(decode(&text.as_bytes()[..at]).is_err(), "cut at {at}");
        }
        let newer = text.replace("format-version = 1", "format-version = 2");
        assert_eq!(decode(newer.as_bytes()), Err(DecodeError::NewerVersion(2)));
    }
}
