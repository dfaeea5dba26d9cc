//! Connects to a host that may have several IP addresses, some of them unreachable.
//!
//! The addresses are tried as in Happy Eyeballs (RFC 8305): each attempt starts when the previous one has
//! failed, or has had no response for 250 ms. The first connection wins.

use std::{
    future::pending,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quinn::{ClientConfig, Connection, Endpoint, TokioRuntime};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};

use super::settings::SERVER_NAME;
use super::{
    connect_failure::ConnectFailure,
    dns::{DnsFailure, Resolver},
    endpoint::{EndpointKeys, bind},
};

/// How long an attempt may have no response before the next address is tried too.
pub const CONNECT_STAGGER: Duration = Duration::from_millis(250);

/// An endpoint that dials IPv6 and IPv4 addresses, and accepts no connections.
pub fn client_endpoint() -> io::Result<Endpoint> {
    client_endpoint_at(Ipv6Addr::UNSPECIFIED.into())
        .or_else(|_| client_endpoint_at(Ipv4Addr::UNSPECIFIED.into()))
}

/// An endpoint that dials from a new port of the IP address `source`, and accepts no connections.
pub fn client_endpoint_at(source: IpAddr) -> io::Result<Endpoint> {
    let socket = bind(SocketAddr::new(source, 0))?;
    let config = EndpointKeys::random()?.endpoint_config();
    Endpoint::new(config, None, socket, Arc::new(TokioRuntime))
}

/// Connects to `HOST:PORT`, using the first of its addresses that responds. The caller sets a
/// timeout, which [`ConnectFailure::timed_out`] explains.
pub async fn connect(
    endpoint: &Endpoint,
    config: &ClientConfig,
    address: &str,
) -> Result<Connection, ConnectFailure> {
    let resolver = Resolver::system();
    let mut resolution = resolver.resolve_with_retries(address).await;
    loop {
        let addresses = resolution.addresses.clone().into_iter();
        // Start again if a slow DNS lookup finishes with addresses that differ from the cached ones.
        let dialled = tokio::select! {
            biased;
            Some(moved) = resolver.wait_for_address_change(address, &resolution.addresses) => {
                resolution = moved;
                continue;
            }
            dialled = connect_any(endpoint, config, addresses) => dialled,
        };
        let no_address = || Err(DnsFailure::Failed("it has no address".to_owned()).into());
        return dialled
            .unwrap_or_else(no_address)
            .map_err(|failure| failure.with_dns_failure(resolution));
    }
}

/// Connects to the first address that responds. `None` if there are no addresses. If all fail, returns the
/// most informative error.
pub async fn connect_any(
    endpoint: &Endpoint,
    config: &ClientConfig,
    mut addresses: impl Iterator<Item = SocketAddr>,
) -> Option<Result<Connection, ConnectFailure>> {
    let mut attempts = JoinSet::new();
    let mut failure = None;
    loop {
        if let Some(address) = addresses.next() {
            let endpoint = endpoint.clone();
            let config = config.clone();
            attempts.spawn(async move {
                let connecting = endpoint.connect_with(config, address, SERVER_NAME)?;
                // Biased: if the handshake has completed, ignore a simultaneous "connection refused".
                tokio::select! {
                    biased;
                    connected = connecting => Ok(connected?),
                    () = wait_for_port_unreachable(&endpoint, address) => Err(ConnectFailure::Refused),
                }
            });
        } else if attempts.is_empty() {
            return failure.map(Err);
        }
        match timeout(CONNECT_STAGGER, attempts.join_next()).await {
            Ok(Some(Ok(Ok(connection)))) => return Some(Ok(connection)),
            Ok(Some(Ok(Err(error)))) => {
                let has_responded = matches!(failure, Some(ConnectFailure::Connection(_)));
                let was_dialled = !matches!(error, ConnectFailure::NoIpv6(_));
                if failure.is_none() || was_dialled && !has_responded {
                    failure = Some(error);
                }
            }
            // Try the next address: this one has not responded yet, or its task panicked.
            Ok(Some(Err(_)) | None) | Err(_) => {}
        }
    }
}

/// Completes only when the host reports that no process listens at the address. The system reports
/// this to connected sockets only. QUIC's socket is not connected, so its handshake would time out.
async fn wait_for_port_unreachable(endpoint: &Endpoint, address: SocketAddr) {
    let probe = async {
        // Use the endpoint's IP address, because a firewall may reject any other.
        let source = match (endpoint.local_addr()?.ip(), address) {
            (own, _) if !own.is_unspecified() => own,
            (_, SocketAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            (_, SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind(SocketAddr::new(source, 0)).await?;
        socket.connect(address).await?;
        // Send an empty datagram, which nodes ignore. If nothing listens, `recv` fails with
        // "connection refused".
        socket.send(&[]).await?;
        socket.recv(&mut [0]).await
    };
    match probe.await {
        Err(why) if why.kind() == io::ErrorKind::ConnectionRefused => {}
        Ok(_) | Err(_) => pending().await,
    }
}
