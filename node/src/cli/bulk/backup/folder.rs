//! The storage of a backup: a directory, or a prefix in an object store. Each file is written as a
//! whole, atomically and durably.
//!
//! Other users may have write access to the directory. For safety, only regular files are opened, symlinks
//! are not followed, and files are never modified in place. Encrypted files get the suffix `.age`
//! transparently.

#[cfg(any(feature = "object-store", test))]
mod cloud_env_vars;
#[cfg(feature = "object-store")]
mod cloud_storage;

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::libc::{ELOOP, O_NOFOLLOW, O_NONBLOCK};
use quorate_wire::ErrorCode;

use super::encryption::EncryptionKeys;
use crate::cli::{
    failure::Failure,
    files::{TEMP_FILE_PREFIX, replace_file},
    terminal::{output::print_note, quoting::show_key},
};

#[cfg(feature = "object-store")]
use self::cloud_storage::Objects;

/// The file names of a manifest. A directory with either file holds a backup.
pub(super) const FINISHED_MANIFEST: &str = "backup.json";
pub(super) const UNFINISHED_MANIFEST: &str = "unfinished.json";
const MANIFEST_FILE_NAMES: [&str; 2] = [FINISHED_MANIFEST, UNFINISHED_MANIFEST];
const ENCRYPTED_SUFFIX: &str = ".age";

/// The directory or object store prefix that holds one backup.
#[derive(Debug)]
pub(super) struct BackupFolder {
    /// The path or URL, as the user typed it; quoted if it is not printable.
    name: String,
    files: Files,
    pub(super) keys: Arc<EncryptionKeys>,
    /// The suffix of every stored file's name: [`ENCRYPTED_SUFFIX`], or empty.
    suffix: &'static str,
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

impl BackupFolder {
    /// Opens a backup for reading. Encryption is detected from the manifest's file name.
    pub(super) fn open(target: &Path, keys: &Arc<EncryptionKeys>) -> Result<Self, Failure> {
        let mut folder = Self::new(target, keys, ENCRYPTED_SUFFIX)?;
        if !folder.has_manifest()? {
            folder.suffix = "";
            if keys.decrypts() && folder.has_manifest()? {
                print_note(&format!(
                    "warning: {} is not encrypted, so --identity is ignored; if you created this \
                     backup with encryption, somebody has replaced it",
                    folder.name
                ));
            }
        }
        Ok(folder)
    }

    /// Opens a backup for writing, and locks it. The backup is encrypted exactly if `keys` has recipients.
    pub(super) fn create(
        target: &Path,
        keys: &Arc<EncryptionKeys>,
    ) -> Result<(Self, BackupLock), Failure> {
        let (suffix, other, kind) = if keys.encrypts() {
            (
                ENCRYPTED_SUFFIX,
                "",
                "is not encrypted; choose a new directory",
            )
        } else {
            (
                "",
                ENCRYPTED_SUFFIX,
                "is encrypted; resume it with the same recipients and --identity, or choose a new \
                 directory",
            )
        };
        let folder = Self::new(target, keys, other)?;
        let lock = folder.lock()?;
        if folder.has_manifest()? {
            return Err(Failure::usage(format!(
                "{} already contains a backup that {kind}",
                folder.name
            )));
        }
        Ok((Self { suffix, ..folder }, lock))
    }

    fn new(
        target: &Path,
        keys: &Arc<EncryptionKeys>,
        suffix: &'static str,
    ) -> Result<Self, Failure> {
        let name = show_key(target.as_os_str().as_encoded_bytes());
        let files = if name.contains("://") {
            objects(&name)?
        } else {
            Files::Directory(target.to_owned())
        };
        Ok(Self {
            name,
            files,
            keys: keys.clone(),
            suffix,
        })
    }

    fn has_manifest(&self) -> Result<bool, Failure> {
        Ok(self.file_size(FINISHED_MANIFEST)?.is_some()
            || self.file_size(UNFINISHED_MANIFEST)?.is_some())
    }

    fn name_with_encryption_suffix(&self, file: &str) -> String {
        assert!(
            !file.contains('/'),
            "a manifest with such a name is rejected"
        );
        format!("{file}{}", self.suffix)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.suffix == ENCRYPTED_SUFFIX
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the full path or URL of a file, for messages.
    pub(super) fn display_path(&self, file: &str) -> String {
        self.path_of(&self.name_with_encryption_suffix(file))
    }

    fn path_of(&self, stored: &str) -> String {
        format!("{}/{stored}", self.name.trim_end_matches('/'))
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

    /// Creates the directory if necessary, and locks it. Rejects a non-empty directory without a manifest.
    fn lock(&self) -> Result<BackupLock, Failure> {
        let Some(path) = self.directory() else {
            return Ok(BackupLock(None));
        };
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.check_empty_or_backup(path)?;
            }
            Err(error) => return Err(self.io_failure("", &error)),
            Ok(()) => {}
        }
        let lock = open_regular_file(
            File::options().write(true).create(true).mode(0o600),
            &path.join("lock"),
        )
        .map_err(|e| self.io_failure("lock", &e))?;
        match lock.try_lock() {
            Ok(()) => {
                // Remove leftover temporary files only now: the lock proves that no other backup is
                // still writing them.
                remove_temp_files(path).map_err(|error| self.io_failure("", &error))?;
                Ok(BackupLock(Some(lock)))
            }
            Err(TryLockError::WouldBlock) => Err(Failure::usage(format!(
                "another backup is being written to {}",
                self.name
            ))),
            Err(TryLockError::Error(error)) => Err(self.io_failure("lock", &error)),
        }
    }

    fn check_empty_or_backup(&self, path: &Path) -> Result<(), Failure> {
        let files = fs::read_dir(path).map_err(|error| self.io_failure("", &error))?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        let names: io::Result<Vec<String>> = names.collect();
        let names = names.map_err(|error| self.io_failure("", &error))?;
        let is_ours =
            |name: &String| MANIFEST_FILE_NAMES.contains(&name.trim_end_matches(ENCRYPTED_SUFFIX));
        // A new file system has `lost+found`, and a killed backup may have left a temporary file.
        let other = |name: &&String| {
            !["lock", "lost+found"].contains(&name.as_str()) && !name.starts_with(TEMP_FILE_PREFIX)
        };
        match names.iter().find(other) {
            Some(other) if !names.iter().any(is_ours) => Err(Failure::usage(format!(
                "{} contains other files, such as {other:?}; choose a new directory",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the size of a file, or `None` if it does not exist.
    pub(super) fn file_size(&self, file: &str) -> Result<Option<u64>, Failure> {
        let file = &self.name_with_encryption_suffix(file);
        match &self.files {
            Files::Directory(path) => match fs::symlink_metadata(path.join(file)) {
                Ok(file) => Ok(Some(file.len())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.io_failure(file, &error)),
            },
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.size(file).map_err(|e| self.io_failure(file, &e)),
        }
    }

    /// Returns a suffix that makes this process's file names unique. An object store has no lock,
    /// so two backups may start under one prefix, and they must not overwrite each other's files.
    pub(super) fn per_run_file_suffix(&self) -> String {
        match &self.files {
            Files::Directory(_) => String::new(),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.tag.clone(),
        }
    }

    /// Returns the content of a file, truncated to `bytes_max` stored bytes, or `None` if it does not exist.
    pub(super) fn read(&self, file: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, Failure> {
        let file = &self.name_with_encryption_suffix(file);
        let read = match &self.files {
            Files::Directory(path) => read_regular_file(&path.join(file), bytes_max),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.read(file, bytes_max),
        };
        match read.map_err(|error| self.io_failure(file, &error))? {
            Some(bytes) if self.suffix == ENCRYPTED_SUFFIX => {
                self.keys.decrypt(&self.path_of(file), &bytes).map(Some)
            }
            plain => Ok(plain),
        }
    }

    /// Writes a file atomically and durably. Returns the number of bytes stored.
    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> Result<u64, Failure> {
        let file = &self.name_with_encryption_suffix(file);
        let encrypted = (self.suffix == ENCRYPTED_SUFFIX)
            .then(|| self.keys.encrypt(bytes))
            .transpose()?;
        let bytes = encrypted.as_deref().unwrap_or(bytes);
        let written = match &self.files {
            // Only the owner may read the file, because a backup contains all the data.
            Files::Directory(path) => replace_file(&path.join(file), bytes, 0o600),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.write(file, bytes),
        };
        written.map_err(|error| self.io_failure(file, &error))?;
        Ok(bytes.len() as u64)
    }

    pub(super) fn remove(&self, file: &str) -> Result<(), Failure> {
        let file = &self.name_with_encryption_suffix(file);
        let removed = match &self.files {
            Files::Directory(path) => fs::remove_file(path.join(file)),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.remove(file),
        };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.io_failure(file, &error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the name under which this backup's manifest refers to an earlier backup. If both
    /// have the same parent directory, the name is relative, so that they can be moved together.
    pub(super) fn base_backup_reference(&self, base: &Self) -> Result<String, Failure> {
        let here = self.canonical_path()?;
        let there = base.canonical_path()?;
        let (parent, last) = there.rsplit_once('/').unwrap_or_default();
        let beside = here
            .rsplit_once('/')
            .is_some_and(|(other, _)| other == parent);
        Ok(if beside { last.to_owned() } else { there })
    }

    /// Opens a base backup by its [`base_backup_reference`](Self::base_backup_reference). The name comes from
    /// an untrusted manifest, so it must refer to a backup in the same parent directory.
    pub(super) fn open_base_backup(&self, name: &str) -> Result<Self, Failure> {
        let here = self.canonical_path()?;
        let (parent, _) = here.rsplit_once('/').unwrap_or_default();
        let path = PathBuf::from(format!("{parent}/{name}"));
        let escapes = match self.directory() {
            Some(_) => path.is_symlink(),
            // Directly below `s3://`, the name would select another S3 bucket. URLs can hide `..` and `/`.
            None => {
                parent.ends_with('/') || name.contains(['%', '\\', '?', '#']) || name.trim() != name
            }
        };
        if escapes || name.contains('/') || matches!(name, "" | "." | "..") {
            return Err(Failure::usage(format!(
                "{name:?} does not name a backup in the same parent directory"
            )));
        }
        Self::open(&path, &self.keys)
    }

    fn canonical_path(&self) -> Result<String, Failure> {
        let Some(path) = self.directory() else {
            return Ok(self.name.trim_end_matches('/').to_owned());
        };
        let whole = path.canonicalize().map_err(|e| self.io_failure("", &e))?;
        Ok(whole.display().to_string())
    }

    fn io_failure(&self, file: &str, error: &io::Error) -> Failure {
        Failure::new(
            ErrorCode::Internal,
            format!("{}: {error}", self.path_of(file)),
        )
    }
}

/// Opens a file, unless it is a link, a device or a pipe.
fn open_regular_file(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, opening a pipe waits for its other end.
    match options.custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path) {
        Ok(file) if file.metadata()?.is_file() => Ok(file),
        Err(error) if error.raw_os_error() != Some(ELOOP) => Err(error),
        Ok(_) | Err(_) => Err(io::Error::other(
            "expected a regular file, but found a link or a special file",
        )),
    }
}

fn read_regular_file(path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match open_regular_file(File::options().read(true), path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// Removes the half-written files that a killed backup has left.
fn remove_temp_files(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file
            .file_name()
            .to_string_lossy()
            .starts_with(TEMP_FILE_PREFIX)
        {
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
        "{url}: {}",
        quorate_server::config::build_info::missing_feature_message(
            "object stores",
            "object-store"
        )
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn backup_files_are_private_and_temp_files_removed() {
        let dir = tempfile::tempdir().unwrap();
        let draft = dir.path().join(format!("{TEMP_FILE_PREFIX}abc"));
        fs::write(&draft, "half").unwrap();
        let (folder, _lock) = BackupFolder::create(dir.path(), &Arc::default()).unwrap();
        assert!(!draft.exists());
        folder.write("file", b"whole").unwrap();
        let about = fs::metadata(dir.path().join("file")).unwrap();
        assert_eq!(
            (about.len(), about.permissions().mode() & 0o777),
            (5, 0o600)
        );
    }
}
