//! Converts between Serf tags and memberlist node metadata, following `encodeTags` and `decodeTags` in HashiCorp's
//! `serf/serf.go`.

use bytes::Bytes;

use super::Tags;
use crate::wire::Text;
use crate::wire::msgpack::{DecodeError, Reader, Writer};

/// Marker byte that precedes an encoded tag map. Nodes that use Serf protocol 2 omit the marker and send only the value
/// of their `role` tag.
const MAGIC: u8 = 0xff;

/// Maximum number of MessagePack values in a tag map. Valid tags take at most 512 bytes, so they never reach this
/// limit.
const VALUES_MAX: usize = 1024;

/// Encodes tags as node metadata. Peers reject metadata longer than
/// [`META_BYTES_MAX`](crate::wire::memberlist::META_BYTES_MAX).
pub fn encode_tags(tags: &Tags) -> Bytes {
    write_tags(Writer::new(MAGIC), tags).finish()
}

/// Decodes tags from node metadata. Empty metadata yields no tags, and metadata in the legacy format yields a single
/// `role` tag.
pub fn decode_tags(meta: &[u8]) -> Result<Tags, DecodeError> {
    match meta.split_first() {
        None => Ok(Tags::new()),
        Some((&MAGIC, map)) => read_tags(&mut Reader::new(map, VALUES_MAX)),
        Some(_) => Ok(Tags::from([(Text::from("role"), Text::from(Bytes::copy_from_slice(meta)))])),
    }
}

pub(super) fn write_tags(writer: Writer, tags: &Tags) -> Writer {
    writer.map(tags.len()).each(tags, |writer, (tag, value)| writer.text(tag).text(value))
}

pub(super) fn read_tags(reader: &mut Reader<'_>) -> Result<Tags, DecodeError> {
    let mut tags = Tags::new();
    for _ in 0..reader.map()? {
        tags.insert(reader.text()?, reader.text()?);
    }
    Ok(tags)
}
