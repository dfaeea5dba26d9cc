//! `quorate backup prune`: deletes the old chains of a series.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    path::PathBuf,
    time::Duration,
};

use quorate_server::view::text_formats::{parse_duration, rfc3339};
use serde_json::json;

use super::{
    folder::ReadError,
    read::{DecryptionKeyArgs, check_backup_files_intact},
    series::{
        BackupInSeries, BackupSeries, BackupState, check_single_cluster, now_ms, parse_time,
        parse_time_from_backup_name,
    },
};
use crate::cli::{
    failure::Failure,
    terminal::output::{CommandOutput, print_to_stderr},
};

/// The number of complete chains that are kept whatever their age, because the clock may be wrong.
const KEPT_BACKUP_CHAINS_MIN: usize = 2;

#[derive(Debug, clap::Args)]
pub(super) struct PruneArgs {
    /// The directory or object store URL of the series.
    root: PathBuf,
    /// Keep the backups that are needed to restore to any time in this period, for example 30d.
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    keep: Duration,
    /// Report what would be deleted, without deleting anything.
    #[arg(long)]
    dry_run: bool,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    keys: DecryptionKeyArgs,
}

/// Parses a duration, but requires a unit: `--keep 30` is unlikely to mean seconds.
pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    match text.parse::<u64>() {
        Ok(1..) => Err(format!("add a unit, such as {text}d for days")),
        _ => parse_duration(text),
    }
}

impl PruneArgs {
    pub(super) fn run(
        &self,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let root = self.keys.locate_folder(&self.root, timeout)?;
        let series = BackupSeries::read(&root)?;
        check_prunable(&series)?;
        let cutoff_ms = start_of_kept_period_ms(&series, self.keep);
        let expired = expired_backups(&series, cutoff_ms).map_err(|failure| {
            Failure::new(failure.code, format!("{failure}. Nothing was deleted"))
        })?;
        let (count, kept) = (expired.len(), series.backups.len() - expired.len());
        if self.yes && !self.dry_run {
            for (done, backup) in expired.iter().enumerate() {
                backup.folder.delete_backup(backup.manifest.file_names()).map_err(|failure| {
                    let progress = format!("{done} of {count} backups were deleted");
                    Failure::new(
                        failure.code,
                        format!("{failure}. {progress}; repeat the command to continue"),
                    )
                })?;
            }
            // A killed run may have left an empty directory. A new one belongs to a starting backup.
            let oldest_ms = series.backups.first().map(BackupInSeries::sort_timestamp_ms);
            for name in &series.unrecognized {
                if parse_time_from_backup_name(name).is_some_and(|ms| Some(ms) < oldest_ms) {
                    root.child(name).remove_directory_if_empty();
                }
            }
        } else if !self.dry_run && count > 0 {
            let cutoff = rfc3339(cutoff_ms);
            return Err(Failure::usage(format!(
                "this would delete {count} backups from before {cutoff}, and keep {kept}. Nothing was \
                 deleted; add --dry-run to list them, or --yes to confirm"
            )));
        }
        let names: Vec<_> = expired.iter().map(|backup| &backup.name).collect();
        out.print(json!({"deleted": names, "kept": kept, "dry_run": self.dry_run}), || {
            let deleted = if self.dry_run { "would be deleted" } else { "deleted" };
            let lines = expired.iter().map(|backup| format!("{} {deleted}", backup.folder.name()));
            lines.chain([format!("ok  {count} backups {deleted}, {kept} kept")]).collect()
        })?;
        Ok(0)
    }
}

/// Fails if a backup's base is unknown, or if another cluster's backups could displace those of this one.
fn check_prunable(series: &BackupSeries) -> Result<(), Failure> {
    let advice = "Nothing was deleted; move that backup out of the series";
    if let Some((_, failure)) = series.corrupt.first() {
        return Err(Failure::new(failure.code, format!("{failure}. {advice}")));
    }
    check_single_cluster(&series.backups, advice)
}

/// Returns when a backup ended, or when it began if it is unfinished.
fn backup_time_ms(backup: &BackupInSeries) -> Option<u64> {
    parse_time(backup.manifest.ended.as_ref().unwrap_or(&backup.manifest.began)).ok()
}

/// Returns the start of the period to keep. The period ends with the newest backup at the latest, so that a
/// fast clock on this machine deletes nothing early.
fn start_of_kept_period_ms(series: &BackupSeries, keep: Duration) -> u64 {
    // Not the highest time: release 0.5.0 may have dated an earlier backup by a fast clock.
    let newest_ms = series.backups.last().and_then(backup_time_ms).unwrap_or(0);
    let keep_ms = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    now_ms().min(newest_ms + 1).saturating_sub(keep_ms)
}

/// Returns the backups to delete. Each comes before its base, so that an interruption breaks no backup.
fn expired_backups(series: &BackupSeries, cutoff_ms: u64) -> Result<Vec<&BackupInSeries>, Failure> {
    let mut expired = Vec::new();
    let mut chains: BTreeMap<&str, Vec<&BackupInSeries>> = BTreeMap::new();
    for backup in &series.backups {
        if backup.state == BackupState::Deleting {
            expired.push(backup);
        } else if let Some(full) = series.backup_and_its_bases(backup).pop() {
            chains.entry(&full.manifest.id).or_default().push(backup);
        }
    }
    let mut chains: Vec<_> = chains.into_values().collect();
    chains.sort_by_key(|chain| {
        let newest = chain.iter().max_by_key(|backup| backup.is_complete());
        Reverse(newest.map(|backup| backup.sort_timestamp_ms()))
    });
    let is_old = |backup: &&BackupInSeries| backup_time_ms(backup).is_some_and(|ms| ms < cutoff_ms);
    // The kept backups from before the period. A restore to the start of the period needs one of them.
    let mut kept_old: Vec<&BackupInSeries> = Vec::new();
    let mut checked = BTreeMap::new();
    // The last finished backups of the kept chains. Their files are checked only if a deletion depends on it.
    let mut unchecked: VecDeque<&BackupInSeries> = VecDeque::new();
    let mut intact: Vec<&BackupInSeries> = Vec::new();
    let outside_base_ms = series
        .backups
        .iter()
        .rfind(|backup| {
            backup.base_backup_name().is_some_and(|name| name.contains('/'))
                && series.backup_and_its_bases(backup).len() == 1
        })
        .map(BackupInSeries::sort_timestamp_ms);
    for (rank, mut chain) in chains.into_iter().enumerate() {
        if rank >= KEPT_BACKUP_CHAINS_MIN && chain.iter().all(is_old) && !kept_old.is_empty() {
            let is_replaced = |intact: &[&BackupInSeries]| {
                let replacements = intact.iter().filter(|newer| covers_buckets(newer, &chain));
                replacements.count() >= KEPT_BACKUP_CHAINS_MIN
            };
            while !is_replaced(&intact)
                && let Some(newer) = unchecked.pop_front()
            {
                intact.extend(is_intact_cached(series, newer, &mut checked)?.then_some(newer));
            }
            let mut has_successor = false;
            for newer in kept_old.iter().filter(|newer| covers_buckets(newer, &chain)) {
                has_successor = has_successor || is_intact_cached(series, newer, &mut checked)?;
            }
            let reason = if chain.iter().any(|backup| backup.state == BackupState::Unfinished) {
                "it has an unfinished backup"
            } else if chain.iter().all(|backup| backup.manifest.since.is_some()) {
                "its full backup is not in the series"
            } else if outside_base_ms.is_some_and(|ms| chain[0].sort_timestamp_ms() <= ms) {
                "a newer backup may depend on it through a base outside the series"
            } else if !has_successor {
                "no newer backup from before the kept period is intact and has all its buckets"
            } else if is_replaced(&intact) {
                chain.sort_by_cached_key(|backup| series.backup_and_its_bases(backup).len());
                expired.extend(chain.into_iter().rev());
                continue;
            } else {
                "fewer than two newer chains are intact and have all its buckets"
            };
            print_to_stderr(&format!(
                "warning: keeping the old chain of {}, because {reason}",
                chain[0].folder.name()
            ));
        }
        kept_old.extend(chain.iter().copied().filter(is_old));
        unchecked.extend(chain.into_iter().rfind(|backup| backup.state != BackupState::Unfinished));
    }
    Ok(expired)
}

/// Whether `newer` has every bucket of `chain`, except for those that are known to be dropped.
fn covers_buckets(newer: &BackupInSeries, chain: &[&BackupInSeries]) -> bool {
    let parts = chain.iter().flat_map(|old| &old.manifest.buckets);
    parts.map(|part| &part.settings.name).all(|name| {
        newer.manifest.bucket(name).is_some() || newer.manifest.dropped_buckets.contains(name)
    })
}

/// Like [`is_intact`], but remembers the results in `checked`, by the backup's name.
fn is_intact_cached(
    series: &BackupSeries,
    backup: &BackupInSeries,
    checked: &mut BTreeMap<String, bool>,
) -> Result<bool, Failure> {
    if let Some(known) = checked.get(&backup.name) {
        return Ok(*known);
    }
    let result = is_intact(series, backup)?;
    checked.insert(backup.name.clone(), result);
    Ok(result)
}

/// Whether a backup lacks no key, and its files and those of its bases pass [`check_backup_files_intact`].
fn is_intact(series: &BackupSeries, backup: &BackupInSeries) -> Result<bool, Failure> {
    let lacks_keys = backup.manifest.buckets.iter().any(|part| !part.unreadable.is_empty());
    if lacks_keys || !backup.is_complete() {
        return Ok(false);
    }
    for layer in series.backup_and_its_bases(backup) {
        match check_backup_files_intact(&layer.folder, &layer.manifest, "take a full backup") {
            Ok(()) => {}
            Err(ReadError::Corrupt(failure)) => {
                print_to_stderr(&format!("warning: {failure}"));
                return Ok(false);
            }
            Err(ReadError::Unreadable(failure)) => return Err(failure),
        }
    }
    Ok(true)
}
