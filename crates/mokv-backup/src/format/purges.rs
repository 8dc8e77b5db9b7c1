//! Encoding of the backup object that lists a cluster's purged keys. It is a `Purges` message with a checksum.

use bytes::Bytes;
use mokv_proto::internal;
use mokv_store::Purges;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) fn encode_purges(purges: &Purges) -> Bytes {
    let mut list = purges.export();
    list.checksum = xxh3_64(&list.encode_to_vec());
    list.encode_to_vec().into()
}

/// Decodes a list of purges. Returns `None` if the object is damaged or has no checksum.
pub(crate) fn decode_purges(object: &[u8]) -> Option<Purges> {
    let mut list = internal::Purges::decode(object).ok()?;
    let checksum = std::mem::take(&mut list.checksum);
    (checksum == xxh3_64(&list.encode_to_vec())).then(|| Purges::load(list))
}
