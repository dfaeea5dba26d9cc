//! Quorums: the one place that decides whether enough owners of a key have agreed.
//!
//! A [`Quorum`] holds the owners and a [`Threshold`]. An operation remembers which nodes have
//! answered, and asks its quorum whether they are enough. No operation counts votes itself.
//!
//! A quorum may span several sites. It must then reach the threshold in each of them. The quorum of a
//! strong key is one group of all its owners, wherever they are.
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
//! write, so they pull from all old replicas too (`transfer::plan`).

use std::fmt;

use quorate_ring::{NodeId, Partition, Placement, Ring, SiteOwners};
use quorate_wire::BucketInfo;
use smallvec::SmallVec;

use crate::model::versions::mode;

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
        /// Set if a number is the bucket's setting. It is then scaled to the replicas of each site and ring.
        inherited: Option<Inherited>,
    },
    /// The fewest that overlap every majority, and every quorum of W.
    Overlapping {
        /// W.
        w: u8,
        /// The bucket's n, if `w` is its setting. Zero for a request's own number.
        of: u8,
    },
    /// More than half of the owners.
    Majority,
    /// At least half of the owners: the fewest that overlap every majority.
    Half,
    /// Every owner.
    All,
}

/// Says which numbers of a threshold a request has left to its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Inherited {
    settings: QuorumSettings,
    is_read: bool,
    total: bool,
    primaries: bool,
}

/// The quorums of a bucket, and the number of replicas that they refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuorumSettings {
    n: u8,
    r: u8,
    w: u8,
    pr: u8,
    pw: u8,
}

impl QuorumSettings {
    /// Returns the settings of a bucket.
    #[must_use]
    pub const fn of(bucket: &BucketInfo) -> Self {
        Self {
            n: bucket.n,
            r: bucket.r,
            w: bucket.w,
            pr: bucket.pr,
            pw: bucket.pw,
        }
    }

    /// Gives a bucket these settings.
    pub const fn apply_to(self, bucket: &mut BucketInfo) {
        bucket.n = self.n;
        bucket.r = self.r;
        bucket.w = self.w;
        bucket.pr = self.pr;
        bucket.pw = self.pw;
    }

    /// Returns the settings for `n` replicas. A majority stays a majority. R and PR then rise until they
    /// overlap each of W and PW that they overlapped before, so R + W > N stays true.
    #[must_use]
    pub fn scaled(self, n: u8) -> Self {
        if n == self.n {
            return self;
        }
        let scale = |quorum| rescale(quorum, self.n, n);
        let scale_read = |read: u8| {
            let writes = [self.w, self.pw].into_iter();
            let overlapped = writes.filter(|write| read > self.n.saturating_sub(*write));
            let needed = overlapped.map(|write| n.saturating_sub(scale(write)) + 1);
            needed.fold(scale(read), u8::max)
        };
        Self {
            n,
            r: scale_read(self.r),
            w: scale(self.w),
            pr: scale_read(self.pr),
            pw: scale(self.pw),
        }
    }
}

impl fmt::Display for QuorumSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { n, r, w, pr, pw } = *self;
        write!(f, "n={n} r={r} w={w}")?;
        if pr > 0 || pw > 0 {
            write!(f, " pr={pr} pw={pw}")?;
        }
        Ok(())
    }
}

/// Translates a quorum among `from` replicas to `to` replicas. A majority stays a majority, and all of three
/// or more stay all.
fn rescale(quorum: u8, from: u8, to: u8) -> u8 {
    match quorum {
        _ if from == 0 || from == to => quorum,
        _ if quorum == from / 2 + 1 => to / 2 + 1,
        _ if quorum == from => to,
        _ if quorum > from / 2 => quorum.min(to).max(to / 2 + 1),
        _ => quorum.min(to),
    }
}

impl Threshold {
    /// Returns the threshold for R and PR, or for W and PW.
    #[must_use]
    pub const fn count(total: u8, primaries: u8) -> Self {
        Self::Count {
            total,
            primaries,
            inherited: None,
        }
    }

    /// Returns the threshold of a read. The bucket supplies the numbers that the request leaves out.
    #[must_use]
    pub fn read(bucket: &BucketInfo, r: Option<u8>, pr: Option<u8>) -> Self {
        Self::from_request(bucket, true, r, pr)
    }

    /// Returns the threshold of a write. The bucket supplies the numbers that the request leaves out.
    #[must_use]
    pub fn write(bucket: &BucketInfo, w: Option<u8>, pw: Option<u8>) -> Self {
        Self::from_request(bucket, false, w, pw)
    }

    fn from_request(
        bucket: &BucketInfo,
        is_read: bool,
        total: Option<u8>,
        primaries: Option<u8>,
    ) -> Self {
        let settings = QuorumSettings::of(bucket);
        let own = Self::Count {
            total: total.unwrap_or(0),
            primaries: primaries.unwrap_or(0),
            inherited: Some(Inherited {
                settings,
                is_read,
                total: total.is_none(),
                primaries: primaries.is_none(),
            }),
        };
        own.inheriting(settings)
    }

    /// Returns this threshold under other settings of its bucket. A request's own numbers stay.
    #[must_use]
    pub const fn inheriting(mut self, settings: QuorumSettings) -> Self {
        if let Self::Count {
            total,
            primaries,
            inherited: Some(inherited),
        } = &mut self
        {
            inherited.settings = settings;
            if inherited.total {
                *total = if inherited.is_read {
                    settings.r
                } else {
                    settings.w
                };
            }
            if inherited.primaries {
                *primaries = if inherited.is_read {
                    settings.pr
                } else {
                    settings.pw
                };
            }
        }
        self
    }

    /// Returns the threshold of a read that uses the bucket's settings.
    #[must_use]
    pub fn of_reads(bucket: &BucketInfo) -> Self {
        Self::of_bucket(bucket, Self::read(bucket, None, None))
    }

    /// Returns the threshold of a write that uses the bucket's settings.
    #[must_use]
    pub fn of_writes(bucket: &BucketInfo) -> Self {
        Self::of_bucket(bucket, Self::write(bucket, None, None))
    }

    fn of_bucket(bucket: &BucketInfo, configured: Self) -> Self {
        if mode::of(bucket).has_tunable_quorums() {
            configured
        } else {
            Self::Majority
        }
    }

    /// Returns this threshold without PR or PW.
    fn without_primaries(self) -> Self {
        match self {
            Self::Count {
                total, inherited, ..
            } => Self::Count {
                total,
                primaries: 0,
                inherited: inherited.map(|inherited| Inherited {
                    primaries: false,
                    ..inherited
                }),
            },
            Self::Overlapping { .. } | Self::Majority | Self::Half | Self::All => self,
        }
    }

    /// Returns a read threshold whose quorums overlap every majority, and every quorum of this write.
    #[must_use]
    pub fn overlapping(self) -> Self {
        match self {
            Self::Count {
                total, inherited, ..
            } => {
                let inherited = inherited.filter(|inherited| inherited.total);
                Self::Overlapping {
                    w: total,
                    of: inherited.map_or(0, |inherited| inherited.settings.n),
                }
            }
            Self::Overlapping { .. } | Self::Majority | Self::Half | Self::All => Self::All,
        }
    }

    /// Returns the plain numbers for a group of so many `replicas`.
    fn for_replica_count(self, replicas: u8) -> Self {
        match self {
            Self::Count {
                inherited: Some(inherited),
                ..
            } => self.inheriting(inherited.settings.scaled(replicas)),
            Self::Overlapping { w, of } => {
                let unwritten = replicas.saturating_sub(rescale(w, of, replicas));
                Self::count(unwritten.max(replicas / 2) + 1, 0)
            }
            Self::Count { .. } | Self::Majority | Self::Half | Self::All => self,
        }
    }

    fn is_majority_of(self, owners: usize) -> bool {
        2 * self.votes_needed(owners) > owners
    }

    /// Returns the number of votes needed from a key with `owners` owners. A key without owners has
    /// no quorum.
    fn votes_needed(self, owners: usize) -> usize {
        let wanted = match self {
            Self::Count {
                total, primaries, ..
            } => total.max(primaries).into(),
            Self::Majority | Self::Overlapping { .. } => owners / 2 + 1,
            Self::Half => owners.div_ceil(2),
            Self::All => owners,
        };
        wanted.min(owners).max(1)
    }

    /// Returns how many votes must come from the key's owners themselves, not from fallbacks (PR or PW).
    fn primary_votes_needed(self, owners: usize) -> usize {
        match self {
            Self::Count { primaries, .. } => owners.min(primaries.into()),
            Self::Overlapping { .. } => 0,
            Self::Majority | Self::Half | Self::All => self.votes_needed(owners),
        }
    }
}

/// The fallbacks that count in place of owners in a sloppy quorum. Each owner counts at most once,
/// by itself or through a fallback.
#[derive(Clone, Copy, Debug)]
pub enum SloppyFallbacks<'a> {
    /// The owners in whose place a fallback has agreed.
    For(&'a [NodeId]),
    /// Fallbacks, each of which can take the place of any one owner.
    Spare(&'a [NodeId]),
}

impl SloppyFallbacks<'_> {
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

/// Some owners that must reach the threshold by themselves: those of one site, in one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    /// True if the nodes are among `Quorum::second`, and not among `Quorum::owners`.
    is_second: bool,
    /// Where the nodes begin there, and where they end.
    nodes: (u16, u16),
    /// The number of replicas that the placement asks for.
    replicas: u8,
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
    /// The threshold among `second`. While n changes, each ring has its own settings.
    second_threshold: Threshold,
    /// Never empty. The first is among `owners`.
    groups: SmallVec<[Group; 2]>,
}

impl Quorum {
    /// Returns the quorum among all owners of a partition, whatever their sites.
    #[must_use]
    pub fn new(
        threshold: Threshold,
        ring: &Ring,
        partition: Partition,
        placement: Placement,
    ) -> Self {
        let replicas = ring
            .counts(placement)
            .fold(0, |sum: u8, (_, count)| sum.saturating_add(count));
        Self::of_groups(
            threshold,
            [(&ring.partition_owners(partition, placement)[..], replicas)],
        )
    }

    /// Returns the quorum that must be met in each of these sites.
    #[must_use]
    pub fn in_sites<'a>(
        threshold: Threshold,
        sites: impl IntoIterator<Item = SiteOwners<'a>>,
    ) -> Self {
        Self::of_groups(
            threshold,
            sites.into_iter().map(|site| (site.nodes, site.replicas)),
        )
    }

    /// Returns the quorum of a bucket's keys for the clients of a site, if they ask for no further site.
    #[must_use]
    pub fn for_site(
        threshold: Threshold,
        ring: &Ring,
        partition: Partition,
        bucket: &BucketInfo,
        site: &str,
    ) -> Self {
        if !mode::of(bucket).has_tunable_quorums() {
            return Self::new(threshold, ring, partition, bucket.placement());
        }
        Self::in_sites(threshold, ring.serving(partition, bucket.placement(), site))
    }

    /// Returns the quorum that needs every one of these nodes.
    #[must_use]
    pub fn all_of(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self::of_groups(Threshold::All, [(&Nodes::from_iter(nodes)[..], 0)])
    }

    fn of_groups<'a>(
        threshold: Threshold,
        all: impl IntoIterator<Item = (&'a [NodeId], u8)>,
    ) -> Self {
        let mut owners = Nodes::new();
        let mut groups = SmallVec::new();
        let length = |owners: &Nodes| u16::try_from(owners.len()).expect("a ring has few members");
        for (nodes, replicas) in all {
            let start = length(&owners);
            owners.extend_from_slice(nodes);
            groups.push(Group {
                is_second: false,
                nodes: (start, length(&owners)),
                replicas,
            });
        }
        if groups.is_empty() {
            return Self::all_of([]);
        }
        Self {
            threshold,
            owners,
            second: Nodes::new(),
            second_threshold: threshold,
            groups,
        }
    }

    /// Returns a joint quorum for a ring change: it must be met among this quorum's owners, and
    /// also among the owners of `second`.
    #[must_use]
    pub fn joint(mut self, second: Self) -> Self {
        let groups = second
            .groups
            .into_iter()
            .filter(|_| !second.owners.is_empty());
        self.groups.extend(groups.map(|group| Group {
            is_second: true,
            ..group
        }));
        Self {
            second: second.owners,
            second_threshold: second.threshold,
            ..self
        }
    }

    /// Returns this quorum for the ring that serves reads only, without the other ring of a ring change.
    #[must_use]
    pub fn first_ring(&self) -> Self {
        let mut first = self.clone();
        first.second.clear();
        first.groups.retain(|group| !group.is_second);
        first
    }

    /// Returns the quorum among the same owners with another threshold.
    #[must_use]
    pub fn with(&self, threshold: Threshold) -> Self {
        Self {
            threshold,
            second_threshold: threshold,
            ..self.clone()
        }
    }

    /// Returns this quorum without PR or PW.
    #[must_use]
    pub fn without_primaries(&self) -> Self {
        Self {
            threshold: self.threshold.without_primaries(),
            second_threshold: self.second_threshold.without_primaries(),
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

    /// Returns the number of votes needed in all its sites; during a ring change, only those in the ring that
    /// serves reads.
    #[must_use]
    pub fn needed(&self) -> usize {
        self.sum_over_sites(false, |threshold, owners| {
            threshold.votes_needed(owners.len())
        })
    }

    /// True if the quorum needs a majority of the owners in each of its sites and rings.
    #[must_use]
    pub fn is_majority(&self) -> bool {
        self.groups()
            .all(|(threshold, owners)| threshold.is_majority_of(owners.len()))
    }

    /// True if any two sets of owners that meet this quorum in its first site overlap, given that the key has
    /// all its replicas.
    #[must_use]
    pub fn overlaps_itself(&self) -> bool {
        let replicas = self.groups[0].replicas;
        self.threshold
            .without_primaries()
            .for_replica_count(replicas)
            .is_majority_of(replicas.into())
    }

    /// True if enough owners have agreed, without any fallback.
    #[must_use]
    pub fn is_met(&self, agreed: impl Fn(NodeId) -> bool) -> bool {
        self.is_met_with(agreed, SloppyFallbacks::NONE)
    }

    /// True if enough owners have agreed, themselves or through fallbacks.
    #[must_use]
    pub fn is_met_with(
        &self,
        agreed: impl Fn(NodeId) -> bool,
        usable_fallbacks: SloppyFallbacks<'_>,
    ) -> bool {
        self.shortfall(agreed, usable_fallbacks).is_none()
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
        usable_fallbacks: SloppyFallbacks<'_>,
    ) -> Option<Shortfall<'_>> {
        self.shortfall_by(agreed, |_| usable_fallbacks)
    }

    /// Like [`shortfall`](Self::shortfall), with other fallbacks for the owners of each site.
    pub fn shortfall_by<'s>(
        &self,
        agreed: impl Fn(NodeId) -> bool,
        usable_fallbacks: impl Fn(&[NodeId]) -> SloppyFallbacks<'s>,
    ) -> Option<Shortfall<'_>> {
        self.groups().find_map(|(threshold, owners)| {
            let primaries = count_votes(owners, &agreed);
            let replaced = match usable_fallbacks(owners) {
                SloppyFallbacks::For(covered) => {
                    count_votes(owners, |node| !agreed(node) && covered.contains(&node))
                }
                SloppyFallbacks::Spare(fallbacks) => fallbacks.len().min(owners.len() - primaries),
            };
            let short_of = |needed, votes, of_primaries| {
                (votes < needed).then_some(Shortfall {
                    owners,
                    needed,
                    of_primaries,
                })
            };
            let total = primaries + replaced;
            short_of(
                threshold.primary_votes_needed(owners.len()),
                primaries,
                true,
            )
            .or_else(|| short_of(threshold.votes_needed(owners.len()), total, false))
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
        let lacks = |threshold: Threshold, group: &[NodeId]| {
            let needed = threshold.votes_needed(group.len());
            needed.saturating_sub(count_votes(group, &agreed))
        };
        self.sum_over_sites(false, lacks)
            .max(self.sum_over_sites(true, lacks))
    }

    /// Returns how many votes fallbacks must supply if only the `usable` owners vote. A fallback
    /// never supplies the vote of a required primary.
    #[must_use]
    pub fn room_for_stand_ins(&self, usable: impl Fn(NodeId) -> bool) -> usize {
        let room = |threshold: Threshold, group: &[NodeId]| {
            let of_owners =
                count_votes(group, &usable).max(threshold.primary_votes_needed(group.len()));
            threshold
                .votes_needed(group.len())
                .saturating_sub(of_owners)
        };
        self.sum_over_sites(false, room)
            .max(self.sum_over_sites(true, room))
    }

    /// Returns how many of the key's owners have agreed, not counting fallbacks. That is the lowest count
    /// among the sites and rings, but ignores those whose owners have all agreed.
    #[must_use]
    pub fn primaries(&self, agreed: impl Fn(NodeId) -> bool) -> usize {
        let incomplete = self.groups().filter_map(|(_, group)| {
            Some(count_votes(group, &agreed)).filter(|agreed| *agreed < group.len())
        });
        let largest = self.groups().map(|(_, group)| group.len()).max();
        incomplete.min().or(largest).unwrap_or(0)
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

    /// Returns the owners in each site and ring, with the threshold that they must reach by themselves.
    fn groups(&self) -> impl Iterator<Item = (Threshold, &[NodeId])> {
        self.groups.iter().map(|group| {
            let (threshold, nodes) = if group.is_second {
                (self.second_threshold, &self.second)
            } else {
                (self.threshold, &self.owners)
            };
            (
                threshold.for_replica_count(group.replicas),
                &nodes[group.nodes.0.into()..group.nodes.1.into()],
            )
        })
    }

    /// Adds up a number over the sites of one ring.
    fn sum_over_sites(
        &self,
        is_second: bool,
        number: impl Fn(Threshold, &[NodeId]) -> usize,
    ) -> usize {
        let groups = self.groups.iter().zip(self.groups());
        let of_ring = groups.filter(|(group, _)| group.is_second == is_second);
        of_ring
            .map(|(_, (threshold, owners))| number(threshold, owners))
            .sum()
    }
}

fn count_votes(group: &[NodeId], agreed: impl Fn(NodeId) -> bool) -> usize {
    group.iter().filter(|node| agreed(**node)).count()
}

#[cfg(test)]
mod tests;
