//! The state of this node's copies, which decides whether they may count.
//!
//! Every read, write, vote, scan and transfer asks [`LocalCopies`] one of the questions in this file. The
//! result depends on the state of the whole data directory, and on that of the key's token range. Only the
//! folder `recovery` of `quorate-core` makes the [`transitions`]. Its `README.md` has the table of all states
//! and questions.

pub mod range_sets;
pub mod transitions;

use std::{collections::BTreeSet, ops::RangeInclusive};

use quorate_model::storage::{
    BucketId, RecordKey,
    lost_range::{LostTokenRange, is_in_lost_range},
};

/// How far the members have confirmed that the data directory is no copy or rollback. It advances in this
/// order, and may skip steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Registration {
    /// Too few members have confirmed the directory.
    #[default]
    Pending,
    /// A majority of this node's site has confirmed it, which lets the site work alone.
    AcceptedInSite,
    /// A majority of the voters, counting this node, has confirmed it.
    Accepted,
    /// A majority of the *other* members has confirmed it too, and of those in other zones. The process now
    /// creates dots under the directory's uuid instead of a temporary one.
    Complete,
    /// A member has rejected the directory. It is `Pending` again once its new uuid is on disk.
    Rejected,
}

/// What the cluster configuration says about this node's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Listing {
    /// This member is no voter, and does not join or leave with this directory.
    #[default]
    Outside,
    /// It joins or leaves the ring with this directory.
    Moving,
    /// It is a voter whose directory is not named yet, as in a new cluster.
    Unnamed,
    /// It is a voter with this directory.
    Named,
    /// It is a voter with another directory, so this one is a replacement.
    Replaced,
    /// The members have agreed that its directory is lost.
    Suspended,
}

/// The state of the whole data directory. Draining and a failed store can occur in any of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Lifecycle {
    #[default]
    Unregistered,
    Quarantining,
    Isolated,
    Rebuilding,
    ServingSite,
    Serving,
}

/// The state of this node's copies: that of the data directory, and of each token range with a gap.
#[derive(Debug, Default)]
pub struct LocalCopies {
    registration: Registration,
    listing: Listing,
    must_rebuild: bool,
    lifecycle: Lifecycle,
    /// The markers in the store, sorted. The following ranges are parts of these gaps.
    gaps: Vec<LostTokenRange>,
    /// True once the store has reported the gaps that it had at startup.
    knows_stored_gaps: bool,
    /// The gaps that a refill has seen or opened, and that therefore indicate no new loss.
    known_gaps: BTreeSet<LostTokenRange>,
    /// Where the indexes may lack entries, because this node may never have had the records.
    unindexed: Vec<LostTokenRange>,
    /// What no source had completely in the last pulls; `None` until that is certain.
    uncovered: Option<Vec<LostTokenRange>>,
    /// Where a strong key's record may be an outdated copy from a transfer.
    non_voting: Vec<LostTokenRange>,
    /// What no replica can restore. Unlike `uncovered`, this outlasts a new refill.
    lost: Vec<LostTokenRange>,
    /// Where writes no longer wait for the recovery of a record. Never in a strong bucket.
    abandoned: Vec<LostTokenRange>,
    /// The parts of `lost` that an operator has given up.
    accepted_loss: Vec<LostTokenRange>,
}

/// The questions of the table.
impl LocalCopies {
    /// May the node read its store and merge records into it?
    pub const fn may_store(&self) -> bool {
        !matches!(self.lifecycle, Lifecycle::Quarantining)
    }

    /// May a record that the node has stored count towards W, and be passed on to other replicas?
    ///
    /// In a rebuild, only once the members have suspended the old directory. Records that were merged before
    /// that are quarantined.
    pub fn may_acknowledge(&self) -> bool {
        match self.lifecycle {
            Lifecycle::Serving | Lifecycle::ServingSite | Lifecycle::Isolated => true,
            Lifecycle::Unregistered | Lifecycle::Quarantining => false,
            Lifecycle::Rebuilding => {
                matches!(self.listing, Listing::Suspended | Listing::Outside | Listing::Moving)
            }
        }
    }

    /// May a record that the node has count towards R? `is_alone` says that the node coordinates the read
    /// itself, with R = 1.
    pub fn may_serve_reads(&self, is_alone: bool) -> bool {
        (self.is_directory_current() || (is_alone && self.lifecycle == Lifecycle::Isolated))
            && !self.non_voting.contains(&LostTokenRange::WHOLE_STORE)
    }

    /// May the node claim that it has every record of these tokens, in `bucket` or else in all buckets?
    pub fn may_prove_absence(
        &self,
        bucket: Option<BucketId>,
        tokens: &RangeInclusive<u64>,
    ) -> bool {
        self.is_directory_current() && self.gaps_in(bucket, tokens).next().is_none()
    }

    /// May the node be a Paxos acceptor of this strong key, if it owns the key? `is_in_one_site` says whether
    /// all owners are in its site.
    pub fn may_vote(&self, key: &RecordKey, is_in_one_site: impl FnOnce() -> bool) -> bool {
        (self.lifecycle == Lifecycle::Serving
            || (self.lifecycle == Lifecycle::ServingSite && is_in_one_site()))
            && matches!(self.listing, Listing::Named | Listing::Moving)
            && !is_in_lost_range(&self.non_voting, key.bucket, key.token)
    }

    /// May the node serve a page of an index? `affects_index` says whether a range is in the index's bucket.
    pub fn may_query_index(&self, affects_index: impl Fn(LostTokenRange) -> bool) -> bool {
        self.is_directory_current() && !self.unindexed.iter().copied().any(affects_index)
    }

    /// May a write replace this key's unreadable record, without waiting for the other replicas' copies?
    pub fn may_skip_recovery(&self, key: &RecordKey) -> bool {
        is_in_lost_range(&self.abandoned, key.bucket, key.token)
    }

    /// May the node agree to purge tombstones?
    pub fn may_collect_garbage(&self) -> bool {
        self.lifecycle == Lifecycle::Serving
            && !matches!(self.listing, Listing::Replaced | Listing::Suspended)
    }

    /// May the node vote on the next cluster configuration, if it is a voter?
    pub const fn may_vote_on_config(&self) -> bool {
        self.is_registered() && !self.must_rebuild
    }
}

/// The reasons behind the results, for error messages, the status and recovery itself.
impl LocalCopies {
    /// True if the directory has every write that the node has acknowledged, except in its gaps.
    pub fn is_directory_current(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Serving | Lifecycle::ServingSite)
    }

    /// Returns how far the members have confirmed the directory.
    pub const fn registration(&self) -> Registration {
        self.registration
    }

    /// True if a majority of the voters has confirmed the directory.
    pub const fn is_registered(&self) -> bool {
        matches!(self.registration, Registration::Accepted | Registration::Complete)
    }

    /// True if a majority of the voters or of this site has confirmed the directory.
    pub const fn is_registered_in_site(&self) -> bool {
        self.is_registered() || matches!(self.registration, Registration::AcceptedInSite)
    }

    /// True if the directory is registered, and the configuration names no other one for this member.
    pub const fn is_trusted(&self) -> bool {
        self.is_registered()
            && matches!(self.listing, Listing::Named | Listing::Moving | Listing::Outside)
    }

    /// True if the configuration names this directory as that of a voter.
    pub const fn is_named(&self) -> bool {
        matches!(self.listing, Listing::Named)
    }

    /// True if this member is a voter whose directory the configuration has yet to name.
    pub const fn awaits_naming(&self) -> bool {
        matches!(self.listing, Listing::Unnamed)
    }

    /// True if the directory may lack records that the node has acknowledged.
    pub const fn must_rebuild(&self) -> bool {
        self.must_rebuild
    }

    /// True during a rebuild, and during the quarantine that precedes it.
    pub const fn is_rebuilding(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Rebuilding | Lifecycle::Quarantining)
    }

    /// True if the node serves although only its own site has confirmed the directory.
    pub const fn serves_only_its_site(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::ServingSite)
    }

    /// Returns the ranges in which the store may lack records, sorted.
    pub fn gaps(&self) -> &[LostTokenRange] {
        &self.gaps
    }

    /// Returns the gaps that overlap `tokens`, in `bucket` or else in any bucket.
    pub fn gaps_in(
        &self,
        bucket: Option<BucketId>,
        tokens: &RangeInclusive<u64>,
    ) -> impl Iterator<Item = LostTokenRange> {
        let (first, last) = (*tokens.start(), *tokens.end());
        self.gaps.iter().copied().filter(move |gap| {
            gap.overlaps(first, last) && bucket.is_none_or(|bucket| gap.affects_bucket(bucket))
        })
    }

    /// True if the store may have lost this key's record.
    pub fn has_gap_at(&self, key: &RecordKey) -> bool {
        is_in_lost_range(&self.gaps, key.bucket, key.token)
    }

    /// True if the store may have lost any record of this bucket.
    pub fn has_gap_in_bucket(&self, bucket: BucketId) -> bool {
        self.gaps.iter().any(|gap| gap.affects_bucket(bucket))
    }

    /// True if the store has lost its last commits, and that gap is still open.
    pub fn has_lost_commits(&self) -> bool {
        self.gaps.contains(&LostTokenRange::WHOLE_STORE)
    }

    /// Returns the parts of the gaps that no replica can restore.
    pub fn lost_ranges(&self) -> &[LostTokenRange] {
        &self.lost
    }

    /// Returns the lost ranges that an operator has given up, until they are closed.
    pub fn accepted_loss(&self) -> &[LostTokenRange] {
        &self.accepted_loss
    }

    /// True if the last pulls have found exactly these ranges uncovered.
    pub fn has_found_uncovered(&self, ranges: &[LostTokenRange]) -> bool {
        self.uncovered.as_deref() == Some(ranges)
    }

    /// True unless the store has newly lost this gap.
    pub fn is_known_gap(&self, gap: LostTokenRange) -> bool {
        self.known_gaps.contains(&gap)
    }
}
