//! Splits a line into words. Inside double quotes, escapes such as `\xff` can represent any byte.
//!
//! Quotes enclose a whole word, or the value in `--flag="a b"`. Other quotes are never removed: a transaction keeps
//! them, as `etcdctl txn` does, and the shell refuses them, as `redis-cli` does.
//!
//! A word that starts with a curly quote (`“`) is rejected as ambiguous. The quote could be part of the word, or a word
//! processor could have substituted it for `"` or `'`.

use std::iter::{self, Peekable};
use std::str::Chars;

use crate::input::typography::{hint, is_quote};

const INNER_QUOTE: &str = "quotes must enclose a whole word. To keep quotes in a value, put it in quotes of the other \
                           kind, such as '{\"a\":\"b\"}' or \"it's\"";

/// A tokenizer that splits a line into words.
pub struct Words<'a> {
    rest: Peekable<Chars<'a>>,
    keeps_inner_quotes: bool,
    /// Whether the most recent word had enclosing quotes.
    was_quoted: bool,
}

impl<'a> Words<'a> {
    /// Splits a line of `mokv shell`.
    pub fn of_shell(line: &'a str) -> Self {
        Self { rest: line.chars().peekable(), keeps_inner_quotes: false, was_quoted: false }
    }

    /// Splits a line of a `mokv txn` script.
    pub fn of_txn(line: &'a str) -> Self {
        Self { keeps_inner_quotes: true, ..Self::of_shell(line) }
    }

    /// Returns the next word, or `None` if there is none. An unquoted word ends at whitespace or at any character in
    /// `ends`. The delimiter is not consumed.
    pub fn next(&mut self, ends: &[char]) -> Result<Option<Vec<u8>>, String> {
        self.skip_spaces();
        self.was_quoted = false;
        if self.rest.peek().is_none_or(|c| ends.contains(c)) {
            return Ok(None);
        }
        let continues = |c: &char| !c.is_whitespace() && !ends.contains(c);
        let mut word = Vec::new();
        while let Some(c) = self.rest.next_if(continues) {
            // Reject curly quotes only where a straight quote would open. Elsewhere they are ordinary text, like the
            // apostrophe in `it’s`.
            let may_open = word.is_empty() || is_flag_before_value(&word);
            if (may_open || !is_quote(c))
                && let Some(hint) = hint(c)
            {
                return Err(hint);
            }
            match c {
                '"' | '\'' if may_open => {
                    self.was_quoted = true;
                    if c == '"' { self.quoted(&mut word) } else { self.verbatim(&mut word) }?;
                    if self.rest.peek().is_some_and(continues) {
                        return Err(INNER_QUOTE.into());
                    }
                }
                '"' | '\'' if !self.keeps_inner_quotes => return Err(INNER_QUOTE.into()),
                c => push(&mut word, c),
            }
        }
        Ok(Some(word))
    }

    /// Skips whitespace, then consumes the next character if it is `wanted`. Returns whether it matched.
    pub fn take(&mut self, wanted: char) -> bool {
        self.skip_spaces();
        self.rest.next_if_eq(&wanted).is_some()
    }

    /// Skips whitespace, then consumes and returns the following characters that are in `wanted`.
    pub fn take_all(&mut self, wanted: &str) -> String {
        self.skip_spaces();
        iter::from_fn(|| self.rest.next_if(|c| wanted.contains(*c))).collect()
    }

    /// Returns whether the latest word was quoted.
    pub fn was_quoted(&self) -> bool {
        self.was_quoted
    }

    /// Returns whether the line has no more words.
    pub fn is_at_end(&mut self) -> bool {
        self.skip_spaces();
        self.rest.peek().is_none()
    }

    fn skip_spaces(&mut self) {
        while self.rest.next_if(|c| c.is_whitespace()).is_some() {}
    }

    fn verbatim(&mut self, word: &mut Vec<u8>) -> Result<(), String> {
        loop {
            match self.rest.next() {
                Some('\'') => return Ok(()),
                Some(c) => push(word, c),
                None => return Err("missing closing single quote".into()),
            }
        }
    }

    fn quoted(&mut self, word: &mut Vec<u8>) -> Result<(), String> {
        loop {
            match self.rest.next() {
                Some('"') => return Ok(()),
                Some('\\') => word_escape(&mut self.rest, word)?,
                Some(c) => push(word, c),
                None => return Err("missing closing double quote".into()),
            }
        }
    }
}

/// Returns whether `word` has the form `--flag=`.
fn is_flag_before_value(word: &[u8]) -> bool {
    let name = word.strip_prefix(b"--").and_then(|word| word.strip_suffix(b"="));
    name.is_some_and(|name| name.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'-'))
}

/// Reads what follows a backslash. The escapes are those of Go, which `etcdctl` uses, and `\0`.
fn word_escape(rest: &mut Peekable<Chars<'_>>, word: &mut Vec<u8>) -> Result<(), String> {
    if let Some(octal) = number(rest, 3, 8) {
        word.push(u8::try_from(octal).map_err(|_| "an octal escape must be at most \\377")?);
        return Ok(());
    }
    let byte = match rest.next() {
        Some('a') => 0x07,
        Some('b') => 0x08,
        Some('f') => 0x0c,
        Some('n') => b'\n',
        Some('r') => b'\r',
        Some('t') => b'\t',
        Some('v') => 0x0b,
        Some('0') => 0,
        Some('\\') => b'\\',
        Some('"') => b'"',
        Some('x') => {
            let byte = number(rest, 2, 16).and_then(|byte| u8::try_from(byte).ok());
            byte.ok_or("\\x must be followed by two hex digits")?
        }
        Some(letter @ ('u' | 'U')) => {
            let digits = if letter == 'u' { 4 } else { 8 };
            let wrong = || format!("\\{letter} must be followed by the {digits} hex digits of a Unicode character");
            push(word, number(rest, digits, 16).and_then(char::from_u32).ok_or_else(wrong)?);
            return Ok(());
        }
        _ => return Err("invalid escape sequence: write a backslash as \\\\, or use single quotes".into()),
    };
    word.push(byte);
    Ok(())
}

/// Reads a number of exactly `digits` digits. Consumes nothing if there is no such number.
fn number(rest: &mut Peekable<Chars<'_>>, digits: usize, radix: u32) -> Option<u32> {
    let mut ahead = rest.clone();
    let number = (0..digits).try_fold(0, |number, _| Some(number * radix + ahead.next()?.to_digit(radix)?))?;
    *rest = ahead;
    Some(number)
}

fn push(word: &mut Vec<u8>, c: char) {
    word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(line: &str) -> Result<Vec<Vec<u8>>, String> {
        all(Words::of_shell(line))
    }

    fn all(mut words: Words<'_>) -> Result<Vec<Vec<u8>>, String> {
        let mut all = Vec::new();
        while let Some(word) = words.next(&[])? {
            all.push(word);
        }
        Ok(all)
    }

    #[test]
    fn words_are_bare_or_quoted() {
        let table: &[(&str, &[&[u8]])] = &[
            ("", &[]),
            ("  a\tbc ", &[b"a", b"bc"]),
            (r#""a b" 'c"d\n' """#, &[b"a b", br#"c"d\n"#, b""]),
            (r#""\x00\xff\n\\\"\0""#, &[&[0, 0xff, b'\n', b'\\', b'"', 0]]),
            (r#"--value="a b" --then='get "k"'"#, &[b"--value=a b", br#"--then=get "k""#]),
            (r#""\012\0\u00e9\a""#, &["\n\0é\x07".as_bytes()]),
            ("grüße", &["grüße".as_bytes()]),
        ];
        for (line, expected) in table {
            assert_eq!(words(line).expect("words"), *expected, "{line}");
        }
        for (line, expected) in [("it’s 5″", &["it’s", "5″"][..]), ("'“a” b'", &["“a” b"]), ("a\u{a0}b", &["a", "b"])]
        {
            let expected: Vec<_> = expected.iter().map(|word| word.as_bytes()).collect();
            assert_eq!(words(line).expect("words"), expected, "{line}");
        }
        for line in ["“a”", "set k „a b“", "‘a’", "«a»", "--value=“a b”"] {
            assert!(words(line).is_err_and(|error| error.contains("typographic quote")), "{line}");
        }
        assert!(words("get a\u{200b}").is_err_and(|error| error.contains("U+200B")));
        for line in ["\"a", "'a", r#""\q""#, r#""\x1""#, r#""\x+1""#, "\"\\"] {
            assert!(words(line).is_err(), "{line}");
        }
    }

    #[test]
    fn quotes_inside_a_word_are_kept_or_refused() {
        for word in [r#"{"a":"b"}"#, "it's", r#"a="b""#, r#"--value=a"b""#, r#"["a"]"#] {
            assert_eq!(all(Words::of_txn(word)), Ok(vec![word.into()]));
            assert_eq!(words(word), Err(INNER_QUOTE.into()));
        }
        for word in [r#""a":"b""#, r#""a""b""#, "'a'b", r#"--value="a"b"#] {
            assert_eq!((all(Words::of_txn(word)), words(word)), (Err(INNER_QUOTE.into()), Err(INNER_QUOTE.into())));
        }
    }

    proptest! {
        #[test]
        fn hex_escapes_cover_every_byte(bytes: Vec<u8>) {
            let quoted: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            prop_assert_eq!(words(&format!("\"{quoted}\" x")).expect("words"), [bytes, b"x".to_vec()]);
        }

        #[test]
        fn arbitrary_input_does_not_panic(line: String) {
            drop(words(&line));
        }
    }
}
