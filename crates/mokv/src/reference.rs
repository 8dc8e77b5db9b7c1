//! Generates `docs/commands.md` from the definitions of the commands, and checks that the page is current.

use std::fmt::Write;
use std::{env, fs};

use clap::{Arg, Args, Command, CommandFactory};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::EXIT_CODES;

use crate::Cli;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/commands.md");

const INTRODUCTION: &str = "\
# Commands

<!-- `make reference` generates this page from crates/mokv/src/commands. -->

`mokv COMMAND --help` and `mokv man COMMAND` show the same texts. Without a command, `mokv` runs a node, like `mokv serve`.
";

/// Escapes the characters that Markdown would interpret, except in code spans.
fn prose(text: &str) -> String {
    let escaped = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "&lt;"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escaped).collect::<Vec<_>>().join("`")
}

fn describe(arg: &Arg) -> String {
    let mut text = prose(&arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default());
    let values: Vec<_> = arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    if !values.is_empty() && arg.get_action().takes_values() {
        text += &format!(". One of {}", values.join(", "));
    }
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        text += &format!(". Also called `--{alias}`");
    }
    let shows_default = arg.get_action().takes_values() && !arg.is_hide_default_value_set();
    if shows_default && let [default] = arg.get_default_values() {
        text += &format!(". Default: `{}`", default.display());
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(". Variable: `{}`", variable.display());
    }
    text.replace("\n\n", ". ").replace('\n', " ").replace(".. ", ". ")
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        format!("| `{short}{}` | {} |\n", arg.to_string().replace('|', "\\|"), describe(arg).replace('|', "\\|"))
    };
    let rows: String = args.filter(|arg| !arg.is_hide_set() && arg.get_id() != "help").map(row).collect();
    if rows.is_empty() { rows } else { format!("| argument | meaning |\n|---|---|\n{rows}\n") }
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Describes `command` and its subcommands. `shared` has the options that the page lists only once.
fn section(page: &mut String, command: &Command, depth: usize, shared: &Command) -> std::fmt::Result {
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "").replace("\n       ", "\n");
    let name = command.get_bin_name().unwrap_or_default();
    write!(page, "{} {name}\n\n{}\n\n```text\n{usage}\n```\n\n", "#".repeat(depth), prose(&about))?;
    for alias in command.get_visible_aliases() {
        write!(page, "Also called `{alias}`.\n\n")?;
    }
    let is_shared = |arg: &Arg| {
        shared.get_arguments().any(|shared| (shared.get_id(), shared.get_help()) == (arg.get_id(), arg.get_help()))
    };
    match command.get_name() {
        "serve" | "config" => page.push_str("Takes `--config-file FILE` and all [settings](settings.md) as flags.\n\n"),
        _ => page.push_str(&table(command.get_arguments().filter(|arg| !is_shared(arg)))),
    }
    if command.get_arguments().any(is_shared) {
        page.push_str("Takes the [connection options](#connection-options).\n\n");
    }
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        // Wrap the paragraphs as clap would, and keep the indented examples as they are.
        let width = |line: &str| if line.starts_with(' ') { None } else { Some(120) };
        let more: String =
            more.to_string().lines().map(|line| mokv_cli::output::wrap::wrap("", line, 0, width(line))).collect();
        write!(page, "```text\n{more}```\n\n")?;
    }
    visible(command).try_for_each(|command| section(page, command, depth + 1, shared))
}

fn page() -> Result<String, std::fmt::Error> {
    let (mut cli, mut shared) =
        (Cli::command(), ClusterArgs::augment_args(Command::new("shared").disable_help_flag(true)));
    cli.build();
    shared.build();
    let mut page = format!("{INTRODUCTION}\n| command | what it does |\n|---|---|\n");
    for command in visible(&cli) {
        let (name, about) = (command.get_name(), command.get_about().map(ToString::to_string).unwrap_or_default());
        writeln!(page, "| [`{name}`](#mokv-{name}) | {} |", prose(&about))?;
    }
    write!(page, "\n## Exit codes\n\n```text\n{}\n```\n\n", EXIT_CODES.trim_start_matches("Exit codes:\n"))?;
    write!(page, "## Connection options\n\n{}", table(shared.get_arguments()))?;
    visible(&cli).try_for_each(|command| section(&mut page, command, 2, &shared))?;
    Ok(page.trim_end().to_owned() + "\n")
}

#[test]
fn reference_of_the_commands_is_current() {
    let page = page().expect("a String grows as needed");
    if env::var_os("UPDATE_REFERENCE").is_some() {
        fs::write(PAGE, &page).expect("a writable page");
    }
    assert!(
        fs::read_to_string(PAGE).is_ok_and(|old| old == page),
        "docs/commands.md is outdated: run `make reference`"
    );
}

#[test]
fn every_argument_has_a_meaning_and_no_default_is_blank() {
    let page = page().expect("a String grows as needed");
    let blank: Vec<_> = page.lines().filter(|row| row.ends_with("|  |") || row.contains("Default: ``")).collect();
    assert!(blank.is_empty(), "{blank:#?}");
}
