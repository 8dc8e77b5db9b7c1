//! Converts between Lua values and replies, by the rules of Redis.

use std::num::IntErrorKind;

use bytes::Bytes;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::meter;
use crate::redis::reply::Reply;

/// Maximum nesting of tables in a reply or in JSON.
pub(super) const DEPTH_MAX: usize = 100;

/// Converts an argument of `redis.call`. Returns `None` if it is neither a string nor a number.
pub(super) fn argument(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Some(number.to_string().into()),
        // Like Redis, write a huge number with an exponent.
        Value::Number(number) if number.abs() >= 1e17 => Some(format!("{number:e}").replace('e', "e+").into()),
        // Adding zero turns -0 into 0, which `INCRBY` accepts.
        Value::Number(number) => Some((number + 0.0).to_string().into()),
        _ => None,
    }
}

/// Implements `tonumber` with a base. Like Lua 5.1, it follows the rules of C's `strtoul`.
pub(super) fn parse_unsigned(lua: &Lua, (text, base): (LuaString, u32)) -> Result<Option<f64>> {
    if !(2..=36).contains(&base) {
        return Err(Error::runtime("bad argument to 'tonumber' (base out of range)"));
    }
    meter::charge_copy(lua, text.as_bytes().len())?;
    let text = String::from_utf8_lossy(text.as_bytes().trim_ascii()).to_ascii_lowercase();
    let digits = text.strip_prefix(['-', '+']).unwrap_or(&text);
    let digits = digits.strip_prefix("0x").filter(|_| base == 16).unwrap_or(digits);
    Ok(match u64::from_str_radix(digits, base) {
        _ if !digits.chars().all(|digit| digit.is_digit(base)) => None,
        Ok(number) if text.starts_with('-') => Some(number.wrapping_neg() as f64),
        Ok(number) => Some(number as f64),
        Err(error) => (*error.kind() == IntErrorKind::PosOverflow).then_some(u64::MAX as f64),
    })
}

pub(super) fn from_reply(lua: &Lua, reply: &Reply) -> Result<Value> {
    let field = |name, text: &[u8]| lua.create_table_from([(name, lua.create_string(text)?)]).map(Value::Table);
    match reply {
        Reply::Status(text) => field("ok", text),
        Reply::Error(text) | Reply::Denied(text) => field("err", text.as_bytes()),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(text) => lua.create_string(text).map(Value::String),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Array(elements) | Reply::Map(elements) | Reply::Push(elements) | Reply::Several(elements) => {
            let table = lua.create_table_with_capacity(elements.len(), 0)?;
            elements.iter().try_for_each(|element| table.raw_push(from_reply(lua, element)?))?;
            Ok(Value::Table(table))
        }
    }
}

/// Converts what a script returns. `depth` is the number of tables around `value`.
pub(super) fn to_reply(lua: &Lua, value: &Value, depth: usize) -> Result<Reply> {
    meter::charge_reply(lua, 2 * size_of::<Reply>())?;
    Ok(match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) if number.abs() < i64::MAX as f64 => Reply::Integer(*number as i64),
        // Redis on x86 returns this for NaN, and for a number that does not fit.
        Value::Number(_) => Reply::Integer(i64::MIN),
        Value::String(_) => Reply::Bulk(text(lua, value)?),
        Value::Table(_) if depth >= DEPTH_MAX => return Err(Error::runtime("the reply is nested too deeply")),
        Value::Table(table) => table_to_reply(lua, table, depth + 1)?,
        _ => Reply::Null,
    })
}

fn text(lua: &Lua, value: &Value) -> Result<Bytes> {
    let text = argument(value).unwrap_or_default();
    meter::charge_reply(lua, text.len()).map(|()| text)
}

fn table_to_reply(lua: &Lua, table: &Table, depth: usize) -> Result<Reply> {
    meter::charge(lua, 10)?;
    for name in ["err", "ok", "double", "big_number", "map", "set", "verbatim_string"] {
        return Ok(match (name, &table.raw_get(name)?) {
            ("err", value @ Value::String(_)) => Reply::Error(String::from_utf8_lossy(&text(lua, value)?).into_owned()),
            ("ok", value @ Value::String(_)) => Reply::Status(text(lua, value)?),
            ("double", Value::Integer(_) | Value::Number(_))
            | ("big_number", Value::String(_))
            | ("map" | "set" | "verbatim_string", Value::Table(_)) => {
                return Err(Error::runtime(format!(
                    "the script returned the RESP3 type '{name}': return a string, number or array instead"
                )));
            }
            _ => continue,
        });
    }
    table.sequence_values().map(|element| to_reply(lua, &element?, depth)).collect::<Result<_>>().map(Reply::Array)
}
