//! Caches the majority quorums that a feed request must read. Computing them iterates over every partition,
//! and thousands of idle consumers may poll every few seconds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use quorate_model::{
    quorum::{Quorum, Threshold},
    storage::BucketId,
};
use quorate_ring::{ClusterConfig, Partition};

use crate::cluster::{Cluster, buckets::Bucket};

/// The cache is cleared at this many ranges.
const CACHED_RANGES_MAX: usize = 64;

/// The distinct majority quorums for each range of partitions, valid for one cluster configuration.
#[derive(Debug, Default)]
pub struct MajorityQuorumCache {
    config: Weak<ClusterConfig>,
    ranges: BTreeMap<(BucketId, u32, u32), Arc<BTreeSet<Quorum>>>,
}

impl MajorityQuorumCache {
    /// Returns the distinct majority quorums of the partitions `first..=last`.
    pub fn quorums_for_partitions(
        &mut self,
        cluster: &Cluster,
        bucket: &Bucket,
        first: u32,
        last: u32,
    ) -> Arc<BTreeSet<Quorum>> {
        let config = Arc::downgrade(&cluster.config);
        if !self.config.ptr_eq(&config) || self.ranges.len() >= CACHED_RANGES_MAX {
            self.config = config;
            self.ranges.clear();
        }
        let majority =
            |at| cluster.partition_quorum(&bucket.info, Partition(at), Threshold::Majority);
        let range = self.ranges.entry((bucket.id, first, last));
        range.or_insert_with(|| Arc::new((first..=last).map(majority).collect())).clone()
    }
}
