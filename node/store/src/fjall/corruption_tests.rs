//! Tests that kill nodes and corrupt their files.
//!
//! Every acknowledged value must then be read back unchanged, or be reported as unreadable, or the
//! engine must report a loss. A value is never silently absent or outdated, and opening never
//! panics.
//!
//! A kill is a copy of the directory of a running engine. Each value carries its key, version and
//! checksum, as real records do.
#![expect(clippy::disallowed_types, reason = "tests that corrupt real files")]

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::Write as _,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    thread,
};

use bytes::Bytes;
use fjall::Keyspace;
use quorate_model::storage::{DATA_LOSS_MARKER_KEY, Table, Write};
use rand::Rng;
use rand_pcg::Pcg64Mcg;
use tempfile::TempDir;

use super::{journal_audit::CommitMetadataKeys, *};
use crate::{
    CommitError, DiskEngine, Engine as _, OpenReport, SyncMode, disk::key_layout::engine_key,
};

type AckedVersions = BTreeMap<u32, u32>;

fn options() -> DiskOptions {
    DiskOptions { disk_reserve_bytes: 0, may_quarantine: true, ..DiskOptions::default() }
}

fn checksummed_value(key: u32, version: u32) -> Bytes {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&key.to_le_bytes());
    bytes.extend_from_slice(&version.to_le_bytes());
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.resize(100, 0x5a);
    Bytes::from(bytes)
}

/// Commits one batch that gives four keys a new version, and records them in `acknowledged`.
fn commit_batch(engine: &mut DiskEngine, acknowledged: &mut AckedVersions, version: u32) {
    let keys: Vec<u32> = (0..4).map(|nth| (version * 7 + nth * 13) % 50).collect();
    let writes: Vec<Write> = keys
        .iter()
        .map(|key| Write::Put {
            table: Table::Objects,
            key: Bytes::copy_from_slice(&key.to_be_bytes()),
            value: checksummed_value(*key, version),
        })
        .collect();
    engine.commit(&writes, SyncMode::Now).unwrap();
    acknowledged.extend(keys.into_iter().map(|key| (key, version)));
}

/// Returns an engine with data in its journal and, if `tables` is set, also in SSTables.
fn populated_engine(tables: bool) -> (TempDir, DiskEngine, AckedVersions) {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, opened) = DiskEngine::open(dir.path(), options()).unwrap();
    assert_eq!(opened, OpenReport::default());
    // Stop the maintenance thread, which would delete outdated files while a test copies them.
    engine.reader.maintenance_state().update_and_notify(|state| state.stop = true);
    let mut acknowledged = AckedVersions::new();
    for version in 1..=60 {
        commit_batch(&mut engine, &mut acknowledged, version);
        if tables && version % 20 == 0 {
            downcast_to_fjall_adapter(&engine)
                .read_with_keyspace(Keyspace::rotate_memtable_and_wait)
                .unwrap()
                .unwrap();
        }
    }
    engine.flush().unwrap();
    (dir, engine, acknowledged)
}

/// Copies a running engine's directory, to get the files as `kill -9` would leave them.
fn copy_as_if_killed(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_files(dir, copy.path());
    copy
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_files(&path, &target);
        } else {
            let bytes = fs::read(&path).unwrap();
            let used = used_len(&bytes);
            let mut file = File::create(&target).unwrap();
            file.write_all(&bytes[..used]).unwrap();
            // Keep only some of the zeros that the engine allocates ahead, to save time.
            file.set_len(bytes.len().min(used + 65536) as u64).unwrap();
        }
    }
}

/// Returns a file's length without the preallocated zeros at its end.
fn used_len(mut bytes: &[u8]) -> usize {
    while let Some(rest) = bytes.strip_suffix(&[0; 4096]) {
        bytes = rest;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

fn files(dir: &Path, filter: &dyn Fn(&Path) -> bool) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, filter));
        } else if filter(&path) {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "jnl")
}

fn random_below(rng: &mut Pcg64Mcg, bound: usize) -> usize {
    usize::try_from(rng.next_u64() % bound as u64).unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Corruption {
    BitFlip,
    ZeroPage,
    Truncate,
    Garbage,
}

fn inject(rng: &mut Pcg64Mcg, path: &Path, corruption: Corruption) -> String {
    let bytes = fs::read(path).unwrap();
    let used = used_len(&bytes).max(1);
    let at = random_below(rng, used);
    let file = OpenOptions::new().write(true).open(path).unwrap();
    match corruption {
        Corruption::BitFlip => {
            file.write_all_at(&[bytes[at] ^ (1 << random_below(rng, 8))], at as u64).unwrap();
        }
        Corruption::ZeroPage => {
            let start = at / 512 * 512;
            let end = (start + 512).min(bytes.len());
            file.write_all_at(&vec![0; end - start], start as u64).unwrap();
        }
        Corruption::Truncate => file.set_len(at as u64).unwrap(),
        Corruption::Garbage => {
            let garbage: Vec<u8> = (0..64).map(|_| rng.next_u64().to_le_bytes()[0]).collect();
            file.write_all_at(&garbage, at as u64).unwrap();
        }
    }
    format!("{corruption:?} at {at} of {used} in {}", path.display())
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RecoveryReport {
    lost_writes: bool,
    quarantined: bool,
    trimmed: bool,
    unreadable: usize,
    corrupt: usize,
    lost: usize,
}

/// Opens the corrupt directory and reads everything back.
fn reopen_and_check(dir: &Path, acknowledged: &AckedVersions, scenario: &str) -> RecoveryReport {
    let (engine, opened) = DiskEngine::open(dir, options()).expect(scenario);
    let mut report = RecoveryReport {
        lost_writes: opened.lost_writes.is_some(),
        quarantined: opened.quarantined.is_some(),
        trimmed: opened.trimmed_journal.is_some(),
        ..RecoveryReport::default()
    };
    for (key, version) in acknowledged {
        match engine.get(Table::Objects, &key.to_be_bytes()) {
            Ok(Some(value)) if value == checksummed_value(*key, *version) => {}
            Ok(Some(value)) if !is_intact(*key, &value) => report.corrupt += 1,
            Ok(Some(_) | None) => report.lost += 1,
            Err(_) => report.unreadable += 1,
        }
    }
    assert!(report.lost == 0 || report.lost_writes, "{scenario}: {report:?}");
    drop(engine);
    let (_, again) = DiskEngine::open(dir, options()).expect(scenario);
    assert_eq!(again.lost_writes, opened.lost_writes, "{scenario}: reported at every start");
    report
}

/// Whether the checksum of a real record would accept the value.
fn is_intact(key: u32, value: &[u8]) -> bool {
    let version = value.get(4..8).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes);
    version.is_some_and(|version| value == checksummed_value(key, version))
}

#[test]
fn killed_engine_recovers_all_acknowledged_writes() {
    for tables in [false, true] {
        let (dir, engine, acknowledged) = populated_engine(tables);
        let copy = copy_as_if_killed(dir.path());
        drop(engine);
        assert_eq!(reopen_and_check(copy.path(), &acknowledged, "kill"), RecoveryReport::default());
    }
}

#[test]
fn crash_during_engine_creation_reports_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    drop(DiskEngine::open(dir.path(), options()).unwrap());
    for victim in files(&dir.path().join("engine"), &|_| true) {
        let copy = copy_as_if_killed(dir.path());
        let name = victim.strip_prefix(dir.path()).unwrap();
        fs::remove_file(copy.path().join(name)).unwrap();
        let (_, opened) = DiskEngine::open(copy.path(), options()).unwrap();
        assert_eq!(opened, OpenReport::default(), "without {}", name.display());
    }
}

#[test]
#[ignore = "second tier"]
fn journal_corruption_causes_no_silent_loss() {
    let (dir, engine, acknowledged) = populated_engine(false);
    let mut rng = Pcg64Mcg::new(7);
    for round in 0..48 {
        let copy = copy_as_if_killed(dir.path());
        let corruption =
            [Corruption::BitFlip, Corruption::ZeroPage, Corruption::Truncate, Corruption::Garbage]
                [round % 4];
        let journals = files(copy.path(), &is_journal);
        let scenario = inject(&mut rng, journals.last().unwrap(), corruption);
        let report = reopen_and_check(copy.path(), &acknowledged, &scenario);
        let everything = acknowledged.len();
        assert!(
            !report.quarantined || report.lost == everything,
            "{scenario}: needlessly quarantined"
        );
        assert!(report.lost_writes, "{scenario}: every group in the journal was acknowledged");
    }
    drop(engine);
}

#[test]
#[ignore = "second tier"]
fn sstable_corruption_causes_no_silent_loss() {
    let (dir, engine, acknowledged) = populated_engine(true);
    let mut rng = Pcg64Mcg::new(11);
    for round in 0..48 {
        let copy = copy_as_if_killed(dir.path());
        let corruption =
            [Corruption::BitFlip, Corruption::ZeroPage, Corruption::Truncate, Corruption::Garbage]
                [round % 4];
        let engine = copy.path().join("engine");
        let candidates = files(&engine, &|path| !is_journal(path) && !path.ends_with("lock"));
        let victim = &candidates[random_below(&mut rng, candidates.len())];
        let scenario = inject(&mut rng, victim, corruption);
        reopen_and_check(copy.path(), &acknowledged, &scenario);
    }
    drop(engine);
}

#[test]
fn missing_file_causes_no_silent_loss() {
    let (dir, engine, acknowledged) = populated_engine(true);
    let engine_dir = dir.path().join("engine");
    let all = files(&engine_dir, &|path| !path.ends_with("lock"));
    for victim in all {
        let name = victim.strip_prefix(dir.path()).unwrap();
        let copy = copy_as_if_killed(dir.path());
        fs::remove_file(copy.path().join(name)).unwrap();
        reopen_and_check(copy.path(), &acknowledged, &format!("without {}", name.display()));
    }
    let copy = copy_as_if_killed(dir.path());
    fs::remove_dir_all(copy.path().join("engine")).unwrap();
    assert!(reopen_and_check(copy.path(), &acknowledged, "without engine").lost_writes);
    let copy = copy_as_if_killed(dir.path());
    fs::remove_file(copy.path().join("mark")).unwrap();
    assert!(reopen_and_check(copy.path(), &acknowledged, "without mark").lost_writes);
    drop(engine);
}

#[test]
#[ignore = "second tier"]
fn torn_unacknowledged_batch_reports_no_loss() {
    let (dir, mut engine, acknowledged) = populated_engine(false);
    let before = copy_as_if_killed(dir.path());
    let journal = files(dir.path(), &is_journal).pop().unwrap();
    let start = used_len(&fs::read(&journal).unwrap());
    // Commit one more batch after the directory was copied. The copy has no record that this batch was
    // acknowledged, as after a power cut in the middle of the commit.
    commit_batch(&mut engine, &mut AckedVersions::new(), 61);
    let bytes = fs::read(&journal).unwrap();
    let end = used_len(&bytes);
    drop(engine);
    let mut trimmed_count = 0;
    for at in (start..end).step_by(23) {
        let copy = copy_as_if_killed(before.path());
        let torn = files(copy.path(), &is_journal).pop().unwrap();
        let mut page = bytes[start..end].to_vec();
        // Pages reach the disk in any order, so a hole may precede written data.
        let hole = (at - start)..(at - start + 24).min(page.len());
        page[hole].fill(0);
        let file = OpenOptions::new().write(true).open(&torn).unwrap();
        file.write_all_at(&page, start as u64).unwrap();
        let report = reopen_and_check(copy.path(), &acknowledged, &format!("hole at {at}"));
        assert_eq!((report.lost_writes, report.quarantined), (false, false), "hole at {at}");
        trimmed_count += usize::from(report.trimmed);
        // A torn end without a hole: only the beginning was written.
        let copy = copy_as_if_killed(before.path());
        let torn = files(copy.path(), &is_journal).pop().unwrap();
        let file = OpenOptions::new().write(true).open(&torn).unwrap();
        file.write_all_at(&bytes[start..at], start as u64).unwrap();
        let report = reopen_and_check(copy.path(), &acknowledged, &format!("torn at {at}"));
        assert_eq!(report, RecoveryReport::default(), "torn at {at}");
    }
    assert_ne!(trimmed_count, 0);
}

#[test]
fn journal_audit_parses_real_engine_output() {
    let (dir, engine, _) = populated_engine(true);
    let skip = engine_key(Table::Meta, DATA_LOSS_MARKER_KEY);
    let keys = CommitMetadataKeys { sequence: &LAST_COMMIT_NUMBER_KEY, data_loss: &skip };
    let audit = journal_audit::audit(&dir.path().join("engine"), keys).unwrap();
    assert!(audit.missing_commits.is_none() && audit.torn_tail.is_none(), "{audit:?}");
    drop(engine);
}

#[test]
fn lost_writes_are_reported_until_cleared() {
    let (dir, engine, acknowledged) = populated_engine(false);
    drop(engine);
    let journal = files(dir.path(), &is_journal).pop().unwrap();
    let bytes = fs::read(&journal).unwrap();
    File::create(&journal).unwrap().write_all(&bytes[..used_len(&bytes) / 2]).unwrap();
    assert!(reopen_and_check(dir.path(), &acknowledged, "half a journal").lost_writes);
    let (mut engine, opened) = DiskEngine::open(dir.path(), options()).unwrap();
    assert!(opened.lost_writes.is_some());
    let key = Bytes::from_static(DATA_LOSS_MARKER_KEY);
    engine.commit(&[Write::Delete { table: Table::Meta, key }], SyncMode::Now).unwrap();
    drop(engine);
    let (_, opened) = DiskEngine::open(dir.path(), options()).unwrap();
    assert_eq!(opened.lost_writes, None);
}

#[test]
fn readers_see_commits_from_other_threads() {
    let (_dir, mut engine, mut acknowledged) = populated_engine(false);
    let reader = engine.reader();
    let key = 7u32 * 61 % 50;
    thread::scope(|scope| {
        scope.spawn(|| commit_batch(&mut engine, &mut acknowledged, 61)).join().unwrap();
        let value = reader.get(Table::Objects, &key.to_be_bytes()).unwrap();
        assert_eq!(value, Some(checksummed_value(key, 61)));
    });
}

#[test]
fn full_disk_rejects_records_but_accepts_metadata_and_deletes() {
    let dir = tempfile::tempdir().unwrap();
    let options = DiskOptions { disk_reserve_bytes: u64::MAX, ..DiskOptions::default() };
    let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
    let key = Bytes::from_static(b"key");
    let put = |table| Write::Put { table, key: key.clone(), value: Bytes::new() };
    let delete = Write::Delete { table: Table::Objects, key: key.clone() };
    assert_eq!(engine.commit(&[put(Table::Objects)], SyncMode::Now), Err(CommitError::Full));
    engine.commit(&[put(Table::Meta), delete], SyncMode::Now).unwrap();
    assert_eq!(engine.get(Table::Objects, &key), Ok(None));
}

#[test]
fn audit_detects_commits_missing_between_journals() {
    let (dir, engine, _) = populated_engine(false);
    let path = files(dir.path(), &is_journal).pop().unwrap();
    let bytes = fs::read(path).unwrap();
    drop(engine);
    let ends: Vec<usize> =
        (4..=bytes.len()).filter(|end| bytes[..*end].ends_with(b"FJL\x03")).collect();
    let hole = |sealed: &[u8], newest: &[u8]| {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("9.jnl"), sealed).unwrap();
        fs::write(dir.path().join("10.jnl"), newest).unwrap();
        let keys = CommitMetadataKeys { sequence: &LAST_COMMIT_NUMBER_KEY, data_loss: b"" };
        journal_audit::audit(dir.path(), keys).unwrap().missing_commits.is_some()
    };
    let before = ends[20];
    let at = ends[21];
    let after = ends[22];
    assert!(!hole(&bytes[..at], &bytes[at..]));
    assert!(!hole(&bytes[..0], &bytes[at..]));
    assert!(hole(&bytes[..before], &bytes[at..]), "a sealed journal is short");
    assert!(hole(&bytes[..at], &bytes[after..]), "the newest journal begins late");
    assert!(hole(&bytes[..at - 1], &bytes[before..]), "a sealed journal is torn");
}
