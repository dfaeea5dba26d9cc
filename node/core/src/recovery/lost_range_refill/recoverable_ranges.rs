//! Decides whether the replicas of a token range suffice to restore it, in a rebuild, a refill or a ring
//! change.
//!
//! A replica is *intact* at a token if it could prove absence there while it sent its pages. It is not if it
//! has a gap or a corrupt record there, is being rebuilt, or was declared dead. A token is *covered* if:
//!
//! - one replica is intact; and in a strong bucket also
//! - those that are not are no majority, which might have accepted a write; and
//! - at most one has a gap, because neither of two can recover its Paxos state without the other.
//!
//! A loss that the dead alone explain opens no gap. `ring plan` has named it, and the commit has accepted it.

use std::collections::BTreeMap;

use quorate_model::storage::{
    BucketId, RecordKey,
    lost_range::{LostTokenRange, is_in_lost_range},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::Cluster, context::Cx, local_copies::range_sets::RangeSets,
    message::range_read::MissingRanges,
};

use crate::ring_changes::transfer::plan::TokenRangePull;

/// Returns the set operations for the current buckets and rings.
pub(super) fn range_sets(cluster: &Cluster) -> RangeSets {
    let buckets = || cluster.catalogue.ids();
    let rings = [&cluster.ring].into_iter().chain(&cluster.second_ring);
    RangeSets {
        buckets: buckets().collect(),
        strong_buckets: buckets().filter(|id| is_strong_bucket(cluster, Some(*id))).collect(),
        partitions: rings.map(|ring| ring.partitions()).collect(),
    }
}

/// Returns the replicas that serve reads. While data moves, these are the old ones.
fn replicas_serving_reads(cluster: &Cluster, bucket: BucketId, token: u64) -> Vec<MemberId> {
    cluster.owners(&RecordKey::new(token, bucket, <_>::default()))
}

/// Returns the parts of this node's gaps that have no other replica.
pub(super) fn lost_ranges_with_no_peer_copy(cx: &Cx<'_>) -> Vec<LostTokenRange> {
    range_sets(cx.cluster).filter(cx.copies().gaps(), &[], |bucket, token| {
        replicas_serving_reads(cx.cluster, bucket, token) == [cx.cluster.me]
    })
}

pub(super) fn is_strong_bucket(cluster: &Cluster, bucket: Option<BucketId>) -> bool {
    bucket.is_some_and(|bucket| cluster.catalogue.find_strong_bucket(bucket).is_some())
}

/// The ranges in which this node and the sources of its finished transfers may lack records.
#[derive(Debug)]
pub(super) struct LostRangesByReplica<'a> {
    cluster: &'a Cluster,
    gaps: BTreeMap<MemberId, Vec<LostTokenRange>>,
    /// The ranges that were pulled from a node while it did not count for reads.
    incomplete: BTreeMap<MemberId, Vec<LostTokenRange>>,
}

impl<'a> LostRangesByReplica<'a> {
    pub(super) fn new(cx: &Cx<'a>, reports: Vec<(TokenRangePull, MissingRanges)>) -> Self {
        let cluster = cx.cluster;
        let mut gaps = BTreeMap::from([(cluster.me, cx.copies().gaps().to_vec())]);
        let mut incomplete: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if cx.copies().must_rebuild() {
            incomplete.insert(cluster.me, vec![LostTokenRange::new(0, u64::MAX)]);
        }
        for (transfer, missing) in reports {
            if missing.is_incomplete {
                let range = LostTokenRange::new(transfer.first, transfer.last);
                incomplete.entry(transfer.source).or_default().push(range);
            }
            let source_gaps = gaps.entry(transfer.source).or_default();
            source_gaps.extend(missing.gaps);
            source_gaps.sort_unstable();
            source_gaps.dedup();
        }
        Self { cluster, gaps, incomplete }
    }

    /// Returns the ranges that no replica can restore, among the tokens that were pulled.
    pub(super) fn unrecoverable_ranges(
        &self,
        is_pulled: impl Fn(BucketId, u64) -> bool,
    ) -> Vec<LostTokenRange> {
        let reported = self.all_reported_lost_ranges();
        range_sets(self.cluster).filter(&reported, &reported, |bucket, token| {
            is_pulled(bucket, token)
                && !self.is_token_recoverable(bucket, token)
                && replicas_serving_reads(self.cluster, bucket, token)
                    .into_iter()
                    .any(|node| !self.is_dead(node))
        })
    }

    /// Returns this node's gaps that no other replica can restore, among the tokens that were pulled.
    pub(super) fn unrecoverable_local_gaps(
        &self,
        is_pulled: impl Fn(BucketId, u64) -> bool,
    ) -> Vec<LostTokenRange> {
        range_sets(self.cluster).filter(
            &self.gaps[&self.cluster.me],
            &self.all_reported_lost_ranges(),
            |bucket, token| is_pulled(bucket, token) && !self.is_token_recoverable(bucket, token),
        )
    }

    fn all_reported_lost_ranges(&self) -> Vec<LostTokenRange> {
        self.gaps.values().chain(self.incomplete.values()).flatten().copied().collect()
    }

    /// `config.dead` outlasts its ring change, but those nodes are replicas only during the change.
    fn is_dead(&self, node: MemberId) -> bool {
        self.cluster.second_ring.is_some() && self.cluster.config.dead.contains(&node)
    }

    fn is_token_recoverable(&self, bucket: BucketId, token: u64) -> bool {
        let replicas = replicas_serving_reads(self.cluster, bucket, token);
        let lacks = |ranges: Option<&Vec<LostTokenRange>>| {
            ranges.is_some_and(|ranges| is_in_lost_range(ranges, bucket, token))
        };
        let (mut with_gap, mut dead, mut not_intact) = (0, 0, 0);
        for node in &replicas {
            let (has_gap, is_dead) = (lacks(self.gaps.get(node)), self.is_dead(*node));
            with_gap += usize::from(has_gap);
            dead += usize::from(is_dead);
            not_intact += usize::from(has_gap || is_dead || lacks(self.incomplete.get(node)));
        }
        let majority = replicas.len() / 2 + 1;
        let keeps_strong_writes = with_gap < 2 && (not_intact < majority || dead >= majority);
        not_intact < replicas.len()
            && (keeps_strong_writes || !is_strong_bucket(self.cluster, Some(bucket)))
    }

    /// True if a source has only just started, so that it is not known yet whether it is complete.
    pub(super) fn is_any_source_starting_up(&self) -> bool {
        let config = &self.cluster.config;
        self.incomplete
            .keys()
            .any(|node| *node != self.cluster.me && !config.is_suspended_for_rebuild(*node))
    }
}
