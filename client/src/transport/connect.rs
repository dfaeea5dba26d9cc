//! Connects to a host that may have several IP addresses, some of them unreachable.
//!
//! All of them are tried, as in Happy Eyeballs (RFC 8305): the next one starts when the last has
//! failed, or has been silent for a quarter of a second. The first connection wins.

use std::{
    future::pending,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, TokioRuntime};
use tokio::{
    net::{UdpSocket, lookup_host},
    task::JoinSet,
    time::timeout,
};

use super::endpoint::{EndpointKeys, bind};
use crate::tls::SERVER_NAME;

const STAGGER: Duration = Duration::from_millis(250);

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectFailure {
    /// The name cannot be resolved.
    #[error("cannot resolve {0}: {1}")]
    Resolve(String, io::Error),
    /// The name resolves to no address.
    #[error("{0} has no address")]
    NoAddress(String),
    /// The local endpoint cannot dial the address.
    #[error(transparent)]
    Dial(#[from] quinn::ConnectError),
    /// No process listens at the address.
    #[error(transparent)]
    Refused(io::Error),
    /// There was no answer, or the handshake failed.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

/// An endpoint that dials IPv6 and IPv4 addresses, and accepts no connections.
pub fn dialler() -> io::Result<Endpoint> {
    let any = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);
    let socket = bind(any).or_else(|_| {
        let any = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        bind(any)
    })?;
    let config = EndpointKeys::random()?.endpoint_config();
    Endpoint::new(config, None, socket, Arc::new(TokioRuntime))
}

/// Connects to `HOST:PORT`, using the first of its addresses that answers. The caller sets a
/// timeout.
pub async fn connect(
    endpoint: &Endpoint,
    config: &ClientConfig,
    address: &str,
) -> Result<Connection, ConnectFailure> {
    let found = lookup_host(address).await;
    let found = found.map_err(|error| ConnectFailure::Resolve(address.to_owned(), error))?;
    connect_any(endpoint, config, found)
        .await
        .unwrap_or_else(|| Err(ConnectFailure::NoAddress(address.to_owned())))
}

/// Connects to the first address that answers. `None` if there are no addresses; if all fail, the
/// last error.
pub async fn connect_any(
    endpoint: &Endpoint,
    config: &ClientConfig,
    mut addresses: impl Iterator<Item = SocketAddr>,
) -> Option<Result<Connection, ConnectFailure>> {
    let mut tries = JoinSet::new();
    let mut failure = None;
    loop {
        if let Some(address) = addresses.next() {
            let endpoint = endpoint.clone();
            let config = config.clone();
            tries.spawn(async move {
                let connecting = endpoint.connect_with(config, address, SERVER_NAME)?;
                // Biased: if the handshake has completed, ignore a simultaneous "connection refused".
                tokio::select! {
                    biased;
                    connected = connecting => Ok(connected?),
                    why = refusal(address) => Err(ConnectFailure::Refused(why)),
                }
            });
        } else if tries.is_empty() {
            return failure.map(Err);
        }
        match timeout(STAGGER, tries.join_next()).await {
            Ok(Some(Ok(Ok(connection)))) => return Some(Ok(connection)),
            Ok(Some(Ok(Err(error)))) => failure = Some(error),
            // Go on to the next address: this one has not answered yet, or its task panicked.
            Ok(Some(Err(_)) | None) | Err(_) => {}
        }
    }
}

/// Completes only when the host reports that no process listens at the address. The system reports
/// this to connected sockets only. QUIC's socket is not connected, so its handshake would time out.
async fn refusal(address: SocketAddr) -> io::Error {
    let ask = async {
        let any = match address {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(address).await?;
        // Send an empty datagram, which nodes ignore. If nothing listens, `recv` fails with
        // "connection refused".
        socket.send(&[]).await?;
        socket.recv(&mut [0]).await
    };
    match ask.await {
        Err(why) if why.kind() == io::ErrorKind::ConnectionRefused => why,
        Ok(_) | Err(_) => pending().await,
    }
}
