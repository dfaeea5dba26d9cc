//! Tunable quorums: decides whether R or W of a key's N replicas have responded (Dynamo, section 4.5).
//!
//! If R + W > N, every read quorum overlaps every write quorum. A *sloppy* quorum (section 4.6) gives up that
//! guarantee for availability, by counting a fallback node in place of an unavailable replica. PR and PW set
//! how many of the votes must still come from the primary replicas, the key's *owners*.
//!
//! An operation remembers which nodes have responded, and asks its [`Quorum`] whether they are enough.
//!
//! The owners normally form one group. A request for several sites has one group for each site, except for a
//! strong key. During a ring change, a write has a *joint* quorum, with groups for the old and the new
//! owners. Every group must reach the [`Threshold`]. A *voter* is an owner in any group.

mod threshold;

use quorate_ring::{KeyOwnersInSite, MemberId, Partition, Placement, Ring};
use quorate_wire::BucketInfo;
use smallvec::SmallVec;

pub use self::threshold::{InheritedFromBucketFlags, QuorumSettings, Threshold};
use crate::versions::mode;

/// A short list of nodes, such as the owners of a key.
pub type Nodes = SmallVec<MemberId, 4>;

/// The owners of a key, and how many of them must agree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quorum {
    threshold: Threshold,
    /// The key's owners in order of preference. During a ring change, those in the ring that serves reads.
    owners: Nodes,
    /// During a ring change, the key's owners in the ring that does not serve reads. Empty unless
    /// the quorum must be met in both rings.
    joint_owners: Nodes,
    /// The threshold among `joint_owners`. While a bucket's N changes, each ring has its own settings.
    joint_threshold: Threshold,
    /// One group per site and ring. Never empty; the first group is part of `owners`.
    groups: SmallVec<SiteVoterGroup, 2>,
}

impl Quorum {
    /// Counts the votes of the owners that have `agreed`, and of the fallbacks for each group of owners.
    /// Returns `None` if the quorum is met, and otherwise what it lacks.
    pub fn shortfall_with_fallbacks<'s>(
        &self,
        agreed: impl Fn(MemberId) -> bool,
        usable_fallbacks: impl Fn(&[MemberId]) -> SloppyFallbacks<'s>,
    ) -> Option<VoteShortfall<'_>> {
        self.voter_groups().find_map(|(threshold, owners)| {
            let n = owners.len();
            let primaries = count_votes(owners, &agreed);
            let replaced = match usable_fallbacks(owners) {
                SloppyFallbacks::Replacing(covered) => {
                    count_votes(owners, |node| !agreed(node) && covered.contains(&node))
                }
                SloppyFallbacks::Spare(fallbacks) => fallbacks.len().min(n - primaries),
            };
            let total = primaries + replaced;
            debug_assert!(total <= n, "a replica and its fallback count once");
            let short_of = |needed, votes, of_primaries| {
                (votes < needed).then_some(VoteShortfall { owners, needed, of_primaries })
            };
            short_of(threshold.primary_votes_needed(n), primaries, true)
                .or_else(|| short_of(threshold.votes_needed(n), total, false))
        })
    }

    /// Returns why the quorum is not met, or None if it is.
    #[must_use]
    pub fn shortfall(
        &self,
        agreed: impl Fn(MemberId) -> bool,
        usable_fallbacks: SloppyFallbacks<'_>,
    ) -> Option<VoteShortfall<'_>> {
        self.shortfall_with_fallbacks(agreed, |_| usable_fallbacks)
    }

    /// True if enough owners have agreed, without any fallback.
    #[must_use]
    pub fn is_met(&self, agreed: impl Fn(MemberId) -> bool) -> bool {
        self.is_met_with_fallbacks(agreed, SloppyFallbacks::NONE)
    }

    /// True if enough owners have agreed, themselves or through fallbacks.
    #[must_use]
    pub fn is_met_with_fallbacks(
        &self,
        agreed: impl Fn(MemberId) -> bool,
        usable_fallbacks: SloppyFallbacks<'_>,
    ) -> bool {
        self.shortfall(agreed, usable_fallbacks).is_none()
    }

    /// True if the owners that have not failed are still enough.
    #[must_use]
    pub fn can_be_met(&self, failed: impl Fn(MemberId) -> bool) -> bool {
        self.is_met(|node| !failed(node))
    }

    /// True if the owners that have agreed satisfy PR or PW.
    pub fn has_enough_primaries(&self, agreed: impl Fn(MemberId) -> bool) -> bool {
        self.voter_groups().all(|(threshold, owners)| {
            count_votes(owners, &agreed) >= threshold.primary_votes_needed(owners.len())
        })
    }

    /// True if a hint on `fallback` can count in place of `owner`. While the number of shards changes, a
    /// fallback of one ring may be on the same machine as an owner in the other.
    pub fn fallback_counts_for_owner(&self, fallback: MemberId, owner: MemberId) -> bool {
        self.has_voter(owner) && !self.voters().any(|voter| voter.shares_node_with(fallback))
    }

    /// Returns the quorum among all owners of a partition, whatever their sites.
    #[must_use]
    pub fn new(
        threshold: Threshold,
        ring: &Ring,
        partition: Partition,
        placement: Placement,
    ) -> Self {
        let replicas = ring
            .replicas_per_site(placement)
            .fold(0, |sum: u8, (_, count)| sum.saturating_add(count));
        Self::from_voter_groups(
            threshold,
            [(&ring.partition_owners(partition, placement)[..], replicas)],
        )
    }

    /// Returns the quorum that must be met in each of these sites.
    #[must_use]
    pub fn required_in_each_site<'a>(
        threshold: Threshold,
        sites: impl IntoIterator<Item = KeyOwnersInSite<'a>>,
    ) -> Self {
        Self::from_voter_groups(
            threshold,
            sites.into_iter().map(|site| (site.nodes, site.replicas)),
        )
    }

    /// Returns the quorum for a request from `site` that does not ask for any additional site.
    #[must_use]
    pub fn for_local_site(
        threshold: Threshold,
        ring: &Ring,
        partition: Partition,
        bucket: &BucketInfo,
        site: &str,
    ) -> Self {
        if !mode::bucket_rules(bucket).has_tunable_quorums() {
            return Self::new(threshold, ring, partition, bucket.placement());
        }
        Self::required_in_each_site(
            threshold,
            ring.owners_serving_site(partition, bucket.placement(), site),
        )
    }

    /// Returns the quorum that needs every one of these nodes.
    #[must_use]
    pub fn requiring_all(nodes: impl IntoIterator<Item = MemberId>) -> Self {
        Self::from_voter_groups(Threshold::All, [(&Nodes::from_iter(nodes)[..], 0)])
    }

    fn from_voter_groups<'a>(
        threshold: Threshold,
        all: impl IntoIterator<Item = (&'a [MemberId], u8)>,
    ) -> Self {
        let mut owners = Nodes::new();
        let mut groups = SmallVec::new();
        let length = |owners: &Nodes| u16::try_from(owners.len()).expect("a ring has few members");
        for (nodes, replicas) in all {
            let start = length(&owners);
            owners.extend(nodes);
            groups.push(SiteVoterGroup {
                in_other_ring: false,
                index_range: (start, length(&owners)),
                replicas,
            });
        }
        if groups.is_empty() {
            return Self::requiring_all([]);
        }
        Self { threshold, owners, joint_owners: Nodes::new(), joint_threshold: threshold, groups }
    }

    /// Returns a joint quorum for a ring change: it must be met among this quorum's owners, and
    /// also among the owners of `second`.
    #[must_use]
    pub fn joint_quorum_with(mut self, second: Self) -> Self {
        debug_assert!(!self.is_joint() && !second.is_joint(), "a quorum spans at most two rings");
        let groups = second.groups.into_iter().filter(|_| !second.owners.is_empty());
        self.groups.extend(groups.map(|group| SiteVoterGroup { in_other_ring: true, ..group }));
        Self { joint_owners: second.owners, joint_threshold: second.threshold, ..self }
    }

    /// Returns this quorum for the ring that serves reads only, without the other ring of a ring change.
    #[must_use]
    pub fn for_read_ring_only(&self) -> Self {
        let mut first = self.clone();
        first.joint_owners.clear();
        first.groups.retain(|group| !group.in_other_ring);
        first
    }

    /// Returns the quorum among the same owners with another threshold.
    #[must_use]
    pub fn with_threshold(&self, threshold: Threshold) -> Self {
        Self { threshold, joint_threshold: threshold, ..self.clone() }
    }

    /// Returns this quorum without PR or PW.
    #[must_use]
    pub fn without_required_primaries(&self) -> Self {
        Self {
            threshold: self.threshold.without_required_primaries(),
            joint_threshold: self.joint_threshold.without_required_primaries(),
            ..self.clone()
        }
    }

    /// Returns the key's owners in order of preference; during a ring change, those that serve reads.
    #[must_use]
    pub fn owners(&self) -> &[MemberId] {
        &self.owners
    }

    /// Returns the key's owners, each once. During a ring change, these are the old and the new owners.
    pub fn voters(&self) -> impl Iterator<Item = MemberId> + '_ {
        let second = self.joint_owners.iter();
        let only_second = second.filter(|node| !self.owners.contains(node));
        self.owners.iter().chain(only_second).copied()
    }

    /// True if `node` is an owner of the key; during a ring change, an old or a new owner.
    #[must_use]
    pub fn has_voter(&self, node: MemberId) -> bool {
        self.owners.contains(&node) || self.joint_owners.contains(&node)
    }

    /// True if the quorum spans the old and the new ring of a ring change.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.joint_owners.is_empty()
    }

    /// Returns the number of votes needed in all its sites; during a ring change, only those in the ring that
    /// serves reads.
    #[must_use]
    pub fn votes_needed(&self) -> usize {
        self.sum_over_sites(false, |threshold, owners| threshold.votes_needed(owners.len()))
    }

    /// True if the quorum needs a majority of the owners in each of its sites and rings.
    #[must_use]
    pub fn is_majority(&self) -> bool {
        self.voter_groups().all(|(threshold, owners)| threshold.is_majority_of(owners.len()))
    }

    /// True if any two sets of owners that meet this quorum in its first site overlap, given that the key has
    /// all its replicas.
    #[must_use]
    pub fn any_two_quorums_overlap(&self) -> bool {
        let replicas = self.groups[0].replicas;
        self.threshold
            .without_required_primaries()
            .for_replica_count(replicas)
            .is_majority_of(replicas.into())
    }

    /// Returns the key's owners that have not agreed; during a ring change, both old and new owners.
    pub fn missing_voters(
        &self,
        agreed: impl Fn(MemberId) -> bool,
    ) -> impl Iterator<Item = MemberId> {
        self.voters().filter(move |node| !agreed(*node))
    }

    /// Returns how many more votes the quorum needs. During a ring change, that is the larger of
    /// the numbers for the old and the new ring.
    #[must_use]
    pub fn votes_missing(&self, agreed: impl Fn(MemberId) -> bool) -> usize {
        let lacks = |threshold: Threshold, group: &[MemberId]| {
            let needed = threshold.votes_needed(group.len());
            needed.saturating_sub(count_votes(group, &agreed))
        };
        self.sum_over_sites(false, lacks).max(self.sum_over_sites(true, lacks))
    }

    /// Returns how many votes fallbacks must supply if only the `usable` owners vote. A fallback
    /// never supplies the vote of a required primary.
    #[must_use]
    pub fn fallbacks_needed(&self, usable: impl Fn(MemberId) -> bool) -> usize {
        let needed = |threshold: Threshold, group: &[MemberId]| {
            let of_owners =
                count_votes(group, &usable).max(threshold.primary_votes_needed(group.len()));
            threshold.votes_needed(group.len()).saturating_sub(of_owners)
        };
        self.sum_over_sites(false, needed).max(self.sum_over_sites(true, needed))
    }

    /// Returns how many of the key's owners have agreed, not counting fallbacks. That is the lowest count
    /// among the sites and rings, but ignores those whose owners have all agreed.
    #[must_use]
    pub fn count_primary_votes(&self, agreed: impl Fn(MemberId) -> bool) -> usize {
        let incomplete = self.voter_groups().filter_map(|(_, group)| {
            Some(count_votes(group, &agreed)).filter(|agreed| *agreed < group.len())
        });
        let largest = self.voter_groups().map(|(_, group)| group.len()).max();
        incomplete.min().or(largest).unwrap_or(0)
    }

    /// Returns the shortest prefix of `candidates` that meets the quorum, or all if none does.
    #[must_use]
    pub fn shortest_prefix_with_quorum(&self, mut candidates: Nodes) -> Nodes {
        let is_enough = |length: &usize| self.is_met(|node| candidates[..*length].contains(&node));
        if let Some(length) = (1..candidates.len()).find(is_enough) {
            candidates.truncate(length);
        }
        candidates
    }

    /// Returns the owners in each site and ring, with the threshold that they must reach by themselves.
    fn voter_groups(&self) -> impl Iterator<Item = (Threshold, &[MemberId])> {
        self.groups.iter().map(|group| self.threshold_and_owners(*group))
    }

    #[inline]
    fn threshold_and_owners(&self, group: SiteVoterGroup) -> (Threshold, &[MemberId]) {
        let (threshold, nodes) = if group.in_other_ring {
            (self.joint_threshold, &self.joint_owners)
        } else {
            (self.threshold, &self.owners)
        };
        (
            threshold.for_replica_count(group.replicas),
            &nodes[group.index_range.0.into()..group.index_range.1.into()],
        )
    }

    /// Adds up a number over the sites of one ring.
    #[inline]
    fn sum_over_sites(
        &self,
        in_other_ring: bool,
        number: impl Fn(Threshold, &[MemberId]) -> usize,
    ) -> usize {
        let of_ring = self.groups.iter().filter(|group| group.in_other_ring == in_other_ring);
        let groups = of_ring.map(|group| self.threshold_and_owners(*group));
        groups.map(|(threshold, owners)| number(threshold, owners)).sum()
    }
}

/// The fallbacks that count in place of owners in a sloppy quorum. Each owner counts at most once,
/// by itself or through a fallback.
#[derive(Clone, Copy, Debug)]
pub enum SloppyFallbacks<'a> {
    /// The owners in whose place a fallback has agreed.
    Replacing(&'a [MemberId]),
    /// Fallbacks, each of which can take the place of any one owner.
    Spare(&'a [MemberId]),
}

impl SloppyFallbacks<'_> {
    /// No fallbacks: the quorum is strict.
    pub const NONE: Self = Self::Replacing(&[]);
}

/// Why a quorum is not met: the first ring in which too few nodes have agreed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteShortfall<'a> {
    /// The key's owners in the ring (old or new, during a ring change) whose quorum is not met.
    pub owners: &'a [MemberId],
    /// The number of votes needed from the key's owners in the ring whose quorum is not met.
    pub needed: usize,
    /// True if `needed` is the PR or PW threshold, which only the owners themselves can meet, not fallbacks.
    pub of_primaries: bool,
}

/// The owners of one site in one ring. Each such group must reach the threshold on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SiteVoterGroup {
    /// True if the nodes are among `Quorum::joint_owners`, and not among `Quorum::owners`.
    in_other_ring: bool,
    /// The group's start and end (exclusive) in `Quorum::owners` or `Quorum::joint_owners`.
    index_range: (u16, u16),
    /// The configured number of replicas, which may exceed the number of nodes in the group.
    replicas: u8,
}

fn count_votes(group: &[MemberId], agreed: impl Fn(MemberId) -> bool) -> usize {
    group.iter().filter(|node| agreed(**node)).count()
}

#[cfg(test)]
mod tests;
