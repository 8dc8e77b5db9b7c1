//! Writes a bbolt database file sequentially. Keeps only one B-tree node per level in memory.
//!
//! [`head`] returns the file header, and [`Nodes`] yields the remaining pages. The header comes first, but it holds the
//! position of the root node, which comes last. To stream the file, a caller therefore encodes the nodes twice: once to
//! find that position, and once to send them.

use std::collections::{BTreeMap, VecDeque};

use bytes::BufMut;

use super::bolt::{BRANCH, ELEMENT_BYTES, LEAF, MAGIC, PAGE_HEADER_BYTES, checksum};

const FORMAT_VERSION: u32 = 2;
const PAGE_BYTES: usize = 4096;

/// Maximum size of a B-tree node before it is split. A node spans several pages, so that large values waste less space.
const NODE_BYTES: usize = 4 * PAGE_BYTES;

/// bbolt's page type flags.
const META: u16 = 4;
const FREELIST: u16 = 16;

/// Page ID of the freelist, which follows the two meta pages.
const FREELIST_PAGE: u64 = 2;

/// A key and its value.
pub(super) type NewEntry = (Vec<u8>, Vec<u8>);

/// The entries of a bucket, in ascending key order.
pub(super) type Entries<'a> = Box<dyn Iterator<Item = NewEntry> + Send + 'a>;

/// The root page ID and the total page count of a bbolt file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    pub(super) fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Returns the start of the file: two meta pages, and an empty list of free pages.
pub(super) fn head(Layout { root, pages }: Layout) -> Vec<u8> {
    let meta = |id: u64| {
        let (flags, bucket_sequence, transaction) = (0, 0, id);
        let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, flags].map(u32::to_le_bytes).concat();
        meta.extend([root, bucket_sequence, FREELIST_PAGE, pages, transaction].map(u64::to_le_bytes).concat());
        meta.put_u64_le(checksum(&meta));
        page(id, META, 0, &[&meta])
    };
    [meta(0), meta(1), page(FREELIST_PAGE, FREELIST, 0, &[])].concat()
}

/// Encodes a page, including its header and padding. Large content spills into overflow pages.
fn page(id: u64, kind: u16, elements: usize, content: &[&[u8]]) -> Vec<u8> {
    let pages = (PAGE_HEADER_BYTES + content.iter().map(|part| part.len()).sum::<usize>()).div_ceil(PAGE_BYTES);
    let mut page = Vec::with_capacity(pages * PAGE_BYTES);
    page.put_u64_le(id);
    page.put_u16_le(kind);
    page.put_u16_le(elements as u16);
    page.put_u32_le(pages as u32 - 1);
    content.iter().for_each(|part| page.put_slice(part));
    page.resize(pages * PAGE_BYTES, 0);
    page
}

/// An entry of a leaf, or a branch's pointer to a child.
struct Element {
    /// In a branch, the child's first key.
    key: Vec<u8>,
    content: Content,
}

enum Content {
    Value(Vec<u8>),
    /// The header of a bucket.
    Bucket(Vec<u8>),
    /// A page ID.
    Child(u64),
}

impl Element {
    fn value(&self) -> &[u8] {
        match &self.content {
            Content::Value(value) | Content::Bucket(value) => value,
            Content::Child(_) => &[],
        }
    }

    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len() + self.value().len()
    }
}

fn encode_node(id: u64, kind: u16, elements: &[Element]) -> Vec<u8> {
    // The table of elements comes first, then their keys and values.
    let mut data_at = elements.len() * ELEMENT_BYTES;
    let mut table = Vec::with_capacity(data_at);
    for element in elements {
        let (offset, key_bytes, value_bytes) = (data_at - table.len(), element.key.len(), element.value().len());
        if let Content::Child(child) = element.content {
            table.put_u32_le(offset as u32);
            table.put_u32_le(key_bytes as u32);
            table.put_u64_le(child);
        } else {
            table.put_u32_le(matches!(element.content, Content::Bucket(_)).into());
            [offset, key_bytes, value_bytes].into_iter().for_each(|number| table.put_u32_le(number as u32));
        }
        data_at += key_bytes + value_bytes;
    }
    let data = elements.iter().flat_map(|element| [&element.key[..], element.value()]);
    page(id, kind, elements.len(), &[&table[..]].into_iter().chain(data).collect::<Vec<_>>())
}

/// A B-tree node that is still being filled.
#[derive(Default)]
struct OpenNode {
    elements: Vec<Element>,
    bytes: usize,
}

/// Yields the encoded nodes of all buckets, in the order of the file.
pub(super) struct Nodes<'a> {
    /// The buckets that have not been fully encoded yet, by name.
    buckets: BTreeMap<&'static str, Entries<'a>>,
    /// The root's entries for the complete buckets.
    headers: Vec<Element>,
    /// The node that is being filled on each level of the current B-tree, from the leaf upwards.
    levels: Vec<OpenNode>,
    encoded: VecDeque<Vec<u8>>,
    layout: Layout,
}

impl<'a> Nodes<'a> {
    /// There must be at least one bucket.
    pub(super) fn new(buckets: BTreeMap<&'static str, Entries<'a>>) -> Self {
        let layout = Layout { root: 0, pages: FREELIST_PAGE + 1 };
        Self { buckets, headers: Vec::new(), levels: Vec::new(), encoded: VecDeque::new(), layout }
    }

    /// Computes the file's layout by encoding all nodes and discarding the output.
    pub(super) fn measure(mut self) -> Layout {
        self.by_ref().for_each(drop);
        self.layout
    }

    fn add(&mut self, level: usize, element: Element) {
        if level == self.levels.len() {
            self.levels.push(OpenNode::default());
        }
        let node = &mut self.levels[level];
        node.bytes += element.bytes();
        node.elements.push(element);
        // Give each branch node at least two children. bbolt panics when it deletes a key under a branch that has only
        // one child.
        let elements_min = if level == 0 { 1 } else { 2 };
        if PAGE_HEADER_BYTES + node.bytes > NODE_BYTES && node.elements.len() >= 2 * elements_min {
            let full: Vec<_> = node.elements.drain(..node.elements.len() - elements_min).collect();
            node.bytes = node.elements.iter().map(Element::bytes).sum();
            self.write_child(level, &full);
        }
    }

    /// Encodes a node, and returns its page ID.
    fn write(&mut self, level: usize, elements: &[Element]) -> u64 {
        let id = self.layout.pages;
        let node = encode_node(id, if level == 0 { LEAF } else { BRANCH }, elements);
        self.layout.pages += (node.len() / PAGE_BYTES) as u64;
        self.encoded.push_back(node);
        id
    }

    /// Encodes a node, and adds it to its parent.
    fn write_child(&mut self, level: usize, elements: &[Element]) {
        let content = Content::Child(self.write(level, elements));
        self.add(level + 1, Element { key: elements[0].key.clone(), content });
    }

    /// Encodes the partly filled nodes of the current B-tree, and returns the page ID of its root.
    fn finish_tree(&mut self) -> u64 {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            let node = std::mem::take(&mut self.levels[level]);
            self.write_child(level, &node.elements);
            level += 1;
        }
        let root = std::mem::take(&mut self.levels).pop().unwrap_or_default();
        self.write(level, &root.elements)
    }

    fn finish_bucket(&mut self, name: &str) {
        let (root, sequence) = (self.finish_tree(), 0);
        let content = Content::Bucket([root, sequence].map(u64::to_le_bytes).concat());
        self.headers.push(Element { key: name.into(), content });
        if self.buckets.is_empty() {
            let headers = std::mem::take(&mut self.headers);
            self.layout.root = self.write(0, &headers);
        }
    }
}

impl Iterator for Nodes<'_> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        while self.encoded.is_empty() {
            let mut bucket = self.buckets.first_entry()?;
            if let Some((key, value)) = bucket.get_mut().next() {
                self.add(0, Element { key, content: Content::Value(value) });
            } else {
                let (name, _) = bucket.remove_entry();
                self.finish_bucket(name);
            }
        }
        self.encoded.pop_front()
    }
}
