//! What `mokv lock` and `mokv elect` do once they hold the lock or the leadership.

use std::ffi::OsString;
use std::time::Duration;

use mokv_cli::exit::Failure;
use mokv_cli::output::{self, TableFormat};
use mokv_cli::process::child::{ChildSignals, Held, Run};
use serde::Serialize;

/// The key and the fencing token of a lock or leadership.
#[derive(Debug, Serialize)]
pub(super) struct Token<'a> {
    pub(super) key: &'a str,
    pub(super) token: u64,
}

/// What to do while a lock or leadership is held.
pub(super) struct Hold<'a> {
    /// The command to run. Without one, the token is printed, and the hold lasts until Ctrl-C.
    pub(super) command: &'a [OsString],
    /// Names of the environment variables that pass the key and the token to the command.
    pub(super) variables: [&'static str; 2],
    pub(super) ttl: Duration,
    pub(super) format: TableFormat,
    /// The error message if the lock or leadership is lost.
    pub(super) lost: String,
}

impl Hold<'_> {
    pub(super) async fn run(
        self,
        held: &impl Held,
        token: Token<'_>,
        signals: &mut ChildSignals,
    ) -> Result<(), Failure> {
        if self.command.is_empty() {
            output::answer(self.format, format_args!("{}\t{}", token.key, token.token), &token)?;
            return tokio::select! {
                biased;
                () = signals.end() => Ok(()),
                () = held.lost() => Err(Failure::refused(self.lost)),
            };
        }
        let variables = self.variables.into_iter().zip([token.key.into(), token.token.to_string().into()]).collect();
        let run = Run { command: self.command, variables, stdin: None };
        run.while_held(held, self.ttl, signals).await?.ok_or_else(|| Failure::refused(self.lost))
    }
}
