//! Reads a value from a command-line argument, a file or standard input.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;

use clap::Args;

use crate::exit::Failure;
use crate::input::typography::is_quote;
use crate::output::note;

/// Command-line arguments that specify the value to write.
#[derive(Debug, Args)]
pub struct ValueArgs {
    /// Value to write. Use @FILE to read a file, or - to read standard input
    #[arg(value_name = "VALUE|@FILE|-", allow_hyphen_values = true, required_unless_present = "literal")]
    argument: Option<OsString>,

    /// Literal value to write, even if it starts with @ or -. Use this in scripts that pass arbitrary data
    #[arg(
        long = "value",
        id = "literal",
        value_name = "VALUE",
        allow_hyphen_values = true,
        conflicts_with = "argument"
    )]
    literal: Option<OsString>,
}

impl ValueArgs {
    /// Returns the value, reading it from a file or standard input if requested.
    pub fn read(self) -> Result<Vec<u8>, Failure> {
        match self.literal {
            Some(literal) => Ok(literal.into_vec()),
            None => {
                let argument = self.argument.unwrap_or_default();
                if let Some(option) = argument.to_str().and_then(meant_option) {
                    let argument = argument.display();
                    return Err(Failure::usage(format!(
                        "nothing was written: {argument} looks like the option {option}. To store it as the value, use --value={argument}"
                    )));
                }
                if argument.to_str().is_some_and(is_in_typographic_quotes) {
                    note(
                        "the typographic quotes will be stored as part of the value, because the shell only removes straight quotes",
                    );
                }
                read(argument)
            }
        }
    }

    /// Returns whether the value should be read from standard input.
    pub fn is_stdin(&self) -> bool {
        self.argument.as_deref().is_some_and(|argument| argument == "-")
    }

    /// Returns whether the value should be read from a file.
    pub fn is_file(&self) -> bool {
        self.argument.as_deref().is_some_and(|argument| argument.as_encoded_bytes().starts_with(b"@"))
    }
}

/// Options of mokv and etcdctl. A value that resembles one is probably a misspelled or misplaced option.
const OPTIONS: [&str; 11] = [
    "--if-absent",
    "--if-present",
    "--if-revision",
    "--keep-ttl",
    "--lease",
    "--previous",
    "--timeout",
    "--endpoints",
    "--ignore-value",
    "--ignore-lease",
    "--prev-kv",
];

/// If `value` looks like a misspelled option, returns the option that was probably intended.
fn meant_option(value: &str) -> Option<&'static str> {
    let is_meant = |option: &&str| strsim::osa_distance(option, value) <= 2;
    OPTIONS.into_iter().filter(|_| value.starts_with("--")).find(is_meant)
}

/// Returns whether `value` is enclosed in typographic quotes, which suggests that it was pasted from a word processor.
fn is_in_typographic_quotes(value: &str) -> bool {
    value.chars().count() > 1 && value.starts_with(is_quote) && value.ends_with(is_quote)
}

/// Resolves a value argument. `-` reads standard input, `@FILE` reads a file, and anything else is used literally.
pub fn read(value: OsString) -> Result<Vec<u8>, Failure> {
    if value == "-" {
        let mut bytes = Vec::new();
        let read = io::stdin().lock().read_to_end(&mut bytes);
        return read.map(|_| bytes).map_err(|error| Failure::error(format!("can't read standard input: {error}")));
    }
    let bytes = value.into_vec();
    match bytes.strip_prefix(b"@") {
        Some(file) => {
            let file = OsString::from_vec(file.to_vec());
            fs::read(&file).map_err(|error| Failure::error(format!("can't read {}: {error}", file.display())))
        }
        None => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_misspelled_options() {
        assert_eq!(meant_option("--if-absnt"), Some("--if-absent"));
        for value in ["--foo", "-5", "if-absnt", "--", "--leaf=1"] {
            assert_eq!(meant_option(value), None, "{value}");
        }
    }
}
