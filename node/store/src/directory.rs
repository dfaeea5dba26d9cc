//! A node's data directory: its lock, its format, and its files.
//!
//! ```text
//! DIR/FORMAT             "quorate store N"; checked before anything else is read
//! DIR/lock               locked while a process uses the directory
//! DIR/mark               the number of the last durable commit, see `mark`
//! DIR/engine/            the engine's own files
//! DIR/engine.refused-N/  quarantined files of an engine that did not open; never read again
//! DIR/engine.tail-N      the torn end of a journal; never read again
//! DIR/engine.damaged-N   a table with a damaged block, which a copy has replaced; never read again
//! DIR/drafts/            copies of tables that are being written
//! ```
//!
//! This module deletes nothing, and ignores all other files in the directory.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::{self, File, OpenOptions, Permissions, TryLockError},
    io::{self, Write},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use quorate_core::storage::{Write as StoreWrite, ring::directory_version_in};

use crate::engine::CommitError;

/// The newest format of data directories that this release reads and writes.
pub const FORMAT: u32 = 4;
/// The format at cluster version 1; each further version adds one. A new directory starts with it, because
/// its node may be joining a cluster that can still be rolled back.
const FIRST_FORMAT: u32 = 3;

const FORMAT_PREFIX: &str = "quorate store ";
/// How the names in a data directory begin.
const OWN_FILES: [&str; 9] = [
    ".gitignore",
    ".tmp",
    "FORMAT",
    "drafts",
    "engine",
    "lock",
    "lost+found",
    "mark",
    "net.",
];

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
    Older {
        /// The path of the data directory.
        dir: PathBuf,
    },
    /// A newer version of Quorate wrote the directory.
    #[error(
        "the data directory {} has format {found}, but this version reads up to {FORMAT}",
        dir.display()
    )]
    Newer {
        /// The path of the data directory.
        dir: PathBuf,
        /// The format version that the directory's FORMAT file names.
        found: u32,
    },
    /// The directory has engine files, but no readable FORMAT file.
    #[error("{} is not a valid data directory: {reason}", dir.display())]
    Foreign {
        /// The path of the data directory.
        dir: PathBuf,
        /// Why the directory's format could not be determined.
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
        Self::Io {
            path: path.to_owned(),
            reason: error.to_string(),
        }
    }
}

/// A locked data directory. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Creates the directory if necessary, locks it, and checks its format.
    pub(super) fn open(path: &Path) -> Result<Self, OpenError> {
        let io = |error: io::Error| OpenError::io(path, &error);
        // Check the format before creating the lock file, so that a refused directory stays unchanged.
        has_format(path)?;
        fs::create_dir_all(path).map_err(io)?;
        if let Err(error) = make_private(path) {
            let dir = path.display();
            tracing::warn!(%dir, %error, "other users may read the data directory; give it mode 700");
        }
        let lock_path = path.join("lock");
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path);
        let lock = lock.map_err(|error| OpenError::io(&lock_path, &error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(OpenError::Locked {
                    dir: path.to_owned(),
                });
            }
            Err(TryLockError::Error(error)) => return Err(OpenError::io(&lock_path, &error)),
        }
        let directory = Self {
            path: path.to_owned(),
            _lock: lock,
        };
        // Another process may have created the directory before this one got the lock.
        if !has_format(path)? {
            directory.write_format(FIRST_FORMAT).map_err(io)?;
        }
        Ok(directory)
    }

    pub(super) fn engine(&self) -> PathBuf {
        self.path.join("engine")
    }

    pub(super) fn drafts(&self) -> PathBuf {
        self.path.join("drafts")
    }

    pub(super) fn mark(&self) -> PathBuf {
        self.path.join("mark")
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the engine's files aside, to `engine.refused-N`, and returns their new path.
    pub(super) fn quarantine_engine(&self) -> io::Result<PathBuf> {
        let quarantined = self.unused("engine.refused-");
        fs::rename(self.engine(), &quarantined)?;
        self.sync()?;
        Ok(quarantined)
    }

    /// The first unused path with this prefix and a number.
    pub(super) fn unused(&self, prefix: &str) -> PathBuf {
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

    /// Raises the format if this batch raises the directory's version. Call it before committing the batch.
    pub(super) fn raise_format_for(&self, writes: &[StoreWrite]) -> Result<(), CommitError> {
        let Some(version) = writes.iter().filter_map(directory_version_in).max() else {
            return Ok(());
        };
        let format = FIRST_FORMAT + u32::from(version.get()) - 1;
        self.write_format(format).map_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                CommitError::Full
            } else {
                CommitError::Failed(format!("cannot write the FORMAT file: {error}"))
            }
        })
    }

    /// Writes the FORMAT file atomically: a torn one would make the directory unusable.
    fn write_format(&self, format: u32) -> io::Result<()> {
        // The directory holds keys and user data. In a git checkout they could be committed by
        // accident.
        if let Ok(mut rules) = File::create_new(self.path.join(".gitignore")) {
            writeln!(rules, "*")?;
        }
        let mut file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(&self.path)?;
        writeln!(file, "{FORMAT_PREFIX}{format}")?;
        file.as_file().sync_all()?;
        file.persist(self.path.join("FORMAT"))?;
        self.sync()
    }
}

/// Returns true if the directory has a supported format, and false if it holds no store yet. Refuses
/// every other directory. Only reads.
fn has_format(dir: &Path) -> Result<bool, OpenError> {
    let path = dir.join("FORMAT");
    let foreign = |reason: &str| OpenError::Foreign {
        dir: dir.to_owned(),
        reason: reason.to_owned(),
    };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if dir.join("engine").exists() || dir.join("mark").exists() {
                return Err(foreign("its FORMAT file is missing"));
            }
            return Ok(false);
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(foreign("its FORMAT file is not text"));
        }
        Err(error) => return Err(OpenError::io(&path, &error)),
    };
    let dir = dir.to_owned();
    let number = text.strip_prefix(FORMAT_PREFIX).map(str::trim_end);
    match number.and_then(|number| number.parse().ok()) {
        Some(FIRST_FORMAT..=FORMAT) => Ok(true),
        Some(found) if found > FORMAT => Err(OpenError::Newer { dir, found }),
        Some(_) => Err(OpenError::Older { dir }),
        None => Err(foreign("its FORMAT file is invalid")),
    }
}

/// Takes all rights to a data directory from its group and from others. Fails if the directory also has other
/// files, as `/var/lib` would, because their users need it too.
fn make_private(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    let private = mode & !0o077;
    if mode == private {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if !OWN_FILES.iter().any(|own| name.starts_with(own)) {
            return Err(io::Error::other(format!(
                "it has other files, such as {name:?}"
            )));
        }
    }
    fs::set_permissions(path, Permissions::from_mode(private))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_user_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = Directory::open(dir.path()).unwrap();
        let second = Directory::open(dir.path()).unwrap_err();
        assert!(matches!(second, OpenError::Locked { .. }), "{second}");
        drop(first);
        Directory::open(dir.path()).unwrap();
    }

    #[test]
    fn a_newer_format_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("FORMAT"), "quorate store 5\n").unwrap();
        let error = Directory::open(dir.path()).unwrap_err();
        assert!(
            matches!(error, OpenError::Newer { found: 5, .. }),
            "{error}"
        );
        let left = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert_eq!(left, "quorate store 5\n");
    }

    #[test]
    fn a_new_directory_has_this_marker() {
        let dir = tempfile::tempdir().unwrap();
        Directory::open(dir.path()).unwrap();
        let marker = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert_eq!(marker, "quorate store 3\n");
    }

    #[test]
    fn a_directory_of_an_earlier_release_is_left_alone_and_the_way_over_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("FORMAT", "quorate store 1\n"), ("mark", "old")];
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let error = Directory::open(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::Older { .. }), "{error}");
        let message = error.to_string();
        assert!(message.contains("`quorate backup`") && message.contains("`quorate restore`"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), files.len());
        for (name, text) in files {
            assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
        }
    }

    #[test]
    fn an_illegible_or_missing_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("FORMAT"), [0xff, 0]).unwrap();
        let error = Directory::open(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
        fs::remove_file(dir.path().join("FORMAT")).unwrap();
        fs::create_dir(dir.path().join("engine")).unwrap();
        let error = Directory::open(dir.path()).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
    }

    #[test]
    fn a_directory_becomes_private_unless_it_has_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let mode_when_open = || {
            let _open = Directory::open(&path).unwrap();
            fs::metadata(&path).unwrap().permissions().mode() & 0o777
        };
        let share = || fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        assert_eq!(mode_when_open(), 0o700);
        share();
        assert_eq!(mode_when_open(), 0o700);
        share();
        fs::create_dir(path.join("postgresql")).unwrap();
        assert_eq!(mode_when_open(), 0o755);
    }

    #[test]
    fn nothing_quarantined_is_ever_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        for expected in ["engine.refused-1", "engine.refused-2"] {
            fs::create_dir(directory.engine()).unwrap();
            let quarantined = directory.quarantine_engine().unwrap();
            assert_eq!(quarantined, dir.path().join(expected));
        }
    }
}
