//! The snapshot format, used both on disk and for transfers to lagging nodes.
//!
//! [`Encoder`] packs items into blocks. [`Decoder`] parses a byte stream back into blocks and reports the offset of any
//! corruption. Both hold about one block in memory and perform no I/O. Interpreting the items is left to the store.
//!
//! # Format, version 1
//!
//! A file consists of a header followed by blocks, the last of which is the end block. Integers are little-endian.
//!
//! ```text
//! header   0   8  magic "mokvsnap"
//!          8   4  format version
//!         12   4  checksum
//!
//! block    0   1  kind: 1 head, 2 sessions, 3 pairs, 4 end, 5 versions, 6 leases
//!          1   4  length n of the payload, at most 16 MiB
//!          5   n  payload: items, each a protobuf message preceded by its length as a varint
//!        5+n   4  checksum
//! ```
//!
//! - The head block comes first and holds one `SnapshotHead` (see `internal/command.proto`). It is followed by
//!   `Session` blocks sorted by client ID, `Pair` blocks sorted by key, blocks of kept versions, and an empty end block.
//! - If there are more than 100,000 leases, the rest follow the head in `Lease` blocks.
//! - A kept version is a `Pair` too (see `store/versions/encoding.rs`). Versions are unsorted and may be repeated.
//! - Writers close a block at about 256 KiB to keep readers' memory usage low. Readers accept any size up to the limit.
//! - Each checksum is the CRC-32 (IEEE, as in zlib) of **all** preceding bytes except earlier checksums. This detects
//!   missing, duplicated and reordered blocks. The final checksum covers the whole file, so no item counts are needed.
//! - Earlier checksums are excluded because data followed by its own CRC always has the same CRC. Including them would
//!   reset the chain at every block.
//! - A file without an end block is truncated.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use mokv_proto::internal::{Lease, LogId, Pair, Session, SnapshotHead};
use mokv_store::PairRef;
use prost::Message;
use prost::encoding::encode_varint;

const MAGIC: [u8; 8] = *b"mokvsnap";
const VERSION: u32 = 1;
const CHECKSUM_BYTES: usize = 4;
const HEADER_BYTES: usize = MAGIC.len() + 4 + CHECKSUM_BYTES;
/// Size of the prefix before each block's payload: one byte for the kind and four for the length.
const FRAME_BYTES: usize = 5;

/// Target block size in bytes. Large enough for efficient disk writes, but small enough to buffer several blocks.
const BLOCK_BYTES: usize = 256 << 10;

/// Maximum block payload size in bytes. Limits how much memory a corrupt or malicious length field can make the decoder
/// use.
const PAYLOAD_BYTES_MAX: usize = 16 << 20;

/// Maximum encoded size of a snapshot item in bytes. This is well above the size limits for keys and values.
pub const ITEM_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - BLOCK_BYTES - MAX_VARINT_BYTES;
const _: () = assert!(mokv_store::ITEM_BYTES_MAX <= ITEM_BYTES_MAX);
const MAX_VARINT_BYTES: usize = 10;

/// Block types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Head = 1,
    Leases = 6,
    Sessions = 2,
    Pairs = 3,
    Versions = 5,
    End = 4,
}

impl Kind {
    /// All kinds, in the order in which they appear in a snapshot file.
    const ORDER: [Self; 6] = [Self::Head, Self::Leases, Self::Sessions, Self::Pairs, Self::Versions, Self::End];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ORDER.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Returns `true` if a block of this kind may follow a block of kind `last`.
    fn may_follow(self, last: Option<Self>) -> bool {
        let position = |kind| Self::ORDER.iter().position(|other| *other == kind);
        match last {
            None => self == Self::Head,
            Some(last) => position(self) >= position(last) && self != Self::Head && last != Self::End,
        }
    }
}

/// Error returned when an item exceeds [`ITEM_BYTES_MAX`] and cannot be added to a snapshot. This indicates that the
/// key or value size limit is too high.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an item of {len} bytes exceeds the snapshot item limit of {ITEM_BYTES_MAX} bytes")]
pub struct ItemTooLarge {
    /// Encoded size of the item in bytes.
    pub len: usize,
}

/// Incremental snapshot encoder. Writes the head block first. Then writes the leases that did not fit into that block,
/// the sessions, the key-value pairs, and the old versions of keys.
#[derive(Debug)]
pub struct Encoder {
    /// Output buffer, holding completed blocks followed by the block being filled.
    out: Vec<u8>,
    /// Kind and buffer offset of the block currently being filled.
    open: Option<(Kind, usize)>,
    /// Running checksum of the header and all completed blocks.
    checksum: u32,
    block_bytes: usize,
}

impl Encoder {
    /// Creates an encoder and writes the file header and `head`.
    ///
    /// # Errors
    ///
    /// Fails if `head` exceeds the item size limit.
    pub fn new(head: &SnapshotHead) -> Result<Self, ItemTooLarge> {
        Self::with_block_bytes(head, BLOCK_BYTES)
    }

    fn with_block_bytes(head: &SnapshotHead, block_bytes: usize) -> Result<Self, ItemTooLarge> {
        let mut encoder = Self { out: Vec::new(), open: None, checksum: 0, block_bytes };
        encoder.out.extend_from_slice(&MAGIC);
        encoder.out.extend_from_slice(&VERSION.to_le_bytes());
        encoder.put_checksum(0);
        encoder.begin_item(Kind::Head, head.encoded_len())?;
        head.encode(&mut encoder.out).expect("a Vec grows as needed");
        encoder.close_block();
        Ok(encoder)
    }

    /// Adds a lease that does not fit into the snapshot's head. Returns the next chunk of the file if a block was
    /// completed.
    ///
    /// # Errors
    ///
    /// Fails if the lease exceeds the item size limit.
    pub fn lease(&mut self, lease: &Lease) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.put_message(Kind::Leases, lease)
    }

    /// Adds a session. Returns the next chunk of the file if a block was completed.
    ///
    /// # Errors
    ///
    /// Fails if the session exceeds the item size limit.
    ///
    /// # Panics
    ///
    /// Sessions must be added before key-value pairs. Panics if a block of pairs is open.
    pub fn session(&mut self, session: &Session) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.put_message(Kind::Sessions, session)
    }

    fn put_message(&mut self, kind: Kind, message: &impl Message) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.begin_item(kind, message.encoded_len())?;
        message.encode(&mut self.out).expect("a Vec grows as needed");
        Ok(self.take_full_block())
    }

    /// Adds a key-value pair. Returns the next chunk of the file if a block was completed.
    ///
    /// # Errors
    ///
    /// Fails if the pair exceeds the item size limit.
    pub fn pair<'a>(&mut self, pair: impl Into<PairRef<'a>>) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.put_pair(Kind::Pairs, pair.into())
    }

    /// Adds a kept version. Returns the next chunk of the file if a block was completed.
    ///
    /// # Errors
    ///
    /// Fails if the version exceeds the item size limit.
    pub fn version(&mut self, version: &Pair) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.put_pair(Kind::Versions, version.into())
    }

    fn put_pair(&mut self, kind: Kind, pair: PairRef<'_>) -> Result<Option<Vec<u8>>, ItemTooLarge> {
        self.begin_item(kind, pair.encoded_len())?;
        pair.encode(&mut self.out);
        Ok(self.take_full_block())
    }

    /// Writes the end block and returns the remaining bytes of the file.
    pub fn finish(mut self) -> Vec<u8> {
        self.close_block();
        self.open_block(Kind::End);
        self.close_block();
        self.out
    }

    /// If the current block is full, closes it and returns the buffered output.
    fn take_full_block(&mut self) -> Option<Vec<u8>> {
        if self.out.len() < self.block_bytes {
            return None;
        }
        self.close_block();
        // Reserve extra capacity to avoid a reallocation, since the last item usually overshoots the block size.
        let next = Vec::with_capacity(self.block_bytes + self.block_bytes / 8);
        Some(std::mem::replace(&mut self.out, next))
    }

    /// Writes the length prefix of an item, first opening a block if necessary. The caller must then append the item.
    fn begin_item(&mut self, kind: Kind, len: usize) -> Result<(), ItemTooLarge> {
        if len > ITEM_BYTES_MAX {
            return Err(ItemTooLarge { len });
        }
        match self.open {
            Some((open, _)) if open == kind => {}
            open => {
                assert!(open.is_none_or(|(open, _)| kind.may_follow(Some(open))), "{kind:?} after {open:?}");
                self.close_block();
                self.open_block(kind);
            }
        }
        encode_varint(len as u64, &mut self.out);
        Ok(())
    }

    fn open_block(&mut self, kind: Kind) {
        self.open = Some((kind, self.out.len()));
        self.out.push(kind as u8);
        self.out.extend_from_slice(&[0; 4]);
    }

    fn close_block(&mut self) {
        let Some((_, start)) = self.open.take() else { return };
        let payload_bytes = self.out.len() - start - FRAME_BYTES;
        debug_assert!(payload_bytes <= PAYLOAD_BYTES_MAX);
        self.out[start + 1..start + FRAME_BYTES].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
        self.put_checksum(start);
    }

    /// Updates the running checksum with `out[start..]` and appends the checksum to the output.
    fn put_checksum(&mut self, start: usize) {
        self.checksum = checksum(self.checksum, &self.out[start..]);
        self.out.extend_from_slice(&self.checksum.to_le_bytes());
    }
}

/// Extends the running CRC-32 `before` with `bytes`.
fn checksum(before: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(bytes);
    hasher.finalize()
}

/// Error returned when snapshot data is corrupt or incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at offset {offset}: {problem}")]
pub struct DecodeError {
    /// File offset of the invalid block or item. For a truncated file, this is the file's length.
    pub offset: u64,
    /// The reason why decoding failed.
    pub problem: Problem,
}

/// The reasons why decoding a snapshot can fail.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The data does not start with the snapshot magic number.
    #[error("the data does not start with a snapshot header")]
    NotASnapshot,
    /// The snapshot was written by a newer release, in a format that this release cannot read.
    #[error("format version {0} is too new; this release supports version {VERSION}")]
    NewerVersion(u32),
    /// The data does not match its checksum.
    #[error("checksum mismatch")]
    Checksum,
    /// A block has an unknown kind or is out of order.
    #[error("unexpected block of kind {0}")]
    UnexpectedBlock(u8),
    /// A block exceeds the maximum payload size.
    #[error("a block of {0} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes")]
    BlockTooLarge(u32),
    /// An item cannot be decoded despite a valid checksum, which indicates a bug in the writer.
    #[error("malformed item: {0}")]
    MalformedItem(prost::DecodeError),
    /// The snapshot is truncated and has no end block.
    #[error("the snapshot is truncated")]
    Cut,
    /// There is trailing data after the end block.
    #[error("unexpected data after the end of the snapshot")]
    BytesAfterEnd,
}

/// A snapshot block whose checksum has been verified. Its items are decoded lazily.
#[derive(Debug)]
pub enum Block {
    /// The snapshot's metadata. Always the first block.
    Head(Box<SnapshotHead>),
    /// A batch of leases that do not fit into the snapshot's head.
    Leases(Items<Lease>),
    /// A batch of client sessions.
    Sessions(Items<Session>),
    /// A batch of key-value pairs.
    Pairs(Items<Pair>),
    /// A batch of kept versions.
    Versions(Items<Pair>),
}

/// An iterator over the items in a block. Keys and values share the block's buffer, so copy any that you keep.
pub struct Items<T> {
    payload: Bytes,
    /// File offset of the remaining payload.
    offset: u64,
    item: PhantomData<T>,
}

impl<T> Items<T> {
    fn new(payload: Bytes, offset: u64) -> Self {
        Self { payload, offset, item: PhantomData }
    }
}

impl Items<Pair> {
    /// Iterates over the pairs as references into the block, which is faster than decoding owned pairs.
    pub(super) fn borrowed(&self) -> impl Iterator<Item = Result<PairRef<'_>, DecodeError>> {
        let mut rest = &self.payload[..];
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let offset = self.offset + (self.payload.len() - rest.len()) as u64;
            Some(PairRef::decode_length_delimited(&mut rest).map_err(|error| {
                rest = &[];
                DecodeError { offset, problem: Problem::MalformedItem(error) }
            }))
        })
    }
}

impl<T: Message + Default> Iterator for Items<T> {
    type Item = Result<T, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.payload.is_empty() {
            return None;
        }
        let before = self.payload.len();
        let item = T::decode_length_delimited(&mut self.payload).map_err(|error| {
            // Stop iterating after a malformed item, because the start of the next item is unknown.
            self.payload.clear();
            DecodeError { offset: self.offset, problem: Problem::MalformedItem(error) }
        });
        self.offset += (before - self.payload.len()) as u64;
        Some(item)
    }
}

impl<T> fmt::Debug for Items<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "items of {} bytes at {}", self.payload.len(), self.offset)
    }
}

/// Incremental snapshot decoder. Must not be used again after it returns an error.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Input that has not been decoded yet. Holds less than one block after [`Decoder::next_block`] returns `None`.
    buffer: BytesMut,
    /// File offset of the first byte in `buffer`.
    offset: u64,
    /// Running checksum of the data decoded so far.
    checksum: u32,
    header_seen: bool,
    last: Option<Kind>,
}

impl Decoder {
    /// Creates a decoder positioned at the start of a snapshot.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends input to the decoder. Drain the available blocks with [`Decoder::next_block`] before pushing more.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the part of the file to read next, or `None` if the next block's length is not known yet.
    ///
    /// The range covers the next block, plus the kind and length of the block after it. Call this only after
    /// [`Decoder::next_block`] has returned `None`.
    pub(super) fn wanted(&self) -> Option<Range<u64>> {
        let len = (self.header_seen && self.buffer.len() >= FRAME_BYTES).then(|| u32_at(&self.buffer, 1))?;
        Some(self.offset..self.offset + u64::from(len) + (2 * FRAME_BYTES + CHECKSUM_BYTES) as u64)
    }

    /// Replaces the input buffer with `bytes`, without copying them. The caller must have read `bytes` from the file
    /// range returned by [`Decoder::wanted`].
    pub(super) fn refill(&mut self, bytes: Vec<u8>) {
        self.buffer = Bytes::from(bytes).into();
    }

    /// Returns the next block, or `None` if no complete block is buffered.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a valid snapshot.
    pub fn next_block(&mut self) -> Result<Option<Block>, DecodeError> {
        if !self.header_seen && !self.take_header()? {
            return Ok(None);
        }
        let start = self.offset;
        let Some((kind, payload)) = self.take_frame()? else { return Ok(None) };
        let offset = start + FRAME_BYTES as u64;
        match kind {
            Kind::Head => match SnapshotHead::decode_length_delimited(payload) {
                Ok(head) => Ok(Some(Block::Head(Box::new(head)))),
                Err(error) => Err(DecodeError { offset, problem: Problem::MalformedItem(error) }),
            },
            Kind::Leases => Ok(Some(Block::Leases(Items::new(payload, offset)))),
            Kind::Sessions => Ok(Some(Block::Sessions(Items::new(payload, offset)))),
            Kind::Pairs => Ok(Some(Block::Pairs(Items::new(payload, offset)))),
            Kind::Versions => Ok(Some(Block::Versions(Items::new(payload, offset)))),
            // Try to read past the end block, so that trailing data is reported as an error.
            Kind::End => self.next_block(),
        }
    }

    /// Checks that the snapshot is complete. Call this after decoding all input.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is truncated.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.last == Some(Kind::End) {
            return Ok(());
        }
        let offset = self.offset + self.buffer.len() as u64;
        Err(DecodeError { offset, problem: Problem::Cut })
    }

    fn take_header(&mut self) -> Result<bool, DecodeError> {
        if self.buffer.len() < HEADER_BYTES {
            return Ok(false);
        }
        if self.buffer[..MAGIC.len()] != MAGIC {
            return Err(self.error(Problem::NotASnapshot));
        }
        let version = u32_at(&self.buffer, MAGIC.len());
        self.take_checked(HEADER_BYTES - CHECKSUM_BYTES)?;
        if version != VERSION {
            return Err(DecodeError { offset: MAGIC.len() as u64, problem: Problem::NewerVersion(version) });
        }
        self.header_seen = true;
        Ok(true)
    }

    /// Consumes the next block and returns its kind and payload. Returns `None` if the block is incomplete.
    fn take_frame(&mut self) -> Result<Option<(Kind, Bytes)>, DecodeError> {
        let Some(byte) = self.buffer.first().copied() else { return Ok(None) };
        if self.last == Some(Kind::End) {
            return Err(self.error(Problem::BytesAfterEnd));
        }
        let kind = Kind::from_byte(byte).filter(|kind| kind.may_follow(self.last));
        let kind = kind.ok_or_else(|| self.error(Problem::UnexpectedBlock(byte)))?;
        if self.buffer.len() < FRAME_BYTES {
            return Ok(None);
        }
        let len = u32_at(&self.buffer, 1);
        if len as usize > PAYLOAD_BYTES_MAX {
            return Err(self.error(Problem::BlockTooLarge(len)));
        }
        let bytes = FRAME_BYTES + len as usize;
        if self.buffer.len() < bytes + CHECKSUM_BYTES {
            return Ok(None);
        }
        let mut payload = self.take_checked(bytes)?;
        payload.advance(FRAME_BYTES);
        self.last = Some(kind);
        Ok(Some((kind, payload)))
    }

    /// Consumes `len` bytes and verifies the checksum that follows them.
    fn take_checked(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        let sum = checksum(self.checksum, &self.buffer[..len]);
        // A fuzzer cannot guess checksums, and would never get past them.
        if sum != u32_at(&self.buffer, len) && !cfg!(fuzzing) {
            return Err(self.error(Problem::Checksum));
        }
        let taken = self.buffer.split_to(len).freeze();
        self.buffer.advance(CHECKSUM_BYTES);
        self.checksum = sum;
        self.offset += (len + CHECKSUM_BYTES) as u64;
        Ok(taken)
    }

    fn error(&self, problem: Problem) -> DecodeError {
        DecodeError { offset: self.offset, problem }
    }
}

/// Returns the ID of the last log entry included in the snapshot.
///
/// # Errors
///
/// Fails if the log ID in `head` cannot be decoded.
pub fn last_log_id(head: &SnapshotHead) -> Result<LogId, DecodeError> {
    LogId::decode(&head.last_log_id[..]).map_err(|error| {
        let offset = (HEADER_BYTES + FRAME_BYTES) as u64;
        DecodeError { offset, problem: Problem::MalformedItem(error) }
    })
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The decoded contents of a snapshot.
    #[derive(Debug, Clone, Default, PartialEq)]
    struct State {
        head: SnapshotHead,
        sessions: Vec<Session>,
        pairs: Vec<Pair>,
    }

    fn encode(state: &State, block_bytes: usize) -> Vec<u8> {
        let mut encoder = Encoder::with_block_bytes(&state.head, block_bytes).expect("head");
        let mut bytes = Vec::new();
        for session in &state.sessions {
            bytes.extend(encoder.session(session).expect("session").unwrap_or_default());
        }
        for pair in &state.pairs {
            bytes.extend(encoder.pair(pair).expect("pair").unwrap_or_default());
        }
        bytes.extend(encoder.finish());
        bytes
    }

    fn decode<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Result<State, DecodeError> {
        let mut state = State::default();
        let mut decoder = Decoder::new();
        for chunk in chunks {
            decoder.push(chunk);
            while let Some(block) = decoder.next_block()? {
                match block {
                    Block::Head(head) => state.head = *head,
                    Block::Sessions(sessions) => state.sessions.extend(sessions.collect::<Result<Vec<_>, _>>()?),
                    Block::Pairs(pairs) => state.pairs.extend(pairs.collect::<Result<Vec<_>, _>>()?),
                    Block::Leases(_) | Block::Versions(_) => panic!("these tests write no leases or versions"),
                }
            }
        }
        decoder.finish()?;
        Ok(state)
    }

    fn states() -> impl Strategy<Value = State> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        let head = (any::<u64>(), bytes(), ".{0,9}").prop_map(|(revision, membership, cluster_id)| SnapshotHead {
            membership,
            revision,
            cluster_id,
            ..Default::default()
        });
        let session = any::<(u64, u64, u64)>().prop_map(|(client_id, last_used, first_unanswered)| Session {
            client_id,
            last_used,
            first_unanswered,
            ..Default::default()
        });
        let pair = (bytes(), bytes(), any::<(u64, u64, u64)>()).prop_map(|(key, value, numbers)| Pair {
            key,
            value,
            create_revision: numbers.0,
            mod_revision: numbers.1,
            version: numbers.2,
            ..Default::default()
        });
        let sessions = prop::collection::vec(session, 0..20);
        let pairs = prop::collection::vec(pair, 0..60);
        (head, sessions, pairs).prop_map(|(head, sessions, pairs)| State { head, sessions, pairs })
    }

    fn example() -> Vec<u8> {
        let pair = |n: u64| Pair { key: format!("key-{n}").into(), value: "value".into(), ..Default::default() };
        let session = Session { client_id: 7, ..Default::default() };
        let head = SnapshotHead { revision: 3, ..Default::default() };
        encode(&State { head, sessions: vec![session], pairs: (0..8).map(pair).collect() }, 48)
    }

    proptest! {
        #[test]
        fn states_round_trip(state in states(), block_bytes in 1_usize..600, chunk in 1_usize..700) {
            let bytes = encode(&state, block_bytes);
            prop_assert_eq!(decode(bytes.chunks(chunk)).expect("decode"), state);
        }

        #[test]
        fn rejects_random_bytes(noise in prop::collection::vec(any::<u8>(), 0..200), keep in 0_usize..60) {
            let mut bytes = example();
            bytes.truncate(keep);
            bytes.extend(noise);
            prop_assume!(!example().starts_with(&bytes) && bytes != example());
            prop_assert!(decode(bytes.chunks(7)).is_err());
        }
    }

    #[test]
    fn reports_offset_of_flipped_bit() {
        let bytes = example();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let error = decode(flipped.chunks(64)).expect_err("flipped");
            // A flipped bit in a length field can extend a block past the end of the file, which is reported as
            // truncation.
            assert!(error.offset <= (bit / 8) as u64 || error.problem == Problem::Cut, "bit {bit}: {error}");
        }
    }

    #[test]
    fn malformed_pair_is_reported_at_its_offset() {
        let valid = Pair { key: "key".into(), ..Default::default() }.encode_length_delimited_to_vec();
        let items = Items::<Pair>::new([&valid[..], &[1, 0xff], &valid[..]].concat().into(), 100);
        let borrowed: Vec<_> = items.borrowed().map(|pair| pair.err().map(|error| error.offset)).collect();
        assert_eq!(borrowed, [None, Some(100 + valid.len() as u64)]);
    }

    #[test]
    fn rejects_truncated_file() {
        let bytes = example();
        for len in 0..bytes.len() {
            let cut = DecodeError { offset: len as u64, problem: Problem::Cut };
            assert_eq!(decode(bytes[..len].chunks(64)).expect_err("cut"), cut);
        }
    }

    #[test]
    fn bytes_after_the_end_are_refused() {
        let mut bytes = example();
        let offset = bytes.len() as u64;
        bytes.push(Kind::Pairs as u8);
        for chunk in [1, 64, bytes.len()] {
            let error = DecodeError { offset, problem: Problem::BytesAfterEnd };
            assert_eq!(decode(bytes.chunks(chunk)).expect_err("longer"), error);
        }
    }

    #[test]
    fn detects_missing_duplicate_and_reordered_blocks() {
        let bytes = example();
        let mut blocks = blocks(&bytes);
        let pairs: Vec<usize> = (0..blocks.len()).filter(|n| blocks[*n][0] == Kind::Pairs as u8).collect();
        assert!(pairs.len() >= 3);

        let join = |blocks: &[Vec<u8>]| [&bytes[..HEADER_BYTES], &blocks.concat()].concat();
        assert_eq!(join(&blocks), bytes);
        let refused = |blocks: &[Vec<u8>]| decode(join(blocks).chunks(64)).expect_err("other blocks").problem;

        let mut lost = blocks.clone();
        lost.remove(pairs[1]);
        assert_eq!(refused(&lost), Problem::Checksum);
        let mut repeated = blocks.clone();
        repeated.insert(pairs[1], blocks[pairs[1]].clone());
        assert_eq!(refused(&repeated), Problem::Checksum);
        blocks.swap(pairs[0], pairs[1]);
        assert_eq!(refused(&blocks), Problem::Checksum);
    }

    /// Splits a snapshot file into raw blocks, each including its checksum.
    fn blocks(file: &[u8]) -> Vec<Vec<u8>> {
        let mut rest = &file[HEADER_BYTES..];
        let mut blocks = Vec::new();
        while !rest.is_empty() {
            let (block, behind) = rest.split_at(FRAME_BYTES + u32_at(rest, 1) as usize + CHECKSUM_BYTES);
            blocks.push(block.to_vec());
            rest = behind;
        }
        blocks
    }

    #[test]
    fn rejects_oversized_block_and_newer_version() {
        let mut decoder = Decoder::new();
        let header_and_head = &example()[..HEADER_BYTES + 1];
        decoder.push(header_and_head);
        decoder.push(&u32::MAX.to_le_bytes());
        let error = decoder.next_block().expect_err("too large");
        assert_eq!(error, DecodeError { offset: HEADER_BYTES as u64, problem: Problem::BlockTooLarge(u32::MAX) });

        let mut header = [&MAGIC[..], &(VERSION + 1).to_le_bytes()].concat();
        header.extend(checksum(0, &header).to_le_bytes());
        let error = decode([&header[..]].into_iter()).expect_err("newer");
        assert_eq!(error, DecodeError { offset: MAGIC.len() as u64, problem: Problem::NewerVersion(VERSION + 1) });
    }

    #[test]
    fn encoder_rejects_oversized_item() {
        let mut encoder = Encoder::new(&SnapshotHead::default()).expect("head");
        let pair = Pair { value: vec![0; ITEM_BYTES_MAX].into(), ..Default::default() };
        assert!(encoder.pair(&pair).expect_err("too large").len > ITEM_BYTES_MAX);
        let pair = Pair { value: vec![0; ITEM_BYTES_MAX - 8].into(), ..Default::default() };
        let mut bytes = encoder.pair(&pair).expect("largest").expect("a block");
        bytes.extend(encoder.finish());
        assert_eq!(decode(bytes.chunks(1 << 20)).expect("decode").pairs, [pair]);
    }
}
