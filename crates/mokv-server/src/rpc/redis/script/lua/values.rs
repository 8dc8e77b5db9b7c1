//! Converts between Lua values and replies, by the rules of Redis.

use bytes::Bytes;
use mlua::{Error, Lua, Result, Table, Value};

use super::meter;
use crate::rpc::redis::reply::Reply;

/// Maximum nesting of tables in a reply or in JSON.
pub(super) const DEPTH_MAX: usize = 100;

/// Converts an argument of `redis.call`. Returns `None` if it is neither a string nor a number.
pub(super) fn argument(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Some(number.to_string().into()),
        // Like Redis, write a huge number with an exponent.
        Value::Number(number) if number.abs() >= 1e17 => Some(format!("{number:e}").replace('e', "e+").into()),
        Value::Number(number) => Some(number.to_string().into()),
        _ => None,
    }
}

pub(super) fn from_reply(lua: &Lua, reply: &Reply) -> Result<Value> {
    let field = |name, text: &[u8]| lua.create_table_from([(name, lua.create_string(text)?)]).map(Value::Table);
    match reply {
        Reply::Status(text) => field("ok", text),
        Reply::Error(text) | Reply::Denied(text) => field("err", text.as_bytes()),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(text) => lua.create_string(text).map(Value::String),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Array(elements) | Reply::Map(elements) | Reply::Push(elements) => {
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
        Value::Number(number) => Reply::Integer(*number as i64),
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
            (_, Value::Nil) => continue,
            ("err", value @ Value::String(_)) => Reply::Error(String::from_utf8_lossy(&text(lua, value)?).into_owned()),
            ("ok", value @ Value::String(_)) => Reply::Status(text(lua, value)?),
            ("err" | "ok", _) => continue,
            _ => {
                return Err(Error::runtime(format!(
                    "the script returned the RESP3 type '{name}': return a string, number or array instead"
                )));
            }
        });
    }
    table.sequence_values().map(|element| to_reply(lua, &element?, depth)).collect::<Result<_>>().map(Reply::Array)
}
