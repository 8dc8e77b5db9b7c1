//! Implements the `mokv man` command.

use std::io;
use std::path::PathBuf;

use clap::{Args, Command};
use mokv_cli::exit::Failure;

const EXAMPLES: &str = "\
Examples:
  mokv man | man -l -
  mokv man lock | man -l -
  mokv man --dir /usr/share/man/man1";

/// Print a manual page
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ManArgs {
    /// Command to print the manual page for [default: mokv itself]
    #[arg(value_name = "COMMAND")]
    of: Vec<String>,

    /// Write the manual pages for all commands to this directory
    #[arg(long, value_name = "DIR", conflicts_with = "of", value_hint = clap::ValueHint::DirPath)]
    dir: Option<PathBuf>,
}

impl ManArgs {
    pub(crate) fn run(self, mut cli: Command) -> Result<(), Failure> {
        // Build the command tree so that clap fills in the subcommands' full names and usage strings.
        cli.build();
        if let Some(dir) = self.dir {
            let written = clap_mangen::generate_to(cli, &dir);
            return written.map_err(|error| Failure::error(format!("can't write to {}: {error}", dir.display())));
        }
        let mut command = &cli;
        for name in &self.of {
            command = command.find_subcommand(name).ok_or_else(|| Failure::usage(format!("unknown command {name}")))?;
        }
        let mut page = Vec::new();
        clap_mangen::Man::new(command.clone()).render(&mut page)?;
        Ok(io::Write::write_all(&mut io::stdout(), &page)?)
    }
}
