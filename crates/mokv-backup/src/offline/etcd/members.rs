//! Reads and writes the `members` bucket of an etcd snapshot, which holds one JSON object per member.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::bolt::Bolt;
use super::bolt_writer::NewEntry;

/// A member of the cluster in which a snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMember {
    /// The ID that `etcdctl member list` shows.
    pub id: u64,
    /// The member's name. Empty if the member had been added but not yet started.
    pub name: String,
    /// The URLs at which the other members reach this one.
    pub peer_urls: Vec<String>,
    /// Whether the member has no vote.
    pub is_learner: bool,
}

/// Returns the members, or `None` if the file is damaged.
pub(super) fn read(bolt: &Bolt<'_>) -> Option<Vec<SnapshotMember>> {
    bolt.bucket("members")?.into_iter().map(|(_, json)| decode(json)).collect()
}

fn decode(json: &[u8]) -> Option<SnapshotMember> {
    let member: Value = serde_json::from_slice(json).ok()?;
    // Use defaults for missing fields, because etcd omits fields that are empty or false.
    let urls = member["peerURLs"].as_array().into_iter().flatten();
    Some(SnapshotMember {
        id: member["id"].as_u64()?,
        name: member["name"].as_str().unwrap_or_default().into(),
        peer_urls: urls.map(|url| url.as_str().map(String::from)).collect::<Option<_>>()?,
        is_learner: member["isLearner"] == true,
    })
}

/// Encodes the members for etcd's `members` bucket.
pub(super) fn write(members: &[SnapshotMember]) -> Vec<NewEntry> {
    let entries = members.iter().map(|SnapshotMember { id, name, peer_urls, is_learner }| {
        let member = json!({ "id": id, "name": name, "peerURLs": peer_urls, "isLearner": is_learner });
        (format!("{id:x}").into_bytes(), member.to_string().into_bytes())
    });
    entries.collect::<BTreeMap<_, _>>().into_iter().collect()
}
