//! Command-line options for selecting a key range.

use std::convert::Infallible;

use clap::Args;
use mokv_client::KeyRange;

use crate::output::note;

/// Options that select a key range by prefix or by start and end key.
#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Select only keys with this prefix
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,

    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    start: String,

    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    end: String,
}

impl RangeArgs {
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::prefix(&self.prefix).from(&self.start).before(&self.end)
    }

    /// Returns the prefix if it ends in a letter or digit. Such a prefix can match more than intended: `users/1` also
    /// matches `users/10`.
    pub(crate) fn open_prefix(&self) -> Option<&str> {
        Some(&self.prefix[..]).filter(|prefix| prefix.ends_with(char::is_alphanumeric))
    }

    /// Returns the prefix, quoted for a shell. Returns `None` if a start or an end narrows the range.
    pub(crate) fn quoted_prefix(&self) -> Option<String> {
        (self.start.is_empty() && self.end.is_empty()).then(|| shell_word(&self.prefix))
    }

    /// Returns the options that select this range, for use in a suggested command. Each begins with a space.
    pub(crate) fn options(&self) -> String {
        let mut options = String::new();
        for (name, value) in [("prefix", &self.prefix), ("start", &self.start), ("end", &self.end)] {
            if !value.is_empty() {
                // After a space, a value that begins with a dash would be read as an option.
                let separator = if value.starts_with('-') { '=' } else { ' ' };
                options.push_str(&format!(" --{name}{separator}{}", shell_word(value)));
            }
        }
        options
    }

    /// Returns `true` if no prefix or bounds were given, so the range covers all keys.
    pub(crate) fn is_all(&self) -> bool {
        self.prefix.is_empty() && self.start.is_empty() && self.end.is_empty()
    }
}

/// Quotes `word` for a POSIX shell, unless it needs no quotes.
pub(crate) fn shell_word(word: &str) -> String {
    let is_bare = !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "_-./:@%+,".contains(c));
    if is_bare { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// Parses a prefix that stands for a folder. Adds a slash if it ends in a letter or digit, because `app` would also
/// match the keys of `apple/`.
pub(crate) fn parse_folder(prefix: &str) -> Result<String, Infallible> {
    Ok(if prefix.ends_with(char::is_alphanumeric) { format!("{prefix}/") } else { prefix.to_owned() })
}

/// Key range options for commands that also accept the prefix as a positional argument.
#[derive(Debug, Args)]
pub(crate) struct PrefixArgs {
    /// Select only keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX", conflicts_with = "prefix")]
    argument: Option<String>,

    #[command(flatten)]
    range: RangeArgs,
}

impl PrefixArgs {
    /// Returns the prefix, or an empty string if none was given.
    pub(crate) fn prefix(&self) -> &str {
        self.argument.as_deref().unwrap_or(&self.range.prefix)
    }

    pub(crate) fn range(self) -> KeyRange {
        let Self { argument, mut range } = self;
        if argument.as_ref().is_some_and(|prefix| prefix.ends_with('*')) {
            note("prefixes do not support wildcards, so * is matched literally. `mokv list --match` takes a pattern");
        }
        range.prefix = argument.unwrap_or(range.prefix);
        range.range()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_can_be_pasted_into_a_shell() {
        let range = RangeArgs { prefix: "it's a/".into(), start: "-1".into(), end: String::new() };
        assert_eq!(range.options(), r" --prefix 'it'\''s a/' --start=-1");
        let all = RangeArgs { prefix: String::new(), start: String::new(), end: String::new() };
        assert_eq!((all.options().as_str(), all.quoted_prefix().as_deref()), ("", Some("''")));
        assert_eq!(range.quoted_prefix(), None);
    }
}
