//! Durations, sizes, times and bytes as text, and back.

use std::time::Duration;

use bytesize::{ByteSize, ParseOptions};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use jiff::{SpanRelativeTo, civil::DateTime, fmt::friendly::SpanParser};
use quorate_wire::{JobProgress, error::shorten};

use crate::escape::{escape_bytes, escape_line};

/// The longest time to live, about 6,800 years. RFC 3339 cannot express an expiry after the year 9999.
const TTL_DAYS_MAX: u64 = 2_500_000;
const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Parses a duration such as `250ms`, `5s`, `1h30m` or `7d`. A number without a unit is in seconds. Months
/// and years are rejected, because their length varies.
///
/// The result is a whole number of milliseconds that fits into a `u64`, as the protocol needs it.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let with_unit = |_| {
        let span = SpanParser::new().parse_span(text)?;
        Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours())?)
    };
    let duration = text.parse().map(Duration::from_secs).or_else(with_unit).map_err(|_| {
        format!(
            "{:?} is not a duration like 250ms, 5s, 30m, 1h or 7d; write units in lower case, and months \
             or years in days",
            shorten(text)
        )
    })?;
    // Reject instead of rounding: a time to live rounded to 0 ms would mean that the value never expires.
    match u64::try_from(duration.as_millis()) {
        Ok(ms) if Duration::from_millis(ms) == duration => Ok(duration),
        Ok(_) => Err(format!("{:?} is not a whole number of milliseconds", shorten(text))),
        Err(_) => Err(format!("{:?} is too long", shorten(text))),
    }
}

/// Parses a time to live into milliseconds: a duration above zero, or `never`, for which it returns zero.
pub fn parse_ttl(text: &str) -> Result<u64, String> {
    if text == "never" {
        return Ok(0);
    }
    check_ttl_ms(u64::try_from(parse_duration(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// Rejects a time to live that would end up meaning no expiry.
pub fn check_ttl_ms(ms: u64) -> Result<u64, String> {
    if (1..=TTL_DAYS_MAX * 86_400_000).contains(&ms) {
        return Ok(ms);
    }
    Err(format!("a time to live must be from 1ms to {TTL_DAYS_MAX}d; write `never` for no expiry"))
}

/// Parses a timeout: a duration above zero.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    if timeout.is_zero() {
        return Err("a timeout must be longer than zero, for example 5s".to_owned());
    }
    Ok(timeout)
}

/// Parses a size such as `100`, `64KiB` or `1MiB`. Rejects `1M`, which may mean `1MiB` or `1MB`.
pub fn parse_size(text: &str) -> Result<u32, String> {
    let size = ParseOptions::default().reject_short_units().parse(text);
    let size = size.map_err(|_| format!("{text:?} is not a size like 100, 64KiB, 1MiB or 1MB"))?;
    u32::try_from(size.as_u64()).map_err(|_| format!("{text:?} is too large"))
}

/// Formats a number of bytes with a binary unit, for example `1.5 GiB`.
pub fn format_size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string()
}

/// Formats seconds in their two largest units, for example `90d00h`.
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

/// Formats the progress of a job, for example `40 %, 1.5 GiB, 20.0 MiB/s, about 1m55s left`.
pub fn format_progress(job: JobProgress) -> String {
    let done = format!("{} %, {}", job.millionths / 10_000, format_size(job.bytes));
    match job.seconds_left {
        Some(left) => format!(
            "{done}, {}/s, about {} left",
            format_size(job.bytes_per_second),
            format_duration(left)
        ),
        None => done,
    }
}

/// Formats Unix milliseconds as RFC 3339. Times after the year 9999 are shown as its end.
pub fn rfc3339(unix_ms: u64) -> String {
    format!("{:.3}Z", UNIX_EPOCH.saturating_add(Duration::from_millis(unix_ms)))
}

/// Encodes bytes in lowercase hex.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes hex of either case. Returns `None` if the text is invalid.
pub fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Formats a value on one line, with the escapes of [`escape_bytes`].
pub fn format_value(bytes: &[u8]) -> String {
    escape_line(escape_bytes(bytes), usize::MAX)
}

/// Accepts `*`, or the origin of a web page as a browser sends it. Any other spelling would never match.
pub fn parse_cors_origin(text: &str) -> Result<String, String> {
    let is_plain = |part: &str| {
        let is_good = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-._:[]".contains(&byte)
        };
        !part.is_empty() && part.bytes().all(is_good)
    };
    let is_origin = text.split_once("://").is_some_and(|(scheme, host)| {
        let port = host.rsplit_once(':').map(|(_, port)| port);
        let is_default = matches!((scheme, port), ("http", Some("80")) | ("https", Some("443")));
        is_plain(scheme) && is_plain(host) && !is_default
    });
    if is_origin || text == "*" {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{text:?} is not an origin such as \"https://shop.example\": use lower case, and leave out the \
         path, the last slash, wildcards and a default port"
    ))
}

/// Returns the error text for using `capability` in a binary that lacks the Cargo feature `feature`.
pub fn missing_feature_message(capability: &str, feature: &str) -> String {
    format!(
        "this binary was built without {capability}; use a released package, or build it with \
         `cargo build --release --features {feature}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_parse_with_units() {
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("1h"), Ok(Duration::from_hours(1)));
        assert_eq!(parse_duration("5"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_duration("1h30m"), Ok(Duration::from_mins(90)));
        assert_eq!(parse_duration("7d"), Ok(Duration::from_hours(7 * 24)));
        let overflows = ["18446744073709551615", "18446744073709551615s1000ms"];
        assert_eq!(parse_duration("90d00h"), Ok(Duration::from_hours(90 * 24)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1_500)));
        let invalid =
            ["soon", "5x", "", "-1s", "1s ago", "500us", "30M", "1H", "1month", "1y", "P1D"];
        for bad in invalid.into_iter().chain(overflows) {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        assert!(parse_timeout("0s").is_err());
        assert_eq!(parse_size("1MiB"), Ok(1 << 20));
        assert_eq!(["100", "100B"].map(parse_size), [Ok(100), Ok(100)]);
        assert!(parse_size("9999MiB").is_err() && parse_size("1M").is_err());
    }

    #[test]
    fn ttl_that_cannot_be_honoured_is_rejected() {
        assert_eq!(["never", "1ms", "30"].map(parse_ttl), [Ok(0), Ok(1), Ok(30_000)]);
        for bad in ["0", "0s", "0d", "2500001d", "9007199254740991"] {
            assert!(parse_ttl(bad).unwrap_err().contains("`never`"), "{bad}");
        }
        assert!(parse_ttl("0.1ms").is_err());
    }

    #[test]
    fn sizes_and_durations_format_compactly() {
        let sizes = [0, 1023, 1024, 65536 << 10, (1 << 30) + (1 << 29), u64::MAX];
        let expected = ["0 B", "1023 B", "1.0 KiB", "64.0 MiB", "1.5 GiB", "16.0 EiB"];
        assert_eq!(sizes.map(format_size), expected);
        let times = [59, 61, 3_660, 90_000];
        assert_eq!(times.map(format_duration), ["59s", "1m01s", "1h01m", "1d01h"]);
    }

    #[test]
    fn rfc3339_handles_epoch_leap_day_and_overflow() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_767_225_599_999), "2025-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn unhex_rejects_odd_length_and_invalid_digits() {
        assert_eq!(unhex("00fF"), Some(vec![0, 255]));
        assert_eq!(unhex("0"), None);
        assert_eq!(unhex("zz"), None);
        assert_eq!(unhex("é"), None);
    }
}
