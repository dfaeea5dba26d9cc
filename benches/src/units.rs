//! Parses durations, and formats times, sizes and counts for display.
//!
//! The JSON report uses plain numbers instead.

use std::time::Duration;

use bytesize::ByteSize;
use indicatif::{HumanCount, HumanFloatCount};
use jiff::{
    SpanRelativeTo,
    fmt::friendly::{SpanParser, SpanPrinter},
};

/// Parses a duration such as `500us`, `10s` or `1h30m`. Rejects months and years, whose length varies.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, jiff::Error> {
    let span = SpanParser::new().parse_span(if text == "0" { "0s" } else { text })?;
    span.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into()
}

/// Formats a duration exactly: `1m 30s`.
pub(crate) fn duration(duration: Duration) -> String {
    SpanPrinter::new().unsigned_duration_to_string(&duration)
}

/// Formats microseconds with three significant digits and a fitting unit: `740 µs`, `1.25 ms`.
pub(crate) fn time(micros: f64) -> String {
    let (number, unit) = match micros {
        ..999.5 => (micros, "µs"),
        ..999_500.0 => (micros / 1e3, "ms"),
        _ => (micros / 1e6, "s"),
    };
    let decimals = match number {
        ..9.995 => 2,
        ..99.95 => 1,
        _ => 0,
    };
    format!("{number:.decimals$} {unit}")
}

/// Formats a value of a latency histogram, which counts microseconds.
pub(crate) fn latency(micros: u64) -> String {
    time(Duration::from_micros(micros).as_secs_f64() * 1e6)
}

/// Formats a count with separators: `12,500`.
pub(crate) fn count(count: u64) -> String {
    HumanCount(count).to_string()
}

/// Formats operations per second: `12,500 op/s`.
pub(crate) fn rate(per_second: f64) -> String {
    format!("{} op/s", rounded(per_second))
}

/// Formats a number without decimals, and with separators: `12,500`.
pub(crate) fn rounded(number: f64) -> String {
    HumanFloatCount(number.round()).to_string()
}

/// Formats bytes: `100 B`, `64.0 KiB`.
pub(crate) fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_format_with_three_digits_and_unit() {
        let printed = [7, 74, 740, 1_250, 99_960, 999_600, 60_000_000].map(latency);
        let expected = ["7.00 µs", "74.0 µs", "740 µs", "1.25 ms", "100 ms", "1.00 s", "60.0 s"];
        assert_eq!(printed, expected);
    }

    #[test]
    fn counts_format_with_thousands_separators() {
        assert_eq!(count(1_234_567), "1,234,567");
        assert_eq!(rate(12_499.6), "12,500 op/s");
        assert_eq!(rate(0.0), "0 op/s");
        assert_eq!(size(65_536), "64.0 KiB");
    }
}
