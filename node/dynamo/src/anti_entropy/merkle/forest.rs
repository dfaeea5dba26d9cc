//! Keeps this node's in-memory Merkle trees consistent with its store.
//!
//! A leaf's hash is the sum of its records' hashes, so a completed write updates the leaf by adding the
//! difference between the record's new and old hash. Leaf hashes are stored together with the records, which
//! lets a restart restore the trees without reading the data (`persistence`).
//!
//! If there are no stored hashes, a background scan builds the trees, and peers receive no hashes until
//! it finishes. The scan then repeats indefinitely as an audit. It recomputes each leaf from the store,
//! and so also detects records that the store has lost.
//!
//! Writes continue during a scan. To keep the result exact, a key that is being written, or was written
//! after the scan began, contributes its last completed state instead of the scanned one.
//!
//! A corrupt record contributes a hash unique to this node, so that its leaf differs from every peer's.
//! A leaf whose hash is uncertain is scanned again.

mod persistence;
mod persistence_state;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, IoId, RecordKey, ScanBounds, ScanResult, Table,
        merkle_trie::{LeafRange, MerkleDepth, MerkleTrie},
    },
    versions::ContextMacKey,
};
use quorate_ring::{MemberId, NodeUuid, Placement};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    message::BucketId,
    replica::{CompletedRecordWrite, LocalRecord, Replica, merkle_hash::RecordHasher},
};

use self::persistence_state::{BATCH_LEAVES, PersistedHashes};
use super::leaf_set::LeafSet;

/// Maximum number of records in one page of a store scan.
const SCAN_PAGE_ITEMS_MAX: usize = 256;
/// Maximum number of bytes in one page of a store scan.
const SCAN_PAGE_BYTES_MAX: usize = 256 << 10;

/// A scan restarts if more keys than this are written while it runs, which bounds its memory.
const WRITES_DURING_SCAN_MAX: usize = 32_768;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanReason {
    /// The leaf has never been scanned.
    InitialBuild,
    /// The leaf must be scanned because its hash was not saved before a restart, or lacks the records
    /// of a new bucket.
    MissingHash,
    /// The hash of the leaf may be wrong.
    SuspectHash,
    /// The leaf is scanned by the routine background check of hashes against records.
    Audit,
}

#[derive(Debug)]
struct TreeScan {
    depth: MerkleDepth,
    io_id: IoId,
    reason: ScanReason,
    /// The Merkle leaves that this scan covers. The scan replaces a leaf's hash once it has read the
    /// whole leaf.
    span: LeafRange,
    /// The store key at which the requested page begins.
    start: Bytes,
    /// During a binary search for a corrupt disk block: the range of leaves that contains the first
    /// leaf whose records cannot be read.
    bisection: Option<LeafRange>,
    /// The hashes of the current page's records, and of the corrupt records in earlier pages.
    scanned_hashes: BTreeMap<RecordKey, u64>,
    /// Keys written since the page before, with the hashes of their latest states.
    written_hashes: BTreeMap<RecordKey, u64>,
    /// Set if the first leaf spans several pages: the last key read so far, and each bucket's hash of the
    /// records through that key, excluding `scanned_hashes`. Writes keep these hashes up to date.
    partial_leaf: Option<(RecordKey, BTreeMap<BucketId, u64>)>,
    /// True between two pages of one leaf.
    is_paused: bool,
}

/// How far a scan of Merkle leaves has got after one page of records.
enum ScanProgress {
    /// The scan's first leaf has more records after this one.
    Paused(RecordKey),
    /// The scan is locating corruption by binary search. This store command reads the next page.
    Bisecting(Command),
    /// The scan has read all leaves below `end`, except `unreadable_leaf`.
    Finished { end: u32, unreadable_leaf: Option<u32> },
}

impl TreeScan {
    /// Records that a record's hash has changed from `old`, if that is known. Returns false if the scan can
    /// no longer be exact, or would take too much memory.
    fn track_write_during_scan(
        &mut self,
        record_key: &RecordKey,
        old: Option<u64>,
        new: u64,
    ) -> bool {
        if !(self.span.first..self.span.end).contains(&self.depth.leaf_of_token(record_key.token)) {
            return true;
        }
        match &mut self.partial_leaf {
            Some((last, hashes))
                if record_key <= last && !self.scanned_hashes.contains_key(record_key) =>
            {
                let leaf_hash = hashes.entry(record_key.bucket).or_default();
                *leaf_hash = leaf_hash.wrapping_add(new).wrapping_sub(old.unwrap_or(0));
                old.is_some()
            }
            Some(_) | None => {
                self.written_hashes.insert(record_key.clone(), new);
                self.written_hashes.len() <= WRITES_DURING_SCAN_MAX
            }
        }
    }

    fn advance_past_page(&mut self, items: ScanResult<'_>, more: bool) -> ScanProgress {
        let last = items.as_ref().ok().and_then(|items| items.last());
        let search = match (last, self.bisection) {
            (Some((last, _)), search) if more || search.is_some() => {
                self.bisection = None;
                let key = RecordKey::parse_store_key(last);
                let end = key.as_ref().map_or_else(
                    || self.depth.leaf_count(),
                    |key| self.depth.leaf_of_token(key.token),
                );
                let Some(key) = key.filter(|_| end == self.span.first) else {
                    return ScanProgress::Finished { end, unreadable_leaf: None };
                };
                self.start = store_key_successor(last);
                return ScanProgress::Paused(key);
            }
            (None, Some(search)) if items.is_ok() => {
                LeafRange { first: middle_leaf(search), ..search }
            }
            (Some(_) | None, None) if items.is_ok() && !more => {
                let end = self.span.end;
                let unreadable_leaf = None;
                return ScanProgress::Finished { end, unreadable_leaf };
            }
            // The page contains corruption at an unknown place. Find the corrupt leaf by binary search:
            // list the first half of the span, and see whether that fails too.
            (_, Some(search)) => LeafRange { end: middle_leaf(search), ..search },
            (_, None) => LeafRange {
                first: RecordKey::parse_store_key(&self.start)
                    .map_or(0, |key| self.depth.leaf_of_token(key.token)),
                end: self.span.end,
            },
        };
        self.bisection = Some(search);
        if search.end - search.first == 1 {
            let end = search.end;
            let unreadable_leaf = Some(search.first);
            return ScanProgress::Finished { end, unreadable_leaf };
        }
        let before = LeafRange { end: middle_leaf(search), ..search };
        ScanProgress::Bisecting(scan_page_command(
            self.io_id,
            self.start.clone(),
            self.depth.leaf_start_key(before.end),
        ))
    }
}

/// Returns the middle leaf of a range of at least two Merkle leaves.
const fn middle_leaf(span: LeafRange) -> u32 {
    span.first + (span.end - span.first) / 2
}

/// What the Merkle tree's scan has found in one page of the store.
#[derive(Debug, Default)]
pub(crate) struct ScannedPageSummary {
    /// A store command to run immediately, to continue a binary search for corruption.
    pub(crate) next: Option<Command>,
    /// Number of leaves whose hashes were wrong.
    pub(crate) corrected_leaves: u64,
    /// The leaves whose earlier hashes were wrong or in doubt.
    pub(crate) suspect_span: Option<LeafRange>,
    /// The keys of records that are unreadable, or marked as possibly lacking writes.
    pub(crate) corrupt_keys: Vec<RecordKey>,
    /// The scanned records. Empty when only a single leaf is rescanned.
    pub(crate) records: Vec<(RecordKey, LocalRecord)>,
    /// True if the scan reached the end of the token space.
    pub(crate) is_pass_complete: bool,
}

/// This node's Merkle trees: one for each replica count (placement) that a bucket uses.
#[derive(Debug)]
pub struct MerkleForest {
    /// The uuid of this node's data directory, and its boot counter.
    process_id: (NodeUuid, u64),
    depth: MerkleDepth,
    hasher: RecordHasher,
    tries: LiteMap<Placement, MerkleTrie>,
    /// The placement (replica count) of each bucket whose records the tries include.
    placements: BTreeMap<BucketId, Placement>,
    /// The dropped buckets that may have records. The tries include those that are in `placements`.
    dropped: BTreeSet<BucketId>,
    /// The Merkle leaves with records of buckets that this node does not know yet, and the hash of the
    /// bucket catalogue when they were scanned. They are rescanned when the catalogue changes.
    unknown_buckets: Option<(u64, LeafSet)>,
    /// The initial scan has covered all Merkle leaves below this leaf number.
    built_until: u32,
    unhashed_leaves: LeafSet,
    suspect_leaves: LeafSet,
    /// The suspect leaves whose hashes are known not to match their records.
    wrong_leaves: LeafSet,
    /// The Merkle leaf at which the background check of hashes against records continues.
    audit_cursor: u32,
    scan: Option<TreeScan>,
    persisted: PersistedHashes,
}

impl MerkleForest {
    pub(crate) fn new(
        secret: &ContextMacKey,
        me: MemberId,
        process_id: (NodeUuid, u64),
        depth: MerkleDepth,
    ) -> Self {
        Self {
            process_id,
            depth,
            hasher: RecordHasher::new(secret, me),
            tries: LiteMap::new(),
            placements: BTreeMap::new(),
            dropped: BTreeSet::new(),
            unknown_buckets: None,
            built_until: 0,
            unhashed_leaves: LeafSet::default(),
            suspect_leaves: LeafSet::default(),
            wrong_leaves: LeafSet::default(),
            audit_cursor: 0,
            scan: None,
            persisted: PersistedHashes::default(),
        }
    }

    pub(crate) const fn depth(&self) -> MerkleDepth {
        self.depth
    }

    pub(crate) fn trie(&self, placement: Placement) -> Option<&MerkleTrie> {
        self.tries.get(&placement)
    }

    pub(crate) fn hasher(&mut self) -> &mut RecordHasher {
        &mut self.hasher
    }

    /// True once every leaf has been scanned.
    pub(crate) const fn is_built(&self) -> bool {
        self.built_until == self.depth.leaf_count()
    }

    /// True if the trie can be compared with a peer's: it is built, and includes no dropped bucket.
    pub fn is_trie_comparable(&self, placement: Placement) -> bool {
        let is_included = |bucket| self.placements.get(bucket) == Some(&placement);
        self.is_built() && !self.dropped.iter().any(is_included)
    }

    /// Returns a dropped bucket that may still have records.
    pub(crate) fn next_dropped_bucket(&self) -> Option<BucketId> {
        self.dropped.first().copied()
    }

    /// Forgets a dropped bucket, after the delete of its last record has completed.
    pub(crate) fn forget_dropped_bucket(&mut self, bucket: BucketId) {
        self.dropped.remove(&bucket);
        self.placements.remove(&bucket);
    }

    /// Returns true if no leaf waits for a rescan, so that the hashes cover all completed writes.
    pub(crate) fn are_all_leaves_current(&self) -> bool {
        self.is_built() && !self.has_leaves_to_scan() && self.unknown_buckets.is_none()
    }

    /// Like [`are_all_leaves_current`](Self::are_all_leaves_current), but ignores the leaves that are only
    /// [checked](Self::mark_for_check). Under load, there are always some.
    pub(crate) fn has_no_known_wrong_leaf(&self) -> bool {
        self.is_built()
            && self.unhashed_leaves.is_empty()
            && self.wrong_leaves.is_empty()
            && self.unknown_buckets.is_none()
    }

    /// Returns true if the store command with this I/O id belongs to the current scan.
    pub(crate) fn is_current_scan_io(&self, io_id: IoId) -> bool {
        let scan = self.scan.as_ref();
        scan.is_some_and(|scan| scan.io_id == io_id && !scan.is_paused)
    }

    /// True while a page of records is being read, or the stored hashes are being restored.
    pub(crate) fn is_scanning(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| !scan.is_paused) || self.is_loading_stored_hashes()
    }

    /// True if leaves wait to be scanned.
    pub(crate) fn has_leaves_to_scan(&self) -> bool {
        !self.is_built() || !self.unhashed_leaves.is_empty() || !self.suspect_leaves.is_empty()
    }

    pub(crate) const fn leaves_to_rescan_count(&self) -> usize {
        self.unhashed_leaves.len() + self.suspect_leaves.len()
    }

    /// Marks a leaf to be scanned again, because its hash does not match its records.
    pub(crate) fn mark_for_rescan(&mut self, leaf: u32) {
        self.mark_for_check(leaf);
        if !self.is_loading_stored_hashes() && leaf < self.built_until {
            self.wrong_leaves.insert(leaf);
        }
    }

    /// Marks a leaf to be scanned again, because its hash differed from a peer's although their keys agreed.
    /// The usual cause is a concurrent write.
    pub(crate) fn mark_for_check(&mut self, leaf: u32) {
        if self.is_loading_stored_hashes() {
            self.unhashed_leaves.insert(leaf);
        } else if leaf < self.built_until {
            self.suspect_leaves.insert(leaf);
        }
    }

    /// Moves the audit, the background check of hashes against records, to the leaf of a token. A page that
    /// the audit is still reading will be ignored.
    pub(crate) fn seek_audit_to_token(&mut self, token: u64) {
        self.audit_cursor = self.depth.leaf_of_token(token);
        self.scan.take_if(|scan| scan.reason == ScanReason::Audit);
    }

    /// Returns the token at which the current pass over all records continues.
    pub(crate) fn scan_resume_token(&self) -> u64 {
        let leaf = if self.is_built() { self.audit_cursor } else { self.built_until };
        self.depth.first_token_of_leaf(leaf).unwrap_or(0)
    }

    /// Updates the Merkle tries after a change of the bucket catalogue. Rebuilds them if a bucket has
    /// another placement, and rescans the leaves that held records of an unknown bucket.
    fn on_catalogue_changed(&mut self, catalogue: &Catalogue) {
        self.sync_bucket_placements(catalogue);
        let has_changed = |(seen, _): &mut (u64, LeafSet)| *seen != catalogue.catalogue_hash();
        if let Some((_, leaves)) = self.unknown_buckets.take_if(has_changed) {
            self.scan = None;
            let mut next = leaves.first_at_or_after(0);
            while let Some(leaf) = next {
                self.unhashed_leaves.insert(leaf);
                next = leaves.first_at_or_after(leaf + 1);
            }
        }
    }

    /// Notes the dropped buckets. Begins to rebuild the tries if a bucket has another placement now.
    fn sync_bucket_placements(&mut self, catalogue: &Catalogue) {
        let included = self.placements.keys().copied();
        self.dropped.extend(included.filter(|id| catalogue.is_dropped(*id)));
        let before = self.placements.len();
        self.placements.retain(|id, placement| bucket_stays_in_trie(catalogue, *id, *placement));
        if self.placements.len() < before {
            // Delete the stored hashes' seal, which would look valid again if the bucket were dropped.
            self.persisted.distrust_stored_hashes();
            // Reset only the scan's progress. The leaf hashes stay until the scan replaces them,
            // because they must equal the hashes on disk.
            self.unhashed_leaves = LeafSet::default();
            self.suspect_leaves = LeafSet::default();
            self.wrong_leaves = LeafSet::default();
            self.built_until = 0;
            self.audit_cursor = 0;
            self.scan = None;
        }
    }

    /// Returns the placement (replica count) of a record's bucket, which selects its Merkle tree. None
    /// if the bucket is unknown, or was dropped before the tries included it.
    fn tree_placement_for_bucket(
        &mut self,
        bucket: BucketId,
        leaf: u32,
        catalogue: &Catalogue,
    ) -> Option<Placement> {
        if catalogue.is_dropped(bucket) {
            self.dropped.insert(bucket);
            return self.placements.get(&bucket).copied();
        }
        if let Some(placement) = self.placements.get(&bucket) {
            return Some(*placement);
        }
        let Some(placement) = catalogue.placement(bucket) else {
            let unknown = || (catalogue.catalogue_hash(), LeafSet::default());
            self.unknown_buckets.get_or_insert_with(unknown).1.insert(leaf);
            self.persisted.outdated.insert(leaf);
            return None;
        };
        self.placements.insert(bucket, placement);
        self.persisted.unsealed_buckets.insert(bucket);
        Some(placement)
    }

    /// Updates the hash of the leaf that holds a changed record.
    fn on_record_changed(&mut self, change: &CompletedRecordWrite, catalogue: &Catalogue) {
        let CompletedRecordWrite { location, old, new } = change;
        let record_key = &location.key;
        let leaf = self.depth.leaf_of_token(record_key.token);
        let is_readable = !old.is_unreadable();
        let old = self.hasher.hash_prior_state(record_key, old);
        let new = self.hasher.hash_record(record_key, new);
        // Abandon a scan that cannot account for this write. It restarts later.
        self.scan.take_if(|scan| {
            !scan.track_write_during_scan(record_key, is_readable.then_some(old), new)
        });
        if self.built_until <= leaf {
            return;
        }
        if !is_readable {
            // The record's earlier contribution to the leaf hash is unknown, so rescan the leaf.
            self.mark_for_rescan(leaf);
        }
        if let Some(placement) = self.tree_placement_for_bucket(record_key.bucket, leaf, catalogue)
        {
            let trie = self.tries.entry(placement).or_default();
            trie.add_to_leaf_hash(leaf, new.wrapping_sub(old));
        } else {
            self.persisted.outdated.insert(leaf);
        }
    }

    /// Starts the next scan, and returns its first store command. Leaves that may be wrong or were
    /// never scanned come first; with `audit`, the routine audit follows. Returns `None` if there is
    /// nothing to scan.
    pub(crate) fn begin_scan(&mut self, io_id: IoId, audit: bool) -> Option<Command> {
        if self.is_scanning() {
            return None;
        }
        if let Some(scan) = &mut self.scan {
            scan.io_id = io_id;
            scan.is_paused = false;
            return Some(scan_page_command(
                io_id,
                scan.start.clone(),
                self.depth.leaf_start_key(scan.span.end),
            ));
        }
        let all = |first| LeafRange { first, end: self.depth.leaf_count() };
        let unhashed_leaves =
            self.unhashed_leaves.first_at_or_after(0).map(|leaf| (ScanReason::MissingHash, leaf));
        let again =
            || self.suspect_leaves.first_at_or_after(0).map(|leaf| (ScanReason::SuspectHash, leaf));
        let (reason, span) = match unhashed_leaves.or_else(again) {
            Some((reason, first)) => {
                let end = first + 1;
                (reason, LeafRange { first, end })
            }
            None if !self.is_built() => {
                (ScanReason::InitialBuild, self.limit_scan_span(all(self.built_until)))
            }
            None if audit => (ScanReason::Audit, all(self.audit_cursor)),
            None => return None,
        };
        let start = self.depth.leaf_start_key(span.first);
        let command = scan_page_command(io_id, start.clone(), self.depth.leaf_start_key(span.end));
        self.scan = Some(TreeScan {
            depth: self.depth,
            io_id,
            reason,
            span,
            start,
            bisection: None,
            scanned_hashes: BTreeMap::new(),
            written_hashes: BTreeMap::new(),
            partial_leaf: None,
            is_paused: false,
        });
        Some(command)
    }

    /// Shortens a span to limit how many leaf hashes one page replaces. After a change of depth, a long run
    /// of leaves may have hashes but no records.
    fn limit_scan_span(&self, span: LeafRange) -> LeafRange {
        let tries = self.tries.values();
        let ends = tries.filter_map(|trie| trie.nonzero_leaves(span).nth(BATCH_LEAVES));
        let end = ends.map(|(leaf, _)| leaf).min().unwrap_or(span.end);
        LeafRange { end, ..span }
    }

    /// Handles a page of the current scan, and updates the hashes of the leaves that it completes.
    pub(crate) fn on_page_scanned(
        &mut self,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
        replica: &Replica,
        catalogue: &Catalogue,
    ) -> ScannedPageSummary {
        let mut findings = ScannedPageSummary::default();
        let Some(mut active) = self.scan.take_if(|scan| scan.io_id == io_id) else {
            return findings;
        };
        if let Ok(items) = items {
            for (store_key, value) in items {
                self.process_scanned_record(
                    &mut active,
                    store_key,
                    value,
                    replica,
                    catalogue,
                    &mut findings,
                );
            }
        }
        let (end, unreadable_leaf) = match active.advance_past_page(items, more) {
            ScanProgress::Paused(last) => {
                self.pause_scan_within_leaf(&mut active, last, replica);
                self.scan = Some(active);
                return findings;
            }
            ScanProgress::Bisecting(command) => {
                findings.next = Some(command);
                self.scan = Some(active);
                return findings;
            }
            ScanProgress::Finished { end, unreadable_leaf } => (end, unreadable_leaf),
        };
        let span = LeafRange { first: active.span.first, end };
        let reason = active.reason;
        let corrected = self.replace_leaf_hashes(active, span, unreadable_leaf, replica, catalogue);
        match reason {
            ScanReason::InitialBuild => {
                self.built_until = end;
                self.audit_cursor = 0;
            }
            ScanReason::MissingHash => {}
            ScanReason::SuspectHash => findings.corrected_leaves = corrected,
            ScanReason::Audit => {
                findings.corrected_leaves = corrected;
                self.audit_cursor = end % self.depth.leaf_count();
            }
        }
        findings.is_pass_complete = end == self.depth.leaf_count()
            && matches!(reason, ScanReason::InitialBuild | ScanReason::Audit);
        let was_suspect = matches!(reason, ScanReason::InitialBuild | ScanReason::SuspectHash);
        findings.suspect_span = (was_suspect || findings.corrected_leaves > 0).then_some(span);
        self.unhashed_leaves.remove_span(span);
        self.suspect_leaves.remove_span(span);
        self.wrong_leaves.remove_span(span);
        findings
    }

    fn process_scanned_record(
        &mut self,
        scan: &mut TreeScan,
        store_key: &Bytes,
        value: &Bytes,
        replica: &Replica,
        catalogue: &Catalogue,
        findings: &mut ScannedPageSummary,
    ) {
        let Some(record_key) = RecordKey::parse_store_key(store_key) else {
            return;
        };
        let local_state = replica.decode_with_cache(&(&record_key).into(), value);
        let hash = self.hasher.hash_record(&record_key, &local_state);
        if catalogue.is_dropped(record_key.bucket) {
            scan.scanned_hashes.insert(record_key, hash);
            return;
        }
        let is_single = matches!(scan.reason, ScanReason::MissingHash | ScanReason::SuspectHash);
        if !is_single {
            findings.records.push((record_key.clone(), local_state.clone()));
        }
        if !is_single && local_state.may_lack_writes() {
            findings.corrupt_keys.push(record_key.clone());
        }
        scan.scanned_hashes.insert(record_key, hash);
    }

    /// Takes the current hashes of the scanned records that are not yet added to a leaf hash.
    fn take_record_hashes(
        &mut self,
        active: &mut TreeScan,
        span: LeafRange,
        replica: &Replica,
    ) -> BTreeMap<RecordKey, u64> {
        let mut states = std::mem::take(&mut active.scanned_hashes);
        states.append(&mut active.written_hashes);
        states.retain(|record_key, _| {
            (span.first..span.end).contains(&self.depth.leaf_of_token(record_key.token))
        });
        // For a key with a write in progress, hash its last completed state. The scan may have read
        // either state.
        for (record_key, local_state) in
            replica.durable_states_of_active_keys(self.depth.token_range_of_leaves(span))
        {
            let is_passed =
                active.partial_leaf.as_ref().is_some_and(|(last, _)| record_key <= last);
            if !is_passed || states.contains_key(record_key) {
                states.insert(
                    record_key.clone(),
                    self.hasher.hash_prior_state(record_key, &local_state),
                );
            }
        }
        states
    }

    /// Pauses a scan within its first leaf, and combines the hashes of the records up to `last`, so that
    /// memory use does not grow with a collection's size. Later pages pick up writes to later keys.
    fn pause_scan_within_leaf(&mut self, scan: &mut TreeScan, last: RecordKey, replica: &Replica) {
        let first = scan.span.first;
        let states = self.take_record_hashes(scan, LeafRange { first, end: first + 1 }, replica);
        let mut hashes = scan.partial_leaf.take().map_or_default(|(_, hashes)| hashes);
        for (record_key, hash) in states.into_iter().filter(|(record_key, _)| *record_key <= last) {
            // Keep a corrupt record separate: the write that repairs it may not know the hash to subtract.
            if hash == self.hasher.hash_corrupt_record(&record_key) {
                scan.scanned_hashes.insert(record_key, hash);
            } else {
                let leaf_hash = hashes.entry(record_key.bucket).or_default();
                *leaf_hash = leaf_hash.wrapping_add(hash);
            }
        }
        scan.partial_leaf = Some((last, hashes));
        scan.is_paused = true;
    }

    /// Replaces the leaf hashes in a span by those computed from the scanned records. Returns how many
    /// were wrong.
    fn replace_leaf_hashes(
        &mut self,
        mut active: TreeScan,
        span: LeafRange,
        unreadable_leaf: Option<u32>,
        replica: &Replica,
        catalogue: &Catalogue,
    ) -> u64 {
        let states = self.take_record_hashes(&mut active, span, replica).into_iter();
        let depth = self.depth;
        let states = states.map(|(record_key, hash)| {
            (depth.leaf_of_token(record_key.token), record_key.bucket, hash)
        });
        let partial_leaf = active.partial_leaf.into_iter().flat_map(|(_, hashes)| hashes);
        let partial_leaf = partial_leaf.map(|(bucket, leaf_hash)| (span.first, bucket, leaf_hash));
        let mut hashes: LiteMap<Placement, BTreeMap<u32, u64>> = LiteMap::new();
        for (leaf, bucket, hash) in states.chain(partial_leaf) {
            if let Some(placement) = self.tree_placement_for_bucket(bucket, leaf, catalogue)
                && hash != 0
            {
                let leaves = hashes.entry(placement).or_default();
                let leaf_hash = leaves.entry(leaf).or_default();
                *leaf_hash = leaf_hash.wrapping_add(hash);
            }
        }
        for placement in hashes.keys() {
            self.tries.entry(*placement).or_default();
        }
        if let Some(leaf) = unreadable_leaf {
            let hash = self.hasher.hash_unreadable_leaf(leaf);
            for placement in self.tries.keys() {
                let leaves = hashes.entry(*placement).or_default();
                let leaf_hash = leaves.entry(leaf).or_default();
                *leaf_hash = leaf_hash.wrapping_add(hash);
            }
        }
        let none = BTreeMap::new();
        let mut wrong = 0;
        for (placement, trie) in &mut self.tries {
            let expected = hashes.get(placement).unwrap_or(&none);
            let gone: Vec<u32> = trie
                .nonzero_leaves(span)
                .map(|(leaf, _)| leaf)
                .filter(|leaf| !expected.contains_key(leaf))
                .collect();
            let gone = gone.into_iter().map(|leaf| (leaf, 0));
            for (leaf, leaf_hash) in
                expected.iter().map(|(leaf, leaf_hash)| (*leaf, *leaf_hash)).chain(gone)
            {
                if trie.leaf_hash(leaf) != leaf_hash {
                    wrong += 1;
                    trie.set_leaf_hash(leaf, leaf_hash);
                    self.persisted.outdated.insert(leaf);
                }
            }
        }
        wrong
    }

    /// Checks the Merkle trees against the given records, which must be all stored records. Describes a
    /// difference, if there is one.
    pub(crate) fn verify_trees_against_records(
        &self,
        secret: &ContextMacKey,
        me: MemberId,
        objects: &[(Bytes, Bytes)],
        catalogue: &Catalogue,
    ) -> Option<String> {
        let mut hasher = RecordHasher::new(secret, me);
        let mut expected: LiteMap<Placement, MerkleTrie> = LiteMap::new();
        for (store_key, value) in objects {
            let key = RecordKey::parse_store_key(store_key)?;
            let placement = match self.placements.get(&key.bucket) {
                _ if !catalogue.is_dropped(key.bucket) => catalogue.placement(key.bucket)?,
                Some(placement) => *placement,
                None => continue,
            };
            let hash = hasher.hash_record(&key, &LocalRecord::decode(&key, value));
            expected
                .entry(placement)
                .or_default()
                .add_to_leaf_hash(self.depth.leaf_of_token(key.token), hash);
        }
        let empty = MerkleTrie::default();
        let all = self.depth.all_leaves();
        let placements: BTreeSet<&Placement> = self.tries.keys().chain(expected.keys()).collect();
        placements.into_iter().find_map(|placement| {
            let ours = self.tries.get(placement).unwrap_or(&empty);
            let expected = expected.get(placement).unwrap_or(&empty);
            let mut leaves = ours.nonzero_leaves(all).chain(expected.nonzero_leaves(all));
            let is_wrong = |leaf| {
                ours.leaf_hash(leaf) != expected.leaf_hash(leaf)
                    && !self.unhashed_leaves.contains(leaf)
            };
            let (leaf, _) = leaves.find(|(leaf, _)| is_wrong(*leaf))?;
            let actual = ours.leaf_hash(leaf);
            let correct = expected.leaf_hash(leaf);
            Some(format!("leaf {leaf} of {placement} is {actual:x}, stored is {correct:x}"))
        })
    }
}

/// True if a bucket's records still belong in the trie of `placement`. A dropped bucket's records stay until
/// they are deleted.
fn bucket_stays_in_trie(catalogue: &Catalogue, bucket: BucketId, placement: Placement) -> bool {
    catalogue.is_dropped(bucket) || catalogue.placement(bucket) == Some(placement)
}

fn scan_page_command(io_id: IoId, start: Bytes, end: Bytes) -> Command {
    Command::Scan {
        io_id,
        table: Table::Objects,
        bounds: ScanBounds::new(start, end, SCAN_PAGE_ITEMS_MAX, SCAN_PAGE_BYTES_MAX),
    }
}

#[cfg(test)]
mod tests;
