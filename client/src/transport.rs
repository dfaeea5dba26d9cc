//! The QUIC transport that clients and nodes share: settings, sockets, endpoint keys and connecting.

mod connect;
pub(crate) mod connect_failure;
mod dns;
mod endpoint;
pub(crate) mod settings;

use quinn::Connection;

pub(crate) use self::endpoint::fill_random;
pub use self::{
    connect::{CONNECT_STAGGER, client_endpoint, client_endpoint_at, connect, connect_any},
    connect_failure::ConnectFailure,
    dns::{DnsFailure, Resolver},
    endpoint::{EndpointKeys, bind, crypto_provider},
    settings::{PACKET_BYTES_MAX, client, peer, server},
};

/// Returns the failure if the peer has closed `connection` because of this side's certificate. In TLS 1.3,
/// that happens after the dialling side has completed its handshake.
#[must_use]
pub fn certificate_rejection(connection: &Connection) -> Option<ConnectFailure> {
    let why = connection.close_reason()?;
    connect_failure::is_certificate_rejection(&why).then_some(ConnectFailure::Connection(why))
}

/// Codes that tell the peer why a connection was closed.
pub mod close {
    /// The process is shutting down.
    pub const SHUTDOWN: u32 = 1;
    /// The role of the certificate does not permit the protocol.
    pub const ROLE: u32 = 2;
    /// The exchange of Hello messages at the start of the connection failed.
    pub const HELLO: u32 = 3;
    /// The peer sent invalid data, or a frame that is not allowed here.
    pub const PROTOCOL: u32 = 4;
    /// A new connection will replace this one, for example because the peer has stopped responding.
    pub const REPLACED: u32 = 5;
    /// The certificate is revoked or has expired. The reason says which.
    pub const ACCESS_ENDED: u32 = 6;
    /// The connecting node was removed from the ring. It can fetch the configuration with a join request.
    pub const REMOVED: u32 = 7;
    /// Another process already uses the connecting node's identity. The close reason says where it runs.
    pub const DUPLICATE: u32 = 8;
}
