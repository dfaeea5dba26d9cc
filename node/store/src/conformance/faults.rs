//! The failure model: what the node sees of a corrupt block and of a full disk.
//!
//! The simulated store, fjall and RocksDB pass the same tests, so that the simulator's results hold for the
//! real engines. The tests of details that only files have run on the real engines.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, MERKLE_VALID_MARKER_KEY, RecordKey, Table, UnreadableError, Write,
        stale_record_quarantine::{self, QuarantineKey},
    },
};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;

use super::{
    child_process::{current_test_args, rerun_on_small_disk},
    fault_injection::{ExhaustedDiskResource, FaultyStore, options},
    support::{LsmLevel, SstableBlockKind, compact, wait_until},
};
use crate::{CommitError, DiskEngine, EngineKind, OpenError, ScanBounds, SyncMode};

const KEY_COUNT: u64 = 900;
/// The key whose block is corrupted. The next key is deleted, and the one after that has only its old value.
const CORRUPT_KEY: u64 = 450;
/// The most keys that the range of one data block can have.
const KEYS_PER_BLOCK_MAX: usize = 30;
const NO_KEYS: [u64; 0] = [];
const META_KEY: Bytes = Bytes::from_static(b"state");

fn numbered_key(number: u64) -> Bytes {
    RecordKey::new(number << 50, BucketId(1 + number / 300), "key".into()).store_key()
}

/// Returns 1,000 bytes that do not compress.
fn incompressible_value(number: u64, version: u64) -> Bytes {
    let mut bytes = vec![0; 1_000];
    Pcg64Mcg::new(u128::from(number << 16 | version << 8)).fill_bytes(&mut bytes[8..]);
    bytes.into()
}

/// A store, and the values that it has acknowledged.
struct FaultFixture {
    store: FaultyStore,
    model: BTreeMap<u64, Option<Bytes>>,
}

impl FaultFixture {
    /// Puts old values in the last level. At `level`, a third of them is overwritten and a third deleted.
    fn new(kind: Option<EngineKind>, level: LsmLevel) -> Self {
        let mut case = Self { store: FaultyStore::new(kind), model: BTreeMap::new() };
        for (version, level) in [(1, LsmLevel::Last), (2, level)] {
            let state = Write::Put {
                table: Table::Meta,
                key: META_KEY,
                value: incompressible_value(KEY_COUNT, version),
            };
            case.store.engine().commit(&[state], SyncMode::Now).unwrap();
            let changed = (0..KEY_COUNT).filter(|number| version == 1 || number % 3 != 2);
            let new = |number: u64| {
                (version == 1 || number.is_multiple_of(3))
                    .then(|| incompressible_value(number, version))
            };
            case.commit_changes(changed.map(|number| (number, new(number))).collect()).unwrap();
            case.store.flush_to_level(level);
        }
        case
    }

    fn with_corrupt_block(
        kind: Option<EngineKind>,
        level: LsmLevel,
        block: SstableBlockKind,
    ) -> Self {
        let mut case = Self::new(kind, level);
        case.store.corrupt_sstable_block(
            &numbered_key(CORRUPT_KEY),
            &incompressible_value(CORRUPT_KEY, 2),
            block,
        );
        case.store.restart();
        case
    }

    fn commit_changes(&mut self, changes: Vec<(u64, Option<Bytes>)>) -> Result<(), CommitError> {
        let write = |(number, value): (u64, Option<Bytes>)| {
            let (table, key) = (Table::Objects, numbered_key(number));
            match value {
                Some(value) => Write::Put { table, key, value },
                None => Write::Delete { table, key },
            }
        };
        let writes: Vec<_> = changes.iter().cloned().map(write).collect();
        self.store.engine().commit(&writes, SyncMode::Now)?;
        self.model.extend(changes);
        Ok(())
    }

    /// Checks that every key is current or unreadable, and returns the unreadable ones.
    fn verify_and_list_unreadable(&mut self) -> Vec<u64> {
        let mut unreadable = Vec::new();
        for (number, expected) in &self.model {
            match self.store.get(Table::Objects, &numbered_key(*number)) {
                Ok(found) => assert!(found == *expected, "key {number} is outdated or absent"),
                Err(_) => unreadable.push(*number),
            }
        }
        unreadable
    }

    fn scan(&mut self, table: Table) -> Result<Vec<(Bytes, Bytes)>, UnreadableError> {
        let mut items: Vec<(Bytes, Bytes)> = Vec::new();
        loop {
            let start = items.last().map_or_default(|(key, _)| store_key_successor(key));
            let page =
                self.store.scan(table, &ScanBounds { start, ..ScanBounds::whole_table() })?;
            items.extend(page.items);
            if !page.more {
                return Ok(items);
            }
        }
    }

    /// Checks that the store has lost values only within gaps, also after a restart, and that a refill
    /// restores it. Returns the keys whose values were lost.
    fn check_lost_ranges_and_refill(&mut self) -> Vec<u64> {
        let scanned = self.scan(Table::Objects).unwrap();
        let mut lost = self.verify_and_list_unreadable();
        let gaps = self.store.lost_token_ranges();
        for number in 0..KEY_COUNT {
            let is_in_gap =
                gaps.iter().any(|gap| gap.check_key_not_lost(&numbered_key(number)).is_err());
            let is_absent =
                scanned.binary_search_by_key(&&numbered_key(number), |(key, _)| key).is_err();
            assert_eq!(lost.contains(&number), is_in_gap && is_absent, "key {number}");
        }
        let surviving = self.model.iter().filter(|(number, _)| !lost.contains(number));
        assert!(
            surviving
                .filter_map(|(number, value)| Some((numbered_key(*number), value.clone()?)))
                .eq(scanned)
        );
        assert!(gaps.iter().all(|gap| gap.bucket.is_some()), "{gaps:?}");

        assert_eq!(self.store.disk_engine().and_then(compact), None);
        self.store.restart();
        assert_eq!(
            (&self.verify_and_list_unreadable(), &self.store.lost_token_ranges()),
            (&lost, &gaps)
        );
        assert!(
            self.store.get(Table::Meta, &META_KEY) == Ok(Some(incompressible_value(KEY_COUNT, 2)))
        );

        lost.retain(|number| self.model[number].is_some());
        self.commit_changes(
            lost.iter().map(|number| (*number, self.model[number].clone())).collect(),
        )
        .unwrap();
        let closes: Vec<_> = gaps.iter().map(|gap| gap.delete_marker()).collect();
        self.store.engine().commit(&closes, SyncMode::Now).unwrap();
        assert_eq!(self.verify_and_list_unreadable(), NO_KEYS);
        lost
    }

    fn check_loss_of_one_block(&mut self) {
        let lost = self.check_lost_ranges_and_refill();
        assert!(lost.contains(&CORRUPT_KEY) && lost.len() <= KEYS_PER_BLOCK_MAX, "{lost:?}");
    }

    fn dir(&self) -> &Path {
        let FaultyStore::Real(_, dir) = &self.store else { panic!("the store is simulated") };
        dir.path()
    }
}

const TESTED_LSM_LEVELS: [LsmLevel; 3] = [LsmLevel::First, LsmLevel::Middle, LsmLevel::Last];

fn corrupt_data_block_becomes_lost_range_and_keeps_newer_writes(kind: Option<EngineKind>) {
    for level in TESTED_LSM_LEVELS {
        let mut case = FaultFixture::with_corrupt_block(kind, level, SstableBlockKind::Data);
        let neighbours = [CORRUPT_KEY - 1, CORRUPT_KEY + 2];
        case.commit_changes(
            neighbours.map(|number| (number, Some(incompressible_value(number, 3)))).into(),
        )
        .unwrap();
        let lost = case.verify_and_list_unreadable();
        assert!(!neighbours.iter().any(|number| lost.contains(number)), "{level:?}");
        case.check_loss_of_one_block();
    }
}

fn corrupt_index_block_loses_values_only_within_reported_ranges(kind: Option<EngineKind>) {
    for level in TESTED_LSM_LEVELS {
        let lost = FaultFixture::with_corrupt_block(kind, level, SstableBlockKind::Index)
            .check_lost_ranges_and_refill();
        assert!(
            lost.len() < if level == LsmLevel::First { 330 } else { 100 },
            "{level:?}: {lost:?}"
        );
    }
}

fn corrupt_filter_block_loses_nothing(kind: Option<EngineKind>) {
    for level in TESTED_LSM_LEVELS {
        let mut case = FaultFixture::with_corrupt_block(kind, level, SstableBlockKind::Filter);
        assert_eq!(
            (case.verify_and_list_unreadable(), case.store.lost_token_ranges()),
            (vec![], vec![]),
            "{level:?}"
        );
        assert_eq!(case.check_lost_ranges_and_refill(), NO_KEYS);
    }
}

fn full_disk_rejects_commits_serves_reads_and_recovers(kind: Option<EngineKind>) {
    let Some(_) = rerun_on_small_disk() else {
        return;
    };
    for resource in [ExhaustedDiskResource::Bytes, ExhaustedDiskResource::Inodes] {
        let mut case = FaultFixture::new(kind, LsmLevel::First);
        case.store.fill_disk(resource, 0);
        let mut versions = 3..;
        let mut overwrite = |case: &mut FaultFixture| {
            let version = versions.next().unwrap();
            let outcome = case.commit_changes(
                (0..50)
                    .map(|number| (number, Some(incompressible_value(number, version))))
                    .collect(),
            );
            assert!(matches!(outcome, Ok(()) | Err(CommitError::Full)), "{outcome:?}");
            outcome.is_ok()
        };
        wait_until("a commit is rejected", || !overwrite(&mut case));
        assert_eq!(case.verify_and_list_unreadable(), NO_KEYS);
        case.store.free_disk_space();
        wait_until("commits resume", || overwrite(&mut case));
        assert_eq!(case.check_lost_ranges_and_refill(), NO_KEYS);
    }
}

/// Gives each repair attempt a little more disk space, so that it fails at a later step.
fn full_disk_during_repair_causes_no_further_loss(kind: Option<EngineKind>) {
    let Some(_) = rerun_on_small_disk() else {
        return;
    };
    for (resource, step) in
        [(ExhaustedDiskResource::Bytes, 128 << 10), (ExhaustedDiskResource::Inodes, 1)]
    {
        let mut case =
            FaultFixture::with_corrupt_block(kind, LsmLevel::First, SstableBlockKind::Data);
        for left in (0..).step_by(step) {
            case.store.fill_disk(resource, left);
            let is_repaired = case.scan(Table::Objects).is_ok();
            assert!(!is_repaired || left > 0, "a scan has passed the corrupt block");
            assert!(
                (1..=KEYS_PER_BLOCK_MAX + 2).contains(&case.verify_and_list_unreadable().len()),
                "{resource:?}: {left}"
            );
            assert_eq!(
                case.store.disk_engine().and_then(|engine| engine.reader.fatal_error()),
                None
            );
            if is_repaired {
                case.store.free_disk_space();
                break;
            }
            case.store.stop();
            case.store.free_disk_space();
            case.store.restart();
        }
        wait_until("commits resume", || case.commit_changes(Vec::new()).is_ok());
        case.check_loss_of_one_block();
    }
}

fn repair_resumes_after_full_disk_is_freed(kind: Option<EngineKind>) {
    let Some(_) = rerun_on_small_disk() else {
        return;
    };
    let mut case = FaultFixture::with_corrupt_block(kind, LsmLevel::Last, SstableBlockKind::Data);
    case.store.fill_disk(ExhaustedDiskResource::Bytes, 0);
    assert!(case.scan(Table::Objects).is_err());
    assert_eq!(case.store.lost_token_ranges(), []);
    case.store.free_disk_space();
    wait_until("the block is repaired", || case.scan(Table::Objects).is_ok());
    wait_until("commits resume", || case.commit_changes(Vec::new()).is_ok());
    case.check_loss_of_one_block();
}

fn repair_sets_aside_possibly_superseded_records(kind: Option<EngineKind>) {
    let mut case = FaultFixture::with_corrupt_block(kind, LsmLevel::First, SstableBlockKind::Data);
    let lost = case.check_lost_ranges_and_refill();
    let parse = |(key, value)| {
        Some((
            QuarantineKey::parse(&key)?.key.store_key(),
            stale_record_quarantine::decode_reason_and_record(&value)?.1,
        ))
    };
    let quarantined: BTreeMap<_, _> =
        case.scan(Table::Meta).unwrap().into_iter().filter_map(parse).collect();
    assert!(!lost.is_empty() && quarantined.len() <= KEYS_PER_BLOCK_MAX);
    assert!(
        lost.iter()
            .all(|number| quarantined[&numbered_key(*number)] == incompressible_value(*number, 1))
    );
    assert!(case.dir().join("engine.damaged-1").exists());
}

fn multiple_corrupt_blocks_lose_only_their_ranges(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::First);
    // Key 0 shares a block with the commit number. The last victim is in a level below another corrupt block.
    let victims = [(0, 2), (150, 2), (CORRUPT_KEY, 2), (CORRUPT_KEY + 2, 1)];
    for (number, version) in victims {
        case.store.corrupt_sstable_block(
            &numbered_key(number),
            &incompressible_value(number, version),
            SstableBlockKind::Data,
        );
    }
    case.store.restart();
    let lost = case.check_lost_ranges_and_refill();
    let is_near_victim = |number: &u64| {
        victims.iter().any(|(at, _)| at.abs_diff(*number) < KEYS_PER_BLOCK_MAX as u64)
    };
    assert!(lost.len() >= victims.len() && lost.iter().all(is_near_victim), "{lost:?}");
}

fn unreadable_commit_number_is_a_loss_only_if_wal_is_lost(kind: Option<EngineKind>) {
    for is_wal_lost in [false, true] {
        let mut case = FaultFixture::new(kind, LsmLevel::First);
        if is_wal_lost {
            case.commit_changes(vec![(CORRUPT_KEY, None)]).unwrap();
        }
        // Key 0 shares a block with the commit number.
        let value = incompressible_value(0, 2);
        case.store.corrupt_sstable_block(&numbered_key(0), &value, SstableBlockKind::Data);
        for path in case.store.engine_file_paths() {
            if is_wal_lost && path.extension().is_some_and(|kind| kind == "log" || kind == "jnl") {
                fs::write(path, "").unwrap();
            }
        }
        for start in 0..2 {
            let (_engine, opened) = DiskEngine::open(case.dir(), options(kind)).unwrap();
            assert_eq!(opened.lost_writes.is_some(), is_wal_lost, "start {start}");
        }
    }
}

fn corrupt_index_below_corrupt_block_resurrects_no_value(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::First);
    case.store.corrupt_sstable_block(
        &numbered_key(CORRUPT_KEY),
        &incompressible_value(CORRUPT_KEY, 2),
        SstableBlockKind::Data,
    );
    case.store.corrupt_sstable_block(
        &numbered_key(CORRUPT_KEY),
        &incompressible_value(CORRUPT_KEY, 1),
        SstableBlockKind::Index,
    );
    case.store.restart();
    assert!(case.check_lost_ranges_and_refill().contains(&CORRUPT_KEY));
}

fn compaction_repairs_unread_corrupt_block(kind: Option<EngineKind>) {
    let mut case = FaultFixture::with_corrupt_block(kind, LsmLevel::First, SstableBlockKind::Data);
    assert_eq!(case.store.disk_engine().and_then(compact), None);
    assert_ne!(case.store.lost_token_ranges(), []);
    case.check_loss_of_one_block();
}

fn node_metadata_is_restored_only_from_current_copy(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::First);
    let copy = case.dir().join("engine.meta");
    let outdated = fs::read(&copy).unwrap();
    let other = Write::Put { table: Table::Meta, key: "other".into(), value: Bytes::new() };
    case.store.engine().commit(&[other], SyncMode::Now).unwrap();
    case.store.flush_to_level(LsmLevel::First);
    case.store.corrupt_sstable_block(
        &META_KEY,
        &incompressible_value(KEY_COUNT, 2),
        SstableBlockKind::Data,
    );
    let current = fs::read(&copy).unwrap();

    fs::write(&copy, outdated).unwrap();
    let error = DiskEngine::open(case.dir(), options(kind)).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    fs::write(&copy, current).unwrap();
    case.store.restart();
    assert!(case.check_lost_ranges_and_refill().len() <= KEYS_PER_BLOCK_MAX);
}

fn node_metadata_survives_corruption_in_multiple_files(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::First);
    case.store.corrupt_sstable_block(
        &META_KEY,
        &incompressible_value(KEY_COUNT, 1),
        SstableBlockKind::Data,
    );
    case.store.corrupt_sstable_block(
        &numbered_key(KEY_COUNT - 18),
        &incompressible_value(KEY_COUNT - 18, 2),
        SstableBlockKind::Data,
    );
    case.store.corrupt_sstable_block(
        &numbered_key(0),
        &incompressible_value(0, 2),
        SstableBlockKind::Data,
    );
    case.store.restart();
    assert!(case.check_lost_ranges_and_refill().len() <= 3 * KEYS_PER_BLOCK_MAX);
}

fn lost_merkle_hashes_cannot_be_marked_valid(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::Last);
    let put = |key, value| Write::Put { table: Table::Trees, key, value };
    let seal = [put(MERKLE_VALID_MARKER_KEY.into(), Bytes::new())];
    let hashes = (1..100).map(|number| put(numbered_key(number), incompressible_value(number, 3)));
    case.store
        .engine()
        .commit(&hashes.chain(seal.clone()).collect::<Vec<_>>(), SyncMode::Now)
        .unwrap();
    case.store.flush_to_level(LsmLevel::First);
    case.store.corrupt_sstable_block(
        &numbered_key(50),
        &incompressible_value(50, 3),
        SstableBlockKind::Data,
    );
    case.store.restart();
    assert!(case.scan(Table::Trees).is_err());
    wait_until("the block is repaired", || case.scan(Table::Trees).is_ok());
    case.store.engine().commit(&seal, SyncMode::Now).unwrap();
    assert_eq!(
        (case.store.get(Table::Trees, MERKLE_VALID_MARKER_KEY), case.store.lost_token_ranges()),
        (Ok(None), vec![])
    );
}

fn deleted_wal_is_replaced_at_runtime_or_shutdown(kind: Option<EngineKind>) {
    let mut case = FaultFixture::new(kind, LsmLevel::First);
    let wals = |case: &FaultFixture| {
        let files = case.store.engine_file_paths().into_iter();
        files.filter(|path| path.extension().is_some_and(|kind| kind == "log" || kind == "jnl"))
    };
    for (version, keeps_running) in [(3, true), (4, false)] {
        case.store.restart();
        case.commit_changes(vec![(1, Some(incompressible_value(1, version)))]).unwrap();
        assert_ne!(wals(&case).filter(|wal| fs::remove_file(wal).is_ok()).count(), 0);
        case.commit_changes(vec![(2, Some(incompressible_value(2, version)))]).unwrap();
        if keeps_running {
            wait_until("there is a WAL again", || wals(&case).count() > 0);
            case.commit_changes(vec![(3, None)]).unwrap();
        }
        case.store.restart();
        assert_eq!(case.verify_and_list_unreadable(), NO_KEYS);
    }
}

/// Kills each attempt a little later than the one before, until one has completed.
fn kill_during_repair_causes_no_further_loss(kind: Option<EngineKind>) {
    if let Some(dir) = env::var_os("STORE_TO_REPAIR") {
        writeln!(std::io::stderr(), "opening").unwrap();
        let (engine, _) = DiskEngine::open(dir.as_ref(), options(kind)).unwrap();
        engine.reader().get(Table::Objects, &numbered_key(CORRUPT_KEY)).unwrap_err();
        return;
    }
    let mut case = FaultFixture::with_corrupt_block(kind, LsmLevel::First, SstableBlockKind::Data);
    case.store.corrupt_sstable_block(
        &META_KEY,
        &incompressible_value(KEY_COUNT, 2),
        SstableBlockKind::Data,
    );
    let mut delay = Duration::from_millis(1);
    loop {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(current_test_args()).env("STORE_TO_REPAIR", case.dir());
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "opening");
        thread::sleep(delay);
        child.kill().unwrap();
        match child.wait().unwrap().code() {
            Some(code) => break assert_eq!(code, 0),
            None => delay += delay / 10,
        }
    }
    case.store.restart();
    case.check_loss_of_one_block();
}

macro_rules! run_on {
    ($kind:expr; $($name:ident)*; $($in_child:ident)*) => {
        $(#[test] fn $name() { super::$name($kind); })*
        $(#[test] #[ignore = "starts child processes"] fn $in_child() { super::$in_child($kind); })*
    };
}

macro_rules! failure_model {
    ($kind:expr) => {
        run_on!($kind;
            corrupt_data_block_becomes_lost_range_and_keeps_newer_writes
            corrupt_index_block_loses_values_only_within_reported_ranges
            corrupt_filter_block_loses_nothing;
            full_disk_rejects_commits_serves_reads_and_recovers
            full_disk_during_repair_causes_no_further_loss
            repair_resumes_after_full_disk_is_freed
        );
    };
}

macro_rules! real_engine {
    ($kind:ident) => {
        failure_model!(Some(crate::EngineKind::$kind));
        run_on!(Some(crate::EngineKind::$kind);
            repair_sets_aside_possibly_superseded_records
            multiple_corrupt_blocks_lose_only_their_ranges
            unreadable_commit_number_is_a_loss_only_if_wal_is_lost
            corrupt_index_below_corrupt_block_resurrects_no_value
            compaction_repairs_unread_corrupt_block
            node_metadata_is_restored_only_from_current_copy
            node_metadata_survives_corruption_in_multiple_files
            lost_merkle_hashes_cannot_be_marked_valid
            deleted_wal_is_replaced_at_runtime_or_shutdown;
            kill_during_repair_causes_no_further_loss
        );
    };
}

mod memory {
    failure_model!(None);
}

mod fjall {
    real_engine!(Fjall);
}

#[cfg(feature = "rocksdb")]
mod rocksdb {
    real_engine!(RocksDb);
}
