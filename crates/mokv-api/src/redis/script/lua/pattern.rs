//! Lua's patterns, as in Lua 5.1. Lua's own matcher cannot be interrupted, and some patterns backtrack for hours.

use mlua::{Error, IntoLua, Lua, LuaString, MultiValue, Result};

use super::meter;

/// Maximum recursion depth of the matcher. Each repetition or capture in a pattern adds one level.
const DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;

/// Reading this many bytes of the text or the pattern costs as much as one Lua instruction.
const READS_PER_STEP: usize = 4;
const READS_PER_CHARGE: usize = 4096;

#[derive(Debug, Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    /// `()`, which captures a position.
    Position(usize),
}

struct Matcher<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    captures: Vec<Capture>,
    /// Number of bytes that were read but not yet charged to the script's budget.
    reads: usize,
}

/// Implements `string.find`. Positions count from 1. Returns the first and last position of the match, and its captures.
pub(super) fn find(
    lua: &Lua,
    (text, pattern, first, is_plain): (LuaString, LuaString, usize, bool),
) -> Result<MultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let (mut matcher, from) =
        (Matcher { lua, text: &text, captures: Vec::new(), reads: 0 }, first.saturating_sub(1).min(text.len()));
    let found = if is_plain {
        matcher.read((text.len() - from + pattern.len()) / 16)?;
        memchr::memmem::find(&text[from..], &pattern).map(|start| (from + start, from + start + pattern.len()))
    } else {
        matcher.search(from, &pattern)?
    };
    meter::charge(lua, (matcher.reads / READS_PER_STEP) as u64)?;
    let Some((start, end)) = found else { return Ok(MultiValue::from_iter([mlua::Nil])) };
    let captures = matcher.captures.iter().map(|capture| match *capture {
        Capture::Open(_) => Err(Error::runtime("unfinished capture")),
        Capture::Closed(start, end) => lua.create_string(&text[start..end])?.into_lua(lua),
        Capture::Position(at) => (at + 1).into_lua(lua),
    });
    [(start + 1).into_lua(lua), end.into_lua(lua)].into_iter().chain(captures).collect()
}

fn malformed(reason: &str) -> Error {
    Error::runtime(format!("malformed pattern ({reason})"))
}

impl Matcher<'_> {
    fn read(&mut self, bytes: usize) -> Result<()> {
        self.reads += bytes;
        if self.reads < READS_PER_CHARGE {
            return Ok(());
        }
        meter::charge(self.lua, (std::mem::take(&mut self.reads) / READS_PER_STEP) as u64)
    }

    fn search(&mut self, from: usize, pattern: &[u8]) -> Result<Option<(usize, usize)>> {
        let (last, pattern) =
            pattern.strip_prefix(b"^").map_or((self.text.len(), pattern), |anchored| (from, anchored));
        for start in from..=last {
            if let Some(end) = self.end_of(pattern, start, 0)? {
                return Ok(Some((start, end)));
            }
        }
        Ok(None)
    }

    /// Matches `pattern` at position `at`, and returns the end of the match. A failed match adds no captures.
    fn end_of(&mut self, mut pattern: &[u8], mut at: usize, depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        loop {
            self.read(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), rest, at, depth),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), rest, at, depth),
                [b')', rest @ ..] => return self.close(rest, at, depth),
                [b'%', b'b', opening, closing, rest @ ..] => (self.end_of_pair(at, *opening, *closing)?, rest),
                [b'%', b'b', ..] => return Err(malformed("missing arguments to '%b'")),
                [b'%', b'f', rest @ ..] => {
                    let (set, rest) = split_class(rest)?;
                    self.read(set.len())?;
                    let is_in =
                        |at: Option<usize>| is_in_class(set, at.and_then(|at| self.text.get(at).copied()).unwrap_or(0));
                    ((!is_in(at.checked_sub(1)) && is_in(Some(at))).then_some(at), rest)
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.end_of_repeated(at, *digit)?, rest),
                _ => match split_class(pattern)? {
                    (class, [times @ (b'*' | b'+' | b'?' | b'-'), rest @ ..]) => {
                        return self.repeat(class, *times, rest, at, depth);
                    }
                    (class, rest) => (self.is_next(class, at)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn is_next(&mut self, class: &[u8], at: usize) -> Result<bool> {
        self.read(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_class(class, *byte)))
    }

    fn repeat(&mut self, class: &[u8], times: u8, rest: &[u8], at: usize, depth: usize) -> Result<Option<usize>> {
        let mut end = at;
        if times == b'-' {
            loop {
                match self.end_of(rest, end, depth + 1)? {
                    None if self.is_next(class, end)? => end += 1,
                    found => return Ok(found),
                }
            }
        }
        while (times != b'?' || end == at) && self.is_next(class, end)? {
            end += 1;
        }
        (at + usize::from(times == b'+')..=end)
            .rev()
            .find_map(|end| self.end_of(rest, end, depth + 1).transpose())
            .transpose()
    }

    fn open(&mut self, capture: Capture, rest: &[u8], at: usize, depth: usize) -> Result<Option<usize>> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let end = self.end_of(rest, at, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, rest: &[u8], at: usize, depth: usize) -> Result<Option<usize>> {
        let mut captures = self.captures.iter().enumerate().rev();
        let open = captures
            .find_map(|(index, capture)| if let Capture::Open(start) = capture { Some((index, *start)) } else { None });
        let (index, start) = open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = Capture::Closed(start, at);
        let end = self.end_of(rest, at, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%b`: the text from `opening` to the `closing` that balances it.
    fn end_of_pair(&mut self, at: usize, opening: u8, closing: u8) -> Result<Option<usize>> {
        let Some(rest) = self.text[at..].strip_prefix(&[opening]) else { return Ok(None) };
        let mut open = 1_usize;
        let length = rest.iter().position(|byte| {
            open = if *byte == closing { open - 1 } else { open + usize::from(*byte == opening) };
            open == 0
        });
        self.read(length.unwrap_or(rest.len()))?;
        Ok(length.map(|length| at + length + 2))
    }

    /// Matches `%1` to `%9`: the text of an earlier capture.
    fn end_of_repeated(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        let (start, end) = match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(Capture::Closed(start, end)) => (*start, *end),
            Some(Capture::Position(_)) => return Ok(None),
            Some(Capture::Open(_)) | None => return Err(Error::runtime("invalid capture index")),
        };
        self.read(end - start)?;
        Ok(self.text[at..].starts_with(&self.text[start..end]).then_some(at + end - start))
    }
}

/// Splits off the character class at the start of `pattern`, such as `a`, `%d` or `[^a-z]`.
fn split_class(pattern: &[u8]) -> Result<(&[u8], &[u8])> {
    let length = match pattern {
        [] | [b'%'] => return Err(malformed("ends with '%'")),
        [b'%', ..] => 2,
        [b'[', set @ ..] => {
            let mut length = 1 + usize::from(set.starts_with(b"^"));
            loop {
                length += if *pattern.get(length).ok_or_else(|| malformed("missing ']'"))? == b'%' { 2 } else { 1 };
                if pattern.get(length) == Some(&b']') {
                    break length + 1;
                }
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at(length))
}

fn is_in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_in_named_class(*name, byte),
        [b'[', b'^', set @ .., b']'] => !is_in_set(set, byte),
        [b'[', set @ .., b']'] => is_in_set(set, byte),
        literal => literal == [byte],
    }
}

fn is_in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match set {
            [] => return false,
            [b'%', name, rest @ ..] => (is_in_named_class(*name, byte), rest),
            [from, b'-', to, rest @ ..] => ((*from..=*to).contains(&byte), rest),
            [one, rest @ ..] => (*one == byte, rest),
        };
        if is_member {
            return true;
        }
        set = rest;
    }
}

/// Matches `byte` against a class such as `%d`. An uppercase letter negates the class, and other characters are literals.
fn is_in_named_class(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member == name.is_ascii_lowercase()
}
