//! Restores a backup into a cluster of any size.
//!
//! A repeated restore compares every key with the cluster again, because clients may have changed the
//! keys that an interrupted run wrote. Its checkpoint only records that the bucket is partly restored.

mod bucket_settings;
mod counts;
mod writes;

use std::{
    cell::RefCell,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::StreamExt as _;
use quorate_client::{Client, raw};
use quorate_model::{
    bucket_rules::{DEFAULT_BUCKET, DEFAULT_REPLICAS, check_bucket_name},
    format_gate::EMPTY_GRANTS,
};
use quorate_wire::{BucketInfo, BucketOptions, ErrorCode, IndexInfo, Mode};

pub use self::counts::RestoreCounts;
use self::{
    bucket_settings::{
        ReplicationSettings, choose_version_floor, create_bucket, raise_version_floor,
        to_bucket_options, version_floor_after_restore,
    },
    writes::PendingRestoreWrites,
};
use super::{
    access_rules::{self, AccessRestorePlan, RulesToRestore},
    key_selection::KeySelection,
    manifest::{BucketBackup, Manifest, cluster_instance_id},
    read::{BackupChain, BackupCorruption, RecordReadResult},
    series::BackupChoice,
    storage::BackupStorage,
    totals::BackupTotals,
};
use crate::{
    batcher::BucketBatchers,
    error::{BulkError, ErrorKind},
    progress::{ProgressDisplayTask, detect_full_disk_stall},
    progress_counters::ProgressCounters,
    record::{
        ClusterTimeAtStart, RecordWriteOutcome, RecordWriter, WritePurpose,
        check_bucket_not_dropped,
    },
    restore_marker::UnfinishedRestoreMarker,
    retry::Backoff,
};

/// What a restore does with the keys that a bucket has already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingKeys {
    /// Fails, unless the restore is of some keys only or repeats an interrupted one. Those keep them.
    Reject,
    /// Leaves them unchanged, and adds only the missing keys.
    Keep,
    /// Overwrites them, unless a client writes them during the restore.
    Replace,
}

/// Restores the buckets of a backup into a cluster.
#[derive(Debug)]
pub struct Restore {
    /// A backup, or a series of backups.
    pub target: PathBuf,
    /// From a series, restores the newest complete backup that ended before this Unix time.
    pub before_ms: Option<u64>,
    /// The versions in strong buckets start above this number.
    pub version_floor: Option<u64>,
    /// The buckets to restore; empty for all.
    pub buckets: Vec<String>,
    /// The keys to restore. Selecting some needs a single bucket.
    pub keys: KeySelection,
    /// The new name of a single bucket.
    pub name: Option<String>,
    /// What happens to existing keys.
    pub existing: ExistingKeys,
    /// Restores the users' grants even in a cluster that is in use.
    pub grants: bool,
    /// Restores a backup without access rules even where its cluster's credentials are valid.
    pub allow_missing_grants: bool,
    /// Only reports what would be restored.
    pub dry_run: bool,
    /// How to reach the backup. Without its `retry_for`, writes are retried indefinitely.
    pub storage: BackupStorage,
}

/// What a [`Restore`] has done, or would do.
#[derive(Debug)]
pub struct RestoreReport {
    /// The totals of all buckets.
    pub totals: BackupTotals,
    /// The name of each bucket in the cluster, and the outcomes of its keys.
    pub buckets: Vec<(String, RestoreCounts)>,
    /// The buckets that the backup lacks, because they could not be read when it was taken.
    pub missing_buckets: Vec<String>,
    /// The changes of grants and revocations.
    pub access: AccessRestorePlan,
}

impl RestoreReport {
    /// Whether every selected key was found, read and written.
    pub fn is_complete(&self) -> bool {
        self.totals.is_complete()
            && self.missing_buckets.is_empty()
            && self
                .buckets
                .iter()
                .all(|(_, keys)| keys.failure_count == 0 && keys.missing.is_empty())
    }
}

/// A bucket of the backup, and the bucket of this cluster into which it is restored.
struct DestinationBucket<'a> {
    /// The replication settings to use if the restore creates the bucket.
    replicas: ReplicationSettings,
    backup: &'a BucketBackup,
    /// The bucket in this cluster, if it exists.
    bucket: Option<BucketInfo>,
    name: &'a str,
    keys: &'a KeySelection,
}

impl Restore {
    /// Checks all buckets, applies the access rules, and then writes the keys.
    pub async fn run(&self, client: &Client) -> Result<RestoreReport, BulkError> {
        let BackupStorage { retry_for, env, .. } = self.storage;
        let began = Instant::now();
        let choice = BackupChoice::NewestComplete { before_ms: self.before_ms };
        let chain = self.storage.open(&self.target, choice)?;
        let dests = self.select_destination_buckets(client, &chain).await?;
        self.warn_of_decreasing_fencing_tokens(client, &dests).await?;
        // Fetch the cluster time only if the restore needs its start time: `--replace` keeps newer values,
        // last-write-wins writes are backdated to before the start, strong buckets derive version numbers
        // from it, and a dry run uses it to find expired keys.
        let is_timed = dests.iter().any(|dest| dest.backup.settings.mode != Mode::Siblings);
        let start = if self.existing == ExistingKeys::Replace || self.dry_run || is_timed {
            Some(ClusterTimeAtStart::fetch_from_cluster(client, began, retry_for).await?)
        } else {
            None
        };
        Box::pin(check_restore_permission(client, retry_for)).await?;
        let mut access = Box::pin(self.plan_access_rules(client, &chain, retry_for)).await?;
        if !self.dry_run {
            // Apply the access rules first, so that revoked credentials can never read the restored data.
            Box::pin(access.apply_to_cluster(client, retry_for)).await?;
        }
        for warning in &access.warnings {
            env.note(&format!("warning: {warning}"));
        }
        let tally = Arc::new(ProgressCounters::default());
        let keys: u64 = dests.iter().map(|dest| dest.backup.keys).sum();
        let progress = ProgressDisplayTask::start_display(env, tally.clone(), "keys", {
            let tally = tally.clone();
            let is_whole = !self.keys.selects_only_some_keys();
            move || is_whole.then(|| (tally.done_count(), keys))
        });
        let mut totals = BackupTotals::default();
        let mut rows = Vec::new();
        let mut ended = Ok(());
        let mut checkpoints = Vec::new();
        for dest in &dests {
            let input = self.restore_marker_id(&chain, dest.backup);
            let restoring = async {
                let writer = self.prepare_bucket_and_writer(client, retry_for, start, dest).await?;
                let checkpoint =
                    Arc::new(match writer.as_ref().filter(|_| self.restores_whole_buckets()) {
                        Some(writer) => {
                            UnfinishedRestoreMarker::write_or_delete_marker(
                                env,
                                client,
                                &writer.bucket,
                                Some(&input),
                            )
                            .await
                        }
                        None => UnfinishedRestoreMarker::default(),
                    });
                checkpoints.push(checkpoint.clone());
                Self::restore_bucket(&chain, dest, writer, start, &checkpoint, &tally, &mut totals)
                    .await
            };
            let restored = tokio::select! {
                biased;
                counts = restoring => counts,
                failure = Self::detect_full_disk_stall(client, &tally, keys), if retry_for.is_none() => {
                    Err(failure)
                }
            };
            match restored {
                Ok(counts) => rows.push((dest.name.to_owned(), counts)),
                Err(failure) => {
                    ended = Err(failure);
                    break;
                }
            }
        }
        progress.stop_display().await;
        ended?;
        UnfinishedRestoreMarker::remove_finished_markers(checkpoints.iter().map(Arc::as_ref));
        let missing = if self.buckets.is_empty() {
            chain.newest_manifest().missing_buckets()
        } else {
            Vec::new()
        };
        let missing_buckets = missing.into_iter().map(str::to_owned).collect();
        totals.took = began.elapsed();
        Ok(RestoreReport { totals, buckets: rows, missing_buckets, access })
    }

    /// Only the cluster that was backed up knows how far its versions have advanced since.
    async fn warn_of_decreasing_fencing_tokens(
        &self,
        client: &Client,
        dests: &[DestinationBucket<'_>],
    ) -> Result<(), BulkError> {
        for DestinationBucket { backup, name, .. } in dests {
            if backup.settings.mode != Mode::Strong || self.version_floor.is_some() {
                continue;
            }
            let here = cluster_instance_id(&client.admin().bucket(DEFAULT_BUCKET).await?);
            if here.is_none() || here != cluster_instance_id(&backup.settings) {
                self.storage.env.note(&format!(
                    "warning: fencing tokens of bucket {name} could decrease, because the backup is from \
                     another cluster. If applications use them, restore with --merge --version-floor N \
                     before they start, where N is the highest token ever seen"
                ));
            }
        }
        Ok(())
    }

    const fn restores_whole_buckets(&self) -> bool {
        !self.dry_run && !self.keys.selects_only_some_keys()
    }

    /// Decides which grants and revocations of the backup to apply.
    async fn plan_access_rules(
        &self,
        client: &Client,
        chain: &BackupChain,
        retry_for: Option<Duration>,
    ) -> Result<AccessRestorePlan, BulkError> {
        let mut plan = AccessRestorePlan::default();
        let manifest = chain.newest_manifest();
        let default = client.admin().bucket(DEFAULT_BUCKET).await?;
        let here = cluster_instance_id(&default);
        let is_original = here.is_some() && here == manifest.cluster_instance_id();
        let is_recreated = !is_original && manifest.cluster == Manifest::cluster_id_text(client);
        let Some(current) =
            access_rules::fetch_access_rules(self.storage.env, client, retry_for).await?
        else {
            return Ok(plan);
        };
        // A cluster gets its instance id when a bucket is changed. Until then, grants show that it is old.
        let may_lack_grants = manifest.cluster_instance_id().is_some() || current.grants.is_empty();
        if is_recreated
            && may_lack_grants
            && manifest.access.is_none()
            && !self.allow_missing_grants
        {
            return Err(BulkError::invalid(
                "the backup holds no grants or revocations, but the credentials of its cluster are valid \
                 here, and would reach every bucket; nothing was restored. Repeat your `quorate access \
                 grant` and `quorate access revoke` commands, if any, and then add --allow-missing-grants",
            ));
        }
        // A backup that was taken without the role `admin` has no rules, but its base may.
        let mut manifests = chain.layers.iter().map(|(_, manifest)| manifest);
        let Some((source, saved)) = manifests.find_map(|one| Some((one, one.access.as_ref()?)))
        else {
            plan.warnings.push(
                "this backup holds no access rules. In a new cluster, repeat all grants and revocations \
                 before admitting clients".to_owned(),
            );
            return Ok(plan);
        };
        let is_whole = self.buckets.is_empty() && self.name.is_none();
        let input = format!("grants of {}", manifest.id);
        let has_no_own_grants = current.grants.is_empty()
            || current.grants.iter().all(|(user, grant)| saved.grants.get(user) == Some(grant))
                && UnfinishedRestoreMarker::was_restore_interrupted(
                    self.storage.env,
                    client,
                    &default,
                    &input,
                )
                .await;
        // Never restore a base backup's grants automatically: they may have been removed since.
        let has_grants = source.id == manifest.id && !saved.grants.is_empty();
        let mut is_new = is_whole && !is_original && has_grants && has_no_own_grants;
        for BucketInfo { name, .. } in client.admin().buckets().await? {
            // A recreated cluster still counts as new if its only data is in unrelated test buckets.
            if is_new
                && (!is_recreated
                    || manifest.bucket(&name).is_some()
                    || access_rules::any_grant_covers_bucket(saved, &name))
            {
                is_new = !bucket_has_keys(client, &name).await?;
            }
        }
        let scope = if self.grants || is_new {
            RulesToRestore::Everything
        } else if is_whole || is_recreated {
            RulesToRestore::Revocations
        } else {
            RulesToRestore::Nothing
        };
        // Until an upgrade is finalized, a user cannot be confined to nothing, and may have lost a grant.
        let confines = is_recreated
            || is_original
                && EMPTY_GRANTS
                    .is_enabled_at_version(client.admin().status().await?.cluster_version);
        plan = AccessRestorePlan::new(saved, &current, scope, confines);
        if is_new && !self.dry_run {
            plan.checkpoint = UnfinishedRestoreMarker::write_or_delete_marker(
                self.storage.env,
                client,
                &default,
                Some(&input),
            )
            .await;
        }
        if !is_original {
            plan.warnings.push(format!(
                "if this cluster replaces a lost one, repeat all revocations made after {} with \
                 `quorate access revoke`",
                source.ended.as_ref().unwrap_or(&source.began)
            ));
        }
        Ok(plan)
    }

    /// Returns the string that identifies this restore in a checkpoint: backup, bucket and options.
    fn restore_marker_id(&self, chain: &BackupChain, part: &BucketBackup) -> String {
        let [merge, replace] =
            [ExistingKeys::Keep, ExistingKeys::Replace].map(|mode| self.existing == mode);
        format!("{:?}", (&chain.newest_manifest().id, &part.settings.name, merge, replace))
    }

    /// Waits until full disks have stalled the restore, and returns the error to report. Otherwise it
    /// never returns. `keys` is the total number of keys to restore.
    async fn detect_full_disk_stall(
        client: &Client,
        tally: &ProgressCounters,
        keys: u64,
    ) -> BulkError {
        let advice = "repeat this command";
        let mut failure = detect_full_disk_stall(client, tally, advice).await;
        let done = tally.done_count();
        failure.message =
            format!("{failure}; {done} of {keys} keys were processed before the restore stopped");
        failure
    }

    /// Selects the buckets to restore, and checks them all before anything is written.
    async fn select_destination_buckets<'a>(
        &'a self,
        client: &Client,
        chain: &'a BackupChain,
    ) -> Result<Vec<DestinationBucket<'a>>, BulkError> {
        let parts = &chain.newest_manifest().buckets;
        let missing = chain.newest_manifest().missing_buckets();
        let is_single = self.name.is_some() || self.keys.selects_only_some_keys();
        if (is_single && self.buckets.is_empty())
            || self.buckets.iter().any(|name| missing.contains(&name.as_str()))
        {
            chain.newest_manifest().check_no_bucket_missing(
                "Nothing was restored; select the other buckets with --bucket, and restore the missing \
                 ones from an earlier backup",
            )?;
        }
        for name in &self.buckets {
            if chain.newest_manifest().bucket(name).is_none() {
                let message = format!("the backup has no bucket {name}");
                return Err(BulkError::new(ErrorKind::NoBucket, message));
            }
        }
        let is_selected = |part: &&BucketBackup| {
            self.buckets.is_empty() || self.buckets.contains(&part.settings.name)
        };
        let parts: Vec<&BucketBackup> = parts.iter().filter(is_selected).collect();
        if (self.name.is_some() || self.keys.selects_only_some_keys()) && parts.len() != 1 {
            let message = format!(
                "--as, --key and --prefix require exactly one bucket, but {} are selected; choose one \
                 with --bucket",
                parts.len()
            );
            return Err(BulkError::invalid(message));
        }
        let existing = client.admin().buckets().await?;
        let ring = raw::ring(client).await?.ring;
        let mut dests = Vec::new();
        for part in parts {
            let name = self.name.as_ref().unwrap_or(&part.settings.name);
            check_bucket_name(name)?;
            // Fetch the bucket individually, because the bucket list omits ids.
            let bucket = if existing.iter().any(|bucket| bucket.name == *name) {
                Some(client.admin().bucket(name).await?)
            } else {
                None
            };
            let replicas =
                ReplicationSettings::choose_replication(&part.settings, &ring, &existing);
            if let Some(bucket) = &bucket {
                self.check_destination(client, chain, part, bucket).await?;
            } else if let Some(substitute) = &replicas.substitute_note {
                self.storage.env.note(&format!(
                    "bucket {name} will use {substitute}; to replicate it differently, create the \
                     bucket before restoring"
                ));
            } else if part.settings.n < DEFAULT_REPLICAS && replicas.placement.is_none() {
                self.storage.env.note(&format!(
                    "bucket {name} will have a replication factor of only n={}, as in the backup; \
                     for more replicas, create the bucket before restoring",
                    part.settings.n
                ));
            }
            dests.push(DestinationBucket {
                replicas,
                backup: part,
                bucket,
                name,
                keys: &self.keys,
            });
        }
        Ok(dests)
    }

    async fn check_destination(
        &self,
        client: &Client,
        chain: &BackupChain,
        part: &BucketBackup,
        bucket: &BucketInfo,
    ) -> Result<(), BulkError> {
        let name = &bucket.name;
        let mode = &bucket.mode;
        if part.settings.mode != *mode {
            return Err(BulkError::invalid(format!(
                "bucket {name} has mode {mode}, but its backup has mode {}; use --as to restore \
                 it under another name",
                part.settings.mode
            )));
        }
        if part.settings.sorted != bucket.sorted {
            return Err(BulkError::invalid(format!(
                "bucket {name} and its backup must be both sorted or both unsorted; use --as to \
                 restore it under another name"
            )));
        }
        if self.existing != ExistingKeys::Reject || self.keys.selects_only_some_keys() {
            return Ok(());
        }
        if UnfinishedRestoreMarker::was_restore_interrupted(
            self.storage.env,
            client,
            bucket,
            &self.restore_marker_id(chain, part),
        )
        .await
        {
            return Ok(());
        }
        if bucket_has_keys(client, name).await? {
            if self.dry_run {
                self.storage.env.note(&format!(
                    "bucket {name} already has keys, so the restore needs --merge or --replace"
                ));
                return Ok(());
            }
            return Err(BulkError::new(
                ErrorKind::Conflict,
                format!(
                    "bucket {name} already has keys; nothing was restored. Use --merge to add \
                     only the missing keys (this also completes an interrupted restore), \
                     --replace to overwrite keys with their values from the backup, or --dry-run \
                     to count the differences"
                ),
            ));
        }
        Ok(())
    }

    /// Creates or adjusts the bucket, and returns the writer for its records. Returns `None` in a
    /// dry run if the bucket does not exist.
    async fn prepare_bucket_and_writer(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        began: Option<ClusterTimeAtStart>,
        dest: &DestinationBucket<'_>,
    ) -> Result<Option<Arc<RecordWriter>>, BulkError> {
        let settings = &dest.backup.settings;
        let is_plain = self.restores_whole_buckets() && self.existing == ExistingKeys::Reject;
        let is_default = dest.name == DEFAULT_BUCKET && settings.name == DEFAULT_BUCKET;
        // A partial restore into the original bucket need not raise the version floor (the minimum for new
        // versions), because every write increases the version. This lets it run during a ring change.
        let keeps_floor = self.version_floor.is_none()
            && self.keys.selects_only_some_keys()
            && dest.bucket.as_ref().is_some_and(|bucket| {
                cluster_instance_id(bucket).is_some()
                    && (cluster_instance_id(bucket), bucket.id)
                        == (cluster_instance_id(settings), settings.id)
            });
        let raises_floor = settings.mode == Mode::Strong && !keeps_floor;
        let version_floor = match began.filter(|_| raises_floor) {
            Some(began) => {
                let here = client.admin().bucket(DEFAULT_BUCKET).await?.version_bound;
                let estimate =
                    version_floor_after_restore(settings, here.unwrap_or_default(), began.now_ms());
                Some(choose_version_floor(dest.name, estimate, self.version_floor)?)
            }
            None => None,
        };
        let mut bucket = match &dest.bucket {
            None if self.dry_run => return Ok(None),
            None => {
                let settings = BucketInfo { version_floor, ..settings.clone() };
                create_bucket(client, dest.name, dest.replicas.to_bucket_options(&settings)).await?
            }
            Some(_) if version_floor.is_some() && !self.dry_run => {
                raise_version_floor(client, dest.name, version_floor).await?
            }
            // Only the default bucket gets the backup's settings. Any other existing bucket was
            // created by an operator, whose settings stay.
            Some(bucket) if is_plain && is_default && bucket.n == settings.n => {
                self.storage.env.note(&format!(
                    "applying the settings from the backup to bucket {DEFAULT_BUCKET}"
                ));
                let changes = BucketOptions { n: None, mode: None, ..to_bucket_options(settings) };
                client.admin().set_bucket(dest.name, changes.into()).await?
            }
            Some(bucket) => bucket.clone(),
        };
        // Responses to bucket changes omit the id, which we need for the checkpoint and to detect a drop.
        bucket.id = match &dest.bucket {
            Some(existing) => existing.id,
            None => client.admin().bucket(dest.name).await?.id,
        };
        let is_missing =
            |index: &&IndexInfo| bucket.indexes.iter().all(|other| other.name != index.name);
        for index in settings
            .indexes
            .iter()
            .filter(is_missing)
            .filter(|_| self.restores_whole_buckets() || dest.bucket.is_none())
        {
            client.admin().create_index(dest.name, &index.name, &index.pointer, index.kind).await?;
            if dest.bucket.is_some() {
                self.storage.env.note(&format!(
                    "created index {} of bucket {}, as in the backup; if it is no longer needed, remove it \
                     with `quorate index drop`",
                    index.name, dest.name
                ));
            }
        }
        let purpose = if self.existing == ExistingKeys::Replace {
            WritePurpose::Replace
        } else {
            WritePurpose::Merge
        };
        Ok(Some(Arc::new(RecordWriter {
            client: client.clone(),
            batchers: BucketBatchers::spawn_batching(&bucket),
            bucket,
            purpose,
            reads_first: false.into(),
            began,
            dry_run: self.dry_run,
            retry_for,
        })))
    }

    async fn restore_bucket(
        chain: &BackupChain,
        dest: &DestinationBucket<'_>,
        writer: Option<Arc<RecordWriter>>,
        start: Option<ClusterTimeAtStart>,
        checkpoint: &Arc<UnfinishedRestoreMarker>,
        tally: &Arc<ProgressCounters>,
        totals: &mut BackupTotals,
    ) -> Result<RestoreCounts, BulkError> {
        let mut counts = RestoreCounts::default();
        let settings = &dest.backup.settings;
        let mut selection = dest.keys.to_key_filter();
        let corruption = RefCell::new(BackupCorruption::default());
        let mut pending =
            writer.clone().map(|writer| PendingRestoreWrites::new(writer, checkpoint, tally));
        for ((_, key), found) in chain.newest_records(&settings.name, &corruption) {
            if let Some(pending) = &mut pending {
                pending.poll_writes_periodically(&mut counts, totals).await?;
            }
            let record = match found {
                // A record without siblings marks a key that was deleted before the backup, so there
                // is nothing to restore.
                RecordReadResult::Intact(record) if record.siblings.is_empty() => continue,
                RecordReadResult::Intact(_) | RecordReadResult::Corrupt
                    if !selection.matches(&key) =>
                {
                    continue;
                }
                RecordReadResult::Intact(record) => record,
                RecordReadResult::Corrupt => {
                    totals.count_corrupt_key(&settings.name, key);
                    continue;
                }
            };
            let Some(pending) = &mut pending else {
                let outcome = if start.is_some_and(|start| record.has_expired(start.now_ms())) {
                    Ok(RecordWriteOutcome::Expired)
                } else {
                    Ok(RecordWriteOutcome::Added)
                };
                counts.count_result(Ok((record, outcome)), totals)?;
                continue;
            };
            pending.queue_record(record, &mut counts, totals).await?;
        }
        if let Some(pending) = pending {
            pending.finish(&mut counts, totals).await?;
        }
        chain.fail_if_unreadable(
            "the restore is incomplete; repeat it once this file can be read",
        )?;
        if let Some(writer) = &writer {
            check_bucket_not_dropped(&writer.client, &writer.bucket).await?;
        }
        totals.add_unreadable_keys(dest.backup, |key| selection.matches(key));
        let corruption = corruption.into_inner();
        for key in selection.unmatched_keys() {
            if corruption.unknown_keys == 0 {
                counts.missing.push(key);
            } else {
                // The key may be one of the corrupt records whose keys are unknown.
                totals.count_corrupt_key(&settings.name, key);
            }
        }
        totals.add_corruption(corruption);
        Ok(counts)
    }
}

pub(super) async fn bucket_has_keys(client: &Client, bucket: &str) -> Result<bool, BulkError> {
    let mut keys = client.bucket(bucket).keys().limit(1).stream();
    Ok(keys.next().await.transpose()?.is_some())
}

/// Fails if the user's role does not allow restore requests. A node checks the role before it looks up the
/// bucket, so a probe with an empty bucket name tests the permission without changing anything.
async fn check_restore_permission(
    client: &Client,
    retry_for: Option<Duration>,
) -> Result<(), BulkError> {
    let tally = ProgressCounters::default();
    let mut backoff = Backoff::new(&tally, retry_for);
    let probe = raw::restore(client.bucket("").put("probe", ""), quorate_wire::Restore::default());
    while let Err(error) = raw::write(probe.clone()).await
        && error.code() != ErrorCode::UnknownBucket
    {
        backoff.on_error(error.into()).await?;
    }
    Ok(())
}
