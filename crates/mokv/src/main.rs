//! The `mokv` binary, which contains the server, the command-line client and a local development cluster.
//!
//! [`commands`] has one file or folder for each command. What they share is in [`mokv_cli`].

mod commands;
#[cfg(test)]
mod reference;
mod runtime;

use std::env;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use mokv_base::environment::huge_pages;
use mokv_cli::args::command_line;
use mokv_cli::exit::{EXIT_CODES, Failure};

use commands::{Command, etcd, serve};

/// The version string. In release builds, it includes the commit hash provided by build.rs.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("MOKV_BUILT_FROM"));

/// The text of `mokv --help`.
const OVERVIEW: &str = include_str!("commands/overview.txt");

/// A replicated, strongly consistent, in-memory key-value store
///
/// If no command is given, mokv runs a node, like `mokv serve`. Use `mokv dev` to run a local cluster.
#[derive(Debug, Parser)]
#[command(name = "mokv", version = VERSION, args_conflicts_with_subcommands = true)]
#[command(after_help = EXIT_CODES, override_help = OVERVIEW)]
struct Cli {
    #[command(flatten)]
    serve: serve::ServeArgs,

    #[command(subcommand)]
    command: Option<Command>,
}

fn main() -> ExitCode {
    huge_pages::turn_off();
    let command = Cli::command();
    let args = command_line::with_common_options_behind(etcd::in_place_of_etcd(env::args_os().collect()), &command);
    let cli = match Cli::try_parse_from(&args) {
        Ok(cli) => cli,
        Err(error) => return report(&command_line::not_understood(error, &args, &command)),
    };
    // Restore the huge page setting for subcommands such as `mokv lock`, because their child processes inherit it.
    if !matches!(cli.command, None | Some(Command::Serve(_) | Command::Etcd(_))) {
        huge_pages::restore();
    }
    let runtime = match runtime::start() {
        Ok(runtime) => runtime,
        Err(error) => return report(&Failure::error(format!("can't start threads: {error}"))),
    };
    let ended = runtime.block_on(run(cli));
    // Do not wait for blocking tasks, because a read from standard input may never return.
    runtime.shutdown_background();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report(&failure),
    }
}

/// Prints the error to standard error and returns the process's exit code.
fn report(failure: &Failure) -> ExitCode {
    failure.lines().for_each(mokv_cli::output::note);
    failure.exit_code()
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let ended = cli.command.unwrap_or(Command::Serve(cli.serve)).run(Cli::command).await;
    // A user who runs `mokv` with no arguments may be looking for help, so mention `--help` if the server fails.
    ended.map_err(|failure| match env::args_os().len() {
        1 => failure.and("run `mokv --help` to list the commands, or `mokv shell` for an interactive prompt"),
        _ => failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn overview_fits_on_one_screen_and_names_every_command_once() {
        assert!(OVERVIEW.lines().count() <= 24 && OVERVIEW.lines().all(|line| line.chars().count() <= 80));
        let rows = OVERVIEW.lines().filter_map(|line| line.strip_prefix("  ").or(line.strip_prefix("Tools: ")));
        let mut listed: Vec<_> =
            rows.filter_map(|row| row.split("  ").next()).flat_map(|row| row.split(", ")).collect();
        let cli = Cli::command();
        let mut visible: Vec<_> =
            cli.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name).collect();
        listed.sort_unstable();
        visible.sort_unstable();
        assert_eq!(listed, visible);
    }
}
