//! Decides who may send a request: checks the `Host` header, the site and the bearer token.

use std::net::IpAddr;

use axum::{
    extract::Request,
    http::{HeaderMap, StatusCode, header, uri::Authority},
};
use quorate_core::message::Principal;

use super::{headers::SITE, refusal::HttpError, web::Web};
use crate::access::{Registration, User};
use crate::address::host_of;

impl Web {
    /// Enters the first valid token of a connection in the register. Each request is still checked by itself:
    /// a proxy sends those of many users over one connection.
    pub(super) fn register_user(&self, registration: &Registration, headers: &HeaderMap) {
        if !registration.is_authenticated()
            && let Some(Ok(given)) = headers
                .get(header::AUTHORIZATION)
                .map(|given| given.to_str())
            && let Some((_, token)) = given.split_once(' ')
            && let Ok(principal) = self.principal(headers)
        {
            registration.authenticate(User::of_token(&principal, token));
        }
    }

    /// Refuses a request that is meant for another site, where the client would not see its own writes.
    pub(super) fn check_site(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        let own = self.host.site.as_str();
        let Some(wanted) = headers
            .get_all(SITE)
            .iter()
            .find(|site| site.as_bytes() != own.as_bytes())
        else {
            return Ok(());
        };
        let message = format!(
            "this node is in site {own:?}, not in {wanted:?}; nothing was applied. Use a node of that site"
        );
        Err(HttpError::new(
            StatusCode::MISDIRECTED_REQUEST,
            "wrong_site",
            &message,
        ))
    }

    /// Returns the user and role of a request's bearer token. The node checks the role later.
    pub(super) fn principal(&self, headers: &HeaderMap) -> Result<Principal, HttpError> {
        let refuse = |message: &str| {
            let refusal = HttpError::new(StatusCode::UNAUTHORIZED, "denied", message);
            Err(refusal.with(header::WWW_AUTHENTICATE, "Bearer realm=\"quorate\""))
        };
        let Some(given) = headers.get(header::AUTHORIZATION) else {
            return refuse(
                "this needs the header `Authorization: Bearer TOKEN`; `quorate tls token` makes \
                 tokens, and `quorate dev` writes one to its directory",
            );
        };
        let given = given.to_str().unwrap_or_default();
        let (scheme, token) = given.split_once(' ').unwrap_or((given, ""));
        if !scheme.eq_ignore_ascii_case("bearer") {
            return refuse("the only supported authorization scheme is Bearer");
        }
        let now = self.host.clock.now().wall_ms / 1_000;
        let principal = self
            .tokens
            .principal(token.trim(), now)
            .map_err(|error| error.to_string());
        principal.or_else(|error| refuse(&error))
    }
}

/// Whether a request addresses this node by an IP address, `localhost`, one of `names`, or the name of a
/// proxy's upstream.
pub(super) fn is_for_us(request: &Request, names: &[String]) -> bool {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let (Some(host), None) = (hosts.next(), hosts.next()) else {
        return false;
    };
    let authority = request.uri().authority().map(Authority::as_str);
    let is_ours = |host: &str| is_own_host(host, names) || is_upstream_name(host);
    host.to_str().is_ok_and(is_ours) && authority.is_none_or(is_ours)
}

/// Whether the host, with or without a port, is an IP address, `localhost` or an allowed name. Any
/// other name may be a DNS rebinding attack.
fn is_own_host(host: &str, names: &[String]) -> bool {
    let bare = host_of(host);
    let mut names = names.iter().map(String::as_str).chain(["localhost"]);
    names.any(|name| bare.eq_ignore_ascii_case(name)) || bare.parse::<IpAddr>().is_ok()
}

/// Whether the host is one word without a port, which nginx sends for an `upstream`. No page on the internet
/// has such a name.
fn is_upstream_name(host: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !host.is_empty() && host.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_localhost_and_allowed_names_are_ours() {
        let names = ["db-1.example".to_owned()];
        for host in [
            "localhost",
            "LOCALHOST:8400",
            "127.0.0.1:8400",
            "[::1]:8400",
            "10.0.0.7",
            "DB-1.example:8400",
        ] {
            assert!(is_own_host(host, &names), "{host}");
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
            assert!(
                !is_own_host(host, &names) && !is_upstream_name(host),
                "{host}"
            );
        }
    }
}
