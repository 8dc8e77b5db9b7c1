//! Reads and writes numbers as Redis does.

/// Parses an integer. Like Redis, refuses spaces, a plus sign and leading zeros.
pub(super) fn parse_integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

pub(super) fn parse_float(text: &[u8]) -> Option<f64> {
    const LENGTH_MAX: usize = 5 << 10;
    let text = std::str::from_utf8(text).ok().filter(|text| text.len() < LENGTH_MAX)?;
    text.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Adds two numbers and formats the sum. Returns `None` if it is not finite.
///
/// Redis computes with more digits than it shows, so that 0.1 + 0.2 is 0.3. To get the same result, the sum is rounded
/// to as many decimal places as the operands have.
pub(super) fn add_floats(a: f64, b: f64) -> Option<String> {
    let places = |number: f64| number.to_string().split_once('.').map_or(0, |(_, places)| places.len());
    let sum: f64 = format!("{:.*}", places(a).max(places(b)), a + b).parse().ok()?;
    // Adding zero turns -0 into 0.
    sum.is_finite().then(|| (sum + 0.0).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        assert_eq!(
            ["0", "-5", "-9223372036854775808"].map(|text| parse_integer(text.as_bytes())),
            [0, -5, i64::MIN].map(Some)
        );
        for text in ["", "+5", "007", "-0", " 1", "1 ", "1.0", "9223372036854775808"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn sums_have_no_rounding_noise() {
        for (a, b, sum) in [(0.1, 0.2, "0.3"), (10.5, 0.1, "10.6"), (5.0e3, 2.0e2, "5200"), (-0.5, 0.5, "0")] {
            assert_eq!(add_floats(a, b).as_deref(), Some(sum));
        }
        assert_eq!(add_floats(f64::INFINITY, 1.0), None);
    }
}
