//! Parses and formats durations, so that the server, the command line and the client spell them alike.

use std::time::Duration;

/// Parses a duration such as `150ms`, `1.5s`, `1h30m` or `2 days`, rounded down to milliseconds. A bare number means
/// seconds. Case is ignored, so `6M` means minutes.
///
/// # Errors
///
/// Returns a user-facing message if the text is invalid, or the duration is too long or below 1 ms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("invalid duration {text:?}: use a number and a unit, such as 150ms, 10s, 5m, 1h30m or 1d");
    let too_long = || format!("duration {text:?} is too long");
    let mut spelled = text.trim().to_ascii_lowercase();
    if !spelled.contains(char::is_alphabetic) {
        spelled.push('s');
    }
    // humantime gets only the units. It refuses a fraction that is not a whole number of nanoseconds, or of seconds
    // for hours and days, and it reads `1 30m` as 130 minutes.
    let mut nanos = 0_u128;
    for term in spelled.as_bytes().chunk_by(|a, b| !a.is_ascii_alphabetic() || b.is_ascii_alphabetic()) {
        let term = String::from_utf8_lossy(term);
        let (number, unit) = term.split_at(term.trim_end_matches(char::is_alphabetic).len());
        let unit = humantime::parse_duration(&format!("1{unit}")).map_err(|_| wrong())?;
        nanos = nanos.saturating_add(times(number.trim(), unit.as_nanos()).ok_or_else(wrong)?);
    }
    match u64::try_from(nanos / 1_000_000).map_err(|_| too_long())? {
        // 0 often means "never" or "off".
        0 if nanos > 0 => Err(format!("duration {text:?} is too short: use at least 1ms")),
        millis => Ok(Duration::from_millis(millis)),
    }
}

/// Multiplies `unit` by a decimal `number`, rounding down and saturating. Returns `None` if it is not a number.
fn times(number: &str, unit: u128) -> Option<u128> {
    let digits = |text: &str| {
        text.chars().map(|c| c.to_digit(10).map(u128::from)).collect::<Option<Vec<_>>>().filter(|_| !text.is_empty())
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let whole = digits(whole)?.iter().fold(0_u128, |sum, digit| sum.saturating_mul(10).saturating_add(digit * unit));
    Some(whole.saturating_add(digits(fraction)?.iter().rfold(0, |sum, digit| (sum + digit * unit) / 10)))
}

/// Formats a duration in at most two units, rounded down, such as `1.5s`, `10m` or `1h 5m`.
///
/// humantime's formatter counts in months of 30.44 days, and would print 365 days as `11months 30days 3h 50m 24s`.
pub fn write_duration(duration: Duration) -> String {
    let (seconds, millis) = (duration.as_secs(), duration.subsec_millis());
    let two = |large: u64, unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large}{unit}"),
        _ => format!("{large}{unit} {small}{small_unit}"),
    };
    match seconds {
        0 if millis > 0 => format!("{millis}ms"),
        1..10 if millis >= 100 => format!("{seconds}.{}s", millis / 100),
        0..60 => format!("{seconds}s"),
        60..3600 => two(seconds / 60, "m", seconds % 60, "s"),
        3600..86_400 => two(seconds / 3600, "h", seconds % 3600 / 60, "m"),
        _ => two(seconds / 86_400, "d", seconds % 86_400 / 3600, "h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_human_readable_durations() {
        let seconds =
            [("10s", 10), ("5m", 300), ("1h", 3600), ("2 s", 2), ("1h30m", 5400), ("1h 30min", 5400), ("1d", 86_400)];
        let more = [("10min", 600), ("30", 30), ("0", 0), (" 2 Days ", 172_800), ("0.5h", 1800), ("10S", 10)];
        for (text, seconds) in seconds.into_iter().chain(more).chain([("6M", 360), ("2w", 14 * 86_400)]) {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for (text, millis) in [("1.5s", 1500), ("1.5", 1500), ("150ms", 150), ("1.9ms", 1)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn computed_fractions_are_rounded_down() {
        let computed = [("899.7341232299805", 899_734), ("0.30000000000000004s", 300), ("0.29", 290)];
        for (text, millis) in computed.into_iter().chain([("0.333h", 1_198_800), ("0.0417d", 3_602_880)]) {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn refusals_name_their_cause() {
        let invalid = ["", "s", "-1s", ".5s", "1.s", "1.2.3s", "10 parsecs", "1s2", "0s2", "1h-2m", "1 30m", "1 5"];
        let too_long = ["99999999999999999h", "18446744073709551615s", "18446744073709551615s 1000ms"];
        for (texts, cause) in [(&invalid[..], "invalid"), (&too_long, "too long"), (&["500us", "0.1ms"], "too short")] {
            for text in texts {
                let error = parse_duration(text).expect_err(text);
                assert!(error.contains(cause), "{error}");
            }
        }
    }

    #[test]
    fn durations_have_at_most_two_units() {
        for text in ["0s", "150ms", "1.5s", "5s", "59s", "1m 30s", "10m", "59m 59s", "1h 1m", "1d 12h", "365d"] {
            assert_eq!(write_duration(parse_duration(text).expect(text)), text);
        }
        for (millis, text) in [(5099, "5s"), (1_493_419, "24m 53s"), (90_060_000, "1d 1h")] {
            assert_eq!(write_duration(Duration::from_millis(millis)), text);
        }
    }
}
