//! `quorate backup --auto`: chooses the next backup of a series.
//!
//! It resumes or builds on the newest backup only, whose chain `prune` always keeps.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::Client;
use quorate_runtime::cluster::buckets::DEFAULT_BUCKET;

use super::{
    folder::{BackupFolder, ReadError},
    manifest::{Manifest, cluster_instance_id},
    read::check_backup_files_intact,
    restore::bucket_has_keys,
    series::{
        BackupInSeries, BackupSeries, BackupState, backup_name_for_time, elapsed_since_timestamp,
        now_ms, parse_time_from_backup_name,
    },
};
use crate::cli::{failure::Failure, terminal::output::print_to_stderr};

/// Returns the target of the next backup below `root`, which is at `path`, and its base if it needs one.
pub(super) async fn next_backup_target_and_base(
    client: &Client,
    root: &BackupFolder,
    path: &Path,
    buckets: &[String],
    full_every: Duration,
) -> Result<(PathBuf, Option<PathBuf>), Failure> {
    if root.keys.has_encryption_keys() && root.keys.decrypt("", &root.keys.encrypt(&[])?).is_err() {
        print_to_stderr(
            "warning: the next --auto will need --identity with a recipient's private key",
        );
    }
    root.create_directory()?;
    let series = BackupSeries::read(root)?;
    series.warn_of_unusable_manifests();
    check_same_cluster(client, &series).await?;
    check_no_bucket_omitted(client, &series, buckets).await?;
    let corrupt = series.corrupt.iter().filter_map(|(name, _)| parse_time_from_backup_name(name));
    let used = series.backups.iter().map(BackupInSeries::sort_timestamp_ms).chain(corrupt);
    let target = path.join(backup_name_for_time(used.map(|ms| ms + 1).fold(now_ms(), u64::max)));
    let Some(newest) = series.backups.last() else {
        return Ok((target, None));
    };
    let chain = series.backup_and_its_bases(newest);
    let full = &chain[chain.len() - 1].manifest;
    let resumes = newest.state == BackupState::Unfinished;
    let selected = &newest.manifest.selected_buckets;
    let same_buckets = if !buckets.is_empty() {
        buckets.iter().chain(selected).all(|name| buckets.contains(name) && selected.contains(name))
    } else if newest.has_generated_name() {
        true
    } else {
        // A manual backup of some buckets must not take the place of this one.
        let existing = client.admin().buckets().await?;
        existing.iter().all(|bucket| selected.contains(&bucket.name))
    };
    let reason = if full.since.is_some()
        || !chain.iter().skip(resumes.into()).all(|backup| backup.is_complete())
    {
        "a file or a base of the newest backup is missing".to_owned()
    } else if newest.manifest.recipients != root.keys.recipients() || !same_buckets {
        "the recipients or the buckets have changed".to_owned()
    } else if !resumes && elapsed_since_timestamp(&full.began).is_none_or(|age| age >= full_every) {
        format!("the last one began at {}", full.began)
    } else {
        let check = |backup: &&BackupInSeries| {
            check_backup_files_intact(
                &backup.folder,
                &backup.manifest,
                "its chain cannot be continued",
            )
        };
        match chain.iter().try_for_each(check) {
            Ok(()) if resumes => return Ok((path.join(&newest.name), None)),
            Ok(()) => {
                let base = newest.folder.name();
                print_to_stderr(&format!("taking an incremental backup since {base}"));
                return Ok((target, Some(path.join(&newest.name))));
            }
            Err(ReadError::Corrupt(failure)) => failure.message,
            Err(error) => return Err(error.into()),
        }
    };
    print_to_stderr(&format!("taking a full backup, because {reason}"));
    Ok((target, None))
}

/// Rejects a narrower `--bucket` selection, whose backups would displace the only ones of the other buckets.
async fn check_no_bucket_omitted(
    client: &Client,
    series: &BackupSeries,
    buckets: &[String],
) -> Result<(), Failure> {
    if buckets.is_empty() {
        return Ok(());
    }
    for bucket in client.admin().buckets().await? {
        let name = &bucket.name;
        let has_bucket = |backup: &BackupInSeries| {
            backup.has_generated_name() && backup.manifest.selected_buckets.contains(name)
        };
        if !buckets.contains(name) && series.backups.iter().any(has_bucket) {
            return Err(Failure::usage(format!(
                "this series also covers bucket {name}. Nothing was written; add --bucket {name}, or \
                 start a new series elsewhere"
            )));
        }
    }
    Ok(())
}

/// Rejects the series of another cluster, so that an empty replacement cannot become the newest backup.
async fn check_same_cluster(client: &Client, series: &BackupSeries) -> Result<(), Failure> {
    let reject = |backup: &BackupInSeries, problem: &str| {
        let name = backup.folder.name();
        Err(Failure::usage(format!(
            "{name} {problem}. Nothing was written; start a new series elsewhere"
        )))
    };
    let instance = cluster_instance_id(&client.admin().bucket(DEFAULT_BUCKET).await?);
    let cluster = Manifest::cluster_id_text(client);
    if let Some(other) = series
        .backups
        .iter()
        .find(|backup| !backup.manifest.may_be_from_cluster(&cluster, instance))
    {
        return reject(
            other,
            "is a backup of another cluster, or of this one before it was created again",
        );
    }
    // Until its first configuration change, a cluster has only the default bucket, and no instance id.
    if let Some(newest) = series.backups.iter().rfind(|backup| backup.is_complete())
        && newest.manifest.cluster_instance_id().is_none()
        && newest.manifest.bucket(DEFAULT_BUCKET).is_some_and(|part| part.keys > 0)
        && !bucket_has_keys(client, DEFAULT_BUCKET).await?
    {
        return reject(
            newest,
            "may be a backup of another cluster, because all of its keys are gone",
        );
    }
    Ok(())
}
