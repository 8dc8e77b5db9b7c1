//! Makes the allocator return freed memory to the system at once, on a node with a small memory budget.
//!
//! mimalloc keeps freed memory for a second. Large requests can free 100 MiB in that time, which would exceed a small
//! budget. mimalloc reads its options from the environment before `main`, so the process has to start again.

use std::env;
use std::os::unix::process::CommandExt;

use mokv_base::environment::huge_pages;
use mokv_cli::process::program::own_command;

const VARIABLE: &str = "MIMALLOC_PURGE_DELAY";

/// Smallest budget that has room for the memory that mimalloc keeps.
const ROOMY_BYTES: u64 = 2 << 30;

/// Replaces this process with one that has the same ID and arguments, if `budget` needs that. Returns if it does not,
/// or if the operator has set the delay.
pub(crate) fn fit_to(budget: Option<u64>) -> std::io::Result<()> {
    if budget.is_none_or(|budget| budget >= ROOMY_BYTES) || env::var_os(VARIABLE).is_some() {
        return Ok(());
    }
    let mut command = own_command()?;
    command.args(env::args_os().skip(1)).env(VARIABLE, "0");
    huge_pages::restore();
    let error = command.exec();
    huge_pages::turn_off();
    Err(error)
}
