//! Determines which parts of a lost token range (gap) can be restored from other replicas.
//!
//! A token of a bucket is *covered* if one of its replicas was complete there while it sent its pages. In a
//! strong bucket, at most one replica may have a gap: two may have been the majority that accepted a write,
//! and neither can recover its Paxos state without the other.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::storage::{
    BucketId, RecordKey,
    lost_range::{LostTokenRange, is_in_lost_range},
};
use quorate_ring::{MemberId, Token};
use quorate_runtime::{cluster::Cluster, context::Cx, message::range_read::MissingRanges};

use crate::ring_changes::transfer::plan::TokenRangePull;

/// Returns the parts of `gaps` whose tokens satisfy `keeps`, in canonical form: sorted, as wide as possible,
/// and each with one existing bucket. `keeps` may change only at the ends of partitions and of `boundaries`.
pub(super) fn filter_lost_ranges(
    cluster: &Cluster,
    gaps: &[LostTokenRange],
    boundaries: &[LostTokenRange],
    keeps: impl Fn(BucketId, u64) -> bool,
) -> Vec<LostTokenRange> {
    let rings = || [&cluster.ring].into_iter().chain(&cluster.second_ring);
    let mut gaps = gaps.to_vec();
    gaps.sort_unstable();
    let mut parts: Vec<LostTokenRange> = Vec::new();
    for bucket in cluster.catalogue.ids() {
        let boundaries = boundaries.iter().filter(|edge| edge.affects_bucket(bucket));
        let ends: BTreeSet<u64> =
            boundaries.flat_map(|edge| [edge.first.wrapping_sub(1), edge.last]).collect();
        let mut next = Some(0);
        for gap in gaps.iter().filter(|gap| gap.affects_bucket(bucket)) {
            while let Some(first) = next.map(|next| gap.first.max(next))
                && first <= gap.last
            {
                let last = rings()
                    .map(|ring| ring.partitions())
                    .map(|all| *all.token_range(all.partition_of_token(Token::new(first))).end())
                    .chain(ends.range(first..).next().copied())
                    .fold(gap.last, u64::min);
                next = last.checked_add(1);
                if !keeps(bucket, first) {
                    continue;
                }
                let bucket = Some(bucket);
                match parts.last_mut() {
                    Some(part) if part.bucket == bucket && part.last + 1 == first => {
                        part.last = last;
                    }
                    Some(_) | None => parts.push(LostTokenRange { first, last, bucket }),
                }
            }
        }
    }
    parts.sort_unstable();
    parts
}

pub(super) fn union(
    cluster: &Cluster,
    gaps: &[LostTokenRange],
    others: &[LostTokenRange],
) -> Vec<LostTokenRange> {
    filter_lost_ranges(cluster, &[gaps, others].concat(), &[], |_, _| true)
}

pub(super) fn intersection(
    cluster: &Cluster,
    gaps: &[LostTokenRange],
    others: &[LostTokenRange],
) -> Vec<LostTokenRange> {
    filter_lost_ranges(cluster, gaps, others, |bucket, token| {
        is_in_lost_range(others, bucket, token)
    })
}

pub(super) fn difference(
    cluster: &Cluster,
    gaps: &[LostTokenRange],
    others: &[LostTokenRange],
) -> Vec<LostTokenRange> {
    filter_lost_ranges(cluster, gaps, others, |bucket, token| {
        !is_in_lost_range(others, bucket, token)
    })
}

/// Returns the replicas that serve reads. While data moves, these are the old ones.
fn replicas_serving_reads(cluster: &Cluster, bucket: BucketId, token: u64) -> Vec<MemberId> {
    cluster.owners(&RecordKey::new(token, bucket, <_>::default()))
}

/// Returns the parts of this node's gaps that have no other replica.
pub(super) fn lost_ranges_with_no_peer_copy(cluster: &Cluster) -> Vec<LostTokenRange> {
    filter_lost_ranges(cluster, &cluster.gaps, &[], |bucket, token| {
        replicas_serving_reads(cluster, bucket, token) == [cluster.me]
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
        let mut gaps = BTreeMap::from([(cluster.me, cluster.gaps.clone())]);
        let mut incomplete: BTreeMap<_, Vec<_>> = BTreeMap::new();
        // `config.dead` outlasts its ring change, but those nodes are replicas only during the change.
        let dead = cluster.config.dead.iter().copied().filter(|_| cluster.second_ring.is_some());
        for node in dead.chain(cx.must_rebuild_local_data().then_some(cluster.me)) {
            incomplete.insert(node, vec![LostTokenRange::new(0, u64::MAX)]);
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

    /// Returns the lost ranges that no replica can restore, among the tokens that were pulled.
    pub(super) fn unrecoverable_ranges(
        &self,
        is_pulled: impl Fn(BucketId, u64) -> bool,
    ) -> Vec<LostTokenRange> {
        let gaps: Vec<LostTokenRange> = self.gaps.values().flatten().copied().collect();
        filter_lost_ranges(
            self.cluster,
            &gaps,
            &self.all_reported_lost_ranges(),
            |bucket, token| {
                is_pulled(bucket, token)
                    && self.count_replicas_that_lost_token(bucket, token) > 0
                    && !self.is_token_recoverable(bucket, token)
            },
        )
    }

    /// Returns this node's gaps that no other replica can restore, among the tokens that were pulled.
    pub(super) fn unrecoverable_local_gaps(
        &self,
        is_pulled: impl Fn(BucketId, u64) -> bool,
    ) -> Vec<LostTokenRange> {
        filter_lost_ranges(
            self.cluster,
            &self.cluster.gaps,
            &self.all_reported_lost_ranges(),
            |bucket, token| is_pulled(bucket, token) && !self.is_token_recoverable(bucket, token),
        )
    }

    fn all_reported_lost_ranges(&self) -> Vec<LostTokenRange> {
        self.gaps.values().chain(self.incomplete.values()).flatten().copied().collect()
    }

    /// Returns how many replicas of a token have a gap there.
    fn count_replicas_that_lost_token(&self, bucket: BucketId, token: u64) -> usize {
        let replicas = replicas_serving_reads(self.cluster, bucket, token);
        let gaps = replicas.iter().filter_map(|node| self.gaps.get(node));
        gaps.filter(|gaps| is_in_lost_range(gaps, bucket, token)).count()
    }

    fn is_token_recoverable(&self, bucket: BucketId, token: u64) -> bool {
        let is_complete = |node| {
            let mut missing = self.gaps.get(&node).into_iter().chain(self.incomplete.get(&node));
            !missing.any(|ranges| is_in_lost_range(ranges, bucket, token))
        };
        replicas_serving_reads(self.cluster, bucket, token).into_iter().any(is_complete)
            && (self.count_replicas_that_lost_token(bucket, token) < 2
                || !is_strong_bucket(self.cluster, Some(bucket)))
    }

    /// True if a source has only just started, so that it is not known yet whether it is complete.
    pub(super) fn is_any_source_starting_up(&self) -> bool {
        let config = &self.cluster.config;
        self.incomplete.keys().any(|node| {
            *node != self.cluster.me
                && !config.is_suspended_for_rebuild(*node)
                && !config.dead.contains(node)
        })
    }
}
