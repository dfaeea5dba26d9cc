//! Accepts TCP connections, for HTTP and for Redis clients.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::access::{ConnectionRegistry, PortKind};

/// The first byte of a TLS handshake. No Redis command and no HTTP request begins with this byte.
pub const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// The maximum time for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of connections that wait to be accepted. The system may allow fewer
/// (`net.core.somaxconn`).
pub const BACKLOG: u16 = u16::MAX;

/// The limit on a socket's unsent bytes in the kernel. With the default of megabytes, writes block for so
/// long that a slow reader is indistinguishable from a stalled one.
#[cfg(target_os = "linux")]
const SOCKET_UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Parses the setting of an address to listen on.
pub(crate) fn parse_address(address: &str) -> io::Result<SocketAddr> {
    address.parse().map(with_ipv4_fallback).map_err(io::Error::other)
}

/// Replaces `[::]`, which stands for all IPv6 and IPv4 addresses, by `0.0.0.0` if the kernel lacks IPv6.
fn with_ipv4_fallback(address: SocketAddr) -> SocketAddr {
    if address.ip() == Ipv6Addr::UNSPECIFIED
        && Socket::new(Domain::IPV6, Type::DGRAM, None).is_err()
    {
        (Ipv4Addr::UNSPECIFIED, address.port()).into()
    } else {
        address
    }
}

/// Opens a non-blocking listener. `[::]` includes IPv4, whatever the system's default is.
pub(crate) fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG.into())?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Returns the next connection and its client's address, once the port has a socket for it. Cancel-safe.
pub async fn accept(
    listener: &TcpListener,
    connections: &ConnectionRegistry,
    port: PortKind,
) -> (TcpStream, SocketAddr) {
    loop {
        connections.wait_for_free_socket(port).await;
        match listener.accept().await {
            Ok((stream, address)) => {
                // Responses are written whole, so Nagle's algorithm would only add latency.
                let _ = stream.set_nodelay(true);
                #[cfg(target_os = "linux")]
                let _ =
                    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(SOCKET_UNSENT_BYTES_MAX);
                return (stream, address);
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                // Retrying immediately would be a busy loop.
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}
