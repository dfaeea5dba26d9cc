//! Copies the buckets of a backup from the cluster into files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_client::Client;
use quorate_ring::Token;
use quorate_view::text_formats::rfc3339;
use quorate_wire::ErrorCode;
use tokio::{sync::mpsc, task::spawn_blocking};

use super::{
    access_rules, changed_keys,
    folder::BackupFolder,
    manifest::{BucketBackup, Manifest, ResumePoint},
    read::BackupChain,
    restore::bucket_has_keys,
    write::BucketWriter,
};
use crate::{
    error::{BulkError, ErrorKind},
    progress::ProgressDisplayTask,
    progress_counters::ProgressCounters,
    record::{
        BucketScan, ClusterTimeAtStart, ScanCoverage, UNREACHABLE_TIMEOUT, ValuePage,
        check_bucket_not_dropped, listing_cursors,
    },
};

/// The number of pages of records that may wait for the thread that writes the backup's files.
const QUEUED_PAGES_MAX: usize = 4;

/// Copies the chosen buckets, and finishes the backup.
///
/// An unreadable bucket is left out, so that it cannot prevent the backups of the others. If the others are
/// unreadable too, the backup stays unfinished and keeps its progress.
pub(super) async fn back_up_buckets(
    client: &Client,
    mut manifest: Manifest,
    folder: BackupFolder,
    base_chain: Option<BackupChain>,
    retry_for: Option<Duration>,
) -> Result<Manifest, BulkError> {
    let env = folder.env;
    let tally = Arc::new(ProgressCounters::default());
    let position = Arc::new(AtomicU64::new(0));
    let count = manifest.selected_buckets.len() as u64;
    let progress = ProgressDisplayTask::start_display(env, tally.clone(), "keys", {
        let position = position.clone();
        move || Some((position.load(Ordering::Relaxed), count << 32))
    });
    let folder = Arc::new(folder);
    let base_chain = Arc::new(base_chain);
    let copied = Box::pin(async {
        let names = manifest.selected_buckets.clone();
        let mut unreadable = Vec::new();
        for (at, name) in names.iter().enumerate() {
            if manifest.bucket(name).is_some_and(|part| part.resume_at.is_none()) {
                continue;
            }
            let job = BucketBackupTask {
                folder: folder.clone(),
                base_chain: base_chain.clone(),
                name: name.clone(),
                progress_start: (at as u64) << 32,
                retry_for,
            };
            let copying = job.copy_bucket_unless_dropped(client, &mut manifest, &tally, &position);
            let Err(failure) = Box::pin(copying).await? else {
                continue;
            };
            unreadable.push(name);
            let others = names.iter().filter(|other| !unreadable.contains(other));
            if !is_any_bucket_readable(client, others.collect()).await {
                return Err(failure);
            }
            env.note(&format!("warning: bucket {name} is left out: {failure}"));
            // A resumed backup must finish a partly copied bucket before it tries this one again.
            manifest.selected_buckets.sort_by_key(|other| other == name);
            manifest.remove_bucket(&folder, name)?;
        }
        Ok::<(), BulkError>(())
    })
    .await;
    progress.stop_display().await;
    copied?;
    manifest.access = access_rules::fetch_access_rules(env, client, retry_for).await?;
    // A `prune` that listed the series before this backup began does not know that the base is needed.
    if let Some(chain) = &*base_chain
        && let Some((base, _)) = chain.layers.first()
        && !Manifest::finished_backup_exists(base)?
    {
        let message = format!(
            "the base backup {} was deleted, so this backup is unfinished; take a full backup instead",
            base.name()
        );
        return Err(BulkError::new(ErrorKind::NoBackup, message));
    }
    manifest.ended = Some(rfc3339(fetch_cluster_time_ms(client, retry_for).await?));
    manifest.save_finished(&folder)?;
    Ok(manifest)
}

/// Returns the cluster time. Backups use no other time, because the clock of this machine may be wrong.
pub(super) async fn fetch_cluster_time_ms(
    client: &Client,
    retry_for: Option<Duration>,
) -> Result<u64, BulkError> {
    Ok(ClusterTimeAtStart::fetch_from_cluster(client, Instant::now(), retry_for).await?.now_ms())
}

async fn is_any_bucket_readable(client: &Client, names: Vec<&String>) -> bool {
    for name in names {
        if bucket_has_keys(client, name).await.is_ok() {
            return true;
        }
    }
    false
}

/// The outcome of reading a bucket from the cluster, as opposed to that of writing its files.
type ReadOutcome = Result<(), BulkError>;

/// The task of copying one bucket.
#[derive(Clone)]
struct BucketBackupTask {
    folder: Arc<BackupFolder>,
    base_chain: Arc<Option<BackupChain>>,
    name: String,
    /// The position of the progress bar when the copy of this bucket begins. Each bucket takes 2^32 steps.
    progress_start: u64,
    retry_for: Option<Duration>,
}

impl BucketBackupTask {
    /// Copies the bucket into the backup. If a user drops the bucket meanwhile, removes its files from
    /// the backup. If the bucket was also created again, copies the new bucket from the beginning.
    async fn copy_bucket_unless_dropped(
        self,
        client: &Client,
        manifest: &mut Manifest,
        tally: &ProgressCounters,
        position: &AtomicU64,
    ) -> Result<ReadOutcome, BulkError> {
        loop {
            match self.clone().run(client, manifest, tally, position).await? {
                Err(failure) if failure.code() == ErrorCode::UnknownBucket => {}
                read => return Ok(read),
            }
            let name = &self.name;
            manifest.remove_bucket(&self.folder, name)?;
            if !client.admin().buckets().await?.iter().any(|bucket| bucket.name == *name) {
                self.folder
                    .env
                    .note(&format!("bucket {name} was dropped during the backup and is left out"));
                manifest.selected_buckets.retain(|chosen| chosen != name);
                return Ok(Ok(()));
            }
            self.folder.env.note(&format!(
                "bucket {name} was swapped or recreated during the backup; copying it again"
            ));
        }
    }

    /// Copies the bucket. Afterwards `manifest` lists the files written, even if a read failed.
    async fn run(
        mut self,
        client: &Client,
        manifest: &mut Manifest,
        tally: &ProgressCounters,
        position: &AtomicU64,
    ) -> Result<ReadOutcome, BulkError> {
        let name = self.name.clone();
        let begins = self.progress_start;
        let retry_for = self.retry_for;
        // Nodes that have not returned for one bucket are not awaited again for the next.
        let has_gap = manifest.buckets.iter().any(|part| part.gap.is_some());
        let timeout =
            if has_gap { Duration::ZERO } else { retry_for.unwrap_or(UNREACHABLE_TIMEOUT) };
        let bucket = match manifest.bucket(&name) {
            Some(part) => part.settings.clone(),
            None => match client.admin().bucket(&name).await {
                Ok(settings) => settings,
                Err(error) => return Ok(Err(error.into())),
            },
        };
        let coverage = ScanCoverage::plan(client, &bucket, timeout).await?;
        let mut changed = None;
        if manifest.bucket(&name).is_none() {
            if coverage.is_feed_enough
                && let Some(chain) = &*self.base_chain
            {
                changed = changed_keys::keys_changed_since_backup(
                    self.folder.env,
                    client,
                    chain,
                    &bucket,
                )
                .await;
            }
            let cursor = match &changed {
                Some((_, cursor)) => Some(cursor.clone()),
                None => changed_keys::current_feed_cursor(client, &bucket).await,
            };
            manifest.buckets.push(BucketBackup {
                feed_cursor: cursor.map(|cursor| cursor.to_text()),
                settings: bucket.clone(),
                ..BucketBackup::default()
            });
        }
        let next = manifest.bucket(&name).and_then(|part| part.resume_at.as_ref());
        let cursor = next.map_or_else(Bytes::new, ResumePoint::cursor);
        let seed = manifest.seed;
        let base = self.base_chain.iter().find_map(|chain| chain.backups_of_bucket(&name).next());
        if base.is_some_and(|(_, base, _)| {
            base.key_order_settings(&name) != manifest.key_order_settings(&name)
        }) {
            self.base_chain = Arc::new(None);
        }
        let base_chain = self.base_chain.clone();
        let (sender, pages) = mpsc::channel(QUEUED_PAGES_MAX);
        let before = manifest.clone();
        // Compress and write in another thread, so that the reads do not wait.
        let writing = spawn_blocking(move || self.write_bucket_files(before, pages));
        let settings = bucket.clone();
        let mut source =
            BucketScan::new(client, &settings, seed, coverage, retry_for, cursor, tally)?
                .with_throttling();
        if let Some(chain) = &*base_chain {
            source = source.skip_unchanged(Box::new(chain.value_summary_lookup(&name)));
            if let Some((changed, _)) = changed {
                let listing = changed_keys::merge_with_base_backup_keys(
                    chain,
                    &settings,
                    listing_cursors(seed, &settings)?,
                    changed,
                );
                source = source.with_prelisted_keys(Box::new(listing));
            }
        }
        let reading = async move {
            while let Some(page) = source.next().await? {
                if page.cursor.is_none() {
                    check_bucket_not_dropped(client, &bucket).await?;
                }
                if let Some((key, _)) = page.summaries.last() {
                    let token = Token::for_key(seed, &bucket.name, &key.key).get();
                    position.store(begins + (token >> 32), Ordering::Relaxed);
                }
                if sender.send(page).await.is_err() {
                    // The writing thread has failed. Its error is returned below.
                    break;
                }
            }
            Ok::<(), BulkError>(())
        };
        // Wait for the writing thread even if reading failed, because the caller may then delete the
        // files that this thread is writing.
        let read = reading.await;
        let written = writing.await;
        *manifest = written??;
        if read.as_ref().is_err_and(|failure| failure.code() == ErrorCode::InvalidArgument) {
            // The listing cursor may have been rejected because the bucket was dropped and recreated.
            return Ok(check_bucket_not_dropped(client, &settings).await.and(read));
        }
        Ok(read)
    }

    fn write_bucket_files(
        self,
        mut manifest: Manifest,
        mut pages: mpsc::Receiver<ValuePage>,
    ) -> Result<Manifest, BulkError> {
        let name = &self.name;
        let base_entries = self.base_chain.iter().flat_map(|chain| chain.index_entries(name));
        let mut writer = BucketWriter::new(
            &self.folder,
            &mut manifest,
            (*self.base_chain).as_ref(),
            base_entries,
        );
        while let Some(page) = pages.blocking_recv() {
            writer.append_page(page)?;
        }
        drop(writer);
        Ok(manifest)
    }
}
