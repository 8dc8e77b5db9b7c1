//! Default node names. A node uses its hostname, and appends part of its node ID if another node already has that name.

use mokv_raft::types::NodeId;

use crate::server::config::NODE_NAME_CHARS_MAX;

/// Number of hex digits of the node ID to append to the hostname. Eight are enough to be unique within a cluster.
const ID_DIGITS: usize = 8;

/// Returns the hostname followed by the first digits of the node ID.
pub(super) fn with_id(host: &str, node_id: NodeId) -> String {
    // Truncate the hostname so that the suffix fits. All hostname characters are valid in a node name.
    let host: String = host.chars().take(NODE_NAME_CHARS_MAX - ID_DIGITS - 1).collect();
    format!("{host}-{:0ID_DIGITS$x}", node_id >> 32)
}

/// Returns true if `name` looks like a name that `with_id` generated from `host`. A node keeps such a name across
/// restarts.
pub(super) fn is_with_id(name: &str, host: &str) -> bool {
    let (front, id) = name.rsplit_once('-').unwrap_or_default();
    !front.is_empty() && host.starts_with(front) && id.len() == ID_DIGITS && id.chars().all(|c| c.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_generated_name() {
        for host in ["box", "a-b.example", &"x".repeat(NODE_NAME_CHARS_MAX)] {
            let name = with_id(host, 0x0123_4567_89ab_cdef);
            assert!(name.ends_with("-01234567") && name.len() <= NODE_NAME_CHARS_MAX, "{name}");
            assert!(is_with_id(&name, host), "{name}");
            assert!(!is_with_id(&name, "other") && !is_with_id(host, host));
        }
    }
}
