//! The engine of the simulator: a map that loses data in a crash as a disk would.
//!
//! The engine can undo commits that were not synced, so a crash keeps a random prefix of them.
//! Batches are atomic: a batch that was being written survives completely or not at all. The
//! simulator arms faults, and they take effect where a real disk would show them. All randomness
//! comes from the caller's generator.
//!
//! The engine also keeps the commit marker that real nodes store outside of their engine. So a crash that
//! takes synced commits (a corrupt journal) is detected on reopening, as it is on a real node.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use quorate_model::storage::{
    DATA_LOSS_MARKER_KEY, Table, UnreadableError, Write, lost_log_tail,
    lost_range::{LostTokenRange, MARKER_KEY_PREFIX},
    record_chunks,
    scan::{bucket_of_store_key, token_of_store_key},
};
use rand::Rng;

use crate::engine::{
    self, CommitError, Engine, EngineQuarantineReport, LostWritesReport, OpenReport, ScanBounds,
    StoreScanPage, SyncMode,
};

/// The engine can undo at least this many synced commits, to simulate a crash that corrupts the journal.
const UNDOABLE_SYNCED_COMMITS: usize = 64;

type TableMap = BTreeMap<Bytes, Bytes>;

/// An in-memory storage engine: the disk of a simulated node.
#[derive(Clone, Debug, Default)]
pub struct MemoryEngine {
    image: DiskImage,
    /// How to undo the latest commits, oldest first. The first `synced` of them are durable.
    undo: Vec<Vec<UndoEntry>>,
    synced: usize,
    /// The writes of a commit whose sync failed. Reads do not see them, but they may survive a crash.
    failed_commit: Option<Vec<Write>>,
    failure: Option<String>,
    faults: PendingInjectedFaults,
    /// Every lost token range since the engine was opened, including ranges that have been refilled.
    earlier_gaps: BTreeSet<LostTokenRange>,
}

/// The content of a data directory. A clone of it is a copy of the directory.
#[derive(Clone, Debug, Default)]
pub struct DiskImage {
    /// In the order of [`Table::ALL`].
    tables: [TableMap; Table::ALL.len()],
    unreadable: BTreeSet<(Table, Bytes)>,
    sequence: u64,
    commit_marker: u64,
    /// The copy of the `Meta` table that a real store keeps outside its log. Set only after a lost tail.
    saved_metadata: Option<TableMap>,
    bytes: u64,
}

impl DiskImage {
    /// Returns the value of `key` in this image's `Meta` table.
    pub fn metadata_value(&self, key: &[u8]) -> Option<&Bytes> {
        self.table(Table::Meta).get(key)
    }
}

#[derive(Clone, Debug)]
struct UndoEntry {
    table: Table,
    key: Bytes,
    before: Option<Bytes>,
}

/// Faults that the simulator has injected, and that have not taken effect yet.
#[derive(Clone, Debug, Default)]
struct PendingInjectedFaults {
    sync_fails: bool,
    full: bool,
    open_fails: bool,
    put: Option<InjectedPutFault>,
}

/// What a faulty disk does with a put that it acknowledges.
#[derive(Clone, Copy, Debug)]
enum InjectedPutFault {
    Lost,
    Misdirected,
}

/// A way to corrupt a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueCorruptionKind {
    /// Bits of the value flip; the engine does not notice.
    Flip,
    /// The value is truncated; the engine does not notice.
    Truncate,
    /// The key is deleted; the engine does not notice.
    Remove,
    /// A read of the key returns the value of another key; the engine does not notice.
    Misdirect,
    /// The engine notices: the key is unreadable until it is written again.
    Unreadable,
}

impl MemoryEngine {
    /// Creates an empty engine.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power cut: keeps all synced commits and a random prefix of the others.
    ///
    /// The engine must be [reopened](Self::reopen) before it is used again.
    pub fn simulate_power_cut(&mut self, rng: &mut impl Rng) {
        let unsynced = self.undo.len() - self.synced;
        let kept = random_below(rng, unsynced + 1);
        self.undo_commits_after(self.synced + kept);
        if let Some(writes) = self.failed_commit.take()
            && self.synced + unsynced == self.undo.len()
            && random_below(rng, 2) == 0
        {
            self.apply(&writes);
        }
        self.reset_process_state();
    }

    /// Simulates `kill -9`: the process ends, the operating system does not, and nothing is lost.
    pub fn simulate_process_kill(&mut self) {
        if let Some(writes) = self.failed_commit.take() {
            self.apply(&writes);
        }
        self.reset_process_state();
    }

    /// Simulates a power cut that also corrupts the journal: some of the last synced commits are
    /// lost too. Returns false if there was no synced commit to lose.
    pub fn crash_losing_synced_commits(&mut self, rng: &mut impl Rng) -> bool {
        let any = self.synced != 0;
        let kept = random_below(rng, self.synced.max(1));
        self.failed_commit = None;
        self.undo_commits_after(kept);
        self.reset_process_state();
        any
    }

    /// Like [`crash_losing_synced_commits`](Self::crash_losing_synced_commits), but the copy of the node's
    /// metadata survives, so that the store reopens with a gap.
    pub fn crash_losing_log_tail(&mut self, rng: &mut impl Rng) {
        self.undo_commits_after(self.synced);
        if self.image.commit_marker <= self.image.sequence {
            self.image.saved_metadata = Some(self.image.table(Table::Meta).clone());
        }
        self.crash_losing_synced_commits(rng);
    }

    /// Opens the engine again after a crash.
    pub fn reopen(&mut self) -> OpenReport {
        self.earlier_gaps = self.lost_token_ranges().collect();
        let mut opened = OpenReport::default();
        if std::mem::take(&mut self.faults.open_fails) {
            let commit_marker = self.image.commit_marker;
            self.image = DiskImage { commit_marker, ..DiskImage::default() };
            opened.quarantined = Some(EngineQuarantineReport {
                moved_to: "engine.refused-1".into(),
                reason: "simulated corruption".into(),
            });
        }
        let saved = self.image.saved_metadata.take();
        if self.image.sequence < self.image.commit_marker {
            let sequence = self.image.sequence;
            let commit_marker = self.image.commit_marker;
            let reason = format!(
                "the engine is at commit {sequence}, but its commit marker is at {commit_marker}"
            );
            self.image.put(
                Table::Meta,
                Bytes::from_static(DATA_LOSS_MARKER_KEY),
                Bytes::from(reason),
            );
            self.image.sequence = commit_marker;
            let found = self.image.table(Table::Meta);
            if let Some(writes) =
                saved.and_then(|saved| lost_log_tail::recovery_writes(found, &saved))
            {
                self.apply(&writes);
            }
        }
        self.image.commit_marker = self.image.sequence;
        self.reset_process_state();
        opened.sequence = self.image.sequence;
        opened.lost_writes =
            self.image.table(Table::Meta).get(DATA_LOSS_MARKER_KEY).map(|reason| {
                LostWritesReport { reason: String::from_utf8_lossy(reason).into_owned() }
            });
        opened
    }

    /// A copy of the directory as it is now, like a backup or a clone of the machine.
    pub fn snapshot(&self) -> DiskImage {
        self.image.clone()
    }

    /// Replaces the simulated data directory with an old copy, including its record of the last durable
    /// commit. The engine must be reopened.
    pub fn restore(&mut self, image: DiskImage) {
        *self = Self { image, ..Self::default() };
    }

    /// Makes the next sync fail. The commit may or may not survive the crash that has to follow.
    pub fn fail_next_sync(&mut self) {
        self.faults.sync_fails = true;
    }

    /// Sets whether every commit fails with [`CommitError::Full`].
    pub fn set_disk_full(&mut self, full: bool) {
        self.faults.full = full;
    }

    /// Makes the disk acknowledge the next put of an object without writing it.
    pub fn lose_next_put(&mut self) {
        self.faults.put = Some(InjectedPutFault::Lost);
    }

    /// Makes the disk write the next put of an object to a neighbouring key.
    pub fn misdirect_next_put(&mut self) {
        self.faults.put = Some(InjectedPutFault::Misdirected);
    }

    /// Makes the next [`reopen`](Self::reopen) quarantine the engine and start an empty one.
    pub fn quarantine_on_next_open(&mut self) {
        self.faults.open_fails = true;
    }

    /// Corrupts the stored value of a random object, and returns its key, if there is any.
    pub fn corrupt_random_key(
        &mut self,
        rng: &mut impl Rng,
        kind: ValueCorruptionKind,
    ) -> Option<Bytes> {
        let count = self.image.table(Table::Objects).len();
        let nth = random_below(rng, count.max(1));
        let key = self.image.table(Table::Objects).keys().nth(nth)?.clone();
        self.corrupt_key(rng, Table::Objects, &key, kind).then_some(key)
    }

    /// Corrupts the stored value of one key. Returns false if there was nothing to corrupt.
    pub fn corrupt_key(
        &mut self,
        rng: &mut impl Rng,
        table: Table,
        key: &Bytes,
        kind: ValueCorruptionKind,
    ) -> bool {
        let Some(value) = self.image.table(table).get(key).cloned() else {
            return false;
        };
        match kind {
            ValueCorruptionKind::Flip | ValueCorruptionKind::Truncate if value.is_empty() => {
                return false;
            }
            ValueCorruptionKind::Flip => {
                let mut bytes = value.to_vec();
                let at = random_below(rng, value.len());
                bytes[at] ^= 1 << random_below(rng, 8);
                self.image.put(table, key.clone(), Bytes::from(bytes));
            }
            ValueCorruptionKind::Truncate => {
                let len = random_below(rng, value.len());
                self.image.put(table, key.clone(), Bytes::copy_from_slice(&value[..len]));
            }
            ValueCorruptionKind::Remove => {
                self.image.delete(table, key);
            }
            ValueCorruptionKind::Misdirect => {
                let Some(other) = self.image.next_key_wrapping(table, key) else {
                    return false;
                };
                let value = self.image.table(table)[&other].clone();
                self.image.put(table, key.clone(), value);
            }
            ValueCorruptionKind::Unreadable => {
                self.image.unreadable.insert((table, key.clone()));
            }
        }
        true
    }

    /// Deletes the records in a range of tokens, and records the range as lost in the `Meta` table, as the
    /// real engine does with a corrupt block.
    pub fn simulate_lost_token_range(&mut self, gap: LostTokenRange) {
        let is_lost = |key: &&Bytes| {
            gap.overlaps(token_of_store_key(key), token_of_store_key(key))
                && gap.affects_bucket(bucket_of_store_key(key))
        };
        let lost = self.image.table(Table::Objects).keys().filter(is_lost).cloned();
        let table = Table::Objects;
        let mut writes: Vec<Write> = lost.map(|key| Write::Delete { table, key }).collect();
        let gaps = self.gaps_opened_by_loss(gap);
        self.earlier_gaps.extend(&gaps);
        writes.extend(gaps.into_iter().map(LostTokenRange::put_marker));
        self.apply(&writes);
        self.sync();
    }

    /// Returns the gaps that the loss of `range` would open. They are wider if it was lost before.
    #[must_use]
    pub fn gaps_opened_by_loss(&self, range: LostTokenRange) -> Vec<LostTokenRange> {
        range.cover_with_unrecorded_ranges(&self.earlier_gaps)
    }

    /// Makes all unreadable keys readable again, as at the end of a transient I/O error.
    pub fn clear_injected_read_errors(&mut self) {
        self.image.unreadable.clear();
    }

    /// Returns the token ranges that the `Meta` table records as lost.
    pub fn lost_token_ranges(&self) -> impl Iterator<Item = LostTokenRange> {
        let from = self.image.table(Table::Meta).range(Bytes::from_static(MARKER_KEY_PREFIX)..);
        from.map_while(|(key, _)| LostTokenRange::parse_marker_key(key))
    }

    /// Returns all keys of a table in order. Unlike a scan, this does not stop at an unreadable value.
    pub fn keys(&self, table: Table) -> impl Iterator<Item = &Bytes> {
        self.image.table(table).keys()
    }

    /// The number of commits that a power cut could lose now.
    pub fn unsynced_commit_count(&self) -> usize {
        self.undo.len() - self.synced
    }

    fn undo_commits_after(&mut self, kept: usize) {
        while kept < self.undo.len() {
            let commit = self.undo.pop().expect("longer than kept");
            for undo in commit.into_iter().rev() {
                match undo.before {
                    Some(value) => self.image.put(undo.table, undo.key, value),
                    None => self.image.delete(undo.table, &undo.key),
                };
            }
            self.image.sequence -= 1;
        }
    }

    /// Discards all state that exists only in a running process.
    fn reset_process_state(&mut self) {
        self.undo.clear();
        self.synced = 0;
        self.failed_commit = None;
        self.failure = None;
        let open_fails = self.faults.open_fails;
        self.faults = PendingInjectedFaults {
            open_fails,
            full: self.faults.full,
            ..PendingInjectedFaults::default()
        };
    }

    fn apply(&mut self, writes: &[Write]) {
        let mut commit = Vec::with_capacity(writes.len());
        for write in writes {
            let Some((table, key, value)) = self.apply_put_fault(write) else {
                continue;
            };
            if table == Table::Meta {
                self.earlier_gaps.extend(LostTokenRange::parse_marker_key(&key));
            }
            let before = match value {
                Some(value) => self.image.put(table, key.clone(), value),
                None => self.image.delete(table, &key),
            };
            commit.push(UndoEntry { table, key, before });
        }
        self.undo.push(commit);
        self.image.sequence += 1;
    }

    /// Returns the table, key and value that the disk really writes. A faulty disk may lose or
    /// misdirect a write.
    fn apply_put_fault(&mut self, write: &Write) -> Option<(Table, Bytes, Option<Bytes>)> {
        match write {
            Write::Put { table, key, value } => {
                let fault = self.faults.put.take_if(|_| *table == Table::Objects);
                let other = match fault {
                    Some(InjectedPutFault::Lost) => return None,
                    Some(InjectedPutFault::Misdirected) => {
                        self.image.next_key_wrapping(*table, key)
                    }
                    None => None,
                };
                let existing = || Some(self.image.table(*table).get_key_value(key)?.0.clone());
                let key = other.or_else(existing).unwrap_or_else(|| copy_bytes(key));
                Some((*table, key, Some(copy_bytes(value))))
            }
            Write::Delete { table, key } => Some((*table, key.clone(), None)),
        }
    }

    fn sync(&mut self) {
        let excess = self.undo.len().saturating_sub(UNDOABLE_SYNCED_COMMITS);
        if excess >= UNDOABLE_SYNCED_COMMITS {
            self.undo.drain(..excess);
        }
        self.synced = self.undo.len();
        self.image.commit_marker = self.image.sequence;
    }

    fn check_not_failed(&self) -> Result<(), CommitError> {
        self.failure.clone().map_or(Ok(()), |reason| Err(CommitError::Failed(reason)))
    }

    fn enter_sync_failed_state(&mut self) -> CommitError {
        let reason = String::from("sync failed: simulated I/O error");
        self.failure = Some(reason.clone());
        CommitError::Failed(reason)
    }
}

impl Engine for MemoryEngine {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, UnreadableError> {
        let value = self.image.table(table).get(key);
        if let Some(value) = value
            && self.image.is_unreadable(table, key)
        {
            return Err(UnreadableError {
                reason: format!("simulated corruption of {} B", value.len()),
            });
        }
        if value.is_none() && table == Table::Objects {
            self.lost_token_ranges().try_for_each(|gap| gap.check_key_not_lost(key))?;
        }
        Ok(value.map(|value| self.image.reassemble_chunks(table, key, value)))
    }

    fn scan(&self, table: Table, bounds: &ScanBounds) -> Result<StoreScanPage, UnreadableError> {
        if bounds.is_empty() || bounds.items_max == 0 {
            return Ok(StoreScanPage::default());
        }
        let end = Some(bounds.end.clone()).filter(|end| !end.is_empty());
        let range =
            (Bound::Included(bounds.start.clone()), end.map_or(Bound::Unbounded, Bound::Excluded));
        let entries = engine::reverse_if_descending_scan(
            self.image.table(table).range(range),
            bounds.reverse,
        );
        let matching = entries
            .filter(|(key, _)| table != Table::Objects || bounds.includes_bucket_of_key(key));
        engine::fill_key_value_page(bounds, matching.map(Ok), |(key, value)| {
            if self.image.is_unreadable(table, key) {
                let reason = "simulated corruption".into();
                return Err(UnreadableError { reason });
            }
            Ok(Some((key.clone(), self.image.reassemble_chunks(table, key, value))))
        })
    }

    fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), CommitError> {
        self.check_not_failed()?;
        if self.faults.full {
            return Err(CommitError::Full);
        }
        if persist == SyncMode::Now && std::mem::take(&mut self.faults.sync_fails) {
            self.failed_commit = Some(writes.to_vec());
            return Err(self.enter_sync_failed_state());
        }
        self.apply(writes);
        if persist == SyncMode::Now {
            self.sync();
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.check_not_failed()?;
        if self.synced < self.undo.len() && std::mem::take(&mut self.faults.sync_fails) {
            return Err(self.enter_sync_failed_state());
        }
        self.sync();
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        self.image.bytes
    }
}

impl DiskImage {
    fn table(&self, table: Table) -> &TableMap {
        &self.tables[table as usize - 1]
    }

    fn table_mut(&mut self, table: Table) -> &mut TableMap {
        &mut self.tables[table as usize - 1]
    }

    /// Returns a stored value, with its chunks if it is a record. Unreadable chunks are left out.
    fn reassemble_chunks(&self, table: Table, key: &[u8], value: &Bytes) -> Bytes {
        let get = |table, key: &[u8]| {
            let found = self.table(table).get(key).cloned();
            (!self.is_unreadable(table, key)).then_some(found).ok_or(())
        };
        let whole =
            (table == Table::Objects).then(|| record_chunks::reassemble(key, value.clone(), get));
        whole.and_then(Result::ok).flatten().unwrap_or_else(|| value.clone())
    }

    fn put(&mut self, table: Table, key: Bytes, value: Bytes) -> Option<Bytes> {
        if !self.unreadable.is_empty() {
            self.unreadable.remove(&(table, key.clone()));
        }
        self.bytes += (key.len() + value.len()) as u64;
        let len = key.len();
        let before = self.table_mut(table).insert(key, value);
        self.bytes -= before.as_ref().map_or(0, |before| (len + before.len()) as u64);
        before
    }

    fn delete(&mut self, table: Table, key: &Bytes) -> Option<Bytes> {
        if !self.unreadable.is_empty() {
            self.unreadable.remove(&(table, key.clone()));
        }
        let before = self.table_mut(table).remove(key);
        self.bytes -= before.as_ref().map_or(0, |before| (key.len() + before.len()) as u64);
        before
    }

    fn is_unreadable(&self, table: Table, key: &[u8]) -> bool {
        !self.unreadable.is_empty()
            && self.unreadable.contains(&(table, Bytes::copy_from_slice(key)))
    }

    /// The next key after `key`, or else the first one. Never `key` itself.
    fn next_key_wrapping(&self, table: Table, key: &Bytes) -> Option<Bytes> {
        let map = self.table(table);
        let after = map.range((Bound::Excluded(key.clone()), Bound::Unbounded)).next();
        let (other, _) = after.or_else(|| map.first_key_value())?;
        (other != key).then(|| other.clone())
    }
}

/// Copies bytes, so that a stored slice does not keep a whole network frame alive.
fn copy_bytes(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// A uniform number below `bound`, which must not be zero. The algorithm is fixed, so that seeds
/// stay reproducible.
fn random_below(rng: &mut impl Rng, bound: usize) -> usize {
    let wide = u128::from(rng.next_u64()) * bound as u128;
    usize::try_from(wide >> 64).expect("the product is below bound << 64")
}

#[cfg(test)]
mod tests {
    use rand_pcg::Pcg64Mcg;

    use super::*;

    fn put(key: &'static str, value: &'static str) -> Write {
        Write::Put { table: Table::Objects, key: key.into(), value: value.into() }
    }

    fn get(engine: &MemoryEngine, key: &str) -> Option<Bytes> {
        engine.get(Table::Objects, key.as_bytes()).unwrap()
    }

    fn with_synced_writes(writes: &[Write]) -> MemoryEngine {
        let mut engine = MemoryEngine::new();
        for write in writes {
            engine.commit(std::slice::from_ref(write), SyncMode::Now).unwrap();
        }
        engine
    }

    #[test]
    fn corrupt_journal_is_reported_until_cleared() {
        let mut engine = with_synced_writes(&[put("a", "1"), put("a", "2"), put("b", "1")]);
        assert!(engine.crash_losing_synced_commits(&mut Pcg64Mcg::new(1)));
        assert!(engine.reopen().lost_writes.is_some());
        assert_eq!(get(&engine, "b"), None);
        engine.simulate_process_kill();
        assert!(engine.reopen().lost_writes.is_some());
        let key = Bytes::from_static(DATA_LOSS_MARKER_KEY);
        engine.commit(&[Write::Delete { table: Table::Meta, key }], SyncMode::Now).unwrap();
        engine.simulate_power_cut(&mut Pcg64Mcg::new(1));
        assert_eq!(engine.reopen().lost_writes, None);
    }

    #[test]
    fn unopenable_engine_restarts_empty_and_reports_loss() {
        let mut engine = with_synced_writes(&[put("a", "1")]);
        engine.quarantine_on_next_open();
        engine.simulate_process_kill();
        let opened = engine.reopen();
        assert!(opened.quarantined.is_some() && opened.lost_writes.is_some());
        assert_eq!(get(&engine, "a"), None);
    }

    #[test]
    fn commit_with_failed_sync_may_or_may_not_survive_crash() {
        let mut found = BTreeSet::new();
        for seed in 0..32 {
            let mut engine = with_synced_writes(&[put("a", "1")]);
            engine.fail_next_sync();
            assert!(engine.commit(&[put("a", "2")], SyncMode::Now).is_err());
            assert!(engine.commit(&[put("a", "3")], SyncMode::Now).is_err());
            assert_eq!(get(&engine, "a"), Some("1".into()));
            engine.simulate_power_cut(&mut Pcg64Mcg::new(seed));
            assert_eq!(engine.reopen().lost_writes, None);
            found.extend(get(&engine, "a"));
        }
        assert_eq!(found, BTreeSet::from(["1".into(), "2".into()]));
    }

    #[test]
    fn restored_snapshot_reports_no_lost_writes() {
        let mut engine = with_synced_writes(&[put("a", "1")]);
        let backup = engine.snapshot();
        engine.commit(&[put("a", "2")], SyncMode::Now).unwrap();
        engine.restore(backup);
        assert_eq!(engine.reopen().lost_writes, None);
        assert_eq!(get(&engine, "a"), Some("1".into()));
    }

    #[test]
    fn injected_faults_lose_and_misdirect_puts() {
        let mut engine = with_synced_writes(&[put("a", "1"), put("b", "1")]);
        engine.lose_next_put();
        engine.commit(&[put("a", "2")], SyncMode::Now).unwrap();
        assert_eq!(get(&engine, "a"), Some("1".into()));
        engine.misdirect_next_put();
        engine.commit(&[put("a", "3")], SyncMode::Now).unwrap();
        assert_eq!(get(&engine, "a"), Some("1".into()));
        assert_eq!(get(&engine, "b"), Some("3".into()));
    }

    #[test]
    fn injected_corruption_affects_reads_until_overwritten() {
        let kinds = [
            ValueCorruptionKind::Flip,
            ValueCorruptionKind::Truncate,
            ValueCorruptionKind::Remove,
            ValueCorruptionKind::Misdirect,
            ValueCorruptionKind::Unreadable,
        ];
        for kind in kinds {
            let mut engine = with_synced_writes(&[put("a", "1"), put("b", "2")]);
            let mut rng = Pcg64Mcg::new(3);
            let key = engine.corrupt_random_key(&mut rng, kind).unwrap();
            let before: Bytes = if key == "a" { "1".into() } else { "2".into() };
            let after = engine.get(Table::Objects, &key);
            assert_ne!(after, Ok(Some(before)), "{kind:?}");
            engine.commit(&[put("a", "5"), put("b", "5")], SyncMode::Now).unwrap();
            assert_eq!(get(&engine, std::str::from_utf8(&key).unwrap()), Some("5".into()));
        }
        assert_eq!(
            MemoryEngine::new()
                .corrupt_random_key(&mut Pcg64Mcg::new(3), ValueCorruptionKind::Flip),
            None
        );
    }
}
