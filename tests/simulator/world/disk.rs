//! A node's disk: the product's store worker with its in-memory engine, and simulated time.
//!
//! All store commands that wait when a commit begins share it, as in the product's store thread. They are
//! executed when the commit ends. After a crash before that moment, the seed decides whether they are lost,
//! or were written and not synced. In the latter case, the engine keeps them or discards them.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
};

use bytes::Bytes;
use quorate_model::storage::{
    Command, Completion, Table, Write,
    lost_range::LostTokenRange,
    record_chunks,
    stale_record_quarantine::{META_IN_PROGRESS_KEY, QUARANTINE_PREFIX},
};
use quorate_store::{
    CommitWorker, Durability, Engine, MemoryEngine, OpenReport, ScanBounds, SyncMode,
    memory::{DiskImage, ValueCorruptionKind},
};
use rand::SeedableRng;
use rand_pcg::Pcg64Mcg;

use crate::{
    options::DiskOptions,
    world::{Event, rng::Rng},
};

/// How many times longer operations take on a disk with the slow-disk fault.
const SLOWDOWN: u64 = 40;

/// One disk.
#[derive(Debug)]
pub struct Disk {
    worker: CommitWorker<MemoryEngine>,
    options: DiskOptions,
    waiting: VecDeque<Command>,
    commit_group: Vec<Command>,
    slow: bool,
    hangs: bool,
    /// The simulator events of hanging disk reads, which are held back until the fault ends.
    hung_reads: Vec<Event>,
    full: bool,
    slow_commits: u64,
    /// How many values reads and scans have returned, of any table.
    pub values_read: usize,
    /// The simulated time at which the node learns of the last finished commit.
    last_completion_at: u64,
    deleted_keys: BTreeSet<Bytes>,
    /// Hints deleted since the last call of `take_deleted_hints`, with their contents.
    deleted_hints: Vec<(Bytes, Bytes)>,
    /// Records deleted since the last call of `take_deleted_records`, with their contents, except those
    /// deleted in a crash.
    deleted_records: Vec<(Bytes, Bytes)>,
    rng: Rng,
    engine_rng: Pcg64Mcg,
}

impl Disk {
    /// Returns an empty disk.
    #[must_use]
    pub fn new(options: DiskOptions, mut rng: Rng) -> Self {
        let engine_rng = Pcg64Mcg::seed_from_u64(rng.next_u64());
        Self {
            worker: CommitWorker::new(MemoryEngine::new(), Durability::Sync),
            options,
            waiting: VecDeque::new(),
            commit_group: Vec::new(),
            slow: false,
            hangs: false,
            hung_reads: Vec::new(),
            full: false,
            slow_commits: 0,
            values_read: 0,
            last_completion_at: 0,
            deleted_keys: BTreeSet::new(),
            deleted_hints: Vec::new(),
            deleted_records: Vec::new(),
            rng,
            engine_rng,
        }
    }

    /// Executes a read or a scan. It does not see writes that are not committed.
    pub fn read(&mut self, command: Command) -> Vec<Completion> {
        self.values_read += command.point_read_count();
        let completions = self.worker.execute_command_group([command]);
        if let [Completion::Scanned { items: Ok(items), .. }] = &completions[..] {
            self.values_read += items.len();
        } else if matches!(completions[..], [Completion::Scanned { .. }])
            && self.synced(Table::Meta, META_IN_PROGRESS_KEY).is_some()
        {
            // The quarantine is blocked on this failed scan, and no write can repair the record meanwhile.
            self.worker.engine_mut().clear_injected_read_errors();
        }
        completions
    }

    /// Returns a random duration for half of a disk read, in nanoseconds. One half passes before the read
    /// accesses the data, the other before the node gets the result.
    pub fn half_read_latency(&mut self) -> u64 {
        if self.options.read_mean == 0 {
            return 0;
        }
        let mut time = self.rng.exponential(self.options.read_mean / 2);
        if self.rng.chance(self.options.tail_chance / 2) {
            time += self.rng.below(self.options.tail_max / 2);
        }
        if self.slow { time * SLOWDOWN } else { time }
    }

    /// Sets whether new disk reads hang. Reads that already hang continue only when `World::resume_reads` is
    /// called.
    pub const fn set_hanging(&mut self, hangs: bool) {
        self.hangs = hangs;
    }

    /// Returns whether reads hang.
    #[must_use]
    pub const fn hangs(&self) -> bool {
        self.hangs
    }

    /// Decides at random whether a read hangs after it has fetched its data, and so returns stale data, or
    /// before.
    pub fn hangs_after_access(&mut self) -> bool {
        self.rng.chance(500_000)
    }

    /// Holds back the next event of a disk read, until reads no longer hang.
    pub(super) fn suspend_read(&mut self, step: Event) {
        self.hung_reads.push(step);
    }

    /// Stops reads from hanging, and returns the events of the reads that were held back.
    pub(super) fn release_reads(&mut self) -> Vec<Event> {
        self.hangs = false;
        mem::take(&mut self.hung_reads)
    }

    /// Returns when the node learns of a commit that ends now. Nodes learn of commits in their order.
    pub fn completion_time(&mut self, now: u64) -> u64 {
        if self.options.completion_delay_mean != 0 {
            let after = self.rng.exponential(self.options.completion_delay_mean);
            self.last_completion_at = self.last_completion_at.max(now + after);
        }
        self.last_completion_at.max(now)
    }

    /// Returns when the node will have learned of all finished commits, or `None` if it has already.
    #[must_use]
    pub fn pending_completion(&self, now: u64) -> Option<u64> {
        (now < self.last_completion_at).then_some(self.last_completion_at)
    }

    /// Queues a store command. Returns when the commit ends, if this command begins one.
    pub fn submit(&mut self, now: u64, command: Command) -> Option<u64> {
        self.waiting.push_back(command);
        self.begin_commit(now)
    }

    fn begin_commit(&mut self, now: u64) -> Option<u64> {
        if !self.commit_group.is_empty() || self.waiting.is_empty() {
            return None;
        }
        let count = self.waiting.len().min(self.options.group_commit_max);
        self.commit_group.extend(self.waiting.drain(..count));
        let mut time = self.options.sync_min + self.rng.exponential(self.options.sync_mean);
        if self.rng.chance(self.options.tail_chance) {
            time += self.rng.below(self.options.tail_max);
            self.slow_commits += 1;
        }
        if self.slow {
            time *= SLOWDOWN;
            self.slow_commits += 1;
        }
        Some(now + time)
    }

    /// Ends a commit. Returns its completions, and when the next commit ends.
    pub fn finish_commit(&mut self, now: u64) -> (Vec<Completion>, Option<u64>) {
        let group = mem::take(&mut self.commit_group);
        self.deleted_keys.extend(group.iter().flat_map(deleted).cloned());
        self.record_hints(&group);
        let gone = self.deleted_entries(&group, Table::Objects);
        self.deleted_records.extend(gone);
        let completions = self.worker.execute_command_group(group);
        (completions, self.begin_commit(now))
    }

    /// Simulates a power cut. Synced commits stay; the seed decides whether unsynced writes survive.
    pub fn crash(&mut self) {
        let group = mem::take(&mut self.commit_group);
        self.waiting.clear();
        let reached = self.worker.fatal_error().is_none() && self.rng.chance(500_000);
        if reached {
            self.deleted_keys.extend(group.iter().flat_map(deleted).cloned());
            self.record_hints(&group);
            let writes: Vec<Write> = group.into_iter().flat_map(writes).collect();
            // Ignore an error: the writes then never reached the disk, which is also a valid outcome of a
            // crash.
            let _ = self.worker.engine_mut().commit(&writes, SyncMode::Later);
        }
        self.worker.engine_mut().simulate_power_cut(&mut self.engine_rng);
    }

    /// Returns the store keys of the records deleted since the last call.
    pub fn take_deleted_keys(&mut self) -> BTreeSet<Bytes> {
        mem::take(&mut self.deleted_keys)
    }

    /// Remembers the contents of hints that a group of store commands is about to delete.
    fn record_hints(&mut self, group: &[Command]) {
        let gone = self.deleted_entries(group, Table::Hints);
        self.deleted_hints.extend(gone);
    }

    /// Returns the entries that a group of store commands is about to delete from a table, except those
    /// that it quarantines.
    fn deleted_entries(&self, group: &[Command], table: Table) -> Vec<(Bytes, Bytes)> {
        let kept = group.iter().filter(|command| !quarantining(command));
        let keys = kept.flat_map(|command| deleted_in(command, table));
        let stored = keys.filter_map(|key| Some((key.clone(), self.synced(table, key)?)));
        stored.collect()
    }

    /// Returns the records deleted since the last call, with their contents.
    pub fn take_deleted_records(&mut self) -> Vec<(Bytes, Bytes)> {
        mem::take(&mut self.deleted_records)
    }

    /// Returns the hints deleted since the last call, with their contents.
    pub fn take_deleted_hints(&mut self) -> Vec<(Bytes, Bytes)> {
        mem::take(&mut self.deleted_hints)
    }

    /// Returns the keys of all hints.
    #[must_use]
    pub fn hints(&self) -> Vec<Bytes> {
        self.keys(Table::Hints)
    }

    /// Returns the keys of a table, including those with unreadable values.
    #[must_use]
    pub fn keys(&self, table: Table) -> Vec<Bytes> {
        self.worker.engine().keys(table).cloned().collect()
    }

    /// Opens the store again, as a starting process does.
    pub fn reopen(&mut self) -> OpenReport {
        let old = mem::replace(
            &mut self.worker,
            CommitWorker::new(MemoryEngine::new(), Durability::Sync),
        );
        let mut engine = old.into_engine();
        let opened = engine.reopen();
        self.worker = CommitWorker::new(engine, Durability::Sync);
        opened
    }

    /// Makes the next start replace the store with an empty one.
    pub fn set_store_aside(&mut self) {
        self.worker.engine_mut().quarantine_on_next_open();
    }

    /// Commits a store command without simulated latency. Used for a process's startup writes.
    pub fn commit_now(&mut self, command: Command) -> Vec<Completion> {
        self.worker.execute_command_group([command])
    }

    /// Returns the synced value of a key.
    #[must_use]
    pub fn synced(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        // Reading the visible value is enough: with `durability = sync`, every commit is synced before it is
        // visible.
        self.worker.engine().get(table, key).ok().flatten()
    }

    /// Returns the Merkle tree hashes that are stored on the disk.
    #[must_use]
    pub fn trees(&self) -> Vec<(Bytes, Bytes)> {
        self.readable(Table::Trees)
    }

    /// Returns the entries of a table in order, skipping those with unreadable values.
    #[must_use]
    pub fn readable(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        let keys = self.worker.engine().keys(table);
        let entries = keys.filter_map(|key| Some((key.clone(), self.synced(table, key)?)));
        entries.collect()
    }

    /// Returns all synced records, if all are readable.
    #[must_use]
    pub fn objects(&self) -> Option<Vec<(Bytes, Bytes)>> {
        let page = self.worker.engine().scan(Table::Objects, &ScanBounds::whole_table());
        page.ok().filter(|page| !page.more).map(|page| page.items)
    }

    /// Makes the disk slow, or restores its usual speed.
    pub fn set_slow(&mut self, slow: bool) {
        self.slow = slow;
    }

    /// Makes the next sync fail.
    pub fn fail_next_sync(&mut self) {
        self.worker.engine_mut().fail_next_sync();
    }

    /// Fills the disk, or frees space again.
    pub fn set_full(&mut self, full: bool) {
        self.full = full;
        self.worker.engine_mut().set_disk_full(full);
    }

    /// Returns the number of commits that took longer than usual.
    #[must_use]
    pub const fn slow_commits(&self) -> u64 {
        self.slow_commits
    }

    /// Returns whether a write of this record has reached the disk, and is not committed yet.
    #[must_use]
    pub fn is_writing(&self, key: &Bytes) -> bool {
        let commands = self.commit_group.iter().chain(&self.waiting).cloned();
        commands.flat_map(writes).any(|write| write.key() == key)
    }

    /// Returns whether the disk is slow.
    #[must_use]
    pub const fn is_slow(&self) -> bool {
        self.slow
    }

    /// Returns whether there is no space left.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// Makes the disk acknowledge the next put of a record, but lose it or write it over another key.
    pub fn lie_about_next_put(&mut self) {
        let lost = self.rng.chance(500_000);
        let engine = self.worker.engine_mut();
        if lost {
            engine.lose_next_put();
        } else {
            engine.misdirect_next_put();
        }
    }

    /// Returns a backup of the data directory in its present state.
    #[must_use]
    pub fn snapshot(&self) -> DiskImage {
        self.worker.engine().snapshot()
    }

    /// Replaces the data directory by a backup. The caller must then reopen the store.
    pub fn restore(&mut self, image: DiskImage) {
        self.worker.engine_mut().restore(image);
    }

    /// Simulates a power cut that also destroys synced commits at the end of the journal.
    pub fn corrupt_journal(&mut self) {
        self.commit_group.clear();
        self.waiting.clear();
        let engine = self.worker.engine_mut();
        engine.crash_losing_synced_commits(&mut self.engine_rng);
    }

    /// Commits `writes` durably, `count` times, without the node's knowledge.
    ///
    /// # Panics
    ///
    /// If the disk is full.
    pub fn commit_synced(&mut self, writes: &[Write], count: usize) {
        for _ in 0..count {
            self.worker.engine_mut().commit(writes, SyncMode::Now).expect("the disk has space");
        }
    }

    /// Like [`corrupt_journal`](Self::corrupt_journal), but the copy of the node's metadata survives.
    pub fn lose_log_tail(&mut self) {
        self.commit_group.clear();
        self.waiting.clear();
        self.worker.engine_mut().crash_losing_log_tail(&mut self.engine_rng);
    }

    /// Corrupts one stored record, or one of its chunks. Returns false if it does not exist.
    pub fn corrupt(&mut self, key: &Bytes) -> bool {
        if self.rng.chance(500_000) && self.corrupt_chunk(key) {
            return true;
        }
        let rot = *self.rng.pick(&[
            ValueCorruptionKind::Flip,
            ValueCorruptionKind::Truncate,
            ValueCorruptionKind::Unreadable,
        ]);
        self.corrupt_as(key, rot)
    }

    /// Like [`corrupt`](Self::corrupt), but scans still succeed. Here only a write repairs an unreadable
    /// record, and a former owner receives none. The real engine drops the block instead: see `lose_block`.
    pub fn corrupt_scannable(&mut self, key: &Bytes) -> bool {
        let rot = *self.rng.pick(&[ValueCorruptionKind::Flip, ValueCorruptionKind::Truncate]);
        self.rng.chance(500_000) && self.corrupt_chunk(key) || self.corrupt_as(key, rot)
    }

    /// Applies the corruption `rot` to one stored record. Returns false if it does not exist.
    pub fn corrupt_as(&mut self, key: &Bytes, rot: ValueCorruptionKind) -> bool {
        let engine = self.worker.engine_mut();
        engine.corrupt_key(&mut self.engine_rng, Table::Objects, key, rot)
    }

    /// Applies the corruption `rot` to one hint.
    pub fn corrupt_hint(&mut self, key: &Bytes, rot: ValueCorruptionKind) {
        let engine = self.worker.engine_mut();
        engine.corrupt_key(&mut self.engine_rng, Table::Hints, key, rot);
    }

    /// Corrupts the first chunk of a stored record; false if it has none.
    pub fn corrupt_chunk(&mut self, key: &Bytes) -> bool {
        let record = self.synced(Table::Objects, key).unwrap_or_default();
        let rot = *self.rng.pick(&[
            ValueCorruptionKind::Flip,
            ValueCorruptionKind::Remove,
            ValueCorruptionKind::Unreadable,
        ]);
        let engine = self.worker.engine_mut();
        let first = record_chunks::chunk_keys(key, &record).next();
        first.is_some_and(|chunk| {
            engine.corrupt_key(&mut self.engine_rng, Table::Chunks, &chunk, rot)
        })
    }

    /// Simulates a destroyed disk block: the records in the range `gap` are lost.
    pub fn lose_block(&mut self, gap: LostTokenRange) {
        self.worker.engine_mut().simulate_lost_token_range(gap);
    }

    /// Returns the gaps that the loss of `block` would open. They are wider if it was lost before.
    pub(crate) fn gaps_opened_by_loss(&self, block: LostTokenRange) -> Vec<LostTokenRange> {
        self.worker.engine().gaps_opened_by_loss(block)
    }

    /// Returns the ranges in which records may be missing, because disk blocks were lost.
    #[must_use]
    pub fn gaps(&self) -> Vec<LostTokenRange> {
        self.worker.engine().lost_token_ranges().collect()
    }

    /// Replaces one stored record by the value of another. Returns false if it does not exist.
    pub fn misdirect(&mut self, key: &Bytes) -> bool {
        let engine = self.worker.engine_mut();
        engine.corrupt_key(
            &mut self.engine_rng,
            Table::Objects,
            key,
            ValueCorruptionKind::Misdirect,
        )
    }

    /// Silently replaces one stored record.
    pub fn overwrite(&mut self, key: &Bytes, value: Bytes) {
        let write = Write::Put { table: Table::Objects, key: key.clone(), value };
        // Ignore an error: a full or failed disk just keeps the old record.
        let _ = self.worker.engine_mut().commit(&[write], SyncMode::Now);
    }

    /// Silently removes one stored record. Returns false if it does not exist.
    pub fn lose_record(&mut self, key: &Bytes) -> bool {
        let engine = self.worker.engine_mut();
        engine.corrupt_key(&mut self.engine_rng, Table::Objects, key, ValueCorruptionKind::Remove)
    }
}

fn deleted(command: &Command) -> impl Iterator<Item = &Bytes> {
    deleted_in(command, Table::Objects)
}

fn deleted_in(command: &Command, target: Table) -> impl Iterator<Item = &Bytes> {
    let writes = match command {
        Command::Write { writes, .. } => &writes[..],
        Command::Read { .. } | Command::ReadMany { .. } | Command::Scan { .. } => &[],
    };
    writes.iter().filter_map(move |write| match write {
        Write::Delete { table, key } if *table == target => Some(key),
        Write::Delete { .. } | Write::Put { .. } => None,
    })
}

/// Returns whether a store command moves what it deletes to the quarantine.
fn quarantining(command: &Command) -> bool {
    let Command::Write { writes, .. } = command else {
        return false;
    };
    let quarantined = |write: &Write| {
        matches!(write, Write::Put { .. })
            && write.table() == Table::Meta
            && write.key().starts_with(QUARANTINE_PREFIX)
    };
    writes.iter().any(quarantined)
}

fn writes(command: Command) -> Vec<Write> {
    match command {
        Command::Write { writes, .. } => writes,
        Command::Read { .. } | Command::ReadMany { .. } | Command::Scan { .. } => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    #[test]
    fn unreadable_chunk_does_not_hide_keys() {
        let table = Table::Chunks;
        let keys = ["a", "b", "c"].map(Bytes::from);
        let puts = keys.clone().map(|key| {
            let value = key.clone();
            Write::Put { table, key, value }
        });
        for corrupt in &keys {
            let mut disk = Disk::new(Options::from_seed(1).disk, Rng::new(1, 0));
            let engine = disk.worker.engine_mut();
            assert_eq!(engine.commit(&puts, SyncMode::Now), Ok(()));
            assert!(engine.corrupt_key(
                &mut disk.engine_rng,
                table,
                corrupt,
                ValueCorruptionKind::Unreadable
            ));
            assert_eq!(disk.keys(table), keys);
            let readable = disk.readable(table);
            let others = keys.iter().filter(|key| *key != corrupt);
            assert!(readable.iter().map(|(key, _)| key).eq(others));
        }
    }
}
