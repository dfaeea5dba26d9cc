//! Cross-origin resource sharing (CORS): lets the pages of `http_origins` read this node's responses.
//!
//! The list grants no access to data: each request still needs its token, and cookies are never used.

use std::time::Duration;

use axum::Router;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, Cors};

/// For how long a browser may reuse a preflight response. This is Chromium's maximum.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_hours(2);

/// Wraps the routes for requests with an `Origin`. Preflights are exempt from authentication and limits,
/// because browsers do not let a page see why its preflight failed.
///
/// Other requests must not pass through it: every `OPTIONS` gets 200, even a failing health check.
pub(super) fn allow_origins(router: Router, allowed: Vec<String>) -> Cors<Router> {
    let origins = AllowOrigin::predicate(move |origin, _| {
        allowed.iter().any(|entry| entry == "*" || entry == origin)
    });
    Cors::new(router)
        .allow_origin(origins)
        .allow_methods(Any)
        .allow_headers(AllowHeaders::mirror_request()) // `*` would not include `Authorization`
        .expose_headers(Any)
        .max_age(PREFLIGHT_MAX_AGE)
}
