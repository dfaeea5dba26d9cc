//! A series: the backups directly below one root. Its only state is their manifests.
//!
//! A *chain* is a full backup, with all incremental backups that build on it.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use quorate_view::text_formats::rfc3339;

use super::{
    folder::{
        BackupFolder, FINISHED_MANIFEST, FolderListing, PARTLY_DELETED_MANIFEST,
        UNFINISHED_MANIFEST,
    },
    manifest::Manifest,
};
use crate::{
    environment::Environment,
    error::{BulkError, ErrorKind},
};

/// Whether a backup can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupState {
    /// Finished, and neither this backup nor its bases lack a file.
    Complete,
    /// Finished, but a file or a base is missing, or a record file has the wrong size.
    Broken,
    /// Running or interrupted.
    Unfinished,
    /// Partly deleted by `prune`.
    Deleting,
}

/// Which backup of a series a command uses.
#[derive(Clone, Copy)]
pub(super) enum BackupChoice {
    /// The newest complete backup that ended before this time, if one is given; otherwise a partial one.
    NewestComplete { before_ms: Option<u64> },
    /// The newest finished backup, even if it is broken.
    NewestFinished,
}

/// A backup of a series.
pub struct BackupInSeries {
    /// The name of its folder.
    pub name: String,
    pub(super) folder: BackupFolder,
    /// Its table of contents.
    pub manifest: Manifest,
    /// Whether it can be restored.
    pub state: BackupState,
}

/// The backups below one root.
#[derive(Default)]
pub struct BackupSeries {
    /// Oldest first.
    pub backups: Vec<BackupInSeries>,
    /// The names of the backups whose manifests are corrupt, each with its error.
    pub corrupt: Vec<(String, BulkError)>,
    /// The names of the folders that have no manifest.
    pub(super) unrecognized: Vec<String>,
    /// The start times of those folders that hold files of a backup nevertheless.
    lost_manifest_times_ms: Vec<u64>,
}

impl BackupInSeries {
    /// Returns `None` if the folder has no manifest.
    fn read(root: &BackupFolder, name: &str) -> Result<Option<Self>, BulkError> {
        let mut folder = root.child(name);
        let mut previous: Option<FolderListing> = None;
        // A concurrent command may remove the listed manifest, so repeat until the listing is stable.
        loop {
            let files = folder.list_backup_files()?;
            for (file, mut state) in [
                (FINISHED_MANIFEST, BackupState::Complete),
                (UNFINISHED_MANIFEST, BackupState::Unfinished),
                (PARTLY_DELETED_MANIFEST, BackupState::Deleting),
            ] {
                if files.contains_key(file)
                    && let Some(manifest) = Manifest::read(&folder, file)?
                {
                    let has_all_files =
                        manifest.buckets.iter().flat_map(|part| &part.files).all(|pair| {
                            files.get(&pair.records_file_name()) == Some(&pair.bytes)
                                && files.get(&pair.index_file_name()) > Some(&0)
                        });
                    if state == BackupState::Complete && !has_all_files {
                        state = BackupState::Broken;
                    }
                    let name = name.to_owned();
                    return Ok(Some(Self { name, folder, manifest, state }));
                }
            }
            if previous
                .as_ref()
                .is_some_and(|previous| previous.keys().all(|file| files.contains_key(file)))
            {
                return Ok(None);
            }
            previous = Some(files);
        }
    }

    /// Returns the position in the series. Generated names increase even if the clock is set back.
    pub(super) fn sort_timestamp_ms(&self) -> u64 {
        parse_time_from_backup_name(&self.name)
            .or_else(|| parse_time(&self.manifest.began).ok())
            .unwrap_or(0)
    }

    /// Whether the state is [`BackupState::Complete`].
    pub fn is_complete(&self) -> bool {
        self.state == BackupState::Complete
    }

    /// Whether `--auto` has taken and named the backup. An operator may have chosen a time as its name too.
    pub(super) fn has_generated_name(&self) -> bool {
        is_generated_name(&self.name) && !self.manifest.named
    }

    /// Where its base is, if it is incremental.
    pub fn base_backup_name(&self) -> Option<&str> {
        Some(&self.manifest.since.as_ref()?.target)
    }

    /// Whether the backup is usable, but may lack data that could not be read.
    pub fn is_partial(&self) -> bool {
        self.is_complete() && self.manifest.is_partial()
    }

    /// How long ago the backup began, by the clock of this machine.
    pub fn age(&self) -> Option<Duration> {
        elapsed_since_timestamp(&self.manifest.began, now_ms())
    }

    /// The state as a word, which is "partial" for a partial backup.
    pub fn state_name(&self) -> String {
        if self.is_partial() {
            return "partial".to_owned();
        }
        format!("{:?}", self.state).to_lowercase()
    }
}

impl BackupSeries {
    /// Reads all manifests below `root`. Fails if one cannot be fetched or decrypted.
    pub(super) fn read(root: &BackupFolder) -> Result<Self, BulkError> {
        let names = root.list()?;
        if names.keys().any(|name| BackupFolder::is_manifest_name(name)) {
            return Err(BulkError::invalid(format!(
                "{} is a single backup; specify the directory that contains the series",
                root.name()
            )));
        }
        let mut series = Self::default();
        let folders = names
            .keys()
            .filter_map(|name| name.strip_suffix('/'))
            .filter(|name| *name != "lost+found");
        for name in folders.clone() {
            match BackupInSeries::read(root, name) {
                Ok(Some(backup)) => series.backups.push(backup),
                Ok(None) => series.unrecognized.push(name.to_owned()),
                Err(failure) if failure.is_corrupt() => {
                    series.corrupt.push((name.to_owned(), failure));
                }
                Err(failure) if failure.kind == ErrorKind::Invalid => {
                    let last = folders.max_by_key(|name| parse_time_from_backup_name(name));
                    return Err(BulkError::invalid(format!(
                        "{failure}. To read only one backup of the series, specify it, for example {}",
                        root.child(last.unwrap_or(name)).name()
                    )));
                }
                Err(error) => return Err(error),
            }
        }
        series.backups.sort_by_cached_key(BackupInSeries::sort_timestamp_ms);
        for at in 0..series.backups.len() {
            let chain = series.backup_and_its_bases(&series.backups[at]);
            let mut expected = Some(chain[0].name.as_str());
            let is_linked = chain.iter().all(|backup| {
                backup.is_complete()
                    && std::mem::replace(&mut expected, backup.base_backup_name())
                        == Some(&backup.name)
            });
            if chain[0].is_complete() && (!is_linked || expected.is_some()) {
                series.backups[at].state = BackupState::Broken;
            }
        }
        // Older folders hold what `prune` did not recognise.
        let oldest_ms = series.backups.first().map(BackupInSeries::sort_timestamp_ms);
        for name in &series.unrecognized {
            let began_ms = parse_time_from_backup_name(name);
            if began_ms > oldest_ms {
                let files = root.child(name).list_backup_files()?;
                if files.keys().any(|file| file.contains(".jsonl.gz"))
                    && !files.keys().any(|file| BackupFolder::is_manifest_name(file))
                {
                    series.lost_manifest_times_ms.extend(began_ms);
                }
            }
        }
        Ok(series)
    }

    /// Returns a backup, followed by those of its bases that are in the series.
    pub(super) fn backup_and_its_bases<'a>(
        &'a self,
        backup: &'a BackupInSeries,
    ) -> Vec<&'a BackupInSeries> {
        let chain = std::iter::successors(Some(backup), |backup| {
            let since = backup.manifest.since.as_ref()?;
            let copies = self.backups.iter().filter(|base| base.manifest.id == since.id);
            copies.max_by_key(|base| base.name == since.target)
        });
        // Forged manifests can form a cycle.
        chain.take(self.backups.len()).collect()
    }

    pub(super) fn warn_of_unusable_manifests(&self, env: &dyn Environment) {
        for (_, failure) in &self.corrupt {
            env.note(&format!("warning: {failure}"));
        }
        for began_ms in &self.lost_manifest_times_ms {
            let name = backup_name_for_time(*began_ms);
            env.note(&format!("warning: the backup {name} has lost its manifest"));
        }
    }

    /// Fails if the backups are from different clusters. `advice` ends the message.
    pub fn check_single_cluster(&self, advice: &str) -> Result<(), BulkError> {
        check_single_cluster(&self.backups, advice)
    }
}

/// Fails if the backups, given oldest first, are from different clusters.
fn check_single_cluster(backups: &[BackupInSeries], advice: &str) -> Result<(), BulkError> {
    let mut instance = None;
    for BackupInSeries { folder, manifest, .. } in backups {
        // A backup that has only just begun has no buckets, from which its instance id comes.
        let is_other_instance = !manifest.buckets.is_empty()
            && std::mem::replace(&mut instance, manifest.cluster_instance_id())
                .is_some_and(|earlier| instance != Some(earlier));
        if is_other_instance || manifest.cluster != backups[0].manifest.cluster {
            let (name, oldest) = (folder.name(), backups[0].folder.name());
            return Err(BulkError::invalid(format!(
                "{name} is from another cluster than {oldest}. {advice}"
            )));
        }
    }
    Ok(())
}

/// Fails if the last backup does not continue the others: it is from another cluster, or it is a manual
/// backup of fewer buckets than `--auto` took.
fn check_continues_series(backups: &[BackupInSeries]) -> Result<(), BulkError> {
    let advice = "Nothing was changed; specify one of the backups that `quorate backup list` shows";
    check_single_cluster(backups, advice)?;
    if let Some(last) = backups.last()
        && let Some(automatic) = backups.iter().rfind(|backup| backup.has_generated_name())
        && let Some(bucket) = automatic
            .manifest
            .selected_buckets
            .iter()
            .find(|name| !last.manifest.selected_buckets.contains(name))
    {
        let (last, automatic) = (last.folder.name(), automatic.folder.name());
        return Err(BulkError::invalid(format!(
            "{last} lacks bucket {bucket}, unlike {automatic}. {advice}"
        )));
    }
    Ok(())
}

/// Returns `target` if it is a backup, and otherwise the chosen backup of the series below it.
pub(super) fn select_backup(
    target: BackupFolder,
    choice: BackupChoice,
) -> Result<BackupFolder, BulkError> {
    let (before_ms, accepts_broken) = match choice {
        BackupChoice::NewestComplete { before_ms } => (before_ms, false),
        BackupChoice::NewestFinished => (None, true),
    };
    if before_ms.is_none() && target.has_manifest()? {
        return Ok(target);
    }
    let series = BackupSeries::read(&target)?;
    series.warn_of_unusable_manifests(target.env);
    let limit_ms = before_ms.unwrap_or(u64::MAX);
    let has_ended_in_time = |backup: &BackupInSeries| {
        let ended = backup.manifest.ended.as_deref().unwrap_or_default();
        parse_time(ended).is_ok_and(|ended_ms| ended_ms < limit_ms)
    };
    let mut whole =
        series.backups.iter().filter(|backup| backup.is_complete() && !backup.is_partial());
    let skips_partial = !accepts_broken && whole.any(has_ended_in_time);
    for (position, backup) in series.backups.iter().enumerate().rev() {
        let name = backup.folder.name();
        let ended = backup.manifest.ended.as_deref().unwrap_or_default();
        let is_usable =
            backup.is_complete() || (accepts_broken && backup.state == BackupState::Broken);
        if !is_usable || skips_partial && backup.is_partial() {
            target.env.note(&format!("warning: skipping {name}, which is {}", backup.state_name()));
        } else if has_ended_in_time(backup) {
            let newer = backup.sort_timestamp_ms()..limit_ms;
            let mut corrupt = series.corrupt.iter();
            let mut lost = series.lost_manifest_times_ms.iter();
            if (accepts_broken && lost.any(|ms| newer.contains(ms)))
                || corrupt.any(|(name, _)| {
                    parse_time_from_backup_name(name).is_none_or(|ms| newer.contains(&ms))
                })
            {
                let message =
                    format!("a corrupt backup may be the newest; to skip it, specify {name}");
                return Err(BulkError::new(ErrorKind::Corrupt, message));
            }
            check_continues_series(&series.backups[..=position])?;
            target.env.note(&format!("using the backup {name}, which ended at {ended}"));
            return target.child(&backup.name).open();
        }
    }
    let limit = before_ms.map_or_default(|ms| format!(" before {}", rfc3339(ms)));
    let message = format!("there is no backup in {} that was complete{limit}", target.name());
    Err(BulkError::new(ErrorKind::NoBackup, message))
}

/// Returns the name of a backup that begins at this time. Some file systems do not allow colons.
pub(super) fn backup_name_for_time(unix_ms: u64) -> String {
    rfc3339(unix_ms).replace(':', "-")
}

/// Whether the name has exactly the form of [`backup_name_for_time`].
pub(super) fn is_generated_name(name: &str) -> bool {
    parse_time_from_backup_name(name).is_some_and(|ms| backup_name_for_time(ms) == name)
}

pub(super) fn parse_time_from_backup_name(name: &str) -> Option<u64> {
    let (date, time) = name.split_once('T')?;
    parse_time(&format!("{date}T{}", time.replace('-', ":"))).ok()
}

/// Parses an RFC 3339 time into Unix milliseconds.
pub fn parse_time(text: &str) -> Result<u64, &'static str> {
    let time: Timestamp = text
        .parse()
        .map_err(|_| "expected a time such as 2027-01-31T14:00:00Z or 2027-01-31T15:00:00+01:00")?;
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

/// Returns how long before `now_ms` a manifest's time was, or `None` if it is invalid or in the future.
pub(super) fn elapsed_since_timestamp(time: &str, now_ms: u64) -> Option<Duration> {
    now_ms.checked_sub(parse_time(time).ok()?).map(Duration::from_millis)
}

/// Returns the time of this machine, for the commands that need no cluster.
pub(super) fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}
