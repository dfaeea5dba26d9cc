//! Keeps streams and waits working behind a reverse proxy that has its default settings.

use std::time::Duration;

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, Version, header},
};

use super::headers::{EVENT_STREAM_CONTENT_TYPE, set};

/// Below the default response timeouts of nginx (60 s) and Debian's `HAProxy` (50 s).
const PROXIED_LONG_POLL_MAX: Duration = Duration::from_secs(45);
const FORWARDING_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-real-ip"];

/// Returns the longest time that a request may wait for a change.
pub(super) fn long_poll_time_limit(request: &Request) -> Duration {
    let has = |name: &&str| request.headers().contains_key(*name);
    // By default, nginx adds no header, but speaks HTTP/1.0.
    if request.version() == Version::HTTP_10 || FORWARDING_HEADERS.iter().any(has) {
        PROXIED_LONG_POLL_MAX
    } else {
        Duration::MAX
    }
}

/// For an event stream, sets the headers that disable buffering and compression in proxies.
pub(super) fn disable_buffering(headers: &mut HeaderMap) {
    if headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == EVENT_STREAM_CONTENT_TYPE) {
        set(headers, HeaderName::from_static("x-accel-buffering"), "no");
        set(headers, header::CACHE_CONTROL, "no-store, no-transform");
    }
}
