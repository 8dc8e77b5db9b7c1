//! Parser for JSON input other than JSON Lines. Supports multi-line objects, arrays of pairs, etcd and Consul output,
//! and a single object that maps keys to values.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, Read};
use std::rc::Rc;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::record::{BadLine, Record, Sink};
use crate::input::typography::hint;
use crate::transfer::exported::{Exported, LineError};

/// Responses that would pass for an object of keys and values. Each has its first two fields, and may have the others.
const OTHER_ANSWERS: [(&[&str], &str); 4] = [
    (
        &["Header", "Events", "CompactRevision", "Canceled", "Created"],
        "this is the output of `etcdctl watch`: use `etcdctl get -w json`, or --from-etcd",
    ),
    (&["action", "node"], "this is a response of version 2 of etcd's API: use `etcdctl get -w json` with version 3"),
    (&["code", "message", "error", "details"], "this is a server's error message, and has no keys"),
    (&["items", "revision", "prefixes", "next"], "this is one page of a list over HTTP: use `mokv export`"),
];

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

/// A field of a top-level object, with the line of its name.
type Field = (u64, String, Box<RawValue>);

pub(super) fn read(text: impl BufRead, sink: &mut impl Sink) {
    let line = Rc::new(Cell::new(1));
    let mut text = Counted { text, line: line.clone(), last: 0 };
    let mut input = serde_json::Deserializer::from_reader(&mut text);
    let mut is_first = true;
    let error = loop {
        let mut take_item = |item: &str| pass_pairs(item, line.get(), sink);
        let (goes_on, is_end) = match (Items { take: &mut take_item, line: &line }).deserialize(&mut input) {
            Ok(Document::Array { wants_more }) => (wants_more, input.end().is_ok()),
            Ok(Document::Object(fields)) => {
                let (last_line, is_end) = (line.get(), input.end().is_ok());
                // An object like `{"a": "1", "b": "2"}` is imported as one key per field, but only if it is the whole
                // input.
                let names = || fields.iter().map(|(_, name, _)| name);
                if is_first && is_end && !is_pair_or_answer(names()) && !fields.iter().any(is_etcd_header) {
                    match OTHER_ANSWERS.iter().find(|(known, _)| is_answer_of(known, names())) {
                        Some((_, reason)) => sink(Err(BadLine { line: fields[0].0, reason: (*reason).into() })),
                        None => fields.into_iter().all(|field| sink(record_of_field(field))),
                    };
                    return;
                }
                (pass_pairs(&object_text(fields), last_line, sink), is_end)
            }
            Err(error) => break error,
        };
        if !goes_on || is_end {
            return;
        }
        is_first = false;
    };
    drop(input);
    let reason = unexpected(&mut text).unwrap_or_else(|| error.to_string());
    sink(Err(BadLine { line: error.line() as u64, reason: format!("{reason}. The rest of the input was not read") }));
}

/// Passes the pairs of one JSON object to `sink`. Returns whether the sink wants more.
fn pass_pairs(item: &str, line: u64, sink: &mut impl Sink) -> bool {
    Exported::of_json(item).into_iter().all(|pair| {
        sink(
            pair.map(|pair| Record { line, pair, offset: 0 }).map_err(|error| BadLine { line, reason: reason(&error) }),
        )
    })
}

fn record_of_field((line, key, json): Field) -> Result<Record, BadLine> {
    match Exported::value_of(&json) {
        Ok(value) => Ok(Record { line, pair: Exported::lasting(key, value), offset: 0 }),
        Err(error) => Err(BadLine { line, reason: format!("{key:?}: {}", reason(&error)) }),
    }
}

fn object_text(fields: Vec<Field>) -> String {
    let fields: Vec<_> = fields.into_iter().map(|(_, name, json)| format!("{}:{json}", Value::from(name))).collect();
    format!("{{{}}}", fields.join(","))
}

/// Describes an error without serde's position, which counts from the start of the object and not of the file.
fn reason(error: &LineError) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(reason, _)| reason).to_owned()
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

/// A top-level JSON value.
enum Document {
    /// An array, whose elements have been passed on.
    Array {
        wants_more: bool,
    },
    Object(Vec<Field>),
}

/// A serde visitor for a top-level value. It passes the text of each array element to `take`, until that returns
/// `false`.
struct Items<'a, F> {
    take: &'a mut F,
    line: &'a Cell<u64>,
}

impl<'de, F: FnMut(&str) -> bool> DeserializeSeed<'de> for Items<'_, F> {
    type Value = Document;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Document, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de, F: FnMut(&str) -> bool> Visitor<'de> for Items<'_, F> {
    type Value = Document;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of pairs, or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Document, A::Error> {
        while let Some(item) = items.next_element::<Box<RawValue>>()? {
            if !(self.take)(item.get()) {
                while items.next_element::<IgnoredAny>()?.is_some() {}
                return Ok(Document::Array { wants_more: false });
            }
        }
        Ok(Document::Array { wants_more: true })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Document, A::Error> {
        let mut fields = Vec::new();
        while let Some(name) = map.next_key()? {
            fields.push((self.line.get(), name, map.next_value()?));
        }
        Ok(Document::Object(fields))
    }
}

fn is_answer_of<'a>(known: &[&str], mut names: impl Iterator<Item = &'a String> + Clone) -> bool {
    known[..2].iter().all(|required| names.clone().any(|name| name == required))
        && names.all(|name| known.contains(&name.as_str()))
}

/// Returns whether `field` is the header of an etcd response. An empty range has no other field.
fn is_etcd_header((_, name, json): &Field) -> bool {
    name == "header" && serde_json::from_str::<Value>(json.get()).is_ok_and(|header| header.get("cluster_id").is_some())
}

/// Returns whether a JSON object looks like a key-value pair or an etcd response, judging by its field names.
pub(super) fn is_pair_or_answer<'a>(mut names: impl Iterator<Item = &'a String>) -> bool {
    names.any(|name| ["key", "key_base64", "value", "value_base64", "Key", "Value", "kvs"].contains(&name.as_str()))
}
