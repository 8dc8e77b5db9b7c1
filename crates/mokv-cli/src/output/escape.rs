//! Keeps stored text from controlling the user's terminal.
//!
//! Everything that commands print passes through here. The escapes have the form `\u001b`, so JSON stays valid and keeps
//! its meaning.

use std::io::{self, BufWriter, IsTerminal, Write};

/// Returns whether a terminal would act on `c`: it is a control character, or it changes the direction of the text.
pub fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the unsafe characters of `text`, except newlines and tabs.
pub fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match is_unsafe(c) && !matches!(c, '\n' | '\t') {
            true => safe.push_str(&format!("\\u{:04x}", u32::from(c))),
            false => safe.push(c),
        }
    }
    safe
}

/// A buffered writer that escapes its input if it writes to a terminal. Files and pipes get the bytes unchanged.
pub struct Escaping<W: Write> {
    out: BufWriter<W>,
    is_terminal: bool,
}

impl<W: Write> Escaping<W> {
    pub(crate) fn new(out: W, is_terminal: bool) -> Self {
        Self { out: BufWriter::new(out), is_terminal }
    }
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }
        for chunk in bytes.utf8_chunks() {
            write!(self.out, "{}{}", escaped(chunk.valid()), chunk.invalid().escape_ascii())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Returns standard output. The caller must flush it.
pub fn stdout() -> Escaping<io::Stdout> {
    Escaping::new(io::stdout(), io::stdout().is_terminal())
}

/// Returns standard error. The caller must flush it.
pub(crate) fn stderr() -> Escaping<io::Stderr> {
    Escaping::new(io::stderr(), io::stderr().is_terminal())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn escaped_json_is_safe_and_keeps_its_meaning(text in "[\\x00-\\xa0\u{202e}\u{2066}]*") {
            let mut shown = Vec::new();
            serde_json::to_writer(Escaping::new(&mut shown, true), &text).expect("JSON");
            prop_assert!(!str::from_utf8(&shown).expect("UTF-8").contains(is_unsafe));
            prop_assert_eq!(serde_json::from_slice::<String>(&shown).expect("JSON"), text);
        }
    }
}
