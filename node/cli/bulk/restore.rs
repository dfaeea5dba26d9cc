//! `quorate restore`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use bytes::Bytes;
use quorate_bulk::backup::{
    ExistingKeys, KeySelection, Restore, RestoreCounts, RestoreReport, parse_time,
};
use quorate_client::Client;
use quorate_view::{data::BucketKeyView, quoting::format_key_and_sort};
use quorate_wire::{AccessChange, Grant};
use serde_json::json;

use super::{
    backup::BackupReadArgs,
    totals::{corruption_report_lines, totals_json},
};
use crate::{failure::Failure, terminal::output::CommandOutput};

/// The limit for `--version-floor`. Later restores add the elapsed microseconds, so it leaves 15 years.
const REQUESTED_VERSION_FLOOR_MAX: u64 = 4_000_000_000_000_000;
/// The maximum number of failed keys that the text output lists for each bucket.
const FAILURES_SHOWN: usize = 10;

/// Restore the buckets of a backup into this cluster.
///
/// A restore of all buckets, and any restore into a cluster that replaces a lost one, first applies the
/// backup's revocations. Users who have a grant only in the backup may then need --grants.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are command-line flags")]
pub(crate) struct RestoreArgs {
    /// The directory or object store URL of a backup, or of a series of backups.
    target: PathBuf,
    /// From a series, restore the newest complete backup that ended before this time, for example
    /// 2027-01-31T14:00:00Z. The default is the newest one.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<u64>,
    /// Start the versions in strong buckets above this number: the highest fencing token ever seen.
    #[arg(long, value_name = "VERSION", value_parser = parse_version_floor)]
    version_floor: Option<u64>,
    /// Restore only this bucket; may be given several times.
    #[arg(long)]
    bucket: Vec<String>,
    #[command(flatten)]
    keys: KeySelectionArgs,
    /// Restore a single bucket under a different name.
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Restore only the keys that are missing from the cluster, and leave existing keys unchanged.
    #[arg(long, conflicts_with = "replace")]
    merge: bool,
    /// Overwrite existing keys with their values from the backup, unless a client writes them
    /// during the restore. Keys that are not in the backup are kept.
    #[arg(long)]
    replace: bool,
    /// Give the users in the backup their grants from the backup, even in a cluster that is in use.
    /// Revoked users stay revoked.
    #[arg(long)]
    grants: bool,
    /// Restore a backup that has no grants into a cluster that replaces its own. Repeat the grants and
    /// revocations first: a user without a grant reaches every bucket.
    #[arg(long)]
    allow_missing_grants: bool,
    /// Report what would be restored, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    chain: BackupReadArgs,
}

/// The options that limit a restore to some keys.
#[derive(Debug, clap::Args)]
struct KeySelectionArgs {
    /// Restore only this key, or all items of this collection; may be given several times.
    #[arg(long, num_args = 1.., requires = "bucket", conflicts_with = "prefix")]
    key: Vec<OsString>,
    /// Restore only the keys that start with this prefix.
    #[arg(long, requires = "bucket")]
    prefix: Option<OsString>,
}

impl KeySelectionArgs {
    fn selection(&self) -> KeySelection {
        let bytes = |key: &OsString| Bytes::copy_from_slice(key.as_encoded_bytes());
        match &self.prefix {
            Some(prefix) => KeySelection::Prefix(bytes(prefix)),
            None if self.key.is_empty() => KeySelection::All,
            None => KeySelection::Keys(self.key.iter().map(bytes).collect()),
        }
    }
}

fn parse_version_floor(text: &str) -> Result<u64, &'static str> {
    let floor = text.parse().ok().filter(|floor| *floor <= REQUESTED_VERSION_FLOOR_MAX);
    floor.ok_or("expected the highest fencing token ever seen; omit this option if it is unknown")
}

impl RestoreArgs {
    /// Runs the restore. Each key's writes are retried for `retry_for`, or indefinitely if it is `None`.
    pub(crate) async fn run(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let restore = Restore {
            target: self.target.clone(),
            before_ms: self.before,
            version_floor: self.version_floor,
            buckets: self.bucket.clone(),
            keys: self.keys.selection(),
            name: self.name.clone(),
            existing: match (self.merge, self.replace) {
                (_, true) => ExistingKeys::Replace,
                (true, false) => ExistingKeys::Keep,
                (false, false) => ExistingKeys::Reject,
            },
            grants: self.grants,
            allow_missing_grants: self.allow_missing_grants,
            dry_run: self.dry_run,
            storage: self.chain.storage(retry_for),
        };
        self.print_summary(&restore.run(client).await?, out)
    }

    fn print_summary(
        &self,
        report: &RestoreReport,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let RestoreReport { totals, buckets: rows, missing_buckets, access } = report;
        let exit = u8::from(!report.is_complete());
        let mut json = totals_json(totals);
        json["access"] = json!(access);
        if !missing_buckets.is_empty() {
            json["missing_buckets"] = json!(missing_buckets);
        }
        json["dry_run"] = json!(self.dry_run);
        let buckets = rows.iter().map(|(name, counts)| counts_json(name, counts));
        json["buckets"] = buckets.collect();
        out.print(json, || {
            let would = if self.dry_run { "would be " } else { "" };
            let mut lines = describe_access_changes(&access.changes, would);
            for (name, counts) in rows {
                lines.push(format!(
                    "{name}: {} keys {would}added, {} {would}replaced, {} already as in the backup, \
                     {} with other values {would}kept",
                    counts.added, counts.replaced, counts.identical, counts.kept_existing
                ));
                if counts.expired != 0 {
                    lines.push(format!(
                        "{name}: {} keys have expired since the backup was taken",
                        counts.expired
                    ));
                }
                lines.extend(counts.missing.iter().map(|key| {
                    format!("not in the backup, and left unchanged: {name} {}", format_key_and_sort(key))
                }));
                let failed = counts.failed.iter().take(FAILURES_SHOWN);
                lines.extend(failed.map(|(key, failure)| {
                    format!("not restored: {name} {}: {failure}", format_key_and_sort(key))
                }));
                if counts.failure_count > FAILURES_SHOWN {
                    let more = counts.failure_count - FAILURES_SHOWN;
                    lines.push(format!("not restored: {more} more keys of {name}"));
                }
            }
            if rows.iter().any(|(_, counts)| counts.failure_count != 0) && !self.dry_run {
                let option = if self.replace { "--replace" } else { "--merge" };
                lines.push(format!("Fix the errors above, then repeat the restore with {option}"));
            }
            lines.extend(corruption_report_lines(totals));
            lines.extend(missing_buckets.iter().map(|name| {
                format!("bucket {name} could not be read for this backup; restore it from an earlier one")
            }));
            if exit == 0 && !self.dry_run {
                let whole = if self.keys.selection().selects_only_some_keys() {
                    "the selection"
                } else if self.bucket.is_empty() {
                    "the backup"
                } else {
                    "the chosen buckets"
                };
                lines.push(summary_line(rows, whole));
            }
            lines
        })?;
        Ok(exit)
    }
}

fn counts_json(name: &str, counts: &RestoreCounts) -> serde_json::Value {
    let failed = counts.failed.iter().map(|(key, failure)| {
        let mut json = quorate_view::to_json_value(BucketKeyView::new(name, key));
        json["code"] = json!(failure.code().as_str());
        json["message"] = json!(failure.message);
        json
    });
    let missing =
        counts.missing.iter().map(|key| quorate_view::to_json_value(BucketKeyView::new(name, key)));
    json!({
        "bucket": name, "added": counts.added, "replaced": counts.replaced, "same": counts.identical,
        "kept": counts.kept_existing, "expired": counts.expired, "failed": failed.collect::<Vec<_>>(),
        "missing": missing.collect::<Vec<_>>(),
    })
}

/// Describes the changes of access rules. `would` precedes the verb in a dry run.
fn describe_access_changes(changes: &[AccessChange], would: &str) -> Vec<String> {
    let lines = changes.iter().filter_map(|change| match change {
        AccessChange::Revoke { subject, .. } => Some(format!("access: {subject} {would}revoked")),
        AccessChange::Grant { user, grant } if *grant == Grant::default() => {
            Some(format!("access: user {user:?} {would}confined to no bucket"))
        }
        AccessChange::Grant { user, .. } => {
            Some(format!("access: grant of {user} {would}restored"))
        }
        AccessChange::Reinstate(_) => None,
    });
    lines.collect()
}

/// Returns the final line of a successful restore. `whole` describes its scope, such as "the backup".
fn summary_line(rows: &[(String, RestoreCounts)], whole: &str) -> String {
    let sum = |count: fn(&RestoreCounts) -> u64| {
        rows.iter().map(|(_, counts)| count(counts)).sum::<u64>()
    };
    let keys = match sum(|counts| counts.expired) {
        0 => format!("every key of {whole} is there"),
        expired
            if sum(|counts| {
                counts.added + counts.replaced + counts.identical + counts.kept_existing
            }) == 0 =>
        {
            return format!("nothing was restored: all {expired} keys of {whole} have expired");
        }
        expired => format!("{expired} keys have expired; every other key of {whole} is there"),
    };
    match sum(|counts| counts.kept_existing) {
        0 => format!("ok  {keys}, with its values"),
        kept => format!("ok  {keys}, {kept} with other values"),
    }
}
