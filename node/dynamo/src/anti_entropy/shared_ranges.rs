//! Determines which peers this node runs anti-entropy with, and over which token ranges.
//!
//! Two nodes compare the partitions that they both own, separately for each placement. Each node
//! derives these ranges from its own copy of the ring, so a comparison requires both to have the same
//! ring epoch.

use std::collections::BTreeMap;

use litemap::LiteMap;
use quorate_model::storage::merkle_trie::{LeafRange, MerkleDepth};
use quorate_ring::{MemberId, Partition, Placement, Ring, RingEpoch};
use quorate_runtime::{cluster::Cluster, message::anti_entropy::BatchLimits};

/// Identifies one anti-entropy relationship: a peer, and the replica count (placement) of the compared
/// buckets.
pub(super) type PeerPlacement = (MemberId, Placement);

/// For each peer and each replica count (placement), the token ranges that this node and the peer both own.
#[derive(Debug, Default)]
pub(super) struct SharedRanges {
    inputs: Option<(RingEpoch, MerkleDepth, Vec<Placement>)>,
    spans_by_pair: BTreeMap<PeerPlacement, Vec<LeafRange>>,
}

impl SharedRanges {
    /// Recomputes the shared ranges if the ring or the buckets have changed. Returns true if so.
    pub(super) fn refresh(
        &mut self,
        ring: &Ring,
        depth: MerkleDepth,
        me: MemberId,
        placements: Vec<Placement>,
    ) -> bool {
        let inputs = Some((ring.epoch(), depth, placements));
        if self.inputs == inputs {
            return false;
        }
        self.spans_by_pair.clear();
        for placement in inputs.iter().flat_map(|(.., placements)| placements) {
            for (peer, spans) in leaf_ranges_by_sync_peer(ring, depth, *placement, me) {
                self.spans_by_pair.insert((peer, *placement), spans);
            }
        }
        self.inputs = inputs;
        true
    }

    pub(super) fn peer_placement_pairs(&self) -> impl Iterator<Item = PeerPlacement> + '_ {
        self.spans_by_pair.keys().copied()
    }

    /// Returns the Merkle leaves to compare with a peer. Empty if the two nodes share no partition.
    pub(super) fn shared_leaves(&self, pair: PeerPlacement) -> &[LeafRange] {
        self.spans_by_pair.get(&pair).map_or(&[], Vec::as_slice)
    }
}

/// Returns the batch sizes for comparisons with a peer. Both nodes compute the same sizes.
pub(super) fn batch_limits(cluster: &Cluster, peer: MemberId) -> BatchLimits {
    if cluster.is_in_remote_site(peer) {
        BatchLimits::CROSS_SITE_LIMITS
    } else {
        BatchLimits::SAME_SITE_LIMITS
    }
}

/// True if two nodes compare a partition. Within a site all owners do. Between sites the i-th owner compares
/// with the i-th, modulo the smaller count, so that a difference crosses only once for each replica.
fn are_sync_partners(
    ring: &Ring,
    partition: Partition,
    placement: Placement,
    nodes: [MemberId; 2],
) -> bool {
    let position = |node| {
        let mut sites = ring.partition_owners_by_site(partition, placement);
        sites.find_map(|site| Some((site, site.nodes.iter().position(|owner| *owner == node)?)))
    };
    let [Some((a, i)), Some((b, j))] = nodes.map(position) else {
        return false;
    };
    let smaller = a.nodes.len().min(b.nodes.len());
    a.site == b.site || i % smaller == j % smaller
}

/// Returns the spans of Merkle leaves that `me` compares with each other node, with adjacent spans joined.
fn leaf_ranges_by_sync_peer(
    ring: &Ring,
    depth: MerkleDepth,
    placement: Placement,
    me: MemberId,
) -> LiteMap<MemberId, Vec<LeafRange>> {
    let count = ring.partitions().count();
    let width = u32::from(depth.bits()) - count.trailing_zeros();
    let mut all: LiteMap<MemberId, Vec<LeafRange>> = LiteMap::new();
    for partition in (0..count).map(Partition) {
        let owners = ring.partition_owners(partition, placement);
        if !owners.contains(&me) {
            continue;
        }
        let first = partition.0 << width;
        let end = (partition.0 + 1) << width;
        for &peer in &owners {
            if peer != me && are_sync_partners(ring, partition, placement, [me, peer]) {
                let spans = all.entry(peer).or_default();
                match spans.last_mut() {
                    Some(last) if last.end == first => last.end = end,
                    Some(_) | None => spans.push(LeafRange { first, end }),
                }
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Member, PartitionCount};

    use super::*;

    #[test]
    fn each_leaf_is_compared_by_every_pair_of_owners() {
        let names = ["a", "b", "c", "d", "e"];
        let members = names.map(|name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap());
        let partitions = PartitionCount::new(64).unwrap();
        let ring = Ring::initial(members.to_vec(), partitions, 1, 5).unwrap();
        let ids = names.map(MemberId::from_name);
        for n in 1..=5_u8 {
            let mut leaves = 0_u64;
            for (at, a) in ids.iter().enumerate() {
                for b in &ids[at + 1..] {
                    let shared = |me, peer| {
                        let mut all = leaf_ranges_by_sync_peer(
                            &ring,
                            MerkleDepth::MAX,
                            Placement::new(n),
                            me,
                        );
                        all.remove(peer).unwrap_or_default()
                    };
                    let spans = shared(*a, b);
                    assert_eq!(spans, shared(*b, a));
                    assert!(spans.windows(2).all(|pair| pair[0].end < pair[1].first));
                    let here = spans.iter().map(|span| u64::from(span.end - span.first));
                    leaves += here.sum::<u64>();
                }
            }
            let pairs = u64::from(n) * u64::from(n - 1) / 2;
            assert_eq!(leaves, pairs << MerkleDepth::MAX.bits());
        }
    }
}
