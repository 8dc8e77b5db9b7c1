//! Starts this program again, even after an upgrade has replaced its file.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{env, io};

/// Returns a path of the running executable that still works after the file has been replaced.
pub(super) fn own_program() -> io::Result<PathBuf> {
    let own = PathBuf::from("/proc/self/exe");
    if own.exists() { Ok(own) } else { env::current_exe() }
}

/// Returns a command that runs this program under the name that it was started with.
pub fn own_command() -> io::Result<Command> {
    // Prefer the file's path, because `ps` and `pkill` name a process after it.
    let path = env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(path.map_or_else(own_program, Ok)?);
    command.arg0(env::args_os().next().unwrap_or_default());
    Ok(command)
}
