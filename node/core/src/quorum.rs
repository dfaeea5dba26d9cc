//! Quorums: the one place that decides whether enough owners of a key have agreed.
//!
//! A [`Quorum`] holds the owners and a [`Threshold`]. An operation remembers which nodes have
//! answered, and asks its quorum whether they are enough. No operation counts votes itself.
//!
//! During a ring change, a write has a *joint* quorum: it must reach the threshold among the old
//! owners, and again among the new ones.
//!
//! A threshold is capped by the number of owners, for each ring by its own size. So a cluster with
//! fewer nodes than a bucket's n still works. An owner that is down counts towards that size until
//! a ring without that owner is in force.
//!
//! Quorums of consecutive rings still overlap. A ring that grows fills its new replicas from all
//! old replicas. In a ring that shrinks, the remaining replicas may be exactly those that missed a
//! write, so they pull from all old replicas too (`rebalance::transfers`).

use quorate_ring::{NodeId, Partition, Placement, Ring};
use quorate_wire::{BucketInfo, Mode};
use smallvec::SmallVec;

/// A few nodes, such as the owners of a key.
pub type Nodes = SmallVec<[NodeId; 4]>;

/// How many owners of a key must agree in one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Threshold {
    /// A fixed number of votes, as set by a request or by its bucket.
    Count {
        /// R or W. A fallback may stand in for an owner.
        total: u8,
        /// PR or PW. Only the owners themselves count.
        primaries: u8,
    },
    /// More than half of the owners.
    Majority,
    /// At least half of the owners: the fewest that overlap every majority.
    Half,
    /// Every owner.
    All,
}

impl Threshold {
    /// Returns the threshold for R and PR, or for W and PW.
    #[must_use]
    pub const fn count(total: u8, primaries: u8) -> Self {
        Self::Count { total, primaries }
    }

    /// Returns the threshold of a read that uses the bucket's settings.
    #[must_use]
    pub fn of_reads(bucket: &BucketInfo) -> Self {
        Self::of_bucket(bucket, Self::count(bucket.r, bucket.pr))
    }

    /// Returns the threshold of a write that uses the bucket's settings.
    #[must_use]
    pub fn of_writes(bucket: &BucketInfo) -> Self {
        Self::of_bucket(bucket, Self::count(bucket.w, bucket.pw))
    }

    fn of_bucket(bucket: &BucketInfo, configured: Self) -> Self {
        if bucket.mode == Mode::Strong {
            Self::Majority
        } else {
            configured
        }
    }

    /// Returns a read threshold whose quorums overlap every majority, and every write quorum of `w` owners.
    #[must_use]
    pub fn overlapping(w: u8, placement: Placement) -> Self {
        let n = placement.replicas();
        Self::count((n - w + 1).max(n / 2 + 1), 0)
    }

    /// True if any two sets of owners that reach this threshold overlap, given that the key has all
    /// n owners.
    #[must_use]
    pub fn overlaps_itself(self, placement: Placement) -> bool {
        self.is_majority_of(placement.replicas().into())
    }

    fn is_majority_of(self, owners: usize) -> bool {
        2 * self.total(owners) > owners
    }

    /// Returns the number of votes needed from a key with `owners` owners. A key without owners has
    /// no quorum.
    fn total(self, owners: usize) -> usize {
        let wanted = match self {
            Self::Count { total, primaries } => total.max(primaries).into(),
            Self::Majority => owners / 2 + 1,
            Self::Half => owners.div_ceil(2),
            Self::All => owners,
        };
        wanted.min(owners).max(1)
    }

    /// Returns how many votes must come from the key's owners themselves, not from fallbacks (PR or PW).
    fn primaries(self, owners: usize) -> usize {
        match self {
            Self::Count { primaries, .. } => owners.min(primaries.into()),
            Self::Majority | Self::Half | Self::All => self.total(owners),
        }
    }
}

/// The fallbacks that count in place of owners in a sloppy quorum. Each owner counts at most once,
/// by itself or through a fallback.
#[derive(Clone, Copy, Debug)]
pub enum StandIns<'a> {
    /// The owners in whose place a fallback has agreed.
    For(&'a [NodeId]),
    /// Fallbacks, each of which can take the place of any one owner.
    Spare(&'a [NodeId]),
}

impl StandIns<'_> {
    /// No fallbacks: the quorum is strict.
    pub const NONE: Self = Self::For(&[]);
}

/// Why a quorum is not met: the first ring in which too few nodes have agreed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortfall<'a> {
    /// The key's owners in the ring (old or new, during a ring change) whose quorum is not met.
    pub owners: &'a [NodeId],
    /// The number of votes needed from the key's owners in the ring whose quorum is not met.
    pub needed: usize,
    /// True if `needed` is the PR or PW threshold, which only the owners themselves can meet, not fallbacks.
    pub of_primaries: bool,
}

/// The owners of a key, and how many of them must agree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quorum {
    threshold: Threshold,
    /// The key's owners in order of preference. During a ring change, those in the ring that serves reads.
    owners: Nodes,
    /// During a ring change, the key's owners in the ring that does not serve reads. Empty unless
    /// the quorum must be met in both rings.
    second: Nodes,
}

impl Quorum {
    /// Returns the quorum among the owners of a partition.
    #[must_use]
    pub fn new(
        threshold: Threshold,
        ring: &Ring,
        partition: Partition,
        placement: Placement,
    ) -> Self {
        Self {
            threshold,
            owners: Nodes::from_slice(ring.partition_owners(partition, placement)),
            second: Nodes::new(),
        }
    }

    /// Returns the quorum that needs every one of these nodes.
    #[must_use]
    pub fn all_of(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            threshold: Threshold::All,
            owners: nodes.into_iter().collect(),
            second: Nodes::new(),
        }
    }

    /// Returns a joint quorum for a ring change: it must be met among this quorum's owners, and
    /// also among the owners of `second`.
    #[must_use]
    pub fn joint(self, second: Self) -> Self {
        Self {
            second: second.owners,
            ..self
        }
    }

    /// Returns this quorum for the ring that serves reads only, without the other ring of a ring change.
    #[must_use]
    pub fn first_ring(&self) -> Self {
        Self {
            second: Nodes::new(),
            ..self.clone()
        }
    }

    /// Returns the quorum among the same owners with another threshold.
    #[must_use]
    pub fn with(&self, threshold: Threshold) -> Self {
        Self {
            threshold,
            ..self.clone()
        }
    }

    /// Returns the key's owners in order of preference; during a ring change, those that serve reads.
    #[must_use]
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// Returns the key's owners, each once. During a ring change, these are the old and the new owners.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        let second = self.second.iter();
        let only_second = second.filter(|node| !self.owners.contains(node));
        self.owners.iter().chain(only_second).copied()
    }

    /// True if `node` is an owner of the key; during a ring change, an old or a new owner.
    #[must_use]
    pub fn has_voter(&self, node: NodeId) -> bool {
        self.owners.contains(&node) || self.second.contains(&node)
    }

    /// True if the quorum spans the old and the new ring of a ring change.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.second.is_empty()
    }

    /// Returns the number of votes needed; during a ring change, only those in the ring that serves reads.
    #[must_use]
    pub fn needed(&self) -> usize {
        self.threshold.total(self.owners.len())
    }

    /// True if the quorum needs a majority of the key's owners (in both rings, during a ring change).
    #[must_use]
    pub fn is_majority(&self) -> bool {
        self.groups()
            .all(|group| self.threshold.is_majority_of(group.len()))
    }

    /// True if enough owners have agreed, without any fallback.
    #[must_use]
    pub fn is_met(&self, agreed: impl Fn(NodeId) -> bool) -> bool {
        self.is_met_with(agreed, StandIns::NONE)
    }

    /// True if enough owners have agreed, themselves or through fallbacks.
    #[must_use]
    pub fn is_met_with(&self, agreed: impl Fn(NodeId) -> bool, stand_ins: StandIns<'_>) -> bool {
        self.shortfall(agreed, stand_ins).is_none()
    }

    /// True if the owners that have not failed are still enough.
    #[must_use]
    pub fn can_be_met(&self, failed: impl Fn(NodeId) -> bool) -> bool {
        self.is_met(|node| !failed(node))
    }

    /// Returns why the quorum is not met, or None if it is.
    #[must_use]
    pub fn shortfall(
        &self,
        agreed: impl Fn(NodeId) -> bool,
        stand_ins: StandIns<'_>,
    ) -> Option<Shortfall<'_>> {
        self.groups().find_map(|owners| {
            let primaries = count(owners, &agreed);
            let replaced = match stand_ins {
                StandIns::For(covered) => {
                    count(owners, |node| !agreed(node) && covered.contains(&node))
                }
                StandIns::Spare(fallbacks) => fallbacks.len().min(owners.len() - primaries),
            };
            let short_of = |needed, votes, of_primaries| {
                (votes < needed).then_some(Shortfall {
                    owners,
                    needed,
                    of_primaries,
                })
            };
            let total = primaries + replaced;
            short_of(self.threshold.primaries(owners.len()), primaries, true)
                .or_else(|| short_of(self.threshold.total(owners.len()), total, false))
        })
    }

    /// Returns the key's owners that have not agreed; during a ring change, both old and new owners.
    pub fn missing(&self, agreed: impl Fn(NodeId) -> bool) -> impl Iterator<Item = NodeId> {
        self.voters().filter(move |node| !agreed(*node))
    }

    /// Returns how many more votes the quorum needs. During a ring change, that is the larger of
    /// the numbers for the old and the new ring.
    #[must_use]
    pub fn lacking(&self, agreed: impl Fn(NodeId) -> bool) -> usize {
        let lacks = |group: &[NodeId]| {
            let needed = self.threshold.total(group.len());
            needed.saturating_sub(count(group, &agreed))
        };
        self.groups().map(lacks).max().unwrap_or(0)
    }

    /// Returns how many votes fallbacks must supply if only the `usable` owners vote. A fallback
    /// never supplies the vote of a required primary.
    #[must_use]
    pub fn room_for_stand_ins(&self, usable: impl Fn(NodeId) -> bool) -> usize {
        let room = |group: &[NodeId]| {
            let of_owners = count(group, &usable).max(self.threshold.primaries(group.len()));
            self.threshold.total(group.len()).saturating_sub(of_owners)
        };
        self.groups().map(room).max().unwrap_or(0)
    }

    /// Returns how many of the key's owners have agreed, not counting fallbacks. During a ring change,
    /// returns the lower of the counts in the two rings, but ignores a ring whose owners have all agreed.
    #[must_use]
    pub fn primaries(&self, agreed: impl Fn(NodeId) -> bool) -> usize {
        let incomplete = self
            .groups()
            .filter_map(|group| Some(count(group, &agreed)).filter(|agreed| *agreed < group.len()));
        let largest = self.owners.len().max(self.second.len());
        incomplete.min().unwrap_or(largest)
    }

    /// Returns the shortest prefix of `candidates` that meets the quorum, or all if none does.
    #[must_use]
    pub fn first_enough(&self, mut candidates: Nodes) -> Nodes {
        let is_enough = |length: &usize| self.is_met(|node| candidates[..*length].contains(&node));
        if let Some(length) = (1..candidates.len()).find(is_enough) {
            candidates.truncate(length);
        }
        candidates
    }

    /// Returns the key's owners in each ring. Each group must reach the threshold by itself.
    fn groups(&self) -> impl Iterator<Item = &[NodeId]> {
        let second = self.is_joint().then_some(&self.second[..]);
        [&self.owners[..]].into_iter().chain(second)
    }
}

fn count(group: &[NodeId], agreed: impl Fn(NodeId) -> bool) -> usize {
    group.iter().filter(|node| agreed(**node)).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a membership test for `set`, in which bit i stands for node i.
    fn has(set: u8) -> impl Fn(NodeId) -> bool {
        move |node| set >> node.get() & 1 == 1
    }

    fn nodes(set: u8) -> Nodes {
        let all = (0..8).map(NodeId::new);
        all.filter(|node| has(set)(*node)).collect()
    }

    fn quorum(threshold: Threshold, owners: u8, second: u8) -> Quorum {
        let [first, second] = [owners, second].map(|set| Quorum::all_of(nodes(set)));
        first.joint(second).with(threshold)
    }

    fn any_quorum() -> impl Strategy<Value = Quorum> {
        let threshold = prop_oneof![
            (1..=8_u8, 0..=8_u8).prop_map(|(total, primaries)| Threshold::count(total, primaries)),
            Just(Threshold::Majority),
            Just(Threshold::Half),
            Just(Threshold::All),
        ];
        let second = prop_oneof![Just(0), any::<u8>()];
        (threshold, 1..=u8::MAX, second).prop_map(|(t, owners, second)| quorum(t, owners, second))
    }

    /// True if no set of nodes meets `a` while the remaining nodes meet `b`.
    fn overlap(a: &Quorum, b: &Quorum) -> bool {
        !(0..=u8::MAX).any(|set| a.is_met(has(set)) && b.is_met(has(!set)))
    }

    proptest! {
        #[test]
        fn a_joint_write_overlaps_the_reads_of_both_rings(
            old in 1..=u8::MAX, new in 1..=u8::MAX, spare in 0..3_u8, pick in any::<u8>(),
        ) {
            // `old` and `new` are bit sets of owners. The replication factor n may exceed the size of either.
            let n = u8::try_from(old.count_ones().max(new.count_ones())).unwrap() + spare;
            let w = 1 + pick % n;
            let write = Threshold::count(w, 0);
            for (write, read) in [
                (write, Threshold::count(n + 1 - w, 0)),
                (write, Threshold::overlapping(w, Placement::new(n))),
                (Threshold::Majority, Threshold::overlapping(w, Placement::new(n))),
                (Threshold::Majority, Threshold::Majority),
                (Threshold::Half, Threshold::Majority),
            ] {
                for ring in [old, new] {
                    prop_assert!(overlap(&quorum(write, old, new), &quorum(read, ring, 0)));
                }
            }
        }

        #[test]
        fn exactly_the_majorities_overlap_each_other(quorum in any_quorum()) {
            let quorum = quorum.first_ring();
            prop_assert_eq!(quorum.is_majority(), overlap(&quorum, &quorum));
        }

        #[test]
        fn more_votes_never_undo_a_quorum(quorum in any_quorum(), sets in any::<[u8; 4]>()) {
            let [agreed, more, covered, more_covered] = sets;
            let (few, many) = (nodes(covered), nodes(covered | more_covered));
            for (few, many) in [
                (StandIns::For(&few), StandIns::For(&many)),
                (StandIns::Spare(&few), StandIns::Spare(&many)),
            ] {
                let was_met = quorum.is_met_with(has(agreed), few);
                prop_assert!(!was_met || quorum.is_met_with(has(agreed | more), many));
            }
            prop_assert!(quorum.is_met(has(u8::MAX)) && !quorum.is_met(has(0)));
        }

        #[test]
        fn all_answers_agree_with_each_other(quorum in any_quorum(), agreed in any::<u8>()) {
            let is_met = quorum.is_met(has(agreed));
            prop_assert_eq!(quorum.lacking(has(agreed)) == 0, is_met);
            prop_assert_eq!(quorum.can_be_met(has(!agreed)), is_met);
            prop_assert!(quorum.room_for_stand_ins(has(agreed)) <= quorum.lacking(has(agreed)));
            let chosen = quorum.first_enough(nodes(agreed));
            prop_assert_eq!(quorum.is_met(|node| chosen.contains(&node)), is_met);
            let all = quorum.with(Threshold::All).is_met(has(agreed));
            prop_assert_eq!(quorum.missing(has(agreed)).next().is_none(), all);
        }

        #[test]
        fn strangers_do_not_count_and_no_owner_counts_twice(
            quorum in any_quorum(), agreed in any::<u8>(),
        ) {
            let of_voters = quorum.is_met(|node| quorum.has_voter(node) && has(agreed)(node));
            let twice = quorum.is_met_with(has(agreed), StandIns::For(&nodes(agreed)));
            prop_assert_eq!(twice, of_voters);
        }
    }

    #[test]
    fn fallbacks_count_towards_w_but_not_towards_pw() {
        let two = nodes(0b110);
        for stand_ins in [StandIns::For(&two), StandIns::Spare(&two)] {
            let short = |threshold| {
                let quorum = quorum(threshold, 0b111, 0);
                let shortfall = quorum.shortfall(has(0b001), stand_ins);
                shortfall.map(|short| (short.needed, short.of_primaries))
            };
            assert_eq!(short(Threshold::count(3, 1)), None);
            assert_eq!(short(Threshold::count(3, 2)), Some((2, true)));
            assert_eq!(short(Threshold::Majority), Some((2, true)));
        }
    }

    #[test]
    fn each_ring_is_counted_by_its_own_size() {
        let growing = quorum(Threshold::count(2, 0), 0b001, 0b111);
        let shortfall = growing.shortfall(has(0b001), StandIns::NONE).unwrap();
        assert_eq!((shortfall.owners.len(), shortfall.needed), (3, 2));
        assert!(growing.is_met(has(0b011)) && !growing.is_met(has(0b110)));
        assert_eq!(growing.primaries(has(0b011)), 2);
        assert_eq!(growing.voters().count(), 3);
    }

    #[test]
    fn a_key_without_owners_has_no_quorum() {
        for threshold in [Threshold::count(2, 0), Threshold::Half, Threshold::All] {
            assert!(!quorum(threshold, 0, 0).is_met(has(u8::MAX)));
        }
    }
}
