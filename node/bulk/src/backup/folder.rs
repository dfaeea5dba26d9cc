//! The storage of a backup: a directory, or a prefix in an object store. Each file is written as a
//! whole, atomically and durably.
//!
//! Other users may have write access to the directory. For safety, only regular files are opened, symlinks
//! are not followed, and files are never modified in place. Encrypted files get the suffix `.age`
//! transparently.

#[cfg(feature = "object-store")]
mod cloud_config;
#[cfg(feature = "object-store")]
mod cloud_retry;
#[cfg(feature = "object-store")]
mod cloud_storage;

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use nix::libc::{ELOOP, O_NOFOLLOW, O_NONBLOCK};
use quorate_view::quoting::format_key;

use super::encryption::EncryptionKeys;
use crate::{
    environment::Environment,
    error::{BulkError, ErrorKind},
    files::{TEMP_FILE_PREFIX, replace_file},
};

#[cfg(feature = "object-store")]
use self::cloud_storage::ObjectStoreFolder;

/// The file names of a manifest. A directory with either file holds a backup.
pub(super) const FINISHED_MANIFEST: &str = "backup.json";
pub(super) const UNFINISHED_MANIFEST: &str = "unfinished.json";
/// The manifest of a backup that `prune` has begun to delete.
pub(super) const PARTLY_DELETED_MANIFEST: &str = "deleting.json";
const MANIFEST_FILE_NAMES: [&str; 2] = [FINISHED_MANIFEST, UNFINISHED_MANIFEST];
const ENCRYPTED_SUFFIX: &str = ".age";

/// The names in a folder, each with its stored size in bytes.
pub(super) type FolderListing = BTreeMap<String, u64>;

/// The directory or object store prefix that holds one backup, or a series of backups.
#[derive(Debug)]
pub(super) struct BackupFolder {
    /// The path or URL, as the user typed it.
    target: PathBuf,
    /// The same for messages; quoted if it is not printable.
    name: String,
    files: StorageBackend,
    pub(super) keys: Arc<EncryptionKeys>,
    /// How long to retry a request to an object store.
    timeout: Option<Duration>,
    pub(super) env: &'static dyn Environment,
    /// The suffix of every stored file's name: [`ENCRYPTED_SUFFIX`], or empty.
    suffix: &'static str,
}

#[derive(Debug)]
enum StorageBackend {
    Directory(PathBuf),
    #[cfg(feature = "object-store")]
    Objects(ObjectStoreFolder),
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
    pub(super) fn open(mut self) -> Result<Self, BulkError> {
        self.suffix = ENCRYPTED_SUFFIX;
        if !self.has_manifest()? {
            self.suffix = "";
            if self.keys.has_decryption_keys() && self.has_manifest()? {
                self.env.note(&format!(
                    "warning: {} is not encrypted, so --identity is ignored; if you created this \
                     backup with encryption, somebody has replaced it",
                    self.name
                ));
            }
        }
        Ok(self)
    }

    /// Opens a backup for writing, and locks it. The backup is encrypted exactly if the keys have recipients.
    pub(super) fn create(self) -> Result<(Self, BackupLock), BulkError> {
        let (suffix, other, kind) = if self.keys.has_encryption_keys() {
            (ENCRYPTED_SUFFIX, "", "is not encrypted; choose a new directory")
        } else {
            (
                "",
                ENCRYPTED_SUFFIX,
                "is encrypted; resume it with the same recipients and --identity, or choose a new \
                 directory",
            )
        };
        let folder = Self { suffix: other, ..self };
        let lock = folder.lock()?;
        if folder.has_manifest()? {
            return Err(BulkError::invalid(format!(
                "{} already contains a backup that {kind}",
                folder.name
            )));
        }
        Ok((Self { suffix, ..folder }, lock))
    }

    /// Checks a path or URL, without accessing it.
    pub(super) fn from_path_or_url(
        target: &Path,
        keys: Arc<EncryptionKeys>,
        timeout: Option<Duration>,
        env: &'static dyn Environment,
    ) -> Result<Self, BulkError> {
        let name = format_key(target.as_os_str().as_encoded_bytes());
        // A mistyped URL such as `s3:/bucket`, or a target of restic, must not become a local directory.
        let text = target.to_string_lossy().to_lowercase();
        let is_url = text.contains("://")
            || ["s3:", "gs:", "az:", "azure:", "b2:", "rclone:", "sftp:", "swift:"]
                .iter()
                .any(|scheme| text.starts_with(scheme));
        let files = if is_url {
            open_object_store(target.to_str().unwrap_or_default(), timeout, env)
                .map_err(|error| BulkError::invalid(format!("{name}: {error}")))?
        } else {
            StorageBackend::Directory(target.to_owned())
        };
        let target = target.to_owned();
        Ok(Self { target, name, files, keys, timeout, env, suffix: "" })
    }

    /// Opens another backup with the same keys and timeout.
    pub(super) fn open_with_same_settings(&self, target: &Path) -> Result<Self, BulkError> {
        Self::from_path_or_url(target, self.keys.clone(), self.timeout, self.env)?.open()
    }

    /// Returns a subfolder, which shares this folder's connections.
    pub(super) fn child(&self, name: &str) -> Self {
        let files = match &self.files {
            StorageBackend::Directory(path) => StorageBackend::Directory(path.join(name)),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => StorageBackend::Objects(objects.subfolder(name)),
        };
        self.with_location(self.target.join(name), files)
    }

    fn with_location(&self, target: PathBuf, files: StorageBackend) -> Self {
        let name = format_key(target.as_os_str().as_encoded_bytes());
        Self { target, name, files, keys: self.keys.clone(), ..*self }
    }

    /// Returns the names in this folder. Those of subfolders, but not of links to them, end in a slash.
    pub(super) fn list(&self) -> Result<FolderListing, BulkError> {
        let names = match &self.files {
            StorageBackend::Directory(path) => list_directory(path),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.list(),
        };
        names.map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                let message = match self.local_directory() {
                    Some(_) => format!("there is no backup in {}", self.name),
                    // An unused prefix has an empty listing, so the endpoint is probably wrong.
                    None => format!("found no backup in {}, because {error}", self.name),
                };
                BulkError::new(ErrorKind::NoBackup, message)
            } else {
                self.io_failure("", &error)
            }
        })
    }

    /// Detects whether the backup is encrypted, and returns the names of its files without the suffix.
    pub(super) fn list_backup_files(&mut self) -> Result<FolderListing, BulkError> {
        let names = match self.list() {
            Err(failure) if failure.kind == ErrorKind::NoBackup => FolderListing::new(),
            names => names?,
        };
        let mut manifests = MANIFEST_FILE_NAMES.iter().chain(&[PARTLY_DELETED_MANIFEST]);
        let is_encrypted =
            manifests.any(|name| names.contains_key(&format!("{name}{ENCRYPTED_SUFFIX}")));
        self.suffix = if is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        let names = names
            .iter()
            .filter_map(|(name, size)| Some((name.strip_suffix(self.suffix)?.to_owned(), *size)));
        Ok(names.collect())
    }

    pub(super) fn is_manifest_name(name: &str) -> bool {
        MANIFEST_FILE_NAMES.contains(&name.trim_end_matches(ENCRYPTED_SUFFIX))
    }

    pub(super) fn has_manifest(&self) -> Result<bool, BulkError> {
        Ok(self.file_size(FINISHED_MANIFEST)?.is_some()
            || self.file_size(UNFINISHED_MANIFEST)?.is_some())
    }

    fn name_with_encryption_suffix(&self, file: &str) -> String {
        assert!(!file.contains('/'), "a manifest with such a name is rejected");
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
        self.display_path_of_stored_name(&self.name_with_encryption_suffix(file))
    }

    fn display_path_of_stored_name(&self, stored: &str) -> String {
        format!("{}/{stored}", self.name.trim_end_matches('/'))
    }

    #[cfg_attr(
        not(feature = "object-store"),
        expect(clippy::unnecessary_wraps, reason = "an object store has no directory")
    )]
    fn local_directory(&self) -> Option<&Path> {
        match &self.files {
            StorageBackend::Directory(path) => Some(path),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(_) => None,
        }
    }

    /// Creates the directory if necessary, but not its parent, whose absence may mean an unmounted volume.
    pub(super) fn create_directory(&self) -> Result<(), BulkError> {
        match self.local_directory().map(|path| DirBuilder::new().mode(0o700).create(path)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                Err(BulkError::invalid(format!(
                    "the parent directory of {} does not exist; create it, or mount its volume",
                    self.name
                )))
            }
            Some(Err(error)) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(self.io_failure("", &error))
            }
            _ => Ok(()),
        }
    }

    /// Creates the directory if necessary, and locks it. Rejects a non-empty directory without a manifest.
    fn lock(&self) -> Result<BackupLock, BulkError> {
        let Some(path) = self.local_directory() else {
            return Ok(BackupLock(None));
        };
        self.create_directory()?;
        self.check_is_empty_or_holds_backup()?;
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
            Err(TryLockError::WouldBlock) => {
                Err(BulkError::invalid(format!("another backup is being written to {}", self.name)))
            }
            Err(TryLockError::Error(error)) => Err(self.io_failure("lock", &error)),
        }
    }

    fn check_is_empty_or_holds_backup(&self) -> Result<(), BulkError> {
        let names = self.list()?;
        let is_ours = |name: &String| Self::is_manifest_name(name);
        // A new file system has `lost+found`, and a killed backup may have left a temporary file.
        let other = |name: &&String| {
            !["lock", "lost+found/"].contains(&name.as_str()) && !name.starts_with(TEMP_FILE_PREFIX)
        };
        match names.keys().find(other) {
            Some(other) if !names.keys().any(is_ours) => Err(BulkError::invalid(format!(
                "{} contains other files, such as {other:?}; choose a new directory",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the size of a file, or `None` if it does not exist.
    pub(super) fn file_size(&self, file: &str) -> Result<Option<u64>, BulkError> {
        let file = &self.name_with_encryption_suffix(file);
        match &self.files {
            StorageBackend::Directory(path) => match fs::symlink_metadata(path.join(file)) {
                Ok(file) => Ok(Some(file.len())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(self.io_failure(file, &error)),
            },
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => {
                objects.size(file).map_err(|e| self.io_failure(file, &e))
            }
        }
    }

    /// Returns a suffix that makes this process's file names unique. An object store has no lock,
    /// so two backups may start under one prefix, and they must not overwrite each other's files.
    pub(super) fn per_run_file_suffix(&self) -> String {
        match &self.files {
            StorageBackend::Directory(_) => String::new(),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.tag.clone(),
        }
    }

    /// Returns the content of a file, truncated to `bytes_max` stored bytes, or `None` if it does not exist.
    pub(super) fn read(&self, file: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, BulkError> {
        let is_manifest = Self::is_manifest_name(file) || file == PARTLY_DELETED_MANIFEST;
        let file = &self.name_with_encryption_suffix(file);
        let read = match &self.files {
            StorageBackend::Directory(path) => read_regular_file(&path.join(file), bytes_max),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.read(file, bytes_max),
        };
        match read {
            Ok(Some(bytes)) if self.is_encrypted() => {
                match self.keys.decrypt(&self.display_path_of_stored_name(file), &bytes) {
                    // A key that decrypts the manifest fits all other files.
                    Err(failure) if !is_manifest => {
                        Err(BulkError { kind: ErrorKind::Corrupt, ..failure })
                    }
                    plain => plain.map(Some),
                }
            }
            Ok(plain) => Ok(plain),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(BulkError { kind: ErrorKind::Corrupt, ..self.io_failure(file, &error) })
            }
            Err(error) => Err(self.io_failure(file, &error)),
        }
    }

    /// Writes a file atomically and durably. Returns the number of bytes stored.
    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> Result<u64, BulkError> {
        let file = &self.name_with_encryption_suffix(file);
        let encrypted =
            (self.suffix == ENCRYPTED_SUFFIX).then(|| self.keys.encrypt(bytes)).transpose()?;
        let bytes = encrypted.as_deref().unwrap_or(bytes);
        let written = match &self.files {
            // Only the owner may read the file, because a backup contains all the data.
            StorageBackend::Directory(path) => replace_file(&path.join(file), bytes, 0o600),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.write(file, bytes),
        };
        written.map_err(|error| self.io_failure(file, &error))?;
        Ok(bytes.len() as u64)
    }

    pub(super) fn remove(&self, file: &str) -> Result<(), BulkError> {
        let file = &self.name_with_encryption_suffix(file);
        let removed = match &self.files {
            StorageBackend::Directory(path) => fs::remove_file(path.join(file)),
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.remove(file),
        };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.io_failure(file, &error))
            }
            _ => Ok(()),
        }
    }

    /// Removes a file that does no harm if it stays, because a backup account may lack the right to delete.
    pub(super) fn remove_best_effort(&self, file: &str) {
        let _ = self.remove(file);
    }

    /// Deletes a backup whose manifest names `files`. The manifest is renamed first and removed last, so
    /// that a partly deleted backup does not look complete, and the deletion can be repeated.
    pub(super) fn delete_backup(
        &self,
        mut files: impl Iterator<Item = String>,
    ) -> Result<(), BulkError> {
        self.remove(UNFINISHED_MANIFEST)?;
        let [from, to] = [FINISHED_MANIFEST, PARTLY_DELETED_MANIFEST]
            .map(|file| self.name_with_encryption_suffix(file));
        let renamed = match &self.files {
            StorageBackend::Directory(path) => {
                let _ = fs::remove_file(path.join("lock"));
                fs::rename(path.join(&from), path.join(to))
                    .and_then(|()| File::open(path)?.sync_all())
            }
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => objects.rename(&from, &to),
        };
        if let Err(error) = renamed
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(self.io_failure(&from, &error));
        }
        files.try_for_each(|file| self.remove(&file))?;
        self.remove(PARTLY_DELETED_MANIFEST)?;
        self.remove_directory_if_empty();
        Ok(())
    }

    pub(super) fn remove_directory_if_empty(&self) {
        let _ = self.local_directory().map(fs::remove_dir);
    }

    /// Returns the name under which this backup's manifest refers to an earlier backup. If both
    /// have the same parent directory, the name is relative, so that they can be moved together.
    pub(super) fn base_backup_reference(&self, base: &Self) -> Result<String, BulkError> {
        let here = self.canonical_path()?;
        let there = base.canonical_path()?;
        let (parent, last) = there.rsplit_once('/').unwrap_or_default();
        let beside = here.rsplit_once('/').is_some_and(|(other, _)| other == parent);
        Ok(if beside { last.to_owned() } else { there })
    }

    /// Opens a base backup by its [`base_backup_reference`](Self::base_backup_reference). The name comes from
    /// an untrusted manifest, so it must refer to a backup in the same parent directory.
    pub(super) fn open_base_backup(&self, name: &str) -> Result<Self, BulkError> {
        let here = self.canonical_path()?;
        let (parent, _) = here.rsplit_once('/').unwrap_or_default();
        let path = PathBuf::from(format!("{parent}/{name}"));
        let files = match &self.files {
            StorageBackend::Directory(_) => {
                (!path.is_symlink()).then(|| StorageBackend::Directory(path.clone()))
            }
            #[cfg(feature = "object-store")]
            StorageBackend::Objects(objects) => {
                objects.parent().map(|parent| StorageBackend::Objects(parent.subfolder(name)))
            }
        };
        let escapes = name.contains('/') || matches!(name, "" | "." | "..");
        let Some(files) = files.filter(|_| !escapes) else {
            return Err(BulkError::invalid(format!(
                "{name:?} does not name a backup in the same parent directory"
            )));
        };
        self.with_location(path, files).open()
    }

    fn canonical_path(&self) -> Result<String, BulkError> {
        let Some(path) = self.local_directory() else {
            return Ok(self.target.to_string_lossy().trim_end_matches('/').to_owned());
        };
        let whole = path.canonicalize().map_err(|e| self.io_failure("", &e))?;
        Ok(whole.display().to_string())
    }

    fn io_failure(&self, file: &str, error: &io::Error) -> BulkError {
        BulkError::new(
            ErrorKind::Io,
            format!("{}: {error}", self.display_path_of_stored_name(file)),
        )
    }
}

/// Opens a file, unless it is a link, a device or a pipe.
fn open_regular_file(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, opening a pipe waits for its other end.
    match options.custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path) {
        Ok(file) if file.metadata()?.is_file() => Ok(file),
        Err(error) if error.raw_os_error() != Some(ELOOP) => Err(error),
        Ok(_) | Err(_) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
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

fn list_directory(path: &Path) -> io::Result<FolderListing> {
    let names = fs::read_dir(path)?.map(|entry| {
        let entry = entry?;
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        let size = match entry.metadata() {
            // A concurrent command has just removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            metadata => metadata?.len(),
        };
        Ok((format!("{}{slash}", entry.file_name().display()), size))
    });
    names.collect()
}

/// Removes the half-written files that a killed backup has left.
fn remove_temp_files(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with(TEMP_FILE_PREFIX) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

#[cfg(feature = "object-store")]
fn open_object_store(
    url: &str,
    timeout: Option<Duration>,
    env: &'static dyn Environment,
) -> Result<StorageBackend, String> {
    ObjectStoreFolder::open(url, timeout, env).map(StorageBackend::Objects)
}

#[cfg(not(feature = "object-store"))]
fn open_object_store(
    _: &str,
    _: Option<Duration>,
    _: &dyn Environment,
) -> Result<StorageBackend, String> {
    Err(quorate_view::text_formats::missing_feature_message("object stores", "object-store"))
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
        let folder =
            BackupFolder::from_path_or_url(dir.path(), Arc::default(), None, &crate::Silent)
                .unwrap();
        let (folder, _lock) = folder.create().unwrap();
        assert!(!draft.exists());
        folder.write("file", b"whole").unwrap();
        let about = fs::metadata(dir.path().join("file")).unwrap();
        assert_eq!((about.len(), about.permissions().mode() & 0o777), (5, 0o600));
    }
}
