//! The headers that accompany keys and values.

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, header},
    response::Response,
};
use bytes::Bytes;
use quorate_client::Context;
use quorate_wire::Version;

use super::error::HttpError;

/// The content type of server-sent events.
pub(super) const EVENT_STREAM_CONTENT_TYPE: &str = "text/event-stream";
/// The content type of a JSON merge patch (RFC 7396).
pub(super) const MERGE_PATCH_CONTENT_TYPE: &str = "application/merge-patch+json";

pub(super) const CAUSAL_CONTEXT: HeaderName = HeaderName::from_static("x-quorate-context");
pub(super) const OP_ID: HeaderName = HeaderName::from_static("x-quorate-op-id");
/// Marks a put's `ttl` as copied from a read. A header, because older nodes reject unknown parameters.
pub(super) const KEEP_TTL: HeaderName = HeaderName::from_static("x-quorate-keep-ttl");
/// Makes the put of a document fail if a field that it changes has been changed since its context was read.
pub(super) const EDIT: HeaderName = HeaderName::from_static("x-quorate-edit");
/// Marks a write that took several attempts, so that the client library does not reuse its writer id.
pub(super) const WRITE_RESENT: HeaderName = HeaderName::from_static("x-quorate-resent");
/// The cluster time in Unix milliseconds, which client libraries embed in operation ids.
pub(super) const CLUSTER_TIME: HeaderName = HeaderName::from_static("x-quorate-time");
/// In a response, the node's site. In a request, the only site that may serve it.
pub(super) const SITE: HeaderName = HeaderName::from_static("x-quorate-site");
const SIBLING_COUNT: HeaderName = HeaderName::from_static("x-quorate-siblings");
const CONFLICT_COUNT: HeaderName = HeaderName::from_static("x-quorate-conflicts");
pub(super) const ACCEPT_PATCH: HeaderName = HeaderName::from_static("accept-patch");

const STRONG_KEY_VERSION: HeaderName = HeaderName::from_static("x-quorate-version");

/// The number of headers for which a response with data reserves space.
const RESPONSE_HEADERS_TYPICAL: usize = 20;

/// Returns a response that has no headers yet, but space for them.
pub(super) fn response_with_body(body: Bytes) -> Response {
    let mut response = Response::new(body.into());
    *response.headers_mut() = HeaderMap::with_capacity(RESPONSE_HEADERS_TYPICAL);
    response
}

/// Sets a header, unless the value is invalid. A `String` is not copied.
pub(super) fn set(headers: &mut HeaderMap, name: HeaderName, value: impl TryInto<HeaderValue>) {
    if let Ok(value) = value.try_into() {
        headers.insert(name, value);
    }
}

/// Unquotes an entity tag. Accepts `W/`, because compressing proxies mark otherwise unchanged tags as weak.
pub(super) fn parse_etag(tag: &str) -> Option<&str> {
    let tag = tag.trim();
    let tag = tag.strip_prefix("W/").unwrap_or(tag).strip_prefix('"')?.strip_suffix('"')?;
    // A quote in between belongs to a list of tags.
    (!tag.contains('"')).then_some(tag)
}

/// Returns the entity tag in `If-None-Match` of a read.
pub(super) fn if_none_match_etag(headers: &HeaderMap) -> Result<Option<&str>, HttpError> {
    let tag = headers.get(header::IF_NONE_MATCH).map(|tag| tag.to_str().ok().and_then(parse_etag));
    let bad = || {
        HttpError::bad_request(
            "If-None-Match on a read must be one quoted entity tag, as returned in ETag",
        )
    };
    tag.map(|tag| tag.ok_or_else(bad)).transpose()
}

/// Sets the causal context in its own header, and also as the `ETag`.
pub(super) fn set_context(headers: &mut HeaderMap, context: &Context) {
    let text = context.to_text();
    let etag = ["\"", &text, "\""].concat();
    set(headers, CAUSAL_CONTEXT, text);
    set(headers, header::ETAG, etag);
}

/// Sets the headers that count the live values and the document fields with conflicts.
pub(super) fn set_sibling_and_conflict_counts(headers: &mut HeaderMap, versions: &[Version]) {
    let values = versions.iter().filter(|version| !version.tombstone);
    set(headers, SIBLING_COUNT, values.count().to_string());
    if let Some(document) = versions.iter().find(|version| !version.conflicts.is_empty()) {
        let count = document.conflicts.len() + document.omitted_conflicts as usize;
        headers.insert(CONFLICT_COUNT, count.into());
    }
}

/// Sets the header with the version number of a key in a strong bucket.
pub(super) fn set_strong_key_version(headers: &mut HeaderMap, version: Option<u64>) {
    if let Some(version) = version {
        set(headers, STRONG_KEY_VERSION, version.to_string());
    }
}
