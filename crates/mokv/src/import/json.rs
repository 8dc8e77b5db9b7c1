//! Parser for JSON input other than JSON Lines. Supports multi-line objects, arrays of pairs, etcd and Consul output,
//! and a single object that maps keys to values.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, Read};
use std::rc::Rc;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::record::{BadLine, Record, Sink};
use crate::exported::Exported;
use crate::typography::hint;

/// A reader that tracks the current line number for error messages.
struct Counted<R> {
    text: R,
    line: Rc<Cell<u64>>,
    /// The last byte that was read.
    last: u8,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.text.read(buffer)?;
        let lines = buffer[..read].iter().filter(|byte| **byte == b'\n').count() as u64;
        self.line.set(self.line.get() + lines);
        self.last = buffer[..read].last().copied().unwrap_or(self.last);
        Ok(read)
    }
}

pub(super) fn read(text: impl BufRead, sink: &mut impl Sink) {
    let line = Rc::new(Cell::new(1));
    let mut text = Counted { text, line: line.clone(), last: 0 };
    let mut input = serde_json::Deserializer::from_reader(&mut text);
    let (mut goes_on, mut is_over) = (true, false);
    let mut take = |pairs: Vec<Result<Exported, String>>| {
        for pair in pairs {
            let line = line.get();
            goes_on = goes_on
                && sink(pair.map(|pair| Record { line, pair, offset: 0 }).map_err(|reason| BadLine { line, reason }));
        }
        goes_on
    };
    let mut wrong = None;
    let mut is_first = true;
    while !is_over {
        let mut members = None;
        let mut take_item = |item: Value, is_in_array: bool| match item {
            // An object like `{"a": "1", "b": "2"}` is imported as one key per field, but only if nothing follows it.
            // Keep the object until we know whether the input ends here.
            Value::Object(fields) if is_first && !is_in_array && !is_pair_or_answer(&fields) => {
                members = Some(fields);
                true
            }
            item => take(pairs(item)),
        };
        let read = Items(&mut take_item).deserialize(&mut input);
        match read {
            Ok(wants_more) => {
                let is_end = input.end().is_ok();
                if let Some(fields) = members {
                    is_over = !take(if is_end { pairs_of_members(fields) } else { pairs(Value::Object(fields)) });
                }
                is_over |= !wants_more || is_end;
            }
            Err(error) => {
                wrong = Some(error);
                is_over = true;
            }
        }
        is_first = false;
    }
    if let Some(error) = wrong {
        drop(input);
        let reason = unexpected(&mut text).unwrap_or_else(|| error.to_string());
        sink(Err(BadLine {
            line: error.line() as u64,
            reason: format!("{reason}. The rest of the input was not read"),
        }));
    }
}

/// Returns a hint about the character that caused a JSON syntax error. Only common mistakes, such as single quotes,
/// have a hint.
fn unexpected(text: &mut Counted<impl Read>) -> Option<String> {
    // The parser consumed only the character's first byte. Read up to three more bytes to complete the UTF-8 sequence.
    let mut character = vec![text.last];
    text.text.by_ref().take(3).read_to_end(&mut character).ok()?;
    of_other_syntax(&character)
}

/// Returns a hint if `text` starts with a common JSON mistake, such as a comment, a single quote or a typographic
/// quote.
pub(super) fn of_other_syntax(text: &[u8]) -> Option<String> {
    match String::from_utf8_lossy(text).chars().next()? {
        '/' | '#' => Some("JSON does not allow comments: remove them".into()),
        '\'' => Some("JSON strings must use double quotes, not single quotes".into()),
        other => hint(other),
    }
}

/// A serde visitor that passes each array element, or a single top-level object, to a callback. The callback's second
/// argument is `true` for array elements. The callback returns `false` to stop.
struct Items<'a, F>(&'a mut F);

impl<'de, F: FnMut(Value, bool) -> bool> DeserializeSeed<'de> for Items<'_, F> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<bool, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de, F: FnMut(Value, bool) -> bool> Visitor<'de> for Items<'_, F> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of pairs, or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<bool, A::Error> {
        while let Some(item) = items.next_element()? {
            if !(self.0)(item, true) {
                while items.next_element::<IgnoredAny>()?.is_some() {}
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<bool, A::Error> {
        Ok((self.0)(Value::deserialize(MapAccessDeserializer::new(fields))?, false))
    }
}

/// Returns whether a JSON object looks like a key-value pair or an etcd response, judging by its field names.
pub(super) fn is_pair_or_answer(fields: &Map<String, Value>) -> bool {
    ["key", "key_base64", "value", "value_base64", "Key", "Value", "kvs"].iter().any(|name| fields.contains_key(*name))
}

/// Extracts the pairs from a JSON value, which is either a single pair or an etcd response with a `kvs` array.
fn pairs(item: Value) -> Vec<Result<Exported, String>> {
    match item {
        Value::Object(mut fields) if fields.contains_key("kvs") => match fields.remove("kvs") {
            Some(Value::Array(pairs)) => pairs.into_iter().map(Exported::of_etcd).collect(),
            _ => vec![Err("\"kvs\" is not an array".into())],
        },
        item => vec![Exported::of_json(item).map_err(|error| error.to_string())],
    }
}

/// Converts each field of a JSON object into a key-value pair. Floating-point values are rejected, because parsing
/// would turn `1.10` into `1.1`.
fn pairs_of_members(fields: Map<String, Value>) -> Vec<Result<Exported, String>> {
    let pair = |(key, value): (String, Value)| {
        let value = match value {
            Value::String(text) => text,
            Value::Bool(flag) => flag.to_string(),
            Value::Number(number) if !number.is_f64() => number.to_string(),
            Value::Number(_) => {
                return Err(format!(
                    "the value of {key:?} is a floating-point number: put it in quotes to preserve its exact digits"
                ));
            }
            Value::Null => return Err(format!("the value of {key:?} is null: use \"\" for an empty value")),
            Value::Array(_) | Value::Object(_) => {
                return Err(format!(
                    "the value of {key:?} is an array or object: flatten it into separate keys, such as \"{key}/name\": \"value\""
                ));
            }
        };
        Ok(Exported::lasting(key, value.into_bytes()))
    };
    fields.into_iter().map(pair).collect()
}
