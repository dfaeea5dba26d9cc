//! Checks the limits of the operating system that a node cannot raise itself.

use std::{
    net::UdpSocket,
    sync::RwLock,
    thread::{self, Builder},
};

use socket2::SockRef;

use crate::config::error::ServeError;

/// The threads that a shard needs besides those that serve requests: for the storage engine, reads, the log
/// and name lookups.
const HELPER_THREADS: usize = 30;
/// With smaller socket buffers, bursts such as imports lose packets.
const UDP_BUFFER_BYTES_MIN: usize = 4 << 20;

/// Fails unless the process can start all threads of a node. Libraries would abort the process instead.
pub(crate) fn check_thread_limit(serving_threads: usize, shards: u8) -> Result<(), ServeError> {
    let needed = (serving_threads + HELPER_THREADS) * usize::from(shards);
    // Several limits apply, and other processes share them, so only an attempt can tell.
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let mut threads = Vec::new();
        let started = (0..needed).try_for_each(|_| {
            threads.push(Builder::new().spawn_scoped(scope, || drop(gate.read()))?);
            Ok(())
        });
        drop(closed);
        // Unlike the end of the scope, this waits until the threads no longer count against the limit.
        for thread in threads {
            drop(thread.join());
        }
        started.map_err(|source| ServeError::ThreadLimitTooLow { needed, source })
    })
}

/// Logs a warning if the kernel has granted `socket` only small buffers.
pub(crate) fn warn_of_small_udp_buffers(socket: &UdpSocket) {
    if let Some(bytes) = too_small_buffer(socket) {
        tracing::warn!(
            bytes,
            "the kernel's UDP buffers are too small, so bursts of traffic lose packets and slow down. Run \
             `sysctl -w net.core.rmem_max=8388608 net.core.wmem_max=8388608` on the host, save these \
             settings in /etc/sysctl.d, and restart the node"
        );
    }
}

/// Returns the size of the socket's smaller buffer, if that is too small.
fn too_small_buffer(socket: &UdpSocket) -> Option<usize> {
    let socket = SockRef::from(socket);
    let reported = socket.recv_buffer_size().ok()?.min(socket.send_buffer_size().ok()?);
    // Linux reports twice the size that it has granted.
    let granted = if cfg!(target_os = "linux") { reported / 2 } else { reported };
    (granted < UDP_BUFFER_BYTES_MIN).then_some(granted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_udp_buffer_is_reported_with_its_granted_size() {
        let socket = quorate_client::transport::bind(([127, 0, 0, 1], 0).into()).unwrap();
        SockRef::from(&socket).set_recv_buffer_size(100_000).unwrap();
        assert_eq!(too_small_buffer(&socket), Some(100_000));
    }
}
