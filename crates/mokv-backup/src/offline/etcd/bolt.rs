//! Reads a database file of bbolt, which etcd stores its data in.
//!
//! The file is a B+ tree of pages, in little-endian byte order. The root's entries are buckets, each with a tree of its
//! own. Every offset is checked, so a damaged file gives `None`.

use std::collections::BTreeSet;

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const PAGE_HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
const BUCKET_HEADER_BYTES: usize = 16;

/// Number of bytes of a meta page's content that its checksum covers.
const META_BYTES: usize = 56;

pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;

/// A key and its value.
pub(super) type BoltEntry<'a> = (&'a [u8], &'a [u8]);

pub(super) struct Bolt<'a> {
    file: &'a [u8],
    page_bytes: usize,
    buckets: Vec<BoltEntry<'a>>,
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn size_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(bytes_at(bytes, at)?)).ok()
}

fn number_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes_at(bytes, at).map(u64::from_le_bytes)
}

pub(in crate::offline) fn has_magic(file: &[u8]) -> bool {
    bytes_at(file, PAGE_HEADER_BYTES).map(u32::from_le_bytes) == Some(MAGIC)
}

/// Computes the FNV-1a checksum of a meta page's content.
pub(super) fn checksum(meta: &[u8]) -> u64 {
    meta.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Returns the transaction ID and the root page of a meta page, if its checksum is right.
fn meta(page: &[u8]) -> Option<(u64, u64)> {
    let meta = page.get(PAGE_HEADER_BYTES..)?;
    let is_intact = checksum(meta.get(..META_BYTES)?) == number_at(meta, META_BYTES)?;
    // A fuzzer cannot guess checksums.
    (is_intact || cfg!(fuzzing)).then_some((number_at(meta, 48)?, number_at(meta, 16)?))
}

impl<'a> Bolt<'a> {
    pub(super) fn open(file: &'a [u8]) -> Option<Self> {
        let page_bytes = size_at(file, PAGE_HEADER_BYTES + 8)?;
        let (_, root) = [meta(file), meta(file.get(page_bytes..)?)].into_iter().flatten().max()?;
        let mut bolt = Self { file, page_bytes, buckets: Vec::new() };
        bolt.buckets = bolt.entries(bolt.page(root)?)?;
        Some(bolt)
    }

    /// Returns the entries of a bucket in key order. A missing bucket has none.
    pub(super) fn bucket(&self, name: &str) -> Option<Vec<BoltEntry<'a>>> {
        let Some((_, header)) = self.buckets.iter().find(|(key, _)| *key == name.as_bytes()) else {
            return Some(Vec::new());
        };
        match number_at(header, 0)? {
            // A small bucket has its only page right after its header.
            0 => self.entries(header.get(BUCKET_HEADER_BYTES..)?),
            root => self.entries(self.page(root)?),
        }
    }

    /// Returns the file from the start of a page, because a large page continues into the next ones.
    fn page(&self, id: u64) -> Option<&'a [u8]> {
        self.file.get(usize::try_from(id).ok()?.checked_mul(self.page_bytes)?..)
    }

    fn entries(&self, root: &'a [u8]) -> Option<Vec<BoltEntry<'a>>> {
        let (mut entries, mut left, mut seen) = (Vec::new(), vec![root], BTreeSet::new());
        while let Some(page) = left.pop() {
            let (kind, count) = (u16::from_le_bytes(bytes_at(page, 8)?), u16::from_le_bytes(bytes_at(page, 10)?));
            // An element's offsets count from its own start.
            let elements = (0..usize::from(count)).map(|index| page.get(PAGE_HEADER_BYTES + index * ELEMENT_BYTES..));
            match kind {
                BRANCH => {
                    for element in elements.rev() {
                        let child = number_at(element?, 8).filter(|child| seen.insert(*child))?;
                        left.push(self.page(child)?);
                    }
                }
                LEAF => {
                    for element in elements {
                        let element = element?;
                        let (key, rest) =
                            element.get(size_at(element, 4)?..)?.split_at_checked(size_at(element, 8)?)?;
                        entries.push((key, rest.get(..size_at(element, 12)?)?));
                    }
                }
                _ => return None,
            }
        }
        Some(entries)
    }
}
