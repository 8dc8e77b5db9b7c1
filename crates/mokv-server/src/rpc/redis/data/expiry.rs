//! The commands that set and read when a key expires.

use bytes::Bytes;

use super::Context;
use crate::rpc::kv::convert::TTL_MAX;
use crate::rpc::redis::arguments::{integer, keyword, shown};
use crate::rpc::redis::reply::{Answer, Failure, Reply};
use crate::types::units::millis;

/// The unit of an expiry time: seconds or milliseconds, and relative or absolute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Unit {
    millis: i64,
    /// Whether the time counts from the Unix epoch, and not from now.
    is_absolute: bool,
}

impl Unit {
    /// Returns the unit of the command or option called `name`.
    pub(super) fn of(name: &str) -> Self {
        let is_millis = matches!(name, "px" | "pxat" | "psetex" | "pexpire" | "pexpireat" | "pttl" | "pexpiretime");
        Self { millis: if is_millis { 1 } else { 1000 }, is_absolute: name.ends_with("at") || name.ends_with("time") }
    }

    /// Converts a time to milliseconds from now. They are negative if the time has passed.
    fn to_millis(self, context: &Context<'_>, time: i64) -> Answer<i64> {
        let now = millis(context.attempt.now()).cast_signed();
        let deadline =
            time.checked_mul(self.millis).and_then(|time| time.checked_add(if self.is_absolute { 0 } else { now }));
        match deadline.ok_or_else(|| invalid_time(context))?.saturating_sub(now) {
            ttl_ms if ttl_ms >= millis(TTL_MAX).cast_signed() => Err(Failure::error(format_args!(
                "invalid expire time in '{}' command: the TTL must be less than 1000 years",
                context.name
            ))),
            ttl_ms => Ok(ttl_ms),
        }
    }

    /// Parses an expiry time, which must be positive. Returns the TTL in milliseconds, or 0 if the time is in the past.
    pub(super) fn parse(self, context: &Context<'_>, time: &[u8]) -> Answer<u64> {
        match integer(time)? {
            ..=0 => Err(invalid_time(context)),
            time => Ok(self.to_millis(context, time)?.try_into().unwrap_or(0)),
        }
    }
}

fn invalid_time(context: &Context<'_>) -> Failure {
    Failure::error(format_args!("invalid expire time in '{}' command", context.name))
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub(in crate::rpc::redis) fn expire(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in &arguments[2..] {
        match &*keyword(option) {
            "nx" => nx = true,
            "xx" => xx = true,
            "gt" => gt = true,
            "lt" => lt = true,
            _ => return Err(Failure::error(format_args!("Unsupported option {}", shown(option)))),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Failure::error("NX and XX, GT or LT options at the same time are not compatible"));
    } else if gt && lt {
        return Err(Failure::error("GT and LT options at the same time are not compatible"));
    }
    let ttl_ms = Unit::of(context.name).to_millis(context, integer(&arguments[1])?)?;
    let Some(value) = context.get(&arguments[0])? else { return Ok(false.into()) };
    let is_met = match value.ttl_ms.map(u64::cast_signed) {
        Some(current) => !nx && (!gt || ttl_ms > current) && (!lt || ttl_ms < current),
        None => !xx && !gt,
    };
    if is_met {
        context.put(&arguments[0], value.with_ttl(Some(ttl_ms.try_into().unwrap_or(0))))?;
    }
    Ok(is_met.into())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub(in crate::rpc::redis) fn ttl(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let unit = Unit::of(context.name);
    let start = if unit.is_absolute { millis(context.attempt.now()) } else { 0 };
    Ok(Reply::Integer(match context.get(&arguments[0])?.map(|value| value.ttl_ms) {
        None => -2,
        Some(None) => -1,
        Some(Some(ttl_ms)) => ((start + ttl_ms).cast_signed() + unit.millis / 2) / unit.millis,
    }))
}

pub(in crate::rpc::redis) fn persist(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let Some(value) = context.get(&arguments[0])?.filter(|value| value.ttl_ms.is_some()) else {
        return Ok(false.into());
    };
    context.put(&arguments[0], value.with_ttl(None))?;
    Ok(true.into())
}

pub(in crate::rpc::redis) fn getex(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let time = match (arguments.get(1).map(|option| keyword(option)).as_deref(), arguments) {
        (None, _) => return Ok(context.bytes(&arguments[0])?.into()),
        (Some("persist"), [_, _]) => None,
        (Some(unit @ ("ex" | "px" | "exat" | "pxat")), [_, _, time]) => Some((Unit::of(unit), time)),
        _ => return Err(Failure::syntax()),
    };
    let Some(value) = context.get(&arguments[0])? else { return Ok(Reply::Null) };
    let ttl_ms = time.map(|(unit, time)| unit.parse(context, time)).transpose()?;
    if ttl_ms.or(value.ttl_ms).is_some() {
        context.put(&arguments[0], value.clone().with_ttl(ttl_ms))?;
    }
    Ok(Reply::Bulk(value.bytes))
}
