//! Chooses the next backup of a series.
//!
//! It resumes or builds on the newest backup only, whose chain `prune` always keeps.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_client::Client;
use quorate_model::bucket_rules::DEFAULT_BUCKET;
use quorate_wire::ErrorCode;

use super::{
    folder::BackupFolder,
    manifest::{Manifest, cluster_instance_id},
    read::check_backup_files_intact,
    restore::bucket_has_keys,
    series::{
        BackupInSeries, BackupSeries, BackupState, backup_name_for_time, elapsed_since_timestamp,
        parse_time_from_backup_name,
    },
};
use crate::error::BulkError;

/// The backup that a command takes or resumes.
pub(super) struct BackupPlan {
    pub(super) target: PathBuf,
    /// The base of a new incremental backup.
    pub(super) since: Option<PathBuf>,
    /// The buckets of the series that no longer exist.
    pub(super) dropped_buckets: Vec<String>,
}

/// Plans the next backup below `root`, which is at `path`. `now_ms` is the cluster time.
pub(super) async fn plan_next_backup(
    client: &Client,
    root: &BackupFolder,
    path: &Path,
    buckets: &[String],
    full_every: Duration,
    now_ms: u64,
) -> Result<BackupPlan, BulkError> {
    if root.keys.has_encryption_keys() && root.keys.decrypt("", &root.keys.encrypt(&[])?).is_err() {
        root.env
            .note("warning: the next --auto will need --identity with a recipient's private key");
    }
    root.create_directory()?;
    let series = BackupSeries::read(root)?;
    series.warn_of_unusable_manifests(root.env);
    check_same_cluster(client, &series).await?;
    let dropped_buckets = confirm_omitted_buckets_dropped(client, &series, buckets).await?;
    let plan = |target, since| BackupPlan { target, since, dropped_buckets };
    let corrupt = series.corrupt.iter().filter_map(|(name, _)| parse_time_from_backup_name(name));
    let used = series.backups.iter().map(BackupInSeries::sort_timestamp_ms).chain(corrupt);
    let target = path.join(backup_name_for_time(used.map(|ms| ms + 1).fold(now_ms, u64::max)));
    let Some(newest) = series.backups.last() else {
        return Ok(plan(target, None));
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
    } else if !resumes
        && elapsed_since_timestamp(&full.began, now_ms).is_none_or(|age| age >= full_every)
    {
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
            Ok(()) if resumes => return Ok(plan(path.join(&newest.name), None)),
            Ok(()) => {
                let base = newest.folder.name();
                root.env.note(&format!("taking an incremental backup since {base}"));
                return Ok(plan(target, Some(path.join(&newest.name))));
            }
            Err(failure) if failure.is_corrupt() => failure.message,
            Err(failure) => return Err(failure),
        }
    };
    root.env.note(&format!("taking a full backup, because {reason}"));
    Ok(plan(target, None))
}

/// Returns the buckets of the series that were dropped. Fails if the backup would omit any other bucket.
async fn confirm_omitted_buckets_dropped(
    client: &Client,
    series: &BackupSeries,
    buckets: &[String],
) -> Result<Vec<String>, BulkError> {
    // The list of buckets hides those that the user may not read. Only the grant `*` matches this name.
    if buckets.is_empty() && bucket_exists(client, "*").await?.is_none() {
        return Err(BulkError::invalid(
            "this credential cannot see all buckets, so the series could omit some. Nothing was \
             written; use a credential that may read all buckets, or name each bucket with --bucket, which \
             leaves out those that are created later",
        ));
    }
    let automatic = series.backups.iter().filter(|backup| backup.has_generated_name());
    let covered: BTreeSet<&String> =
        automatic.flat_map(|backup| &backup.manifest.selected_buckets).collect();
    let mut dropped = Vec::new();
    for name in covered.into_iter().filter(|name| !buckets.contains(name)) {
        match bucket_exists(client, name).await? {
            Some(false) => dropped.push(name.clone()),
            Some(true) if buckets.is_empty() => {}
            Some(true) => {
                return Err(BulkError::invalid(format!(
                    "this series also covers bucket {name}. Nothing was written; add --bucket {name}, or \
                     start a new series elsewhere"
                )));
            }
            None => {
                return Err(BulkError::invalid(format!(
                    "this series also covers bucket {name}, which this credential may not read. Nothing was \
                     written; grant access to it, even if it was dropped, or start a new series elsewhere"
                )));
            }
        }
    }
    Ok(dropped)
}

/// Returns whether a bucket exists, or `None` if the user may not read a bucket of that name.
pub(super) async fn bucket_exists(client: &Client, name: &str) -> Result<Option<bool>, BulkError> {
    match client.admin().bucket(name).await {
        Ok(_) => Ok(Some(true)),
        Err(error) if error.code() == ErrorCode::UnknownBucket => Ok(Some(false)),
        Err(error) if error.code() == ErrorCode::Denied => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Rejects the series of another cluster, so that an empty replacement cannot become the newest backup.
async fn check_same_cluster(client: &Client, series: &BackupSeries) -> Result<(), BulkError> {
    let reject = |backup: &BackupInSeries, problem: &str| {
        let name = backup.folder.name();
        Err(BulkError::invalid(format!(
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
