//! The counters that `INFO` reports.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use data_encoding::HEXLOWER;

/// What the Redis interface of this process has done since its start.
#[derive(Debug, Default)]
pub(super) struct Stats {
    /// Names this process. Tools notice a restart by it.
    pub(super) run_id: String,
    pub(super) commands: AtomicU64,
    pub(super) connections: AtomicU64,
    /// The connections that were refused at the limit.
    pub(super) rejected: AtomicU64,
    /// The clients that wait in a blocking command now.
    pub(super) blocked: AtomicUsize,
}

/// Returns an id in the form that Redis gives to processes and nodes: 40 hex digits.
pub(super) fn redis_hex_id(bytes: &[u8]) -> String {
    HEXLOWER.encode(&blake3::hash(bytes).as_bytes()[..20])
}

impl Stats {
    /// `seed` must differ in every process.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            run_id: redis_hex_id(&seed.to_le_bytes()),
            ..Self::default()
        }
    }

    pub(super) fn count_command(&self) {
        self.commands.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_connection(&self) {
        self.connections.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }
}
