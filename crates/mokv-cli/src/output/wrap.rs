//! Wraps prose at word boundaries.

use unicode_width::UnicodeWidthStr;

/// Formats `lead` and `text` as a paragraph of at most `width_max` columns that ends with a newline. Every line after
/// the first is indented by `indent` spaces.
///
/// Long words and commands in backticks are never split, so that they can be copied.
pub fn wrap(lead: &str, text: &str, indent: usize, width_max: Option<usize>) -> String {
    let mut paragraph = lead.to_owned();
    let mut used = lead.width();
    let mut is_in_command = false;
    let ends_word = |c: char| {
        is_in_command ^= c == '`';
        c == ' ' && !is_in_command
    };
    for (index, word) in text.split(ends_word).enumerate() {
        if index > 0 && width_max.is_some_and(|max| used + 1 + word.width() > max) {
            paragraph.push('\n');
            paragraph.push_str(&" ".repeat(indent));
            used = indent;
        } else if index > 0 {
            paragraph.push(' ');
            used += 1;
        }
        paragraph.push_str(word);
        used += word.width();
    }
    paragraph.push('\n');
    paragraph
}

/// Wraps each line of a message, and ends it with a newline. An indented line is a command or a list item, and stays
/// whole.
pub(super) fn message(text: &str, width_max: Option<usize>) -> String {
    text.split('\n').map(|line| wrap("", line, 0, width_max.filter(|_| !line.starts_with(' ')))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words() {
        assert_eq!(wrap("a: ", "one two three four", 2, Some(10)), "a: one two\n  three\n  four\n");
        assert_eq!(wrap("", "in /a/very/long/path", 0, Some(10)), "in\n/a/very/long/path\n");
    }

    #[test]
    fn text_without_a_width_is_unchanged() {
        assert_eq!(wrap("a: ", "one  two three", 2, None), "a: one  two three\n");
    }

    #[test]
    fn commands_in_a_message_stay_whole() {
        let wrapped = message("first run `mokv a b c` or this:\n  mokv d e f g", Some(10));
        assert_eq!(wrapped, "first run\n`mokv a b c`\nor this:\n  mokv d e f g\n");
    }
}
