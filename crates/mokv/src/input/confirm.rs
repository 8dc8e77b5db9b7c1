//! Interactive confirmation prompts.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::exit::Failure;
use crate::output::escape;

/// Returns whether the user can be prompted, i.e. both stdin and stderr are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prompts the user with a yes/no question. The default is no.
pub(crate) fn confirm(question: &str) -> Result<bool, Failure> {
    let mut err = escape::stderr();
    write!(err, "{question} [y/N] ").and_then(|()| err.flush()).map_err(Failure::error)?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).map_err(Failure::error)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
