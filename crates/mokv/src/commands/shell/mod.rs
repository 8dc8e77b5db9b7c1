//! The `mokv shell` command, an interactive prompt. Each line is executed in a separate `mokv` process.

mod completion;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::{env, fs, process};

use clap::{Args, Command};
use rustix::process::Signal;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::cluster_args::ClusterArgs;
use crate::exit::Failure;
use crate::output;
use crate::signals::Signals;
use crate::state_dir::state_dir;
use crate::words::Words;
use completion::Completion;

const PROMPT: &str = "mokv> ";

const EXAMPLES: &str = r#"Type commands without the `mokv` prefix. Tab completes commands, options, keys and file names. Use single or double
quotes for arguments with spaces. Lines that start with a space are not saved in the history. Press Ctrl-D to exit.
Each command connects with the shell's options, such as --tls-dir and --user, unless its line sets them.

Examples:
  mokv shell --endpoints 10.0.0.1:8400,10.0.0.2:8400
  mokv> set greeting 'hello there'
  mokv> list users/"#;

/// Start an interactive shell with tab completion for commands and keys
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ShellArgs {
    pub(crate) async fn run(self, mut cli: Command) -> Result<(), Failure> {
        cli.build();
        // Catch SIGINT so that Ctrl-C interrupts the running command without exiting the shell.
        let _signals = Signals::of(&[Signal::INT])?;
        let client = self.cluster.client()?;
        let runtime = Handle::current();
        let completion = Completion { cli, client, runtime };
        spawn_blocking(move || self.read_lines(completion)).await.map_err(Failure::error)?
    }

    fn read_lines(&self, completion: Completion) -> Result<(), Failure> {
        let config = Config::builder().completion_type(CompletionType::List).history_ignore_space(true).build();
        let mut editor = Editor::<Completion, FileHistory>::with_config(config).map_err(Failure::error)?;
        editor.set_helper(Some(completion));
        let history = state_dir().map(|dir| dir.join("history"));
        if let Some(file) = &history {
            // Ignore errors, because the history file does not exist on the first run.
            drop(editor.load_history(file));
        }
        let mut ended = 0;
        loop {
            match editor.readline(PROMPT) {
                Ok(line) if line.trim().is_empty() => {}
                Ok(line) => {
                    drop(editor.add_history_entry(&line));
                    match args(&line) {
                        Ok(args) if args[0] == "exit" || args[0] == "quit" => break,
                        Ok(args) => ended = self.run_command(&args)?,
                        Err(reason) => {
                            output::note(format_args!("error: {reason}"));
                            ended = Failure::USAGE;
                        }
                    }
                }
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => break,
                Err(error) => return Err(Failure::error(error)),
            }
        }
        if let Some(file) = &history {
            save(&mut editor, file);
        }
        // Exit with the last command's exit code, so that scripts piped to the shell can detect failures.
        if ended == 0 { Ok(()) } else { Err(Failure::of_command(ended)) }
    }

    /// Runs a `mokv` subcommand in a child process and returns its exit code.
    fn run_command(&self, args: &[OsString]) -> Result<u8, Failure> {
        let mut command = process::Command::new(env::current_exe().map_err(Failure::error)?);
        self.cluster.pass_to(command.args(args))?;
        let status = command.status().map_err(|error| Failure::error(format!("can't start the command: {error}")))?;
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
    }
}

/// Splits a non-blank line into arguments, dropping an optional leading `mokv`.
fn args(line: &str) -> Result<Vec<OsString>, String> {
    let mut words = Words::new(line);
    let mut args = Vec::new();
    while let Some(word) = words.next(&[])? {
        args.push(OsString::from_vec(word));
    }
    if args.len() > 1 && args[0] == OsStr::new("mokv") {
        args.remove(0);
    }
    Ok(args)
}

fn save(editor: &mut Editor<Completion, FileHistory>, file: &Path) {
    let made = file.parent().map_or(Ok(()), fs::create_dir_all);
    let saved = made.map_err(ReadlineError::from).and_then(|()| editor.save_history(file));
    if let Err(error) = saved {
        output::note(format_args!("can't save the shell history to {}: {error}", file.display()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_line_into_arguments() {
        assert_eq!(args("set k 'a b'").expect("words"), ["set", "k", "a b"]);
        assert_eq!(args("mokv get k").expect("words"), ["get", "k"]);
        assert!(args("get 'k").is_err());
    }
}
