//! Tab completion of commands, options, keys and file names in `mokv shell`.

use std::time::Duration;

use clap::{Command, ValueHint};
use mokv_cli::input::typography::hint;
use mokv_cli::input::words::Words;
use mokv_cli::output::escape::is_unsafe;
use mokv_client::{Client, KeyRange};
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use tokio::runtime::Handle;

/// Maximum number of keys to offer as completions.
const KEYS_MAX: u64 = 200;

/// Timeout for fetching key completions from the cluster.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The rustyline helper that provides tab completion.
pub(super) struct Completion {
    pub(super) cli: Command,
    pub(super) client: Client,
    pub(super) runtime: Handle,
}

/// The kind of completion to offer at the cursor position.
#[derive(Debug, PartialEq, Eq)]
enum Wanted {
    /// A fixed list of candidates, such as subcommand or option names.
    Word(Vec<String>),
    Key,
    File,
}

impl Completion {
    /// Fetches the keys that start with `prefix`. Returns an empty list if the request fails.
    fn keys(&self, prefix: &str) -> Vec<String> {
        let list = self.client.list(KeyRange::prefix(prefix)).keys_only().limit(KEYS_MAX).timeout(TIMEOUT);
        let keys = async {
            let mut list = list.await?;
            let mut keys = Vec::new();
            while let Some(pair) = list.next().await? {
                keys.push(pair.key);
            }
            Ok::<_, mokv_client::Error>(keys)
        };
        self.runtime.block_on(keys).unwrap_or_default()
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(&self, line: &str, pos: usize, context: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let (before, start) = split(&line[..pos]);
        let begun = &line[start..pos];
        let offer = |words: Vec<String>| {
            let pair = |word: String| Pair { display: word.clone(), replacement: word };
            (start, words.into_iter().map(pair).collect())
        };
        Ok(match wanted(&self.cli, &before, begun) {
            Wanted::Word(words) => offer(words),
            Wanted::Key => offer(self.keys(begun).iter().map(|key| quoted(key)).collect()),
            Wanted::File => return FilenameCompleter::new().complete(line, pos, context),
        })
    }
}

impl Helper for Completion {}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}

impl Validator for Completion {}

/// Returns the complete words in `line` and the byte offset of the word currently being typed.
fn split(line: &str) -> (Vec<String>, usize) {
    let start = line.trim_end_matches(|letter: char| !letter.is_whitespace()).len();
    let mut words = Words::of_shell(&line[..start]);
    let mut before = Vec::new();
    // Stop at the first parse error, such as an unterminated quote.
    while let Ok(Some(word)) = words.next(&[]) {
        before.push(String::from_utf8_lossy(&word).into_owned());
    }
    (before, start)
}

fn wanted(cli: &Command, before: &[String], begun: &str) -> Wanted {
    let mut command = cli;
    let mut depth = 0;
    while let Some(next) = before.get(depth).and_then(|word| command.find_subcommand(word)) {
        command = next;
        depth += 1;
    }
    let begins = |word: &String| word.starts_with(begun);
    if begun.starts_with('-') {
        let options = command.get_opts().filter(|option| !option.is_hide_set()).filter_map(|option| option.get_long());
        return Wanted::Word(options.map(|long| format!("--{long}")).filter(begins).collect());
    }
    if command.has_subcommands() {
        let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
        return Wanted::Word(commands.map(|command| command.get_name().to_owned()).filter(begins).collect());
    }
    let is_file = |hint| matches!(hint, ValueHint::FilePath | ValueHint::DirPath | ValueHint::AnyPath);
    let positional = command.get_positionals().nth(before.len() - depth).or_else(|| command.get_positionals().last());
    if positional.is_some_and(|argument| is_file(argument.get_value_hint())) { Wanted::File } else { Wanted::Key }
}

/// Quotes and escapes a key if necessary, so that the shell parses it as a single word.
fn quoted(key: &str) -> String {
    let is_bare = |c: char| !c.is_whitespace() && !is_unsafe(c) && !matches!(c, '"' | '\'') && hint(c).is_none();
    if key.chars().all(is_bare) {
        return key.to_owned();
    }
    let escaped = key.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        c if is_unsafe(c) => format!("\\u{:04x}", u32::from(c)),
        c => c.into(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn completion_depends_on_position() {
        let file = Arg::new("file").value_hint(ValueHint::FilePath);
        let cli = Command::new("mokv")
            .subcommand(Command::new("get").arg(Arg::new("key")).arg(Arg::new("local").long("local")))
            .subcommand(Command::new("guard").hide(true))
            .subcommand(Command::new("import").arg(file))
            .subcommand(Command::new("lease").subcommand(Command::new("grant")));
        let wanted = |line: &str| {
            let (before, start) = split(line);
            wanted(&cli, &before, &line[start..])
        };
        let words = |words: &[&str]| Wanted::Word(words.iter().map(|word| (*word).to_owned()).collect());
        assert_eq!(wanted("g"), words(&["get"]));
        assert_eq!(wanted("lease "), words(&["grant"]));
        assert_eq!(wanted("get --"), words(&["--local"]));
        assert_eq!(wanted("get users/"), Wanted::Key);
        assert_eq!(split("get\u{a0}k").1, "get\u{a0}".len());
        assert_eq!(wanted("import "), Wanted::File);
    }

    #[test]
    fn quoted_key_parses_as_one_word() {
        for key in ["users/1", "a b", "it's", "\"a\\n\"", "a\nb\0", "grüße", "“a”", "\u{9b}\u{202e}"] {
            let word = quoted(key);
            let mut words = Words::of_shell(&word);
            assert_eq!(words.next(&[]), Ok(Some(key.as_bytes().to_vec())), "{word}");
            assert!(words.is_at_end());
        }
    }
}
