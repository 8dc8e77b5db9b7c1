//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]`, and `\` to escape.

/// Returns the literal prefix of `pattern`, up to its first wildcard.
pub(super) fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                prefix.push(*byte);
                pattern = rest;
            }
        }
    }
}

/// Returns whether `text` matches `pattern`. The worst-case cost is the product of their lengths.
pub(super) fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Where to backtrack to: the pattern after the latest `*`, and the text that the `*` has not matched yet.
    let mut star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            (pattern, star) = (rest, Some((rest, text)));
        } else if let [byte, rest @ ..] = text
            && let Some(after) = match_one(pattern, *byte)
        {
            (pattern, text) = (after, rest);
        } else if text.is_empty() {
            return pattern.is_empty();
        } else if let Some((after, [_, rest @ ..])) = star {
            (pattern, text, star) = (after, rest, Some((after, rest)));
        } else {
            return false;
        }
    }
}

/// If the first element of `pattern` matches `byte`, returns the rest of the pattern.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', set @ ..] => {
            let (is_member, rest) = match_set(set, byte);
            (!is_member, rest)
        }
        [b'[', set @ ..] => match_set(set, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    is_match.then_some(rest)
}

/// Matches `byte` against a set such as `[a-z]`. Also returns the rest of the pattern after the closing bracket.
fn match_set(mut pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (from, to, rest) = match pattern {
            [] => return (is_member, pattern),
            [b']', rest @ ..] => return (is_member, rest),
            [b'\\', one, rest @ ..] => (one, one, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [one, rest @ ..] => (one, one, rest),
        };
        is_member |= (*from..=*to).contains(&byte);
        pattern = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
    /// Redis' patterns also have `\`, match bytes, and take `[!` literally. Otherwise they are those of the other APIs.
    #[test]
    fn patterns_match_as_in_the_other_apis(pattern in r"(\*?([ab/?]|\[\^?(a|ab|a-c)\])){0,4}\*?", key in "[abc/]{0,5}") {
        let other: mokv_proto::pattern::KeyPattern = pattern.parse().expect("a pattern");
        proptest::prop_assert_eq!(matches(pattern.as_bytes(), key.as_bytes()), other.matches(key.as_bytes()));
    }
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, prefix, matching, other) in [
            ("h?llo", "h", "hello", "hllo"),
            ("a*b*c", "a", "abxbc", "abcx"),
            ("h[^e]llo", "h", "hallo", "hello"),
            ("[z-a]1", "", "m1", "11"),
            (r"a\*b*", "a*b", "a*bc", "axb"),
            ("", "", "", "a"),
        ] {
            assert!(matches(pattern.as_bytes(), matching.as_bytes()), "{pattern}");
            assert!(!matches(pattern.as_bytes(), other.as_bytes()), "{pattern}");
            assert_eq!(literal_prefix(pattern.as_bytes()), prefix.as_bytes());
        }
        assert!(!matches(("a*".repeat(100) + "b").as_bytes(), &[b'a'; 1000]));
    }
}
