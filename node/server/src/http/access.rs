//! Decides who may send a request: checks the `Host` header, the site and the bearer token.

use std::{net::IpAddr, sync::Arc};

use axum::{
    extract::Request,
    http::{HeaderMap, StatusCode, header, uri::Authority},
    response::{IntoResponse as _, Response},
};
use quorate_runtime::{cluster::authorization::AccessRight, message::Principal};
use quorate_wire::{ErrorBody, ErrorCode, Limit};
use tokio_util::sync::CancellationToken;

use super::{error::HttpError, headers::SITE, shared_state::HttpFrontend};
use crate::{
    access::{ConnectionHandle, user::User},
    net::advertised_address::host_of,
};

impl HttpFrontend {
    /// Records the request's user on its connection. The result is cancelled if the token becomes invalid.
    pub(super) fn authenticate_connection(
        &self,
        handle: &ConnectionHandle,
        headers: &HeaderMap,
    ) -> Result<CancellationToken, HttpError> {
        self.set_connection_user(handle, self.authenticate(headers)?)
    }

    fn set_connection_user(
        &self,
        handle: &ConnectionHandle,
        user: Arc<User>,
    ) -> Result<CancellationToken, HttpError> {
        handle.set_authenticated_user(user).map_err(|_| {
            self.host.metrics.count_rejected(Limit::HttpConnections);
            HttpError::overloaded(Limit::HttpConnections).with_header(header::CONNECTION, "close")
        })
    }

    /// Runs a request, and cancels it if its token expires or is revoked meanwhile.
    pub(super) async fn run_until_token_invalid<F: Future<Output = Response>>(
        &self,
        handle: &ConnectionHandle,
        request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        // A request without a valid token runs too; handlers that need a token reject it themselves.
        let user = self.authenticate(request.headers()).ok();
        let ended = match user.map(|user| self.set_connection_user(handle, user)).transpose() {
            Ok(ended) => ended.unwrap_or_default(),
            Err(rejection) => return rejection.into_response(),
        };
        let only_reads = request.method().is_safe();
        match ended.run_until_cancelled(next(request)).await {
            Some(response) => response,
            None if only_reads => revoked_or_expired_error().into_response(),
            None => {
                let message = "the token expired or was revoked during this request, which may or may not \
                    have been applied";
                HttpError::from(ErrorBody::new(ErrorCode::UnknownOutcome, message)).into_response()
            }
        }
    }

    /// Rejects a request that is meant for another site, where the client would not see its own writes.
    pub(super) fn check_site_header(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        let own = self.host.site.as_str();
        let Some(requested) =
            headers.get_all(SITE).iter().find(|site| site.as_bytes() != own.as_bytes())
        else {
            return Ok(());
        };
        let message = format!("this node is in site {own:?}, not in {requested:?}");
        Err(HttpError::new(StatusCode::MISDIRECTED_REQUEST, "wrong_site", &message)
            .with_not_applied_note(Some("Use a node of that site")))
    }

    /// Returns the user and role of a request's bearer token. The node checks the role later.
    pub(super) fn principal_from_token(&self, headers: &HeaderMap) -> Result<Principal, HttpError> {
        Ok(self.authenticate(headers)?.principal.clone())
    }

    /// Checks a permission early, before the request body is read. The node checks it again.
    pub(super) fn require_permission(
        &self,
        principal: &Principal,
        right: AccessRight<'_>,
    ) -> Result<(), HttpError> {
        Ok(self.host.access_table().authorize(principal, right)?)
    }

    pub(super) fn authenticate(&self, headers: &HeaderMap) -> Result<Arc<User>, HttpError> {
        let reject = |message: &str| Err(unauthorized(message));
        let Some(given) = headers.get(header::AUTHORIZATION) else {
            return reject(
                "this request needs the header `Authorization: Bearer TOKEN`; `quorate tls \
                 token` creates tokens, and `quorate dev` writes one to its directory",
            );
        };
        let given = given.to_str().unwrap_or_default();
        let (scheme, token) = given.split_once(' ').unwrap_or((given, ""));
        if !scheme.eq_ignore_ascii_case("bearer") {
            return reject("the only supported authorization scheme is Bearer");
        }
        self.host.authenticate_token(token).or_else(|error| reject(&error.to_string()))
    }
}

fn unauthorized(message: &str) -> HttpError {
    let rejection = HttpError::new(StatusCode::UNAUTHORIZED, "denied", message);
    rejection.with_header(header::WWW_AUTHENTICATE, "Bearer realm=\"quorate\"")
}

/// Returns the error that ends a read or a stream whose token is no longer valid.
pub(super) fn revoked_or_expired_error() -> HttpError {
    unauthorized("the token has expired or has been revoked")
}

/// Whether a request addresses this node by an IP address, `localhost`, one of `names`, or the name of a
/// proxy's upstream.
pub(super) fn has_allowed_host(request: &Request, names: &[String]) -> bool {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let (Some(host), None) = (hosts.next(), hosts.next()) else {
        return false;
    };
    let authority = request.uri().authority().map(Authority::as_str);
    let is_ours = |host: &str| is_allowed_host(host, names) || is_single_label_host(host);
    host.to_str().is_ok_and(is_ours) && authority.is_none_or(is_ours)
}

/// Whether the host, with or without a port, is an IP address, `localhost` or an allowed name. Any
/// other name may be a DNS rebinding attack.
fn is_allowed_host(host: &str, names: &[String]) -> bool {
    let bare = host_of(host);
    let mut names = names.iter().map(String::as_str).chain(["localhost"]);
    names.any(|name| bare.eq_ignore_ascii_case(name)) || bare.parse::<IpAddr>().is_ok()
}

/// Whether the host is a single label without a port, as nginx sends for an `upstream`. No public website has
/// such a name, so it is safe from DNS rebinding.
fn is_single_label_host(host: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !host.is_empty() && host.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_header_allows_only_ips_localhost_and_listed_names() {
        let names = ["db-1.example".to_owned()];
        for host in [
            "localhost",
            "LOCALHOST:8400",
            "127.0.0.1:8400",
            "[::1]:8400",
            "10.0.0.7",
            "DB-1.example:8400",
        ] {
            assert!(is_allowed_host(host, &names), "{host}");
        }
        for host in [
            "",
            "evil:8400",
            "evil.example",
            "evil.example:8400",
            "localhost.evil.example",
            "user@127.0.0.1",
            "[::1",
        ] {
            assert!(!is_allowed_host(host, &names) && !is_single_label_host(host), "{host}");
        }
    }
}
