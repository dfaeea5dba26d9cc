//! Reads the records of a store that cannot be opened, as if they were in a node's quarantine.
//!
//! Buckets are matched by name, so the records can also be restored into a new cluster.

use std::{
    collections::BTreeMap,
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_core::{
    cluster::buckets::Catalogue,
    node::META_CONFIG_KEY,
    serve::describe_versions,
    storage::{
        BucketId, RecordKey, Table, format,
        quarantine::{self, Quarantined},
    },
};
use quorate_ring::ClusterConfig;
use quorate_store::salvage::Salvage;
use quorate_wire::{BucketInfo, ErrorCode, QuarantineReason, QuarantineRow};
use serde::Serialize;
use tokio::{
    sync::mpsc,
    task::{JoinHandle, spawn_blocking},
};

use crate::cli::{
    bulk::{progress::ProgressTask, tally::BulkTally},
    failure::Failure,
    terminal::output::note,
};

pub(super) const PAGE_ROWS: usize = 64;
const PAGE_BYTES: u64 = 4 << 20;
const WARNING: &str = "these records may be outdated or may have been deleted since, and the records of \
    lost files are absent";

/// What the reader should return.
pub(super) struct Selection {
    /// The only bucket to read.
    pub(super) bucket: Option<String>,
    /// The buckets of the cluster.
    pub(super) existing: Vec<BucketInfo>,
    /// Whether to omit the records for which the cluster has no suitable bucket.
    pub(super) is_restoring: bool,
}

/// What could not be salvaged.
#[derive(Serialize)]
pub(super) struct Report {
    warning: &'static str,
    /// The reason for each file.
    unreadable: BTreeMap<String, String>,
    /// The command that creates each bucket that the cluster lacks, or has in another mode.
    missing_buckets: BTreeMap<String, String>,
}

impl Report {
    pub(super) fn is_complete(&self) -> bool {
        self.unreadable.is_empty() && self.missing_buckets.is_empty()
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let files = self
            .unreadable
            .iter()
            .map(|(file, why)| format!("unreadable: {file}: {why}"));
        files.chain(self.missing_buckets.iter().map(|(name, create)| {
            format!("the records of {name} cannot be restored without a matching bucket: {create}")
        }))
    }
}

/// Reads a directory on another thread, and shows the progress.
pub(super) struct DirectoryReader {
    path: PathBuf,
    pages: mpsc::Receiver<Vec<QuarantineRow>>,
    thread: JoinHandle<io::Result<Report>>,
    progress: ProgressTask,
}

impl DirectoryReader {
    /// Starts reading an engine's directory, or the current store of a data directory.
    pub(super) fn start(path: &Path, selection: Selection) -> Result<Self, Failure> {
        path.read_dir()
            .map_err(|error| Failure::usage(cannot_read(path, &error)))?;
        let path = if path.join("engine").is_dir() {
            path.join("engine")
        } else {
            path.to_owned()
        };
        // RocksDB keeps all SSTables open during a scan.
        let _ = getrlimit(Resource::RLIMIT_NOFILE)
            .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
        note(&format!("warning: {WARNING}"));
        note(&format!(
            "checking all files in {} before reading their records",
            path.display()
        ));
        let (sender, pages) = mpsc::channel(1);
        let tally = Arc::new(BulkTally::default());
        Ok(Self {
            path: path.clone(),
            pages,
            progress: ProgressTask::start(tally.clone(), "records", || None),
            thread: spawn_blocking(move || {
                read(&path, &selection, |page| {
                    tally.done(page.len() as u64);
                    sender.blocking_send(page).map_err(io::Error::other)
                })
            }),
        })
    }

    pub(super) async fn next(&mut self) -> Option<Vec<QuarantineRow>> {
        self.pages.recv().await
    }

    /// Stops reading. Fails unless the whole directory has been read.
    pub(super) async fn finish(self) -> Result<Report, Failure> {
        drop(self.pages);
        self.progress.end().await;
        let report = self.thread.await.map_err(io::Error::other).flatten();
        report.map_err(|error| Failure::new(ErrorCode::Internal, cannot_read(&self.path, &error)))
    }
}

fn cannot_read(path: &Path, error: &io::Error) -> String {
    format!(
        "cannot read a store in {}: {error}. The directory is unchanged. Name a directory such as \
         DATA_DIR/engine.refused-1 on this machine",
        path.display()
    )
}

fn read(
    path: &Path,
    selection: &Selection,
    send: impl Fn(Vec<QuarantineRow>) -> io::Result<()>,
) -> io::Result<Report> {
    let store = Salvage::open(path)?;
    let catalogue = catalogue(&store).unwrap_or_else(|| Catalogue::founding(1));
    let modified = path.metadata()?.modified()?.duration_since(UNIX_EPOCH);
    let since_ms = modified.unwrap_or_default().as_secs() * 1_000;
    let mut buckets = BTreeMap::new();
    let mut missing_buckets = BTreeMap::new();
    // The node's own records come first, because some modes restore only the first value of a key.
    for table in [Table::Objects, Table::Hints, Table::Meta] {
        let mut page = Vec::new();
        for (store_key, values) in store.rows(table) {
            let Some((key, copies)) = parse(table, &store_key, values) else {
                continue;
            };
            let select = || selection.target(&catalogue, key.bucket, &mut missing_buckets);
            if let Some(bucket) = buckets.entry(key.bucket).or_insert_with(select) {
                page.push(describe(bucket, &key, &copies, since_ms));
            }
            if page.len() == PAGE_ROWS
                || page.iter().map(|row| row.bytes).sum::<u64>() >= PAGE_BYTES
            {
                send(mem::take(&mut page))?;
            }
        }
        send(page)?;
    }
    Ok(Report {
        warning: WARNING,
        unreadable: store.unreadable(),
        missing_buckets,
    })
}

/// Returns the buckets in the newest readable configuration of the store.
fn catalogue(store: &Salvage) -> Option<Catalogue> {
    let (_, values) = store
        .rows(Table::Meta)
        .find(|(key, _)| key == META_CONFIG_KEY)?;
    let configs = values
        .iter()
        .filter_map(|bytes| ClusterConfig::from_bytes(bytes).ok());
    let config = configs.max_by_key(|config| config.epoch)?;
    Catalogue::of_config(&config, config.ring.replicas_limit()).ok()
}

impl Selection {
    /// Returns the name of a bucket, unless its records are to be skipped. Notes it if it is `missing`.
    fn target(
        &self,
        catalogue: &Catalogue,
        id: BucketId,
        missing: &mut BTreeMap<String, String>,
    ) -> Option<String> {
        let name = catalogue
            .name(id)
            .map_or_else(|| format!("unknown-{:x}", id.0), str::to_owned);
        let is_swapped_out = name.contains('@');
        if catalogue.is_dropped(id)
            || is_swapped_out
            || self.bucket.as_ref().is_some_and(|only| *only != name)
        {
            return None;
        }
        let mode = catalogue.find(&name).ok().map(|bucket| bucket.info.mode);
        let is_sorted = id.0 & BucketId::SORTED != 0;
        let exists = self.existing.iter().any(|info| {
            info.name == name
                && info.sorted == is_sorted
                && mode.is_none_or(|mode| mode == info.mode)
        });
        if !exists {
            let mode = mode.map_or("MODE", quorate_wire::Mode::as_str);
            let sorted = if is_sorted { " --sorted" } else { "" };
            missing.insert(
                name.clone(),
                format!("quorate bucket create {name} --mode {mode}{sorted}"),
            );
        }
        (exists || !self.is_restoring).then_some(name)
    }
}

/// Returns the key and the copies of the record, hint or quarantined record in a row, if it holds any.
fn parse(table: Table, store_key: &Bytes, values: Vec<Bytes>) -> Option<(RecordKey, Vec<Bytes>)> {
    if table == Table::Objects {
        Some((RecordKey::parse(store_key)?, values))
    } else if table == Table::Hints {
        Some((RecordKey::parse_hint(store_key)?.1, values))
    } else {
        let records = values
            .iter()
            .filter_map(|value| Some(quarantine::unwrap(value)?.1));
        Some((Quarantined::parse(store_key)?.key, records.collect()))
    }
}

fn describe(
    bucket: &str,
    record_key: &RecordKey,
    copies: &[Bytes],
    since_ms: u64,
) -> QuarantineRow {
    let (key, sort) = record_key.parts();
    let mut row = QuarantineRow {
        id: record_key.store_key(),
        bucket: Some(bucket.to_owned()),
        key,
        sort,
        since_ms,
        why: Some(QuarantineReason::Lossy),
        bytes: copies
            .iter()
            .map(|copy| copy.len() as u64)
            .max()
            .unwrap_or(0),
        damaged: true,
        ..QuarantineRow::default()
    };
    // The version vectors order the copies that the engine could not. A failed merge changes nothing.
    let states = copies
        .iter()
        .filter_map(|copy| Some(format::decode(record_key, copy).ok()?.version_set));
    let merged = states.reduce(|mut merged, other| {
        let _ = merged.merge(&other);
        merged
    });
    if let Some(state) = merged {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        describe_versions(&mut row, &state, u64::try_from(now_ms).unwrap_or(u64::MAX));
    }
    row
}
