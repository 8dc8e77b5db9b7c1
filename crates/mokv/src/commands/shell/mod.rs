//! The `mokv shell` command, an interactive prompt. Each line is executed in a separate `mokv` process.

mod completion;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{BufRead, IsTerminal, stdin};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use clap::{Args, Command};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::host::state_dir;
use mokv_cli::input::text::Text;
use mokv_cli::input::words::Words;
use mokv_cli::output;
use mokv_cli::process::program::own_command;
use mokv_cli::process::signals::Signals;
use rustix::process::Signal;
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use completion::Completion;

const PROMPT: &str = "mokv> ";

/// Exit code of a command that handled Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Words that a POSIX shell would not pass to the command.
const OPERATORS: [&str; 10] = ["#", "\\", ";", "&", "&&", "|", "||", "<", ">", ">>"];

const EXAMPLES: &str = "\
Type commands without the `mokv` prefix. Tab completes commands, options, keys and file names. Use single or double \
quotes around a whole argument that has spaces or quotes. Lines that start with a space are not saved in the history. Press Ctrl-D to exit. \
Each command connects with the shell's options, such as --tls-dir and --user, unless its line sets them.

A script on standard input stops at the first line that fails, and mokv exits with that line's code. Lines that start \
with # are comments. There are no variables, pipes or redirections.

Examples:
  mokv shell --endpoints 10.0.0.1:8400,10.0.0.2:8400
  mokv> set greeting 'hello there'
  mokv> list users/";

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
        let session = move || if stdin().is_terminal() { self.run_prompt(completion) } else { self.run_script() };
        spawn_blocking(session).await.map_err(Failure::error)?
    }

    /// Runs piped lines until one fails. The line editor is not used, because it would treat a backspace in a value as
    /// an edit.
    fn run_script(&self) -> Result<(), Failure> {
        let unreadable = |error| Failure::error(format!("can't read the script: {error}"));
        let script = Text::read(Box::new(stdin())).map_err(unreadable)?.reader;
        for (number, line) in (1_u64..).zip(script.lines()) {
            let stopped = format!("the script stopped at line {number}");
            let line = line.map_err(|error| unreadable(error).of(&stopped))?;
            let args = script_args(&line).map_err(|reason| Failure::usage(reason).of(&stopped))?;
            if args.is_empty() {
                continue;
            } else if is_exit(&args) {
                break;
            }
            // The command must not consume the rest of the script.
            if let code @ 1.. = exit_code(self.run_command(&args, Stdio::null())?) {
                output::note(stopped);
                return Err(Failure::of_command(code));
            }
        }
        Ok(())
    }

    /// Runs the lines that the user types. Ends with the last command's exit code.
    fn run_prompt(&self, completion: Completion) -> Result<(), Failure> {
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
                Ok(text) => {
                    text.lines().for_each(|line| drop(editor.add_history_entry(line)));
                    if self.run_text(&text, &mut ended)?.is_break() {
                        break;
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
        if ended == 0 { Ok(()) } else { Err(Failure::of_command(ended)) }
    }

    /// Runs each line of `text`, which has several if it was pasted. Sets `ended` to the last exit code. Returns `Break`
    /// if a line ends the shell.
    fn run_text(&self, text: &str, ended: &mut u8) -> Result<ControlFlow<()>, Failure> {
        // Check all lines first, because a line after an unclosed quote is data and must not run as a command.
        let commands = match text.lines().map(args).collect::<Result<Vec<_>, _>>() {
            Ok(commands) => commands,
            Err(reason) => {
                let nothing = if text.lines().count() > 1 { ". None of the pasted lines was run" } else { "" };
                output::note(format_args!("error: {reason}{nothing}"));
                *ended = Failure::USAGE;
                return Ok(ControlFlow::Continue(()));
            }
        };
        let mut commands = commands.iter().filter(|args| !args.is_empty());
        while let Some(args) = commands.next() {
            if is_exit(args) {
                return Ok(ControlFlow::Break(()));
            }
            let status = self.run_command(args, Stdio::inherit())?;
            *ended = exit_code(status);
            let is_interrupted = status.signal().is_some() || *ended == INTERRUPTED;
            if is_interrupted && let left @ 1.. = commands.by_ref().count() {
                output::note(format_args!("interrupted: skipped {}", output::counted(left, "pasted line")));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Runs a `mokv` subcommand in a child process.
    fn run_command(&self, args: &[OsString], input: Stdio) -> Result<ExitStatus, Failure> {
        let cannot = |error| Failure::error(format!("can't start the command: {error}"));
        let mut command = own_command().map_err(cannot)?;
        self.cluster.pass_to(command.args(args).stdin(input))?;
        command.status().map_err(cannot)
    }
}

fn is_exit(args: &[OsString]) -> bool {
    args[0] == "exit" || args[0] == "quit"
}

fn exit_code(status: ExitStatus) -> u8 {
    status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Splits a line of a script into arguments. Refuses the value `-`, which would be read as empty.
pub(super) fn script_args(line: &str) -> Result<Vec<OsString>, String> {
    let args = args(line)?;
    let takes_value = args.iter().any(|arg| arg == "set" || arg == "put" || arg == "elect");
    if takes_value && args.windows(2).any(|pair| pair[1] == "-" && pair[0] != "--value") {
        return Err("a value can't be read from standard input, which holds the script: use @FILE or --value".into());
    }
    Ok(args)
}

/// Splits a line into arguments, dropping an optional leading `mokv`. A comment has no arguments.
fn args(line: &str) -> Result<Vec<OsString>, String> {
    if line.trim_start().starts_with('#') {
        return Ok(Vec::new());
    }
    let mut words = Words::of_shell(line);
    let mut args = Vec::new();
    while let Some(word) = words.next(&[])? {
        if word.contains(&0) {
            return Err("an argument can't contain a NUL byte: put the value in a file and pass @FILE".into());
        }
        // Otherwise `delete a # not b` and `delete a; get b` would delete b.
        let is_syntax = OPERATORS.iter().any(|operator| word == operator.as_bytes())
            || (word.starts_with(b"#") || word.ends_with(b";")) && !words.is_at_end();
        if is_syntax && !words.was_quoted() {
            return Err(format!(
                "a line holds one command, with no comment, pipe or redirection. To pass {} as an argument, put it in quotes",
                String::from_utf8_lossy(&word)
            ));
        }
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
        assert_eq!(args(" # it's a comment"), Ok(vec![]));
    }

    #[test]
    fn shell_syntax_is_not_taken_for_keys_or_values() {
        for line in ["delete a # not b", "delete a #not b", "delete a; get b", "delete a && get b", "set k \\"] {
            assert!(args(line).is_err_and(|error| error.contains("one command")), "{line}");
        }
        for line in
            ["set k #fff", "set k a;", "set '#' '|' --ttl 1h", "set --value='a;' k", "set k --value -", "export -"]
        {
            assert!(script_args(line).is_ok(), "{line}");
        }
        assert!(script_args("set k -").is_err_and(|error| error.contains("standard input")));
    }
}
