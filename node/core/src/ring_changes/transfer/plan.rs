//! Decides which token ranges a node pulls, and from whom.
//!
//! A range is pulled from every other replica, because each may hold the only copy of a write. Sources in
//! the node's own site come first, so that remote sites send only what it lacks.

use std::collections::BTreeSet;

use quorate_model::storage::{BucketId, lost_range::LostTokenRange};
use quorate_ring::{ClusterConfig, MemberId, Owners, Partition, Phase, Placement, Ring, Token};
use xxhash_rust::xxh3::xxh3_64;

/// A rebuild divides the token space into at least this many parts. A transfer covers at most one.
const REBUILD_TOKEN_RANGES_MIN: usize = 16;

/// Why a node pulls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TransferReason {
    /// The owners of the range change.
    RingChange,
    /// The node has lost its data directory.
    Rebuild,
    /// The node has lost the range with a corrupt disk block.
    Refill,
}

impl TransferReason {
    /// True if `me` needs the records with this token and placement. A range holds those of all buckets.
    pub(crate) fn needs_records_at_token(
        self,
        config: &ClusterConfig,
        me: MemberId,
        token: Token,
        placement: Placement,
    ) -> bool {
        match self {
            Self::RingChange => ring_change_requires_pull(config, me, token, placement),
            Self::Rebuild | Self::Refill => {
                let old = config.old_ring.iter().filter(|_| config.phase != Phase::Stable);
                old.chain([&config.ring]).any(|ring| ring.owners(token, placement).contains(&me))
            }
        }
    }
}

/// The tokens `first..=last`, to be pulled from one node. The same placements are needed for all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenRangePull {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) source: MemberId,
    /// The only bucket to pull; `None` for all.
    pub(crate) bucket: Option<BucketId>,
}

impl TokenRangePull {
    pub(super) const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// Plans a ring change: each partition that `me` [`ring_change_requires_pull`], from each old owner that was
/// not declared dead. Empty unless data is moving. `placements` are those of the buckets.
pub(crate) fn plan_ring_change_transfers(
    config: &ClusterConfig,
    me: MemberId,
    placements: &[Placement],
) -> Vec<TokenRangePull> {
    let mut transfers = Vec::new();
    let (Some(old), Phase::Moving, Some(member)) =
        (&config.old_ring, config.phase, config.ring.member(me))
    else {
        return transfers;
    };
    for (first, last) in partition_intersections(old, &config.ring) {
        let token = Token::new(first);
        let mut sources = Vec::new();
        for &placement in placements {
            if !ring_change_requires_pull(config, me, token, placement) {
                continue;
            }
            for source in possible_sources(old, token, placement) {
                if source != me && !config.dead.contains(&source) && !sources.contains(&source) {
                    sources.push(source);
                }
            }
        }
        sources.sort_by_key(|source| {
            let is_remote = old.member(*source).is_none_or(|source| source.site != member.site);
            // Pull from non-owners first, while this node has no local records to hash for each pull.
            let is_owner =
                placements.iter().any(|placement| old.owners(token, *placement).contains(source));
            // The first owner sends the data and the others only what it lacks, so prefer a local shard.
            (is_remote, is_owner, !source.shares_node_with(me))
        });
        transfers.extend(sources.into_iter().map(|source| TokenRangePull {
            first,
            last,
            source,
            bucket: None,
        }));
    }
    transfers
}

/// Returns the first and last token of each range that lies within one partition of both rings.
fn partition_intersections(old: &Ring, new: &Ring) -> impl Iterator<Item = (u64, u64)> {
    let finer = std::cmp::max_by_key(old.partitions(), new.partitions(), |all| all.count());
    (0..finer.count()).map(move |number| finer.token_range(Partition(number)).into_inner())
}

/// Returns the nodes from which a new owner pulls a token. A node further down the preference list than the
/// owners may still hold what it has not handed off.
fn possible_sources(old: &Ring, token: Token, placement: Placement) -> Owners {
    let whole = placement
        .as_replication_factor()
        .map_or(placement, |_| Placement::new(Placement::REPLICAS_MAX));
    old.owners(token, whole)
}

/// Returns the *participants* of a change from `old` to `new`: members that join or leave, and the holders
/// and new owners of each range that moves. If placements or sites change, all members participate.
///
/// A change needs no other node. The participants reject each request for such a range that was routed with
/// an earlier epoch, so a node that misses the whole change can get no quorum from the former owners.
pub(crate) fn ring_change_participants(
    old: &Ring,
    new: &Ring,
    placements: &[Placement],
) -> BTreeSet<MemberId> {
    let members = old.members().iter().chain(new.members());
    let mut nodes: BTreeSet<MemberId> = members.map(|member| member.id).collect();
    if !old.has_same_placements(new) {
        return nodes;
    }
    nodes.retain(|node| old.member(*node).is_none() || new.member(*node).is_none());
    for token in partition_intersections(old, new).map(|(first, _)| Token::new(first)) {
        for &placement in placements {
            let owners = new.owners(token, placement);
            if owners != old.owners(token, placement) {
                nodes.extend(owners);
                nodes.extend(possible_sources(old, token, placement));
            }
        }
    }
    nodes
}

/// True if a ring change requires `me` to pull this token's records for this placement. A new owner must
/// pull. So must a remaining owner if the number of owners falls or the per-site counts change, because the
/// remaining owners may be exactly the ones that missed a write.
fn ring_change_requires_pull(
    config: &ClusterConfig,
    me: MemberId,
    token: Token,
    placement: Placement,
) -> bool {
    let ring = &config.ring;
    let is_unaffected = config.old_ring.as_ref().is_some_and(|old| {
        let sizes = |ring: &'_ Ring| -> Vec<usize> {
            let sites = ring
                .partition_owners_by_site(ring.partitions().partition_of_token(token), placement);
            sites.map(|site| site.nodes.len()).collect()
        };
        old.owners(token, placement).contains(&me)
            && old.replicas_per_site(placement).eq(ring.replicas_per_site(placement))
            && sizes(old).into_iter().zip(sizes(ring)).all(|(before, after)| before <= after)
    });
    ring.owners(token, placement).contains(&me) && !is_unaffected
}

/// Plans a rebuild: from each owner in `ring`, all partitions that `me` owns too, in `ring` or in the
/// `write_only` ring of a ring change. Adjacent ones share a transfer.
pub(crate) fn plan_rebuild_transfers(
    ring: &Ring,
    write_only: Option<&Ring>,
    me: MemberId,
    placements: &[Placement],
) -> Vec<TokenRangePull> {
    let rings = || write_only.into_iter().chain([ring]);
    let ranges: Vec<_> = partition_intersections(ring, write_only.unwrap_or(ring)).collect();
    let joined_max = ranges.len().div_ceil(REBUILD_TOKEN_RANGES_MIN);
    let mut transfers: Vec<TokenRangePull> = Vec::new();
    let is_owned = |token, placement| {
        rings().any(|ring| ring.owners(Token::new(token), placement).contains(&me))
    };
    let sources = ring.members().iter().map(|member| member.id);
    for source in sources.filter(|source| *source != me) {
        let mut joined = 0;
        for &(first, last) in &ranges {
            let is_shared = |placement: &Placement| {
                ring.owners(Token::new(first), *placement).contains(&source)
                    && is_owned(first, *placement)
            };
            if !placements.iter().any(is_shared) {
                continue;
            }
            if let Some(previous) = transfers.last_mut()
                && previous.source == source
                && previous.last.checked_add(1) == Some(first)
                && joined < joined_max
                && placements.iter().all(|it| is_owned(first, *it) == is_owned(previous.last, *it))
            {
                previous.last = last;
                joined += 1;
            } else {
                transfers.push(TokenRangePull { first, last, source, bucket: None });
                joined = 1;
            }
        }
    }
    // The first source of a range sends nearly all of it, so order the sources by a hash to spread the load.
    let site = |node| rings().find_map(|ring| ring.member(node)).map(|member| &member.site);
    transfers.sort_by_cached_key(|&TokenRangePull { first, source, .. }| {
        let tiebreak = xxh3_64(&(first ^ source.get()).to_le_bytes());
        (site(source) != site(me), first, tiebreak)
    });
    transfers
}

/// Plans a refill: the parts of a rebuild that lie within the gaps.
pub(crate) fn plan_lost_range_transfers(
    ring: &Ring,
    write_only: Option<&Ring>,
    me: MemberId,
    placements: &[Placement],
    gaps: &[LostTokenRange],
) -> Vec<TokenRangePull> {
    // Join overlapping gaps, so that no token is pulled twice from one source.
    let mut gaps = gaps.to_vec();
    gaps.sort_unstable();
    gaps.dedup_by(|next, joined| {
        let overlaps = next.bucket == joined.bucket && next.first <= joined.last;
        if overlaps {
            joined.last = joined.last.max(next.last);
        }
        overlaps
    });
    let mut transfers = Vec::new();
    for whole in plan_rebuild_transfers(ring, write_only, me, placements) {
        let within = gaps.iter().filter(|gap| gap.overlaps(whole.first, whole.last));
        transfers.extend(within.map(|gap| TokenRangePull {
            first: whole.first.max(gap.first),
            last: whole.last.min(gap.last),
            source: whole.source,
            bucket: gap.bucket,
        }));
    }
    transfers
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Change, ChangePlan, Member, NodeUuid, PartitionCount, StagedChanges};

    use super::*;

    #[test]
    fn overlapping_lost_ranges_are_refetched_once() {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let members = ["n1", "n2", "n3"].map(member).to_vec();
        let ring = Ring::initial(members, PartitionCount::new(16).unwrap(), 1, 3).unwrap();
        let plan = |gaps: &[LostTokenRange]| {
            plan_lost_range_transfers(
                &ring,
                None,
                MemberId::from_name("n1"),
                &[Placement::new(3)],
                gaps,
            )
        };
        let overlapping =
            [LostTokenRange::new(5, 20), LostTokenRange::new(1, 9), LostTokenRange::new(6, 7)];
        assert_eq!(plan(&overlapping), plan(&[LostTokenRange::new(1, 20)]));
        assert_eq!(plan(&overlapping).len(), 2);
    }

    #[test]
    fn last_remaining_member_pulls_from_all_leaving_members() {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let members = ["n1", "n2", "n3"].map(member).to_vec();
        let ring = Ring::initial(members, PartitionCount::new(16).unwrap(), 1, 3).unwrap();
        let config = ClusterConfig::initial(ring);
        let mut staged = StagedChanges::new(config.epoch);
        for name in ["n2", "n3"] {
            staged.stage(MemberId::from_name(name), Change::Leave(name.to_owned()));
        }
        let ring = ChangePlan::new(&config, &staged, Placement::new(3)).unwrap().ring;
        let moving = config.begin_ring_change(ring, Vec::new(), String::new(), |_| NodeUuid::ANY);
        assert_eq!(
            plan_ring_change_transfers(&moving, MemberId::from_name("n1"), &[Placement::new(3)])
                .len(),
            2 * 16
        );
    }
}
