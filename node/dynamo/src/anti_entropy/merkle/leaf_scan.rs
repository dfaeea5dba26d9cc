//! Lists the keys and version vectors in a set of Merkle leaves, and compares two such lists to find
//! the records that replicas must exchange.
//!
//! The in-memory tree has no keys, so listing requires a scan of the store. After a network partition,
//! almost every new key is in a different leaf, and a separate scan for each leaf would dominate the
//! repair time. One scan therefore covers several leaves when few unrelated records lie between them.

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{Command, IoId, RecordKey, ScanBounds, ScanResult, Table, merkle_trie::MerkleDepth},
};
use quorate_ring::Placement;
use quorate_runtime::{
    cluster::buckets::Catalogue,
    message::anti_entropy::{KeyRange, LeafKey, RecordSummary, SUBRANGES_PER_REQUEST_MAX},
    replica::{LocalRecord, merkle_hash::RecordHasher},
};

use super::collection_section_hashes::SectionHashIndex;

/// The most leaves that one page covers.
const PAGE_LEAVES_MAX: usize = 256;
const PAGE_ITEMS: usize = 256;
const PAGE_BYTES: usize = 512 << 10;
/// One scan covers several Merkle leaves only while it reads at most this many unwanted records per leaf.
const SKIPPED_RECORDS_PER_LEAF_MAX: usize = 4;
/// The initiator of a comparison hashes about this many bytes of records for one request.
const HASHED_BYTES_PER_REQUEST_MAX: usize = 16 << 20;

/// What a scan of Merkle leaves is for.
#[derive(Debug)]
pub(crate) enum LeafScanMode {
    /// Lists at most this many keys.
    Keys(usize),
    /// Splits the records into subranges of this many records, and hashes each subrange.
    OwnSubranges(usize),
    /// Hashes the subranges that the peer chose, given their last keys and the peer's records per subrange.
    PeerSubranges(Vec<Option<RecordKey>>, usize),
}

/// A scan that lists the keys and version vectors in some Merkle leaves, or hashes them by subrange.
#[derive(Debug)]
pub(crate) struct LeafScan {
    depth: MerkleDepth,
    placement: Placement,
    pub(crate) mode: LeafScanMode,
    /// The leaves to read, in ascending order.
    leaves: Vec<u32>,
    /// The first leaf of the current page, as an index into `leaves`.
    leaf_index: usize,
    /// Where the current page starts, if not at the edge of its first leaf.
    resume_key: Option<Bytes>,
    /// How many leaves the current page covers. It doubles with each page, up to `page_width_max`.
    page_width: usize,
    page_width_max: usize,
    until: Option<RecordKey>,
    pub(crate) entries: Vec<LeafKey>,
    /// The last key and the hash of each completed subrange.
    pub(crate) subranges: Vec<(Option<RecordKey>, u64)>,
    /// The hash of the current subrange so far.
    subrange_hash: u64,
    /// The number of records hashed, and their size in bytes.
    hashed_totals: (usize, usize),
    /// True if the scan has stopped before the end of its range.
    pub(crate) more: bool,
    /// True if corruption has kept the store from listing some keys.
    pub(crate) is_incomplete: bool,
    /// The keys of records that are unreadable, or marked as possibly lacking writes.
    pub(crate) corrupt_keys: Vec<RecordKey>,
}

impl LeafScan {
    /// Starts the scan. The caller must pass the returned command to the store.
    pub(crate) fn start(
        io_id: IoId,
        (depth, placement): (MerkleDepth, Placement),
        mut leaves: Vec<u32>,
        KeyRange { after, until }: KeyRange,
        mode: LeafScanMode,
        sections: &SectionHashIndex,
    ) -> (Self, Option<Command>) {
        let first = after.as_ref().map_or(0, |record_key| depth.leaf_of_token(record_key.token));
        let last =
            until.as_ref().map_or(u32::MAX, |record_key| depth.leaf_of_token(record_key.token));
        leaves.retain(|leaf| (first..=last).contains(leaf));
        let resumed = after.filter(|_| leaves.first() == Some(&first));
        let mut scan = Self {
            depth,
            placement,
            mode,
            leaves,
            leaf_index: 0,
            resume_key: None,
            page_width: 1,
            page_width_max: PAGE_LEAVES_MAX,
            until,
            entries: Vec::new(),
            subranges: Vec::new(),
            subrange_hash: 0,
            hashed_totals: (0, 0),
            more: false,
            is_incomplete: false,
            corrupt_keys: Vec::new(),
        };
        if let Some(after) = &resumed {
            let passed = scan.add_cached_section_hashes(sections, after).unwrap_or(after);
            scan.resume_key = Some(store_key_successor(&passed.store_key()));
        }
        let command = scan.next_page_command(io_id);
        (scan, command)
    }

    /// Returns the leaves that the current page covers.
    fn leaves_in_current_page(&self) -> &[u32] {
        &self.leaves[self.leaf_index..self.leaves.len().min(self.leaf_index + self.page_width)]
    }

    /// Returns the index of the key's leaf in `leaves_in_current_page`, or `Err` if the key lies between
    /// those leaves.
    fn leaf_index_for_key(&self, store_key: &Bytes) -> Result<usize, usize> {
        match store_key.first_chunk() {
            Some(token) if self.page_width > 1 => {
                let leaf = self.depth.leaf_of_token(u64::from_be_bytes(*token));
                self.leaves_in_current_page().binary_search(&leaf)
            }
            Some(_) | None => Ok(0),
        }
    }

    /// Returns the command for the next page. At the end of the range, closes the remaining subranges.
    fn next_page_command(&mut self, io_id: IoId) -> Option<Command> {
        let (Some(&first), Some(&last)) =
            (self.leaves_in_current_page().first(), self.leaves_in_current_page().last())
        else {
            if let LeafScanMode::OwnSubranges(_) = self.mode {
                self.close_subrange(None);
            }
            self.close_subranges_before(None);
            return None;
        };
        let until =
            self.until.as_ref().filter(|until| self.depth.leaf_of_token(until.token) == last);
        let end = until.map_or_else(
            || self.depth.leaf_start_key(last + 1),
            |until| store_key_successor(&until.store_key()),
        );
        if self.resume_key.as_ref() == Some(&end) {
            self.leaf_index = self.leaves.len();
            return self.next_page_command(io_id);
        }
        if !matches!(self.mode, LeafScanMode::Keys(_)) && self.has_reached_scan_limit() {
            self.more = true;
            return None;
        }
        Some(Command::Scan {
            io_id,
            table: Table::Objects,
            bounds: ScanBounds::new(
                self.resume_key.clone().unwrap_or_else(|| self.depth.leaf_start_key(first)),
                end,
                PAGE_ITEMS,
                PAGE_BYTES,
            ),
        })
    }

    /// Takes a page of the store. Returns the next store command, or `None` when the scan is complete.
    pub(crate) fn on_page_scanned(
        &mut self,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
        sections: &SectionHashIndex,
        hasher: &mut RecordHasher,
        catalogue: &Catalogue,
    ) -> Option<Command> {
        let Ok(items) = items else {
            // Retry a multi-leaf page one leaf at a time, so that corruption hides only its own leaf.
            if self.leaves_in_current_page().len() == 1 {
                self.is_incomplete = true;
                self.leaf_index += 1;
                self.resume_key = None;
            }
            self.page_width = 1;
            self.page_width_max = 1;
            return self.next_page_command(io_id);
        };
        let mut skipped = 0;
        // The records through this key are already covered by precomputed section hashes.
        let mut passed = Bytes::new();
        for (store_key, value) in items {
            if *store_key <= passed {
                continue;
            }
            if self.leaf_index_for_key(store_key).is_err() {
                skipped += 1;
            } else if self.has_reached_scan_limit() {
                self.more = true;
                return None;
            } else if let Some(record_key) = RecordKey::parse_store_key(store_key)
                && catalogue.placement(record_key.bucket) == Some(self.placement)
            {
                self.add_record(record_key.clone(), value, hasher);
                if let Some(end) = self.add_cached_section_hashes(sections, &record_key) {
                    passed = end.store_key();
                }
            }
        }
        let stop = items.last().filter(|_| more);
        let (finished, resumed) = match stop.map(|(key, _)| (self.leaf_index_for_key(key), key)) {
            None => (self.leaves_in_current_page().len(), None),
            Some((Ok(finished), key)) => (finished, Some(store_key_successor(key.max(&passed)))),
            Some((Err(finished), _)) => (finished, None),
        };
        self.leaf_index += finished;
        self.resume_key = resumed;
        if skipped > SKIPPED_RECORDS_PER_LEAF_MAX * finished {
            self.page_width_max = self.page_width.div_ceil(2);
        }
        self.page_width = self.page_width_max.min(2 * self.page_width);
        self.next_page_command(io_id)
    }

    fn has_reached_scan_limit(&self) -> bool {
        let (records, bytes) = self.hashed_totals;
        match self.mode {
            LeafScanMode::Keys(max) => max <= self.entries.len(),
            LeafScanMode::OwnSubranges(_) => {
                SUBRANGES_PER_REQUEST_MAX <= self.subranges.len()
                    || HASHED_BYTES_PER_REQUEST_MAX <= bytes
            }
            // Stop if this node has far more records than the peer: the hashes then differ anyway.
            LeafScanMode::PeerSubranges(_, each) => {
                2 * SUBRANGES_PER_REQUEST_MAX * each <= records
                    || 2 * HASHED_BYTES_PER_REQUEST_MAX <= bytes
            }
        }
    }

    /// Adds the precomputed hashes of the sections that follow `after`, to avoid reading their records.
    /// Returns the last key covered.
    fn add_cached_section_hashes<'a>(
        &mut self,
        sections: &'a SectionHashIndex,
        after: &RecordKey,
    ) -> Option<&'a RecordKey> {
        let mut passed: Option<&RecordKey> = None;
        while !self.has_reached_scan_limit()
            && let Some((end, hash)) = sections.next_section_end_and_hash(passed.unwrap_or(after))
        {
            let start = passed.unwrap_or(after);
            match &self.mode {
                LeafScanMode::Keys(_) => break,
                LeafScanMode::OwnSubranges(_) if self.subrange_hash != 0 => {
                    self.close_subrange(Some(start.clone()));
                    continue;
                }
                LeafScanMode::OwnSubranges(_) => self.subranges.push((Some(end.clone()), hash)),
                LeafScanMode::PeerSubranges(ends, _) => {
                    // The section must lie within one of the peer's subranges.
                    let mut open = ends.iter().skip(self.subranges.len()).map(Option::as_ref);
                    let around = open.find(|last| last.is_none_or(|last| start < last));
                    if around.is_none_or(|last| last.is_some_and(|last| last < end)) {
                        break;
                    }
                    self.add_to_subrange(end.clone(), hash, 0);
                }
            }
            passed = Some(end);
        }
        passed
    }

    fn add_record(&mut self, record_key: RecordKey, value: &Bytes, hasher: &mut RecordHasher) {
        let local_state = LocalRecord::decode(&record_key, value);
        if !matches!(self.mode, LeafScanMode::Keys(_)) {
            let hash = hasher.hash_record(&record_key, &local_state);
            return self.add_to_subrange(record_key, hash, value.len());
        }
        if local_state.may_lack_writes() {
            self.corrupt_keys.push(record_key.clone());
        }
        let summary = match &local_state {
            LocalRecord::Present(stored)
                if stored.record.version_set.version_vector().is_empty() =>
            {
                return;
            }
            LocalRecord::Present(stored) => RecordSummary::Record {
                vector: stored.record.version_set.version_vector().clone(),
                hash: hasher.hash_version_set(&record_key, &stored.record.version_set),
            },
            LocalRecord::Absent => return,
            LocalRecord::Unreadable => RecordSummary::Unreadable,
        };
        self.entries.push(LeafKey { record_key, summary });
    }

    fn add_to_subrange(&mut self, record_key: RecordKey, hash: u64, bytes: usize) {
        self.close_subranges_before(Some(&record_key));
        self.subrange_hash = self.subrange_hash.wrapping_add(hash);
        self.hashed_totals = (self.hashed_totals.0 + 1, self.hashed_totals.1 + bytes);
        if let LeafScanMode::OwnSubranges(each) = self.mode
            && (self.hashed_totals.0.is_multiple_of(each) || self.has_reached_scan_limit())
        {
            self.close_subrange(Some(record_key));
        }
    }

    /// Closes the peer's subranges that end before `record_key`, or all of them if it is `None`.
    fn close_subranges_before(&mut self, record_key: Option<&RecordKey>) {
        while let LeafScanMode::PeerSubranges(ends, _) = &self.mode
            && let Some(end) = ends.get(self.subranges.len())
            && record_key.is_none_or(|record_key| end.as_ref().is_some_and(|end| end < record_key))
        {
            self.close_subrange(end.clone());
        }
    }

    fn close_subrange(&mut self, end: Option<RecordKey>) {
        self.subranges.push((end, std::mem::take(&mut self.subrange_hash)));
    }
}

/// The records that two replicas must exchange to become equal.
#[derive(Debug, Default)]
pub(crate) struct KeyListDiff {
    /// Keys for which the peer has versions that we lack.
    pub(crate) pulls: Vec<RecordKey>,
    /// Keys for which we have versions that the peer lacks.
    pub(crate) pushes: Vec<RecordKey>,
    /// Number of keys that differ.
    pub(crate) keys: u64,
    /// Leaves in which a key differs.
    pub(crate) leaves: Vec<u32>,
}

/// Compares this node's and the peer's sorted key lists of the same Merkle leaves.
pub(crate) fn diff_key_lists(
    depth: MerkleDepth,
    ours: &[LeafKey],
    theirs: &[LeafKey],
) -> KeyListDiff {
    let mut diff = KeyListDiff::default();
    let mut a = ours.iter().peekable();
    let mut b = theirs.iter().peekable();
    loop {
        let order = match (a.peek(), b.peek()) {
            (Some(a), Some(b)) => a.record_key.cmp(&b.record_key),
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (None, None) => return diff,
        };
        let our = if order.is_le() { a.next() } else { None };
        let their = if order.is_ge() { b.next() } else { None };
        let Some(record_key) = our.or(their).map(|entry| &entry.record_key) else {
            return diff;
        };
        let (pull, push) = key_needs_pull_and_push(our, their);
        if !pull && !push {
            continue;
        }
        diff.keys += 1;
        let leaf = depth.leaf_of_token(record_key.token);
        if diff.leaves.last() != Some(&leaf) {
            diff.leaves.push(leaf);
        }
        if pull {
            diff.pulls.push(record_key.clone());
        }
        if push {
            diff.pushes.push(record_key.clone());
        }
    }
}

/// Returns whether a key has to be pulled, and whether it has to be pushed. A record that the other
/// node's version vector covers is not sent.
fn key_needs_pull_and_push(our: Option<&LeafKey>, their: Option<&LeafKey>) -> (bool, bool) {
    let readable = |entry: Option<&LeafKey>| match entry.map(|entry| &entry.summary) {
        Some(RecordSummary::Record { vector, hash }) => Some((vector.clone(), *hash)),
        Some(RecordSummary::Unreadable) | None => None,
    };
    match (readable(our), readable(their)) {
        (None, None) => (false, false),
        (None, Some(_)) => (true, false),
        (Some(_), None) => (false, true),
        (Some((_, ours)), Some((_, theirs))) if ours == theirs => (false, false),
        (Some((ours, _)), Some((theirs, _))) => {
            let above = ours.dominates(&theirs);
            let below = theirs.dominates(&ours);
            // Transfer from the node whose version vector is ahead. If the version vectors are
            // concurrent, or equal although the versions differ, transfer in both directions.
            let is_unordered = ours.has_placeholder_actor();
            (!above || below || is_unordered, !below || above || is_unordered)
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::{
        storage::{BucketId, UnreadableError},
        versions::{Actor, ContextMacKey, Dot, VersionVector},
    };
    use quorate_ring::{MemberId, NodeUuid};

    use super::*;

    fn entry(key: u8, counters: &[(u8, u64)], hash: u64) -> LeafKey {
        let mut vector = VersionVector::new();
        for (uuid, n) in counters {
            let uuid = NodeUuid::new(u128::from(*uuid));
            let actor = Actor { uuid, epoch: 1 };
            vector.insert(Dot { actor, n: *n });
        }
        LeafKey {
            record_key: RecordKey {
                token: u64::from(key) << 56,
                bucket: BucketId(1),
                key: Bytes::copy_from_slice(&[key]),
            },
            summary: RecordSummary::Record { vector, hash },
        }
    }

    fn unreadable(key: u8) -> LeafKey {
        let summary = RecordSummary::Unreadable;
        LeafKey { summary, ..entry(key, &[], 0) }
    }

    fn keys(record_keys: &[RecordKey]) -> Vec<u8> {
        record_keys.iter().map(|record_key| record_key.key[0]).collect()
    }

    #[test]
    fn diff_pulls_and_pushes_by_version_vector_order() {
        let ours = [
            entry(1, &[(1, 1)], 1),
            entry(2, &[(1, 1)], 2),
            entry(3, &[(1, 2)], 3),
            entry(4, &[(1, 1)], 4),
            entry(6, &[(1, 1), (2, 1)], 6),
            entry(8, &[(1, 1)], 8),
            unreadable(9),
        ];
        let theirs = [
            entry(1, &[(1, 1)], 1),
            entry(3, &[(1, 1)], 33),
            entry(4, &[(1, 1), (2, 1)], 44),
            entry(5, &[(1, 1)], 5),
            entry(6, &[(1, 1), (3, 1)], 66),
            entry(8, &[(1, 1)], 88),
            entry(9, &[(1, 1)], 9),
        ];
        let diff = diff_key_lists(MerkleDepth::MIN, &ours, &theirs);
        assert_eq!(keys(&diff.pulls), [4, 5, 6, 8, 9]);
        assert_eq!(keys(&diff.pushes), [2, 3, 6, 8]);
        assert_eq!(diff.keys, 7);
        let back = diff_key_lists(MerkleDepth::MIN, &theirs, &ours);
        assert_eq!(keys(&back.pulls), keys(&diff.pushes));
        assert_eq!(keys(&back.pushes), keys(&diff.pulls));
    }

    /// Lists `leaves` in a store that has `each` records in each of its first 2,000 leaves, and cannot read
    /// leaf `corrupt`. Returns the keys, and how many commands and records that took.
    fn list(
        leaves: &[u32],
        each: u64,
        corrupt: u32,
        width: usize,
    ) -> (Vec<RecordKey>, usize, usize) {
        let catalogue = Catalogue::with_default_bucket(3);
        let bucket = catalogue.find("default").unwrap().id;
        let placement = Placement::new(3);
        let mut hasher = RecordHasher::new(&ContextMacKey::new([1; 32]), MemberId::new(1));
        let tokens = (0..2_000).flat_map(|leaf| {
            (0..each).map(move |at| MerkleDepth::MIN.first_token_of_leaf(leaf).unwrap() + at)
        });
        let store: Vec<Bytes> =
            tokens.map(|token| RecordKey::new(token, bucket, Bytes::new()).store_key()).collect();
        let sections = SectionHashIndex::new(
            RecordHasher::new(&ContextMacKey::new([1; 32]), MemberId::new(1)),
            1,
        );
        let range = KeyRange::default();
        let mode = LeafScanMode::Keys(usize::MAX);
        let (mut scan, mut next) = LeafScan::start(
            IoId(1),
            (MerkleDepth::MIN, placement),
            leaves.to_vec(),
            range,
            mode,
            &sections,
        );
        scan.page_width_max = width;
        let mut commands = 0;
        let mut records = 0;
        while let Some(Command::Scan { io_id, bounds, .. }) = next {
            let [start, end] =
                [&bounds.start, &bounds.end].map(|edge| store.partition_point(|key| key < edge));
            let page = store[start..end].iter().take(bounds.items_max);
            let page: Vec<_> = page.map(|key| (key.clone(), Bytes::new())).collect();
            commands += 1;
            records += page.len();
            let has_more = start + page.len() < end;
            let is_corrupt =
                (bounds.start..bounds.end).contains(&MerkleDepth::MIN.leaf_start_key(corrupt));
            let items =
                if is_corrupt { Err(UnreadableError { reason: String::new() }) } else { Ok(page) };
            next =
                scan.on_page_scanned(io_id, &items, has_more, &sections, &mut hasher, &catalogue);
        }
        assert_eq!(scan.is_incomplete, leaves.contains(&corrupt));
        let keys = scan.entries.into_iter().map(|entry| entry.record_key);
        (keys.collect(), commands, records)
    }

    #[test]
    #[ignore = "second tier"]
    fn multi_leaf_pages_list_same_keys_with_fewer_scans() {
        for (step, each) in [(1, 1), (2, 1), (3, 0), (1, 100), (2, 3), (50, 1), (7, 40)] {
            let leaves: Vec<u32> = (0..2_000).step_by(step).collect();
            for corrupt in [700, 701, 5_000] {
                let (keys, commands, records) = list(&leaves, each, corrupt, 1);
                assert_eq!(commands, leaves.len());
                let (same, fewer, more) = list(&leaves, each, corrupt, 256);
                assert_eq!(keys, same);
                assert!(
                    more <= records + SKIPPED_RECORDS_PER_LEAF_MAX * leaves.len() + 2 * PAGE_ITEMS
                );
                assert!(corrupt < 2_000 || step > 3 || each > 3 || fewer * 20 < commands);
            }
        }
    }

    #[test]
    fn diff_skips_record_unreadable_on_both_replicas() {
        let diff = diff_key_lists(MerkleDepth::MIN, &[unreadable(1)], &[unreadable(1)]);
        assert_eq!(diff.keys, 0);
    }
}
