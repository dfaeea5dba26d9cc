//! Takes, checks, prunes and restores backups.
//!
//! A backup is taken while the cluster stays online. It contains every write that was acknowledged before it
//! began, or else is marked as partial. It is not a point-in-time snapshot.

mod access_rules;
mod auto;
mod changed_keys;
mod copy;
mod encryption;
mod folder;
mod key_selection;
mod manifest;
mod offline_read;
mod prune;
mod read;
mod restore;
mod series;
mod storage;
mod totals;
mod write;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_client::{Client, raw};
use quorate_model::bucket_rules::check_bucket_name;
use quorate_view::text_formats::rfc3339;
use quorate_wire::ErrorCode;

use self::{
    auto::BackupPlan,
    copy::{back_up_buckets, fetch_cluster_time_ms},
    encryption::EncryptionKeys,
    folder::{BackupFolder, BackupLock},
    read::BackupChain,
    series::parse_time_from_backup_name,
};
use crate::error::{BulkError, ErrorKind};

#[doc(hidden)]
pub use self::offline_read::read_backup_offline;
pub use self::{
    access_rules::{AccessRestorePlan, revoked_subjects},
    key_selection::KeySelection,
    manifest::{BaseBackupRef, BucketBackup, Manifest},
    prune::{Prune, PruneReport},
    restore::{ExistingKeys, Restore, RestoreCounts, RestoreReport},
    series::{BackupInSeries, BackupSeries, BackupState, parse_time},
    storage::BackupStorage,
    totals::BackupTotals,
};

/// Copies buckets into files, with all their siblings and settings.
#[derive(Debug)]
pub struct Backup {
    /// The destination. If it contains an interrupted backup, that backup is resumed.
    pub target: PathBuf,
    /// The buckets to copy; empty for all.
    pub buckets: Vec<String>,
    /// The base of an incremental backup.
    pub since: Option<PathBuf>,
    /// If set, `target` is a series, which gets its next backup: a full one if the last is this old.
    pub auto_full_every: Option<Duration>,
    /// The public keys to which the backup is encrypted.
    pub recipients: Vec<String>,
    /// Files with more such keys, one per line.
    pub recipient_files: Vec<PathBuf>,
    /// How to reach the destination and the bases.
    pub storage: BackupStorage,
}

/// A backup whose destination is locked, and which can be resumed from now on.
#[derive(Debug)]
pub struct StartedBackup<'a> {
    options: &'a Backup,
    began: Instant,
    target: PathBuf,
    folder: BackupFolder,
    lock: BackupLock,
    manifest: Manifest,
    base_chain: Option<BackupChain>,
}

/// A finished backup, which may be [partial](Manifest::is_partial).
#[derive(Debug)]
pub struct BackupReport {
    /// Where it is.
    pub target: PathBuf,
    /// Its table of contents.
    pub manifest: Manifest,
    /// The totals of all its buckets.
    pub totals: BackupTotals,
}

impl StartedBackup<'_> {
    /// Says how to continue if the backup is interrupted.
    pub fn resume_advice(&self) -> &'static str {
        if self.folder.keys.has_encryption_keys() && !self.folder.keys.has_decryption_keys() {
            "run the same command with --identity FILE to resume the backup"
        } else {
            "run the same command again to resume the backup"
        }
    }

    /// Copies the buckets, and finishes the backup.
    pub async fn run(self, client: &Client) -> Result<BackupReport, BulkError> {
        let advice = self.resume_advice();
        let Self { options, began, target, folder, lock: _lock, manifest, base_chain } = self;
        let retry_for = options.storage.retry_for;
        let copied = back_up_buckets(client, manifest, folder, base_chain, retry_for).await;
        let manifest = copied.map_err(|mut failure| {
            failure.advice = (failure.code() != ErrorCode::NotFound).then(|| advice.to_owned());
            failure
        })?;
        if let Some(name) =
            options.buckets.iter().find(|name| !manifest.selected_buckets.contains(name))
        {
            let message =
                format!("the backup is finished without bucket {name}, which was dropped");
            return Err(BulkError::new(ErrorKind::NoBucket, message));
        }
        let mut totals = BackupTotals::default();
        for part in &manifest.buckets {
            totals.keys += part.keys;
            totals.siblings += part.siblings;
            totals.bytes += part.bytes;
            totals.add_unreadable_keys(part, |_| true);
        }
        totals.took = began.elapsed();
        Ok(BackupReport { target, manifest, totals })
    }
}

impl Backup {
    /// Chooses and locks the destination, checks the bases, and saves the unfinished manifest.
    pub async fn start(&self, client: &Client) -> Result<StartedBackup<'_>, BulkError> {
        let (target, BackupStorage { identities, retry_for, env, .. }) =
            (&self.target, &self.storage);
        let is_auto = self.auto_full_every.is_some();
        let began = Instant::now();
        let keys =
            Arc::new(EncryptionKeys::read(&self.recipients, &self.recipient_files, identities)?);
        if keys.has_decryption_keys() && !keys.has_encryption_keys() {
            return Err(BulkError::invalid(
                "--identity only decrypts; add --recipient, so that this backup is encrypted too",
            ));
        }
        let locate =
            |target: &Path| BackupFolder::from_path_or_url(target, keys.clone(), *retry_for, *env);
        let now_ms = fetch_cluster_time_ms(client, *retry_for).await?;
        let BackupPlan { target, since, dropped_buckets } =
            if let Some(full_every) = self.auto_full_every {
                auto::plan_next_backup(
                    client,
                    &locate(target)?,
                    target,
                    &self.buckets,
                    full_every,
                    now_ms,
                )
                .await?
            } else {
                BackupPlan {
                    target: target.clone(),
                    since: self.since.clone(),
                    dropped_buckets: Vec::new(),
                }
            };
        let (folder, lock) = locate(&target)?.create()?;
        let mut manifest = match Manifest::read_unfinished(&folder)? {
            _ if Manifest::finished_backup_exists(&folder)? => {
                let advice = if is_auto {
                    "a concurrent run has just finished it"
                } else {
                    "choose a new directory"
                };
                let message =
                    format!("{} already contains a finished backup; {advice}", folder.name());
                return Err(BulkError::invalid(message));
            }
            Some(manifest) => self.check_resumable(client, &folder, manifest)?,
            None => self.new_manifest(client, &folder, since.as_deref(), now_ms).await?,
        };
        if is_auto {
            manifest.dropped_buckets = dropped_buckets;
            // A resumed backup must also cover the buckets that it did not begin with.
            let mut added = self.select_buckets(client).await?;
            added.retain(|name| !manifest.selected_buckets.contains(name));
            manifest.selected_buckets.extend(added);
        }
        let bases = [self.since.as_slice(), self.storage.bases.as_slice()].concat();
        let base_chain = BackupChain::open_base_backups(&folder, &manifest, &bases)?;
        // `--auto` has checked the files while choosing the base.
        if !is_auto && let Some(base_chain) = &base_chain {
            check_base_backups(base_chain, &keys)?;
        }
        read::check_backup_files_intact(
            &folder,
            &manifest,
            "start the backup again in a new directory",
        )?;
        manifest.save_unfinished(&folder)?;
        Ok(StartedBackup { options: self, began, target, folder, lock, manifest, base_chain })
    }

    /// Returns the sorted names of the buckets to copy.
    async fn select_buckets(&self, client: &Client) -> Result<Vec<String>, BulkError> {
        let mut chosen = self.buckets.clone();
        for name in &chosen {
            check_bucket_name(name)?;
            if auto::bucket_exists(client, name).await? == Some(false) {
                let message = format!("there is no bucket {name}");
                return Err(BulkError::new(ErrorKind::NoBucket, message));
            }
        }
        if chosen.is_empty() {
            let existing = client.admin().buckets().await?;
            chosen.extend(existing.into_iter().map(|bucket| bucket.name));
        }
        chosen.sort_unstable();
        chosen.dedup();
        Ok(chosen)
    }

    /// Creates the manifest of a new backup.
    async fn new_manifest(
        &self,
        client: &Client,
        folder: &BackupFolder,
        since: Option<&Path>,
        now_ms: u64,
    ) -> Result<Manifest, BulkError> {
        check_not_backup_series_root(folder)?;
        let chosen = self.select_buckets(client).await?;
        let seed = raw::ring(client).await?.ring.seed();
        let id = client.op_id().to_string();
        let mut manifest =
            Manifest::new(id, Manifest::cluster_id_text(client), seed, rfc3339(now_ms));
        manifest.named = self.auto_full_every.is_none();
        manifest.selected_buckets = chosen;
        manifest.recipients = folder.keys.recipients();
        if let Some(since) = since {
            let base = folder.open_with_same_settings(since)?;
            if Manifest::open(&base)?.cluster != manifest.cluster {
                let message = format!("{} is a backup of another cluster", base.name());
                return Err(BulkError::invalid(message));
            }
            manifest.since = Some(BaseBackupRef::new(folder, &base)?);
        }
        Ok(manifest)
    }

    /// Checks that an interrupted backup matches the cluster and the options. Omitted options are not
    /// compared, except for the encryption recipients.
    fn check_resumable(
        &self,
        client: &Client,
        folder: &BackupFolder,
        manifest: Manifest,
    ) -> Result<Manifest, BulkError> {
        if manifest.recipients != folder.keys.recipients() {
            return Err(BulkError::invalid(format!(
                "the interrupted backup in {} is encrypted to other recipients; specify the same \
                 recipients, or choose a new directory",
                folder.name()
            )));
        }
        let buckets: BTreeSet<&String> = self.buckets.iter().collect();
        let started_with: BTreeSet<&String> = manifest.selected_buckets.iter().collect();
        let since = self.since.as_ref();
        let since =
            since.map(|since| BaseBackupRef::new(folder, &folder.open_with_same_settings(since)?));
        let other = if manifest.cluster != Manifest::cluster_id_text(client) {
            "belongs to another cluster".to_owned()
        } else if !buckets.is_empty() && buckets != started_with {
            format!("was started with other buckets: {}", manifest.selected_buckets.join(", "))
        } else if since.transpose()?.is_some_and(|since| manifest.since != Some(since)) {
            "was started with a different --since, or without that option".to_owned()
        } else {
            folder.env.note(&format!("resuming the backup that started at {}", manifest.began));
            return Ok(manifest);
        };
        Err(BulkError::invalid(format!(
            "the interrupted backup in {0} {other}. Run `{1} backup {0}` to finish it, or choose \
             a new directory for a new backup",
            folder.name(),
            folder.env.program()
        )))
    }
}

/// Fails if a file of a base backup is missing, and warns of bases that are not encrypted.
fn check_base_backups(base_chain: &BackupChain, keys: &EncryptionKeys) -> Result<(), BulkError> {
    for (folder, manifest) in &base_chain.layers {
        read::check_backup_files_intact(folder, manifest, "make a full backup, without --since")?;
        if keys.has_encryption_keys() && !folder.is_encrypted() {
            folder.env.note(&format!(
                "warning: the base backup {} is not encrypted, so all unchanged keys remain \
                 readable there. To encrypt everything, make a full backup, without --since",
                folder.name()
            ));
        }
    }
    Ok(())
}

/// Rejects a single backup in the root of a series, where it would hide the series from `restore`.
fn check_not_backup_series_root(folder: &BackupFolder) -> Result<(), BulkError> {
    // A single backup does not otherwise need a listing, so ignore its failure.
    let names = folder.list().unwrap_or_default();
    if names
        .keys()
        .any(|name| name.strip_suffix('/').and_then(parse_time_from_backup_name).is_some())
    {
        let message =
            format!("{} contains a series of backups; add --auto to continue it", folder.name());
        return Err(BulkError::invalid(message));
    }
    Ok(())
}
