//! Asks before a destructive action. Without a terminal, the answer to every question is no.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::exit::Failure;
use crate::output::escape;

/// Returns whether the user can be prompted, i.e. both stdin and stderr are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prompts the user with a yes/no question. The default is no, and so is the answer without a terminal.
pub fn confirm(question: &str) -> Result<bool, Failure> {
    if !is_interactive() {
        return Ok(false);
    }
    let mut err = escape::stderr();
    write!(err, "{question} [y/N] ").and_then(|()| err.flush()).map_err(Failure::error)?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).map_err(Failure::error)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Fails unless the user agrees to `action`, either with `flag` or on a terminal. `action` continues "This will".
pub fn require_consent(action: &str, flag: &str, has_flag: bool) -> Result<(), Failure> {
    if has_flag || confirm(&format!("This will {action}. Go ahead?"))? {
        return Ok(());
    }
    Err(Failure::refused(format!("nothing was changed, because this would {action}. To go ahead, use {flag}")))
}
