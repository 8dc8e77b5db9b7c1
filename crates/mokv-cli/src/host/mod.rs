//! Finds the properties of this machine and user from which defaults are derived.

mod cgroup;

use std::env;
use std::path::{Path, PathBuf};

use mokv_server::server::config::Host;

/// The system-wide data directory, which the container image uses. It is a possible default only if `/var/lib/mokv` was
/// created during installation.
const SHARED_STATE_DIR: &str = "/var/lib/mokv/data";

/// Collects the host properties from which default settings are derived.
pub fn host() -> Host {
    Host {
        memory_limit: cgroup::memory_limit(),
        hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        // Ignore `HOME=/`, which container runtimes set for users without a home directory.
        home: env::var_os("HOME").filter(|home| !home.is_empty() && home != "/").map(PathBuf::from),
        shared_state_dir: Path::new(SHARED_STATE_DIR)
            .parent()
            .filter(|dir| dir.is_dir())
            .map(|_| SHARED_STATE_DIR.into()),
        xdg_state_home: env::var_os("XDG_STATE_HOME").map(PathBuf::from),
        is_root: rustix::process::geteuid().is_root(),
    }
}

/// Returns `$XDG_STATE_HOME/mokv`, by default `~/.local/state/mokv`. Returns `None` if neither variable is usable.
pub fn state_dir() -> Option<PathBuf> {
    // Use the home directory for root too, because `/var/lib/mokv` is reserved for node data.
    Host { is_root: false, ..host() }.state_dir().filter(|dir| dir.is_absolute())
}
