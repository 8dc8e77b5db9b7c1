//! Raises the process's limit on open file descriptors, which is low by default on most systems, and notices when the
//! process has none left.

use std::time::Duration;

use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep};

/// Number of file descriptors reserved for the log, snapshots, gossip and connections to other nodes.
const OWN_FILES: u64 = 256;

/// A node exits after this long without a free descriptor.
const SHORTAGE_MAX: Duration = Duration::from_secs(10);

/// Time between two checks for a free descriptor.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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

/// Waits until the process has had no free descriptor for [`SHORTAGE_MAX`], and returns a message for the operator.
///
/// Such a node accepts no connection. If it also receives no entries, its log never fails, and nothing else would stop
/// it.
pub(super) async fn exhausted() -> String {
    let mut last_free = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        match fcntl_dupfd_cloexec(std::io::stderr(), 0) {
            Err(error @ Errno::MFILE) if last_free.elapsed() >= SHORTAGE_MAX => {
                return format!(
                    "no file descriptor has been free for {} s: {error}. Raise the open file limit (ulimit -n, or \
                     LimitNOFILE= in the systemd unit) and start the node again",
                    SHORTAGE_MAX.as_secs()
                );
            }
            Err(Errno::MFILE) => {}
            _ => last_free = Instant::now(),
        }
    }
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
