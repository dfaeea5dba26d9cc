//! Records that a restore has started in a bucket, so that the same command may continue there.
//!
//! Each bucket has one small file in the user's state directory, with a hash that names the input. It records
//! no progress: the cluster may have changed since, so a repeated command checks every key again.
//! Running imports keep their lock files in the same directory.

use std::{
    fs::{self, File, TryLockError},
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
};

use quorate_client::{Client, raw};
use quorate_wire::{BucketInfo, ErrorCode};
use xxhash_rust::xxh3::xxh3_128;

use crate::cli::{failure::Failure, files::state_dir};

/// The mark of an unfinished restore. A command also works if it cannot write the mark.
#[derive(Debug, Default)]
pub(super) struct Checkpoint {
    /// The file is locked while its command runs.
    file: Option<(PathBuf, File)>,
    /// True if a key has failed for a reason that may pass.
    had_transient_failure: AtomicBool,
}

impl Checkpoint {
    /// Marks the bucket as partly restored from `input`. `None` removes the mark.
    pub(super) async fn open(client: &Client, bucket: &BucketInfo, input: Option<&str>) -> Self {
        let file = path_for(client, bucket).await.and_then(|path| {
            let Some(input) = input else {
                let _ = fs::remove_file(path);
                return None;
            };
            let file = File::options().append(true).create(true).open(&path).ok()?;
            file.try_lock().ok()?;
            fs::write(&path, hash(input)).ok()?;
            Some((path, file))
        });
        Self {
            file,
            ..Self::default()
        }
    }

    /// True if a command has begun to load this input into the bucket, and has stopped before its end.
    pub(super) async fn is_interrupted(client: &Client, bucket: &BucketInfo, input: &str) -> bool {
        path_for(client, bucket).await.is_some_and(|path| {
            fs::read_to_string(&path).is_ok_and(|text| text.starts_with(&hash(input)))
                && File::open(path).is_ok_and(|file| file.try_lock().is_ok())
        })
    }

    /// Keeps the checkpoint after the command ends, if this failure is temporary.
    pub(super) fn note_failure(&self, failure: &Failure) {
        if matches!(
            failure.code,
            ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::UnknownOutcome
        ) {
            self.had_transient_failure.store(true, Ordering::Relaxed);
        }
    }

    /// Deletes the files of a command that has read all its input, unless repeating it may write more.
    pub(super) fn finish<'a>(all: impl Iterator<Item = &'a Self> + Clone) {
        if !all
            .clone()
            .any(|one| one.had_transient_failure.load(Ordering::Relaxed))
        {
            for (path, _) in all.filter_map(|one| one.file.as_ref()) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Keeps a user from running the same import twice at once, which could duplicate siblings and counts.
pub(super) struct ImportLock {
    path: PathBuf,
    _file: File,
}

impl ImportLock {
    /// The hash of the first key identifies the input, so that this works for pipes, and parts of a data set
    /// can still be imported in parallel. Returns `None` if the state directory is unusable.
    pub(super) async fn acquire(
        client: &Client,
        bucket: &BucketInfo,
        first_key_hash: u64,
    ) -> Result<Option<Self>, Failure> {
        let Some(mut path) = path_for(client, bucket).await else {
            return Ok(None);
        };
        path.set_extension(format!("{first_key_hash:x}"));
        let Ok(file) = File::create(&path) else {
            return Ok(None);
        };
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            let message = "another import into this bucket began with the same key and is still \
                running; nothing was imported. Wait for it to finish";
            return Err(Failure::new(ErrorCode::Conflict, message));
        }
        Ok(Some(Self { path, _file: file }))
    }
}

impl Drop for ImportLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn hash(input: &str) -> String {
    format!("{:032x}", xxh3_128(input.as_bytes()))
}

/// The name differs for another cluster, and for a bucket that was created again. A bucket whose id is
/// unknown has no checkpoint.
async fn path_for(client: &Client, bucket: &BucketInfo) -> Option<PathBuf> {
    let seed = raw::ring(client).await.ok()?.ring.seed();
    let name = format!("load-{seed:x}-{:x}", bucket.id?);
    Some(state_dir()?.join(name))
}
