//! `cjson.encode` and `cjson.decode`.
//!
//! A JSON crate would not do here. cjson accepts strings that are not UTF-8 or contain line breaks, and numbers such as
//! `NaN` and `007`.

use mlua::{Error, Function, Lua, LuaString, Result, Table, Value};

use super::meter;
use super::values::DEPTH_MAX;

pub(super) fn decode(lua: &Lua, text: LuaString) -> Result<Value> {
    let text = text.as_bytes();
    meter::charge_copy(lua, text.len())?;
    let mut decoder = Decoder { lua, rest: &text, length: text.len() };
    let value = decoder.value(0)?;
    if decoder.rest.trim_ascii().is_empty() { Ok(value) } else { Err(decoder.expected("the end")) }
}

struct Decoder<'a> {
    lua: &'a Lua,
    rest: &'a [u8],
    length: usize,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        Error::runtime(format!("invalid JSON: expected {what} at character {}", self.length - self.rest.len() + 1))
    }

    /// Skips whitespace, and then consumes `byte` if it comes next.
    fn takes(&mut self, byte: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(&[byte]).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, byte: u8) -> Result<()> {
        if self.takes(byte) { Ok(()) } else { Err(self.expected(&format!("'{}'", char::from(byte)))) }
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        meter::charge(self.lua, 10)?;
        if self.takes(b'"') {
            return self.string();
        } else if self.takes(b'[') {
            return self.table(b']', depth + 1);
        } else if self.takes(b'{') {
            return self.table(b'}', depth + 1);
        }
        let length = self.rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let value = match &*String::from_utf8_lossy(&self.rest[..length]) {
            "null" => Value::NULL,
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            number => Value::Number(number.parse().map_err(|_| self.expected("a value"))?),
        };
        self.rest = &self.rest[length..];
        Ok(value)
    }

    /// Decodes an array or an object, from after its opening bracket.
    fn table(&mut self, closing: u8, depth: usize) -> Result<Value> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("the JSON is nested too deeply"));
        }
        let (table, mut count) = (self.lua.create_table()?, 0);
        while !self.takes(closing) {
            if count > 0 {
                self.require(b',')?;
            }
            count += 1;
            let key = if closing == b']' { Value::Integer(count) } else { self.field_name()? };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn field_name(&mut self) -> Result<Value> {
        self.require(b'"')?;
        let name = self.string()?;
        self.require(b':').map(|()| name)
    }

    /// Decodes a string, from after its opening quote.
    fn string(&mut self) -> Result<Value> {
        let mut text = Vec::new();
        loop {
            let length = memchr::memchr2(b'"', b'\\', self.rest).ok_or_else(|| self.expected("the end of a string"))?;
            text.extend(&self.rest[..length]);
            self.rest = &self.rest[length..];
            if self.takes(b'"') {
                return self.lua.create_string(text).map(Value::String);
            }
            meter::charge(self.lua, 1)?;
            let (character, length) = unescape(self.rest).ok_or_else(|| self.expected("a valid escape code"))?;
            text.extend(character.encode_utf8(&mut [0; 4]).bytes());
            self.rest = &self.rest[length..];
        }
    }
}

/// Decodes the escape code that `text` begins with. Returns the character and the length of the code.
fn unescape(text: &[u8]) -> Option<(char, usize)> {
    let length = match text {
        // A character outside of the basic plane is written as two codes.
        [_, b'u', b'd' | b'D', b'8' | b'9' | b'a' | b'b' | b'A' | b'B', ..] => 12,
        [_, b'u', ..] => 6,
        _ => 2,
    };
    serde_json::from_slice(&[b"\"", text.get(..length)?, b"\""].concat()).ok().map(|character| (character, length))
}

/// Encodes `value`. The function `number_text` formats a number, and `pairs` iterates over a table in sorted order.
pub(super) fn encode(lua: &Lua, (value, number_text, pairs): (Value, Function, Function)) -> Result<LuaString> {
    let mut encoder = Encoder { lua, number_text, pairs, output: Vec::new() };
    encoder.value(&value, 0)?;
    lua.create_string(encoder.output)
}

struct Encoder<'a> {
    lua: &'a Lua,
    number_text: Function,
    pairs: Function,
    output: Vec<u8>,
}

fn refused(what: &str) -> Error {
    Error::runtime(format!("Cannot serialise {what}"))
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        meter::charge(self.lua, 10)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.output.extend(b"null"),
            Value::Boolean(is_true) => self.output.extend(is_true.to_string().bytes()),
            Value::Number(number) if !number.is_finite() => return Err(refused("number: must not be NaN or Inf")),
            Value::Integer(_) | Value::Number(_) => self.output.extend(self.number_text.call::<String>(value)?.bytes()),
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(_) if depth >= DEPTH_MAX => return Err(refused("table: excessive nesting")),
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(refused(&format!("{}: type not supported", other.type_name()))),
        }
        meter::check_size(self.lua, self.output.len())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        meter::charge_copy(self.lua, 2 * text.len())?;
        self.output.push(b'"');
        for byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.output.extend([b'\\', *byte]),
                8..=10 | 12 | 13 => self.output.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                ..0x20 | 0x7f => self.output.extend(format!("\\u{byte:04x}").bytes()),
                _ => self.output.push(*byte),
            }
            if !(0x20..0x7f).contains(byte) {
                meter::check_size(self.lua, self.output.len())?;
            }
        }
        self.output.push(b'"');
        Ok(())
    }

    fn key(&mut self, key: Value) -> Result<()> {
        match key {
            Value::String(name) => self.string(&name.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => self.string(self.number_text.call::<String>(key)?.as_bytes())?,
            _ => return Err(refused("table: a key must be a number or string")),
        }
        self.output.push(b':');
        Ok(())
    }

    /// A table whose keys are all positive integers is an array. Any other table is an object.
    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut keys, mut last) = (0, Some(0));
        table.for_each(|key: Value, _: Value| {
            keys += 1;
            last = last.zip(key.as_integer().filter(|index| *index > 0)).map(|(last, index)| index.max(last));
            meter::charge(self.lua, 10)
        })?;
        let mut separator = if last > Some(0) { b'[' } else { b'{' };
        match last {
            Some(0) => self.output.push(separator),
            Some(last) if last > 10 && last > 2 * keys => return Err(refused("table: excessively sparse array")),
            Some(last) => (1..=last).try_for_each(|index| {
                self.output.push(std::mem::replace(&mut separator, b','));
                self.value(&table.raw_get(index)?, depth)
            })?,
            None => {
                let next: Function = self.pairs.call(table)?;
                while let (Some(key), value) = next.call::<(Option<Value>, Value)>(())? {
                    self.output.push(std::mem::replace(&mut separator, b','));
                    self.key(key)?;
                    self.value(&value, depth)?;
                }
            }
        }
        self.output.push(if last > Some(0) { b']' } else { b'}' });
        Ok(())
    }
}
