//! Detects Unicode look-alikes, such as curly quotes and non-breaking spaces. They often appear in text pasted from
//! documents, web pages or chats.

/// Dashes that word processors substitute for `--`.
pub(crate) const DASHES: [char; 2] = ['—', '–'];

/// Returns whether `c` is a typographic variant of `"` or `'`.
pub(crate) fn is_quote(c: char) -> bool {
    "“”„‟‘’‚‛«»‹›″′".contains(c)
}

/// Returns whether `c` is a zero-width space, a word joiner or a byte order mark.
pub(crate) fn is_invisible(c: char) -> bool {
    matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Returns an error message if `c` is a typographic quote, an invisible character or a non-ASCII space.
pub fn hint(c: char) -> Option<String> {
    let code = u32::from(c);
    match c {
        c if is_quote(c) => Some(format!(
            "{c} is a typographic quote: use \" or ' instead. To keep it as part of the value, wrap the whole value in straight quotes"
        )),
        c if is_invisible(c) => Some(format!("U+{code:04X} is an invisible character: remove it")),
        c if c.is_whitespace() && !c.is_ascii() => Some(format!(
            "U+{code:04X} is a non-ASCII space, possibly pasted from a web page: replace it with a regular space"
        )),
        _ => None,
    }
}

/// Returns an error message if a YAML line contains a non-ASCII space, an invisible character, or a value that starts
/// with a typographic quote. YAML comments are not checked.
pub fn yaml_hint(line: &str) -> Option<String> {
    let comment =
        line.match_indices('#').find(|(at, _)| line[..*at].chars().next_back().is_none_or(char::is_whitespace));
    let line = comment.map_or(line, |(at, _)| &line[..at]);
    let begins_value = |at: usize| line[..at].trim_end().ends_with([':', '-', ',', '[']);
    line.char_indices().filter(|(at, c)| !is_quote(*c) || begins_value(*at)).find_map(|(_, c)| hint(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_look_alike_characters_in_yaml() {
        for line in ["data-dir: “/var/lib”", "rpc-port:\u{a0}8400", "\u{200b}rpc-port: 8400", "rpc-port: 8400\u{a0}"]
        {
            assert!(yaml_hint(line).is_some(), "{line}");
        }
        for line in [
            "node-name: ann’s",
            "data-dir: '/the “data”'",
            "rpc-port: 8400 # the “usual” one",
            "#\u{a0}note",
            "data-dir: /a#b",
        ] {
            assert_eq!(yaml_hint(line), None, "{line}");
        }
    }
}
