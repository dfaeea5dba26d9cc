//! Turns R, W, PR and PW, as set by a request or its bucket, into the number of votes that a quorum needs.
//!
//! A threshold is capped by the number of owners, for each ring by its own size. So a cluster with
//! fewer nodes than a bucket's n still works. An owner that is down counts towards that size until
//! a ring without that owner is in force.
//!
//! Quorums of consecutive rings still overlap. A ring that grows fills its new replicas from all
//! old replicas. In a ring that shrinks, the remaining replicas may be exactly those that missed a
//! write, so they pull from all old replicas too (`transfer::plan`).

use std::fmt;

use quorate_wire::BucketInfo;

use crate::versions::mode;

/// How many owners of a key must agree in one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Threshold {
    /// A fixed number of votes, as set by a request or by its bucket.
    Count {
        /// R or W. A fallback may stand in for an owner.
        total: u8,
        /// PR or PW. Only the owners themselves count.
        primaries: u8,
        /// Set if a number comes from the bucket's settings, and so is scaled to each site's replica count.
        inherited: Option<InheritedFromBucketFlags>,
    },
    /// The smallest read quorum that overlaps every majority and every write quorum of size W.
    Overlapping {
        /// The size of the write quorum to overlap.
        w: u8,
        /// The bucket's N if `w` comes from the bucket's settings; zero if the request set `w`.
        bucket_n: u8,
    },
    /// More than half of the owners.
    Majority,
    /// At least half of the owners: the fewest that overlap every majority.
    Half,
    /// Every owner.
    All,
}

/// Records which numbers of a threshold were omitted by the request, and come from the bucket's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InheritedFromBucketFlags {
    settings: QuorumSettings,
    is_read: bool,
    inherits_total: bool,
    inherits_primaries: bool,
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
    pub const fn from_bucket(bucket: &BucketInfo) -> Self {
        Self { n: bucket.n, r: bucket.r, w: bucket.w, pr: bucket.pr, pw: bucket.pw }
    }

    /// Gives a bucket these settings.
    pub const fn apply_to_bucket(self, bucket: &mut BucketInfo) {
        bucket.n = self.n;
        bucket.r = self.r;
        bucket.w = self.w;
        bucket.pr = self.pr;
        bucket.pw = self.pw;
    }

    /// Scales the settings to `n` replicas, so that a majority stays a majority. R and PR are then raised to
    /// preserve any overlap with W and PW, so R + W > N stays true.
    #[must_use]
    pub fn scaled_to_replicas(self, n: u8) -> Self {
        if n == self.n {
            return self;
        }
        let scale = |quorum| scale_quorum_to_replicas(quorum, self.n, n);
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

/// Scales a quorum from `from` replicas to `to` replicas. A majority stays a majority. A quorum of all
/// replicas stays one of all replicas if `from` is at least 3.
fn scale_quorum_to_replicas(quorum: u8, from: u8, to: u8) -> u8 {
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
    pub const fn from_counts(total: u8, primaries: u8) -> Self {
        Self::Count { total, primaries, inherited: None }
    }

    /// Returns the threshold of a read. The bucket supplies the numbers that the request leaves out.
    #[must_use]
    pub fn for_read(bucket: &BucketInfo, r: Option<u8>, pr: Option<u8>) -> Self {
        Self::from_request(bucket, true, r, pr)
    }

    /// Returns the threshold of a write. The bucket supplies the numbers that the request leaves out.
    #[must_use]
    pub fn for_write(bucket: &BucketInfo, w: Option<u8>, pw: Option<u8>) -> Self {
        Self::from_request(bucket, false, w, pw)
    }

    fn from_request(
        bucket: &BucketInfo,
        is_read: bool,
        total: Option<u8>,
        primaries: Option<u8>,
    ) -> Self {
        let settings = QuorumSettings::from_bucket(bucket);
        let own = Self::Count {
            total: total.unwrap_or(0),
            primaries: primaries.unwrap_or(0),
            inherited: Some(InheritedFromBucketFlags {
                settings,
                is_read,
                inherits_total: total.is_none(),
                inherits_primaries: primaries.is_none(),
            }),
        };
        own.with_bucket_defaults(settings)
    }

    /// Replaces the numbers inherited from the bucket with `settings`. Numbers set by the request are kept.
    #[must_use]
    pub const fn with_bucket_defaults(mut self, settings: QuorumSettings) -> Self {
        if let Self::Count { total, primaries, inherited: Some(inherited) } = &mut self {
            inherited.settings = settings;
            if inherited.inherits_total {
                *total = if inherited.is_read { settings.r } else { settings.w };
            }
            if inherited.inherits_primaries {
                *primaries = if inherited.is_read { settings.pr } else { settings.pw };
            }
        }
        self
    }

    /// Returns the threshold of a read that uses the bucket's settings.
    #[must_use]
    pub fn default_for_reads(bucket: &BucketInfo) -> Self {
        Self::configured_or_majority(bucket, Self::for_read(bucket, None, None))
    }

    /// Returns the threshold of a write that uses the bucket's settings.
    #[must_use]
    pub fn default_for_writes(bucket: &BucketInfo) -> Self {
        Self::configured_or_majority(bucket, Self::for_write(bucket, None, None))
    }

    fn configured_or_majority(bucket: &BucketInfo, configured: Self) -> Self {
        if mode::bucket_rules(bucket).has_tunable_quorums() { configured } else { Self::Majority }
    }

    /// Returns this threshold without PR or PW.
    pub(super) fn without_required_primaries(self) -> Self {
        match self {
            Self::Count { total, inherited, .. } => Self::Count {
                total,
                primaries: 0,
                inherited: inherited.map(|inherited| InheritedFromBucketFlags {
                    inherits_primaries: false,
                    ..inherited
                }),
            },
            Self::Overlapping { .. } | Self::Majority | Self::Half | Self::All => self,
        }
    }

    /// Returns a read threshold whose quorums overlap every majority, and every quorum of this write.
    #[must_use]
    pub fn overlapping_read_threshold(self) -> Self {
        match self {
            Self::Count { total, inherited, .. } => {
                let inherited = inherited.filter(|inherited| inherited.inherits_total);
                Self::Overlapping {
                    w: total,
                    bucket_n: inherited.map_or(0, |inherited| inherited.settings.n),
                }
            }
            Self::Overlapping { .. } | Self::Majority | Self::Half | Self::All => Self::All,
        }
    }

    /// Resolves the threshold for a site or ring with the given number of `replicas`.
    #[inline]
    pub(super) fn for_replica_count(self, replicas: u8) -> Self {
        match self {
            Self::Count { inherited: Some(inherited), .. } if inherited.settings.n != replicas => {
                self.with_bucket_defaults(inherited.settings.scaled_to_replicas(replicas))
            }
            Self::Overlapping { w, bucket_n } => {
                let unwritten =
                    replicas.saturating_sub(scale_quorum_to_replicas(w, bucket_n, replicas));
                Self::from_counts(unwritten.max(replicas / 2) + 1, 0)
            }
            Self::Count { .. } | Self::Majority | Self::Half | Self::All => self,
        }
    }

    pub(super) fn is_majority_of(self, owners: usize) -> bool {
        2 * self.votes_needed(owners) > owners
    }

    /// Returns the number of votes needed from a key with `owners` owners. A key without owners has
    /// no quorum.
    pub(super) fn votes_needed(self, owners: usize) -> usize {
        let requested = match self {
            Self::Count { total, primaries, .. } => total.max(primaries).into(),
            Self::Majority | Self::Overlapping { .. } => owners / 2 + 1,
            Self::Half => owners.div_ceil(2),
            Self::All => owners,
        };
        requested.min(owners).max(1)
    }

    /// Returns how many votes must come from the key's owners themselves, not from fallbacks (PR or PW).
    pub(super) fn primary_votes_needed(self, owners: usize) -> usize {
        match self {
            Self::Count { primaries, .. } => owners.min(primaries.into()),
            Self::Overlapping { .. } => 0,
            Self::Majority | Self::Half | Self::All => self.votes_needed(owners),
        }
    }
}
