//! Parser for `KEY=VALUE` lines, as used in `.env` files and shell scripts.
//!
//! A `#` after whitespace starts a comment. Quoted values may span multiple lines. Lines inside a quoted value are
//! never parsed as assignments.
//!
//! Shells, Compose and the dotenv libraries read these files differently. A value is refused if it refers to a variable
//! or a command, or has an escape that they do not know. After `export`, unquoted shell syntax is refused too.

use std::io::BufRead;

use super::record::{BadLine, LINE_BYTES_MAX, Lines, Record, Sink};
use crate::input::typography::hint;
use crate::transfer::exported::Exported;

/// Markers at the start and end of a PEM block.
const PEM_BEGIN: &str = "-----BEGIN ";
const PEM_END: &str = "-----END ";

/// Characters that end or change an unquoted value in a shell.
const SHELL_SYNTAX: &str = " \t\\'\";&|<>()";

const NOT_EXPANDED: &str = "the value seems to refer to a variable or a command, which an import does not expand. Write out \
                            the result, or put the value in single quotes to store it as it is";

/// Returns whether `line` starts with a variable name followed by `=`. An `=` elsewhere in the line is not enough.
pub(super) fn is_assignment(line: &[u8]) -> bool {
    let line = line.strip_prefix(b"export ").unwrap_or(line);
    let end = line.iter().position(|byte| !byte.is_ascii_alphanumeric() && !b"_-./:".contains(byte));
    end.is_some_and(|end| end > 0 && line[end..].trim_ascii_start().starts_with(b"="))
}

pub(super) fn read(text: impl BufRead, sink: &mut impl Sink) {
    let mut lines = Lines::of(text);
    while let Some(line) = lines.next_or_report(sink) {
        let first = lines.number;
        let parsed = with_following_lines(line, &mut lines).and_then(|assignment| parse(&assignment));
        let record = match parsed {
            Ok(Some(pair)) => Ok(Record { line: first, pair, offset: lines.offset }),
            Ok(None) => continue,
            Err(reason) => Err(BadLine { line: first, reason }),
        };
        if !sink(record) {
            return;
        }
    }
}

/// Reads the continuation lines of a multi-line value, if any, and returns the complete assignment.
fn with_following_lines(mut text: Vec<u8>, lines: &mut Lines<impl BufRead>) -> Result<String, String> {
    let first = std::str::from_utf8(&text).map_err(|_| "the line is not valid UTF-8".to_owned())?;
    let value = split(first).map_or("", |(_, value)| value);
    let is_pem = value.starts_with(PEM_BEGIN);
    let end: Box<dyn Fn(&str) -> bool> = match value.chars().next() {
        Some(quote @ ('\'' | '"' | '`')) if !closes(&value[1..], quote) => Box::new(move |line| closes(line, quote)),
        _ if is_pem && !value.contains(PEM_END) => Box::new(|line| line.contains(PEM_END)),
        _ => return Ok(first.to_owned()),
    };
    end_with_line_feed(&mut text);
    while let Some(mut line) = lines.next().map_err(|bad| bad.reason)? {
        let is_last = std::str::from_utf8(&line).is_ok_and(&end);
        if text.len() as u64 <= LINE_BYTES_MAX {
            end_with_line_feed(&mut line);
            text.extend(line);
        }
        if is_last {
            return match (is_pem, text.len() as u64 > LINE_BYTES_MAX) {
                (true, _) => Err("a multi-line value must be enclosed in single or double quotes".into()),
                (_, true) => Err(format!("the value is longer than {LINE_BYTES_MAX} bytes")),
                _ => String::from_utf8(text).map_err(|_| "the line is not valid UTF-8".into()),
            };
        }
    }
    Err("unterminated value: missing a closing quote or PEM END line. The rest of the input was not read".into())
}

/// Replaces a trailing CRLF with LF, so that files saved on Windows produce the same values.
fn end_with_line_feed(line: &mut Vec<u8>) {
    if line.ends_with(b"\r\n") {
        line.truncate(line.len() - 2);
        line.push(b'\n');
    }
}

/// Returns whether `part` contains an unescaped closing `quote`.
fn closes(part: &str, quote: char) -> bool {
    let mut chars = part.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' if quote == '"' => drop(chars.next()),
            c if c == quote => return true,
            _ => {}
        }
    }
    false
}

/// Splits an assignment into its trimmed key and value. Returns `None` for comments and for lines without `=`.
fn split(text: &str) -> Option<(&str, &str)> {
    let (key, value) = text.split_once('=').filter(|_| !text.trim_start().starts_with('#'))?;
    let key = key.trim();
    Some((key.strip_prefix("export ").unwrap_or(key).trim(), value.trim()))
}

/// Parses a `KEY=VALUE` assignment. Returns `None` for a blank line or a comment.
fn parse(text: &str) -> Result<Option<Exported>, String> {
    if text.trim().is_empty() || text.trim_start().starts_with('#') {
        return Ok(None);
    }
    let (key, value) = split(text).ok_or("expected KEY=VALUE")?;
    if key.is_empty() {
        return Err("missing key before `=`".into());
    }
    if key.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(format!(
            "invalid key {key:?}: keys in KEY=VALUE lines can't contain whitespace or control characters"
        ));
    }
    if let Some(hint) = key.chars().find_map(hint) {
        return Err(hint);
    }
    // These are comments, quoted names and assignments of other languages, such as `;A=1`, `"A"=1` and `A+=1`.
    if key.starts_with([';', '!'])
        || key.starts_with("//")
        || key.contains(['"', '\''])
        || key.ends_with(['+', '?', ':'])
    {
        return Err(format!("invalid key {key:?}: write KEY=VALUE with an unquoted key, and begin a comment with #"));
    }
    let is_for_shell = text.trim_start().starts_with("export ");
    // Treat `KEY= # text` as an empty value followed by a comment. In `KEY=#text`, the `#` is part of the value.
    let is_empty = value.starts_with('#') && text.split_once('=').is_some_and(|(_, rest)| !rest.starts_with('#'));
    let value = if is_empty { String::new() } else { plain_value(value, is_for_shell)? };
    Ok(Some(Exported::lasting(key.into(), value.into_bytes())))
}

/// Unquotes a value and strips any trailing comment.
fn plain_value(value: &str, is_for_shell: bool) -> Result<String, String> {
    let (text, rest) = match value.chars().next() {
        Some('\'') => {
            let (text, rest) = value[1..].split_once('\'').ok_or("missing closing quote")?;
            (text.to_owned(), rest)
        }
        Some('"') => unescaped(&value[1..], is_for_shell)?,
        Some('`') => return Err("values in backticks are not supported: use single quotes instead".into()),
        first => return first.and_then(hint).map_or_else(|| unquoted(without_comment(value), is_for_shell), Err),
    };
    match rest.trim() {
        "" => Ok(text),
        comment if comment.starts_with('#') => Ok(text),
        _ => Err("unexpected text after the closing quote".into()),
    }
}

fn unquoted(value: &str, is_for_shell: bool) -> Result<String, String> {
    if value.starts_with("$'") || value.starts_with("$\"") {
        return Err("the quotes $'...' and $\"...\" are not supported: use single or double quotes".into());
    }
    if value.char_indices().any(|(at, _)| begins_expansion(&value[at..])) {
        return Err(NOT_EXPANDED.into());
    }
    if is_for_shell && (value.starts_with('~') || value.contains(|c| SHELL_SYNTAX.contains(c))) {
        return Err("a shell would not read this value as it is written: put it in single quotes, and write one \
                    assignment per line"
            .into());
    }
    Ok(value.to_owned())
}

/// Returns whether `text` begins with a reference to a variable or a command, or with Compose's `$$`.
fn begins_expansion(text: &str) -> bool {
    let begins_name = |c: char| c.is_ascii_alphabetic() || "_{($".contains(c);
    text.starts_with('`') || text.strip_prefix('$').is_some_and(|rest| rest.starts_with(begins_name))
}

fn without_comment(value: &str) -> &str {
    let comment = value.char_indices().find(|(at, c)| *c == '#' && value[..*at].ends_with(char::is_whitespace));
    comment.map_or(value, |(at, _)| value[..at].trim_end())
}

/// Unescapes a double-quoted string. Returns the string and the input after the closing quote.
fn unescaped(quoted: &str, is_for_shell: bool) -> Result<(String, &str), String> {
    let mut text = String::new();
    let mut rest = quoted.char_indices();
    while let Some((at, c)) = rest.next() {
        match c {
            '"' => return Ok((text, &quoted[at + 1..])),
            '\\' => match rest.next().map(|(_, escape)| escape) {
                Some(c @ ('"' | '\\' | '$' | '`')) => text.push(c),
                // A backslash before a newline is a line continuation, as in a shell.
                Some('\n') => {}
                Some(c @ ('n' | 'r' | 't')) if is_for_shell => {
                    return Err(format!(
                        "\\{c} is an escape for dotenv, but not for a shell: remove `export`, or put the value in single quotes"
                    ));
                }
                Some('n') => text.push('\n'),
                Some('r') => text.push('\r'),
                Some('t') => text.push('\t'),
                Some(c) => {
                    return Err(format!(
                        "unknown escape sequence \\{c}: use \\\\{c}, or put the value in single quotes"
                    ));
                }
                None => break,
            },
            _ if begins_expansion(&quoted[at..]) => return Err(NOT_EXPANDED.into()),
            c => text.push(c),
        }
    }
    Err("missing closing quote".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` and formats each result as `LINE key=value` or `LINE bad: reason`.
    fn read(text: &str) -> Vec<String> {
        let mut found = Vec::new();
        super::read(text.as_bytes(), &mut |record: Result<Record, BadLine>| {
            found.push(match record {
                Ok(Record { line, pair, .. }) => {
                    format!(
                        "{line} {}={}",
                        String::from_utf8_lossy(&pair.key),
                        String::from_utf8(pair.value).expect("UTF-8")
                    )
                }
                Err(BadLine { line, reason }) => format!("{line} bad: {reason}"),
            });
            true
        });
        found
    }

    #[test]
    fn comments_are_stripped_from_values() {
        let text = "PORT=8080 # the web port\nCOLOUR=#ff0000\nA#B=x#y\nC= # nothing\nD='a # b' # c\n  # E=1\nF=\n";
        let expected = ["1 PORT=8080", "2 COLOUR=#ff0000", "3 A#B=x#y", "4 C=", "5 D=a # b", "7 F="];
        assert_eq!(read(text), expected);
    }

    #[test]
    fn a_quoted_value_may_have_several_lines() {
        for quote in ['\'', '"'] {
            let text = format!("A=1\nKEY={quote}-----BEGIN KEY-----\nMIIE=x\nB=2\n{quote} # end\nC=3\n");
            for text in [text.replace('\n', "\r\n"), text] {
                assert_eq!(read(&text), ["1 A=1", "2 KEY=-----BEGIN KEY-----\nMIIE=x\nB=2\n", "6 C=3"], "{text}");
            }
        }
    }

    #[test]
    fn lines_inside_invalid_value_are_not_parsed() {
        for text in [
            "KEY=-----BEGIN KEY-----\nMIIE=x\n-----END KEY-----\nC=3\n",
            "KEY=\"\\q\nMIIE=x\n\"\nC=3\n",
            "KEY=`a\nMIIE=x\n`\nC=3\n",
            "KEY='a\nMIIE=x\n' b\nC=3\n",
        ] {
            let found = read(text);
            assert!(found.len() == 2 && found[0].starts_with("1 bad: ") && found[1] == "4 C=3", "{text}: {found:?}");
            assert!(!found[0].contains("MIIE"), "{found:?}");
        }
        let open = read("KEY='a\nMIIE=x\nC=3\n");
        assert!(open.len() == 1 && open[0].contains("was not read"), "{open:?}");
    }

    #[test]
    fn supports_the_escapes_of_shells_and_dotenv() {
        assert_eq!(read(r#"A="\"a\\n\" \$b\n""#), ["1 A=\"a\\n\" $b\n"]);
        assert_eq!(read("A=\"a\\\nb\""), ["1 A=ab"]);
        assert_eq!(read(r"A='\n'"), [r"1 A=\n"]);
        for wrong in [r#"A="\u00fc""#, r#"A="a\/b""#, r#"A="C:\bin""#, r#"A="\d""#, "A=“x”", "A=\"x\" y"] {
            assert!(read(wrong)[0].starts_with("1 bad: "), "{wrong}");
        }
    }

    #[test]
    fn refuses_what_other_readers_would_change() {
        for (line, cause) in [
            ("A=http://${HOST}/", "does not expand"),
            ("A=\"$HOME/bin\"", "does not expand"),
            ("A=$(date)", "does not expand"),
            ("A=\"at `date`\"", "does not expand"),
            ("A=pa$$", "does not expand"),
            (r"A=$'a\n'", "not supported"),
            ("export A=1 B=2", "a shell would not"),
            ("export A=1;", "a shell would not"),
            ("export A=~/bin", "a shell would not"),
            (r#"export A="a\nb""#, "not for a shell"),
            ("A+=1", "invalid key"),
            (";A=1", "invalid key"),
            ("\"A\"=1", "invalid key"),
            ("\u{feff}A=1", "U+FEFF"),
        ] {
            let found = read(line);
            assert!(found[0].starts_with("1 bad: ") && found[0].contains(cause), "{line}: {found:?}");
        }
        let kept = read("A='${B}'\nB=$5 or 5$\nC=C:\\new a&b # $X\nexport D=\"a b\" # c\n");
        assert_eq!(kept, ["1 A=${B}", "2 B=$5 or 5$", r"3 C=C:\new a&b", "4 D=a b"]);
    }
}
