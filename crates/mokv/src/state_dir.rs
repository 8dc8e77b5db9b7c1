//! The directory in which commands keep their state between runs.

use std::path::PathBuf;

use mokv_server::server::config::Host;

use crate::serve::host;

/// Returns `$XDG_STATE_HOME/mokv`, by default `~/.local/state/mokv`. Returns `None` if neither variable is usable.
pub(crate) fn state_dir() -> Option<PathBuf> {
    // Use the home directory for root too, because `/var/lib/mokv` is reserved for node data.
    Host { is_root: false, ..host() }.state_dir().filter(|dir| dir.is_absolute())
}
