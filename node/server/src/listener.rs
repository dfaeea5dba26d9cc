//! Accepts TCP connections, for HTTP and for Redis clients.

use std::{io, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// The first byte of a TLS handshake. No Redis command and no HTTP request begins with this byte.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most unsent bytes that the system takes for a connection. By default it takes megabytes, and then no
/// more for so long that a client that reads slowly looks like one that has stopped.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 128 << 10;

/// Returns the next connection, or `None` once the node stops. Calls `make_room` if accepting fails,
/// for example because no file descriptors are left.
pub(super) async fn accept(
    listener: &TcpListener,
    stop: &CancellationToken,
    make_room: impl Fn(),
) -> Option<TcpStream> {
    loop {
        // Biased: stopping comes first. Accepting is cancel-safe.
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => return None,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                // Answers are written at once; Nagle's algorithm would only add latency.
                let _ = stream.set_nodelay(true);
                #[cfg(target_os = "linux")]
                let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES);
                return Some(stream);
            }
            Err(error) if is_the_clients(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "no connection can be accepted");
                make_room();
                // Trying again at once would be a busy loop.
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

fn is_the_clients(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}
