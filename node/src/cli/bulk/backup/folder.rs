//! The storage of a backup: a directory, or a prefix in an object store. Each file is written as a
//! whole, atomically and durably.

#[cfg(feature = "object-store")]
mod objects;

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use quorate_wire::ErrorCode;

use crate::cli::{
    failure::Failure,
    files::{DRAFT_PREFIX, replace_file},
};

#[cfg(feature = "object-store")]
use self::objects::Objects;

/// The directory or object store prefix that holds one backup.
#[derive(Debug)]
pub(super) struct Folder {
    /// The path or URL, as the user typed it.
    name: String,
    files: Files,
}

#[derive(Debug)]
enum Files {
    Directory(PathBuf),
    #[cfg(feature = "object-store")]
    Objects(Objects),
}

/// A lock that keeps other processes from writing into a backup's directory. The operating system
/// releases the lock when the process ends. An object store has no locks: there, a second writer fails
/// at its conditional write of the manifest.
#[derive(Debug)]
pub(super) struct BackupLock(
    #[expect(dead_code, reason = "the open file is the lock")] Option<File>,
);

impl Folder {
    pub(super) fn open(target: &Path) -> Result<Self, Failure> {
        let name = target.display().to_string();
        let files = if name.contains("://") {
            objects(&name)?
        } else {
            Files::Directory(target.to_owned())
        };
        Ok(Self { name, files })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the full path or URL of a file, for messages.
    pub(super) fn at(&self, file: &str) -> String {
        format!("{}/{file}", self.name.trim_end_matches('/'))
    }

    #[cfg_attr(
        not(feature = "object-store"),
        expect(clippy::unnecessary_wraps, reason = "an object store has no directory")
    )]
    fn directory(&self) -> Option<&Path> {
        match &self.files {
            Files::Directory(path) => Some(path),
            #[cfg(feature = "object-store")]
            Files::Objects(_) => None,
        }
    }

    /// Creates the directory if necessary, and locks it. Refuses a directory that has files, unless
    /// one of them is named in `ours`.
    pub(super) fn lock(&self, ours: &[&str]) -> Result<BackupLock, Failure> {
        let Some(path) = self.directory() else {
            return Ok(BackupLock(None));
        };
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => self.check(path, ours)?,
            Err(error) => return Err(self.trouble("", &error)),
            Ok(()) => {}
        }
        let lock = File::create(path.join("lock")).map_err(|e| self.trouble("lock", &e))?;
        match lock.try_lock() {
            Ok(()) => {
                // Remove leftover temporary files only now: the lock proves that no other backup is
                // still writing them.
                remove_drafts(path).map_err(|error| self.trouble("", &error))?;
                Ok(BackupLock(Some(lock)))
            }
            Err(TryLockError::WouldBlock) => Err(Failure::usage(format!(
                "another backup is being written to {}",
                self.name
            ))),
            Err(TryLockError::Error(error)) => Err(self.trouble("lock", &error)),
        }
    }

    /// Checks that a directory is empty or holds a backup.
    fn check(&self, path: &Path, ours: &[&str]) -> Result<(), Failure> {
        let files = fs::read_dir(path).map_err(|error| self.trouble("", &error))?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        let names: io::Result<Vec<String>> = names.collect();
        let names = names.map_err(|error| self.trouble("", &error))?;
        let is_ours = |name: &String| ours.contains(&name.as_str());
        // A new file system has `lost+found`, and a killed backup may have left a temporary file.
        let other = |name: &&String| {
            !["lock", "lost+found"].contains(&name.as_str()) && !name.starts_with(DRAFT_PREFIX)
        };
        match names.iter().find(other) {
            Some(other) if !names.iter().any(is_ours) => Err(Failure::usage(format!(
                "{} has other files, such as {other}; choose a new directory",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the size of a file, or `None` if it does not exist.
    pub(super) fn size(&self, file: &str) -> Result<Option<u64>, Failure> {
        match &self.files {
            Files::Directory(path) => match fs::metadata(path.join(file)) {
                Ok(file) => Ok(Some(file.len())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.trouble(file, &error)),
            },
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.size(file).map_err(|e| self.trouble(file, &e)),
        }
    }

    /// Returns a suffix that makes this process's file names unique. An object store has no lock,
    /// so two backups may start under one prefix, and they must not overwrite each other's files.
    pub(super) fn tag(&self) -> String {
        match &self.files {
            Files::Directory(_) => String::new(),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.tag.clone(),
        }
    }

    /// Returns the content of a file, or `None` if it does not exist.
    pub(super) fn read(&self, file: &str) -> Result<Option<Vec<u8>>, Failure> {
        match &self.files {
            Files::Directory(path) => match fs::read(path.join(file)) {
                Ok(bytes) => Ok(Some(bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.trouble(file, &error)),
            },
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.read(file).map_err(|e| self.trouble(file, &e)),
        }
    }

    /// Writes a file atomically and durably.
    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> Result<(), Failure> {
        let written = match &self.files {
            // Only the owner may read the file, because a backup contains all the data.
            Files::Directory(path) => replace_file(&path.join(file), bytes, 0o600),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.write(file, bytes),
        };
        written.map_err(|error| self.trouble(file, &error))
    }

    pub(super) fn remove(&self, file: &str) -> Result<(), Failure> {
        let removed = match &self.files {
            Files::Directory(path) => fs::remove_file(path.join(file)),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.remove(file),
        };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.trouble(file, &error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the name under which this backup's manifest refers to an earlier backup. If both
    /// have the same parent directory, the name is relative, so that they can be moved together.
    pub(super) fn refer_to(&self, earlier: &Self) -> Result<String, Failure> {
        let (here, there) = (self.whole()?, earlier.whole()?);
        let (parent, last) = there.rsplit_once('/').unwrap_or_default();
        let beside = here
            .rsplit_once('/')
            .is_some_and(|(other, _)| other == parent);
        Ok(if beside { last.to_owned() } else { there })
    }

    /// Opens the earlier backup that [`refer_to`](Self::refer_to) has named.
    pub(super) fn earlier(&self, name: &str) -> Result<Self, Failure> {
        if name.contains('/') {
            return Self::open(Path::new(name));
        }
        let here = self.whole()?;
        let (parent, _) = here.rsplit_once('/').unwrap_or_default();
        Self::open(Path::new(&format!("{parent}/{name}")))
    }

    fn whole(&self) -> Result<String, Failure> {
        let Some(path) = self.directory() else {
            return Ok(self.name.trim_end_matches('/').to_owned());
        };
        let whole = path.canonicalize().map_err(|e| self.trouble("", &e))?;
        Ok(whole.display().to_string())
    }

    fn trouble(&self, file: &str, error: &io::Error) -> Failure {
        Failure::new(ErrorCode::Internal, format!("{}: {error}", self.at(file)))
    }
}

/// Removes the half-written files that a killed backup has left.
fn remove_drafts(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with(DRAFT_PREFIX) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

#[cfg(feature = "object-store")]
fn objects(url: &str) -> Result<Files, Failure> {
    let objects = Objects::open(url);
    let objects = objects.map_err(|error| Failure::usage(format!("{url}: {error}")))?;
    Ok(Files::Objects(objects))
}

#[cfg(not(feature = "object-store"))]
fn objects(url: &str) -> Result<Files, Failure> {
    Err(Failure::usage(format!(
        "{url}: this binary was built without object stores (feature `object-store`); back up to a \
         directory, and copy that"
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn files_are_private_and_the_drafts_of_a_killed_backup_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let draft = dir.path().join(format!("{DRAFT_PREFIX}abc"));
        fs::write(&draft, "half").unwrap();
        let folder = Folder::open(dir.path()).unwrap();
        let _lock = folder.lock(&[]).unwrap();
        assert!(!draft.exists());
        folder.write("file", b"whole").unwrap();
        let about = fs::metadata(dir.path().join("file")).unwrap();
        assert_eq!(
            (about.len(), about.permissions().mode() & 0o777),
            (5, 0o600)
        );
    }
}
