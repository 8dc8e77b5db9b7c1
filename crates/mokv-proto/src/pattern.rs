//! Glob patterns for keys, used by `mokv list --match`, the `Browse` RPC and the console's search.

use std::str::FromStr;

/// A pattern for whole keys. `*` matches any text, `?` one character, `[a-c]` one of a set, and `[^a]` or `[!a]` one
/// that is not in the set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPattern(glob::Pattern);

impl FromStr for KeyPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        glob::Pattern::new(&with_shell_negation(text)).map(Self).map_err(|error| error.to_string())
    }
}

impl KeyPattern {
    /// Returns whether the pattern matches all of `key`.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.0.matches(&String::from_utf8_lossy(key))
    }

    /// Returns the text before the first wildcard. Every key that matches begins with it.
    pub fn prefix(&self) -> &str {
        self.0.as_str().split(['*', '?', '[']).next().unwrap_or_default()
    }
}

/// Turns each `[^` that opens a set into `[!`, which is the only negation that the `glob` crate knows.
fn with_shell_negation(mut text: &str) -> String {
    let mut changed = String::new();
    while let Some((before, set)) = text.split_once('[') {
        // `[^]` is the set that holds only `^`.
        let negated = set.strip_prefix('!').or(set.strip_prefix('^').filter(|members| !members.starts_with(']')));
        changed.extend([before, if negated.is_some() { "[!" } else { "[" }]);
        let members = negated.unwrap_or(set);
        // The first member may be `]`.
        let end = members.char_indices().skip(1).find(|(_, member)| *member == ']').map_or(members.len(), |(at, _)| at);
        changed.push_str(&members[..end]);
        text = &members[end..];
    }
    changed + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_spellings_negate_a_set() {
        for (pattern, matching, other) in [
            ("env/[^p]*", "env/dev/db", "env/prod/db"),
            ("env/[!p]*", "env/dev/db", "env/prod/db"),
            ("[a^][^]", "^^", "b^"),
            ("[[^]x", "^x", "!x"),
            ("[]a][^é]", "]e", "]é"),
        ] {
            let parsed: KeyPattern = pattern.parse().expect("a pattern");
            assert!(parsed.matches(matching.as_bytes()) && !parsed.matches(other.as_bytes()), "{pattern}");
        }
        assert!("[^a".parse::<KeyPattern>().is_err());
    }
}
