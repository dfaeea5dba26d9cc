//! A node's data directory: its lock, its format, and its files.
//!
//! ```text
//! DIR/FORMAT             "quorate store N", then the engine unless it is fjall; checked first
//! DIR/lock               locked while a process uses the directory
//! DIR/mark               the number of the last durable commit, see `last_commit_marker`
//! DIR/engine/            the engine's own files
//! DIR/engine/CORRUPT     an error that the engine cannot repair; the next start checks it
//! DIR/engine.refused-N/  quarantined files of an engine that did not open; only `salvage` reads them
//! DIR/engine.tail-N      the torn end of a journal; never read again
//! DIR/engine.damaged-N   a table with a corrupt block, which a copy has replaced; never read again
//! DIR/engine.unfinished-N/  an engine whose creation a crash has interrupted; never read again
//! DIR/drafts/            copies of tables, or of the whole engine, that are being written
//! DIR/engine.repaired/   a finished copy of the engine, which is about to replace it
//! DIR/engine.meta        a copy of the node's metadata, see `disk::metadata_backup`
//! ```
//!
//! This module never deletes a quarantined engine, and ignores all other files in the directory.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::{self, File, OpenOptions, Permissions, TryLockError},
    io::{self, Write},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use quorate_model::storage::{Write as StoreWrite, cluster_state::data_dir_version_in_write};
use quorate_ring::ClusterVersion;
use rustix::fs::Mode;

use crate::{
    engine::CommitError,
    options::{DiskOptions, EngineKind},
};

/// The newest format of data directories that this release reads and writes.
pub const NEWEST_FORMAT: u32 = 7;
/// The format at cluster version 1; each further version adds one.
const FORMAT_AT_CLUSTER_V1: u32 = 3;
/// The oldest format that opens. It must never rise: users rely on every release to open their data.
const OLDEST_FORMAT: u32 = 5;
/// The oldest format that this release writes. A new directory starts with it, because its node may be
/// joining a cluster that can still be rolled back.
const OLDEST_WRITTEN_FORMAT: u32 = format_at(ClusterVersion::OLDEST);

const FORMAT_FILE_TEXT_PREFIX: &str = "quorate store ";
pub(super) const COMMIT_MARKER_FILE: &str = "mark";
pub(super) const METADATA_BACKUP_FILE: &str = "engine.meta";
const REPAIR_STAGING_DIR: &str = "engine.repaired";
/// The files that a node creates in its data directory, and the name prefixes of further ones.
const OWN_FILES: &[&str] =
    &["FORMAT", "drafts", "engine", "lock", "mark", "refused-clone", "wrong-members"];
const OWN_FILE_PREFIXES: &[&str] = &[".tmp", "engine.", "founding.", "net.", "second-cluster."];
/// Files that are no sign that another program uses the directory.
const NEUTRAL_FILES: &[&str] = &[".gitignore", "lost+found"];

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory. Two processes would destroy it.
    #[error("another process is using the data directory {}", dir.display())]
    Locked {
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// An earlier version wrote the directory, in formats that this one does not read.
    #[error(
        "the data directory {} was written by an earlier build, in a format that this version does not \
         read, and is unchanged. To move the data, run `quorate backup` with the build that wrote it, \
         start a new cluster on empty directories, then run `quorate restore`",
        dir.display()
)]
    FormatTooOld {
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// The directory is in a format that release 0.5.0 can upgrade.
    #[error(
        "the data in {} is older than a finalized release 0.5.0, and is unchanged. Run 0.5.0 on every node, \
         run its `quorate cluster finalize`, and then install this release. If the node has never joined a \
         cluster, empty the directory instead",
        dir.display()
    )]
    NotFinalized {
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// A newer version of Quorate wrote the directory.
    #[error(
        "the data directory {} has format {found}, but this version reads up to {NEWEST_FORMAT}",
        dir.display()
    )]
    FormatTooNew {
        /// The path of the data directory.
        dir: PathBuf,
        /// The format version that the directory's FORMAT file names.
        found: u32,
    },
    /// The setting `engine` conflicts with the directory.
    #[error(
        "the data directory {} uses the engine {found}, but the setting is engine = \"{requested}\"; \
         nothing was changed. Remove the setting, or switch engines by rebuilding this node on an empty \
         directory",
        dir.display()
    )]
    EngineMismatch {
        /// The path of the data directory.
        dir: PathBuf,
        /// The engine that the directory records.
        found: EngineKind,
        /// The engine in the setting.
        requested: EngineKind,
    },
    /// The directory or the setting names an engine that this build does not include.
    #[error(
        "the data directory {} needs the engine {engine}, which this build does not include; nothing was \
         changed. Install a released package, or build with `--features {engine}`",
        dir.display()
    )]
    MissingEngine {
        /// The path of the data directory.
        dir: PathBuf,
        /// The engine that is needed.
        engine: EngineKind,
    },
    /// The directory has engine files, but no readable FORMAT file.
    #[error("{} is not a valid data directory: {reason}", dir.display())]
    NotDataDirectory {
        /// The path of the data directory.
        dir: PathBuf,
        /// Why the directory's format could not be determined.
        reason: String,
    },
    /// The caller of [`open_if`](crate::DiskEngine::open_if) has rejected the engine's contents.
    #[error("the store in {} was rejected; no data was changed", dir.display())]
    Rejected {
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// The store is corrupt beyond repair. Its files are still in place.
    #[error("the store in {} is corrupt and cannot be opened: {reason}", dir.display())]
    Corrupt {
        /// The path of the data directory.
        dir: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// The operating system reported an error. Another attempt may succeed.
    #[error("cannot use {}: {reason}", path.display())]
    Io {
        /// The file or directory that could not be used.
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path, error: &impl std::fmt::Display) -> Self {
        Self::Io { path: path.to_owned(), reason: error.to_string() }
    }
}

/// A locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct DataDirectory {
    path: PathBuf,
    kind: EngineKind,
    /// The format with which the directory was found.
    found_format: Option<u32>,
    _lock: File,
}

impl DataDirectory {
    /// Creates the directory if necessary, locks it, and checks its format and engine.
    pub(super) fn open(path: &Path, options: DiskOptions) -> Result<Self, OpenError> {
        let io = |error: io::Error| OpenError::io(path, &error);
        // Check the format before creating the lock file, so that a rejected directory stays unchanged.
        choose_engine(path, EngineKind::from_data_directory(path)?, options)?;
        fs::create_dir_all(path).map_err(io)?;
        if let Err(error) = restrict_permissions(path) {
            let dir = path.display();
            tracing::warn!(%dir, %error, "other users may read the data directory; give it mode 700");
        }
        let lock_path = path.join("lock");
        let lock = OpenOptions::new().write(true).create(true).truncate(false).open(&lock_path);
        let lock = lock.map_err(|error| OpenError::io(&lock_path, &error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(OpenError::Locked { dir: path.to_owned() });
            }
            Err(TryLockError::Error(error)) => return Err(OpenError::io(&lock_path, &error)),
        }
        // Another process may have created the directory before this one got the lock.
        let (found_format, found) = read_format_file(path)?.unzip();
        let kind = choose_engine(path, found, options)?;
        let directory = Self { path: path.to_owned(), kind, found_format, _lock: lock };
        if found.is_none() {
            directory.write_format_file(OLDEST_WRITTEN_FORMAT).map_err(io)?;
        }
        directory.finish_replacing_engine().map_err(io)?;
        directory.remove_repair_staging().map_err(io)?;
        Ok(directory)
    }

    pub(super) const fn engine_kind(&self) -> EngineKind {
        self.kind
    }

    pub(super) fn engine_path(&self) -> PathBuf {
        self.path.join("engine")
    }

    pub(super) fn repair_staging_path(&self) -> PathBuf {
        self.path.join("drafts")
    }

    pub(super) fn remove_repair_staging(&self) -> io::Result<()> {
        remove_folder(&self.repair_staging_path())
    }

    /// Replaces the closed engine by the one in [`repair_staging_path`](Self::repair_staging_path). If the
    /// process dies after the first rename, the next process completes the replacement.
    #[cfg(feature = "rocksdb")]
    pub(super) fn install_repaired_engine(&self) -> io::Result<()> {
        File::open(self.repair_staging_path())?.sync_all()?;
        fs::rename(self.repair_staging_path(), self.path.join(REPAIR_STAGING_DIR))?;
        self.finish_replacing_engine()
    }

    fn finish_replacing_engine(&self) -> io::Result<()> {
        let repaired = self.path.join(REPAIR_STAGING_DIR);
        if repaired.try_exists()? {
            self.sync()?;
            remove_folder(&self.engine_path())?;
            fs::rename(repaired, self.engine_path())?;
            self.sync()?;
        }
        Ok(())
    }

    /// Links a corrupt SSTable to `engine.damaged-N`, and returns that path. An empty file stands for an
    /// SSTable that is missing or cannot be linked.
    pub(super) fn preserve_corrupt_sstable(&self, table: &Path) -> io::Result<PathBuf> {
        let saved_as = self.unused_numbered_path("engine.damaged-");
        fs::hard_link(table, &saved_as).or_else(|_| File::create_new(&saved_as).map(drop))?;
        Ok(saved_as)
    }

    pub(super) fn metadata_backup_path(&self) -> PathBuf {
        self.path.join(METADATA_BACKUP_FILE)
    }

    pub(super) fn commit_marker_path(&self) -> PathBuf {
        self.path.join(COMMIT_MARKER_FILE)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the engine's files aside, to `engine.refused-N`, and returns their new path.
    pub(super) fn quarantine_engine(&self) -> io::Result<PathBuf> {
        let quarantined = self.unused_numbered_path(QUARANTINED_ENGINE_PREFIX);
        fs::rename(self.engine_path(), &quarantined)?;
        self.sync()?;
        Ok(quarantined)
    }

    /// The first unused path with this prefix and a number.
    pub(super) fn unused_numbered_path(&self, prefix: &str) -> PathBuf {
        let mut number = 1u32;
        loop {
            let path = self.path.join(format!("{prefix}{number}"));
            if !path.exists() {
                return path;
            }
            number += 1;
        }
    }

    /// Makes created and renamed directory entries durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    /// Locks out the releases that would misread what this one writes. Call it before the first commit.
    pub(super) fn raise_old_format(&self) -> io::Result<()> {
        if self.found_format.is_some_and(|format| format < OLDEST_WRITTEN_FORMAT) {
            self.write_format_file(OLDEST_WRITTEN_FORMAT)?;
        }
        Ok(())
    }

    /// Raises the format if this batch raises the directory's version. Call it before committing the batch.
    pub(super) fn bump_format_if_needed(&self, writes: &[StoreWrite]) -> Result<(), CommitError> {
        let Some(version) = writes.iter().filter_map(data_dir_version_in_write).max() else {
            return Ok(());
        };
        let format = format_at(version).max(OLDEST_WRITTEN_FORMAT);
        self.write_format_file(format).map_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                CommitError::Full
            } else {
                CommitError::Failed(format!("cannot write the FORMAT file: {error}"))
            }
        })
    }

    /// Writes the FORMAT file atomically: a torn one would make the directory unusable.
    fn write_format_file(&self, format: u32) -> io::Result<()> {
        // The directory holds keys and user data. In a git checkout they could be committed by
        // accident.
        if let Ok(mut rules) = File::create_new(self.path.join(".gitignore")) {
            writeln!(rules, "*")?;
        }
        let mut file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(&self.path)?;
        match self.kind {
            EngineKind::Fjall => writeln!(file, "{FORMAT_FILE_TEXT_PREFIX}{format}")?,
            EngineKind::RocksDb => {
                writeln!(file, "{FORMAT_FILE_TEXT_PREFIX}{format} {}", self.kind)?;
            }
        }
        file.as_file().sync_all()?;
        file.persist(self.path.join("FORMAT"))?;
        self.sync()
    }
}

impl EngineKind {
    /// Returns the engine that a data directory records, or `None` if it holds no store yet. Only reads.
    /// Fails if this release does not support the directory's format.
    pub fn from_data_directory(dir: &Path) -> Result<Option<Self>, OpenError> {
        Ok(read_format_file(dir)?.map(|(_, engine)| engine))
    }
}

/// The name of a quarantined engine, without its number.
const QUARANTINED_ENGINE_PREFIX: &str = "engine.refused-";

/// True if `path` is an `engine.refused-N`.
pub(super) fn is_quarantined_engine_path(path: &Path) -> bool {
    path.file_name()
        .and_then(|name| name.to_str()?.strip_prefix(QUARANTINED_ENGINE_PREFIX))
        .is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the path of the file in which an adapter reports corruption to the next start.
pub(super) fn corruption_report_path(dir: &Path) -> PathBuf {
    dir.join("engine/CORRUPT")
}

/// Returns the bytes that are free on the disk of `dir`. A disk without inodes for new files counts as full.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    /// Enough for a new WAL, a flush and a MANIFEST.
    const FREE_INODES_MIN: u64 = 8;
    let disk = rustix::fs::statvfs(dir)?;
    // A file system that allocates inodes on demand reports none at all.
    let has_inodes = disk.f_files == 0 || disk.f_favail >= FREE_INODES_MIN;
    Ok(if has_inodes { disk.f_bavail.saturating_mul(disk.f_frsize) } else { 0 })
}

fn remove_folder(path: &Path) -> io::Result<()> {
    if path.try_exists()? { fs::remove_dir_all(path) } else { Ok(()) }
}

const fn format_at(version: ClusterVersion) -> u32 {
    FORMAT_AT_CLUSTER_V1 + version.get() as u32 - 1
}

/// Returns the engine for a directory that records the engine `found`.
fn choose_engine(
    dir: &Path,
    found: Option<EngineKind>,
    options: DiskOptions,
) -> Result<EngineKind, OpenError> {
    let dir = dir.to_owned();
    let engine = found.or(options.engine).unwrap_or(options.default_engine);
    match options.engine {
        Some(requested) if requested != engine => {
            Err(OpenError::EngineMismatch { dir, found: engine, requested })
        }
        Some(_) | None if engine.is_compiled_in() => Ok(engine),
        Some(_) | None => Err(OpenError::MissingEngine { dir, engine }),
    }
}

/// Returns the format and the engine of a directory, or `None` if it holds no store yet.
fn read_format_file(dir: &Path) -> Result<Option<(u32, EngineKind)>, OpenError> {
    let path = dir.join("FORMAT");
    let foreign = |reason: &str| OpenError::NotDataDirectory {
        dir: dir.to_owned(),
        reason: reason.to_owned(),
    };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if dir.join("engine").exists() || dir.join("mark").exists() {
                return Err(foreign("its FORMAT file is missing"));
            }
            return Ok(None);
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(foreign("its FORMAT file is not text"));
        }
        Err(error) => return Err(OpenError::io(&path, &error)),
    };
    let dir = dir.to_owned();
    let rest = text.strip_prefix(FORMAT_FILE_TEXT_PREFIX).unwrap_or_default().trim_end();
    let (number, engine) = rest.split_once(' ').unwrap_or((rest, EngineKind::Fjall.name()));
    match number.parse().ok() {
        Some(format @ OLDEST_FORMAT..=NEWEST_FORMAT) => {
            let engine =
                engine.parse().map_err(|_| foreign("its FORMAT file names an unknown engine"))?;
            Ok(Some((format, engine)))
        }
        Some(found) if found > NEWEST_FORMAT => Err(OpenError::FormatTooNew { dir, found }),
        Some(FORMAT_AT_CLUSTER_V1..) => Err(OpenError::NotFinalized { dir }),
        Some(_) => Err(OpenError::FormatTooOld { dir }),
        None => Err(foreign("its FORMAT file is invalid")),
    }
}

fn is_own_file(name: &str) -> bool {
    OWN_FILES.contains(&name)
        || OWN_FILE_PREFIXES.iter().any(|own| name.starts_with(own))
        || name.strip_prefix("shard-").is_some_and(|number| number.parse::<u8>().is_ok())
}

/// Returns the files and folders at the top of a data directory that its node has created.
pub fn own_files_in_data_directory(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_own_file(&entry.file_name().to_string_lossy()) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

/// Keeps other users out of every file and folder that this process creates from now on.
pub fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Keeps other users out of the node's existing files. The directory itself stays open if it also holds
/// unrelated files, as `/var/lib` would, because other users may need those.
fn restrict_permissions(dir: &Path) -> io::Result<()> {
    let mut paths = own_files_in_data_directory(dir)?;
    let neutral = NEUTRAL_FILES.iter().filter(|name| dir.join(name).exists()).count();
    if fs::read_dir(dir)?.count() == paths.len() + neutral {
        paths.push(dir.to_owned());
    }
    let restrict = |path: &PathBuf| {
        let mode = fs::metadata(path)?.permissions().mode();
        let private = mode & !0o077;
        if mode == private {
            Ok(())
        } else {
            fs::set_permissions(path, Permissions::from_mode(private))
        }
    };
    // One failure must not leave the remaining files open.
    let results: Vec<_> = paths.iter().map(restrict).collect();
    results.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap();
        let second = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap_err();
        assert!(matches!(second, OpenError::Locked { .. }), "{second}");
        drop(first);
        DataDirectory::open(dir.path(), DiskOptions::default()).unwrap();
    }

    #[test]
    fn newer_format_is_rejected_without_changes() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("FORMAT"), "quorate store 8\n").unwrap();
        let error = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap_err();
        assert!(matches!(error, OpenError::FormatTooNew { found: 8, .. }), "{error}");
        let left = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert_eq!(left, "quorate store 8\n");
    }

    #[test]
    fn wrong_engine_or_unfinalized_upgrade_is_rejected_and_changes_nothing() {
        let mut cases = vec![
            ("3", None, "`quorate cluster finalize`"),
            ("4 rocksdb", None, "`quorate cluster finalize`"),
            ("5", Some(EngineKind::RocksDb), "uses the engine fjall"),
            ("5 rocksdb", Some(EngineKind::Fjall), "uses the engine rocksdb"),
            ("5 other", None, "unknown engine"),
        ];
        if !EngineKind::RocksDb.is_compiled_in() {
            cases.push(("5 rocksdb", None, "--features rocksdb"));
        }
        for (format, engine, expected) in cases {
            let dir = tempfile::tempdir().unwrap();
            let text = format!("quorate store {format}\n");
            fs::write(dir.path().join("FORMAT"), &text).unwrap();
            let options = DiskOptions { engine, ..DiskOptions::default() };
            let error = DataDirectory::open(dir.path(), options).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
            assert_eq!(fs::read_to_string(dir.path().join("FORMAT")).unwrap(), text);
        }
    }

    #[test]
    fn directory_keeps_engine_across_default_and_format_changes() {
        let by_default = |default_engine| DiskOptions { default_engine, ..DiskOptions::default() };
        for kind in EngineKind::ALL {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("data");
            assert_eq!(DataDirectory::open(&path, by_default(kind)).is_ok(), kind.is_compiled_in());
            assert_eq!(path.exists(), kind.is_compiled_in());
            for other in EngineKind::ALL.into_iter().filter(|_| kind.is_compiled_in()) {
                let directory = DataDirectory::open(&path, by_default(other)).unwrap();
                directory.write_format_file(NEWEST_FORMAT).unwrap();
                assert_eq!(EngineKind::from_data_directory(&path).unwrap(), Some(kind));
            }
        }
    }

    #[test]
    fn directory_gets_format_of_previous_release_before_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("FORMAT");
        let format_after_open = |is_accepted| {
            let opened =
                crate::DiskEngine::open_if(dir.path(), DiskOptions::default(), &mut |_| {
                    is_accepted
                });
            assert_eq!(opened.is_ok(), is_accepted);
            fs::read_to_string(&file).unwrap()
        };
        assert_eq!(format_after_open(true), "quorate store 6\n");
        for (found, is_accepted, left) in [(5, false, 5), (5, true, 6), (7, true, 7)] {
            fs::write(&file, format!("quorate store {found}\n")).unwrap();
            assert_eq!(format_after_open(is_accepted), format!("quorate store {left}\n"));
        }
    }

    #[test]
    fn older_format_is_rejected_with_migration_advice() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("FORMAT", "quorate store 1\n"), ("mark", "old")];
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let error = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap_err();
        assert!(matches!(error, OpenError::FormatTooOld { .. }), "{error}");
        let message = error.to_string();
        assert!(message.contains("`quorate backup`") && message.contains("`quorate restore`"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), files.len());
        for (name, text) in files {
            assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
        }
    }

    #[test]
    fn invalid_or_missing_format_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("FORMAT"), [0xff, 0]).unwrap();
        let error = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap_err();
        assert!(matches!(error, OpenError::NotDataDirectory { .. }), "{error}");
        fs::remove_file(dir.path().join("FORMAT")).unwrap();
        fs::create_dir(dir.path().join("engine")).unwrap();
        let error = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap_err();
        assert!(matches!(error, OpenError::NotDataDirectory { .. }), "{error}");
    }

    #[test]
    fn own_files_become_private_and_foreign_ones_stay_accessible() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let mode_when_open = || {
            let _open = DataDirectory::open(&path, DiskOptions::default()).unwrap();
            fs::metadata(&path).unwrap().permissions().mode() & 0o777
        };
        let share = || fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        assert_eq!(mode_when_open(), 0o700);
        share();
        assert_eq!(mode_when_open(), 0o700);
        share();
        let folders =
            ["engine", "engine.refused-1", "shard-1", "marketing"].map(|name| path.join(name));
        for folder in &folders {
            fs::create_dir(folder).unwrap();
            fs::set_permissions(folder, Permissions::from_mode(0o755)).unwrap();
        }
        assert_eq!(mode_when_open(), 0o755);
        let modes =
            folders.map(|folder| fs::metadata(folder).unwrap().permissions().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o700, 0o700, 0o755]);
    }

    #[test]
    fn engine_directories_that_are_set_aside_get_distinct_paths() {
        let dir = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(dir.path(), DiskOptions::default()).unwrap();
        for expected in ["engine.refused-1", "engine.refused-2"] {
            fs::create_dir(directory.engine_path()).unwrap();
            let quarantined = directory.quarantine_engine().unwrap();
            assert_eq!(quarantined, dir.path().join(expected));
        }
    }
}
