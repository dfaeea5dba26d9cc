//! Explains why a connection could not be opened, by naming the likely cause.

use std::net::SocketAddr;

use quinn::ConnectionError;
use quinn_proto::TransportErrorCode;
use quorate_wire::ConnectCause;
use rustls::AlertDescription;

use super::dns::{DnsCacheEntry, DnsFailure, Resolver};

/// Why a connection failed. The messages do not repeat the address that was dialled.
#[derive(Debug, thiserror::Error)]
pub enum ConnectFailure {
    /// The name has no known address.
    #[error(transparent)]
    Dns(#[from] DnsFailure),
    /// DNS is not working, and the cached addresses failed too. They may now belong to another host.
    #[error("{0}, and the last known address failed: {1}")]
    CachedAddress(DnsFailure, Box<Self>),
    /// An endpoint with an IPv4 socket was asked to dial an IPv6 address.
    #[error("cannot reach {0} from an IPv4 socket: enable IPv6, and let nodes listen on [::]")]
    NoIpv6(SocketAddr),
    /// The local endpoint cannot dial the address.
    #[error(transparent)]
    Dial(quinn::ConnectError),
    /// The host reports that the port is closed.
    #[error("connection refused (the node is not running, or a firewall rejects UDP)")]
    Refused,
    /// No packet came back in time. QUIC cannot tell these causes apart.
    #[error(
        "no response (the node is down or overloaded, UDP is blocked, or the MTU is below 1280)"
    )]
    NoResponse,
    /// The handshake failed.
    #[error("{}", describe_connection_error(.0))]
    Connection(ConnectionError),
}

impl ConnectFailure {
    /// Returns the likely reason why an attempt to connect to `HOST:PORT` has timed out.
    #[must_use]
    pub fn timed_out(address: &str) -> Self {
        Self::NoResponse.with_dns_failure(Resolver::system().cached_entry(address))
    }

    /// Returns the typed cause.
    #[must_use]
    pub fn kind(&self) -> ConnectCause {
        match self {
            Self::Dns(_) => ConnectCause::Dns,
            Self::CachedAddress(_, last) => last.kind().min(ConnectCause::Dns),
            Self::NoIpv6(_) => ConnectCause::NoIpv6,
            Self::NoResponse => ConnectCause::NoResponse,
            Self::Connection(ConnectionError::TransportError(local))
                if is_tls_alert(local.code) =>
            {
                ConnectCause::Certificate
            }
            Self::Connection(error) if is_certificate_rejection(error) => ConnectCause::Certificate,
            Self::Dial(_) | Self::Refused | Self::Connection(_) => ConnectCause::Other,
        }
    }

    /// Adds the DNS failure to this error, unless the latest lookup succeeded.
    pub(super) fn with_dns_failure(self, resolution: DnsCacheEntry) -> Self {
        match resolution.failure {
            None => self,
            Some(dns) if resolution.addresses.is_empty() => Self::Dns(dns),
            Some(dns) => Self::CachedAddress(dns, Box::new(self)),
        }
    }
}

impl From<ConnectionError> for ConnectFailure {
    fn from(error: ConnectionError) -> Self {
        if error == ConnectionError::TimedOut { Self::NoResponse } else { Self::Connection(error) }
    }
}

impl From<quinn::ConnectError> for ConnectFailure {
    fn from(error: quinn::ConnectError) -> Self {
        if let quinn::ConnectError::InvalidRemoteAddress(address @ SocketAddr::V6(_)) = error {
            Self::NoIpv6(address)
        } else {
            Self::Dial(error)
        }
    }
}

/// True if the peer has closed the connection because of this side's certificate.
pub(super) fn is_certificate_rejection(why: &ConnectionError) -> bool {
    let is_invalid = matches!(why, ConnectionError::ConnectionClosed(remote)
        if is_tls_alert(remote.error_code));
    let is_revoked = matches!(why, ConnectionError::ApplicationClosed(remote)
        if remote.error_code == super::close::ACCESS_ENDED.into());
    is_invalid || is_revoked
}

/// TLS alerts are transport errors with these numbers (RFC 9001, section 4.8).
pub(crate) fn is_tls_alert(code: TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

/// Whether the error is the TLS alert for a certificate outside its period of validity.
pub(crate) fn is_certificate_expired_alert(code: TransportErrorCode) -> bool {
    code == TransportErrorCode::crypto(AlertDescription::CertificateExpired.into())
}

/// Formats a connection error, with clearer messages for certificate problems.
pub(crate) fn describe_connection_error(error: &ConnectionError) -> String {
    if let ConnectionError::TransportError(local) = error
        && is_certificate_expired_alert(local.code)
    {
        "the node's certificate has expired or is not yet valid: check the clocks, and renew it with \
         `quorate tls renew`"
            .to_owned()
    } else if let ConnectionError::ConnectionClosed(remote) = error
        && is_tls_alert(remote.error_code)
    {
        let reason = remote.reason.escape_ascii().to_string();
        format!("the peer rejected the connecting node's certificate ({})", own_reason(&reason))
    } else {
        own_reason(&error.to_string()).to_owned()
    }
}

/// Extracts the reason that Quorate's verifier has given from a message of rustls, if it contains one.
fn own_reason(message: &str) -> &str {
    let wrapped = message.split_once("Other(OtherError(");
    wrapped.and_then(|(_, rest)| rest.strip_suffix("))")).unwrap_or(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_timeout_error_names_dns_or_network_or_both() {
        let blames = |resolution: &DnsCacheEntry| {
            let text = ConnectFailure::NoResponse.with_dns_failure(resolution.clone()).to_string();
            ["DNS", "UDP"].map(|cause| text.contains(cause))
        };
        let mut resolution = Resolver::system().cached_entry("10.0.0.1:7400");
        assert_eq!(blames(&resolution), [false, true]);
        resolution.failure = Some(DnsFailure::Slow);
        assert_eq!(blames(&resolution), [true, true]);
        resolution.addresses.clear();
        assert_eq!(blames(&resolution), [true, false]);
    }
}
