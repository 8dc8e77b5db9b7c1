//! The directory in which commands keep their state between runs.

use std::env;
use std::path::PathBuf;

/// Returns `$XDG_STATE_HOME/mokv`, by default `~/.local/state/mokv`. Returns `None` if neither variable is usable.
pub(crate) fn state_dir() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    // Ignore `HOME=/`, which container runtimes set for users without a home directory.
    let home = || absolute("HOME").filter(|home| home.parent().is_some());
    Some(absolute("XDG_STATE_HOME").or_else(|| Some(home()?.join(".local/state")))?.join("mokv"))
}
