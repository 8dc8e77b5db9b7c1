//! The commands that set and read when a key expires.

use bytes::Bytes;
use mokv_base::types::units::millis;
use mokv_store::Deadline;

use super::Context;
use crate::kv::convert::TTL_MAX;
use crate::redis::arguments::{integer, keyword, shown};
use crate::redis::attempt::Ttl;
use crate::redis::reply::{Answer, Failure, Reply};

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

    /// Converts a command's expiry argument to a TTL. The TTL is 0 if the expiry time has passed.
    fn to_ttl(self, context: &Context<'_>, time: i64) -> Answer<Ttl> {
        let start = if self.is_absolute { 0 } else { context.attempt.time().now().unix_ms.cast_signed() };
        let time_ms = time.checked_mul(self.millis).filter(|time_ms| time_ms.checked_add(start).is_some());
        let time_ms = time_ms.ok_or_else(|| invalid_time(context))?.try_into().unwrap_or(0);
        let ttl = if self.is_absolute { context.attempt.ttl_until(time_ms) } else { context.attempt.ttl_of(time_ms) };
        if ttl.millis >= millis(TTL_MAX) {
            return Err(Failure::error(format_args!(
                "invalid expire time in '{}' command: the TTL must be less than 1000 years",
                context.name
            )));
        }
        Ok(ttl)
    }

    /// Parses an expiry time, which must be positive.
    pub(super) fn parse(self, context: &Context<'_>, time: &[u8]) -> Answer<Ttl> {
        match integer(time)? {
            ..=0 => Err(invalid_time(context)),
            time => self.to_ttl(context, time),
        }
    }
}

fn invalid_time(context: &Context<'_>) -> Failure {
    Failure::error(format_args!("invalid expire time in '{}' command", context.name))
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
pub(in crate::redis) fn expire(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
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
    let ttl = Unit::of(context.name).to_ttl(context, integer(&arguments[1])?)?;
    let Some(value) = context.get(&arguments[0])? else { return Ok(false.into()) };
    let is_met = match value.ttl {
        Some(current) => !nx && (!gt || ttl.millis > current.millis) && (!lt || ttl.millis < current.millis),
        None => !xx && !gt,
    };
    if is_met {
        context.put(&arguments[0], value.with_ttl(Some(ttl)))?;
    }
    Ok(is_met.into())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`.
pub(in crate::redis) fn ttl(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let unit = Unit::of(context.name);
    let Some(value) = context.get(&arguments[0])? else { return Ok(Reply::Integer(-2)) };
    let Some(ttl) = value.ttl else { return Ok(Reply::Integer(-1)) };
    context.attempt.report_ttl(context.database.key(&arguments[0]), value);
    let time_ms = match ttl.deadline {
        _ if !unit.is_absolute => ttl.millis,
        Some(Deadline::Absolute(unix_ms)) => unix_ms,
        _ => context.attempt.time().now().unix_ms + ttl.millis,
    };
    Ok(Reply::Integer((time_ms.cast_signed() + unit.millis / 2) / unit.millis))
}

pub(in crate::redis) fn persist(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let Some(value) = context.get(&arguments[0])?.filter(|value| value.ttl.is_some()) else {
        return Ok(false.into());
    };
    context.put(&arguments[0], value.with_ttl(None))?;
    Ok(true.into())
}

pub(in crate::redis) fn getex(context: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    let time = match (arguments.get(1).map(|option| keyword(option)).as_deref(), arguments) {
        (None, _) => return Ok(context.bytes(&arguments[0])?.into()),
        (Some("persist"), [_, _]) => None,
        (Some(unit @ ("ex" | "px" | "exat" | "pxat")), [_, _, time]) => Some((Unit::of(unit), time)),
        _ => return Err(Failure::syntax()),
    };
    let Some(value) = context.get(&arguments[0])? else { return Ok(Reply::Null) };
    let ttl = time.map(|(unit, time)| unit.parse(context, time)).transpose()?;
    if ttl.or(value.ttl).is_some() {
        context.put(&arguments[0], value.clone().with_ttl(ttl))?;
    }
    Ok(Reply::Bulk(value.bytes))
}
