//! Cross-origin resource sharing (CORS): lets the pages of `http_origins` read this node's responses.
//!
//! The list grants no access to data: each request still needs its token, and cookies are never used.

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};

use super::{error::HttpError, headers::set};

const METHODS: &str = "GET, HEAD, PUT, POST, PATCH, DELETE";
/// For how many seconds a browser may reuse a preflight response. This is Chromium's maximum.
const PREFLIGHT_MAX_AGE_SECONDS: &str = "7200";

/// Where a request comes from, according to its header `Origin`.
pub(super) enum Origin {
    Absent,
    Allowed(HeaderValue),
    Unlisted,
}

impl Origin {
    pub(super) fn from_request(request: &Request, allowed: &[String]) -> Self {
        let Some(origin) = request.headers().get(header::ORIGIN) else {
            return Self::Absent;
        };
        let matches = |entry: &String| entry == "*" || entry.as_bytes() == origin.as_bytes();
        if allowed.iter().any(matches) { Self::Allowed(origin.clone()) } else { Self::Unlisted }
    }

    /// Returns the response if the request is a preflight. Preflights are exempt from authentication and
    /// limits, because browsers do not let a page see why its preflight failed.
    pub(super) fn preflight_response(&self, request: &Request) -> Option<Response> {
        let request_headers = request.headers();
        if request.method() != Method::OPTIONS
            || !request_headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        {
            return None;
        }
        if !matches!(self, Self::Allowed(_)) {
            let message = "this origin is not allowed: add it to http_origins in node.toml";
            return Some(HttpError::new(StatusCode::FORBIDDEN, "denied", message).into_response());
        }
        let mut headers = HeaderMap::new();
        set(&mut headers, header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        set(&mut headers, header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_SECONDS);
        if let Some(names) = request_headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some((StatusCode::NO_CONTENT, headers).into_response())
    }

    /// Lets an allowed origin read a response, and all headers that the response has so far.
    pub(super) fn add_cors_headers(self, headers: &mut HeaderMap) {
        match self {
            Self::Absent => return,
            Self::Unlisted => {}
            Self::Allowed(origin) => {
                let names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
                let names = names.join(", ");
                set(headers, header::ACCESS_CONTROL_EXPOSE_HEADERS, names);
                headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            }
        }
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
    }
}
