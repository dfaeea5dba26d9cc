//! Draws whether the clients of a run use collections, indexes, counters, sets, documents and feeds.

use quorate_wire::TermKind;

use super::{DirFaults, Options};
use crate::world::rng::Rng;

/// The possible TTLs of the counter bucket, in milliseconds. Zero means no expiry.
pub(crate) const COUNTER_TTLS_MS: [u64; 6] = [0, 0, 1_000, 3_000, 6_000, 12_000];

/// Which kinds of data the clients of a run use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each kind is drawn by itself")]
pub struct DataOptions {
    /// If not zero, the keys of the run are the items of this many collections, and the strong bucket is
    /// sorted too.
    pub collections: usize,
    /// True if values are JSON, and an operator creates and drops an index on them.
    pub indexed: bool,
    /// Whether the index holds text or numbers.
    pub term_kind: TermKind,
    /// Whether the run has clients of counters and sets.
    pub counters: bool,
    /// The initial TTL of the counter bucket, in milliseconds. Zero means no expiry.
    pub counter_ttl_ms: u64,
    /// Whether an operator changes the counter bucket's TTL during the run.
    pub counter_ttl_changes: bool,
    /// Whether the run has document clients. If so, some strong keys are patched too.
    pub documents: bool,
    /// Whether the document bucket is sorted, so that documents are items of collections.
    pub documents_sorted: bool,
    /// Whether the run tests expiry, renewals and conditions in a bucket of each mode.
    pub expiring_keys: bool,
    /// The default TTL of the expiring-key buckets, in milliseconds. Zero means no expiry.
    pub expiring_ttl_ms: u64,
    /// The feed retention of the buckets, in milliseconds. Zero disables feeds and their consumers.
    pub feed_ms: u64,
    /// True if an operator turns the feed off and on.
    pub feed_toggles: bool,
}

impl Options {
    /// Returns whether cluster time stays correct, within the tolerance, despite this run's clock faults.
    pub(crate) const fn keeps_true_time(&self) -> bool {
        !(self.classes.clock && self.may_skew_clock(1))
    }

    /// Adds the clients of expiring keys. Their model is exact, so no acknowledged copy may be lost.
    pub(super) fn with_expiring_keys(mut self) -> Self {
        if self.keeps_true_time() && self.dir_faults == DirFaults::NONE && self.node_loss.is_none()
        {
            self.data.expiring_keys = true;
            self.data.expiring_ttl_ms = *Rng::new(self.seed, 0x11f0).pick(&[0, 0, 0, 6_000]);
            // Slow the main workload down to offset the additional load.
            self.workload.interval += self.workload.interval / 6;
        }
        self
    }

    /// Draws the data types in use. The limits on query pages, anti-entropy subranges and remembered
    /// increments are often tiny, so that runs reach them frequently.
    pub(super) fn with_data(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0939);
        self.data = DataOptions {
            collections: *rng.pick(&[0, 0, 0, 0, 1, 3, 12]),
            indexed: rng.chance(300_000),
            counters: rng.chance(350_000),
            ..DataOptions::default()
        };
        self.data.term_kind =
            *Rng::new(self.seed, 0x7e63).pick(&[TermKind::Text, TermKind::Number]);
        let limits = &mut self.limits;
        limits.query_fetch_max = *rng.pick(&[1, 4, 16, limits.query_fetch_max]);
        limits.query_records_max = *rng.pick(&[4, 30, limits.query_records_max]);
        // Leave the values with several terms without entries. Each page must read all of them in time.
        if self.workload.keys <= 200 && Rng::new(self.seed, 0x1db7).chance(333_000) {
            limits.index_bytes_max = 200;
            limits.query_fetch_max = limits.query_fetch_max.max(64);
        }
        limits.subrange_records = *rng.pick(&[2, 4, 16, limits.subrange_records]);
        // Use thresholds of 4 to 7 members, so that ring changes often alter the Merkle tree depth.
        let usual = limits.tree_depth_thresholds;
        limits.tree_depth_thresholds =
            *Rng::new(self.seed, 0xdee9).pick(&[usual, usual, [1, 1], [4, 6], [5, 7]]);
        limits.recent_increments =
            *rng.pick(&[1, 4, limits.recent_increments, limits.recent_increments]);
        self.data.feed_ms =
            *rng.pick(&[0, 0, 0, 0, 0, 4_000, 20_000, 3_600_000, 3_600_000, 3_600_000]);
        self.data.feed_toggles = rng.chance(150_000);
        limits.feed_bytes_max = if rng.chance(100_000) { 20_000 } else { limits.feed_bytes_max };
        limits.counter_subtotals_max = *rng.pick(&[8, 8, limits.counter_subtotals_max]);
        self.data.counter_ttl_ms = *rng.pick(&COUNTER_TTLS_MS);
        self.data.counter_ttl_changes = rng.chance(400_000);
        let mut rng = Rng::new(self.seed, 0xd0c0);
        self.data.documents = rng.chance(300_000);
        self.data.documents_sorted = rng.chance(400_000);
        self
    }
}
