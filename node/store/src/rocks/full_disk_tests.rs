//! Fills a real file system under RocksDB: a tmpfs in a mount namespace of the test's own.

use std::fs;

use bytes::Bytes;
use quorate_model::storage::{BucketId, RecordKey, Table, Write};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;

use crate::{
    CommitError, DiskEngine, DiskOptions, Engine as _, EngineKind, SyncMode,
    conformance::{
        child_process::{SMALL_TMPFS_BYTES, rerun_on_small_disk},
        support::{compact, wait_until},
    },
};

fn options(disk_reserve_bytes: u64) -> DiskOptions {
    DiskOptions {
        engine: Some(EngineKind::RocksDb),
        table_bytes: 512 << 10,
        disk_reserve_bytes,
        ..DiskOptions::default()
    }
}

fn key(number: u64) -> Bytes {
    RecordKey::new(number.reverse_bits(), BucketId(1), "key".into()).store_key()
}

fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; 20_000];
    Pcg64Mcg::new(u128::from(number << 8)).fill_bytes(&mut bytes);
    bytes.into()
}

/// Returns false if the disk is full.
fn put(engine: &mut DiskEngine, number: u64, value: Bytes) -> bool {
    let write = Write::Put { table: Table::Objects, key: key(number), value };
    let outcome = engine.commit(&[write], SyncMode::Later);
    assert!(matches!(outcome, Ok(()) | Err(CommitError::Full)), "{outcome:?}");
    outcome.is_ok()
}

#[test]
#[ignore = "starts child processes"]
fn deletes_free_space_on_full_disk() {
    let Some(disk) = rerun_on_small_disk() else {
        return;
    };
    let (mut engine, _) = DiskEngine::open(&disk, options(8 << 20)).unwrap();
    let mut count = 0;
    let mut rejections = 0;
    wait_until("the disk stays full", || {
        while put(&mut engine, count, value(count)) {
            count += 1;
            rejections = 0;
        }
        rejections += 1;
        // A slow compaction causes early rejections, and may have ended since the last of them.
        count > 1_500
            && rejections > 10
            && engine.reader().statistics().pending_compaction_bytes == 0
    });
    for number in 0..count {
        wait_until("a delete is accepted", || put(&mut engine, number, "tombstone".into()));
    }
    wait_until("the space is back", || engine.disk_bytes() < 8 << 20);
    wait_until("puts resume", || put(&mut engine, count, value(count)));
}

#[test]
#[ignore = "starts child processes"]
fn commits_resume_after_enospc_in_wal_flush_or_compaction() {
    let Some(disk) = rerun_on_small_disk() else {
        return;
    };
    let (dir, ballast) = (disk.join("data"), disk.join("ballast"));
    let (mut engine, _) = DiskEngine::open(&dir, options(0)).unwrap();
    let mut count = 0;
    let rejected = u64::MAX;
    for victim in ["WAL", "empty WAL", "new log", "flush", "compaction"] {
        for _ in 0..130 {
            assert!(put(&mut engine, count, value(count)));
            count += 1;
        }
        if matches!(victim, "empty WAL" | "compaction") {
            assert_eq!(compact(&engine), None);
        }
        // Background work may free space at any time, so fill the disk until the error happens.
        wait_until(victim, || {
            if matches!(victim, "new log" | "flush") {
                put(&mut engine, 0, value(0));
            }
            fs::write(&ballast, vec![0; SMALL_TMPFS_BYTES]).unwrap_err();
            if victim == "flush" {
                // Leave enough space for the header of the next WAL.
                let length = usize::try_from(ballast.metadata().unwrap().len()).unwrap();
                fs::write(&ballast, vec![0; length - 8_192]).ok();
            }
            if victim.contains("WAL") {
                !put(&mut engine, rejected, vec![1; 16 << 20].into())
            } else {
                compact(&engine).is_some()
            }
        });
        assert!(matches!(engine.flush(), Ok(()) | Err(CommitError::Full)));
        assert!(engine.get(Table::Objects, &key(0)) == Ok(Some(value(0))));
        fs::remove_file(&ballast).unwrap();
        wait_until(victim, || put(&mut engine, 0, value(0)) && compact(&engine).is_none());
        engine.flush().unwrap();
    }
    drop(engine);
    let (engine, opened) = DiskEngine::open(&dir, options(0)).unwrap();
    assert_eq!((opened.lost_writes, opened.quarantined), (None, None));
    assert!(engine.get(Table::Objects, &key(rejected)) == Ok(None));
    assert!(
        (0..count)
            .all(|number| engine.get(Table::Objects, &key(number)) == Ok(Some(value(number))))
    );
}
