//! All changes of [`LocalCopies`]. Only the folder `recovery` of `quorate-core` makes them, which
//! `tests/tidy` checks.

use quorate_model::storage::{data_dir_identity::Identity, lost_range::LostTokenRange};
use quorate_ring::{ClusterConfig, MemberId, NodeUuid};

use super::{Lifecycle, Listing, LocalCopies, Registration, range_sets::RangeSets};

/// The transitions of the whole directory.
impl LocalCopies {
    /// The configuration or the directory's identity has changed.
    pub fn relist(&mut self, config: &ClusterConfig, me: MemberId, identity: &Identity) {
        self.listing = match config.voter_data_dir_id(me) {
            Some(uuid) if uuid == identity.uuid => Listing::Named,
            Some(NodeUuid::ANY) => Listing::Unnamed,
            Some(NodeUuid::NONE) => Listing::Suspended,
            Some(_) => Listing::Replaced,
            None if config.paxos_acceptor_data_dir_id(me) == Some(identity.uuid) => Listing::Moving,
            None => Listing::Outside,
        };
        self.must_rebuild = match self.listing {
            // A node that is joining the ring fetches all its records anyway.
            Listing::Named | Listing::Moving => false,
            Listing::Outside => identity.rebuilding,
            // A new cluster of one member has acknowledged nothing.
            Listing::Unnamed => identity.rebuilding && config.voters.len() != 1,
            Listing::Replaced | Listing::Suspended => true,
        };
    }

    /// Members have confirmed the directory up to `level`. Returns true if that is an advance.
    pub fn confirm(&mut self, level: Registration) -> bool {
        let advances = self.registration < level;
        self.registration = self.registration.max(level);
        advances
    }

    /// A member has seen a newer state of the directory, or another process that uses it.
    pub const fn reject(&mut self) {
        self.registration = Registration::Rejected;
    }

    /// The new uuid of a rejected directory is on disk.
    pub const fn register_again(&mut self) {
        self.registration = Registration::Pending;
    }

    /// The node begins to set its records aside.
    pub const fn begin_quarantine(&mut self) {
        self.lifecycle = Lifecycle::Quarantining;
    }

    /// All records are set aside.
    pub fn end_quarantine(&mut self) {
        self.lifecycle = Lifecycle::Unregistered;
        self.abandoned.clear();
    }

    /// Derives the directory's state from the transitions above. `has_waited` says that the members have had
    /// time to respond. Returns true if the directory has just become current.
    pub fn settle(&mut self, has_waited: bool) -> bool {
        let was_current = self.is_directory_current();
        let is_rebuilding = self.must_rebuild || self.registration == Registration::Rejected;
        self.lifecycle = if !self.may_store() {
            Lifecycle::Quarantining
        } else if is_rebuilding && !self.is_registered() && !has_waited {
            // A member may have a newer configuration, in which the rebuild is complete.
            Lifecycle::Unregistered
        } else if is_rebuilding {
            Lifecycle::Rebuilding
        } else if self.is_registered() {
            Lifecycle::Serving
        } else if self.is_registered_in_site() {
            Lifecycle::ServingSite
        } else if has_waited && self.is_named() {
            // Any other directory may be an empty replacement.
            Lifecycle::Isolated
        } else {
            Lifecycle::Unregistered
        };
        self.is_directory_current() && !was_current
    }
}

/// The transitions of a token range, in the order in which they usually happen.
impl LocalCopies {
    /// The store lists its gaps. It does not record which of those from earlier processes were inherited.
    pub fn note_stored_gaps(&mut self, gaps: &[LostTokenRange]) {
        if !std::mem::replace(&mut self.knows_stored_gaps, true) {
            self.unindexed.extend(gaps);
        }
    }

    /// No source of a ring change or a rebuild had these ranges completely. Returns the parts that must still
    /// be stored as gaps.
    pub fn inherit(
        &mut self,
        sets: &RangeSets,
        uncovered: &[LostTokenRange],
    ) -> Vec<LostTokenRange> {
        self.unindexed = sets.union(&self.unindexed, uncovered);
        let inherited = sets.difference(uncovered, &self.gaps);
        self.known_gaps.extend(&inherited);
        inherited
    }

    /// The store has recorded a gap. Returns false if it was open already.
    pub fn open_gap(&mut self, gap: LostTokenRange) -> bool {
        let Err(at) = self.gaps.binary_search(&gap) else {
            return false;
        };
        self.gaps.insert(at, gap);
        self.non_voting.push(gap);
        true
    }

    /// The gaps or the configuration have changed, so the refill begins anew. Returns the new gaps. Earlier
    /// findings, and an operator's acceptance of them, do not apply there.
    pub fn begin_refill(&mut self, sets: &RangeSets) -> Vec<LostTokenRange> {
        let (old, new): (Vec<LostTokenRange>, Vec<LostTokenRange>) =
            self.gaps.iter().partition(|gap| self.is_known_gap(**gap));
        self.known_gaps = self.gaps.iter().copied().collect();
        self.unindexed = sets.intersection(&self.unindexed, &self.gaps);
        let unchanged = sets.difference(&old, &new);
        for ranges in [&mut self.lost, &mut self.accepted_loss] {
            *ranges = sets.intersection(ranges, &unchanged);
        }
        self.repeat_pulls();
        new
    }

    /// The last pulls may be outdated, and are repeated.
    pub fn repeat_pulls(&mut self) {
        self.uncovered = None;
    }

    /// No replica can restore these ranges, which is certain without further pulls.
    pub fn declare_lost(&mut self, sets: &RangeSets, ranges: &[LostTokenRange]) {
        self.lost = sets.union(&self.lost, ranges);
        self.abandon(sets, &self.lost.clone());
    }

    /// Every source has sent its records. The parts of the gaps that are not `uncovered` are covered.
    pub fn end_pulls(&mut self, uncovered: Vec<LostTokenRange>) {
        self.lost.clone_from(&uncovered);
        self.uncovered = Some(uncovered);
    }

    /// The records in `ranges` will not be recovered, so writes stop waiting for that. Strong keys in covered
    /// gaps may vote again.
    pub fn abandon(&mut self, sets: &RangeSets, ranges: &[LostTokenRange]) {
        self.abandoned = sets.without_strong_buckets(ranges);
        self.non_voting.clone_from(self.uncovered.as_ref().unwrap_or(&self.gaps));
    }

    /// An operator gives up the lost parts of `ranges`. Returns true if any of them was not given up before.
    pub fn accept_loss(&mut self, sets: &RangeSets, ranges: &[LostTokenRange]) -> bool {
        let accepted = sets.union(&self.accepted_loss, &sets.intersection(&self.lost, ranges));
        std::mem::replace(&mut self.accepted_loss, accepted) != self.accepted_loss
    }

    /// The gaps are being replaced by `remaining`, which are therefore no new loss.
    pub fn narrow_gaps(&mut self, remaining: impl IntoIterator<Item = LostTokenRange>) {
        self.known_gaps.extend(remaining);
    }

    /// The store has deleted the marker of a gap.
    pub fn close_gap(&mut self, gap: LostTokenRange) {
        self.gaps.retain(|open| *open != gap);
    }

    /// The records that the refill has fetched are no longer trusted, and neither are its findings.
    pub fn forget_refill(&mut self) {
        self.known_gaps.clear();
        self.uncovered = None;
        self.lost.clear();
        self.accepted_loss.clear();
    }
}
