//! Reads the records of a store that cannot be opened, as if they were in a node's quarantine.
//!
//! Buckets are matched by id. A bucket that matches only by name may have been emptied or swapped on purpose,
//! so it is used only if the operator specifies it explicitly.

use std::{
    collections::BTreeMap,
    io, iter, mem,
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_bulk::{ProgressCounters, ProgressDisplayTask};
use quorate_core::node::META_CONFIG_KEY;
use quorate_dynamo::interface::client_version::fill_salvage_versions;
use quorate_model::storage::{
    BucketId, RecordKey, Table,
    data_dir_identity::{Identity, META_IDENTITY_KEY},
    format,
    stale_record_quarantine::{self, QuarantineKey},
};
use quorate_ring::ClusterConfig;
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_store::salvage::SalvageReader;
use quorate_wire::{BucketInfo, ErrorCode, Mode, QuarantineReason, QuarantineRow};
use serde::Serialize;
use tokio::{
    sync::mpsc,
    task::{JoinHandle, spawn_blocking},
};

use crate::{
    failure::Failure,
    terminal::{bulk_environment::Terminal, output::print_to_stderr},
};

pub(super) const PAGE_ROWS: usize = 64;
const PAGE_BYTES: u64 = 4 << 20;
const STALE_DATA_WARNING: &str = "these records may be outdated or may have been deleted since, and the \
    records of lost files are absent";

/// Selects the stored buckets to salvage, and matches them with the cluster's buckets.
pub(super) struct BucketSelection {
    /// The only bucket to read.
    pub(super) bucket: Option<String>,
    pub(super) cluster_id: String,
    /// The buckets of the cluster.
    pub(super) cluster_buckets: Vec<BucketInfo>,
    /// Whether to omit the records for which the cluster has no suitable bucket.
    pub(super) is_restoring: bool,
}

/// The files and buckets that could not be salvaged.
#[derive(Default, Serialize)]
pub(super) struct SalvageReport {
    warning: &'static str,
    /// The error for each unreadable file.
    unreadable: BTreeMap<String, String>,
    /// For each bucket that is missing from the cluster or has another mode, the command to create it.
    missing_buckets: BTreeMap<String, String>,
    /// The buckets that match by name but not by id, and were not specified on the command line.
    unconfirmed_buckets: Vec<String>,
    /// The number of omitted records of each bucket.
    skipped_buckets: BTreeMap<String, u64>,
}

impl SalvageReport {
    pub(super) fn is_fully_salvaged(&self) -> bool {
        self.unreadable.is_empty()
            && self.missing_buckets.is_empty()
            && self.unconfirmed_buckets.is_empty()
    }

    pub(super) fn report_lines(&self) -> impl Iterator<Item = String> {
        let files = self.unreadable.iter().map(|(file, why)| format!("unreadable: {file}: {why}"));
        let skipped = self
            .skipped_buckets
            .iter()
            .map(|(name, count)| format!("skipped {count} records of {name}"));
        let unconfirmed = self.unconfirmed_buckets.iter().map(|name| {
            format!(
                "the bucket {name} matches only by name, and may have been recreated or swapped. To restore \
                 the old records into it, run `quorate salvage PATH {name} --restore --all`"
            )
        });
        files.chain(skipped).chain(unconfirmed).chain(self.missing_buckets.iter().map(
            |(name, create)| {
                format!(
                    "the records of {name} cannot be restored without a matching bucket: {create}"
                )
            },
        ))
    }
}

/// Reads a directory on another thread, and shows the progress.
pub(super) struct OfflineStoreReader {
    path: PathBuf,
    pages: mpsc::Receiver<Vec<QuarantineRow>>,
    thread: JoinHandle<io::Result<Result<SalvageReport, Failure>>>,
    progress: ProgressDisplayTask,
}

impl OfflineStoreReader {
    /// Starts reading an engine's directory, or the only store of a data directory.
    pub(super) fn spawn_reader_thread(
        path: &Path,
        selection: BucketSelection,
    ) -> Result<Self, Failure> {
        let path = find_only_store(path)?;
        // Raise the open file limit, because RocksDB keeps all SSTables open during a scan.
        let _ = getrlimit(Resource::RLIMIT_NOFILE)
            .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
        print_to_stderr(&format!("warning: {STALE_DATA_WARNING}"));
        print_to_stderr(&format!(
            "checking all files in {} before reading their records",
            path.display()
        ));
        let (sender, pages) = mpsc::channel(1);
        let tally = Arc::new(ProgressCounters::default());
        Ok(Self {
            path: path.clone(),
            pages,
            progress: ProgressDisplayTask::start_display(
                &Terminal,
                tally.clone(),
                "records",
                || None,
            ),
            thread: spawn_blocking(move || {
                let store = SalvageReader::open(&path)?;
                let is_identified = match selection.check_same_cluster(&store) {
                    Ok(is_identified) => is_identified,
                    Err(failure) => return Ok(Err(failure)),
                };
                read_store_records(&path, &store, &selection, is_identified, |page| {
                    tally.add_done(page.len() as u64);
                    sender.blocking_send(page).map_err(io::Error::other)
                })
                .map(Ok)
            }),
        })
    }

    pub(super) async fn next_record_page(&mut self) -> Option<Vec<QuarantineRow>> {
        self.pages.recv().await
    }

    /// Stops reading. Fails unless the whole directory has been read.
    pub(super) async fn finish_and_report(self) -> Result<SalvageReport, Failure> {
        drop(self.pages);
        self.progress.stop_display().await;
        let report = self.thread.await.map_err(io::Error::other).flatten();
        report.map_err(|error| {
            Failure::new(ErrorCode::Internal, unreadable_store_message(&self.path, &error))
        })?
    }
}

/// Returns the store that `path` stands for. Fails with a list of the stores if there is a choice.
fn find_only_store(path: &Path) -> Result<PathBuf, Failure> {
    let entries = |directory: &Path, prefix: &str| {
        let all = directory.read_dir().into_iter().flatten().flatten();
        let named = all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        named.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    path.read_dir().map_err(|error| Failure::usage(unreadable_store_message(path, &error)))?;
    let shards = [vec![path.to_owned()], entries(path, "shard-")].concat();
    let set_aside: Vec<_> = shards.iter().flat_map(|it| entries(it, "engine.refused-")).collect();
    let engines = shards.iter().map(|shard| shard.join("engine")).filter(|it| it.is_dir());
    let mut engines: Vec<_> = engines.collect();
    let (what, mut stores) = match (set_aside.is_empty(), engines.len()) {
        (true, 0 | 1) => return Ok(engines.pop().unwrap_or_else(|| path.to_owned())),
        (true, _) => ("a store for each shard; nothing was read. Name each in turn", engines),
        (false, _) => ("stores that were set aside; nothing was read. Name one of them", set_aside),
    };
    stores.sort();
    let stores: Vec<_> = stores.iter().map(|store| store.display().to_string()).collect();
    Err(Failure::usage(format!("{} contains {what}: {}", path.display(), stores.join(", "))))
}

fn unreadable_store_message(path: &Path, error: &io::Error) -> String {
    format!(
        "cannot read a store in {}: {error}. The directory is unchanged. Name a directory such as \
         DATA_DIR/engine.refused-1 on this machine",
        path.display()
    )
}

fn read_store_records(
    path: &Path,
    store: &SalvageReader,
    selection: &BucketSelection,
    is_identified: bool,
    send: impl Fn(Vec<QuarantineRow>) -> io::Result<()>,
) -> io::Result<SalvageReport> {
    let catalogue =
        read_bucket_catalogue(store).unwrap_or_else(|| Catalogue::with_default_bucket(1));
    let modified = path.metadata()?.modified()?.duration_since(UNIX_EPOCH);
    let since_ms = modified.unwrap_or_default().as_secs() * 1_000;
    let mut buckets = BTreeMap::new();
    let mut report = SalvageReport { warning: STALE_DATA_WARNING, ..SalvageReport::default() };
    let mut page = Vec::new();
    for (key, own, others) in record_copies_by_key(store) {
        let select = || {
            selection.match_destination_bucket(&catalogue, key.bucket, is_identified, &mut report)
        };
        match buckets.entry(key.bucket).or_insert_with(select) {
            DestinationBucket::Bucket(name, mode) => {
                // For a strong key, use only the replica's own (newest) copy: version vectors give no order.
                let is_final = *mode == Some(Mode::Strong) && !own.is_empty();
                let copies = if is_final { own } else { [own, others].concat() };
                page.push(to_quarantine_row(name, &key, &copies, since_ms));
            }
            DestinationBucket::Skipped(name) => {
                *report.skipped_buckets.entry(name.clone()).or_default() += 1;
            }
            DestinationBucket::Unselected => {}
        }
        if page.len() == PAGE_ROWS || page.iter().map(|row| row.bytes).sum::<u64>() >= PAGE_BYTES {
            send(mem::take(&mut page))?;
        }
    }
    send(page)?;
    report.unreadable = store.unreadable_files();
    Ok(report)
}

/// Yields each key once, with its copies in the objects table, and its copies in hints and quarantine.
fn record_copies_by_key(
    store: &SalvageReader,
) -> impl Iterator<Item = (RecordKey, Vec<Bytes>, Vec<Bytes>)> {
    // Index hints and quarantined records by location only, because their values may not fit in memory.
    let mut locations = BTreeMap::<Bytes, Vec<(Table, Bytes)>>::new();
    for table in [Table::Hints, Table::Meta] {
        for (store_key, _) in store.readable_rows(table) {
            let key = if table == Table::Hints {
                RecordKey::parse_hint_store_key(&store_key).map(|(_, key)| key)
            } else {
                QuarantineKey::parse(&store_key).map(|quarantined| quarantined.key)
            };
            if let Some(key) = key {
                locations.entry(key.store_key()).or_default().push((table, store_key));
            }
        }
    }
    let mut objects = store.readable_rows(Table::Objects).fuse();
    let rows = iter::from_fn(move || {
        let (key, own) =
            objects.next().or_else(|| Some((locations.keys().next()?.clone(), Vec::new())))?;
        let mut others = Vec::new();
        for (table, store_key) in locations.remove(&key).unwrap_or_default() {
            let values = store.newest_values_of_key(table, &store_key);
            if table == Table::Hints {
                others.extend(values);
            } else {
                others.extend(values.iter().filter_map(|value| {
                    Some(stale_record_quarantine::decode_reason_and_record(value)?.1)
                }));
            }
        }
        Some((key, own, others))
    });
    rows.filter_map(|(key, own, others)| Some((RecordKey::parse_store_key(&key)?, own, others)))
}

/// Returns the buckets in the newest readable configuration of the store.
fn read_bucket_catalogue(store: &SalvageReader) -> Option<Catalogue> {
    let (_, values) = store.readable_rows(Table::Meta).find(|(key, _)| key == META_CONFIG_KEY)?;
    let configs = values.iter().filter_map(|bytes| ClusterConfig::from_bytes(bytes).ok());
    let config = configs.max_by_key(|config| config.epoch)?;
    Catalogue::from_config(&config, config.ring.configured_replicas_max()).ok()
}

/// Where the records of a stored bucket go.
enum DestinationBucket {
    Bucket(String, Option<Mode>),
    /// The records are only counted, under this label.
    Skipped(String),
    Unselected,
}

impl BucketSelection {
    /// Rejects a store of another cluster. Returns false if the store has lost its identity.
    fn check_same_cluster(&self, store: &SalvageReader) -> Result<bool, Failure> {
        let row = store.readable_rows(Table::Meta).find(|(key, _)| key == META_IDENTITY_KEY);
        let identity = row.and_then(|(_, values)| {
            values.iter().find_map(|bytes| Identity::from_bytes(bytes).ok())
        });
        match identity.map(|identity| format!("{:032x}", identity.cluster)) {
            Some(found) if found != self.cluster_id => Err(Failure::usage(format!(
                "the store belongs to cluster {found}, not to {}; nothing was restored. Connect to a \
                 cluster that has the original certificates",
                self.cluster_id
            ))),
            found => Ok(found.is_some()),
        }
    }

    /// Matches a stored bucket with one of the cluster, and reports it if there is no certain match.
    fn match_destination_bucket(
        &self,
        catalogue: &Catalogue,
        id: BucketId,
        is_identified: bool,
        report: &mut SalvageReport,
    ) -> DestinationBucket {
        // The default bucket has the same id in every cluster, so trust that id only in an identified store.
        let is_unique = is_identified || Catalogue::with_default_bucket(1).name(id).is_none();
        let same = self.cluster_buckets.iter().find(|info| is_unique && info.id == Some(id.0));
        let name = same.map(|info| info.name.as_str()).or_else(|| catalogue.name(id));
        let name = name.map_or_else(|| format!("unknown-{:x}", id.0), str::to_owned);
        if self.bucket.as_ref().is_some_and(|only| *only != name) {
            return DestinationBucket::Unselected;
        } else if let Some(info) = same {
            return DestinationBucket::Bucket(name, Some(info.mode));
        } else if catalogue.is_dropped(id) {
            return DestinationBucket::Skipped(format!("{name} (dropped)"));
        } else if name.contains('@') {
            return DestinationBucket::Skipped(format!("{name} (staged or swapped out)"));
        }
        let stored = catalogue.find(&name).ok().map(|bucket| bucket.info);
        let mode = stored.as_ref().map(|info| info.mode);
        let is_sorted = id.0 & BucketId::SORTED_BUCKET_FLAG != 0;
        let namesake = self.cluster_buckets.iter().find(|info| {
            info.name == name
                && info.sorted == is_sorted
                && mode.is_none_or(|mode| mode == info.mode)
        });
        match namesake {
            Some(info) if self.bucket.is_some() => {
                return DestinationBucket::Bucket(name, Some(info.mode));
            }
            Some(_) => report.unconfirmed_buckets.push(name.clone()),
            None => {
                let options =
                    stored.as_deref().map_or_else(|| "--mode MODE".to_owned(), bucket_create_flags);
                let sorted = if is_sorted { " --sorted" } else { "" };
                let command = format!("quorate bucket create {name} {options}{sorted}");
                report.missing_buckets.insert(name.clone(), command);
            }
        }
        if self.is_restoring {
            DestinationBucket::Skipped(name)
        } else {
            DestinationBucket::Bucket(name, mode)
        }
    }
}

fn bucket_create_flags(info: &BucketInfo) -> String {
    let replicas = match &info.placed {
        Some(placed) if !placed.rule.name.is_empty() => format!("--placement {}", placed.rule.name),
        _ => format!("--n {}", info.n),
    };
    format!("--mode {} {replicas} --value-bytes-max {}", info.mode.as_str(), info.value_bytes_max)
}

fn to_quarantine_row(
    bucket: &str,
    record_key: &RecordKey,
    copies: &[Bytes],
    since_ms: u64,
) -> QuarantineRow {
    let (key, sort) = record_key.key_and_sort_key();
    let mut row = QuarantineRow {
        id: record_key.store_key(),
        bucket: Some(bucket.to_owned()),
        key,
        sort,
        since_ms,
        reason: Some(QuarantineReason::LostWrites),
        bytes: copies.iter().map(|copy| copy.len() as u64).max().unwrap_or(0),
        corrupt: true,
        ..QuarantineRow::default()
    };
    // Merge the copies that the engine could not order, by version vector.
    let states =
        copies.iter().filter_map(|copy| Some(format::decode(record_key, copy).ok()?.version_set));
    let merged = states.reduce(|mut merged, other| {
        merged.merge(&other);
        merged
    });
    if let Some(state) = merged {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        fill_salvage_versions(&mut row, &state, u64::try_from(now_ms).unwrap_or(u64::MAX));
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_with_shards_offers_the_stores_of_all() {
        let data = tempfile::tempdir().unwrap();
        let add = |store| {
            std::fs::create_dir_all(data.path().join(store)).unwrap();
            find_only_store(data.path()).map_err(|failure| failure.message)
        };
        assert_eq!(add("engine"), Ok(data.path().join("engine")));
        assert!(add("shard-1/engine").unwrap_err().ends_with("shard-1/engine"));
        assert!(add("shard-1/engine.refused-1").unwrap_err().ends_with("shard-1/engine.refused-1"));
    }
}
