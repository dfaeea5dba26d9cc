//! Decides whether a connection to the HTTP or Redis port may carry a bearer token.

use std::net::IpAddr;

use tokio::net::TcpStream;

/// The error message for a token on a [`TransportSecurity::UntrustedPlaintext`] connection.
pub const TLS_REQUIRED_MESSAGE: &str = "this node accepts tokens without TLS only from loopback";
/// The advice that accompanies [`TLS_REQUIRED_MESSAGE`].
pub const TLS_ADVICE: &str = "Use TLS on the same port (https:// or rediss://). If a \
     proxy or a service mesh protects the traffic, set plaintext = true in node.toml";

/// Whether a connection is protected against eavesdropping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportSecurity {
    /// With TLS.
    Tls,
    /// Without TLS, over loopback or a network that the operator trusts.
    TrustedPlaintext,
    /// Without TLS, over an untrusted network. Only requests that need no token are served.
    UntrustedPlaintext,
}

/// From which addresses a node accepts tokens without TLS (the `plaintext` setting).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaintextPolicy {
    /// Only from this machine.
    FromLoopback,
    /// From every address.
    FromAnywhere,
}

impl From<bool> for PlaintextPolicy {
    fn from(setting: bool) -> Self {
        if setting { Self::FromAnywhere } else { Self::FromLoopback }
    }
}

impl PlaintextPolicy {
    /// Decides whether to trust a connection that does not use TLS.
    pub fn classify_connection(self, stream: &TcpStream) -> TransportSecurity {
        if stream.peer_addr().is_ok_and(|peer| self.allows_plaintext_from(peer.ip())) {
            TransportSecurity::TrustedPlaintext
        } else {
            TransportSecurity::UntrustedPlaintext
        }
    }

    fn allows_plaintext_from(self, peer: IpAddr) -> bool {
        // A listener on `[::]` sees IPv4 peers as mapped addresses.
        self == Self::FromAnywhere || peer.to_canonical().is_loopback()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_allowed_only_from_loopback_by_default() {
        for (peer, is_local) in [
            ("127.0.0.2", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("10.0.0.1", false),
            ("::ffff:10.0.0.1", false),
            ("fe80::1", false),
        ] {
            let peer = peer.parse().unwrap();
            assert_eq!(
                PlaintextPolicy::FromLoopback.allows_plaintext_from(peer),
                is_local,
                "{peer}"
            );
            assert!(PlaintextPolicy::FromAnywhere.allows_plaintext_from(peer));
        }
    }
}
