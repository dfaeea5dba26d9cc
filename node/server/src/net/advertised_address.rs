//! The addresses that a node advertises: to HTTP and Redis clients, which discover all nodes from one, and to
//! the other nodes, which cannot use a loopback address unless they run on the same machine.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use quorate_client::transport::Resolver;

/// Where the clients of one protocol reach this node.
#[derive(Clone, Debug)]
pub struct ClientFacingAddress {
    /// The address of the listening socket.
    pub bound: SocketAddr,
    /// The host advertised to clients. An IPv6 address has no brackets.
    pub host: String,
    /// False if the socket is on loopback while the cluster is not. The clients of other nodes would
    /// look for this node on their own machines.
    is_advertised: bool,
}

impl ClientFacingAddress {
    /// `advertised` is this node's `HOST:PORT` for peers. Its host is used if `bound` is a wildcard address.
    pub(crate) fn new(bound: SocketAddr, advertised: &str) -> Self {
        let host = if bound.ip().is_unspecified() {
            host_of(advertised).to_owned()
        } else {
            bound.ip().to_string()
        };
        Self { bound, host, is_advertised: is_loopback(advertised) || !bound.ip().is_loopback() }
    }

    /// The address that the other nodes pass on to their clients.
    pub fn advertised(&self) -> Option<String> {
        let port = self.bound.port();
        self.is_advertised.then(|| match self.host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{}:{port}", self.host),
        })
    }
}

/// Returns the host of `HOST` or `HOST:PORT`. An IPv6 address loses its brackets.
pub(crate) fn host_of(address: &str) -> &str {
    let split = match address.strip_prefix('[') {
        Some(rest) => rest.split_once(']'),
        None => address.split_once(':'),
    };
    split.map_or(address, |(host, _)| host)
}

/// Whether `HOST` or `HOST:PORT` is `localhost` or a loopback IP address.
pub(crate) fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// A node has a loopback address, but its cluster has a member on another machine.
#[derive(Debug, thiserror::Error)]
#[error(
    "{own} is a loopback address, so the member at {member} could never reach this node; nothing was \
     changed. Set listen to an address of this machine that the other nodes can reach, or to [::]:PORT \
     together with advertise"
)]
pub(crate) struct LoopbackAddress {
    own: String,
    member: String,
}

/// Fails if `own` is a loopback address, and `member` is known to be on another machine.
/// Both are `HOST:PORT`.
pub(crate) fn check_reachable_from(own: &str, member: &str) -> Result<(), LoopbackAddress> {
    if !is_loopback(own) {
        return Ok(());
    }
    let addresses = Resolver::system().known_addresses(member);
    let is_remote = |address: &SocketAddr| {
        let bound = UdpSocket::bind(SocketAddr::new(address.ip(), 0));
        !address.ip().is_loopback()
            && bound.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };
    if addresses.is_empty() || !addresses.iter().all(is_remote) {
        return Ok(());
    }
    Err(LoopbackAddress { own: own.to_owned(), member: member.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_address_is_rejected_only_beside_remote_member() {
        for (own, member, is_accepted) in [
            ("127.0.0.1:7400", "203.0.113.7:7400", false),
            ("localhost:7400", "203.0.113.7:7400", false),
            ("[::1]:7400", "203.0.113.7:7400", false),
            ("127.0.0.1:7400", "127.0.0.2:7400", true),
            ("127.0.0.1:7400", "not-resolved.example:7400", true),
            ("10.0.0.4:7400", "203.0.113.7:7400", true),
        ] {
            assert_eq!(check_reachable_from(own, member).is_ok(), is_accepted, "{own} {member}");
        }
    }

    #[test]
    fn advertised_address_is_reachable_by_remote_clients() {
        for (bound, advertised, offer) in [
            ("10.0.0.1:6379", "a.example:7000", Some("10.0.0.1:6379")),
            ("0.0.0.0:6379", "a.example:7000", Some("a.example:6379")),
            ("[::]:6379", "[fd00::1]:7000", Some("[fd00::1]:6379")),
            ("127.0.0.1:6379", "127.0.0.1:7000", Some("127.0.0.1:6379")),
            ("127.0.0.1:6379", "localhost:7000", Some("127.0.0.1:6379")),
            ("127.0.0.1:6379", "10.0.0.1:7000", None),
        ] {
            let address = ClientFacingAddress::new(bound.parse().unwrap(), advertised);
            assert_eq!(address.advertised().as_deref(), offer, "{bound} {advertised}");
        }
    }
}
