//! `quorate salvage`: shows the records that a node has quarantined, and restores or discards them.
//!
//! A node quarantines records that a client may have deleted meanwhile, if all other replicas may already
//! have purged the tombstone. Only an operator can decide what to do with these records. A restored value is
//! written without a context, like any new value, so it becomes a sibling of existing values. Its record
//! leaves the quarantine only after all restored values have been acknowledged.

mod offline_store;
mod restore;

use std::{collections::BTreeMap, ffi::OsString, path::Path};

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_client::{Client, raw};
use quorate_view::{
    data::{BucketKeyView, ConflictsView, VersionView},
    quoting::{format_field_conflicts, format_key_and_sort},
    text_formats::{format_size, format_value, rfc3339},
};
use quorate_wire::{
    CopyState, ErrorBody, ErrorCode, MaintenanceReply, MaintenanceRequest, Mode, Name,
    QuarantineReason, QuarantineRow, Version, by_node::node_of,
};
use serde::Serialize;
use serde_json::{Value, json, value::RawValue};

use self::{
    offline_store::{BucketSelection, OfflineStoreReader, PAGE_ROWS, SalvageReport},
    restore::{SalvagedVersionWriter, is_restored_copy},
};
use crate::{
    failure::Failure,
    terminal::{input::ArgumentEncoding, output::CommandOutput},
};

/// The maximum number of failures that are listed individually.
const FAILURES_SHOWN: usize = 1_000;

/// Show, restore or discard the records that a node has quarantined. Records are quarantined if
/// they may have been deleted since: the node was out of the ring, or its data directory was
/// restored, copied or truncated.
#[derive(Debug, clap::Args)]
pub(crate) struct SalvageArgs {
    /// Name of the node, or the path (with a "/") of a store on this machine that cannot be opened.
    /// The store is never changed, and its records may be outdated.
    #[arg(value_name = "NODE|PATH")]
    node: String,
    /// Select only the records of this bucket. With a NODE, a key is required too.
    bucket: Option<String>,
    /// The key. In a sorted bucket, it selects all its items.
    key: Option<OsString>,
    #[command(flatten)]
    encoding: ArgumentEncoding,
    /// Write back the values that no replica has, as siblings of the existing values. With --all,
    /// values that have since been replaced or deleted stay in quarantine, as do documents that
    /// differ from the current version. If you specify a document's key, its missing fields are
    /// restored, and fields with different values become conflicts.
    #[arg(long, conflicts_with = "discard")]
    restore: bool,
    /// Delete the quarantined records permanently.
    #[arg(long)]
    discard: bool,
    /// Apply --restore or --discard to all quarantined records, or to all those of BUCKET.
    #[arg(long, conflicts_with = "key")]
    all: bool,
    /// Maximum number of records shown.
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    limit: usize,
}

/// The status of a quarantined version, compared with the key's current replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuarantinedVersionStatus {
    /// A replica holds the version, or a restored copy of it.
    Present,
    /// A replica knows that the version was replaced or deleted.
    Replaced,
    /// No replica knows the version.
    Missing,
    /// Like `Missing`, but a replica that may know of a deletion has not responded.
    Unconfirmed,
    /// The replicas hold a different state of the document. Each field may have been overwritten or lost.
    Differs,
}

impl QuarantinedVersionStatus {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Present => "held",
            Self::Replaced => "replaced",
            Self::Missing | Self::Unconfirmed => "missing",
            Self::Differs => "differs",
        }
    }
}

/// Totals of the quarantined records.
#[derive(Debug, Default)]
struct QuarantineTotals {
    records: u64,
    bytes: u64,
    by_reason: BTreeMap<String, u64>,
    oldest_ms: Option<u64>,
}

impl QuarantineTotals {
    fn count_record(&mut self, row: &QuarantineRow) {
        self.records += 1;
        self.bytes += row.bytes;
        *self.by_reason.entry(quarantine_reason(row).to_owned()).or_default() += 1;
        let oldest = self.oldest_ms.unwrap_or(row.since_ms);
        self.oldest_ms = Some(oldest.min(row.since_ms));
    }

    fn totals_line(&self, node: &str) -> String {
        if is_directory_argument(node) {
            return format!("{node} has {} records, {}", self.records, format_size(self.bytes));
        }
        let Some(oldest) = self.oldest_ms else {
            return format!("{node} has no records in quarantine");
        };
        let why = self.by_reason.iter().map(|(why, count)| format!("{count} {why}"));
        format!(
            "{node} has {} records in quarantine, {}, the oldest since {}: {}",
            self.records,
            format_size(self.bytes),
            rfc3339(oldest),
            why.collect::<Vec<_>>().join(", ")
        )
    }
}

/// The name of a shard, such as `db1/3`, also has a slash. It means a directory only if that exists.
fn is_directory_argument(node: &str) -> bool {
    node.contains('/') && (node_of(node).contains('/') || Path::new(node).exists())
}

/// Where the next page of records comes from.
enum SalvageRecordSource {
    /// A node's quarantine, after this cursor.
    Node(Option<Bytes>),
    Directory(OfflineStoreReader),
    Ended,
}

impl SalvageRecordSource {
    async fn finish_reading(self) -> Result<Option<SalvageReport>, Failure> {
        match self {
            Self::Directory(reader) => reader.finish_and_report().await.map(Some),
            Self::Node(_) | Self::Ended => Ok(None),
        }
    }
}

#[derive(Serialize)]
struct QuarantineListingJsonView<'a> {
    #[serde(flatten)]
    totals: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    listed: Option<Vec<Box<RawValue>>>,
    #[serde(flatten)]
    report: Option<&'a SalvageReport>,
}

#[derive(Serialize)]
struct QuarantinedRecordJsonView<'a> {
    #[serde(flatten)]
    row: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
}

/// The results of restoring and discarding.
#[derive(Debug, Default)]
struct RestoreAndDiscardCounts {
    restored: u64,
    already_present: u64,
    replaced: u64,
    discarded: u64,
    failed: u64,
    /// The first failures.
    failures: Vec<Value>,
}

impl SalvageArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let key = match &self.key {
            Some(key) => Some(Bytes::from(self.encoding.decode_argument(key)?)),
            None => None,
        };
        if (self.restore || self.discard) && key.is_none() && !self.all {
            let what = if self.restore { "--restore" } else { "--discard" };
            let message = format!("{what} needs a BUCKET and a KEY, or --all");
            return Err(Failure::usage(message));
        }
        if self.all && !self.restore && !self.discard {
            return Err(Failure::usage("--all needs --restore or --discard"));
        }
        let pages = self.open_record_source(client).await?;
        if self.restore || self.discard {
            self.restore_or_discard(client, pages, key.as_ref(), out).await
        } else {
            self.list_quarantined(client, pages, key.as_ref(), out).await.map(|()| 0)
        }
    }

    async fn open_record_source(&self, client: &Client) -> Result<SalvageRecordSource, Failure> {
        if !is_directory_argument(&self.node) {
            if self.bucket.is_some() && self.key.is_none() {
                return Err(Failure::usage("with a NODE, a BUCKET needs a KEY"));
            }
            return Ok(SalvageRecordSource::Node(None));
        }
        if self.discard {
            return Err(Failure::usage(
                "salvage never changes a directory; delete it to discard its records",
            ));
        }
        let mut existing = client.admin().buckets().await?;
        // Fetch each bucket individually, because the bucket list omits ids.
        for info in &mut existing {
            info.id = client.admin().bucket(&info.name).await?.id;
        }
        let selection = BucketSelection {
            bucket: self.bucket.clone(),
            cluster_id: client.admin().status().await?.cluster_id,
            cluster_buckets: existing,
            is_restoring: self.restore,
        };
        OfflineStoreReader::spawn_reader_thread(self.node.as_ref(), selection)
            .map(SalvageRecordSource::Directory)
    }

    async fn next_page(
        &self,
        client: &Client,
        pages: &mut SalvageRecordSource,
    ) -> Result<Option<Vec<QuarantineRow>>, Failure> {
        let after = match pages {
            SalvageRecordSource::Node(after) => after.take(),
            SalvageRecordSource::Directory(reader) => return Ok(reader.next_record_page().await),
            SalvageRecordSource::Ended => return Ok(None),
        };
        let node = self.node.clone();
        let request = MaintenanceRequest::Quarantine { node, after };
        let MaintenanceReply::Quarantine(page) = raw::maintenance(client, request).await? else {
            return Err(Failure::unexpected_response());
        };
        *pages = page
            .next
            .map_or(SalvageRecordSource::Ended, |next| SalvageRecordSource::Node(Some(next)));
        Ok(Some(page.rows))
    }

    async fn discard_records(&self, client: &Client, ids: Vec<Bytes>) -> Result<u64, Failure> {
        if ids.is_empty() || is_directory_argument(&self.node) {
            return Ok(0);
        }
        let node = self.node.clone();
        let request = MaintenanceRequest::Discard { node, ids };
        let MaintenanceReply::Discard(count) = raw::maintenance(client, request).await? else {
            return Err(Failure::unexpected_response());
        };
        Ok(count)
    }

    fn matches_bucket_and_key(&self, row: &QuarantineRow, key: Option<&Bytes>) -> bool {
        let bucket = self.bucket.as_ref().is_none_or(|name| name == bucket_name(row));
        bucket && key.is_none_or(|key| *key == row.key)
    }

    async fn list_quarantined(
        &self,
        client: &Client,
        mut pages: SalvageRecordSource,
        key: Option<&Bytes>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let mut totals = QuarantineTotals::default();
        let mut listed = Vec::new();
        let mut lines = Vec::new();
        let mut by_status = BTreeMap::<_, u64>::new();
        while let Some(rows) = self.next_page(client, &mut pages).await? {
            for row in rows.iter().filter(|row| self.matches_bucket_and_key(row, key)) {
                totals.count_record(row);
                if listed.len() < self.limit {
                    let states = compare_versions_to_replicas(client, row).await?;
                    for state in &states {
                        *by_status.entry(state.as_str()).or_default() += 1;
                    }
                    lines.extend(quarantined_record_lines(row, &states));
                    listed.push(quarantined_record_json(row, &states));
                }
            }
        }
        let report = pages.finish_reading().await?;
        let json = json!({
            "node": self.node, "records": totals.records, "bytes": totals.bytes, "why": totals.by_reason,
            "since": totals.oldest_ms.map(rfc3339),
        });
        let more = totals.records - listed.len() as u64;
        out.print(
            QuarantineListingJsonView {
                totals: json,
                listed: Some(listed),
                report: report.as_ref(),
            },
            || {
                let mut all = vec![totals.totals_line(&self.node)];
                all.extend(lines);
                if !by_status.is_empty() {
                    let counts: Vec<_> = by_status
                        .iter()
                        .map(|(status, count)| format!("{count} {status}"))
                        .collect();
                    all.push(format!("versions shown: {}", counts.join(", ")));
                }
                if more > 0 {
                    all.push(format!("… {more} more; raise --limit to see them"));
                }
                all.extend(report.iter().flat_map(SalvageReport::report_lines));
                all
            },
        )
    }

    async fn restore_or_discard(
        &self,
        client: &Client,
        mut pages: SalvageRecordSource,
        key: Option<&Bytes>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let mut counts = RestoreAndDiscardCounts::default();
        let mut has_match = false;
        while let Some(rows) = self.next_page(client, &mut pages).await? {
            let mut to_discard = Vec::new();
            let rows: Vec<_> =
                rows.iter().filter(|row| self.matches_bucket_and_key(row, key)).collect();
            has_match |= !rows.is_empty();
            // A quarantine may hold several records of one key, which must be restored in order.
            // A directory returns each key once.
            for rows in rows.chunks(if is_directory_argument(&self.node) { PAGE_ROWS } else { 1 }) {
                let handled = rows.iter().map(|row| async move {
                    let mut counts = RestoreAndDiscardCounts::default();
                    let can_discard =
                        self.discard || self.restore_record(client, row, &mut counts).await?;
                    Ok::<_, Failure>((counts, can_discard.then(|| row.id.clone())))
                });
                for (result, id) in try_join_all(handled).await? {
                    counts.merge_counts(result);
                    to_discard.extend(id);
                }
            }
            counts.discarded += self.discard_records(client, to_discard).await?;
        }
        let report = pages.finish_reading().await?;
        let is_complete = report.as_ref().is_none_or(SalvageReport::is_fully_salvaged);
        if self.restore && key.is_some() && !has_match && is_complete {
            let node = &self.node;
            let message = format!(
                "{node} has no quarantined record with this bucket and key; nothing was restored. \
                 List its records with `quorate salvage {node}`"
            );
            return Err(Failure::new(ErrorCode::NotFound, message));
        }
        let view = QuarantineListingJsonView {
            totals: counts.to_json(&self.node),
            listed: None,
            report: report.as_ref(),
        };
        out.print(view, || {
            let mut lines = counts.summary_lines(&self.node);
            lines.extend(report.iter().flat_map(SalvageReport::report_lines));
            lines
        })?;
        Ok(u8::from(counts.failed > 0 || !is_complete))
    }

    /// Writes the versions of a quarantined record back to its bucket, where needed. Returns true if
    /// the record may then be discarded.
    async fn restore_record(
        &self,
        client: &Client,
        row: &QuarantineRow,
        counts: &mut RestoreAndDiscardCounts,
    ) -> Result<bool, Failure> {
        if row.corrupt || row.bucket.is_none() {
            let why =
                if row.corrupt { "the record cannot be read" } else { "its bucket was dropped" };
            counts.add_failure(row, &ErrorBody::new(ErrorCode::NotFound, why));
            return Ok(false);
        }
        let states = compare_versions_to_replicas(client, row).await?;
        let mut can_discard = true;
        for ((version, state), ttl) in row.versions.iter().zip(states).zip(&row.ttls_ms) {
            let Some(value) = &version.value else {
                continue;
            };
            match state {
                QuarantinedVersionStatus::Present => counts.already_present += 1,
                QuarantinedVersionStatus::Replaced | QuarantinedVersionStatus::Differs
                    if self.all =>
                {
                    counts.replaced += 1;
                    can_discard = false;
                }
                QuarantinedVersionStatus::Unconfirmed if self.all => {
                    let why = "a replica that may know of its deletion has not responded; repeat the \
                               command when all replicas are up, or specify the key";
                    counts.add_failure(row, &ErrorBody::new(ErrorCode::Unavailable, why));
                    can_discard = false;
                }
                QuarantinedVersionStatus::Replaced
                | QuarantinedVersionStatus::Differs
                | QuarantinedVersionStatus::Missing
                | QuarantinedVersionStatus::Unconfirmed => {
                    let restore = SalvagedVersionWriter {
                        bucket: bucket_name(row),
                        row,
                        version,
                        value,
                        ttl_ms: *ttl,
                        is_replaced: state == QuarantinedVersionStatus::Replaced,
                        is_key_specified: !self.all,
                    };
                    match restore.run(client).await {
                        Ok(true) => counts.restored += 1,
                        Ok(false) => {
                            counts.replaced += 1;
                            can_discard = false;
                        }
                        Err(error) => {
                            counts.add_failure(row, &error);
                            can_discard = false;
                        }
                    }
                }
            }
        }
        Ok(can_discard)
    }
}

/// The state of each version of a record, according to the replicas.
async fn compare_versions_to_replicas(
    client: &Client,
    row: &QuarantineRow,
) -> Result<Vec<QuarantinedVersionStatus>, Failure> {
    if row.bucket.is_none() || row.versions.is_empty() {
        return Ok(vec![QuarantinedVersionStatus::Missing; row.versions.len()]);
    }
    let explained = client.admin().explain_item(bucket_name(row), &row.key, &row.sort).await;
    let explained = match explained.map_err(Failure::from) {
        // The records of a directory may belong to a bucket that no longer exists.
        Err(failure) if failure.code == ErrorCode::UnknownBucket => {
            return Ok(vec![QuarantinedVersionStatus::Missing; row.versions.len()]);
        }
        explained => explained?,
    };
    let mut clock = BTreeMap::new();
    for replica in &explained.replicas {
        for (actor, n) in &replica.clock {
            let known: &mut u64 = clock.entry(actor.as_str()).or_default();
            *known = (*known).max(*n);
        }
    }
    // In a strong bucket, a version that no replica holds must have been replaced, because writes are
    // totally ordered. The version vector cannot show that there: it names only the latest version.
    let replicas = &explained.replicas;
    let is_strong = replicas.iter().any(|replica| replica.agreement.is_some());
    // Treat an old counter total as replaced: it cannot be merged, and must not undo a later delete.
    let mode = client.admin().bucket(bucket_name(row)).await?.mode;
    let is_recounted = !clock.is_empty() && mode == Mode::Counter;
    let state = |version: &Version| {
        let mut stored = replicas.iter().flat_map(|replica| &replica.versions);
        if stored.any(|stored| {
            is_same_version(mode, stored, version) || is_restored_copy(stored, row, version)
        }) {
            return QuarantinedVersionStatus::Present;
        }
        if mode == Mode::Document && !clock.is_empty() {
            return QuarantinedVersionStatus::Differs;
        }
        let named = version.dot.rsplit_once(':');
        let covered = named.is_some_and(|(actor, n)| {
            let known = clock.get(actor).copied();
            n.parse().is_ok_and(|n: u64| known.is_some_and(|known| n <= known))
        });
        if covered || is_strong || is_recounted {
            QuarantinedVersionStatus::Replaced
        } else if replicas.iter().any(|replica| replica.state == CopyState::Silent) {
            QuarantinedVersionStatus::Unconfirmed
        } else {
            QuarantinedVersionStatus::Missing
        }
    };
    Ok(row.versions.iter().map(state).collect())
}

/// True if both versions come from the same write. For a strong key the dot (version id) is not enough: it is
/// a Paxos ballot, and changes whenever the replicas agree on the same value again.
fn is_same_version(mode: Mode, one: &Version, other: &Version) -> bool {
    // Also compare `tombstone`, because an expired value's tombstone keeps the value's operation id.
    let is_same_write = one.op_id == other.op_id
        && one.written_at_ms == other.written_at_ms
        && one.tombstone == other.tombstone;
    one.dot == other.dot || mode == Mode::Strong && is_same_write
}

/// Returns the name of a record's bucket; empty if the bucket was dropped.
fn bucket_name(row: &QuarantineRow) -> &str {
    row.bucket.as_deref().unwrap_or_default()
}

fn record_key_and_sort(row: &QuarantineRow) -> Name {
    Name::new(row.key.clone(), row.sort.clone())
}

/// Returns why a record was quarantined; empty if the reason cannot be read.
fn quarantine_reason(row: &QuarantineRow) -> &'static str {
    row.reason.map_or("", QuarantineReason::as_str)
}

fn quarantined_record_json(
    row: &QuarantineRow,
    states: &[QuarantinedVersionStatus],
) -> Box<RawValue> {
    let mut json = quorate_view::to_json_value(BucketKeyView::new(
        bucket_name(row),
        &record_key_and_sort(row),
    ));
    json["since"] = json!(rfc3339(row.since_ms));
    json["why"] = json!(quarantine_reason(row));
    json["bytes"] = json!(row.bytes);
    json["damaged"] = json!(row.corrupt);
    if let Some(owner) = &row.hint_for {
        json["hint_for"] = json!(owner);
    }
    let versions = row.versions.iter().zip(states).map(|(version, state)| {
        let mut json = quorate_view::to_json_value(VersionView::new(version));
        json["state"] = json!(state.as_str());
        json
    });
    json["versions"] = versions.collect();
    quorate_view::json_text(QuarantinedRecordJsonView {
        row: json,
        conflicts: ConflictsView::from_siblings(&row.versions),
    })
}

fn quarantined_record_lines(
    row: &QuarantineRow,
    states: &[QuarantinedVersionStatus],
) -> Vec<String> {
    let bucket = row.bucket.as_deref().unwrap_or("(dropped)");
    let mut head = format!(
        "{bucket} {}   {}",
        format_key_and_sort(&record_key_and_sort(row)),
        quarantine_reason(row)
    );
    if let Some(owner) = &row.hint_for {
        head.extend([", a hint for ", owner]);
    }
    if row.corrupt {
        head.push_str("   cannot be read");
    }
    let mut lines = vec![head];
    for (version, state) in row.versions.iter().zip(states) {
        let value = match &version.value {
            Some(value) => format_value(value),
            None if version.tombstone => "(deleted)".to_owned(),
            None => "(expired)".to_owned(),
        };
        let written = rfc3339(version.written_at_ms);
        lines.push(format!("  {:<8}  {value}    {written}", state.as_str()));
        lines.extend(format_field_conflicts(version).map(|text| format!("            {text}")));
    }
    lines
}

impl RestoreAndDiscardCounts {
    fn add_failure(&mut self, row: &QuarantineRow, error: &ErrorBody) {
        let mut json = quorate_view::to_json_value(BucketKeyView::new(
            bucket_name(row),
            &record_key_and_sort(row),
        ));
        json["code"] = json!(error.code.as_str());
        json["message"] = json!(error.message);
        if error.code == ErrorCode::UnknownBucket && bucket_name(row).contains('@') {
            json["message"] = json!(
                "the record belongs to a bucket version that was swapped out, and stays in quarantine. \
                 Repeat the command without --restore and --all to see its values, write those that you \
                 need with `quorate put`, and then use --discard"
            );
        }
        self.failed += 1;
        self.failures.push(json);
    }

    fn merge_counts(&mut self, other: Self) {
        self.restored += other.restored;
        self.already_present += other.already_present;
        self.replaced += other.replaced;
        self.failed += other.failed;
        self.failures.extend(other.failures);
        self.failures.truncate(FAILURES_SHOWN);
    }

    fn to_json(&self, node: &str) -> Value {
        json!({
            "node": node, "restored": self.restored, "held": self.already_present, "failed": self.failed,
            "replaced": self.replaced, "discarded": self.discarded, "refused": self.failures,
        })
    }

    fn summary_lines(&self, node: &str) -> Vec<String> {
        let mut summary = format!(
            "{} values restored, {} already present, {} skipped, {} failed",
            self.restored, self.already_present, self.replaced, self.failed
        );
        let mut status = "were skipped";
        if !is_directory_argument(node) {
            summary = format!("{summary}, {} records discarded by {node}", self.discarded);
            status = "stay in quarantine";
        }
        let mut lines = vec![summary];
        if self.replaced > 0 {
            lines.push(format!(
                "{} values {status} because they have since been replaced or deleted, \
                 or differ from the current document; specify their keys to restore them",
                self.replaced
            ));
        }
        for failure in &self.failures {
            lines.push(format!("not restored: {failure}"));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strong_versions_differing_only_in_paxos_ballot_count_as_same() {
        let version = |dot: &str, op_id: &'static str, tombstone| Version {
            dot: dot.to_owned(),
            op_id: op_id.into(),
            tombstone,
            ..Version::default()
        };
        let old = version("a:1", "put", false);
        for (mode, stored, expected) in [
            (Mode::Strong, version("b:1", "put", false), true),
            (Mode::Strong, version("b:1", "next", false), false),
            (Mode::Strong, version("b:1", "put", true), false),
            (Mode::Document, version("b:1", "put", false), false),
        ] {
            assert_eq!(is_same_version(mode, &stored, &old), expected, "{stored:?}");
        }
    }
}
