//! Draws which features of the product the clients and the operator of a run use.

use std::time::Duration;

use quorate_model::limits::Limits;

use super::{MS, Options};
use crate::world::rng::Rng;

/// The seeds for which a cluster of four members already uses the protocols of a large cluster.
const LARGE_CLUSTER_SEEDS: std::ops::Range<u64> = 1 << 39..super::sites::FIRST_SEED_WITH_SITES;

impl Options {
    /// In some runs, clients use a last-write-wins bucket, or write values with a TTL. Both depend on the
    /// nodes' clocks.
    pub(super) fn with_timestamps(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0905);
        self.lww = rng.chance(120_000);
        self.workload.expiring = *rng.pick(&[0, 0, 0, 20_000, 300_000]);
        self.workload.ttl_max_ms = *rng.pick(&[10, 1_000, 10_000]);
        self
    }

    /// In some runs, the ring changes.
    pub(super) fn with_ring_changes(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0903);
        if rng.chance(400_000) {
            self.spare = 1 + rng.index(3);
            self.ring_interval = Some(rng.between(300, 3_000) * MS);
        }
        self
    }

    /// In most runs, tombstones are purged: either after the last possible retry, or almost immediately.
    pub(super) fn with_gc(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0909);
        let kind = rng.below(10);
        if kind < 3 {
            return self;
        }
        self.workload.deletes = *rng.pick(&[50_000, 300_000, 500_000]);
        if kind < 6 {
            return self.gc_after_retries();
        }
        self.gc_at_once(&mut rng)
    }

    /// Makes nodes garbage-collect tombstones when no client can retry any more.
    pub(super) fn gc_after_retries(mut self) -> Self {
        let longest = Duration::from_nanos(self.nemesis.duration_max);
        self.limits.tombstone_age = self.workload.timeout * 6 + longest + Duration::from_secs(2);
        self
    }

    /// Makes nodes garbage-collect tombstones as soon as all owners agree. Clients never retry in such a run.
    pub(super) fn gc_at_once(mut self, rng: &mut Rng) -> Self {
        let work = &mut self.workload;
        self.limits.tombstone_age = Duration::from_millis(*rng.pick(&[0, 50, 300, 1_000]));
        self.limits.prunable_actors_min = *rng.pick(&[1, 1, 4, 16]);
        work.retry = 0;
        work.retry_after_ack = 0;
        work.hedged_writes = 0;
        work.reused_ids = 0;
        self.anti_entropy.audit_pause = Duration::from_millis(*rng.pick(&[500, 1_000, 4_000]));
        work.keys = work.keys.min(work.hot_keys + 30);
        self
    }

    /// In many runs, fallbacks keep hints for replicas that are down.
    pub(super) fn with_fallbacks(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0906);
        self.sloppy = rng.chance(600_000);
        self.workload.strict = *rng.pick(&[0, 0, 50_000, 300_000]);
        self.workload.primary_quorum = *rng.pick(&[0, 50_000, 300_000]);
        if self.sloppy && rng.chance(200_000) {
            self.limits.hint_bytes_max =
                usize::try_from(rng.between(2_000, 50_000)).expect("small");
        }
        self
    }

    /// In many runs, clients send contexts with their reads, cancel requests, send batches, or list keys.
    pub(super) fn with_client_behaviour(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0916);
        self.workload.sessions = *rng.pick(&[0, 100_000, 900_000]);
        self.workload.cancelled = *rng.pick(&[0, 0, 10_000, 200_000]);
        self.workload.batch_max = *rng.pick(&[0, 0, 4, 24]);
        self.listing_interval = *Rng::new(self.seed, 0x091f).pick(&[None, None, Some(500 * MS)]);
        self
    }

    /// In some runs, an operator drains nodes or changes buckets.
    pub(super) fn with_administration(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0908);
        let drains = rng.chance(200_000);
        self.drain_interval = drains.then(|| rng.between(500, 4_000) * MS);
        let mut rng = Rng::new(self.seed, 0x0b0c);
        let changes_buckets = rng.chance(300_000);
        self.bucket_interval = changes_buckets.then(|| rng.between(300, 5_000) * MS);
        self
    }

    /// In many runs, replicas respond to reads with digests (records without values) even for small values.
    pub(super) fn with_digests(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0a5d);
        let usual = Limits::default().digest_threshold;
        self.limits.digest_threshold = *rng.pick(&[usual, usual, 0, 0, 16, 200]);
        self
    }

    /// In most runs, the nodes are in two or three zones.
    pub(super) fn with_zones(mut self) -> Self {
        self.sites.zones = *Rng::new(self.seed, 0x20e5).pick(&[0, 2, 2, 3]);
        self
    }

    /// In half of the runs, some keys share a leaf of the Merkle tree.
    pub(super) fn with_shared_merkle_leaves(mut self) -> Self {
        self.workload.shared_merkle_leaves = Rng::new(self.seed, 0x091e).chance(500_000);
        self
    }

    /// In some runs, each node has only a few gossip neighbours, as in a large cluster.
    pub(super) fn with_sparse_gossip(mut self) -> Self {
        if Rng::new(self.seed, 0x0c1c).chance(200_000) {
            self.neighbour_rings = 1;
        }
        if LARGE_CLUSTER_SEEDS.contains(&self.seed) {
            self.neighbour_rings = 1;
            self.limits.small_cluster_peers = 2;
        }
        self
    }

    /// In half of the runs, clients create up to half of the keys with write batches.
    pub(super) fn with_write_batches(mut self) -> Self {
        if Rng::new(self.seed, 0x0c79).chance(500_000) {
            self.workload.batch_keys =
                self.workload.keys.saturating_sub(self.workload.hot_keys) / 2;
        }
        self
    }

    /// One run in five is an upgrade. One in five of those starts from the oldest data that opens.
    pub(super) fn with_upgrade(mut self) -> Self {
        self.upgrades = Rng::new(self.seed, 0x0c75).chance(200_000);
        if Rng::new(self.seed, 0x0c7d).chance(200_000) {
            self.upgrades_from = quorate_ring::ClusterVersion::new(3);
        }
        self
    }

    /// In many runs, some clients use strong keys.
    pub(super) fn with_strong_keys(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091c);
        self.strong.clients = *rng.pick(&[0, 0, 2, 4, 6]);
        self
    }

    /// Disables retries on strong keys in runs that purge tombstones almost immediately, because a retry
    /// might find no trace of its first attempt.
    ///
    /// Such runs also get no Redis clients, because nodes retry Redis commands themselves. Tombstones still
    /// live for one request timeout, because nodes repeat a forwarded request until its deadline.
    pub(super) fn without_late_retries(mut self) -> Self {
        if self.limits.tombstone_age <= Duration::from_secs(1) {
            self.strong.retry = 0;
            self.strong.redis = false;
            if self.strong.clients > 0 {
                self.strong.timeout_ms = self.strong.timeout_ms.min(150);
                let longest = Duration::from_millis(self.strong.timeout_ms.into());
                self.limits.tombstone_age = self.limits.tombstone_age.max(longest);
            }
        }
        self
    }
}
