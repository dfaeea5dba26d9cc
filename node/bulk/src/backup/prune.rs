//! Deletes the old chains of a series.
//!
//! Only the backups that `--auto` has named belong to it. Others are never deleted, nor are their bases, and
//! they take the place of no other backup.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    time::Duration,
};

use quorate_view::text_formats::rfc3339;

use super::{
    read::check_backup_files_intact,
    series::{
        BackupInSeries, BackupSeries, BackupState, is_generated_name, now_ms, parse_time,
        parse_time_from_backup_name,
    },
    storage::BackupStorage,
};
use crate::error::BulkError;

/// The number of complete chains that are kept whatever their age, because the clock may be wrong.
const KEPT_BACKUP_CHAINS_MIN: usize = 2;

/// Deletes the old chains of a series, but keeps the two newest complete ones.
#[derive(Debug)]
pub struct Prune {
    /// The directory or URL of the series.
    pub root: PathBuf,
    /// Keeps the backups that are needed to restore to any time in this period.
    pub keep: Duration,
    /// Only reports what would be deleted.
    pub dry_run: bool,
    /// Unless this is set, the operation fails instead of deleting anything.
    pub is_confirmed: bool,
    /// How to reach the series.
    pub storage: BackupStorage,
}

/// What a [`Prune`] has deleted, or would delete.
#[derive(Debug)]
pub struct PruneReport {
    /// The name of each deleted backup, and its printable path or URL.
    pub deleted: Vec<(String, String)>,
    /// The number of the other backups.
    pub kept: usize,
    /// The names of those among them that were found to be corrupt.
    pub corrupt: Vec<String>,
}

impl Prune {
    /// Verifies the backups that stay, and then deletes the others.
    pub fn run(&self) -> Result<PruneReport, BulkError> {
        let root = self.storage.locate_folder(&self.root)?;
        let series = BackupSeries::read(&root)?;
        check_prunable(&series)?;
        let cutoff_ms = start_of_kept_period_ms(&series, self.keep);
        let mut verifier = Verifier { series: &series, results: BTreeMap::new() };
        let expired = expired_backups(&series, cutoff_ms, &mut verifier).and_then(|expired| {
            verifier.verify_kept_backups(&expired)?;
            Ok(expired)
        });
        let expired = expired.map_err(|failure| {
            BulkError::new(failure.kind, format!("{failure}. Nothing was deleted"))
        })?;
        let (count, kept) = (expired.len(), series.backups.len() - expired.len());
        if self.is_confirmed && !self.dry_run {
            for (done, backup) in expired.iter().enumerate() {
                backup.folder.delete_backup(backup.manifest.file_names()).map_err(|failure| {
                    let progress = format!("{done} of {count} backups were deleted");
                    BulkError::new(
                        failure.kind,
                        format!("{failure}. {progress}; repeat the command to continue"),
                    )
                })?;
            }
            // A killed run may have left an empty directory. A new one belongs to a starting backup.
            let oldest_ms = series.backups.first().map(BackupInSeries::sort_timestamp_ms);
            for name in &series.unrecognized {
                if is_generated_name(name) && parse_time_from_backup_name(name) < oldest_ms {
                    root.child(name).remove_directory_if_empty();
                }
            }
        } else if !self.dry_run && count > 0 {
            let cutoff = rfc3339(cutoff_ms);
            return Err(BulkError::invalid(format!(
                "this would delete {count} backups from before {cutoff}, and keep {kept}. Nothing was \
                 deleted; add --dry-run to list them, or --yes to confirm"
            )));
        }
        let deleted = expired.iter().map(|old| (old.name.clone(), old.folder.name().to_owned()));
        Ok(PruneReport { deleted: deleted.collect(), kept, corrupt: verifier.corrupt_backups() })
    }
}

/// Fails if a backup's base is unknown, or if another cluster's backups could displace those of this one.
fn check_prunable(series: &BackupSeries) -> Result<(), BulkError> {
    let advice = "Nothing was deleted; move that backup out of the series";
    if let Some((_, failure)) = series.corrupt.first() {
        return Err(BulkError::new(failure.kind, format!("{failure}. {advice}")));
    }
    series.check_single_cluster(advice)
}

/// Returns when a backup ended, or when it began if it is unfinished.
fn backup_time_ms(backup: &BackupInSeries) -> Option<u64> {
    parse_time(backup.manifest.ended.as_ref().unwrap_or(&backup.manifest.began)).ok()
}

/// Whether a backup can take the place of an older one, provided that its files are intact.
fn counts_towards_retention(backup: &BackupInSeries) -> bool {
    backup.has_generated_name() && backup.is_complete() && !backup.is_partial()
}

/// Returns the start of the period to keep. The period ends with the newest backup that counts, at the
/// latest, so that neither a fast clock on this machine nor a run of bad backups deletes anything early.
fn start_of_kept_period_ms(series: &BackupSeries, keep: Duration) -> u64 {
    // Not the highest time: release 0.5.0 may have dated an earlier backup by a fast clock.
    let newest = series.backups.iter().rfind(|backup| counts_towards_retention(backup));
    let newest_ms = newest.and_then(backup_time_ms).unwrap_or(0);
    let keep_ms = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    now_ms().min(newest_ms + 1).saturating_sub(keep_ms)
}

/// Returns the backups to delete. Each comes before its base, so that an interruption breaks no backup.
fn expired_backups<'a>(
    series: &'a BackupSeries,
    cutoff_ms: u64,
    verifier: &mut Verifier<'a>,
) -> Result<Vec<&'a BackupInSeries>, BulkError> {
    let named = series.backups.iter().filter(|backup| !backup.has_generated_name());
    let protected = named.flat_map(|backup| series.backup_and_its_bases(backup));
    let protected: BTreeSet<&str> = protected.map(|backup| backup.name.as_str()).collect();
    let is_protected = |backup: &BackupInSeries| protected.contains(backup.name.as_str());
    let mut expired = Vec::new();
    let mut chains: BTreeMap<&str, Vec<&BackupInSeries>> = BTreeMap::new();
    for backup in series.backups.iter().filter(|backup| backup.has_generated_name()) {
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
    // The last finished backups of the kept chains, except partial ones. They are read only when needed.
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
        if rank >= KEPT_BACKUP_CHAINS_MIN
            && chain.iter().all(is_old)
            && !chain.iter().all(|backup| is_protected(backup))
            && !kept_old.is_empty()
        {
            let is_replaced = |intact: &[&BackupInSeries]| {
                let replacements = intact.iter().filter(|newer| covers_buckets(newer, &chain));
                replacements.count() >= KEPT_BACKUP_CHAINS_MIN
            };
            while !is_replaced(&intact)
                && let Some(newer) = unchecked.pop_front()
            {
                intact.extend(verifier.can_replace_older(newer)?.then_some(newer));
            }
            let mut has_successor = false;
            for newer in kept_old.iter().filter(|newer| covers_buckets(newer, &chain)) {
                has_successor = has_successor || verifier.can_replace_older(newer)?;
            }
            let reason = if chain.iter().any(|backup| backup.state == BackupState::Unfinished) {
                "it has an unfinished backup"
            } else if series
                .backup_and_its_bases(chain[0])
                .iter()
                .all(|backup| backup.manifest.since.is_some())
            {
                "its full backup is not in the series"
            } else if outside_base_ms.is_some_and(|ms| chain[0].sort_timestamp_ms() <= ms) {
                "a newer backup may depend on it through a base outside the series"
            } else if !has_successor {
                "no newer backup from before the kept period is intact and has all its buckets"
            } else if is_replaced(&intact) {
                chain.sort_by_cached_key(|backup| series.backup_and_its_bases(backup).len());
                expired.extend(chain.into_iter().rev().filter(|backup| !is_protected(backup)));
                continue;
            } else {
                "fewer than two newer chains are intact and have all its buckets"
            };
            chain[0].folder.env.note(&format!(
                "warning: keeping the old chain of {}, because {reason}",
                chain[0].folder.name()
            ));
        }
        kept_old.extend(chain.iter().copied().filter(is_old));
        let mut finished =
            chain.into_iter().filter(|backup| backup.state != BackupState::Unfinished);
        unchecked.extend(finished.rfind(|backup| !backup.is_partial()));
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

/// Checks the contents of backups, and reads none of them twice.
struct Verifier<'a> {
    series: &'a BackupSeries,
    /// Whether the backup's own files are intact, by its name.
    results: BTreeMap<&'a str, bool>,
}

impl<'a> Verifier<'a> {
    /// Whether a backup counts towards retention, and it and its bases are intact.
    fn can_replace_older(&mut self, backup: &'a BackupInSeries) -> Result<bool, BulkError> {
        if !counts_towards_retention(backup) {
            return Ok(false);
        }
        for layer in self.series.backup_and_its_bases(backup) {
            if !self.has_intact_files(layer)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the rest of the series, if anything is about to be deleted.
    fn verify_kept_backups(&mut self, expired: &[&BackupInSeries]) -> Result<(), BulkError> {
        for backup in &self.series.backups {
            let is_kept = expired.iter().all(|other| other.name != backup.name);
            if !expired.is_empty() && is_kept && backup.has_generated_name() && backup.is_complete()
            {
                self.has_intact_files(backup)?;
            }
        }
        Ok(())
    }

    fn has_intact_files(&mut self, backup: &'a BackupInSeries) -> Result<bool, BulkError> {
        if let Some(known) = self.results.get(backup.name.as_str()) {
            return Ok(*known);
        }
        let advice = "take a full backup with --auto --full-every 0s";
        let is_intact = match check_backup_files_intact(&backup.folder, &backup.manifest, advice) {
            Ok(()) => true,
            Err(failure) if failure.is_corrupt() => {
                backup.folder.env.note(&format!("warning: {failure}"));
                false
            }
            Err(failure) => return Err(failure),
        };
        self.results.insert(&backup.name, is_intact);
        Ok(is_intact)
    }

    fn corrupt_backups(&self) -> Vec<String> {
        self.results
            .iter()
            .filter(|(_, is_intact)| !**is_intact)
            .map(|(name, _)| (*name).to_owned())
            .collect()
    }
}
