//! Decides the form of a response from the `Accept` headers.
//!
//! The server sends a value as raw bytes unless the client clearly prefers JSON. Many clients list
//! `application/json` first although they accept anything else equally well (`application/json,
//! text/plain, */*`).

use axum::http::{HeaderMap, header};

/// The form of the response to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseFormat {
    /// A single value as raw bytes, siblings as JSON.
    Value,
    /// Always JSON.
    Json,
    /// A single value as raw bytes, siblings as `multipart/mixed`.
    Multipart,
}

impl ResponseFormat {
    pub(super) fn negotiate(headers: &HeaderMap) -> Self {
        let json = accept_q_value(headers, "application/json");
        let value = accept_q_value(headers, "application/octet-stream")
            .max(accept_q_value(headers, "text/plain"));
        if value < json {
            Self::Json
        } else if json < accept_q_value(headers, "multipart/mixed") {
            Self::Multipart
        } else {
            Self::Value
        }
    }
}

/// The client's `q` weight for this media type, from 0 to 1. The most specific matching range decides.
fn accept_q_value(headers: &HeaderMap, kind: &str) -> f32 {
    let (class, _) = kind.split_once('/').unwrap_or((kind, ""));
    let lines = headers.get_all(header::ACCEPT).iter();
    let ranges = lines.filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(','));
    let matching = ranges.filter_map(|range| {
        let range = range.to_ascii_lowercase();
        let mut parts = range.split(';').map(str::trim);
        let range = parts.next()?;
        let specific = match range.split_once('/')? {
            _ if range == kind => 2,
            (of, "*") if of == class => 1,
            ("*", "*") => 0,
            _ => return None,
        };
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        Some((specific, weight.map_or(Ok(1.0), str::parse).unwrap_or(1.0)))
    });
    matching.max_by_key(|(specific, _)| *specific).map_or(0.0, |(_, weight)| weight)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_selects_raw_value_unless_json_is_preferred() {
        for (accept, expected) in [
            // The `Accept` header that curl, fetch and Python's requests send.
            ("*/*", ResponseFormat::Value),
            // The `Accept` header that axios and Angular send.
            ("application/json, text/plain, */*", ResponseFormat::Value),
            // The `Accept` header that Spring sends when it expects text.
            ("text/plain, application/json, application/*+json, */*", ResponseFormat::Value),
            // The `Accept` header that a browser sends for a typed URL.
            ("text/html,application/xml;q=0.9,*/*;q=0.8", ResponseFormat::Value),
            ("application/json;q=0.5, application/octet-stream", ResponseFormat::Value),
            ("image/png", ResponseFormat::Value),
            ("application/json", ResponseFormat::Json),
            ("Application/JSON; charset=utf-8", ResponseFormat::Json),
            // The `Accept` headers that HTTPie (with --json) and jQuery's getJSON send.
            ("application/json, */*;q=0.5", ResponseFormat::Json),
            ("application/json, text/javascript, */*; q=0.01", ResponseFormat::Json),
            ("multipart/mixed", ResponseFormat::Multipart),
            ("multipart/mixed, */*;q=0.1", ResponseFormat::Multipart),
            ("multipart/mixed;q=0.5, application/json", ResponseFormat::Json),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            assert_eq!(ResponseFormat::negotiate(&headers), expected, "{accept}");
        }
        assert_eq!(ResponseFormat::negotiate(&HeaderMap::new()), ResponseFormat::Value);
    }
}
