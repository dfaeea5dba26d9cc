//! A series: the backups directly below one root. Its only state is their manifests.
//!
//! A *chain* is a full backup, with all incremental backups that build on it.

use std::time::{Duration, SystemTime};

use quorate_server::view::text_formats::rfc3339;
use quorate_wire::ErrorCode;
use serde_json::json;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::{
    folder::{
        BackupFolder, FINISHED_MANIFEST, PARTLY_DELETED_MANIFEST, ReadError, UNFINISHED_MANIFEST,
    },
    manifest::Manifest,
};
use crate::cli::{
    failure::Failure,
    terminal::{
        output::{CommandOutput, print_to_stderr},
        quoting::format_key,
        table::{
            Column::{Left, Right},
            format_table,
        },
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackupState {
    /// Finished, and neither this backup nor its bases lack a file.
    Complete,
    /// Finished, but a file or a base is missing.
    Broken,
    /// Running or interrupted.
    Unfinished,
    /// Partly deleted by `prune`.
    Deleting,
}

pub(super) struct BackupInSeries {
    pub(super) name: String,
    pub(super) folder: BackupFolder,
    pub(super) manifest: Manifest,
    pub(super) state: BackupState,
}

#[derive(Default)]
pub(super) struct BackupSeries {
    /// Oldest first.
    pub(super) backups: Vec<BackupInSeries>,
    /// The names of the backups whose manifests are corrupt, each with its error.
    pub(super) corrupt: Vec<(String, Failure)>,
    /// The names of the folders that have no manifest.
    pub(super) unrecognized: Vec<String>,
}

impl BackupInSeries {
    /// Returns `None` if the folder has no manifest.
    fn read(root: &BackupFolder, name: &str) -> Result<Option<Self>, ReadError> {
        let mut folder = root.child(name);
        let mut previous = None;
        // A concurrent command may remove the listed manifest, so repeat until the listing is stable.
        loop {
            let files = folder.list_backup_files()?;
            for (file, mut state) in [
                (FINISHED_MANIFEST, BackupState::Complete),
                (UNFINISHED_MANIFEST, BackupState::Unfinished),
                (PARTLY_DELETED_MANIFEST, BackupState::Deleting),
            ] {
                if files.contains(file)
                    && let Some(manifest) = Manifest::read(&folder, file)?
                {
                    if state == BackupState::Complete
                        && !manifest.file_names().all(|file| files.contains(&file))
                    {
                        state = BackupState::Broken;
                    }
                    let name = name.to_owned();
                    return Ok(Some(Self {
                        name,
                        folder,
                        manifest,
                        state,
                    }));
                }
            }
            if previous
                .as_ref()
                .is_some_and(|previous| files.is_superset(previous))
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

    pub(super) fn is_complete(&self) -> bool {
        self.state == BackupState::Complete
    }

    pub(super) fn has_generated_name(&self) -> bool {
        parse_time_from_backup_name(&self.name)
            .is_some_and(|ms| backup_name_for_time(ms) == self.name)
    }

    pub(super) fn base_backup_name(&self) -> Option<&str> {
        Some(&self.manifest.since.as_ref()?.target)
    }

    fn state_name(&self) -> String {
        format!("{:?}", self.state).to_lowercase()
    }
}

impl BackupSeries {
    /// Reads all manifests below `root`. Fails if one cannot be fetched or decrypted.
    pub(super) fn read(root: &BackupFolder) -> Result<Self, Failure> {
        let names = root.list()?;
        if names
            .iter()
            .any(|name| BackupFolder::is_manifest_name(name))
        {
            return Err(Failure::usage(format!(
                "{} is a single backup; specify the directory that contains the series",
                root.name()
            )));
        }
        let mut series = Self::default();
        let folders = names.iter().filter_map(|name| name.strip_suffix('/'));
        for name in folders.filter(|name| *name != "lost+found") {
            match BackupInSeries::read(root, name) {
                Ok(Some(backup)) => series.backups.push(backup),
                Ok(None) => series.unrecognized.push(name.to_owned()),
                Err(ReadError::Corrupt(failure)) => series.corrupt.push((name.to_owned(), failure)),
                Err(error) => return Err(error.into()),
            }
        }
        series
            .backups
            .sort_by_cached_key(BackupInSeries::sort_timestamp_ms);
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
        Ok(series)
    }

    /// Returns a backup, followed by those of its bases that are in the series.
    pub(super) fn backup_and_its_bases<'a>(
        &'a self,
        backup: &'a BackupInSeries,
    ) -> Vec<&'a BackupInSeries> {
        let chain = std::iter::successors(Some(backup), |backup| {
            let since = backup.manifest.since.as_ref()?;
            let copies = self
                .backups
                .iter()
                .filter(|base| base.manifest.id == since.id);
            copies.max_by_key(|base| base.name == since.target)
        });
        // Forged manifests can form a cycle.
        chain.take(self.backups.len()).collect()
    }

    pub(super) fn warn_of_corrupt_manifests(&self) {
        for (_, failure) in &self.corrupt {
            print_to_stderr(&format!("warning: {failure}"));
        }
    }

    /// Runs `backup list`.
    pub(super) fn print_backup_list(&self, out: &mut CommandOutput) -> Result<u8, Failure> {
        self.warn_of_corrupt_manifests();
        let backups = self.backups.iter().map(|backup| {
            let Manifest { began, ended, cluster, .. } = &backup.manifest;
            json!({
                "name": backup.name, "base": backup.base_backup_name(), "complete": backup.is_complete(),
                "state": backup.state_name(), "began": began, "ended": ended, "cluster": cluster,
                "age_seconds": elapsed_since_timestamp(began).map(|age| age.as_secs()),
                "keys": backup.manifest.key_count(),
            })
        });
        let corrupt: Vec<_> = self.corrupt.iter().map(|(name, _)| name).collect();
        out.print(
            json!({"backups": backups.collect::<Vec<_>>(), "damaged": corrupt}),
            || {
                let rows = self.backups.iter().map(|backup| {
                    [
                        format_key(backup.name.as_bytes()),
                        backup.state_name(),
                        backup.manifest.ended.clone().unwrap_or_default(),
                        backup.manifest.key_count().to_string(),
                        format_key(backup.base_backup_name().unwrap_or("(full)").as_bytes()),
                    ]
                });
                format_table(
                    [
                        Left("NAME"),
                        Left("STATE"),
                        Left("ENDED"),
                        Right("KEYS"),
                        Left("BASE"),
                    ],
                    rows,
                )
            },
        )?;
        let has_broken = self
            .backups
            .iter()
            .any(|backup| backup.state == BackupState::Broken);
        Ok(u8::from(has_broken || !corrupt.is_empty()))
    }
}

/// Returns `target` if it is a backup, and otherwise the newest complete backup below it that ended in time.
pub(super) fn select_backup(
    target: BackupFolder,
    before_ms: Option<u64>,
) -> Result<BackupFolder, Failure> {
    if before_ms.is_none() && target.has_manifest()? {
        return Ok(target);
    }
    let series = BackupSeries::read(&target)?;
    series.warn_of_corrupt_manifests();
    let limit_ms = before_ms.unwrap_or_else(now_ms);
    for backup in series.backups.into_iter().rev() {
        let name = backup.folder.name();
        let ended = backup.manifest.ended.as_deref().unwrap_or_default();
        if !backup.is_complete() {
            print_to_stderr(&format!(
                "warning: skipping {name}, which is {}",
                backup.state_name()
            ));
        } else if parse_time(ended).is_ok_and(|ended_ms| ended_ms < limit_ms) {
            let newer = backup.sort_timestamp_ms()..limit_ms;
            let mut corrupt = series.corrupt.iter();
            if corrupt.any(|(name, _)| {
                parse_time_from_backup_name(name).is_none_or(|ms| newer.contains(&ms))
            }) {
                let message =
                    format!("a corrupt backup may be the newest; to skip it, specify {name}");
                return Err(Failure::new(ErrorCode::Internal, message));
            }
            print_to_stderr(&format!("using the backup {name}, which ended at {ended}"));
            return backup.folder.open();
        } else if before_ms.is_none() {
            print_to_stderr(&format!(
                "warning: skipping {name}, which ended in the future; check the clock"
            ));
        }
    }
    let (root, limit) = (target.name(), rfc3339(limit_ms));
    let message = format!("there is no backup in {root} that was complete before {limit}");
    Err(Failure::new(ErrorCode::NotFound, message))
}

/// Returns the name of a backup that begins at this time. Some file systems do not allow colons.
pub(super) fn backup_name_for_time(unix_ms: u64) -> String {
    rfc3339(unix_ms).replace(':', "-")
}

pub(super) fn parse_time_from_backup_name(name: &str) -> Option<u64> {
    let (date, time) = name.split_once('T')?;
    parse_time(&format!("{date}T{}", time.replace('-', ":"))).ok()
}

/// Parses an RFC 3339 time into Unix milliseconds.
pub(super) fn parse_time(text: &str) -> Result<u64, &'static str> {
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .map_err(|_| "expected a time such as 2027-01-31T14:00:00Z or 2027-01-31T15:00:00+01:00")?;
    Ok(u64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(0))
}

/// Returns how long ago a manifest's time was, or `None` if it is invalid or in the future.
pub(super) fn elapsed_since_timestamp(time: &str) -> Option<Duration> {
    now_ms()
        .checked_sub(parse_time(time).ok()?)
        .map(Duration::from_millis)
}

pub(super) fn now_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}
