//! Works out how many bytes a plan moves, and how many each node stores before and after it.
//!
//! The members measure their stores (`size_sampler.rs`). The size of a bucket in a token range comes
//! from the owner that has read most of that range, unless that owner is missing many writes. What no owner
//! has read is extrapolated from the rest of the bucket. Sizes are those of the stored records with their
//! keys, before compression.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::storage::BucketId;
use quorate_ring::{ChangePlan, MemberId, Partition, PartitionCount, Placement, Token};
use quorate_runtime::message::range_read::BucketSizeSample;

/// A sample is extrapolated only if it is this many times as large as the key in which it ends. Otherwise the
/// bucket consists of collections that are too large to read.
const SAMPLE_TO_LAST_KEY_MIN: u64 = 4;

/// The bytes that one node stores before and after a change, and receives during it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeBytes {
    pub(super) before: u64,
    pub(super) after: u64,
    pub(super) incoming: u64,
}

/// The sizes of a plan.
#[derive(Debug, Default)]
pub(super) struct PlanSizes {
    nodes: BTreeMap<MemberId, NodeBytes>,
    /// By partition and new owner.
    moves: BTreeMap<(Partition, MemberId), u64>,
}

impl PlanSizes {
    /// Combines the nodes' samples of the `buckets`. Returns `None` if the size of any bucket is unknown.
    pub(super) fn from_samples<'a>(
        plan: &ChangePlan,
        buckets: &BTreeMap<BucketId, Placement>,
        samples: impl Iterator<Item = (MemberId, &'a BucketSizeSample)>,
    ) -> Option<Self> {
        let mut by_bucket: BTreeMap<BucketId, BTreeMap<MemberId, &BucketSizeSample>> =
            BTreeMap::new();
        for (node, sample) in samples {
            by_bucket.entry(sample.bucket).or_default().insert(node, sample);
        }
        let mut sizes: BTreeMap<Placement, Vec<u64>> = BTreeMap::new();
        for (bucket, placement) in buckets {
            let samples = by_bucket.get(bucket)?;
            // Clusters with hundreds of buckets have many empty ones, and the work grows with the partitions.
            let is_empty =
                |it: &&BucketSizeSample| it.range_bytes.is_empty() && it.stopped_in.is_none();
            if samples.len() == plan.old.members().len() && samples.values().all(is_empty) {
                continue;
            }
            let totals = sizes.entry(*placement).or_default();
            totals.resize(plan.ranges().count() as usize, 0);
            for (total, bytes) in totals.iter_mut().zip(range_sizes(plan, *placement, samples)?) {
                *total = total.saturating_add(bytes);
            }
        }
        Some(Self::new(plan, |placement, range| {
            sizes.get(&placement).map_or(0, |sizes| sizes[range.0 as usize])
        }))
    }

    /// Returns the sizes for a cluster in which every placement has one byte in every range.
    pub(super) fn uniform(plan: &ChangePlan) -> Self {
        Self::new(plan, |_, _| 1)
    }

    fn new(plan: &ChangePlan, size_of: impl Fn(Placement, Partition) -> u64) -> Self {
        let mut sizes = Self::default();
        for owners in plan.range_owners() {
            let bytes = size_of(owners.placement, owners.range);
            let add = |total: &mut u64| *total = total.saturating_add(bytes);
            for node in &owners.before {
                add(&mut sizes.nodes.entry(*node).or_default().before);
            }
            if owners.before.iter().all(|node| plan.dead.contains(node)) {
                continue;
            }
            for node in &owners.after {
                add(&mut sizes.nodes.entry(*node).or_default().after);
            }
            for node in owners.gaining() {
                add(&mut sizes.nodes.entry(node).or_default().incoming);
                add(sizes.moves.entry((owners.partition, node)).or_default());
            }
        }
        sizes
    }

    pub(super) fn of_node(&self, node: MemberId) -> NodeBytes {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn of_move(&self, partition: Partition, to: MemberId) -> u64 {
        self.moves.get(&(partition, to)).copied().unwrap_or(0)
    }

    pub(super) fn of_all_moves(&self) -> u64 {
        self.moves.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// Returns `value * all / part`.
pub(super) fn scale(value: u64, all: u128, part: u128) -> u64 {
    u64::try_from(u128::from(value).saturating_mul(all) / part.max(1)).unwrap_or(u64::MAX)
}

/// Returns the bytes of one bucket in each of the plan's ranges; `None` if the samples do not tell.
fn range_sizes(
    plan: &ChangePlan,
    placement: Placement,
    samples: &BTreeMap<MemberId, &BucketSizeSample>,
) -> Option<Vec<u64>> {
    let ranges = plan.ranges();
    let read_by_owners = |range| {
        let owners = plan.old.owners(Token::new(*ranges.token_range(range).start()), placement);
        let read = |owner| Some((owner, RangeSample::new(samples.get(&owner)?, ranges, range)));
        owners.into_iter().filter_map(read).collect()
    };
    let read: Vec<Vec<_>> = (0..ranges.count()).map(Partition).map(read_by_owners).collect();
    let stale = stale_owners(&read);
    let best = |owners: &Vec<(MemberId, RangeSample)>| {
        let current = owners.iter().filter(|(owner, _)| !stale.contains(owner));
        current.map(|(_, sample)| *sample).max().unwrap_or_default()
    };
    let measured: Vec<RangeSample> = read.iter().map(best).collect();
    let tokens: u128 = measured.iter().map(|range| range.tokens).sum();
    let bytes = measured.iter().fold(0_u64, |sum, range| sum.saturating_add(range.bytes));
    let last_key = measured.iter().map(|range| range.last_key_bytes).max().unwrap_or(0);
    let range_tokens = (1 << 64) / u128::from(ranges.count());
    let size = |range: &RangeSample| {
        range.bytes.saturating_add(scale(bytes, range_tokens - range.tokens, tokens))
    };
    (tokens > 0 && last_key <= bytes / SAMPLE_TO_LAST_KEY_MIN)
        .then(|| measured.iter().map(size).collect())
}

/// Returns the owners that have found a quarter less data than other owners in the same tokens.
///
/// A node that has been down has less to read. It gets further than the others, so its sample would be
/// preferred.
fn stale_owners(ranges: &[Vec<(MemberId, RangeSample)>]) -> BTreeSet<MemberId> {
    let mut totals: BTreeMap<MemberId, (u128, u128)> = BTreeMap::new();
    for owners in ranges {
        for (owner, own) in owners {
            for (_, other) in
                owners.iter().filter(|(id, it)| id != owner && it.tokens <= own.tokens)
            {
                let (found, expected) = totals.entry(*owner).or_default();
                *found += u128::from(scale(own.bytes, other.tokens, own.tokens));
                *expected += u128::from(other.bytes);
            }
        }
    }
    totals.retain(|_, (found, expected)| *found * 4 < *expected * 3);
    totals.into_keys().collect()
}

/// What one node has read of one bucket in one range. The greatest is the most complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RangeSample {
    /// The number of tokens that were read completely, and their bytes.
    tokens: u128,
    bytes: u64,
    /// What was read of the token in which the node stopped, if that is in the range.
    last_key_bytes: u64,
}

impl RangeSample {
    fn new(sample: &BucketSizeSample, ranges: PartitionCount, range: Partition) -> Self {
        let tokens = ranges.token_range(range);
        let (first, end) = (u128::from(*tokens.start()), u128::from(*tokens.end()) + 1);
        let read_until =
            sample.stopped_in.map_or(end, |last| u128::from(last.token).clamp(first, end));
        let at = sample.range_bytes.binary_search_by_key(&range.0, |(range, _)| *range);
        let last = sample.stopped_in.filter(|last| tokens.contains(&last.token));
        Self {
            tokens: read_until - first,
            bytes: at.map_or(0, |at| sample.range_bytes[at].1),
            last_key_bytes: last.map_or(0, |last| last.bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Change, ClusterConfig, Member, Ring, StagedChanges};
    use quorate_runtime::message::range_read::LastToken;

    use super::*;

    const BUCKET: BucketId = BucketId(1);
    const RANGE: u64 = 1 << 61;

    /// The bytes of each range, and where the node has stopped.
    type Sample<'a> = (&'a [(u32, u64)], Option<LastToken>);

    /// Returns the bytes that move when n3 replaces n2, if n1 and n2 report this. Both own all 8 partitions.
    fn moved(samples: &[Sample<'_>]) -> Option<u64> {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let partitions = PartitionCount::new(8).unwrap();
        let ring = Ring::initial(vec![member("n1"), member("n2")], partitions, 1, 3).unwrap();
        let config = ClusterConfig::initial(ring);
        let mut staged = StagedChanges::new(config.epoch);
        staged.stage(member("n1").id, Change::Replace("n2".to_owned(), member("n3")));
        let plan = ChangePlan::new(&config, &staged, Placement::new(2)).unwrap();
        let sample = |&(range_bytes, stopped_in): &Sample<'_>| BucketSizeSample {
            bucket: BUCKET,
            range_bytes: range_bytes.to_vec(),
            stopped_in,
        };
        let samples: Vec<_> = samples.iter().map(sample).collect();
        let samples = ["n1", "n2"].map(MemberId::from_name).into_iter().zip(&samples);
        let sizes = PlanSizes::from_samples(&plan, &[(BUCKET, Placement::new(2))].into(), samples);
        sizes.map(|sizes| sizes.of_all_moves())
    }

    #[test]
    fn complete_sample_is_exact_and_partial_sample_is_extrapolated() {
        assert_eq!(moved(&[(&[], None)]), Some(0));
        assert_eq!(moved(&[(&[(2, 70), (5, 7)], None)]), Some(77));
        let stopped = LastToken { token: RANGE + RANGE / 2, bytes: 10 };
        assert_eq!(moved(&[(&[(0, 1_000), (1, 500)], Some(stopped))]), Some(8_000));
    }

    #[test]
    fn replica_that_has_missed_writes_does_not_lower_estimate() {
        let current: Sample<'_> = (&[(0, 500)], Some(LastToken { token: RANGE / 2, bytes: 10 }));
        let stale: Sample<'_> =
            (&[(0, 600), (1, 600)], Some(LastToken { token: 2 * RANGE, bytes: 10 }));
        assert_eq!(moved(&[current, stale]), Some(8_000));
        assert_eq!(moved(&[(&[], None), current]), Some(8_000));
    }

    #[test]
    fn size_is_unknown_without_usable_sample() {
        assert_eq!(moved(&[]), None);
        assert_eq!(moved(&[(&[], Some(LastToken { token: 0, bytes: 0 }))]), None);
        let in_large_collection = LastToken { token: RANGE, bytes: 5_000 };
        assert_eq!(moved(&[(&[(0, 1_000)], Some(in_large_collection))]), None);
    }
}
