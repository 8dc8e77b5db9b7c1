//! Reads and writes the files of `etcdctl snapshot save`, for etcd 3.4 to 3.7. The reader loads the whole file into
//! memory. The writer, [`EtcdExport`], streams it.
//!
//! The file is etcd's database followed by its SHA-256 hash. The bucket `key` has every change since the last
//! compaction, ordered by revision.

mod access;
mod bolt;
mod bolt_writer;
mod ends;
mod export;
mod leases;
mod members;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_node::Limits;
use mokv_proto::etcd::etcdserverpb::{AlarmMember, AlarmType};
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_proto::internal;
use mokv_proto::internal::access_rules::Mode;
use mokv_store::access::Rules;
use mokv_store::{KeyRange, Loaded};
use prost::Message;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

pub use self::access::{etcd_permission, shows_root};
use self::bolt::Bolt;
pub(super) use self::bolt::has_magic as is_snapshot;
pub use self::export::EtcdExport;
pub use self::members::SnapshotMember;

/// A database is a multiple of this size, which tells whether a hash follows it.
const SECTOR_BYTES: usize = 512;

/// Length of a change's key in the bucket `key`: its revision, `_`, and its number within the revision.
const CHANGE_KEY_BYTES: usize = 17;

/// The contents of etcd's snapshot.
pub(super) struct Converted {
    pub(super) state: Loaded,
    pub(super) members: Vec<SnapshotMember>,
    /// ID of the mökv cluster that wrote the snapshot. Empty if etcd wrote it.
    pub(super) source: String,
    /// What differs from etcd, and what the operator has to do about it.
    pub(super) notes: Vec<String>,
}

/// Converts a snapshot. The error completes a sentence that begins with the file's name.
pub(super) fn convert(file: &[u8]) -> Result<Converted, String> {
    if file.len() % SECTOR_BYTES != SHA256_OUTPUT_LEN {
        return Err(
            "is etcd's database without its checksum. It was cut short, or copied from a data directory, where \
                    it can lack the latest writes. Create it with `etcdctl snapshot save`"
                .into(),
        );
    }
    let (database, hash) = file.split_at(file.len() - SHA256_OUTPUT_LEN);
    let damaged = |why: &str| format!("is a damaged snapshot of etcd, because {why}: use another one");
    if digest(&SHA256, database).as_ref() != hash {
        return Err(damaged("its checksum is wrong"));
    }
    let mut notes = Vec::new();
    let Contents { revision, time_ms, pairs, leases, rules, members } =
        Contents::read(database, &mut notes).ok_or_else(|| damaged("its pages cannot be read"))?;
    let encoded = rules.encode().map_err(|error| format!("cannot be restored, because {error}"))?;
    let access =
        internal::Access { version: 1, enforced: rules.mode() == Mode::On, rules: encoded, token_key: Bytes::new() };
    let state = Loaded::of_other_store(revision, pairs.into_values(), &leases, access);
    let (source, purges) = read_source(database, revision).unwrap_or_default();
    let purges = internal::Purges::decode(purges).map_err(|_| damaged("its list of purged keys is invalid"))?;
    Ok(Converted {
        source: String::from_utf8_lossy(source).into_owned(),
        state: state.ok_or_else(|| damaged("its leases are invalid"))?.with_purges(purges).with_time(time_ms),
        members,
        notes,
    })
}

/// Returns the ID of the mökv cluster that wrote `database`, and its encoded list of purges. Returns `None` if etcd wrote
/// the database, or has added revisions since. The cluster's backup would not match those revisions.
fn read_source(database: &[u8], revision: u64) -> Option<(&[u8], &[u8])> {
    let bolt = Bolt::open(database)?;
    let [(_, cluster_id), (_, written_at)] = bolt.bucket(export::SOURCE_BUCKET)?[..] else { return None };
    let purges = bolt.bucket(export::PURGES_BUCKET)?.pop().map_or(&[][..], |(_, purges)| purges);
    (written_at == revision.to_string().as_bytes()).then_some((cluster_id, purges))
}

/// Fuzzes the conversion of etcd's database. Appends the right checksum, because a fuzzer cannot guess it.
#[cfg(fuzzing)]
pub fn fuzz_etcd_snapshot(database: &[u8]) {
    let mut file = database.to_vec();
    file.resize(file.len().next_multiple_of(SECTOR_BYTES), 0);
    file.extend_from_slice(digest(&SHA256, &file).as_ref());
    drop(convert(&file));
}

struct Contents {
    revision: u64,
    /// The Unix time from which the TTLs of `pairs` count, or 0 if it is unknown.
    time_ms: u64,
    pairs: BTreeMap<Bytes, internal::Pair>,
    leases: Vec<internal::Lease>,
    rules: Rules,
    members: Vec<SnapshotMember>,
}

impl Contents {
    fn read(database: &[u8], notes: &mut Vec<String>) -> Option<Self> {
        let bolt = Bolt::open(database)?;
        let revision_of = |key: &[u8]| key.first_chunk().copied().map(u64::from_be_bytes);
        let (mut revision, mut pairs) = (1, BTreeMap::new());
        let (ends, time_ms) = ends::read(&bolt)?;
        let mut replaced_leases = BTreeSet::new();
        for (change, value) in bolt.bucket("key")? {
            revision = revision.max(revision_of(change)?);
            let mut pair = pair(KeyValue::decode(value).ok()?);
            if let Some(end) = ends.get(change) {
                pair.deadline_ms = end.to_wire();
                replaced_leases.insert(std::mem::take(&mut pair.lease_id));
            }
            // The key of a deletion has one more byte. `etcdutl` records a bumped revision as a change without a key.
            match change.len() > CHANGE_KEY_BYTES || pair.key.is_empty() {
                true => pairs.remove(&pair.key),
                false => pairs.insert(pair.key.clone(), pair),
            };
        }
        // If the latest changes were deletions, a compaction may have removed every trace of their revisions.
        for (name, value) in bolt.bucket("meta")? {
            if name.ends_with(b"CompactRev") {
                revision = revision.max(revision_of(value)?);
            }
        }
        note_alarms(&bolt, notes)?;
        note_oversized(&pairs, notes);
        let used_leases: BTreeSet<u64> = pairs.values().map(|pair| pair.lease_id).collect();
        let mut leases = leases::read(&bolt)?;
        leases.retain(|lease| used_leases.contains(&lease.lease_id) || !replaced_leases.contains(&lease.lease_id));
        let ids: BTreeSet<u64> = leases.iter().map(|lease| lease.lease_id).chain([0]).collect();
        let orphans =
            pairs.values_mut().filter(|pair| !ids.contains(&pair.lease_id)).map(|pair| pair.lease_id = 0).count();
        if orphans > 0 {
            notes.push(format!("{orphans} keys name a lease that does not exist. As in etcd, they never expire"));
        }
        Some(Self {
            revision,
            time_ms,
            pairs,
            leases,
            rules: access::read(&bolt, notes)?,
            members: members::read(&bolt)?,
        })
    }
}

fn decode_all<M: Message + Default>(bolt: &Bolt<'_>, bucket: &str) -> Option<Vec<M>> {
    bolt.bucket(bucket)?.into_iter().map(|(_, value)| M::decode(value).ok()).collect()
}

fn pair(KeyValue { key, create_revision, mod_revision, version, value, lease }: KeyValue) -> internal::Pair {
    let [create_revision, mod_revision, version, lease_id] =
        [create_revision, mod_revision, version, lease].map(i64::cast_unsigned);
    internal::Pair { key, value, create_revision, mod_revision, version, lease_id, ..internal::Pair::default() }
}

/// Adds a note for each of etcd's alarms. Returns `None` if the file is damaged.
fn note_alarms(bolt: &Bolt<'_>, notes: &mut Vec<String>) -> Option<()> {
    for (key, _) in bolt.bucket("alarm")? {
        let alarm = AlarmMember::decode(key).ok()?;
        let (kind, member) = (alarm.alarm(), alarm.member_id);
        let advice =
            if kind == AlarmType::Corrupt { ". Make sure that the snapshot is from a healthy member" } else { "" };
        notes.push(format!("the alarm {} of member {member:x} is not restored{advice}", kind.as_str_name()));
    }
    Some(())
}

fn note_oversized(pairs: &BTreeMap<Bytes, internal::Pair>, notes: &mut Vec<String>) {
    let limits = Limits::default();
    let mut oversized = pairs.values().filter(|pair| limits.check_pair(pair.key.len(), pair.value.len()).is_err());
    if let Some(first) = oversized.next() {
        notes.push(format!(
            "some pairs exceed the default size limits, such as {} ({} in total). They are restored, but writing them \
             again fails. For large values, raise max-request-bytes",
            KeyRange::key(first.key.clone()).in_words(),
            1 + oversized.count()
        ));
    }
}
