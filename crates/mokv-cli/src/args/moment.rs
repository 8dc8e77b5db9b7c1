//! Parses and formats timestamps in the local time zone.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, Days, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};
use mokv_base::types::units::parse_duration;

/// Example values for `--at`, shown in error messages.
pub(crate) const AT_HELP: &str = "12:02, \"2026-12-22 12:02:30\", 2026-12-22T12:02:30Z or \"10m ago\"";

/// Parses a user-supplied time into milliseconds since the Unix epoch.
pub fn parse_moment(text: &str) -> Result<u64, String> {
    parse_at(text.trim(), Local::now())
}

fn parse_at(text: &str, now: DateTime<Local>) -> Result<u64, String> {
    match parse_any(text, now)? {
        later if later > millis(now) => Err(format!("{text:?} is in the future")),
        moment => Ok(moment),
    }
}

fn parse_any(text: &str, now: DateTime<Local>) -> Result<u64, String> {
    if let Some(age) = text.strip_suffix("ago") {
        return Ok(millis(now).saturating_sub(parse_duration(age.trim())?.as_millis() as u64));
    }
    if let Ok(exact) = DateTime::parse_from_rfc3339(text) {
        return Ok(millis(exact));
    }
    let time = ["%H:%M", "%H:%M:%S", "%H:%M:%S%.f"].iter().find_map(|form| NaiveTime::parse_from_str(text, form).ok());
    let dates = ["%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M:%S%.f"];
    let date = || dates.iter().find_map(|form| NaiveDateTime::parse_from_str(text, form).ok());
    let day = || NaiveDate::parse_from_str(text, "%Y-%m-%d").ok().map(|day| day.and_time(NaiveTime::MIN));
    let civil = match time {
        // A time of day in the future refers to yesterday, e.g. "23:50" entered at 00:10.
        Some(time) if is_yet_to_come(now.date_naive().and_time(time), now) => {
            now.date_naive().pred_opt().map(|day| day.and_time(time))
        }
        Some(time) => Some(now.date_naive().and_time(time)),
        None => date().or_else(day),
    };
    let civil = civil.ok_or_else(|| format!("{text:?} is not a valid time. Use a format such as {AT_HELP}"))?;
    let written = |offset: &FixedOffset| format!("{}{offset}", civil.format("%Y-%m-%dT%H:%M:%S%.f"));
    let (problem, mut offsets) = match Local.from_local_datetime(&civil) {
        MappedLocalTime::Single(moment) => return Ok(millis(moment)),
        MappedLocalTime::Ambiguous(one, other) => {
            ("occurs twice in the local time zone, because the clocks went back", [*one.offset(), *other.offset()])
        }
        MappedLocalTime::None => {
            let around = [civil - Days::new(1), civil + Days::new(1)].map(|day| Local.offset_from_utc_datetime(&day));
            ("does not occur in the local time zone, because the clocks went forward", around)
        }
    };
    offsets.sort_by_key(FixedOffset::utc_minus_local);
    Err(format!(
        "{text:?} {problem}. Use {} for the earlier moment, or {} for the later one",
        written(&offsets[0]),
        written(&offsets[1])
    ))
}

/// Returns whether the local time `civil` is in the future. If it occurs twice, the first occurrence counts.
fn is_yet_to_come(civil: NaiveDateTime, now: DateTime<Local>) -> bool {
    match Local.from_local_datetime(&civil) {
        MappedLocalTime::Ambiguous(one, other) => one.min(other) > now,
        _ => civil > now.naive_local(),
    }
}

fn millis<Z: TimeZone>(moment: DateTime<Z>) -> u64 {
    u64::try_from(moment.timestamp_millis()).unwrap_or(0)
}

/// Formats a timestamp in local time, omitting the date if it is today.
pub fn moment(time_ms: u64) -> String {
    let since_epoch = Duration::from_millis(time_ms);
    let local: DateTime<Local> = (SystemTime::UNIX_EPOCH + since_epoch).into();
    let is_today = local.date_naive() == Local::now().date_naive();
    local.format(if is_today { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" }).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> DateTime<Local> {
        Local.with_ymd_and_hms(2026, 12, 22, 12, 30, 0).single().expect("a time")
    }

    #[test]
    fn parses_common_time_formats() {
        let at = |hour, minute, second| {
            millis(Local.with_ymd_and_hms(2026, 12, 22, hour, minute, second).single().expect("a time"))
        };
        for (text, expected) in [
            ("12:02", at(12, 2, 0)),
            ("12:02:07", at(12, 2, 7)),
            ("2026-12-22 12:02", at(12, 2, 0)),
            ("2026-12-22T12:02:07", at(12, 2, 7)),
            ("2026-12-22", at(0, 0, 0)),
            ("10m ago", at(12, 20, 0)),
            ("13:00", at(13, 0, 0) - 86_400_000),
            ("2026-12-21T12:02:07Z", 1_797_854_527_000),
        ] {
            assert_eq!(parse_at(text, now()), Ok(expected), "{text}");
        }
        for text in ["", "2026-12-23", "noon", "25:00", "2026-13-01", "ago"] {
            assert!(parse_at(text, now()).is_err(), "{text}");
        }
    }
}
