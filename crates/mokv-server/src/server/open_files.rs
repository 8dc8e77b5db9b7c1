//! Raises the process's open file limit, which is low by default on most systems. Also detects when the process runs
//! out of file descriptors.

use std::io;
use std::time::Duration;

use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep};

/// Number of file descriptors reserved for the node's own use.
///
/// Gossip may use 256, the metrics port 64, and connections from other nodes 64. The rest is for the log, snapshots and
/// connections to other nodes.
const OWN_FILES: u64 = 512;

/// The lowest open file limit with which a node starts. It is Linux's traditional default.
const FILES_MIN: u64 = 1024;

/// A node exits after this long without a free descriptor.
const SHORTAGE_MAX: Duration = Duration::from_secs(10);

/// Time between two checks for a free descriptor.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Raises the open file limit as far as possible. Returns how many client connections it allows, and warns if that is
/// fewer than `wanted`.
pub(super) fn prepare(wanted: usize) -> io::Result<usize> {
    let limit = getrlimit(Resource::Nofile);
    // Failing to raise the limit is not fatal. A warning is logged below if the limit is too low.
    raise(&limit, wanted, |limit| setrlimit(Resource::Nofile, limit).is_ok());
    let open_files = getrlimit(Resource::Nofile).current;
    let connections = connections(open_files)?;
    if let (Some(open_files), true) = (open_files, connections < wanted) {
        tracing::warn!(
            open_files,
            connections,
            "the open file limit is low; raise it (ulimit -n) to allow more client connections"
        );
    }
    Ok(connections)
}

/// Waits until the process has had no free descriptor for [`SHORTAGE_MAX`], and returns a message for the operator.
///
/// A node without free descriptors cannot accept connections, so it must exit. It cannot rely on a failed log write to
/// stop it, because it may receive no entries to write.
pub(super) async fn exhausted() -> String {
    let mut last_free = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        match fcntl_dupfd_cloexec(io::stderr(), 0) {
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

/// Returns how many client connections the open file limit allows, after subtracting the node's reserved descriptors.
fn connections(open_files: Option<u64>) -> io::Result<usize> {
    match open_files {
        Some(files @ ..FILES_MIN) => Err(io::Error::other(format!(
            "the open file limit is {files}, but a node needs at least {FILES_MIN}. Raise the hard limit (ulimit -Hn, or \
             LimitNOFILE= in the systemd unit)"
        ))),
        Some(files) => Ok(usize::try_from(files - OWN_FILES).unwrap_or(usize::MAX)),
        None => Ok(usize::MAX),
    }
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
        assert_eq!(connections(raised(macos, 10_240)).ok(), Some(8192));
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
        let table =
            [(None, Some(usize::MAX)), (Some(20_512), Some(20_000)), (Some(1024), Some(512)), (Some(256), None)];
        for (open_files, clients) in table {
            assert_eq!(connections(open_files).ok(), clients, "{open_files:?}");
        }
    }
}
