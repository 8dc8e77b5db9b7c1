//! Extends clap with flexible option placement and better error messages for common mistakes.

use std::ffi::{OsStr, OsString};

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::exit::Failure;
use crate::input::typography::DASHES;

/// Options shared by all client commands. They may also be given before the subcommand.
const COMMON: [&str; 2] = ["--endpoints", "--timeout"];

/// Subcommands that modify data, and therefore reject `--help` after a key.
///
/// A script might run `mokv set KEY "$value"` where the value happens to be `--help`. If that printed help and exited
/// with 0, the script would assume that the value was written.
const WRITES: [&str; 4] = ["set", "delete", "incr", "ttl"];

/// Maps command names from other key-value stores and from Unix shells to their `mokv` equivalents.
const OTHER_NAMES: [(&str, &str); 33] = [
    ("agent", "serve"),
    ("cat", "get"),
    ("dbsize", "count"),
    ("decr", "incr KEY -1"),
    ("endpoint", "status"),
    ("expire", "ttl"),
    ("flushall", "delete --all"),
    ("flushdb", "delete --all"),
    ("getdel", "delete KEY --previous"),
    ("getset", "set KEY VALUE --previous"),
    ("incrby", "incr"),
    ("info", "status"),
    ("keys", "list"),
    ("kv", "get"),
    ("ls", "list"),
    ("mget", "get"),
    ("monitor", "watch --all"),
    ("mset", "txn"),
    ("multi", "txn"),
    ("persist", "ttl KEY none"),
    ("ping", "status"),
    ("psubscribe", "watch --prefix PREFIX"),
    ("pttl", "ttl"),
    ("remove", "delete"),
    ("rm", "delete"),
    ("scan", "list"),
    ("server", "serve"),
    ("setex", "set KEY VALUE --ttl DURATION"),
    ("setnx", "set KEY VALUE --if-absent"),
    ("start", "serve"),
    ("subscribe", "watch"),
    ("unlink", "delete"),
    ("unset", "delete"),
];

/// Moves leading `--endpoints` and `--timeout` options after the subcommand, where clap expects them.
pub fn with_common_options_behind(mut args: Vec<OsString>, cli: &Command) -> Vec<OsString> {
    let mut at = 1;
    while let Some(option) = args.get(at).and_then(|arg| arg.to_str()) {
        at += match COMMON.iter().find_map(|common| option.strip_prefix(common)) {
            Some("") => 2,
            Some(value) if value.starts_with('=') => 1,
            _ => break,
        };
    }
    let words = args.get(at..).unwrap_or_default();
    let mut command = cli;
    let mut depth = 0;
    while let Some(next) = words.get(depth).and_then(|word| command.find_subcommand(word)) {
        command = next;
        depth += 1;
    }
    if depth > 0 {
        args[1..at + depth].rotate_left(at - 1);
    }
    args
}

/// Converts a clap error into a `Failure`. Common mistakes get a tailored message. In all other cases, clap's own error
/// or help text is printed.
pub fn not_understood(mut error: clap::Error, args: &[OsString], cli: &Command) -> Failure {
    let mut cli = cli.clone();
    // Build the command tree so that subcommands have their full names, e.g. `mokv lease grant`.
    cli.build();
    let command = named_command(args, &cli);
    let name = command.get_bin_name().unwrap_or_default();
    let written = WRITES.contains(&command.get_name()) && args.len() > name.split(' ').count() + 1;
    match (error.kind(), error.get(ContextKind::InvalidSubcommand), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::DisplayHelp, ..) if written => {
            let asked = args.iter().rfind(|arg| is_help(arg)).map(|arg| arg.to_string_lossy()).unwrap_or_default();
            let value = if name == "mokv set" { " --value" } else { " --" };
            return Failure::usage(format!(
                "{asked} is ambiguous here, so nothing was written. To pass it as data, use `{name}{value} {asked}`. For help, run `{name} --help`"
            ));
        }
        (_, Some(ContextValue::String(typed)), _) => {
            if let Some(suggestion) = suggestion(typed, command) {
                return Failure::usage(format!("unknown command {typed}: {suggestion}"));
            }
        }
        (_, _, Some(ContextValue::String(typed))) if typed.starts_with(DASHES) => {
            let option = typed.trim_start_matches(DASHES);
            return Failure::usage(format!("{typed} starts with a typographic dash: retype it as --{option}"));
        }
        _ => {}
    }
    // Replace the error's usage line with the command's standard one. By default, clap shows every option that the user
    // supplied as if it were required, including those from environment variables.
    if error.get(ContextKind::Usage).is_some() {
        error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));
    }
    // Ignore print errors, because there is nowhere left to report them.
    drop(error.print());
    Failure::of_command(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Returns the innermost valid subcommand named in `args`, or `cli` if there is none.
fn named_command<'a>(args: &[OsString], cli: &'a Command) -> &'a Command {
    let (mut command, mut words) = (cli, args.iter().skip(1));
    while let Some(next) = words.next().and_then(|word| command.find_subcommand(word)) {
        command = next;
    }
    command
}

/// Suggests a subcommand of `parent` to use instead of the unknown subcommand `typed`.
fn suggestion(typed: &str, parent: &Command) -> Option<String> {
    let typed = typed.to_lowercase();
    let program = parent.get_bin_name().unwrap_or("mokv");
    let known = |name: &str| parent.find_subcommand(name).is_some();
    let other = OTHER_NAMES.iter().find(|(theirs, _)| *theirs == typed).map(|(_, ours)| *ours);
    if let Some(ours) =
        Some(&typed[..]).filter(|name| known(name)).or(other.filter(|ours| ours.split(' ').next().is_some_and(known)))
    {
        return Some(format!("use `{program} {ours}` instead"));
    }
    let names = parent.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name);
    let near = names
        .min_by_key(|name| strsim::osa_distance(name, &typed))
        .filter(|name| strsim::osa_distance(name, &typed) == 1);
    near.map(|name| format!("did you mean `{program} {name}`?"))
}

fn is_help(arg: &OsStr) -> bool {
    arg == "--help" || arg == "-h"
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn cli() -> Command {
        let with_endpoints = |name: &'static str| Command::new(name).arg(Arg::new("endpoints").long("endpoints"));
        let lease = Command::new("lease").subcommand(with_endpoints("grant")).subcommand(Command::new("ttl"));
        Command::new("mokv").subcommand(with_endpoints("get")).subcommand(lease).subcommand(Command::new("set"))
    }

    fn args(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn common_options_can_precede_subcommand() {
        for (line, expected) in [
            ("mokv --endpoints a:1 get k", "mokv get --endpoints a:1 k"),
            ("mokv --timeout=1s --endpoints a:1 lease grant 5s", "mokv lease grant --timeout=1s --endpoints a:1 5s"),
            ("mokv get --endpoints a:1 k", "mokv get --endpoints a:1 k"),
            ("mokv --endpoints get", "mokv --endpoints get"),
            ("mokv --endpoints", "mokv --endpoints"),
            ("mokv --rpc-port 1", "mokv --rpc-port 1"),
            ("mokv", "mokv"),
        ] {
            assert_eq!(with_common_options_behind(args(line), &cli()), args(expected), "{line}");
        }
    }

    #[test]
    fn help_flag_in_place_of_value_is_an_error() {
        let error = || clap::Error::new(ErrorKind::DisplayHelp);
        let told = |line: &str| not_understood(error(), &args(line), &cli()).to_string();
        assert!(told("mokv set note --help").contains("mokv set --value --help"));
        assert_eq!(told("mokv set --help"), "");
        assert_eq!(told("mokv lease ttl --help"), "");
        assert!(told("mokv lease ttl 7 --help").contains("run `mokv lease ttl --help`"));
        assert_eq!(told("mokv get note --help"), "");
    }

    /// Returns the error message for an invalid command line.
    fn refused(line: &str) -> String {
        let error = cli().subcommand_required(true).try_get_matches_from(args(line)).expect_err(line);
        not_understood(error, &args(line), &cli()).to_string()
    }

    #[test]
    fn unknown_commands_get_a_suggestion() {
        for (line, suggestion) in [
            ("mokv SET k v", "unknown command SET: use `mokv set` instead"),
            ("mokv cat k", "unknown command cat: use `mokv get` instead"),
            ("mokv gte k", "unknown command gte: did you mean `mokv get`?"),
            ("mokv lease Grant 5s", "unknown command Grant: use `mokv lease grant` instead"),
            ("mokv lease cat", ""),
            ("mokv nonsense", ""),
            ("mokv get —endpoints a:1", "—endpoints starts with a typographic dash: retype it as --endpoints"),
        ] {
            assert_eq!(refused(line), suggestion, "{line}");
        }
    }
}
