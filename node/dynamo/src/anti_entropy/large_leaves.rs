//! Limits the cost of comparing Merkle leaves that hold very many keys.
//!
//! All items of a collection share a token, and therefore a leaf, however deep the tree is. Listing a large
//! collection to find one differing item would cost too much, so a session treats such a leaf differently:
//!
//! - [`SubrangeSearch`] compares the hashes of *subranges* (runs of adjacent records), so that only the
//!   subranges that differ are listed.
//! - [`LargeLeaves`] decides, during one session, whether a differing leaf is listed, skipped or rescanned.
//! - [`LargeLeafBackoff`] makes the following sessions skip the leaves that were just compared.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_model::storage::{RecordKey, merkle_trie::MerkleDepth};
use quorate_runtime::{
    context::Cx,
    effect::observability_event::{CoveragePoint, Event},
    message::anti_entropy::{BatchLimits, KeyRange},
};

use super::merkle::collection_section_hashes::SectionHashIndex;

/// Comparing a large leaf by subranges reads all of it on both nodes, and a busy leaf nearly always differs.
/// The leaf is therefore skipped afterwards, for this multiple of the read time.
const LARGE_LEAF_BACKOFF_FACTOR: u32 = 20;
/// The maximum that one read contributes to a large leaf's backoff. A longer read is a disk stall, which does
/// not predict the cost of the next comparison, and must not be multiplied into a long repair delay.
const READ_TIME_CAP_FOR_BACKOFF: Duration = Duration::from_millis(100);

/// The comparison of one batch of leaves by subranges. It begins when a listing does not fit in one response.
#[derive(Debug, Default)]
pub(super) struct SubrangeSearch {
    /// Set if the keys after this one have yet to be compared by subranges.
    pub(super) cursor: Option<RecordKey>,
    /// The leaf in which each subrange ends. `None` until the first subranges have been compared.
    end_leaves: Option<Vec<u32>>,
}

/// Both nodes' hashes of the consecutive subranges that follow `after`.
pub(super) struct SubrangeHashes<'a> {
    pub(super) after: Option<RecordKey>,
    /// The last key and the local hash of each subrange. The batch's final subrange has no last key.
    pub(super) own: Vec<(Option<RecordKey>, u64)>,
    pub(super) theirs: &'a [u64],
}

impl SubrangeSearch {
    pub(super) const fn has_begun(&self) -> bool {
        self.end_leaves.is_some()
    }

    /// Adds the subranges whose hashes differ to `ranges`, the ranges whose keys are to be listed.
    pub(super) fn queue_differing(
        &mut self,
        hashes: SubrangeHashes<'_>,
        depth: MerkleDepth,
        limits: BatchLimits,
        ranges: &mut VecDeque<KeyRange>,
    ) {
        let SubrangeHashes { mut after, own, theirs } = hashes;
        // Each listed range costs a round trip, so coalesce differing subranges that lie close together.
        let mut joins_before = 0;
        for (at, (until, hash)) in own.into_iter().enumerate() {
            let leaf = until.as_ref().map(|end| depth.leaf_of_token(end.token));
            self.end_leaves.get_or_insert_default().extend(leaf);
            let after = std::mem::replace(&mut after, until.clone());
            if theirs.get(at) != Some(&hash) {
                match ranges.back_mut().filter(|_| at < joins_before) {
                    Some(range) => range.until = until,
                    None => ranges.push_back(KeyRange { after, until }),
                }
                joins_before = at + 2 + limits.subranges_listed / 4;
            }
        }
        self.cursor = after;
    }

    /// Returns the leaves that have turned out to be large: those in which several subranges end.
    fn large_leaves(&self) -> impl Iterator<Item = u32> {
        let runs = self.end_leaves.iter().flat_map(|leaves| leaves.chunk_by(u32::eq));
        runs.filter(|run| run.len() > 1).map(|run| run[0])
    }
}

/// What a session does with a leaf whose hashes differ.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeafAction {
    /// Compare the leaf's keys, as for any small leaf.
    List,
    Skip,
    /// The leaf's hash or a section's hash is wrong, so both nodes must recompute them.
    Rescan,
}

/// What one session knows about large leaves.
#[derive(Debug, Default)]
pub(super) struct LargeLeaves {
    /// The leaves to skip because they were compared recently. `None` in a repair requested by an operator.
    backed_off: Option<BTreeSet<u32>>,
    /// True if a differing leaf was skipped because of its backoff.
    has_skipped: bool,
    /// The large leaves that this session has compared by subranges.
    compared: BTreeSet<u32>,
    /// How long this node's store has read for the session.
    read_time: Duration,
    /// The difference between the two nodes' hashes, for each listed leaf with a large collection.
    hash_diffs: BTreeMap<u32, u64>,
    /// The entries of `hash_diffs` for leaves in which no differing key was found.
    unexplained_diffs: BTreeMap<u32, u64>,
    /// The leaves being rescanned because the next pass found the same unexplained difference.
    rescanned: BTreeSet<u32>,
}

impl LargeLeaves {
    pub(super) fn new(backed_off: Option<BTreeSet<u32>>) -> Self {
        Self { backed_off, ..Self::default() }
    }

    /// Decides what to do with a leaf that covers `tokens`, and whose hashes differ by `difference`.
    pub(super) fn choose_action(
        &mut self,
        leaf: u32,
        difference: u64,
        tokens: RangeInclusive<u64>,
        sections: &SectionHashIndex,
    ) -> LeafAction {
        if self.unexplained_diffs.get(&leaf) == Some(&difference) {
            return if self.rescanned.insert(leaf) { LeafAction::Rescan } else { LeafAction::Skip };
        }
        if let Some(backed_off) = &self.backed_off {
            if backed_off.contains(&leaf) {
                self.has_skipped = true;
                return LeafAction::Skip;
            }
            if self.compared.contains(&leaf) {
                return LeafAction::Skip;
            }
        }
        let has_large_collection = sections.boundaries_in_range(tokens).nth(1).is_some();
        if has_large_collection {
            self.hash_diffs.insert(leaf, difference);
        }
        LeafAction::List
    }

    /// Handles a leaf whose keys agree although its hashes differ. Rescanning a large collection costs too
    /// much, so the next pass first checks whether the difference persists. Returns false for other leaves.
    pub(super) fn defer_rescan(&mut self, leaf: u32) -> bool {
        let Some(difference) = self.hash_diffs.remove(&leaf) else {
            return false;
        };
        self.unexplained_diffs.insert(leaf, difference);
        true
    }

    /// Remembers the large leaves of a finished search, so that later passes and sessions skip them.
    pub(super) fn record_compared(&mut self, search: &SubrangeSearch) {
        self.compared.extend(search.large_leaves());
    }

    /// Counts one read of the local store towards the backoff.
    pub(super) fn record_read(&mut self, took: Duration) {
        self.read_time += took.min(READ_TIME_CAP_FOR_BACKOFF);
    }

    /// Fails if a large leaf may still hide a differing key, in which case the replicas are not known to be
    /// in sync.
    pub(super) fn check_all_compared(&self, cx: &mut Cx<'_>) -> Result<(), &'static str> {
        if !self.rescanned.is_empty() {
            return Err("the hashes of a large collection are being recomputed");
        }
        if self.has_skipped {
            cx.out.emit_event(Event::Covered(CoveragePoint::WideLeafSkipped));
            return Err(
                "a large collection differs, but was skipped because it was compared recently",
            );
        }
        Ok(())
    }
}

/// The large leaves that were recently compared with one peer, and the time until which they are skipped.
/// They share one backoff, so that a single session compares them all again.
#[derive(Debug, Default)]
pub(super) struct LargeLeafBackoff(Option<(BTreeSet<u32>, Instant)>);

impl LargeLeafBackoff {
    /// Returns the leaves that a session which starts at `now` must skip.
    pub(super) fn leaves_to_skip(&mut self, now: Instant) -> BTreeSet<u32> {
        self.0.take_if(|(_, until)| *until <= now);
        self.0.as_ref().map_or_default(|(leaves, _)| leaves.clone())
    }

    /// Adds the leaves that a session has compared, and prolongs the backoff by the cost of that session.
    pub(super) fn extend(&mut self, now: Instant, session: &LargeLeaves) {
        if !session.compared.is_empty() {
            let (leaves, until) = self.0.get_or_insert_with(|| (BTreeSet::new(), now));
            leaves.extend(&session.compared);
            *until = now.max(*until) + session.read_time * LARGE_LEAF_BACKOFF_FACTOR;
        }
    }
}
