//! The local end of QUIC connections: its UDP socket, and secret keys that survive restarts.

use std::{
    fmt, io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
};

use quinn::EndpointConfig;
use quinn_proto::{
    HashedConnectionIdGenerator,
    crypto::{CryptoError, HmacKey},
};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use socket2::{Domain, Protocol, Socket, Type};

/// Size of the socket buffers, for bursts on many connections. The kernel may grant less.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;

/// Secret keys of an endpoint that must survive restarts. With the same keys, a restarted process
/// can tell its peers immediately that their old connections are gone.
#[derive(Clone)]
pub struct EndpointKeys([u8; Self::BYTES]);

impl EndpointKeys {
    /// Length of the stored keys, in bytes.
    pub const BYTES: usize = 40;

    /// Restores stored keys.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// Creates random keys.
    ///
    /// # Errors
    ///
    /// If the system's random generator fails.
    pub fn random() -> io::Result<Self> {
        let mut bytes = [0; Self::BYTES];
        fill_random(&mut bytes)?;
        Ok(Self(bytes))
    }

    /// Returns the keys as bytes, for storing them across restarts.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }

    /// The settings of an endpoint with these keys.
    #[must_use]
    pub fn endpoint_config(&self) -> EndpointConfig {
        let [reset @ .., c0, c1, c2, c3, c4, c5, c6, c7] = self.0;
        let ids = u64::from_le_bytes([c0, c1, c2, c3, c4, c5, c6, c7]);
        let mut config = EndpointConfig::new(Arc::new(StatelessResetKey(reset)));
        config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
        config
            .max_udp_payload_size(super::settings::PACKET_BYTES_MAX)
            .expect("QUIC allows packets of this size");
        config
    }
}

impl fmt::Debug for EndpointKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EndpointKeys(..)")
    }
}

/// The secret key that signs QUIC stateless resets, by which a restarted process ends its old connections.
struct StatelessResetKey([u8; 32]);

impl HmacKey for StatelessResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(blake3::keyed_hash(&self.0, data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let signature = blake3::Hash::from_slice(signature).map_err(|_| CryptoError)?;
        // The comparison takes constant time, so it reveals nothing about the token.
        if blake3::keyed_hash(&self.0, data) == signature { Ok(()) } else { Err(CryptoError) }
    }
}

/// Returns the cryptography of all connections. It prefers the post-quantum key exchange X25519MLKEM768.
pub fn crypto_provider() -> CryptoProvider {
    aws_lc_rs::default_provider()
}

/// Fills `bytes` from the system's random generator. That of [`crypto_provider`] keeps state in memory, so
/// two copies of a process from one snapshot could draw the same bytes from it.
pub(crate) fn fill_random(bytes: &mut [u8]) -> io::Result<()> {
    getrandom::fill(bytes)
        .map_err(|_| io::Error::other("the system's random number generator is unavailable"))
}

/// Opens a UDP socket with large buffers. The kernel may grant smaller ones.
pub fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Smaller buffers only reduce the speed of bursts, so a failure is not an error.
    for result in [
        socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES),
        socket.set_send_buffer_size(SOCKET_BUFFER_BYTES),
    ] {
        if let Err(error) = result {
            tracing::debug!(%error, "cannot resize the socket buffers; using the defaults");
        }
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stateless_reset_signature_verifies_only_with_same_key() {
        let one = StatelessResetKey([1; 32]);
        let same = StatelessResetKey([1; 32]);
        let other = StatelessResetKey([2; 32]);
        let mut signature = [0; 32];
        one.sign(b"connection", &mut signature);
        assert!(same.verify(b"connection", &signature).is_ok());
        assert!(other.verify(b"connection", &signature).is_err());
        assert!(one.verify(b"another", &signature).is_err());
        assert!(one.verify(b"connection", &signature[..16]).is_err());
    }

    #[test]
    fn endpoint_keys_are_redacted_in_debug_output() {
        let keys = EndpointKeys::random().unwrap();
        assert_eq!(format!("{keys:?}"), "EndpointKeys(..)");
        assert_ne!(keys.as_bytes(), EndpointKeys::random().unwrap().as_bytes());
    }
}
