//! Sizes and times in `node.toml`. Both need a unit, because a bare number is easily misread.

use std::{fmt, time::Duration};

use bytesize::ByteSize;
use jiff::fmt::friendly::SpanPrinter;
use quorate_view::text_formats::parse_duration;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use toml::Value;

/// A number of bytes, written like `"512MiB"` or `"8GiB"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeSetting(pub u64);

/// A whole number of milliseconds, written like `"5ms"`, `"10s"` or `"1h"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationSetting(pub Duration);

/// Deserializes a string and rejects bare numbers. The error suggests `units`.
fn deserialize_with_unit<'de, D: Deserializer<'de>>(
    from: D,
    units: [&str; 2],
) -> Result<String, D::Error> {
    let value = Value::deserialize(from)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if text.trim().parse::<f64>().is_ok() {
        let [one, other] = units.map(|unit| format!("\"{text}{unit}\""));
        let message = format!("{text} needs a unit and quotes, for example {one} or {other}");
        return Err(D::Error::custom(message));
    }
    Ok(text)
}

impl<'de> Deserialize<'de> for SizeSetting {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = deserialize_with_unit(from, ["MiB", "GiB"])?;
        // The parser saturates if a size is too large.
        let size = text.parse().ok().filter(|size| *size != ByteSize(u64::MAX));
        let invalid = || D::Error::custom(format!("{text:?} is not a size like 512MiB or 8GiB"));
        size.map(|ByteSize(bytes)| Self(bytes)).ok_or_else(invalid)
    }
}

impl<'de> Deserialize<'de> for DurationSetting {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = deserialize_with_unit(from, ["ms", "s"])?;
        parse_duration(&text).map(Self).map_err(D::Error::custom)
    }
}

impl Serialize for SizeSetting {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{}B", self.0))
    }
}

impl Serialize for DurationSetting {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl fmt::Display for DurationSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&SpanPrinter::new().unsigned_duration_to_string(&self.0))
    }
}
