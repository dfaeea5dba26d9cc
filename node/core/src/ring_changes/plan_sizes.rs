//! Works out how many bytes a plan moves, and how many each node stores before and after it.
//!
//! The members measure their stores (`queries/size_sampler.rs`). The size of a bucket in a token range comes
//! from the owner that has read most of that range. What no owner has read is extrapolated from the rest of the
//! bucket. Sizes are those of the stored records with their keys, before compression.

use std::collections::BTreeMap;

use quorate_model::storage::BucketId;
use quorate_ring::{ChangePlan, NodeId, Partition, PartitionCount, Placement};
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
    nodes: BTreeMap<NodeId, NodeBytes>,
    /// By partition and new owner.
    moves: BTreeMap<(Partition, NodeId), u64>,
}

impl PlanSizes {
    /// Combines the nodes' samples of the `buckets`. Returns `None` if the size of any bucket is unknown.
    pub(super) fn from_samples<'a>(
        plan: &ChangePlan,
        buckets: &BTreeMap<BucketId, Placement>,
        samples: impl Iterator<Item = (NodeId, &'a BucketSizeSample)>,
    ) -> Option<Self> {
        let mut by_bucket: BTreeMap<BucketId, BTreeMap<NodeId, &BucketSizeSample>> =
            BTreeMap::new();
        for (node, sample) in samples {
            by_bucket.entry(sample.bucket).or_default().insert(node, sample);
        }
        let mut sizes: BTreeMap<Placement, Vec<u64>> = BTreeMap::new();
        for (bucket, placement) in buckets {
            let samples = by_bucket.get(bucket)?;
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

    pub(super) fn of_node(&self, node: NodeId) -> NodeBytes {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn of_move(&self, partition: Partition, to: NodeId) -> u64 {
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
    samples: &BTreeMap<NodeId, &BucketSizeSample>,
) -> Option<Vec<u64>> {
    let ranges = plan.ranges();
    let measure = |range| {
        let token = quorate_ring::Token::new(*ranges.token_range(range).start());
        let owners = plan.old.owners(token, placement);
        let samples = owners.iter().filter_map(|owner| samples.get(owner));
        samples.map(|sample| RangeSample::new(sample, ranges, range)).max().unwrap_or_default()
    };
    let measured: Vec<RangeSample> = (0..ranges.count()).map(Partition).map(measure).collect();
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

    /// Returns the bytes that move when n3 replaces n2, if n1 reports this. Both nodes own all 8 partitions.
    fn moved(sample: Option<(&[(u32, u64)], Option<LastToken>)>) -> Option<u64> {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let partitions = PartitionCount::new(8).unwrap();
        let ring = Ring::initial(vec![member("n1"), member("n2")], partitions, 1, 3).unwrap();
        let config = ClusterConfig::initial(ring);
        let mut staged = StagedChanges::new(config.epoch);
        staged.stage(member("n1").id, Change::Replace("n2".to_owned(), member("n3")));
        let plan = ChangePlan::new(&config, &staged, Placement::new(2)).unwrap();
        let sample = sample.map(|(range_bytes, stopped_in)| BucketSizeSample {
            bucket: BUCKET,
            range_bytes: range_bytes.to_vec(),
            stopped_in,
        });
        let samples = sample.iter().map(|sample| (member("n1").id, sample));
        let sizes = PlanSizes::from_samples(&plan, &[(BUCKET, Placement::new(2))].into(), samples);
        sizes.map(|sizes| sizes.of_all_moves())
    }

    #[test]
    fn complete_sample_is_exact_and_partial_sample_is_extrapolated() {
        assert_eq!(moved(Some((&[], None))), Some(0));
        assert_eq!(moved(Some((&[(2, 70), (5, 7)], None))), Some(77));
        let stopped = LastToken { token: RANGE + RANGE / 2, bytes: 10 };
        assert_eq!(moved(Some((&[(0, 1_000), (1, 500)], Some(stopped)))), Some(8_000));
    }

    #[test]
    fn size_is_unknown_without_usable_sample() {
        assert_eq!(moved(None), None);
        assert_eq!(moved(Some((&[], Some(LastToken { token: 0, bytes: 0 })))), None);
        let in_large_collection = LastToken { token: RANGE, bytes: 5_000 };
        assert_eq!(moved(Some((&[(0, 1_000)], Some(in_large_collection)))), None);
    }
}
