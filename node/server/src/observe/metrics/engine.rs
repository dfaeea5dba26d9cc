//! The metrics of the storage engine: its files, its memory, and its write stalls.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use quorate_store::Statistics;

use super::register::register_unlabelled;

#[derive(Debug)]
pub(crate) struct EngineMetrics {
    tables: Gauge<u64, AtomicU64>,
    memory: Gauge<u64, AtomicU64>,
    pending_compaction: Gauge<u64, AtomicU64>,
    stalls: Counter,
    stall_time: Counter<f64, AtomicU64>,
}

impl EngineMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            tables: register_unlabelled(
                registry,
                "storage_tables",
                "Data files (SSTables) of the store",
            ),
            memory: register_unlabelled(
                registry,
                "storage_memory_bytes",
                "Memory of the block cache, memtables, indexes and filters",
            ),
            pending_compaction: register_unlabelled(
                registry,
                "storage_pending_compaction_bytes",
                "Estimated backlog of compactions",
            ),
            stalls: register_unlabelled(
                registry,
                "storage_write_stalls",
                "Commits that waited for compactions",
            ),
            stall_time: register_unlabelled(
                registry,
                "storage_write_stall_seconds",
                "Time that commits waited for compactions",
            ),
        }
    }

    pub(crate) fn update(&self, now: &Statistics) {
        self.tables.set(now.tables_by_level.iter().sum::<usize>() as u64);
        self.memory.set(now.memory_bytes);
        self.pending_compaction.set(now.pending_compaction_bytes);
        // The store reports running totals, so overwrite the counters instead of adding.
        self.stalls.inner().store(now.write_stalls, Ordering::Relaxed);
        let seconds = now.write_stall_time.as_secs_f64();
        self.stall_time.inner().store(seconds.to_bits(), Ordering::Relaxed);
    }
}
