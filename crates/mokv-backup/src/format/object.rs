//! Encoding of backup objects, which hold either log entries or one part of a snapshot. Objects are compressed with
//! gzip, whose checksum detects corruption.

use std::io::{self, Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{self, BackupHead, BatchOutline, SnapshotHead};
use mokv_raft::snapshot::codec::{Block, DecodeError, Decoder, Encoder, ItemTooLarge};
use mokv_raft::types::{Entry, LogId, entry_from_proto, entry_to_proto, log_id_to_proto};
use mokv_store::StateHash;
use mokv_store::command::{Batch, Group, Op};
use openraft::EntryPayload;
use prost::Message;

/// Format version of log objects. This release writes this version and rejects newer ones.
const VERSION: u32 = 1;

/// Target size of a snapshot part after compression.
const PART_BYTES: usize = 4 << 20;

/// Maximum number of bytes to preallocate for decompressing a log object. The size that the object declares cannot be
/// trusted until its checksum has been verified.
const RESERVED_BYTES_MAX: usize = 16 << 20;

/// The decoded contents of a log object in the backup.
pub(crate) struct LogObject {
    pub(crate) entries: Vec<Entry>,
    /// Hash of the store's contents after the last entry was applied, if the leader recorded one.
    pub(crate) state_hash: Option<StateHash>,
}

/// Encodes applied log entries as a compressed backup object, omitting the token signing key.
pub(crate) fn encode_log(
    previous: Option<&LogId>,
    entries: &[Entry],
    state_hash: Option<StateHash>,
) -> io::Result<Bytes> {
    let head = BackupHead {
        version: VERSION,
        previous: previous.map(log_id_to_proto),
        state_hash: state_hash.map(|hash| Bytes::copy_from_slice(&hash.to_bytes())).unwrap_or_default(),
    };
    let mut plain = head.encode_length_delimited_to_vec();
    for entry in entries {
        let entry = match &entry.payload {
            EntryPayload::Normal(batch) => {
                Entry { log_id: entry.log_id, payload: EntryPayload::Normal(without_secrets(batch)?) }
            }
            _ => entry.clone(),
        };
        entry_to_proto(&entry).encode_length_delimited(&mut plain).expect("a Vec grows as needed");
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&plain)?;
    encoder.finish().map(Bytes::from)
}

pub(crate) fn decode_log(bytes: &[u8]) -> Result<LogObject, String> {
    // Allocate the buffer once, because a growing buffer would waste memory.
    let mut plain = Vec::with_capacity((uncompressed_size(bytes) as usize).min(RESERVED_BYTES_MAX));
    GzDecoder::new(bytes).read_to_end(&mut plain).map_err(|error| error.to_string())?;
    let mut rest = Bytes::from(plain);
    let head = BackupHead::decode_length_delimited(&mut rest).map_err(|error| error.to_string())?;
    if head.version != VERSION {
        return Err(format!("format version {} needs a newer release of mökv", head.version));
    }
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let entry = internal::Entry::decode_length_delimited(&mut rest).map_err(|error| error.to_string())?;
        entries.push(entry_from_proto(entry).map_err(|error| error.to_string())?);
    }
    let state_hash = head.state_hash.as_ref().try_into().ok().map(StateHash::from_bytes);
    Ok(LogObject { entries, state_hash })
}

/// Returns the uncompressed size of a gzip file, as recorded in its last four bytes.
pub(crate) fn uncompressed_size(bytes: &[u8]) -> u64 {
    bytes.last_chunk().map_or(0, |size| u32::from_le_bytes(*size).into())
}

/// Returns a copy of `batch` without the token signing key. Otherwise anyone who can read the backup could impersonate
/// any user.
fn without_secrets(batch: &Batch) -> Result<Batch, prost::DecodeError> {
    let outline = BatchOutline::decode(batch.encoded().clone())?;
    if outline.commands.iter().all(|command| command.set_access.is_none()) || mutant!(BackupKeepsSecret) {
        return Ok(batch.clone());
    }
    let (time, mut commands) = batch.decode()?;
    for command in &mut commands {
        if let Some(Op::SetAccess(set)) = &mut command.op {
            set.access.iter_mut().for_each(|access| access.token_key.clear());
        }
    }
    Ok(Batch::of_groups(&[Group::new(&commands)], time))
}

/// Splits a snapshot file into compressed parts, omitting the token signing key. Decompressing and concatenating the
/// parts yields a valid input file for `mokv snapshot restore`.
#[derive(Default)]
pub(crate) struct PartWriter {
    decoder: Decoder,
    encoder: Option<Encoder>,
    packed: Packed,
}

/// Compression buffer for the snapshot part that is currently being written.
struct Packed(GzEncoder<Vec<u8>>);

impl Default for Packed {
    fn default() -> Self {
        Self(GzEncoder::new(Vec::new(), Compression::fast()))
    }
}

/// An error while converting a snapshot file into backup parts.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    TooLarge(#[from] ItemTooLarge),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl PartWriter {
    /// Consumes the next chunk of the snapshot file. Returns a compressed part once enough data has accumulated.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Option<Bytes>, CopyError> {
        self.decoder.push(bytes);
        while let Some(block) = self.decoder.next_block()? {
            match block {
                Block::Head(head) => self.encoder = Some(Encoder::new(&without_token_key(*head))?),
                Block::Leases(leases) => {
                    for lease in leases {
                        let more = self.encoder.as_mut().map(|encoder| encoder.lease(&lease?).map_err(CopyError::from));
                        self.pack(more.transpose()?.flatten())?;
                    }
                }
                Block::Sessions(sessions) => {
                    for session in sessions {
                        let more =
                            self.encoder.as_mut().map(|encoder| encoder.session(&session?).map_err(CopyError::from));
                        self.pack(more.transpose()?.flatten())?;
                    }
                }
                Block::Versions(versions) => {
                    for version in versions {
                        let more =
                            self.encoder.as_mut().map(|encoder| encoder.version(&version?).map_err(CopyError::from));
                        self.pack(more.transpose()?.flatten())?;
                    }
                }
                Block::Pairs(pairs) => {
                    for pair in pairs {
                        let more = self.encoder.as_mut().map(|encoder| encoder.pair(&pair?).map_err(CopyError::from));
                        self.pack(more.transpose()?.flatten())?;
                    }
                }
            }
        }
        match self.packed.0.get_ref().len() >= PART_BYTES {
            true => Ok(Some(std::mem::take(&mut self.packed).0.finish()?.into())),
            false => Ok(None),
        }
    }

    /// Finishes the snapshot and returns its final compressed part.
    pub(crate) fn finish(mut self) -> Result<Bytes, CopyError> {
        std::mem::take(&mut self.decoder).finish()?;
        let last = self.encoder.take().map(Encoder::finish);
        self.pack(last)?;
        Ok(self.packed.0.finish()?.into())
    }

    fn pack(&mut self, bytes: Option<Vec<u8>>) -> io::Result<()> {
        bytes.map_or(Ok(()), |bytes| self.packed.0.write_all(&bytes))
    }
}

fn without_token_key(mut head: SnapshotHead) -> SnapshotHead {
    head.access.iter_mut().for_each(|access| access.token_key.clear());
    head
}

/// Returns whether `bytes` decompress without an error.
pub(crate) fn is_intact(bytes: &[u8]) -> bool {
    io::copy(&mut GzDecoder::new(bytes), &mut io::sink()).is_ok()
}

/// Decompresses a snapshot part in pieces of at most `piece_bytes`.
pub(crate) fn unpack(part: &[u8], piece_bytes: u64) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut decoder = GzDecoder::new(part);
    std::iter::from_fn(move || {
        let mut piece = Vec::new();
        let read = decoder.by_ref().take(piece_bytes).read_to_end(&mut piece);
        read.map(|bytes| (bytes > 0).then_some(piece)).transpose()
    })
}

/// Fuzz target. Decodes `data` as a log object, both as it is and after compressing it with gzip. Then applies the
/// decoded commands to an empty store.
#[cfg(fuzzing)]
pub fn fuzz_object(data: &[u8]) {
    use mokv_store::{Position, Store};
    drop(decode_log(data));
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    let packed = encoder.write_all(data).and_then(|()| encoder.finish()).expect("a Vec grows as needed");
    let store = Store::with_history(1 << 20);
    for (index, entry) in (1..).zip(decode_log(&packed).map(|object| object.entries).unwrap_or_default()) {
        if let EntryPayload::Normal(batch) = entry.payload
            && let Ok((time, commands)) = batch.decode()
        {
            commands.iter().for_each(|command| _ = store.cost(command));
            drop(store.apply(Position { term: 1, index }, time, &commands));
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_raft::types::log_id;
    use mokv_store::command::BatchTime;
    use mokv_store::{ClusterTime, command};

    use super::*;

    #[test]
    fn entries_round_trip_without_token_key() {
        let access = internal::Access { enforced: true, token_key: vec![7; 32].into(), ..Default::default() };
        let commands = [command::set("k", "v"), command::set_access(0, access)];
        let batch = Batch::of_groups(
            &[Group::new(&commands)],
            BatchTime {
                cluster_time: ClusterTime::from_millis(5),
                wall_ms: 99,
                majority_ms: 98,
                ..BatchTime::default()
            },
        );
        let entry = |index, payload| Entry { log_id: log_id(2, index), payload };
        let entries = [entry(7, EntryPayload::Blank), entry(8, EntryPayload::Normal(batch))];
        let bytes = encode_log(Some(&log_id(1, 6)), &entries, None).expect("encode");
        let LogObject { entries: found, state_hash } = decode_log(&bytes).expect("decode");
        assert_eq!((found.len(), found[0].log_id, state_hash), (2, log_id(2, 7), None));
        let EntryPayload::Normal(batch) = &found[1].payload else { panic!("a batch") };
        assert_eq!((batch.wall_time_ms(), batch.cluster_time()), (99, ClusterTime::from_millis(5)));
        let (time, commands) = batch.decode().expect("decode");
        assert_eq!(time.majority_ms, 98);
        assert_eq!(commands[0], command::set("k", "v"));
        let Some(Op::SetAccess(set)) = &commands[1].op else { panic!("rules of access") };
        let access = set.access.as_ref().expect("rules");
        assert!(access.enforced && access.token_key.is_empty(), "a reader of the backup could forge tokens");

        let mut damaged = bytes.to_vec();
        let middle = damaged.len() / 2;
        damaged[middle] ^= 1;
        assert!(decode_log(&damaged).is_err());
        assert!(decode_log(&bytes[..bytes.len() - 1]).is_err(), "a truncated object must be rejected");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "could forge tokens")]
    fn planted_backup_keeps_secret() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::BackupKeepsSecret));
        entries_round_trip_without_token_key();
    }
}
