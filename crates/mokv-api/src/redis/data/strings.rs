//! The commands for strings and counters.

use bytes::Bytes;

use super::Context;
use super::expiry::Unit;
use crate::redis::arguments::{integer, keyword};
use crate::redis::attempt::Value;
use crate::redis::numbers::{add_floats, parse_float};
use crate::redis::reply::{Answer, Failure, OK, Reply};

pub(in crate::redis) fn get(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    Ok(context.bytes(&arguments[0])?.into())
}

pub(in crate::redis) fn mget(context: &mut Context<'_>, names: &[Bytes]) -> Answer {
    names.iter().map(|name| Ok(context.bytes(name)?.into())).collect::<Answer<_>>().map(Reply::Array)
}

pub(in crate::redis) fn strlen(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    Ok(Reply::number(context.bytes(&arguments[0])?.unwrap_or_default().len()))
}

/// `GETRANGE` and `SUBSTR`. Both ends are inclusive, and count from the back if they are negative.
pub(in crate::redis) fn getrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (start, end) = (integer(&arguments[1])?, integer(&arguments[2])?);
    let text = context.bytes(&arguments[0])?.unwrap_or_default();
    let place = |index: i64| {
        let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
        if index < 0 { text.len().saturating_sub(distance) } else { distance }
    };
    let range = place(start)..place(end).saturating_add(1).min(text.len());
    let is_empty = range.is_empty() || (end < start && start < 0);
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { text.slice(range) }))
}

/// When `SET` writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    Absent,
    Present,
    Equal(&'a Bytes),
    NotEqual(&'a Bytes),
}

#[derive(Debug, Default)]
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    time: Option<(Unit, &'a Bytes)>,
    keeps_ttl: bool,
    returns_previous: bool,
}

impl<'a> SetOptions<'a> {
    /// Returns `None` if an option is unknown, incomplete or contradicts another.
    fn parse(words: &'a [Bytes]) -> Option<Self> {
        let (mut options, mut words) = (Self::default(), words.iter());
        while let Some(word) = words.next() {
            let earlier = (options.condition, options.time.map(|(unit, _)| unit));
            match &*keyword(word) {
                "nx" => options.condition = Some(Condition::Absent),
                "xx" => options.condition = Some(Condition::Present),
                "ifeq" => options.condition = Some(Condition::Equal(words.next()?)),
                "ifne" => options.condition = Some(Condition::NotEqual(words.next()?)),
                unit @ ("ex" | "px" | "exat" | "pxat") => options.time = Some((Unit::of(unit), words.next()?)),
                "keepttl" => options.keeps_ttl = true,
                "get" => options.returns_previous = true,
                _ => return None,
            }
            let unit = options.time.map(|(unit, _)| unit);
            if (earlier.0.or(options.condition), earlier.1.or(unit)) != (options.condition, unit) {
                return None;
            }
        }
        (!options.keeps_ttl || options.time.is_none()).then_some(options)
    }
}

pub(in crate::redis) fn set(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (name, bytes) = (&arguments[0], arguments[1].clone());
    let options = SetOptions::parse(&arguments[2..]).ok_or_else(Failure::syntax)?;
    let ttl = options.time.map(|(unit, time)| unit.parse(context, time)).transpose()?;
    // A write that does not read the key cannot conflict, and needs no permission to read.
    let reads = options.condition.is_some() || options.keeps_ttl || options.returns_previous;
    let current = if reads { context.get(name)? } else { None };
    let previous = current.as_ref().map(|current| current.bytes.clone());
    let is_met = options.condition.is_none_or(|condition| match condition {
        Condition::Absent => previous.is_none(),
        Condition::Present => previous.is_some(),
        Condition::Equal(expected) => previous.as_ref() == Some(expected),
        Condition::NotEqual(expected) => previous.as_ref() != Some(expected),
    });
    match current {
        _ if !is_met => {}
        Some(current) if options.keeps_ttl => context.put(name, current.with_bytes(bytes))?,
        _ => context.put(name, Value::new(bytes).with_ttl(ttl))?,
    }
    Ok(match is_met {
        _ if options.returns_previous => previous.into(),
        true => OK,
        false => Reply::Null,
    })
}

/// `SETEX` and `PSETEX`.
pub(in crate::redis) fn setex(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let ttl = Unit::of(context.name).parse(context, &arguments[1])?;
    context.put(&arguments[0], Value::new(arguments[2].clone()).with_ttl(Some(ttl)))?;
    Ok(OK)
}

pub(in crate::redis) fn getset(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let previous = context.bytes(&arguments[0])?;
    mset(context, arguments)?;
    Ok(previous.into())
}

pub(in crate::redis) fn getdel(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    Ok(context.take(&arguments[0])?.map(|value| value.bytes).into())
}

fn pairs<'a>(context: &Context<'_>, arguments: &'a [Bytes]) -> Answer<&'a [[Bytes; 2]]> {
    match arguments.as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(Failure::arity(context.name)),
    }
}

pub(in crate::redis) fn mset(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    for [name, bytes] in pairs(context, arguments)? {
        context.put(name, Value::new(bytes.clone()))?;
    }
    Ok(OK)
}

/// `SETNX` and `MSETNX`.
pub(in crate::redis) fn msetnx(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    for [name, _] in pairs(context, arguments)? {
        if context.get(name)?.is_some() {
            return Ok(false.into());
        }
    }
    mset(context, arguments).map(|_| true.into())
}

pub(in crate::redis) fn append(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let value = context.get(&arguments[0])?.unwrap_or_default();
    let bytes = [&value.bytes[..], &arguments[1]].concat();
    let length = bytes.len();
    context.put(&arguments[0], value.with_bytes(bytes.into()))?;
    Ok(Reply::number(length))
}

pub(in crate::redis) fn setrange(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (name, patch) = (&arguments[0], &arguments[2]);
    let start = usize::try_from(integer(&arguments[1])?).map_err(|_| Failure::error("offset is out of range"))?;
    let value = context.get(name)?.unwrap_or_default();
    if patch.is_empty() {
        return Ok(Reply::number(value.bytes.len()));
    }
    let end = start.saturating_add(patch.len());
    context.attempt.check_size(&context.database.key(name), end)?;
    let (mut bytes, length) = (value.bytes.to_vec(), end.max(value.bytes.len()));
    bytes.resize(length, 0);
    bytes[start..end].copy_from_slice(patch);
    context.put(name, value.with_bytes(bytes.into()))?;
    Ok(Reply::number(length))
}

/// `INCR`, `INCRBY`, `DECR` and `DECRBY`.
pub(in crate::redis) fn incr(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let mut delta = arguments.get(1).map_or(Ok(1), |delta| integer(delta))?;
    if context.name.starts_with("decr") {
        delta = delta.checked_neg().ok_or_else(|| Failure::error("decrement would overflow"))?;
    }
    let value = context.get(&arguments[0])?;
    let current = value.as_ref().map_or(Ok(0), |value| integer(&value.bytes))?;
    let sum = current.checked_add(delta).ok_or_else(|| Failure::error("increment or decrement would overflow"))?;
    context.put(&arguments[0], value.unwrap_or_default().with_bytes(sum.to_string().into()))?;
    Ok(Reply::Integer(sum))
}

pub(in crate::redis) fn incrbyfloat(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let float = |text: &[u8]| parse_float(text).ok_or_else(|| Failure::error("value is not a valid float"));
    let value = context.get(&arguments[0])?;
    let sum = add_floats(value.as_ref().map_or(Ok(0.0), |value| float(&value.bytes))?, float(&arguments[1])?);
    let sum = Bytes::from(sum.ok_or_else(|| Failure::error("increment would produce NaN or Infinity"))?);
    context.put(&arguments[0], value.unwrap_or_default().with_bytes(sum.clone()))?;
    Ok(Reply::Bulk(sum))
}
