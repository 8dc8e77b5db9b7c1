//! Writer for the Prometheus text exposition format, version 0.0.4.
//!
//! Each metric family is written as its `HELP` and `TYPE` lines followed by all of its samples, as the format requires.
//! Integers are written exactly, without conversion to floating point.

use std::fmt::{self, Display, Write};

use mokv_base::environment::histogram::HistogramSnapshot;

/// The `Content-Type` of the metrics page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A value that can go up and down.
    Gauge,
    /// A value that only increases, and resets to zero on restart. Its name must end in `_total`.
    Counter,
    /// A distribution of observed values, counted in buckets.
    Histogram,
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Gauge => "gauge",
            Self::Counter => "counter",
            Self::Histogram => "histogram",
        }
    }
}

/// A label's name and value.
pub(crate) type Label<'a> = (&'static str, &'a str);

/// Builder for the text of the metrics page.
#[derive(Debug, Default)]
pub(crate) struct MetricsPage {
    text: String,
}

impl MetricsPage {
    /// Writes a gauge without labels.
    pub(crate) fn gauge(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.family(Kind::Gauge, name, help).sample(&[], value);
    }

    /// Writes a counter without labels.
    pub(crate) fn counter(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.family(Kind::Counter, name, help).sample(&[], value);
    }

    /// Writes a histogram without labels.
    pub(crate) fn histogram(&mut self, name: &'static str, help: &str, values: &HistogramSnapshot) {
        self.family(Kind::Histogram, name, help).histogram(&[], values);
    }

    /// Writes the header of a metric family and returns a writer for its samples.
    pub(crate) fn family(&mut self, kind: Kind, name: &'static str, help: &str) -> Family<'_> {
        debug_assert!(kind != Kind::Counter || name.ends_with("_total"), "{name} is a counter");
        self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.as_str()));
        Family { page: self, name }
    }

    /// Returns the text of the finished page.
    pub(crate) fn into_text(self) -> String {
        self.text
    }

    fn write(&mut self, text: fmt::Arguments<'_>) {
        // Writing to a `String` cannot fail.
        let _ = self.text.write_fmt(text);
    }
}

/// Writer for the samples of one metric family.
#[derive(Debug)]
pub(crate) struct Family<'a> {
    page: &'a mut MetricsPage,
    name: &'static str,
}

impl Family<'_> {
    /// Writes a sample with the given labels.
    pub(crate) fn sample(&mut self, labels: &[Label<'_>], value: impl Display) {
        self.line("", labels, None, value);
    }

    /// Writes the bucket, sum and count samples of a histogram.
    pub(crate) fn histogram(&mut self, labels: &[Label<'_>], values: &HistogramSnapshot) {
        let mut below = 0;
        for (bound, count) in values.bounds.iter().zip(&values.counts) {
            below += count;
            self.line("_bucket", labels, Some(&bound.as_secs_f64().to_string()), below);
        }
        let all = values.count();
        self.line("_bucket", labels, Some("+Inf"), all);
        self.line("_sum", labels, None, values.sum.as_secs_f64());
        self.line("_count", labels, None, all);
    }

    fn line(&mut self, suffix: &str, labels: &[Label<'_>], bound: Option<&str>, value: impl Display) {
        self.page.write(format_args!("{}{suffix}", self.name));
        let all = labels.iter().copied().chain(bound.map(|bound| ("le", bound)));
        for (nth, (name, text)) in all.enumerate() {
            let before = if nth == 0 { '{' } else { ',' };
            self.page.write(format_args!("{before}{name}=\"{}\"", Escaped(text)));
        }
        let close = if labels.is_empty() && bound.is_none() { "" } else { "}" };
        self.page.write(format_args!("{close} {value}\n"));
    }
}

/// Formats a label value, escaping backslashes, quotes and newlines.
struct Escaped<'a>(&'a str);

impl Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                '\\' => f.write_str("\\\\")?,
                '"' => f.write_str("\\\"")?,
                '\n' => f.write_str("\\n")?,
                other => f.write_char(other)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mokv_base::environment::histogram::Histogram;

    use super::*;

    #[test]
    fn page_uses_prometheus_text_format() {
        static BOUNDS: [Duration; 2] = [Duration::from_micros(250), Duration::from_secs(1)];
        let mut page = MetricsPage::default();
        page.gauge("keys", "Keys.", 3_u64);
        page.family(Kind::Counter, "calls_total", "Calls.").sample(&[("peer", "a\"b\\c\nd"), ("code", "OK")], 7);
        let seconds = Histogram::new(&BOUNDS);
        for observed in [250, 251, 2_000_000] {
            seconds.observe(Duration::from_micros(observed));
        }
        page.histogram("sync_seconds", "Syncs.", &seconds.snapshot());
        assert_eq!(
            page.into_text(),
            "# HELP keys Keys.\n\
             # TYPE keys gauge\n\
             keys 3\n\
             # HELP calls_total Calls.\n\
             # TYPE calls_total counter\n\
             calls_total{peer=\"a\\\"b\\\\c\\nd\",code=\"OK\"} 7\n\
             # HELP sync_seconds Syncs.\n\
             # TYPE sync_seconds histogram\n\
             sync_seconds_bucket{le=\"0.00025\"} 1\n\
             sync_seconds_bucket{le=\"1\"} 2\n\
             sync_seconds_bucket{le=\"+Inf\"} 3\n\
             sync_seconds_sum 2.000501\n\
             sync_seconds_count 3\n"
        );
    }
}
