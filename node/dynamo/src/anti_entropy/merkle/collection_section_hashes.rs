//! Divides large collections into hashed *sections*, so that anti-entropy does not have to read a whole
//! collection to find one difference.
//!
//! All items of a collection share a token, and therefore a Merkle leaf, however deep the tree is.
//! About one item in 512 is chosen as a *boundary* by the hash of its name, so all replicas choose the
//! same boundaries. A section starts after one boundary and ends with the next. Comparisons use the section's
//! hash, the sum of its items' hashes, instead of reading the items.
//!
//! A write updates the hash in memory and marks the stored hash as unknown. The hash is saved again once the
//! section has been idle for a while. Unknown hashes, such as those next to a new boundary, are recomputed in
//! the background; until then, comparisons read the section's items.
//!
//! Each stored hash records the preceding boundary, and is valid only if that boundary is the previous row.
//! Inserting a boundary thus automatically invalidates the hash of the section that it splits.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{
        Bound::{Excluded, Unbounded},
        RangeInclusive,
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        RecordKey, ScanBounds, ScanResult, Table, Write, lost_range::RecordLossEvent, merkle_format,
    },
};
use quorate_runtime::{
    background_throttle::BackgroundJob,
    context::Cx,
    derived_tables::{DerivedTable, MaintenanceTrigger, NextMaintenanceStep},
    replica::{CompletedRecordWrite, LocalRecord, PendingRecordWrite, merkle_hash::RecordHasher},
};

/// The most records or sections in one step of the background work.
const SCAN_PAGE_ITEMS_MAX: usize = 256;
const SCAN_PAGE_BYTES_MAX: usize = 256 << 10;
/// The pause between two rounds over the sections that are not saved.
const HASH_PERSIST_INTERVAL: Duration = Duration::from_secs(1);
/// Estimated memory use of a section, excluding its boundary key.
const SECTION_MEMORY_BYTES: usize = 200;
/// Memory limit for all sections. Beyond it, new boundaries are ignored, so sections grow longer.
const MEMORY_BYTES_MAX: usize = 32 << 20;

#[derive(Clone, Copy, Debug)]
struct SectionHashState {
    /// The sum of the hashes of its records, with all completed writes; `None` if it is unknown.
    hash: Option<u64>,
    /// An upper bound on the sequence number of the latest write staged in this section.
    last_write: u64,
}

/// The background store operation in progress.
#[derive(Debug, Default)]
enum PendingSectionIo {
    #[default]
    Idle,
    /// Hashes the section that ends at this key. Holds the hash of the pages read so far.
    Hashing(RecordKey, u64),
    Saving(Vec<RecordKey>),
    /// Deletes the row of a boundary whose item is gone.
    Removing(RecordKey),
}

/// The sections of all collections on this node.
#[derive(Debug)]
pub struct SectionHashIndex {
    hasher: RecordHasher,
    mean_items: u64,
    /// The sections, by their last key. The first section of a collection never has a hash.
    by_end: BTreeMap<RecordKey, SectionHashState>,
    bytes: usize,
    /// The sections whose hashes need to be recomputed or saved.
    unsaved: BTreeSet<RecordKey>,
    /// The last entry of `unsaved` that the current round has visited.
    cursor: Option<RecordKey>,
    task: PendingSectionIo,
    /// Where the next page of stored rows begins; `None` once all have been read.
    restore_from: Option<Bytes>,
    trusts_stored_hashes: bool,
    /// How many writes were staged, and how many of them have ended.
    writes_staged: u64,
    writes_ended: u64,
    /// `writes_ended` at the end of the last round. A section with a later write is not idle.
    idle_through_write: u64,
}

/// True if both keys have the same token and bucket. Such records are contiguous in the store.
fn is_same_collection(left: &RecordKey, right: &RecordKey) -> bool {
    (left.token, left.bucket) == (right.token, right.bucket)
}

/// Reads the first records from the store key `first` through the boundary `end`.
fn scan_to_section_end(first: Bytes, end: &RecordKey) -> NextMaintenanceStep {
    let bounds = ScanBounds::new(
        first,
        store_key_successor(&end.store_key()),
        SCAN_PAGE_ITEMS_MAX,
        SCAN_PAGE_BYTES_MAX,
    );
    let only = Some(end.bucket);
    NextMaintenanceStep::Scan(Table::Objects, ScanBounds { only_bucket: only, ..bounds })
}

impl SectionHashIndex {
    /// Creates an empty table, to be restored from disk. Sections hold `mean_items` items on average.
    pub(crate) fn new(hasher: RecordHasher, mean_items: usize) -> Self {
        Self {
            hasher,
            mean_items: mean_items as u64,
            by_end: BTreeMap::new(),
            bytes: 0,
            unsaved: BTreeSet::new(),
            cursor: None,
            task: PendingSectionIo::Idle,
            restore_from: Some(merkle_format::COLLECTION_SECTION_PREFIX.into()),
            trusts_stored_hashes: true,
            writes_staged: 0,
            writes_ended: 0,
            idle_through_write: 0,
        }
    }

    /// Returns the last key and the hash of the section that begins after `start`, if the hash is known.
    pub(crate) fn next_section_end_and_hash(&self, start: &RecordKey) -> Option<(&RecordKey, u64)> {
        let mut later = self.by_end.range(start..);
        later.next().filter(|(first, _)| *first == start)?;
        let (end, section) = later.next().filter(|(end, _)| is_same_collection(start, end))?;
        Some((end, section.hash?))
    }

    /// Returns the boundaries with these tokens.
    pub(crate) fn boundaries_in_range(
        &self,
        tokens: RangeInclusive<u64>,
    ) -> impl Iterator<Item = &RecordKey> {
        let later = self.by_end.range(RecordKey::token_lower_bound(*tokens.start())..);
        later.map(|(end, _)| end).take_while(move |end| tokens.contains(&end.token))
    }

    /// Schedules the sections in this range for rehashing, because records may be lost or corrupt.
    pub(crate) fn invalidate_range(&mut self, tokens: RangeInclusive<u64>) {
        self.trusts_stored_hashes = false;
        let ends: Vec<RecordKey> = self.boundaries_in_range(tokens).cloned().collect();
        for end in ends {
            self.invalidate_hash(end);
        }
    }

    fn is_boundary(&mut self, key: &RecordKey) -> bool {
        let hash = self.hasher.hash_stored_bytes(&key.key, &[]);
        hash.is_multiple_of(self.mean_items)
    }

    /// Returns the end of the section that has this key.
    fn section_end_for_key(&self, key: &RecordKey) -> Option<RecordKey> {
        let (end, _) = self.by_end.range(key..).next()?;
        is_same_collection(key, end).then(|| end.clone())
    }

    fn boundary_before(&self, key: &RecordKey) -> Option<&RecordKey> {
        let (start, _) = self.by_end.range(..key).next_back()?;
        is_same_collection(start, key).then_some(start)
    }

    fn boundary_after(&self, key: &RecordKey) -> Option<RecordKey> {
        let (end, _) = self.by_end.range((Excluded(key), Unbounded)).next()?;
        is_same_collection(key, end).then(|| end.clone())
    }

    /// Marks the section that ends at `end` as possibly changed by in-flight writes. Creates it if needed.
    fn mark_dirty(&mut self, end: RecordKey) -> &mut SectionHashState {
        if matches!(&self.task, PendingSectionIo::Hashing(read, _) if *read == end) {
            self.task = PendingSectionIo::Idle;
        }
        self.unsaved.insert(end.clone());
        let bytes = &mut self.bytes;
        let section = self.by_end.entry(end).or_insert_with_key(|end| {
            *bytes += SECTION_MEMORY_BYTES + end.key.len();
            SectionHashState { hash: None, last_write: 0 }
        });
        section.last_write = self.writes_staged;
        section
    }

    fn invalidate_hash(&mut self, end: RecordKey) {
        self.mark_dirty(end).hash = None;
    }

    /// Returns the row that marks the section's stored hash as unknown, to be written with the record.
    fn on_write_staged(&mut self, key: &RecordKey, is_removal: bool) -> Option<Write> {
        self.writes_staged += 1;
        if !key.bucket.is_sorted_bucket() {
            return None;
        }
        // During the restore, the key's section is unknown. Adding a boundary here invalidates its hash.
        let is_restoring = self.restore_from.is_some();
        let splits = is_restoring || (!is_removal && self.is_boundary(key));
        if splits && self.bytes < MEMORY_BYTES_MAX && !self.by_end.contains_key(key) {
            if let Some(split) = self.boundary_after(key) {
                self.invalidate_hash(split);
            }
            self.invalidate_hash(key.deep_copy());
        } else if is_restoring && !self.by_end.contains_key(key) {
            self.invalidate_range(key.token..=key.token);
            return Some(merkle_format::put_collection_section(key, None));
        }
        let end = self.section_end_for_key(key)?;
        let row = merkle_format::put_collection_section(&end, None);
        if is_removal && end == *key {
            // The scan of the section will notice that its boundary is gone.
            self.invalidate_hash(end);
        } else {
            self.mark_dirty(end);
        }
        Some(row)
    }

    /// Handles the end of the oldest staged write. `change` is `None` if a full disk has rejected it.
    fn on_oldest_staged_write_done(&mut self, change: Option<&CompletedRecordWrite>) {
        self.writes_ended += 1;
        let Some(CompletedRecordWrite { location, old, new }) = change else {
            return;
        };
        let key = &location.key;
        let Some(end) =
            key.bucket.is_sorted_bucket().then(|| self.section_end_for_key(key)).flatten()
        else {
            return;
        };
        if old.is_unreadable() {
            self.invalidate_hash(end);
        } else if let Some(SectionHashState { hash: Some(section_hash), .. }) =
            self.by_end.get_mut(&end)
        {
            let (old, new) =
                (self.hasher.hash_prior_state(key, old), self.hasher.hash_record(key, new));
            *section_hash = section_hash.wrapping_add(new).wrapping_sub(old);
        }
    }

    /// Takes one step of the background work. Returns `None` if the next may follow after a short pause.
    fn next_maintenance_step(
        &mut self,
        trigger: MaintenanceTrigger<'_>,
    ) -> Option<NextMaintenanceStep> {
        match (trigger, std::mem::take(&mut self.task)) {
            (MaintenanceTrigger::Due, _) => {
                return Some(match self.restore_from.clone() {
                    Some(from) => NextMaintenanceStep::Scan(
                        Table::Trees,
                        ScanBounds::new(
                            from,
                            Bytes::new(),
                            SCAN_PAGE_ITEMS_MAX,
                            SCAN_PAGE_BYTES_MAX,
                        ),
                    ),
                    None => self.save_or_hash_next_sections(),
                });
            }
            (MaintenanceTrigger::Scanned { page, more }, _) if self.restore_from.is_some() => {
                self.restore_saved_sections(page, more);
                return Some(NextMaintenanceStep::Wait(Duration::ZERO));
            }
            (
                MaintenanceTrigger::Scanned { page, more },
                PendingSectionIo::Hashing(end, section_hash),
            ) => {
                return self.add_page_to_hash(end, section_hash, page, more);
            }
            (MaintenanceTrigger::Written, PendingSectionIo::Removing(end)) => {
                self.by_end.remove(&end);
                self.unsaved.remove(&end);
                self.bytes -= SECTION_MEMORY_BYTES + end.key.len();
                if let Some(longer) = self.boundary_after(&end) {
                    self.invalidate_hash(longer);
                }
            }
            (MaintenanceTrigger::Rejected, PendingSectionIo::Saving(ends)) => {
                self.unsaved.extend(ends);
            }
            (
                MaintenanceTrigger::Scanned { .. }
                | MaintenanceTrigger::Written
                | MaintenanceTrigger::Rejected,
                _,
            ) => {}
        }
        None
    }

    fn restore_saved_sections(&mut self, page: ScanResult<'_>, more: bool) {
        for (key, value) in page.iter().flatten() {
            let row = merkle_format::parse_collection_section(key, value);
            let Some((end, known)) = row.filter(|(end, _)| !self.by_end.contains_key(end)) else {
                continue;
            };
            let before = self.boundary_before(&end).map(|start| &start.key);
            let known =
                known.filter(|(start, _)| self.trusts_stored_hashes && before == Some(start));
            self.mark_dirty(end.deep_copy()).hash =
                known.as_ref().map(|(_, section_hash)| *section_hash);
            if known.is_some() {
                self.unsaved.remove(&end);
            }
        }
        let last = page.iter().flatten().next_back().filter(|_| more);
        self.restore_from = last.map(|(key, _)| store_key_successor(key));
    }

    /// Saves the hashes of the next idle sections, or starts to compute a missing hash.
    fn save_or_hash_next_sections(&mut self) -> NextMaintenanceStep {
        let from = self.cursor.take().map_or(Unbounded, Excluded);
        let next = self.unsaved.range((from, Unbounded)).take(SCAN_PAGE_ITEMS_MAX);
        let next: Vec<RecordKey> = next.cloned().collect();
        if next.is_empty() {
            self.idle_through_write = self.writes_ended;
            return NextMaintenanceStep::Wait(HASH_PERSIST_INTERVAL);
        }
        let mut ends = Vec::new();
        let mut rows = Vec::new();
        for end in next {
            let section = self.by_end[&end];
            let start = self.boundary_before(&end);
            match start.zip(section.hash) {
                _ if self.idle_through_write < section.last_write => {}
                known @ Some(_) => {
                    rows.push(merkle_format::put_collection_section(&end, known));
                    self.unsaved.remove(&end);
                    ends.push(end.clone());
                }
                None if rows.is_empty() => {
                    // The first boundary of a collection is read only to see whether it exists.
                    let first = start.map_or_else(
                        || end.store_key(),
                        |start| store_key_successor(&start.store_key()),
                    );
                    self.cursor = Some(end.clone());
                    self.task = PendingSectionIo::Hashing(end.clone(), 0);
                    return scan_to_section_end(first, &end);
                }
                None => break,
            }
            self.cursor = Some(end);
        }
        self.task = PendingSectionIo::Saving(ends);
        NextMaintenanceStep::Write(rows)
    }

    /// Adds a page of a section's records to the `section_hash` of the earlier ones.
    fn add_page_to_hash(
        &mut self,
        end: RecordKey,
        mut section_hash: u64,
        page: ScanResult<'_>,
        more: bool,
    ) -> Option<NextMaintenanceStep> {
        let Ok(items) = page else {
            // The write that repairs the corruption will queue the section again.
            self.unsaved.remove(&end);
            return None;
        };
        for (store_key, value) in items {
            if let Some(key) = RecordKey::parse_store_key(store_key) {
                section_hash = section_hash
                    .wrapping_add(self.hasher.hash_record(&key, &LocalRecord::decode(&key, value)));
            }
        }
        let end_key = end.store_key();
        let last = items.last().map(|(key, _)| key);
        if let Some(last) = last.filter(|last| more && **last < end_key) {
            self.task = PendingSectionIo::Hashing(end.clone(), section_hash);
            return Some(scan_to_section_end(store_key_successor(last), &end));
        }
        if last != Some(&end_key) || !self.is_boundary(&end) {
            // Also invalidate the next row: deleting this one could make its outdated hash look valid.
            let longer = self.boundary_after(&end);
            let mut rows = vec![merkle_format::delete_collection_section(&end)];
            rows.extend(longer.map(|longer| merkle_format::put_collection_section(&longer, None)));
            self.task = PendingSectionIo::Removing(end);
            return Some(NextMaintenanceStep::Write(rows));
        }
        if self.boundary_before(&end).is_some() {
            self.by_end.get_mut(&end)?.hash = Some(section_hash);
        } else {
            self.unsaved.remove(&end);
        }
        None
    }
}

impl DerivedTable for SectionHashIndex {
    fn stage_rows(&mut self, _cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        batch.extend(self.on_write_staged(write.key, matches!(write.new, LocalRecord::Absent)));
    }

    fn on_write_finished(&mut self, _cx: &Cx<'_>, change: Option<&CompletedRecordWrite>) {
        self.on_oldest_staged_write_done(change);
    }

    fn invalidate(&mut self, _cx: &Cx<'_>, loss: RecordLossEvent) {
        self.invalidate_range(match loss {
            RecordLossEvent::Gap(gap) => gap.first..=gap.last,
            RecordLossEvent::Quarantine => 0..=u64::MAX,
        });
    }

    /// Nothing to write: the scans that build and correct the Merkle trees also invalidate the sections.
    fn invalidate_on_disk(&self, _loss: RecordLossEvent) -> Option<Write> {
        None
    }

    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        busy: Duration,
    ) -> NextMaintenanceStep {
        self.next_maintenance_step(trigger).unwrap_or_else(|| {
            NextMaintenanceStep::Wait(
                cx.governor.pause_after_step(BackgroundJob::AntiEntropy, busy),
            )
        })
    }
}

#[cfg(test)]
mod tests;
