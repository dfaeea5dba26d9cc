//! Where a backup lies: a directory, or a prefix in an object store. Whole files are written, each
//! atomically and durably.

#[cfg(feature = "object-store")]
mod objects;

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use quorate_wire::ErrorCode;

use crate::cli::failure::Failure;

#[cfg(feature = "object-store")]
use self::objects::Objects;

/// The place of a backup.
#[derive(Debug)]
pub(super) struct Folder {
    /// As the user has written it.
    name: String,
    files: Files,
}

#[derive(Debug)]
enum Files {
    Directory(PathBuf),
    #[cfg(feature = "object-store")]
    Objects(Objects),
}

/// Keeps others from writing into a directory. The system ends it with the process. An object store
/// has none, and notices later if two write.
#[derive(Debug)]
pub(super) struct Lock(#[expect(dead_code, reason = "the open file is the lock")] Option<File>);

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

    /// The name of a file for people.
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

    /// Makes the directory if necessary, and locks it. Refuses one that has files, but none of
    /// `ours`.
    pub(super) fn lock(&self, ours: &[&str]) -> Result<Lock, Failure> {
        let Some(path) = self.directory() else {
            return Ok(Lock(None));
        };
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => self.check(path, ours)?,
            Err(error) => return Err(self.trouble("", &error)),
            Ok(()) => {}
        }
        let lock = File::create(path.join("lock")).map_err(|e| self.trouble("lock", &e))?;
        match lock.try_lock() {
            Ok(()) => Ok(Lock(Some(lock))),
            Err(TryLockError::WouldBlock) => Err(Failure::usage(format!(
                "another backup is being written to {}",
                self.name
            ))),
            Err(TryLockError::Error(error)) => Err(self.trouble("lock", &error)),
        }
    }

    /// Checks that a directory has a backup, or nothing.
    fn check(&self, path: &Path, ours: &[&str]) -> Result<(), Failure> {
        let files = fs::read_dir(path).map_err(|error| self.trouble("", &error))?;
        let names = files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
        let names: io::Result<Vec<String>> = names.collect();
        let names = names.map_err(|error| self.trouble("", &error))?;
        let is_ours = |name: &String| ours.contains(&name.as_str());
        // A new file system has the latter, and a full one drafts that were given up.
        let other = |name: &&String| {
            !["lock", "lost+found"].contains(&name.as_str()) && !name.ends_with(".json.new")
        };
        match names.iter().find(other) {
            Some(other) if !names.iter().any(is_ours) => Err(Failure::usage(format!(
                "{} has other files, such as {other}; choose a new directory",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// The size of a file; `None` if there is none.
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

    /// What distinguishes the files of this process. Without a lock, two backups may begin in one
    /// place, and neither replaces a file of the other.
    pub(super) fn tag(&self) -> String {
        match &self.files {
            Files::Directory(_) => String::new(),
            #[cfg(feature = "object-store")]
            Files::Objects(objects) => objects.tag.clone(),
        }
    }

    /// The content of a file; `None` if there is none.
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

    /// Writes a file, which is then on disk, or not there at all.
    pub(super) fn write(&self, file: &str, bytes: &[u8]) -> Result<(), Failure> {
        let written = match &self.files {
            Files::Directory(path) => write(path, file, bytes),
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

    /// How this backup names an earlier one: by its last part if both lie beside each other, so that
    /// they can be moved together.
    pub(super) fn refer_to(&self, earlier: &Self) -> Result<String, Failure> {
        let (here, there) = (self.whole()?, earlier.whole()?);
        let (parent, last) = there.rsplit_once('/').unwrap_or_default();
        let beside = here
            .rsplit_once('/')
            .is_some_and(|(other, _)| other == parent);
        Ok(if beside { last.to_owned() } else { there })
    }

    /// The reverse of [`refer_to`](Self::refer_to).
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

fn write(path: &Path, file: &str, bytes: &[u8]) -> io::Result<()> {
    let draft = path.join(format!("{file}.new"));
    // Backups are as secret as the data.
    let mut new = OpenOptions::new();
    let new = new.write(true).create(true).truncate(true).mode(0o600);
    let mut new = new.open(&draft)?;
    new.write_all(bytes)?;
    new.sync_all()?;
    fs::rename(&draft, path.join(file))?;
    File::open(path)?.sync_all()
}
