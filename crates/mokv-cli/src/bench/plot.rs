//! Renders an SVG chart of latency over time.

use std::fmt::Write;

use super::latencies::Percentiles;

const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 420.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 110.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 45.0;

/// A plotted line: its label, its colour, and a function that selects its percentile.
type Line = (&'static str, &'static str, fn(&Percentiles) -> u64);

const LINES: [Line; 4] = [
    ("slowest", "#c0392b", |latency| latency.max),
    ("99.9 %", "#e08e0b", |latency| latency.p99_9),
    ("99 %", "#2471a3", |latency| latency.p99),
    ("median", "#1e8449", |latency| latency.p50),
];

/// Renders an SVG latency chart with a logarithmic y-axis. Each entry in `latencies` contains the elapsed time in
/// seconds and the percentiles at that time.
pub(super) fn draw(title: &str, latencies: &[(f64, Percentiles)]) -> String {
    let values = || latencies.iter().flat_map(|(_, latency)| [latency.p50, latency.max]).filter(|micros| *micros > 0);
    // Whole powers of ten around all values.
    let power = |micros: u64| (micros as f64).log10();
    let low = power(values().min().unwrap_or(100)).floor();
    let high = power(values().max().unwrap_or(1000)).ceil().max(low + 1.0);
    let seconds = latencies.last().map_or(1.0, |(seconds, _)| *seconds);
    let x = |at: f64| LEFT + (WIDTH - LEFT - RIGHT) * at / seconds;
    let y = |power: f64| TOP + (HEIGHT - TOP - BOTTOM) * (high - power) / (high - low);

    let mut svg = String::new();
    let mut add = |text: std::fmt::Arguments<'_>| writeln!(svg, "{text}").expect("a string grows");
    add(format_args!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"13\">"
    ));
    add(format_args!("<rect width=\"100%\" height=\"100%\" fill=\"white\"/>"));
    add(format_args!("<text x=\"{LEFT}\" y=\"25\" font-size=\"15\">{}</text>", escaped(title)));
    for power in low as i32..=high as i32 {
        let (height, label) = (y(f64::from(power)), label(power));
        add(format_args!(
            "<path d=\"M{LEFT} {height:.1}H{}\" stroke=\"#ddd\"/><text x=\"{}\" y=\"{:.1}\" text-anchor=\"end\">{label}</text>",
            WIDTH - RIGHT,
            LEFT - 8.0,
            height + 4.0,
        ));
    }
    for part in 0..=5 {
        let at = seconds * f64::from(part) / 5.0;
        let label = if seconds < 20.0 { format!("{at:.1} s") } else { format!("{at:.0} s") };
        add(format_args!("<text x=\"{:.1}\" y=\"{}\" text-anchor=\"middle\">{label}</text>", x(at), HEIGHT - 20.0));
    }
    for (number, (name, colour, value)) in LINES.iter().enumerate() {
        let points = latencies.iter().map(|(at, latency)| (x(*at), y(power(value(latency).max(1)).max(low))));
        let points: Vec<_> = points.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        add(format_args!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>",
            points.join(" ")
        ));
        let (left, height) = (WIDTH - RIGHT + 12.0, TOP + 10.0 + 20.0 * number as f64);
        add(format_args!("<text x=\"{left}\" y=\"{height}\" fill=\"{colour}\">{name}</text>"));
    }
    add(format_args!("</svg>"));
    svg
}

/// Formats `10^power` microseconds as an axis label.
fn label(power: i32) -> String {
    match power {
        ..3 => format!("{} us", 10_u64.pow(power.max(0) as u32)),
        3..6 => format!("{} ms", 10_u64.pow(power as u32 - 3)),
        _ => format!("{} s", 10_u64.pow(power as u32 - 6)),
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_a_point_for_each_time() {
        let at = |seconds: f64, max: u64| {
            (seconds, Percentiles { p50: 300, p99: 900, p99_9: 950, max, ..Default::default() })
        };
        let svg = draw("a < b", &[at(0.05, 1000), at(0.15, 25_000)]);
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n") && svg.contains("a &lt; b"), "{svg}");
        let lines: Vec<_> = svg.lines().filter(|line| line.starts_with("<polyline")).collect();
        assert_eq!(lines.len(), 4);
        assert!(lines.iter().all(|line| line.matches(',').count() == 2), "{svg}");
        // From 100 us to 100 ms.
        assert!([">100 us<", ">1 ms<", ">10 ms<", ">100 ms<"].iter().all(|label| svg.contains(label)), "{svg}");
        assert!(draw("nothing", &[]).ends_with("</svg>\n"));
    }
}
