//! Marks a bucket as partly restored, so that the same restore may be repeated although the bucket has keys.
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

use crate::{
    environment::Environment,
    error::{BulkError, ErrorKind},
};

/// The marker file of an unfinished restore. It is best-effort: the restore also runs without it.
#[derive(Debug, Default)]
pub(super) struct UnfinishedRestoreMarker {
    /// The file is locked while its command runs.
    file: Option<(PathBuf, File)>,
    /// True if writing any key has failed with a transient error.
    had_transient_failure: AtomicBool,
}

impl UnfinishedRestoreMarker {
    /// Marks the bucket as partly restored from `input`. `None` removes the marker file.
    pub(super) async fn write_or_delete_marker(
        env: &dyn Environment,
        client: &Client,
        bucket: &BucketInfo,
        input: Option<&str>,
    ) -> Self {
        let file = marker_path(env, client, bucket).await.and_then(|path| {
            let Some(input) = input else {
                let _ = fs::remove_file(path);
                return None;
            };
            let file = File::options().append(true).create(true).open(&path).ok()?;
            file.try_lock().ok()?;
            fs::write(&path, hash_input_id(input)).ok()?;
            Some((path, file))
        });
        Self { file, ..Self::default() }
    }

    /// True if a restore of `input` into the bucket was started, did not finish, and is no longer running.
    pub(super) async fn was_restore_interrupted(
        env: &dyn Environment,
        client: &Client,
        bucket: &BucketInfo,
        input: &str,
    ) -> bool {
        marker_path(env, client, bucket).await.is_some_and(|path| {
            fs::read_to_string(&path).is_ok_and(|text| text.starts_with(&hash_input_id(input)))
                && File::open(path).is_ok_and(|file| file.try_lock().is_ok())
        })
    }

    /// Keeps the checkpoint after the command ends, if this failure is temporary.
    pub(super) fn keep_if_transient_failure(&self, failure: &BulkError) {
        if matches!(
            failure.code(),
            ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::UnknownOutcome
        ) {
            self.had_transient_failure.store(true, Ordering::Relaxed);
        }
    }

    /// Deletes the markers of a finished restore, unless a transient failure makes a repeat worthwhile.
    pub(super) fn remove_finished_markers<'a>(all: impl Iterator<Item = &'a Self> + Clone) {
        if !all.clone().any(|one| one.had_transient_failure.load(Ordering::Relaxed)) {
            for (path, _) in all.filter_map(|one| one.file.as_ref()) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Prevents concurrent runs of the same import by one user, which could duplicate siblings and increments.
pub(super) struct ImportLock {
    path: PathBuf,
    _file: File,
}

impl ImportLock {
    /// The hash of the first key identifies the input, so that this works for pipes, and parts of a data set
    /// can still be imported in parallel. Returns `None` if the state directory is unusable.
    pub(super) async fn acquire(
        env: &dyn Environment,
        client: &Client,
        bucket: &BucketInfo,
        first_key_hash: u64,
    ) -> Result<Option<Self>, BulkError> {
        let Some(mut path) = marker_path(env, client, bucket).await else {
            return Ok(None);
        };
        path.set_extension(format!("{first_key_hash:x}"));
        let Ok(file) = File::create(&path) else {
            return Ok(None);
        };
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            let message = "another import into this bucket began with the same key and is still \
                running; nothing was imported. Wait for it to finish";
            return Err(BulkError::new(ErrorKind::Conflict, message));
        }
        Ok(Some(Self { path, _file: file }))
    }
}

impl Drop for ImportLock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn hash_input_id(input: &str) -> String {
    format!("{:032x}", xxh3_128(input.as_bytes()))
}

/// Returns the marker file's path, which is unique to the cluster and the bucket id, so a recreated bucket
/// has a new one. `None` if the id is unknown.
async fn marker_path(
    env: &dyn Environment,
    client: &Client,
    bucket: &BucketInfo,
) -> Option<PathBuf> {
    let seed = raw::ring(client).await.ok()?.ring.seed();
    let name = format!("load-{seed:x}-{:x}", bucket.id?);
    Some(env.state_directory()?.join(name))
}
