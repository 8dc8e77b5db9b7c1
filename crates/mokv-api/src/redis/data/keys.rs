//! The commands that test, delete, rename and copy keys.

use bytes::Bytes;

use super::Context;
use crate::redis::arguments::{Database, keyword};
use crate::redis::reply::{Answer, Failure, OK, Reply};

/// `EXISTS` and `TOUCH`.
pub(in crate::redis) fn exists(context: &mut Context<'_>, names: &[Bytes]) -> Answer {
    names.iter().map(|name| Ok(i64::from(context.get(name)?.is_some()))).sum::<Answer<i64>>().map(Reply::Integer)
}

/// `DEL` and `UNLINK`.
pub(in crate::redis) fn del(context: &mut Context<'_>, names: &[Bytes]) -> Answer {
    names.iter().map(|name| Ok(i64::from(context.take(name)?.is_some()))).sum::<Answer<i64>>().map(Reply::Integer)
}

/// Redis' `DELEX` and Valkey's `DELIFEQ`, which delete a key depending on its value.
pub(in crate::redis) fn delex(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (wants_equal, expected) = match (context.name, arguments) {
        ("delifeq", [_, expected]) => (true, expected),
        (_, [_]) => return del(context, arguments),
        (_, [_, test, expected]) if keyword(test) == "ifeq" => (true, expected),
        (_, [_, test, expected]) if keyword(test) == "ifne" => (false, expected),
        _ => return Err(Failure::syntax()),
    };
    let is_met = context.bytes(&arguments[0])?.is_some_and(|current| (current == expected) == wants_equal);
    if is_met { del(context, &arguments[..1]) } else { Ok(false.into()) }
}

pub(in crate::redis) fn type_of(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    Ok(Reply::status(if context.get(&arguments[0])?.is_some() { "string" } else { "none" }))
}

/// `RENAME` and `RENAMENX`.
pub(in crate::redis) fn rename(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (from, to, overwrites) = (&arguments[0], &arguments[1], context.name == "rename");
    let value = context.get(from)?.ok_or_else(|| Failure::error("no such key"))?;
    let moves = from != to && (overwrites || context.get(to)?.is_none());
    if moves {
        context.take(from)?;
        context.put(to, value.copied())?;
    }
    Ok(if overwrites { OK } else { moves.into() })
}

pub(in crate::redis) fn copy(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let (mut database, mut overwrites, mut options) = (context.database, false, arguments[2..].iter());
    while let Some(option) = options.next() {
        match &*keyword(option) {
            "replace" => overwrites = true,
            "db" => database = Database::parse(options.next().ok_or_else(Failure::syntax)?)?,
            _ => return Err(Failure::syntax()),
        }
    }
    let to = database.key(&arguments[1]);
    if to == context.database.key(&arguments[0]) {
        return Err(Failure::error("source and destination objects are the same"));
    }
    let Some(value) = context.get(&arguments[0])? else { return Ok(false.into()) };
    let copies = overwrites || context.attempt.get(&to)?.is_none();
    if copies {
        context.attempt.put(&to, Some(value.copied()))?;
    }
    Ok(copies.into())
}
