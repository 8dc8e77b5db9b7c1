//! Exit codes and error reporting for the CLI.

use std::fmt::{self, Display, Formatter};
use std::io::{self, Write};
use std::process::ExitCode;

use mokv_client::Error;
use mokv_proto::phrases::{CANNOT_CONNECT, CONNECTION_LOST, METRICS_PORT};
use rustix::process::Signal;

/// The exit code table shown by `--help`. Scripts rely on these codes, so their meanings must not change.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  general error
  2  invalid arguments or configuration
  3  not found
  4  unavailable: the cluster did not respond in time, or the outcome of a write is unknown
  5  rejected: a condition was not met, or the cluster's current state does not allow the request
  6  sync --dry-run found differences
lock, elect, watch, run and pull return the exit code of the command they run, except pull --watch.";

const START_ONE: &str = "is a node running on this machine? Set --endpoints or MOKV_ENDPOINTS to connect to a remote cluster, or run `mokv dev` to start a local one";
const SHOW_CERTIFICATE: &str = "inspect a certificate with `mokv cert show HOST:PORT` or `mokv cert show FILE`";
const ASK_OTHERS: &str = "list several nodes in --endpoints or MOKV_ENDPOINTS; only one of them needs to be reachable";
const LOOK: &str = "run `mokv status` to see which nodes are ready. List all nodes in --endpoints or MOKV_ENDPOINTS so that commands can fail over";

const OTHER_PORT: &str = "run `mokv status` to see which nodes are ready, and check the port: by default, 8400 is for clients, 8401 is for gossip and 4000 is for metrics";

/// By shell convention, a process killed by signal N has exit code 128 + N.
const SIGNAL_CODES: i32 = 128;

/// A command failure, consisting of an exit code, an error message and an optional hint.
#[derive(Debug)]
pub struct Failure {
    code: u8,
    message: String,
    hint: Option<&'static str>,
}

impl Failure {
    /// Exit code for invalid arguments or an invalid configuration.
    pub const USAGE: u8 = 2;

    /// Exit code for a key, lease or other item that does not exist.
    pub const NOT_FOUND: u8 = 3;

    /// Exit code for a dry run that found differences.
    pub const DIFFERS: u8 = 6;

    /// Creates a generic failure with exit code 1.
    pub fn error(message: impl Display) -> Self {
        Self { code: 1, message: message.to_string(), hint: None }
    }

    /// Creates a failure for invalid arguments or configuration (exit code 2).
    pub fn usage(message: impl Display) -> Self {
        Self { code: Self::USAGE, message: message.to_string(), hint: None }
    }

    /// Creates a "not found" failure (exit code 3).
    pub fn not_found(message: impl Display) -> Self {
        Self { code: Self::NOT_FOUND, message: message.to_string(), hint: None }
    }

    /// Returns whether this is a "not found" failure.
    pub fn is_not_found(&self) -> bool {
        self.code == Self::NOT_FOUND
    }

    /// Creates a "cluster unavailable" failure (exit code 4), with a hint based on the error message.
    pub fn unavailable(message: impl Display) -> Self {
        let message = message.to_string();
        // The message lists one reason for each node, separated by semicolons.
        let is_about_tls = |reason: &str| reason.contains(CANNOT_CONNECT) && reason.contains("certificate");
        let hint = match &message {
            message if message.split("; ").any(is_about_tls) => SHOW_CERTIFICATE,
            message if message.contains(&format!("127.0.0.1:8400: {CANNOT_CONNECT}")) => START_ONE,
            // The connection is also lost on a port that does not speak HTTP/2, such as the gossip port.
            message if message.contains(CONNECTION_LOST) || message.contains(METRICS_PORT) => OTHER_PORT,
            _ => LOOK,
        };
        Self { code: 4, message, hint: Some(hint) }
    }

    /// Creates the failure (exit code 4) for old values that are temporarily unreadable. The cluster serves them again
    /// once it has checked in its backup which values were purged (erased for good).
    pub fn withheld(message: impl Display) -> Self {
        Self { code: 4, message: message.to_string(), hint: None }
    }

    /// Adapts the hint for diagnostic commands such as `mokv status`. The usual advice to run `mokv status` would not
    /// help there, so the hint suggests listing more nodes in `--endpoints`.
    pub fn of_status(self) -> Self {
        Self { hint: self.hint.map(|hint| if hint == LOOK { ASK_OTHERS } else { hint }), ..self }
    }

    /// Converts a write error into a failure. If the cluster was unavailable, the message adds that nothing was
    /// written.
    pub fn of_write(error: Error) -> Self {
        let had_no_effect = matches!(&error, Error::Unavailable(_));
        let failure = Self::from(error);
        if had_no_effect {
            Self { message: format!("{}. Nothing was written", failure.message), ..failure }
        } else {
            failure
        }
    }

    /// Creates a failure for a conditional write whose condition was not met. `mod_revision` is the key's current
    /// revision, or 0 if the key does not exist.
    pub fn condition(key: &str, mod_revision: u64) -> Self {
        match mod_revision {
            0 => Self::refused(format!("the condition did not hold: no value for key: {key}")),
            revision => Self::refused(format!("the condition did not hold: {key} has mod_revision {revision}")),
        }
    }

    /// Creates a failure for a rejected request (exit code 5).
    pub fn refused(message: impl Display) -> Self {
        Self { code: 5, message: message.to_string(), hint: None }
    }

    /// Creates a failure with an exit code but no message, e.g. when a child process has already printed its own error.
    pub fn of_command(code: u8) -> Self {
        Self { code, message: String::new(), hint: None }
    }

    /// Creates a failure for a command that was interrupted by a signal. The exit code is 128 plus the signal number,
    /// as in a shell.
    pub(crate) fn interrupted(signal: Signal, message: &str) -> Self {
        let code = u8::try_from(SIGNAL_CODES + signal.as_raw()).unwrap_or(1);
        Self { code, message: message.into(), hint: None }
    }

    /// Prefixes the error message with context, such as a file name.
    pub fn of(self, what: impl Display) -> Self {
        Self { message: format!("{what}: {}", self.message), ..self }
    }

    /// Appends more detail to the error message.
    pub fn and(self, more: impl Display) -> Self {
        Self { message: format!("{}; {more}", self.message), ..self }
    }

    /// Returns the message, or names the exit code if there is no message.
    pub fn in_words(&self) -> String {
        if self.message.is_empty() { format!("exit code {}", self.code) } else { self.message.clone() }
    }

    /// Returns the process's exit code.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }

    /// Writes the error to `out`. The returned failure keeps only the exit code, so the message is not printed twice.
    pub fn report_to(self, out: &mut impl Write) -> Self {
        // Ignore write errors, because there is nowhere left to report them.
        self.lines().for_each(|line| drop(out.write_all(format!("{line}\n").as_bytes())));
        Self::of_command(self.code)
    }

    /// Returns the error and the hint as they are printed.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let error = (!self.message.is_empty()).then(|| format!("error: {}", self.message));
        let hint = self.hint.map(|hint| format!("hint: {hint}"));
        error.into_iter().chain(hint).filter(|_| self.code != 0)
    }
}

/// Formats the error message without the hint.
impl Display for Failure {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match &error {
            _ if error.is_withheld() => Self::withheld(error),
            Error::Unavailable(_) => Self::unavailable(error),
            Error::OutcomeUnknown(_) => Self {
                code: 4,
                message: error.to_string(),
                hint: Some("check whether the change took effect, or retry if it is safe to apply twice"),
            },
            Error::NotFound(_) | Error::Compacted { .. } => Self::not_found(error),
            Error::Refused(_)
            | Error::AlreadyExists(_)
            | Error::OtherCluster(_)
            | Error::Unauthenticated(_)
            | Error::PermissionDenied(_) => Self::refused(error),
            // Strip the API field name `ttl_ms`, which means nothing to CLI users.
            Error::Invalid(reason) => Self::error(reason.trim_start_matches("ttl_ms: ")),
            // Do not report a damaged backup as a bug in the server.
            Error::Unexpected { code: tonic::Code::DataLoss, message } => Self::error(message),
            _ => Self::error(error),
        }
    }
}

/// Converts an error from writing to standard output. A broken pipe, as in `mokv list | head`, is treated as success.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self { code: 0, message: "the output pipe was closed".into(), hint: None };
        }
        Self::error(format!("can't write the output: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_certificate_is_not_blamed_on_a_missing_node() {
        let hint = |cause| Failure::unavailable(format!("127.0.0.1:8400: {CANNOT_CONNECT}: {cause}")).hint;
        assert_eq!(hint("the server's certificate has expired"), Some(SHOW_CERTIFICATE));
        assert_eq!(hint("Connection refused"), Some(START_ONE));
        assert_eq!(hint("Connection refused; 127.0.0.1:8410: no leader, so use a certificate"), Some(START_ONE));
    }

    #[test]
    fn errors_map_to_documented_exit_codes() {
        let table = [
            (Error::Unavailable(String::new()), 4),
            (Error::OutcomeUnknown(String::new()), 4),
            (Error::NotFound(String::new()), 3),
            (Error::Compacted { oldest: 7, message: String::new() }, 3),
            (Error::Refused(String::new()), 5),
            (Error::AlreadyExists(String::new()), 5),
            (Error::OtherCluster(String::new()), 5),
            (Error::Unauthenticated(String::new()), 5),
            (Error::PermissionDenied(String::new()), 5),
            (Error::Invalid(String::new()), 1),
            (Error::DiskFull(String::new()), 1),
            (Error::QuotaExceeded(String::new()), 1),
        ];
        for (error, code) in table {
            assert_eq!(Failure::from(error.clone()).code, code, "{error:?}");
        }
    }
}
