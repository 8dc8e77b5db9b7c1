//! Implements the `mokv completion` command.

use std::io;

use clap::{Args, Command};
use clap_complete::Shell;
use mokv_cli::exit::Failure;

const EXAMPLES: &str = "\
Examples:
  source <(mokv completion bash)
  mokv completion zsh > ~/.zfunc/_mokv
  mokv completion fish > ~/.config/fish/completions/mokv.fish";

/// Generate a shell completion script
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

impl CompletionArgs {
    pub(crate) fn run(self, mut command: Command) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "mokv", &mut script);
        Ok(io::Write::write_all(&mut io::stdout(), &script)?)
    }
}
