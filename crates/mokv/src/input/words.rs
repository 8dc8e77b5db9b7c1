//! Splits a line into words using shell-like quoting. Inside double quotes, escapes such as `\xff` can represent any
//! byte.
//!
//! A word that starts with a curly quote (`“`) is rejected as ambiguous. The quote could be part of the word, or a word
//! processor could have substituted it for `"` or `'`.

use std::iter::Peekable;
use std::str::Chars;

use crate::typography::{hint, is_quote};

/// A tokenizer that splits a line into shell-like words.
pub(crate) struct Words<'a> {
    rest: Peekable<Chars<'a>>,
}

impl<'a> Words<'a> {
    pub(crate) fn new(line: &'a str) -> Self {
        Self { rest: line.chars().peekable() }
    }

    /// Returns the next word, or `None` if there is none. An unquoted word ends at whitespace or at any character in
    /// `ends`. The delimiter is not consumed.
    pub(crate) fn next(&mut self, ends: &[char]) -> Result<Option<Vec<u8>>, String> {
        self.skip_spaces();
        if self.rest.peek().is_none_or(|c| ends.contains(c)) {
            return Ok(None);
        }
        let mut word = Vec::new();
        // As in a shell, adjacent quoted and unquoted parts form a single word.
        while let Some(c) = self.rest.next_if(|c| !c.is_whitespace() && !ends.contains(c)) {
            // Reject curly quotes only at the start of a word or after `=`, as in `--value=“a b”`. Elsewhere they are
            // ordinary text, like the apostrophe in `it’s`.
            let begins = word.is_empty() || word.ends_with(b"=");
            if (begins || !is_quote(c))
                && let Some(hint) = hint(c)
            {
                return Err(hint);
            }
            match c {
                '"' => self.quoted(&mut word)?,
                '\'' => self.verbatim(&mut word)?,
                c => push(&mut word, c),
            }
        }
        Ok(Some(word))
    }

    /// Skips whitespace, then consumes the next character if it is `wanted`. Returns whether it matched.
    pub(crate) fn take(&mut self, wanted: char) -> bool {
        self.skip_spaces();
        self.rest.next_if_eq(&wanted).is_some()
    }

    pub(crate) fn is_at_end(&mut self) -> bool {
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
                Some('\\') => word_escape(self.rest.next(), &mut self.rest, word)?,
                Some(c) => push(word, c),
                None => return Err("missing closing double quote".into()),
            }
        }
    }
}

fn word_escape(escape: Option<char>, rest: &mut Peekable<Chars<'_>>, word: &mut Vec<u8>) -> Result<(), String> {
    let byte = match escape {
        Some('n') => b'\n',
        Some('t') => b'\t',
        Some('r') => b'\r',
        Some('0') => 0,
        Some('\\') => b'\\',
        Some('"') => b'"',
        Some('x') => {
            let mut digit = || rest.next().and_then(|c| c.to_digit(16)).and_then(|digit| u8::try_from(digit).ok());
            let byte = digit().and_then(|high| Some(high << 4 | digit()?));
            byte.ok_or("\\x must be followed by two hex digits")?
        }
        _ => return Err("invalid escape sequence: \\ must be followed by one of n t r 0 \\ \" x".into()),
    };
    word.push(byte);
    Ok(())
}

fn push(word: &mut Vec<u8>, c: char) {
    word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(line: &str) -> Result<Vec<Vec<u8>>, String> {
        let mut words = Words::new(line);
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
            (r#"a"b"'c'"#, &[b"abc"]),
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
