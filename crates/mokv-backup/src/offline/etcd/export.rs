//! Streams a checkpoint of the store in the file format of `etcdctl snapshot save`.
//!
//! The file has no history before the checkpoint's revision. It omits the storage version, so that every etcd release
//! accepts it.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use mokv_proto::etcd::mvccpb::KeyValue;
use mokv_store::access::Access;
use mokv_store::{Checkpoint, Deadline, Now, Pair, PairsByRevision};
use prost::Message;
use ring::digest::{Context, SHA256};

use super::bolt_writer::{Entries, Layout, NewEntry, Nodes, head};
use super::leases::{self, TtlLeases};
use super::members::{self, SnapshotMember};
use super::{access, ends};

/// etcd's default for `--quota-backend-bytes`.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

/// The bucket that records where a snapshot came from: the mökv cluster's ID, and the store's revision at the time.
/// etcd ignores the bucket, but copies it into its own snapshots.
pub(super) const SOURCE_BUCKET: &str = "mokv_source";

/// The bucket that holds the list of purged keys, as one `Purges` message. etcd ignores it.
pub(super) const PURGES_BUCKET: &str = "mokv_purges";

/// A snapshot in etcd's format that is ready to be sent. It reads the keys and values from a checkpoint of the store,
/// instead of copying them.
pub struct EtcdExport {
    checkpoint: Checkpoint,
    pairs: PairsByRevision,
    ttls: TtlLeases,
    /// Whether any key has an absolute expiry time.
    has_ends: bool,
    access: Access,
    members: Vec<SnapshotMember>,
    cluster_id: Option<String>,
    layout: Layout,
}

impl EtcdExport {
    /// Sorts the keys and computes the file size, which can take seconds. Remaining TTLs are measured from `now`.
    pub fn prepare(checkpoint: Checkpoint, members: Vec<SnapshotMember>, cluster_id: Option<String>, now: Now) -> Self {
        let (pairs, access) = (PairsByRevision::of(&checkpoint), checkpoint.access());
        let ttls = TtlLeases::new(&checkpoint, &pairs, now);
        let has_ends = pairs.iter().any(|pair| matches!(pair.record.deadline, Some(Deadline::Absolute(_))));
        let mut export =
            Self { checkpoint, pairs, ttls, has_ends, access, members, cluster_id, layout: Layout::default() };
        export.layout = export.nodes().measure();
        export
    }

    /// Returns the size of the file without its checksum.
    pub fn database_bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Returns warnings about data that etcd's format cannot represent.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        access::note_losses(self.access.rules(), &mut notes);
        leases::note_losses(&self.checkpoint, &self.ttls, &mut notes);
        if self.has_ends {
            notes.push("keys with an absolute end outlive it in etcd. A restore into mökv keeps the end".into());
        }
        let bytes = self.database_bytes();
        if bytes > ETCD_QUOTA_BYTES {
            notes.push(format!("the file exceeds etcd's default quota: set --quota-backend-bytes above {bytes} there"));
        }
        notes
    }

    /// Returns the file as lazily encoded chunks. The last chunk is the checksum.
    pub fn pieces(&self) -> impl Iterator<Item = Bytes> + Send {
        let (mut pages, mut hash) = (iter::once(head(self.layout)).chain(self.nodes()), Some(Context::new(&SHA256)));
        iter::from_fn(move || match pages.next() {
            Some(piece) => {
                hash.as_mut()?.update(&piece);
                Some(piece.into())
            }
            None => Some(Bytes::copy_from_slice(hash.take()?.finish().as_ref())),
        })
    }

    /// Returns the store's revision, but at least 1, because etcd starts at revision 1.
    fn revision(&self) -> u64 {
        self.checkpoint.revision().max(1)
    }

    fn nodes(&self) -> Nodes<'_> {
        let listed = |entries: Vec<NewEntry>| -> Entries<'_> { Box::new(entries.into_iter()) };
        let compaction = ["finishedCompactRev", "scheduledCompactRev"];
        let mut buckets = BTreeMap::from([
            ("alarm", listed(Vec::new())),
            ("auth", listed(access::write_status(&self.access))),
            ("authRoles", listed(access::write_roles(self.access.rules()))),
            ("authUsers", listed(access::write_users(self.access.rules()))),
            ("cluster", listed(Vec::new())),
            ("key", self.changes()),
            ("lease", leases::write(&self.checkpoint, &self.ttls)),
            ("members", listed(members::write(&self.members))),
            ("members_removed", listed(Vec::new())),
            ("meta", listed(compaction.map(|name| (name.into(), change_key(self.revision(), 0))).into())),
        ]);
        if self.has_ends {
            buckets.insert(ends::BUCKET, ends::write(self.keyed_pairs()));
        }
        let logged = self.checkpoint.logged_time();
        if logged.unix_ms > 0 {
            buckets.insert(ends::TTLS_BUCKET, ends::write_ttls(self.keyed_pairs(), logged));
        }
        if let Some(id) = &self.cluster_id {
            let source = [("cluster_id", id.clone()), ("revision", self.revision().to_string())];
            buckets.insert(SOURCE_BUCKET, listed(source.map(|(name, value)| (name.into(), value.into())).into()));
        }
        if let Some(purges) = self.checkpoint.purges().filter(|purges| purges.count > 0) {
            buckets.insert(PURGES_BUCKET, listed(vec![("purges".into(), purges.encode_to_vec())]));
        }
        Nodes::new(buckets)
    }

    /// Returns all key-value pairs in revision order. Each comes with its encoded revision, under which etcd stores it.
    fn keyed_pairs(&self) -> impl Iterator<Item = (Vec<u8>, Pair)> + Send {
        let (mut revision, mut number) = (0, 0);
        self.pairs.iter().map(move |pair| {
            number = if pair.record.mod_revision == revision { number + 1 } else { 0 };
            revision = pair.record.mod_revision;
            (change_key(revision, number), pair)
        })
    }

    /// Encodes all key-value pairs as etcd stores them.
    fn changes(&self) -> Entries<'_> {
        let puts = self.keyed_pairs().map(move |(change, Pair { key, record })| {
            let [create_revision, mod_revision, version, lease] =
                [record.create_revision, record.mod_revision, record.version, self.ttls.lease_of(&record)]
                    .map(u64::cast_signed);
            let pair = KeyValue { key, create_revision, mod_revision, version, value: record.value, lease };
            (change, pair.encode_to_vec())
        });
        // `etcdutl` reads the store's revision from the last change in the file. If no key has the current revision,
        // append a dummy deletion at that revision. Clients never see the deletion, because its key is empty.
        let deletion = ([change_key(self.revision(), 0), b"t".into()].concat(), Vec::new());
        Box::new(puts.chain((self.pairs.last_revision() < self.revision()).then_some(deletion)))
    }
}

/// Encodes a database key from a revision and etcd's sub-revision, which orders the changes of one transaction.
fn change_key(revision: u64, number: u64) -> Vec<u8> {
    [revision, number].map(u64::to_be_bytes).join(&b'_')
}
