//! Metrics of reads of the store, of hedged reads and of queries.

use prometheus_client::{metrics::counter::Counter, registry::Registry};
use quorate_runtime::cluster::hedged_read_budget::HedgeBudget;

use super::register::{register_family, register_unlabelled};

/// The metrics of reads.
#[derive(Debug)]
pub(crate) struct ReadMetrics {
    /// The records that were read from the store by key.
    pub(crate) store_reads: Counter,
    /// The reads of the store that a remembered hash has made needless.
    pub(crate) store_reads_skipped: Counter,
    /// The records that queries have examined, read again, and returned.
    query_records: [Counter; 3],
    /// Reads that asked an extra replica because a replica was slow.
    hedged: Counter,
    hedges_denied: Counter,
}

impl ReadMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let help =
            "Reads with a slow replica: hedged to another replica, or over the hedging budget";
        let hedges = register_family::<Counter>(registry, "hedged_reads", help);
        let outcome = |outcome| hedges.get_or_create(&[("outcome", outcome)]).clone();
        let help = "Records that queries examined, read individually, and returned";
        let records = register_family::<Counter>(registry, "query_records", help);
        Self {
            store_reads: register_unlabelled(
                registry,
                "storage_reads",
                "Records read from the store by key",
            ),
            store_reads_skipped: register_unlabelled(
                registry,
                "storage_reads_skipped",
                "Records confirmed or overwritten by their hash, without a read",
            ),
            query_records: ["examined", "read", "found"]
                .map(|label| records.get_or_create(&[("what", label)]).clone()),
            hedged: outcome("asked"),
            hedges_denied: outcome("denied"),
        }
    }

    /// Counts the records of a page: examined, read one by one, and found.
    pub(crate) fn count_query_records(&self, counts: [u64; 3]) {
        for (counter, count) in self.query_records.iter().zip(counts) {
            counter.inc_by(count);
        }
    }

    pub(super) fn update_hedge_counters(&self, hedging: &HedgeBudget) {
        for (counter, now) in
            [(&self.hedged, hedging.hedged_count()), (&self.hedges_denied, hedging.denied_count())]
        {
            counter.inc_by(now.saturating_sub(counter.get()));
        }
    }
}
