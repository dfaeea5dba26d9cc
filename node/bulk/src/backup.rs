//! `quorate backup`: copies buckets into files while the cluster stays online.
//!
//! A backup contains every write that was acknowledged before it began, or else is marked as partial. It is
//! not a point-in-time snapshot.

mod access_rules;
mod auto;
mod changed_keys;
mod copy;
mod encryption;
mod folder;
mod key_selection;
mod manifest;
pub(super) mod offline_read;
mod prune;
mod read;
mod restore;
mod series;
mod totals;
mod write;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt::Display,
    path::{Path, PathBuf},
    process::exit,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use quorate_client::{Client, raw};
use quorate_runtime::cluster::buckets::check_bucket_name;
use quorate_view::{
    quoting::{format_key, quote_shell_argument},
    text_formats::{format_size, rfc3339},
};
use quorate_wire::ErrorCode;
use tokio::{runtime, sync::oneshot};

use self::{
    auto::BackupPlan,
    copy::{back_up_buckets, fetch_cluster_time_ms},
    encryption::{EncryptionKeys, RecipientArgs},
    folder::BackupFolder,
    manifest::{BaseBackupRef, BucketBackup, Manifest},
    prune::{PruneArgs, parse_period},
    read::{BackupChain, BackupCorruption, BackupReadArgs, DecryptionKeyArgs, RecordReadResult},
    series::{BackupChoice, BackupSeries, parse_time_from_backup_name, select_backup},
    totals::{BackupTotals, describe_gap},
};
use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::{
        output::{CommandOutput, print_to_stderr},
        program::program_path,
        signals::{STOP_SIGNALS, SignalListener, exit_code_for_signal},
        table::{
            Column::{Left, Right},
            format_table,
        },
    },
};

pub(crate) use self::restore::RestoreArgs;

const PARTIAL_BACKUP_ADVICE: &str = "Acknowledged writes may be missing. Check `quorate cluster status`, \
                                     and take another backup; an incremental one fills the gaps too";

/// Copy buckets into a new directory, with all siblings and settings. Exits with 1 if so many nodes are
/// unreachable that acknowledged writes may be missing.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct BackupArgs {
    /// Destination directory, or an object store URL such as `s3://bucket/monday`. If it contains
    /// an interrupted backup, that backup is resumed.
    #[arg(required = true)]
    target: Option<PathBuf>,
    /// Back up only this bucket; may be given several times.
    #[arg(long)]
    bucket: Vec<String>,
    /// Make an incremental backup of the changes since this earlier backup. Keep the earlier
    /// backup, because a restore needs both.
    #[arg(long, value_name = "TARGET")]
    since: Option<PathBuf>,
    /// Add the next backup to the series below TARGET: resume an interrupted one, or take an
    /// incremental or a full one.
    #[arg(long, conflicts_with_all = ["since", "base"])]
    auto: bool,
    /// With --auto, take a full backup if the newest full one is older than this.
    #[arg(long, value_name = "TIME", requires = "auto", conflicts_with = "since")]
    #[arg(default_value = "7d", value_parser = parse_period)]
    full_every: Duration,
    #[command(flatten)]
    recipients: RecipientArgs,
    #[command(flatten)]
    chain: BackupReadArgs,
    #[command(subcommand)]
    subcommand: Option<BackupCommand>,
}

/// The subcommands that need no cluster.
#[derive(Debug, clap::Subcommand)]
enum BackupCommand {
    /// Read an entire backup and report any corruption.
    #[command(after_help = examples(&["backup verify monday"]))]
    Verify {
        /// A backup, or a series for its newest finished backup.
        target: PathBuf,
        #[command(flatten)]
        chain: BackupReadArgs,
    },
    /// Show what a backup contains.
    #[command(after_help = examples(&["backup show monday"]))]
    Show {
        /// A backup, or a series for its newest complete backup.
        target: PathBuf,
        #[command(flatten)]
        chain: BackupReadArgs,
    },
    /// List the backups of a series, oldest first.
    #[command(after_help = examples(&["backup list backups"]))]
    List {
        /// The directory or object store URL of the series.
        root: PathBuf,
        #[command(flatten)]
        keys: DecryptionKeyArgs,
    },
    /// Delete the old chains of a series, but keep the two newest complete ones.
    #[command(after_help = examples(&["backup prune backups --keep 30d --dry-run"]))]
    Prune(PruneArgs),
}

impl BackupArgs {
    /// Whether the command needs no cluster.
    pub(crate) const fn needs_no_cluster(&self) -> bool {
        self.subcommand.is_some()
    }

    /// Runs a subcommand. A request to an object store is retried for `timeout`.
    pub(crate) fn run_subcommand(
        &self,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        match &self.subcommand {
            Some(BackupCommand::Verify { target, chain }) => {
                verify(&chain.open(target, BackupChoice::NewestFinished, timeout)?, out)
            }
            Some(BackupCommand::Show { target, chain }) => {
                let folder = chain.keys.locate_folder(target, timeout)?.open()?;
                let choice = BackupChoice::NewestComplete { before_ms: None };
                show_manifest(&select_backup(folder, choice)?, out).map(|()| 0)
            }
            Some(BackupCommand::List { root, keys }) => {
                BackupSeries::read(&keys.locate_folder(root, timeout)?)?.print_backup_list(out)
            }
            Some(BackupCommand::Prune(prune)) => prune.run(timeout, out),
            None => Ok(0),
        }
    }

    /// Runs the backup. A read that misses its quorum is retried for `retry_for`.
    pub(crate) async fn run(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let Some(target) = &self.target else {
            return self.run_subcommand(retry_for, out);
        };
        let began = Instant::now();
        let keys =
            Arc::new(EncryptionKeys::from_args(&self.recipients, &self.chain.keys.identity)?);
        if keys.has_decryption_keys() && !keys.has_encryption_keys() {
            return Err(Failure::usage(
                "--identity only decrypts; add --recipient, so that this backup is encrypted too",
            ));
        }
        let locate =
            |target: &Path| BackupFolder::from_path_or_url(target, keys.clone(), retry_for);
        let now_ms = fetch_cluster_time_ms(client, retry_for).await?;
        let BackupPlan { target, since, dropped_buckets } = if self.auto {
            auto::plan_next_backup(
                client,
                &locate(target)?,
                target,
                &self.bucket,
                self.full_every,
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
        let (folder, _lock) = locate(&target)?.create()?;
        let mut manifest = match Manifest::read_unfinished(&folder)? {
            _ if Manifest::finished_backup_exists(&folder)? => {
                let advice = if self.auto {
                    "a concurrent run has just finished it"
                } else {
                    "choose a new directory"
                };
                let message =
                    format!("{} already contains a finished backup; {advice}", folder.name());
                return Err(Failure::usage(message));
            }
            Some(manifest) => self.check_resumable(client, &folder, manifest)?,
            None => self.new_manifest(client, &folder, since.as_deref(), now_ms).await?,
        };
        if self.auto {
            manifest.dropped_buckets = dropped_buckets;
            // A resumed backup must also cover the buckets that it did not begin with.
            let mut added = self.select_buckets(client).await?;
            added.retain(|name| !manifest.selected_buckets.contains(name));
            manifest.selected_buckets.extend(added);
        }
        let bases = [self.since.as_slice(), self.chain.base.as_slice()].concat();
        let base_chain = BackupChain::open_base_backups(&folder, &manifest, &bases)?;
        // `--auto` has checked the files while choosing the base.
        if let Some(base_chain) = base_chain.as_ref().filter(|_| !self.auto) {
            check_base_backups(base_chain, &keys)?;
        }
        read::check_backup_files_intact(
            &folder,
            &manifest,
            "start the backup again in a new directory",
        )?;
        manifest.save_unfinished(&folder)?;
        let advice = if keys.has_encryption_keys() && !keys.has_decryption_keys() {
            "run the same command with --identity FILE to resume the backup"
        } else {
            "run the same command again to resume the backup"
        };
        let _interrupt = exit_on_interrupt(advice)?;
        let copied = back_up_buckets(client, manifest, folder, base_chain, retry_for).await;
        let manifest = copied.map_err(|mut failure| {
            failure.advice = (failure.code != ErrorCode::NotFound).then(|| advice.to_owned());
            failure
        })?;
        if let Some(name) =
            self.bucket.iter().find(|name| !manifest.selected_buckets.contains(name))
        {
            let message =
                format!("the backup is finished without bucket {name}, which was dropped");
            return Err(Failure::new(ErrorCode::UnknownBucket, message));
        }
        print_summary(&manifest, began, target.display(), out)
    }

    /// Returns the sorted names of the buckets to copy.
    async fn select_buckets(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let mut chosen = self.bucket.clone();
        for name in &chosen {
            check_bucket_name(name)?;
            if auto::bucket_exists(client, name).await? == Some(false) {
                let message = format!("there is no bucket {name}");
                return Err(Failure::new(ErrorCode::UnknownBucket, message));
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
    ) -> Result<Manifest, Failure> {
        check_not_backup_series_root(folder)?;
        let chosen = self.select_buckets(client).await?;
        let seed = raw::ring(client).await?.ring.seed();
        let id = client.op_id().to_string();
        let mut manifest =
            Manifest::new(id, Manifest::cluster_id_text(client), seed, rfc3339(now_ms));
        manifest.named = !self.auto;
        manifest.selected_buckets = chosen;
        manifest.recipients = folder.keys.recipients();
        if let Some(since) = since {
            let base = folder.open_with_same_settings(since)?;
            if Manifest::open(&base)?.cluster != manifest.cluster {
                let message = format!("{} is a backup of another cluster", base.name());
                return Err(Failure::usage(message));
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
    ) -> Result<Manifest, Failure> {
        if manifest.recipients != folder.keys.recipients() {
            return Err(Failure::usage(format!(
                "the interrupted backup in {} is encrypted to other recipients; specify the same \
                 recipients, or choose a new directory",
                folder.name()
            )));
        }
        let buckets: BTreeSet<&String> = self.bucket.iter().collect();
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
            print_to_stderr(&format!("resuming the backup that started at {}", manifest.began));
            return Ok(manifest);
        };
        Err(Failure::usage(format!(
            "the interrupted backup in {0} {other}. Run `{1} backup {0}` to finish it, or choose \
             a new directory for a new backup",
            folder.name(),
            program_path()
        )))
    }
}

/// Fails if a file of a base backup is missing, and warns of bases that are not encrypted.
fn check_base_backups(base_chain: &BackupChain, keys: &EncryptionKeys) -> Result<(), Failure> {
    for (folder, manifest) in &base_chain.layers {
        read::check_backup_files_intact(folder, manifest, "make a full backup, without --since")?;
        if keys.has_encryption_keys() && !folder.is_encrypted() {
            print_to_stderr(&format!(
                "warning: the base backup {} is not encrypted, so all unchanged keys remain \
                 readable there. To encrypt everything, make a full backup, without --since",
                folder.name()
            ));
        }
    }
    Ok(())
}

/// Exits on Ctrl-C or SIGTERM, until the result is dropped. This needs a thread, because waiting for an
/// object store blocks the main one.
fn exit_on_interrupt(advice: &'static str) -> Result<oneshot::Sender<()>, Failure> {
    let (guard, dropped) = oneshot::channel();
    let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
    let entered = runtime.enter();
    let mut listener = SignalListener::for_signals(&STOP_SIGNALS)?;
    drop(entered);
    let wait = async move {
        tokio::select! {
            signal = listener.wait_for_signal() => {
                print_to_stderr(&format!("\ninterrupted; {advice}"));
                exit(exit_code_for_signal(signal).into());
            }
            _ = dropped => {}
        }
    };
    thread::spawn(move || runtime.block_on(wait));
    Ok(guard)
}

/// Rejects a single backup in the root of a series, where it would hide the series from `restore`.
fn check_not_backup_series_root(folder: &BackupFolder) -> Result<(), Failure> {
    // A single backup does not otherwise need a listing, so ignore its failure.
    let names = folder.list().unwrap_or_default();
    if names
        .keys()
        .any(|name| name.strip_suffix('/').and_then(parse_time_from_backup_name).is_some())
    {
        let message =
            format!("{} contains a series of backups; add --auto to continue it", folder.name());
        return Err(Failure::usage(message));
    }
    Ok(())
}

fn describe_missing_buckets(manifest: &Manifest) -> impl Iterator<Item = String> {
    let missing = manifest.missing_buckets().into_iter();
    missing.map(|name| format!("bucket {name} could not be read, and is missing"))
}

fn print_summary(
    manifest: &Manifest,
    began: Instant,
    target: impl Display,
    out: &mut CommandOutput,
) -> Result<u8, Failure> {
    let mut totals = BackupTotals::default();
    for part in &manifest.buckets {
        totals.keys += part.keys;
        totals.siblings += part.siblings;
        totals.bytes += part.bytes;
        totals.add_unreadable_keys(part, |_| true);
    }
    let exit = u8::from(manifest.is_partial());
    let mut json = totals.to_json(began);
    json["partial"] = manifest.is_partial().into();
    json["missing_buckets"] = manifest.missing_buckets().into();
    json["target"] = target.to_string().into();
    out.print(json, || {
        let state = if exit == 0 { "ok" } else { "partial" };
        let mut lines = vec![format!(
            "{state}  {} keys of {} buckets, {}, in {:.1} s",
            totals.keys,
            manifest.buckets.len(),
            format_size(totals.bytes),
            began.elapsed().as_secs_f64()
        )];
        lines.extend(totals.corruption_report_lines());
        lines.extend(describe_missing_buckets(manifest));
        if exit != 0 {
            lines.push(PARTIAL_BACKUP_ADVICE.to_owned());
        }
        lines.push(format!("the backup started at {}, and may lack later writes", manifest.began));
        let identity = if manifest.recipients.is_empty() { "" } else { " --identity FILE" };
        lines.push(format!(
            "run `{} backup verify {}{identity}` to check the entire backup",
            program_path(),
            quote_shell_argument(target.to_string().as_bytes())
        ));
        lines
    })?;
    Ok(exit)
}

fn verify(chain: &BackupChain, out: &mut CommandOutput) -> Result<u8, Failure> {
    let began = Instant::now();
    let mut totals = BackupTotals::default();
    for part in &chain.newest_manifest().buckets {
        let bucket = &part.settings.name;
        let corruption = RefCell::new(BackupCorruption::default());
        for ((_, key), found) in chain.newest_records(bucket, &corruption) {
            match found {
                RecordReadResult::Intact(record) if record.siblings.is_empty() => {}
                RecordReadResult::Intact(record) => totals.count_record(&record),
                RecordReadResult::Corrupt => totals.count_corrupt_key(bucket, key),
            }
        }
        chain.fail_if_unreadable("the backup could not be verified")?;
        totals.add_corruption(corruption.into_inner());
        totals.add_unreadable_keys(part, |_| true);
    }
    let exit = totals.exit_code();
    if !totals.has_corruption() {
        chain
            .newest_manifest()
            .check_no_bucket_missing("The other buckets are intact; take a new backup")?;
    }
    out.print(totals.to_json(began), || {
        let state = match exit {
            0 => "ok",
            _ if totals.has_corruption() => "corrupt",
            _ => "partial",
        };
        let mut lines = vec![format!(
            "{state}  {} keys with {} values can be read, {}",
            totals.keys,
            totals.siblings,
            format_size(totals.bytes)
        )];
        lines.extend(totals.corruption_report_lines());
        if totals.has_corruption() {
            lines.push(
                "Take a full backup, and delete no older ones until it is verified".to_owned(),
            );
        } else if exit != 0 {
            lines.push(PARTIAL_BACKUP_ADVICE.to_owned());
        }
        lines
    })?;
    Ok(exit)
}

fn show_manifest(folder: &BackupFolder, out: &mut CommandOutput) -> Result<(), Failure> {
    let manifest = Manifest::open(folder)?;
    let json = serde_json::to_value(&manifest).unwrap_or_default();
    out.print(json, || {
        let since = manifest.since.as_ref();
        let since = since
            .map(|since| format!(", incremental since {}", format_key(since.target.as_bytes())));
        let mut lines = vec![format!(
            "{} to {}, cluster {}{}",
            manifest.began,
            manifest.ended.as_deref().unwrap_or_default(),
            manifest.cluster,
            since.unwrap_or_default()
        )];
        lines.extend(manifest.recipients.iter().map(|key| format!("encrypted to {key}")));
        lines.push(manifest.access.as_ref().map_or_else(
            || "no access rules".to_owned(),
            |rules| {
                format!(
                    "{} grants, {} revocations",
                    rules.grants.len(),
                    access_rules::revoked_subjects(rules).count()
                )
            },
        ));
        let columns = [
            Left("BUCKET"),
            Left("MODE"),
            Right("KEYS"),
            Right("VALUES"),
            Right("SIZE"),
            Right("CHANGED"),
        ];
        let rows = manifest.buckets.iter().map(|part| {
            let changed: u64 = part.files.iter().map(|pair| pair.records).sum();
            [
                part.settings.name.clone(),
                part.settings.mode.to_string(),
                part.keys.to_string(),
                part.siblings.to_string(),
                format_size(part.bytes),
                changed.to_string(),
            ]
        });
        lines.extend(format_table(columns, rows));
        for BucketBackup { settings, gap, .. } in &manifest.buckets {
            lines.extend(gap.iter().map(|gap| describe_gap(&settings.name, gap)));
        }
        lines.extend(describe_missing_buckets(&manifest));
        lines
    })
}
