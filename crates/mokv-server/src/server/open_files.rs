//! Raises the process's limit on open file descriptors, which is low by default on most systems.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of file descriptors reserved for the log, snapshots, gossip and connections to other nodes.
const OWN_FILES: u64 = 256;

/// Raises the open file limit as far as possible. Returns how many of the `wanted` client connections it allows.
pub(super) fn prepare(wanted: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    // Failing to raise the limit is not fatal. A warning is logged below if the limit is too low.
    raise(&limit, wanted, |limit| setrlimit(Resource::Nofile, limit).is_ok());
    let open_files = getrlimit(Resource::Nofile).current;
    let connections = connections(open_files, wanted);
    if let (Some(open_files), true) = (open_files, connections < wanted) {
        tracing::warn!(
            open_files,
            connections,
            "the open file limit is low; raise it (ulimit -n) to allow more client connections"
        );
    }
    connections
}

/// Tries to raise the soft limit to the hard limit, and falls back to what `connections` need. The fallback is for macOS, which
/// reports an unlimited hard limit but rejects an unlimited soft limit.
fn raise(limit: &Rlimit, connections: usize, set: impl Fn(Rlimit) -> bool) {
    let wanted = [limit.maximum, limit.current.map(|files| files.max(connections as u64 + OWN_FILES))];
    wanted.into_iter().any(|current| set(Rlimit { current, maximum: limit.maximum }));
}

fn connections(open_files: Option<u64>, most: usize) -> usize {
    // Give clients at least half of the descriptors, so that the node can serve requests even with a very low limit.
    open_files
        .map_or(most, |files| usize::try_from(files.saturating_sub(OWN_FILES).max(files / 2)).unwrap_or(most))
        .min(most)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn falls_back_if_unlimited_is_rejected() {
        let raised = |limit, most| {
            let now = Cell::new(limit);
            raise(&now.get(), 8192, |wanted| {
                let is_allowed = wanted.current.is_some_and(|files| files <= most);
                if is_allowed {
                    now.set(wanted);
                }
                is_allowed
            });
            now.get().current
        };
        let macos = Rlimit { current: Some(256), maximum: None };
        assert_eq!(connections(raised(macos, 10_240), 8192), 8192);
        assert_eq!(
            raised(Rlimit { current: Some(20_000), ..macos }, 30_000),
            Some(20_000),
            "the limit must never be lowered"
        );
        let linux = Rlimit { current: Some(1024), maximum: Some(1 << 19) };
        assert_eq!(raised(linux, u64::MAX), Some(1 << 19));
    }

    #[test]
    fn connection_limit_excludes_reserved_descriptors() {
        let table = [(None, 8192), (Some(1 << 20), 8192), (Some(1024), 768), (Some(256), 128)];
        for (open_files, clients) in table {
            assert_eq!(connections(open_files, 8192), clients, "{open_files:?}");
        }
    }
}
