//! TCP connections for the drivers of HTTP and Redis.
//!
//! A connection carries one operation at a time, as with most clients of these protocols. It has no
//! task and no queue of its own, because the load generator competes with the servers for the
//! CPU. It has no timeout, because it also carries long polls.

use std::{
    io,
    net::IpAddr,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use quorate_wire::{ErrorBody, ErrorCode};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::driver::Servers;

/// The minimum spare buffer capacity for each socket read.
const READ_BYTES: usize = 4_096;

/// A connection pool for the servers of a store. It grows to the number of concurrent operations.
#[derive(Debug)]
pub(super) struct TcpPool {
    addresses: Vec<String>,
    /// Whether the connections carry a secret that must stay on this machine.
    is_local_only: bool,
    opened: AtomicUsize,
    idle: Mutex<Vec<TcpConnection>>,
}

impl TcpPool {
    pub(super) fn new(servers: &Servers) -> Self {
        Self {
            addresses: servers.addresses.clone(),
            is_local_only: servers.password.is_some() && !servers.plaintext,
            opened: AtomicUsize::new(0),
            idle: Mutex::default(),
        }
    }

    fn check_peer(&self, peer: IpAddr) -> Result<(), ErrorBody> {
        if self.is_local_only && !peer.to_canonical().is_loopback() {
            let message = format!(
                "the token or password would go to {peer} unencrypted, so nothing was sent. If you trust \
                 the network, add ?plaintext=true to the store's URL"
            );
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
        }
        Ok(())
    }

    /// Gives access to the connections without an operation in progress.
    pub(super) fn idle(&self) -> MutexGuard<'_, Vec<TcpConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a connection to the next server, round-robin.
    pub(super) async fn open(&self) -> Result<TcpConnection, ErrorBody> {
        let turn = self.opened.fetch_add(1, Ordering::Relaxed);
        let address = &self.addresses[turn % self.addresses.len()];
        let connect_error = |error: io::Error| {
            let message = format!("no connection to {address}: {error}");
            ErrorBody::new(ErrorCode::Unavailable, message)
        };
        let stream = TcpStream::connect(address).await.map_err(connect_error)?;
        self.check_peer(stream.peer_addr().map_err(connect_error)?.ip())?;
        stream.set_nodelay(true).map_err(connect_error)?;
        Ok(TcpConnection { address: address.clone(), stream, received: Vec::new() })
    }
}

/// A connection to one server.
#[derive(Debug)]
pub(super) struct TcpConnection {
    pub(super) address: String,
    stream: TcpStream,
    received: Vec<u8>,
}

impl TcpConnection {
    /// Sends a request, and reads until `parse` finds the whole response. After an error, the connection
    /// must not be used again.
    pub(super) async fn exchange<T>(
        &mut self,
        request: &[u8],
        parse: impl Fn(&[u8]) -> io::Result<Option<T>>,
    ) -> Result<T, ErrorBody> {
        self.received.clear();
        let response = async {
            self.stream.write_all(request).await?;
            loop {
                self.received.reserve(READ_BYTES);
                if self.stream.read_buf(&mut self.received).await? == 0 {
                    return Err(io::Error::other("the server closed the connection"));
                }
                if let Some(response) = parse(&self.received)? {
                    return Ok(response);
                }
            }
        };
        response.await.map_err(|error| {
            let message = format!("no response from {}: {error}", self.address);
            ErrorBody::new(ErrorCode::UnknownOutcome, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::TargetStore;

    #[test]
    fn secret_goes_to_another_machine_only_on_request() {
        for (url, peer, is_allowed) in [
            ("http://:t@a:1", "::ffff:127.0.0.2", true),
            ("http://:t@a:1", "192.0.2.1", false),
            ("redis://:t@a:1", "192.0.2.1", false),
            ("redis://a:1", "192.0.2.1", true),
            ("http://:t@a:1?plaintext=true", "192.0.2.1", true),
        ] {
            let Ok(TargetStore::Http(servers) | TargetStore::Redis { servers, .. }) = url.parse()
            else {
                panic!("{url} is not a store");
            };
            let checked = TcpPool::new(&servers).check_peer(peer.parse().unwrap());
            assert_eq!(checked.is_ok(), is_allowed, "{url} at {peer}");
        }
    }
}
