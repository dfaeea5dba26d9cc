//! Formats log lines. Every field is escaped and truncated here, so that callers may log any text.

use std::fmt::{self, Debug};

use quorate_view::escape::{TRUNCATION_MARK, escape_line};
use serde_json::Value;
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    field::RecordFields,
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::Writer,
        time::{FormatTime as _, SystemTime},
    },
    registry::LookupSpan,
};

use crate::os::shard_threads::current_shard;

/// The maximum size of a message or a field, after escaping.
pub(crate) const FIELD_BYTES_MAX: usize = 2_048;
/// The `log` crate passes its metadata in fields with this prefix.
const LOG_CRATE_PREFIX: &str = "log.";

/// Writes the message, and then `name=value` for each field. Strings are quoted.
pub(super) struct TextFields;

impl<'w> FormatFields<'w> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut words = Vec::new();
        fields.record(&mut |field: &Field, value: &dyn Debug| {
            let mut text = escape_line(format_args!("{value:?}"), FIELD_BYTES_MAX);
            if text.starts_with('"') && text.ends_with(TRUNCATION_MARK) {
                text.push('"');
            }
            match field.name() {
                "message" => words.push(text),
                name if name.starts_with(LOG_CRATE_PREFIX) => {}
                name => words.push(format!("{name}={text}")),
            }
        });
        words.extend(current_shard().map(|shard| format!("shard={shard}")));
        writer.write_str(&words.join(" "))
    }
}

/// Writes an event as one JSON object: `timestamp`, `level`, the fields, and `target`.
pub(super) struct JsonLine;

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, TextFields> for JsonLine {
    fn format_event(
        &self,
        _: &FmtContext<'_, S, TextFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields =
            JsonFields { members: Vec::new(), target: event.metadata().target().into() };
        event.record(&mut fields);
        fields.members.extend(current_shard().map(|shard| ("shard", shard.into())));
        writer.write_str("{\"timestamp\":\"")?;
        SystemTime.format_time(&mut writer)?;
        write!(writer, "\",\"level\":\"{}\"", event.metadata().level())?;
        for (name, value) in fields.members {
            write!(writer, ",\"{name}\":{value}")?;
        }
        writeln!(writer, ",\"target\":{}}}", fields.target)
    }
}

struct JsonFields {
    members: Vec<(&'static str, Value)>,
    target: Value,
}

impl JsonFields {
    fn push(&mut self, field: &Field, value: impl Into<Value>) {
        match field.name().strip_prefix(LOG_CRATE_PREFIX) {
            None => self.members.push((field.name(), value.into())),
            Some("target") => self.target = value.into(),
            Some(_) => {}
        }
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.push(field, escape_line(format_args!("{value:?}"), FIELD_BYTES_MAX));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, escape_line(value, FIELD_BYTES_MAX));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::{fmt::layer, prelude::*, registry};

    use super::*;
    use quorate_view::escape::needs_escape;

    /// Logs a hostile text in every kind of field, and returns the only line.
    fn log_hostile_text(is_json: bool) -> String {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines =
            layer().with_ansi(false).fmt_fields(TextFields).with_writer(log.reopen().unwrap());
        let lines = if is_json { lines.event_format(JsonLine).boxed() } else { lines.boxed() };
        let text = "a\nb\x1b\u{9b}\u{202e}".repeat(10_000);
        tracing::subscriber::with_default(registry().with(lines), || {
            tracing::info!(target: "test", quoted = text, shown = %text, count = 7, "{text}");
        });
        let line = std::fs::read_to_string(log.path()).unwrap().trim_end().to_owned();
        assert!(!line.contains(needs_escape) && line.len() < 4 * FIELD_BYTES_MAX, "{line}");
        assert_eq!(line.matches(TRUNCATION_MARK).count(), 3);
        line
    }

    #[test]
    fn text_fields_are_escaped_and_truncated() {
        let line = log_hostile_text(false);
        assert!(line.contains(r" INFO test: a\nb\u001b") && line.ends_with(" count=7"));
        assert!(line.contains(&format!("{TRUNCATION_MARK}\" shown=a")));
    }

    #[test]
    fn json_fields_are_escaped_and_truncated() {
        let line: Value = serde_json::from_str(&log_hostile_text(true)).unwrap();
        assert_eq!([&line["level"], &line["target"]], ["INFO", "test"]);
        assert_eq!(line["count"], 7);
        assert!(line["message"].as_str().unwrap().starts_with(r"a\nb\u001b"));
    }
}
