//! The errors in a configuration.

/// An error in the server configuration, detected before startup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A config key or environment variable does not match any setting.
    #[error("unknown {kind} `{name}` in {place}{}", nearest.as_ref().map(|near| format!(": did you mean `{near}`?")).unwrap_or_default())]
    Unknown {
        /// Either "key" or "environment variable".
        kind: &'static str,
        /// The unrecognized name.
        name: String,
        /// Where the name was found, such as a file and line number.
        place: String,
        /// The most similar valid name, if there is a close match.
        nearest: Option<String>,
    },
    /// The config file is malformed.
    #[error("{file} line {line}: {reason}")]
    File {
        /// Name of the config file.
        file: String,
        /// Line number of the error, starting at 1.
        line: usize,
        /// Description of the error.
        reason: String,
    },
    /// A setting has an invalid value.
    #[error("{place}: {reason}")]
    Invalid {
        /// The flag, environment variable or config file line that set the value.
        place: String,
        /// Explains why the value is invalid and how to fix it.
        reason: String,
    },
    /// The home directory is unknown, so there is no default for `data-dir`.
    #[error("cannot choose a default data directory because there is no home directory: set data-dir")]
    NoDataDir,
}
