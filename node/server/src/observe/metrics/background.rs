//! Metrics of background work: synchronisation of replicas, the scrub, and garbage collection.

use std::{sync::atomic::AtomicU64, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::register::{Label, register_family, register_unlabelled};

/// The metrics of background work.
#[derive(Debug)]
pub(crate) struct BackgroundMetrics {
    anti_entropy_rounds: [Counter; 2],
    anti_entropy_keys: Counter,
    anti_entropy_bytes: Counter,
    tree_corrections: Counter,
    scrub_passes: Counter,
    scrub_records: Counter,
    scrub_bytes: Counter,
    repaired_records: Gauge,
    tombstones: [Gauge; 3],
    feed_log_bytes: Gauge,
    feed_log_oldest: Gauge,
    waiters: Gauge,
    clocks_compacted: Counter,
    dropped_bucket_records: Counter,
    pub(crate) indexes_built: Counter,
    time_share: Gauge,
    job_times: Family<Label, Counter<f64, AtomicU64>>,
}

impl BackgroundMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let job_times = Family::default();
        let help = "Time used by background jobs";
        registry.register("background_seconds", help, job_times.clone());
        let sessions = register_family::<Counter>(
            registry,
            "antientropy_rounds",
            "Completed anti-entropy exchanges",
        );
        let outcome = |outcome| sessions.get_or_create(&[("outcome", outcome)]).clone();
        Self {
            job_times,
            anti_entropy_rounds: [outcome("failed"), outcome("agreed")],
            anti_entropy_keys: register_unlabelled(
                registry,
                "antientropy_keys_repaired",
                "Records sent or received by anti-entropy",
            ),
            anti_entropy_bytes: register_unlabelled(
                registry,
                "antientropy_bytes",
                "Bytes sent and received by anti-entropy",
            ),
            tree_corrections: register_unlabelled(
                registry,
                "antientropy_tree_corrections",
                "Leaves of the Merkle tree that did not match the stored records",
            ),
            scrub_passes: register_unlabelled(registry, "scrub_passes", "Completed scrub passes"),
            scrub_records: register_unlabelled(
                registry,
                "scrub_records",
                "Amount read by completed scrub passes",
            ),
            scrub_bytes: register_unlabelled(
                registry,
                "scrub_bytes",
                "Amount read by completed scrub passes",
            ),
            repaired_records: register_unlabelled(
                registry,
                "storage_repaired_records",
                "Corrupt records repaired since the start",
            ),
            feed_log_bytes: register_unlabelled(
                registry,
                "feed_log_bytes",
                "Size of the logs of all feeds",
            ),
            feed_log_oldest: register_unlabelled(
                registry,
                "feed_log_oldest_timestamp_seconds",
                "Timestamp of the oldest feed log entry; 0 if there is none",
            ),
            waiters: register_unlabelled(
                registry,
                "waiters",
                "Requests that wait for a change, or for a page of a feed",
            ),
            tombstones: {
                let family = register_family::<Gauge>(
                    registry,
                    "tombstones",
                    "Tombstones at the last scan, waiting for garbage collection, and purged \
                     since the start",
                );
                let state = |state| family.get_or_create(&[("state", state)]).clone();
                [state("live"), state("waiting"), state("collected")]
            },
            clocks_compacted: register_unlabelled(
                registry,
                "clocks_compacted",
                "Version vectors pruned of entries for closed actor epochs",
            ),
            dropped_bucket_records: register_unlabelled(
                registry,
                "dropped_bucket_records_removed",
                "Records removed because their bucket was dropped",
            ),
            indexes_built: register_unlabelled(
                registry,
                "indexes_built",
                "Index builds completed on this node",
            ),
            time_share: register_unlabelled(
                registry,
                "background_share_thousandths",
                "Share of time for background work, in thousandths",
            ),
        }
    }

    pub(crate) fn count_tree_comparison(&self, agreed: bool, keys: u64, bytes: u64) {
        self.anti_entropy_rounds[usize::from(agreed)].inc();
        self.anti_entropy_keys.inc_by(keys);
        self.anti_entropy_bytes.inc_by(bytes);
    }

    /// Counts corrected Merkle tree leaves, and returns the previous total.
    pub(crate) fn count_corrected_merkle_leaves(&self, leaves: u64) -> u64 {
        self.tree_corrections.inc_by(leaves)
    }

    pub(crate) fn count_scrub_pass(&self, records: u64, bytes: u64) {
        self.scrub_passes.inc();
        self.scrub_records.inc_by(records);
        self.scrub_bytes.inc_by(bytes);
    }

    pub(super) fn set_repaired_records_gauge(&self, records: u64) {
        self.repaired_records.set(i64::try_from(records).unwrap_or(i64::MAX));
    }

    /// Updates the time that each background job has used since the node started.
    pub(super) fn update_job_times(&self, jobs: &[(&'static str, Duration)]) {
        for (job, spent) in jobs {
            let series = self.job_times.get_or_create(&[("task", *job)]);
            let more = spent.as_secs_f64() - series.get();
            series.inc_by(more.max(0.0));
        }
    }

    /// Counts one garbage-collected key. `is_purged` is true if its tombstone was removed, false if only
    /// its version vector was shortened.
    pub(crate) fn count_gc_result(&self, is_purged: bool) {
        if is_purged {
            self.tombstones[2].inc();
        } else {
            self.clocks_compacted.inc();
        }
    }

    pub(crate) fn count_dropped_bucket_records(&self, records: u64) {
        self.dropped_bucket_records.inc_by(records);
    }

    pub(super) fn set_tombstone_gauges(&self, live: u64, waiting: usize) {
        self.tombstones[0].set(i64::try_from(live).unwrap_or(i64::MAX));
        self.tombstones[1].set(i64::try_from(waiting).unwrap_or(i64::MAX));
    }

    pub(super) fn set_feed_gauges(&self, bytes: usize, oldest_ms: Option<u64>, waiters: usize) {
        self.feed_log_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        self.feed_log_oldest.set(i64::try_from(oldest_ms.unwrap_or(0) / 1_000).unwrap_or(i64::MAX));
        self.waiters.set(i64::try_from(waiters).unwrap_or(i64::MAX));
    }

    pub(super) fn set_time_share_gauge(&self, thousandths: u32) {
        self.time_share.set(i64::from(thousandths));
    }
}
