//! Command-line options for selecting a key range.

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

    /// Returns `true` if no prefix or bounds were given, so the range covers all keys.
    pub(crate) fn is_all(&self) -> bool {
        self.prefix.is_empty() && self.start.is_empty() && self.end.is_empty()
    }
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
    pub(crate) fn range(self) -> KeyRange {
        let Self { argument, mut range } = self;
        if argument.as_ref().is_some_and(|prefix| prefix.ends_with('*')) {
            note(format_args!("prefixes do not support wildcards, so * is matched literally"));
        }
        range.prefix = argument.unwrap_or(range.prefix);
        range.range()
    }
}
