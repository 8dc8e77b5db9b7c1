//! The `ListVersions` call, which returns the kept versions of a key.

use bytes::Bytes;
use mokv_node::{Gate, Named};
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest, ListVersionsResponse};
use mokv_store::{KeptVersions, Version};
use prost::Message;
use tonic::Status;

use crate::kv::convert;

/// Maximum total size of the versions in one response. A larger version gets a response of its own.
const PAGE_BYTES_MAX: usize = 1 << 20;

pub(super) async fn list(gate: &Gate, request: ListVersionsRequest) -> Result<ListVersionsResponse, Status> {
    let ListVersionsRequest { key, before_revision, keys_only } = request;
    convert::check_key(&key, gate.node().limits())?;

    let fresh = gate.without_expired(gate.latest().await?, Named::Key(key.as_bytes())).await?;
    let KeptVersions { revision, keep, versions } = gate.versions(fresh, key.as_bytes()).await?;
    let mut page = ListVersionsResponse { revision, keep_versions: keep, ..ListVersionsResponse::default() };
    let mut bytes = 0;
    for version in versions.into_iter().filter(|kept| before_revision == 0 || kept.revision < before_revision) {
        let version = to_proto(version, keys_only);
        bytes += version.encoded_len();
        page.more = bytes > PAGE_BYTES_MAX && !page.versions.is_empty();
        if page.more {
            break;
        }
        page.versions.push(version);
    }
    Ok(page)
}

fn to_proto(kept: Version, keys_only: bool) -> KeyVersion {
    let deleted = kept.is_deletion();
    let Version {
        revision, time_ms, user, is_expiry: expired, value, create_revision, version, lease_id, ttl_ms, ..
    } = kept;
    let value = if keys_only { Bytes::new() } else { value };
    KeyVersion { revision, deleted, expired, time_ms, user, value, create_revision, version, lease_id, ttl_ms }
}
