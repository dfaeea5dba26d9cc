//! Derives the limits of connections from the memory and from the limit of open files.
//!
//! The store's file descriptors are reserved first, because the store fails if it cannot open a file.

use crate::memory::budget::MemoryBudget;

/// File descriptors reserved for journals, compactions, listeners, certificates and `/proc`.
const RESERVED_FILE_DESCRIPTORS: usize = 128;
/// The maximum number of unauthenticated connections on a port whose user slots are all taken.
const EXTRA_UNAUTHENTICATED_MAX: usize = 512;

/// A kind of port on which a node accepts connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    /// HTTP and HTTPS.
    Http,
    /// Redis, with or without TLS.
    Redis,
    /// Native clients and peers. They share one UDP socket, so they need no file descriptors.
    Quic,
}

impl PortKind {
    /// The ports that compete for file descriptors.
    pub(super) const TCP_PORTS: &[Self] = &[Self::Http, Self::Redis];

    pub(super) const fn as_slice(self) -> &'static [Self] {
        match self {
            Self::Http => &[Self::Http],
            Self::Redis => &[Self::Redis],
            Self::Quic => &[Self::Quic],
        }
    }
}

/// How many connections a node serves.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    budget: MemoryBudget,
    /// The maximum number of tables that the store keeps open.
    pub(crate) store_files: usize,
    /// The maximum number of connections of HTTP and Redis together.
    pub(super) sockets: usize,
    /// Extra sockets for unauthenticated connections, on each of the HTTP and Redis ports.
    spare_sockets: usize,
}

impl ConnectionLimits {
    /// Divides the process's limit of open `files` between the store and the sockets.
    pub(crate) fn new(budget: MemoryBudget, files: usize) -> Self {
        let store_files = budget.store_options().open_files_max.min(files / 2);
        let left = files.saturating_sub(store_files + RESERVED_FILE_DESCRIPTORS);
        let spare_sockets = (left / 16).min(EXTRA_UNAUTHENTICATED_MAX);
        Self { budget, store_files, sockets: left - 2 * spare_sockets, spare_sockets }
    }

    /// The connection limit of a port. HTTP and Redis each leave an eighth of the sockets to the other.
    pub fn max_for_port(self, port: PortKind) -> usize {
        let sockets = self.sockets - self.sockets / 8;
        match port {
            PortKind::Http => self.budget.http_connections_max().min(sockets),
            PortKind::Redis => self.budget.redis_connections_max().min(sockets),
            PortKind::Quic => self.budget.quic_connections_max(),
        }
    }

    /// How many unauthenticated connections a port takes beyond its limit.
    pub(super) const fn extra_unauthenticated_slots(self, port: PortKind) -> usize {
        match port {
            PortKind::Http | PortKind::Redis => self.spare_sockets,
            PortKind::Quic => EXTRA_UNAUTHENTICATED_MAX,
        }
    }

    /// The limit on HTTP long polls and streams. It leaves some connections for the writes that wake them.
    pub(crate) fn http_polls_and_streams_max(self) -> usize {
        self.max_for_port(PortKind::Http) - self.max_for_port(PortKind::Http) / 16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_memory_allows_10k_waiters_and_reserves_store_files() {
        let budget = MemoryBudget::new(None, None).unwrap();
        assert!(ConnectionLimits::new(budget, 16_384).http_polls_and_streams_max() > 10_000);
        for files in [1_024, 4_096, 16_384, 1 << 20] {
            let limits = ConnectionLimits::new(budget, files);
            assert!(limits.store_files >= 512);
            assert!(limits.sockets + 2 * limits.spare_sockets + limits.store_files < files);
            assert!(
                limits.http_polls_and_streams_max()
                    < budget.state_machine_memory_limits().waiters_max / 3 * 2
            );
        }
    }
}
