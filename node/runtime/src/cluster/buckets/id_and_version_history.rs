//! The catalogue state that prevents reuse of bucket ids and of strong keys' versions.

use quorate_model::versions::mode;
use quorate_ring::RingEpoch;
use quorate_wire::{BucketInfo, VersionBound};

use super::{BUCKET_CREATOR_IDS_MAX, Catalogue, ID_COUNTER_BITS};
use crate::message::BucketId;

/// A forced ring change skips this many bucket ids per node, because the lost majority may have used them.
const IDS_SKIPPED_ON_FORCED_CHANGE: u64 = 1 << 20;

impl Catalogue {
    /// Sets the random number that identifies this cluster, unless it is already set.
    pub fn ensure_cluster_incarnation(&mut self, random: u64) {
        // The bucket id counters start at this value, so leave them at least half of their range.
        self.incarnation.get_or_insert(random % (1 << (ID_COUNTER_BITS - 1)));
    }

    /// Returns the random number that identifies this cluster; zero until a bucket is changed.
    pub fn cluster_incarnation(&self) -> u64 {
        self.incarnation.unwrap_or(0)
    }

    /// Sets the epoch and the time (Unix milliseconds) of the change that is being proposed.
    pub fn set_proposal_epoch_and_time(&mut self, epoch: RingEpoch, now_ms: u64) {
        self.history.advance_epoch_and_time(epoch, now_ms);
    }

    /// Raises each strong bucket's version floor above all versions so far. False if there is no such bucket.
    pub fn raise_strong_version_floors(&mut self) -> bool {
        let ceiling = self.history.version_upper_bound();
        let mut is_raised = false;
        for entry in self.entries.values_mut() {
            if mode::bucket_rules(&entry.info).has_version_numbers {
                entry.raise_version_floor(&mut self.history, Some(ceiling));
                is_raised = true;
            }
        }
        self.rebuild_lookup_maps();
        is_raised
    }

    /// Records a forced ring change. `epoch` is the first epoch that it skips.
    pub fn record_forced_ring_change(&mut self, epoch: RingEpoch) {
        self.history.record_forced_ring_change(epoch);
        // Skip ids that the lost nodes may have used, or their records could later end up in a new bucket.
        let first = self.cluster_incarnation();
        for creator in 0..BUCKET_CREATOR_IDS_MAX {
            *self.id_counters.entry(creator).or_insert(first) += IDS_SKIPPED_ON_FORCED_CHANGE;
        }
    }

    /// False if this catalogue cannot descend from `earlier`, because it lacks the creation or the drop of a
    /// bucket, or has given its id to another. Only a forced change may undo those.
    pub fn may_descend_from(&self, earlier: &Self) -> bool {
        let has_all_ids = (earlier.id_counters.iter())
            .all(|(creator, last)| self.id_counters.get(creator) >= Some(last));
        // A hidden generation is named `NAME@ID`.
        let identity =
            |info: &BucketInfo| (info.name.split('@').next().map(str::to_owned), info.mode);
        let agrees_on_buckets = self.by_id.iter().all(|(id, info)| match earlier.info(*id) {
            Some(before) => identity(before) == identity(info),
            None => !earlier.is_dropped(*id),
        });
        // Indexes take their ids from the same counters.
        let mut indexes = self.by_id.values().flat_map(|info| &info.indexes);
        let agrees_on_indexes = indexes.all(|index| {
            let ids = [index.id, index.id | BucketId::SORTED_BUCKET_FLAG];
            ids.iter().all(|id| earlier.info(BucketId(*id)).is_none())
        });
        let is_same_cluster = earlier.id_counters.is_empty()
            || earlier.incarnation.is_none_or(|it| self.incarnation == Some(it));
        earlier.last_forced_ring_change_epoch() < self.last_forced_ring_change_epoch()
            || (has_all_ids && agrees_on_buckets && agrees_on_indexes && is_same_cluster)
    }

    /// Returns the first epoch that the last forced change has skipped; zero if there was none.
    pub const fn last_forced_ring_change_epoch(&self) -> RingEpoch {
        self.history.last_forced_epoch
    }

    /// Returns an upper bound on all strong key versions issued before the epoch `next`, for a backup.
    pub fn strong_version_upper_bound(&self, next: RingEpoch, now_ms: u64) -> VersionBound {
        let mut history = self.history.clone();
        history.advance_epoch_and_time(next, now_ms);
        VersionBound {
            incarnation: self.cluster_incarnation(),
            lead: history.version_upper_bound().saturating_sub(now_ms.saturating_mul(1_000)),
        }
    }
}
