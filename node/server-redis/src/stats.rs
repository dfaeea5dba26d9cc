//! The counters that `INFO` reports.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use data_encoding::HEXLOWER;

/// The Redis front end's counters since the process started.
#[derive(Debug, Default)]
pub(super) struct Stats {
    /// A random id of this process, by which monitoring tools detect a restart.
    pub(super) run_id: String,
    pub(super) commands: AtomicU64,
    pub(super) connections: AtomicU64,
    /// The connections that were rejected at the limit.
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
        Self { run_id: redis_hex_id(&seed.to_le_bytes()), ..Self::default() }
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
