//! The facts about the machine from which defaults are derived.

use std::path::PathBuf;

/// Information about the host, used to derive default settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// Hostname of the machine.
    pub hostname: String,
    /// Memory limit in bytes above which the operating system kills the process.
    pub memory_limit: Option<u64>,
    /// The user's home directory.
    pub home: Option<PathBuf>,
    /// Value of `$XDG_STATE_HOME`, if set.
    pub xdg_state_home: Option<PathBuf>,
    /// Fallback data directory for a user without a home directory, as is common in containers.
    pub shared_state_dir: Option<PathBuf>,
    /// Whether the process runs as root.
    pub is_root: bool,
}

impl Host {
    /// Returns the directory for the current user's persistent mökv state, or `None` if the user has no home directory.
    pub fn state_dir(&self) -> Option<PathBuf> {
        if self.is_root {
            return Some("/var/lib/mokv".into());
        }
        // The XDG specification requires relative paths to be ignored.
        let xdg = self.xdg_state_home.clone().filter(|path| path.is_absolute());
        let base = xdg.or_else(|| self.home.as_ref().map(|home| home.join(".local/state")))?;
        Some(base.join("mokv"))
    }
}
