//! `cjson.encode` and `cjson.decode`.

use mlua::{Error, Function, Lua, LuaString, Result, Table, Value};

use super::meter;
use super::values::DEPTH_MAX;

/// Decoded JSON takes about this many times the memory of its text, before it is converted to Lua values.
const DECODED_TIMES: usize = 16;

pub(super) fn decode(lua: &Lua, text: LuaString) -> Result<Value> {
    meter::charge_copy(lua, DECODED_TIMES * text.as_bytes().len())?;
    let json =
        serde_json::from_slice(&text.as_bytes()).map_err(|error| Error::runtime(format!("invalid JSON: {error}")))?;
    to_value(lua, &json)
}

fn to_value(lua: &Lua, json: &serde_json::Value) -> Result<Value> {
    use serde_json::Value as Json;
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(is_true) => Value::Boolean(*is_true),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(elements) => {
            let table = lua.create_table()?;
            elements.iter().try_for_each(|element| table.raw_push(to_value(lua, element)?))?;
            Value::Table(table)
        }
        Json::Object(fields) => {
            let table = lua.create_table()?;
            fields.iter().try_for_each(|(name, value)| table.raw_set(name.as_str(), to_value(lua, value)?))?;
            Value::Table(table)
        }
    })
}

/// `number_text` formats a number as Lua 5.1 does.
pub(super) fn encode(lua: &Lua, (value, number_text): (Value, Function)) -> Result<LuaString> {
    let mut encoder = Encoder { lua, number_text, output: Vec::new() };
    encoder.value(&value, 0)?;
    lua.create_string(encoder.output)
}

struct Encoder<'a> {
    lua: &'a Lua,
    number_text: Function,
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
            None => table.for_each(|key: Value, value: Value| {
                self.output.push(std::mem::replace(&mut separator, b','));
                match key {
                    Value::String(name) => self.string(&name.as_bytes())?,
                    Value::Integer(_) | Value::Number(_) => {
                        self.string(self.number_text.call::<String>(key)?.as_bytes())?
                    }
                    _ => return Err(refused("table: a key must be a number or string")),
                }
                self.output.push(b':');
                self.value(&value, depth)
            })?,
        }
        self.output.push(if last > Some(0) { b']' } else { b'}' });
        Ok(())
    }
}
