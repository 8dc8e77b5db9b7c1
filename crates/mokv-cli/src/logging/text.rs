//! Escapes untrusted text in log messages.
//!
//! Names, keys and errors can come from clients or other nodes. Escaping prevents them from forging log lines or
//! fields, and from sending control sequences to a terminal.

use std::borrow::Cow;
use std::fmt::{self, Debug, Write};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::{MakeVisitor, VisitFmt, VisitOutput};
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

/// Name of the log field that holds a panic backtrace. This is the only field that may span multiple lines.
const BACKTRACE: &str = "backtrace";

/// Replaces control characters, Unicode line separators and bidirectional marks with JSON-style escapes.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            // Writing to a `String` cannot fail.
            c if is_escaped(c) => write!(escaped, "\\u{:04x}", u32::from(c)).unwrap_or_default(),
            c => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

fn is_escaped(c: char) -> bool {
    let is_direction =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') || is_direction
}

/// A `tracing` field formatter that uses the default layout but escapes control characters.
pub(crate) struct EscapedFields;

impl<'a> MakeVisitor<Writer<'a>> for EscapedFields {
    type Visitor = FieldWriter<'a>;

    fn make_visitor(&self, line: Writer<'a>) -> Self::Visitor {
        FieldWriter(DefaultVisitor::new(line, true))
    }
}

/// A visitor that escapes and writes the fields of one log event.
pub(crate) struct FieldWriter<'a>(DefaultVisitor<'a>);

impl Visit for FieldWriter<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.record_debug(field, &format_args!("{value}")),
            // The default visitor already quotes and escapes string fields.
            _ => self.0.record_str(field, value),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let value = format!("{value:?}");
        let text = match field.name() {
            "message" => escaped(&value),
            BACKTRACE => value.lines().fold(String::new(), |lines, line| lines + "\n" + &escaped(line)).into(),
            // Quote values that contain `=`, so that a name like `alice result=ok` cannot forge another field.
            _ if value.contains('=') => format!("{value:?}").into(),
            _ => escaped(&value),
        };
        self.0.record_debug(field, &format_args!("{text}"));
    }
}

impl VisitOutput<fmt::Result> for FieldWriter<'_> {
    fn finish(self) -> fmt::Result {
        self.0.finish()
    }
}

impl VisitFmt for FieldWriter<'_> {
    fn writer(&mut self) -> &mut dyn Write {
        self.0.writer()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("lock").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl MakeWriter<'_> for Lines {
        type Writer = Self;

        fn make_writer(&self) -> Self {
            self.clone()
        }
    }

    /// Runs `log` and returns the captured log output, without timestamps.
    fn logged(has_colours: bool, log: impl FnOnce()) -> String {
        let lines = Lines::default();
        let subscriber = tracing_subscriber::fmt().with_writer(lines.clone()).with_ansi(has_colours);
        tracing::subscriber::with_default(subscriber.without_time().fmt_fields(EscapedFields).finish(), log);
        let written = lines.0.lock().expect("lock").clone();
        String::from_utf8(written).expect("UTF-8")
    }

    #[test]
    fn control_characters_are_escaped() {
        const NAME: &str = "eve\n2026-01-01 INFO \x1b[2J\r\u{85}\u{9b}\u{2028}\u{202e}";
        const SHOWN: &str = r"eve\n2026-01-01 INFO \u001b[2J\r\u0085\u009b\u2028\u202e";
        let target = format!("INFO {}:", module_path!());
        let shown = logged(false, || tracing::info!(user = %NAME, address = "a\nb", "hello {NAME}"));
        assert_eq!(shown, format!(" {target} hello {SHOWN} user={SHOWN} address=\"a\\nb\"\n"));
        assert_eq!(logged(false, || tracing::info!(message = NAME)), format!(" {target} {SHOWN}\n"));
    }

    #[test]
    fn values_cannot_forge_fields() {
        let shown = logged(false, || tracing::info!(user = %"eve result=\"ok\"", result = "refused", count = 1));
        assert!(shown.ends_with(": user=\"eve result=\\\"ok\\\"\" result=\"refused\" count=1\n"), "{shown}");
    }

    #[test]
    fn colours_and_backtraces_are_preserved() {
        let shown =
            logged(true, || tracing::error!(backtrace = %"   0: main\n   1: \x1b[2J", user = %"grüße", "panicked"));
        assert!(shown.contains("\x1b[31mERROR\x1b[0m") && shown.contains("\x1b[3muser\x1b[0m"), "{shown}");
        assert!(shown.contains("\n   0: main\n   1: \\u001b[2J ") && shown.ends_with("grüße\n"), "{shown}");
    }
}
