//! Caches the majorities that a feed needs. Finding them visits every partition, and thousands of idle
//! consumers ask for a page every few seconds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use quorate_ring::{ClusterConfig, Partition};

use crate::{
    cluster::{Cluster, buckets::Bucket},
    model::quorum::{Quorum, Threshold},
    storage::BucketId,
};

/// The cache is cleared at this many ranges.
const RANGES_MAX: usize = 64;

/// The distinct majorities of ranges of partitions, in one configuration.
#[derive(Debug, Default)]
pub(crate) struct MajorityCache {
    config: Weak<ClusterConfig>,
    ranges: BTreeMap<(BucketId, u32, u32), Arc<BTreeSet<Quorum>>>,
}

impl MajorityCache {
    /// Returns the majorities of the partitions from `first` to `last`, which is included.
    pub(crate) fn for_partitions(
        &mut self,
        cluster: &Cluster,
        bucket: &Bucket,
        first: u32,
        last: u32,
    ) -> Arc<BTreeSet<Quorum>> {
        let config = Arc::downgrade(&cluster.config);
        if !self.config.ptr_eq(&config) || self.ranges.len() >= RANGES_MAX {
            self.config = config;
            self.ranges.clear();
        }
        let majority =
            |at| cluster.partition_quorum(&bucket.info, Partition(at), Threshold::Majority);
        let range = self.ranges.entry((bucket.id, first, last));
        range
            .or_insert_with(|| Arc::new((first..=last).map(majority).collect()))
            .clone()
    }
}
