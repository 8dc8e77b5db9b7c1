//! Rewrites a script for Redis' Lua 5.1, so that it gives the same results in Lua 5.4.
//!
//! | source | rewritten | reason |
//! |---|---|---|
//! | `4` | `4.0` | Integers overflow. Lua 5.1 has only floats. |
//! | `a .. b` | `a .. __operand .. b` | Lua 5.4 writes the float 4 as `4.0`, and Lua 5.1 as `4`. |
//! | `a % b` | `a % __operand ^ b` | The two versions round differently above 2^53. |
//! | `"\x41"` | `"x41"` | Lua 5.1 ignores a backslash before an unknown letter. |
//!
//! `__operand` is defined in `sandbox.lua`. Its metamethods compute the result of Lua 5.1.

use crate::redis::reply::{Answer, Failure};

/// Code that is put before each script to receive its arguments. It has no line break, to keep line numbers right.
const PREFIX: &[u8] = b"local _ENV, KEYS, ARGV, __operand = ...; ";

/// Rewrites a script for Lua 5.4. Also returns `true` if the script declares itself read-only.
pub(super) fn prepare(source: &[u8]) -> Answer<(Vec<u8>, bool)> {
    let (mut rest, is_read_only) = read_shebang(source)?;
    let mut text = PREFIX.to_vec();
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest).min(rest.len()));
        rewrite(token, &mut text);
        rest = after;
    }
    Ok((text, is_read_only))
}

fn rewrite(token: &[u8], text: &mut Vec<u8>) {
    match token {
        b".." => text.extend(b" .. __operand .. "),
        b"%" => text.extend(b" % __operand ^ "),
        [b'0', b'x' | b'X', digits @ ..] if digits.iter().all(u8::is_ascii_hexdigit) => {
            text.extend([token, b"p0"].concat())
        }
        _ if token.iter().all(u8::is_ascii_digit) => text.extend([token, b".0"].concat()),
        [b'"' | b'\'', ..] => {
            let mut rest = token;
            while let Some(byte) = rest.split_off_first() {
                match rest.first().filter(|_| *byte == b'\\') {
                    Some(next) if next.is_ascii_digit() || b"abfnrtv\\\"'\r\n".contains(next) => {
                        text.extend([byte].into_iter().chain(rest.split_off_first()));
                    }
                    Some(_) => {}
                    None => text.push(*byte),
                }
            }
        }
        _ => text.extend(token),
    }
}

/// Splits off a first line such as `#!lua flags=no-writes`.
fn read_shebang(source: &[u8]) -> Answer<(&[u8], bool)> {
    if !source.starts_with(b"#!") {
        return Ok((source, false));
    }
    let (line, rest) = source.split_at(line_length(source));
    let line = String::from_utf8_lossy(line);
    let (mut words, mut is_read_only) = (line.split_whitespace(), false);
    if words.next() != Some("#!lua") {
        return Err(Failure::error("Unexpected engine in script shebang: only lua is supported"));
    }
    for word in words {
        let flags = word.strip_prefix("flags=").ok_or_else(|| Failure::error("Unknown lua shebang option"))?;
        for flag in flags.split(',') {
            match flag {
                "no-writes" => is_read_only = true,
                "" | "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(Failure::error("Unexpected flag in script shebang")),
            }
        }
    }
    Ok((rest, is_read_only))
}

/// Returns the length of the first token in `text`. Operators other than `..` and `...` count as single bytes.
fn token_length(text: &[u8]) -> usize {
    match text {
        [b'-', b'-', comment @ ..] => 2 + long_string_length(comment).unwrap_or_else(|| line_length(comment)),
        [b'[', ..] => long_string_length(text).unwrap_or(1),
        [quote @ (b'"' | b'\''), ..] => {
            let mut length = 1;
            while let Some(byte) = text.get(length).filter(|byte| *byte != quote) {
                length += if *byte == b'\\' { 2 } else { 1 };
            }
            length + 1
        }
        [b'.', b'.', b'.', ..] => 3,
        [b'.', b'.', ..] => 2,
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let is_decimal = !matches!(text, [b'0', b'x' | b'X', ..]);
            let is_sign = |pair: &[u8]| is_decimal && matches!(pair, [b'e' | b'E', b'+' | b'-']);
            1 + text
                .windows(2)
                .take_while(|pair| pair[1].is_ascii_alphanumeric() || pair[1] == b'.' || is_sign(pair))
                .count()
        }
        _ => text.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count().max(1),
    }
}

fn line_length(text: &[u8]) -> usize {
    memchr::memchr2(b'\n', b'\r', text).unwrap_or(text.len())
}

/// Returns the length of a string such as `[==[ text ]==]`, if `text` begins with one.
fn long_string_length(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let body = text[1 + level..].strip_prefix(b"[")?;
    let closing = [b"]", &text[1..=level], b"]"].concat();
    Some(memchr::memmem::find(body, &closing).map_or(text.len(), |end| end + 2 * closing.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operator_is_rewritten() {
        let source = "a..'..\\'..'..[=[]]..]=] -- it's ..\n--[[\n..]] f(...)..\"..\"";
        let expected = "a@'..\\'..'@[=[]]..]=] -- it's ..\n--[[\n..]] f(...)@\"..\"".replace('@', " .. __operand .. ");
        let (text, _) = prepare(source.as_bytes()).expect("a script");
        assert_eq!(String::from_utf8_lossy(&text[PREFIX.len()..]), expected);
    }

    #[test]
    fn whole_numbers_become_floats_and_new_escapes_are_removed() {
        let (text, _) = prepare(br"x1=7+0xe-1e-3*.5/2.25,'7\.\x\\x\65'").expect("a script");
        assert_eq!(String::from_utf8_lossy(&text[PREFIX.len()..]), r"x1=7.0+0xep0-1e-3*.5/2.25,'7.x\\x\65'");
    }
}
