//! Parses paths and query parameters: bucket, key, sort key, prefix and timeout.
//!
//! A key consists of arbitrary bytes; those that a URL cannot contain are written as `%XX`. The key
//! is everything after the bucket's slash, including further slashes, or else the parameter `key`. Only the
//! parameter is safe behind a proxy: nginx decodes a path and resolves `..` in it.

use std::{borrow::Cow, time::Duration};

use axum::http::Uri;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_view::text_formats::{parse_duration, parse_timeout};
use quorate_wire::{Name, Sites};
use serde::de::DeserializeOwned;

use super::error::HttpError;

const BAD_ESCAPE_MESSAGE: &str = "invalid percent-encoding: % must be followed by two hex digits";
/// The timeout of a request that does not set one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// A bucket, and the key if the request has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyPath {
    pub(super) bucket: String,
    pub(super) key: Option<Bytes>,
    /// The parameter `sort`.
    pub(super) sort: Option<Bytes>,
}

impl KeyPath {
    /// Parses the part of a path after `prefix`.
    pub(super) fn from_uri(uri: &Uri, prefix: &str) -> Result<Self, HttpError> {
        let path = uri.path().strip_prefix(prefix).unwrap_or_default();
        let (bucket, key) = match path.split_once('/') {
            Some((bucket, key)) => (bucket, Some(key)),
            None => (path, None),
        };
        let broken = || HttpError::bad_request(BAD_ESCAPE_MESSAGE);
        let bucket = String::from_utf8(percent_decode(bucket).ok_or_else(broken)?);
        let key = key.map(|key| percent_decode(key).ok_or_else(broken)).transpose()?;
        let key = match (key, query_param_bytes(uri, "key")?) {
            (Some(_), Some(_)) => {
                let message = "give the key in the path or as `key`, not both";
                return Err(HttpError::bad_request(message).with_not_applied_note(None));
            }
            (None, Some(key)) if key.is_empty() => {
                return Err(HttpError::bad_request("`key` is empty").with_not_applied_note(None));
            }
            (in_path, in_query) => in_path.map(Bytes::from).or(in_query),
        };
        Ok(Self {
            bucket: bucket
                .map_err(|_| HttpError::bad_request("a bucket name must be valid UTF-8"))?,
            key,
            sort: query_param_bytes(uri, "sort")?,
        })
    }

    /// Returns the key and the sort key, or an error if the path names only a bucket.
    pub(super) fn require_key(&self) -> Result<Name, HttpError> {
        let name =
            self.key.clone().map(|key| Name::new(key, self.sort.clone().unwrap_or_default()));
        name.ok_or_else(|| HttpError::bad_request("this request needs a key: /kv/BUCKET/KEY"))
    }
}

/// Decodes percent-encoding. A `+` remains a plus. Rejects an invalid escape, which the library would keep.
fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let bytes = Cow::from(percent_decode_str(text)).into_owned();
    // Each valid escape shortens the text by two bytes.
    (bytes.len() + 2 * text.matches('%').count() == text.len()).then_some(bytes)
}

/// Parses the query parameters. An unknown or repeated parameter is an error.
pub(super) fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Result<T, HttpError> {
    let query = axum::extract::Query::<T>::try_from_uri(uri);
    match query {
        Ok(query) => Ok(query.0),
        Err(error) => Err(HttpError::bad_request(error.body_text()).with_not_applied_note(None)),
    }
}

/// Parses the parameter `wait`, which is zero if it is empty.
pub(super) fn parse_wait(text: &str) -> Result<Duration, HttpError> {
    let wait = (!text.is_empty()).then(|| parse_duration(text)).transpose();
    Ok(wait.map_err(HttpError::bad_request)?.unwrap_or_default())
}

/// Parses the parameter `sites`.
pub(super) fn parse_sites(text: Option<&str>) -> Result<Option<Sites>, HttpError> {
    let sites = text.map(str::parse::<Sites>).transpose();
    sites.map_err(|error| HttpError::bad_request(error.to_string()))
}

/// Parses a timeout into milliseconds.
pub(super) fn parse_timeout_ms(text: Option<&str>) -> Result<u32, HttpError> {
    let timeout = text.map_or(Ok(DEFAULT_TIMEOUT), parse_timeout);
    let timeout = timeout.map_err(HttpError::bad_request)?;
    u32::try_from(timeout.as_millis())
        .map_err(|_| HttpError::bad_request("that timeout is too long"))
}

/// The bytes of a query parameter, in which a `+` is a space. Empty if the parameter is missing.
pub(super) fn param_bytes_or_empty(uri: &Uri, name: &str) -> Result<Bytes, HttpError> {
    Ok(query_param_bytes(uri, name)?.unwrap_or_default())
}

/// As [`param_bytes_or_empty`], but `None` if the parameter is missing.
pub(super) fn query_param_bytes(uri: &Uri, name: &str) -> Result<Option<Bytes>, HttpError> {
    let mut pairs = uri.query().unwrap_or_default().split('&');
    let value = pairs.find_map(|pair| {
        // Match every spelling that `parse_query` accepts, or the parameter would be silently ignored.
        let (given, value) = pair.split_once('=').unwrap_or((pair, ""));
        (percent_decode(given)? == name.as_bytes()).then_some(value)
    });
    let bytes = |text: &str| {
        percent_decode(&text.replace('+', " "))
            .ok_or_else(|| HttpError::bad_request(BAD_ESCAPE_MESSAGE))
    };
    Ok(value.map(bytes).transpose()?.map(Bytes::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_path(path: &str) -> Result<KeyPath, HttpError> {
        KeyPath::from_uri(&path.parse().unwrap(), "/kv/")
    }

    #[test]
    fn key_path_decodes_arbitrary_bytes() {
        let target = parse_path("/kv/b%20c/a/b%00%ff+?r=1").unwrap();
        assert_eq!(target.bucket, "b c");
        assert_eq!(target.key.unwrap(), &b"a/b\x00\xff+"[..]);
        assert_eq!(parse_path("/kv/b").unwrap().key, None);
        assert_eq!(parse_path("/kv/b/").unwrap().key, Some(Bytes::new()));
    }

    #[test]
    fn prefix_parameter_decodes_arbitrary_bytes() {
        let prefix = |uri: &str| param_bytes_or_empty(&uri.parse().unwrap(), "prefix").ok();
        let some = |bytes: &'static [u8]| Some(Bytes::from_static(bytes));
        assert_eq!(prefix("/kv/b?limit=1&prefix=%ff+%2B%26"), some(b"\xff +&"));
        assert_eq!(prefix("/kv/b?prefixes=1"), some(b""));
        assert_eq!(prefix("/kv/b?prefix=%f"), None);
    }

    #[test]
    fn invalid_percent_escapes_are_rejected() {
        for path in ["/kv/b/%", "/kv/b/%f", "/kv/b/%zz", "/kv/b/%%41", "/kv/%ff/k"] {
            assert!(parse_path(path).is_err(), "{path}");
        }
    }
}
