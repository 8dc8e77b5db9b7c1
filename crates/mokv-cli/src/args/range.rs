//! Command-line options for selecting a key range.

use std::convert::Infallible;

use clap::Args;
use mokv_client::{Client, KeyRange};

use super::neighbours::{self, is_open};
use crate::exit::Failure;
use crate::output::note;

/// Options that select a key range by prefix or by start and end key.
#[derive(Debug, Args)]
pub struct RangeArgs {
    /// Select only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,

    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY")]
    start: Option<String>,

    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
}

impl RangeArgs {
    /// Returns the prefix, the start and the end. Each is empty if it was not given.
    fn values(&self) -> [&str; 3] {
        [&self.prefix, &self.start, &self.end].map(|value| value.as_deref().unwrap_or_default())
    }

    /// Returns the keys that the options select.
    pub fn range(&self) -> KeyRange {
        let [prefix, start, end] = self.values();
        KeyRange::prefix(prefix).from(start).before(end)
    }

    /// Returns the options that select this range, for use in a suggested command. Each begins with a space.
    pub fn options(&self) -> String {
        let mut options = String::new();
        for (name, value) in ["prefix", "start", "end"].into_iter().zip(self.values()) {
            if !value.is_empty() {
                // After a space, a value that begins with a dash would be read as an option.
                let separator = if value.starts_with('-') { '=' } else { ' ' };
                options.push_str(&format!(" --{name}{separator}{}", shell_word(value)));
            }
        }
        options
    }

    /// Returns `true` if no prefix or bounds were given, so the range covers all keys.
    pub fn is_all(&self) -> bool {
        self.values() == [""; 3]
    }
}

/// Options that select a key range to delete.
#[derive(Debug, Args)]
pub struct DeleteRangeArgs {
    /// The prefix or range.
    #[command(flatten)]
    pub keys: RangeArgs,

    /// Delete all keys. Beside --prefix, --start or --end, allow an empty value
    #[arg(long)]
    all: bool,

    /// Allow a prefix that also matches longer names, as tenants/1 matches tenants/10/
    #[arg(long, requires = "prefix")]
    raw_prefix: bool,
}

impl DeleteRangeArgs {
    /// Fails if the range is missing, or has an empty prefix or bound without `--all`.
    pub fn check(&self) -> Result<(), Failure> {
        let RangeArgs { prefix, start, end } = &self.keys;
        require_all_if_empty(&[("--prefix", prefix), ("--start", start), ("--end", end)], self.all)?;
        if self.keys.is_all() && !self.all {
            return Err(Failure::usage("specify the keys to delete with KEY, --prefix, --start, --end or --all"));
        }
        Ok(())
    }

    /// Fails if the prefix would also take the keys of a longer name, unless `--raw-prefix` allows that.
    pub async fn check_neighbours(&self, client: &Client, dry_run: bool) -> Result<(), Failure> {
        match &self.keys.prefix {
            Some(prefix) if !self.raw_prefix => {
                neighbours::check_stored(client, prefix, self.keys.range(), dry_run).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the options with which `mokv restore` selects this range. Returns `None` if the range has a bound.
    pub fn restore_options(&self) -> Option<String> {
        match self.keys.values() {
            ["", "", ""] => Some("--all".into()),
            [prefix, "", ""] => Some(format!("--prefix={}", shell_word(prefix))),
            _ => None,
        }
    }
}

/// Fails if one of the named `options` of a destructive command is empty, unless `all`. An empty prefix or bound
/// restricts nothing, and usually comes from an unset variable.
pub fn require_all_if_empty(options: &[(&str, &Option<String>)], all: bool) -> Result<(), Failure> {
    match options.iter().find(|(_, value)| value.as_deref() == Some("")) {
        Some((name, _)) if !all => Err(Failure::usage(format!(
            "{name} is empty, so it does not restrict the keys. If you mean that, add --all"
        ))),
        _ => Ok(()),
    }
}

/// Quotes `word` for a POSIX shell, unless it needs no quotes.
pub(crate) fn shell_word(word: &str) -> String {
    let is_bare = !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "_-./:@%+,".contains(c));
    if is_bare { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// Parses a prefix that stands for a folder. Adds a slash if it ends in a letter or digit, because `app` would also
/// match the keys of `apple/`.
pub fn parse_folder(prefix: &str) -> Result<String, Infallible> {
    Ok(if is_open(prefix) { format!("{prefix}/") } else { prefix.to_owned() })
}

/// Key range options for commands that also accept the prefix as a positional argument.
#[derive(Debug, Args)]
pub struct PrefixArgs {
    /// Select only keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with = "prefix")]
    argument: Option<String>,

    #[command(flatten)]
    range: RangeArgs,
}

impl PrefixArgs {
    /// Returns the prefix, or an empty string if none was given.
    pub fn prefix(&self) -> &str {
        self.argument.as_deref().or(self.range.prefix.as_deref()).unwrap_or_default()
    }

    /// Returns the keys that the options select.
    pub fn range(self) -> KeyRange {
        let Self { argument, mut range } = self;
        if argument.as_ref().is_some_and(|prefix| prefix.ends_with('*')) {
            note("prefixes do not support wildcards, so * is matched literally. `mokv list --match` takes a pattern");
        }
        range.prefix = argument.or(range.prefix);
        range.range()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_can_be_pasted_into_a_shell() {
        let range = RangeArgs { prefix: Some("it's a/".into()), start: Some("-1".into()), end: None };
        assert_eq!(range.options(), r" --prefix 'it'\''s a/' --start=-1");
        let all = RangeArgs { prefix: Some(String::new()), start: None, end: None };
        assert_eq!(all.options(), "");
        let restore_options = |keys| DeleteRangeArgs { keys, all: true, raw_prefix: false }.restore_options();
        assert_eq!([all, range].map(restore_options), [Some("--all".into()), None]);
    }
}
