//! Defines for each kind of range read what is scanned, when the read is rejected, and what a row contains.

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    storage::{
        BucketId, RecordKey, Table,
        change_log::state_digest,
        format,
        gc_epochs::slot_of_token,
        lost_range::LostTokenRange,
        scan::StoreRange,
        stale_record_quarantine::{QUARANTINE_KEY_RANGE_END, QUARANTINE_PREFIX},
    },
    versions::digest,
};
use quorate_ring::{MemberId, Placement};
use quorate_runtime::{
    context::Cx,
    message::range_read::{
        MissingRanges, PAGE_BYTES, PageExtra, PageRejection, RangeReadPurpose, ReadRange, Row,
        TRANSFER_PAGE_RECORDS,
    },
    replica::{Job, JobRequester, LocalRecord, merkle_hash::RecordHasher},
};

use crate::{
    feeds::{log::FeedLogs, log_page},
    queries::{KEYS_PER_PAGE_MAX, indexes::IndexBuildState},
};

/// Maximum records per store scan of a listing.
const LISTING_SCAN_RECORDS: usize = 1_024;
/// Maximum bytes per store scan of a listing. Most of them are values, which the listing omits.
const LISTING_SCAN_BYTES: usize = 4 << 20;
/// Maximum rows per page of a listing with values, which are decoded under the node's lock.
const LISTING_WITH_VALUES_ROWS_MAX: usize = 500;
/// Maximum bytes per store scan for an operator's `verify` or `salvage`.
const ADMIN_SCAN_BYTES: usize = 512 << 10;
/// Maximum concurrent page reads for operators' `verify` and `salvage` requests.
const CONCURRENT_ADMIN_SCANS_MAX: usize = 8;

/// The state of the derived tables from which pages are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DerivedTableStates<'a> {
    pub(crate) indexes: &'a IndexBuildState,
    pub(crate) logs: &'a FeedLogs,
}

/// A group of range reads with its own concurrency limit, so that a flood of listings cannot stop a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RangeReadConcurrencyPool {
    Listings,
    Queries,
    Feeds,
    Transfers,
    Inspections,
}

impl RangeReadConcurrencyPool {
    /// Each pool, with the name of its limit.
    pub(crate) const ALL_POOLS: [(Self, &str); 5] = [
        (Self::Listings, "scans"),
        (Self::Queries, "queries"),
        (Self::Feeds, "log_reads"),
        (Self::Transfers, "transfer_reads"),
        (Self::Inspections, "inspections"),
    ];

    /// Returns how many reads may be in progress.
    pub(crate) const fn max_concurrent_reads(self, limits: &Limits) -> usize {
        match self {
            Self::Listings | Self::Transfers => limits.scans_max,
            Self::Queries | Self::Feeds => limits.queries_max,
            Self::Inspections => CONCURRENT_ADMIN_SCANS_MAX,
        }
    }
}

/// How the store is scanned for one page.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanRules {
    pub(super) pool: RangeReadConcurrencyPool,
    pub(super) table: Table,
    /// If set, the store reads only this bucket's records.
    pub(super) bucket: Option<BucketId>,
    pub(super) rows_max: usize,
    /// One scan reads this many records, or about `scan_bytes`.
    pub(super) scan_records: usize,
    pub(super) scan_bytes: usize,
    /// True if further scans follow when one scan does not fill the page.
    pub(super) scans_until_full: bool,
    /// True if the scan has priority over background work. It must then stay short even in a run of deleted
    /// keys.
    pub(super) is_urgent: bool,
}

impl ScanRules {
    pub(super) fn for_request(cx: &Cx<'_>, request: &ReadRange) -> Self {
        let rows = request.limit.clamp(1, KEYS_PER_PAGE_MAX as usize);
        let one_scan = |pool, rows, scan_bytes| Self {
            pool,
            table: Table::Objects,
            bucket: None,
            rows_max: rows,
            scan_records: rows,
            scan_bytes,
            scans_until_full: false,
            is_urgent: false,
        };
        let query_rows = request.limit.clamp(1, cx.limits.query_fetch_max);
        let query = Self {
            is_urgent: true,
            ..one_scan(RangeReadConcurrencyPool::Queries, query_rows, PAGE_BYTES)
        };
        let inspection = one_scan(RangeReadConcurrencyPool::Inspections, rows, ADMIN_SCAN_BYTES);
        match &request.kind {
            RangeReadPurpose::Keys { bucket, .. } | RangeReadPurpose::HintKeys { bucket } => Self {
                bucket: Some(*bucket),
                scan_records: LISTING_SCAN_RECORDS.min(cx.limits.listing_records_max),
                scans_until_full: true,
                ..one_scan(RangeReadConcurrencyPool::Listings, rows, LISTING_SCAN_BYTES)
            },
            RangeReadPurpose::Items { collection, .. } => {
                Self { bucket: Some(collection.bucket), ..query }
            }
            RangeReadPurpose::Records { bucket, .. } => {
                let rows =
                    rows.min(LISTING_WITH_VALUES_ROWS_MAX).min(cx.limits.listing_records_max);
                Self {
                    bucket: Some(*bucket),
                    ..one_scan(RangeReadConcurrencyPool::Listings, rows, PAGE_BYTES)
                }
            }
            RangeReadPurpose::Index(_) => Self { table: Table::Index, ..query },
            RangeReadPurpose::Changes(log) => Self {
                bucket: Some(log.interest.bucket),
                ..one_scan(RangeReadConcurrencyPool::Feeds, rows, PAGE_BYTES)
            },
            RangeReadPurpose::Transfer { bytes_max, only_bucket, .. } => Self {
                bucket: *only_bucket,
                ..one_scan(
                    RangeReadConcurrencyPool::Transfers,
                    request.limit.clamp(1, TRANSFER_PAGE_RECORDS),
                    cx.limits.transfer_page_bytes.min(*bytes_max).max(1),
                )
            },
            RangeReadPurpose::Digest { only_bucket, .. } => Self {
                bucket: *only_bucket,
                ..one_scan(RangeReadConcurrencyPool::Transfers, rows, PAGE_BYTES)
            },
            RangeReadPurpose::Inspection | RangeReadPurpose::Sizes { .. } => inspection,
            RangeReadPurpose::Quarantine => Self { table: Table::Meta, ..inspection },
        }
    }
}

/// Restricts the requested range for the quarantine, which shares a table with the node's private state.
pub(super) fn permitted_key_range(request: &ReadRange) -> StoreRange {
    let mut keys = request.keys.clone();
    if request.kind == RangeReadPurpose::Quarantine {
        keys.start = keys.start.max(QUARANTINE_PREFIX.into());
        keys.truncate_before_key(QUARANTINE_KEY_RANGE_END.into());
    }
    keys
}

/// Returns the position before the first gap in the range of a listing, unless the range begins in that gap.
/// The page ends there, so that this node still counts for the keys before the gap.
pub(super) fn position_before_gap(cx: &Cx<'_>, request: &ReadRange) -> Option<RecordKey> {
    let (RangeReadPurpose::Keys { bucket, .. } | RangeReadPurpose::Records { bucket, .. }) =
        request.kind
    else {
        return None;
    };
    let tokens = request.keys.token_range();
    let token = cx.copies().gaps_in(Some(bucket), &tokens).map(|gap| gap.first).min()?;
    (*tokens.start() < token).then(|| RecordKey::new(token, bucket, Bytes::new()))
}

/// Fails if this node may be missing rows that the caller would assume were never written.
pub(super) fn check_no_rows_missing(
    cx: &Cx<'_>,
    sources: DerivedTableStates<'_>,
    request: &ReadRange,
) -> Result<(), PageRejection> {
    let bucket = ScanRules::for_request(cx, request).bucket;
    let rejection = match &request.kind {
        // These callers tolerate missing records.
        RangeReadPurpose::Inspection
        | RangeReadPurpose::Transfer { .. }
        | RangeReadPurpose::Quarantine => None,
        // The reply only confirms the records that are present, so missing ones are harmless.
        RangeReadPurpose::Digest { .. } => {
            (!cx.copies().may_acknowledge()).then_some(PageRejection::Incomplete)
        }
        _ if !cx.copies().is_directory_current() => Some(PageRejection::Incomplete),
        RangeReadPurpose::Keys { .. }
        | RangeReadPurpose::Records { .. }
        | RangeReadPurpose::Items { .. }
        | RangeReadPurpose::Sizes { .. }
            if !cx.copies().may_prove_absence(bucket, &request.keys.token_range()) =>
        {
            Some(PageRejection::Gap)
        }
        RangeReadPurpose::Keys { .. }
        | RangeReadPurpose::Records { .. }
        | RangeReadPurpose::Sizes { .. } => None,
        RangeReadPurpose::HintKeys { .. } => {
            (!cx.replica.hint_index().has_indexed_all_hints()).then_some(PageRejection::Busy)
        }
        RangeReadPurpose::Items { collection, .. } => (is_strong_key(cx, collection)
            && !cx.may_vote_in_paxos(collection))
        .then_some(PageRejection::NotVoting),
        RangeReadPurpose::Index(id) if !sources.indexes.is_built(*id) => {
            Some(PageRejection::IndexBuilding)
        }
        RangeReadPurpose::Index(id) => {
            let affects_index = |gap| sources.indexes.is_bucket_affected(*id, gap);
            (!cx.copies().may_query_index(affects_index)).then_some(PageRejection::Gap)
        }
        RangeReadPurpose::Changes(log) => {
            // A consumer that starts or must resync needs a snapshot of the records, not just the log.
            let follows = log.after.is_some_and(|after| {
                sources.logs.has_all_entries_after(log.interest.bucket, after)
            });
            let needs_records = !follows || !request.keys.is_empty();
            let tokens = log.interest.first..=log.interest.last;
            (needs_records && !cx.copies().may_prove_absence(bucket, &tokens))
                .then_some(PageRejection::Gap)
        }
    };
    rejection.map_or(Ok(()), Err)
}

/// Returns the parts of a transfer's range in which this node may be missing records.
pub(super) fn ranges_missing_records(cx: &Cx<'_>, request: &ReadRange) -> MissingRanges {
    MissingRanges {
        gaps: cx.copies().gaps_in(None, &request.keys.token_range()).collect(),
        is_incomplete: !cx.copies().is_directory_current(),
    }
}

fn is_strong_key(cx: &Cx<'_>, key: &RecordKey) -> bool {
    cx.cluster.catalogue.find_strong_bucket(key.bucket).is_some()
}

/// Returns the page's extra metadata, with the fields that must be captured before the rows are scanned.
pub(super) fn initial_page_metadata(
    cx: &Cx<'_>,
    sources: DerivedTableStates<'_>,
    request: &ReadRange,
) -> Result<Option<PageExtra>, PageRejection> {
    Ok(match &request.kind {
        RangeReadPurpose::Keys { .. }
        | RangeReadPurpose::Records { .. }
        | RangeReadPurpose::Items { .. }
        | RangeReadPurpose::Index(_)
        | RangeReadPurpose::Quarantine
        | RangeReadPurpose::HintKeys { .. }
        | RangeReadPurpose::Sizes { .. } => None,
        // Capture the log head first, so that any change that the scan misses comes after it in the log.
        RangeReadPurpose::Changes(log) => {
            Some(PageExtra::Log(log_page::empty_page_at_head(cx, sources.logs, log)?))
        }
        RangeReadPurpose::Digest { .. } => {
            Some(PageExtra::Digest { hashes: Vec::new(), time_share: 0 })
        }
        RangeReadPurpose::Inspection => {
            Some(PageExtra::Inspection { bytes: 0, unreadable_range: None })
        }
        // Capture the GC epochs first, or a row could resurrect a value whose tombstone is purged mid-scan.
        RangeReadPurpose::Transfer { .. } => {
            let tokens = request.keys.token_range();
            let gc_epochs = (slot_of_token(*tokens.start())..=slot_of_token(*tokens.end()))
                .map(|slot| (slot, cx.replica.gc_epochs.epoch_of_slot(slot)))
                .filter(|(_, gc_epoch)| *gc_epoch != GcEpoch::ZERO)
                .collect();
            Some(PageExtra::Transfer {
                gc_epochs,
                time_share: 0,
                missing: ranges_missing_records(cx, request),
            })
        }
    })
}

/// Converts the store's key-value pairs to the rows of one kind of range read.
#[derive(Debug)]
pub(super) struct RowBuilder<'a> {
    kind: &'a RangeReadPurpose,
    receiver: MemberId,
    /// Created lazily, because that requires a key derivation.
    hasher: Option<RecordHasher>,
    /// The tokens of a transfer's records that may lack writes. The receiver must not take them for absent.
    pub(super) corrupt_keys: Vec<LostTokenRange>,
}

impl<'a> RowBuilder<'a> {
    pub(super) const fn new(kind: &'a RangeReadPurpose, receiver: MemberId) -> Self {
        Self { kind, receiver, hasher: None, corrupt_keys: Vec::new() }
    }

    /// Returns the row for a key-value pair; `None` if the page excludes it.
    pub(super) fn build_row(
        &mut self,
        cx: &mut Cx<'_>,
        store_key: &Bytes,
        value: &Bytes,
    ) -> Option<Row> {
        let record_key = || RecordKey::parse_store_key(store_key);
        let mut row = Row::default();
        match self.kind {
            RangeReadPurpose::Keys { bucket, prefix } => {
                let key = key_if_in_listing(store_key, *bucket, prefix)?;
                // An unreadable record is a row too, so that its key does not look absent.
                if let Ok(mut record) = format::decode(&key, value) {
                    record.version_set = record.version_set.without_values();
                    row.record = format::encode(&key, &record);
                }
            }
            RangeReadPurpose::Records { bucket, prefix, values } => {
                let key = key_if_in_listing(store_key, *bucket, prefix)?;
                row = row_for_replica_comparison(cx, &key, value, *values);
            }
            RangeReadPurpose::Items { values, .. } => {
                row = row_for_replica_comparison(cx, &record_key()?, value, *values);
            }
            RangeReadPurpose::Index(_) => {}
            RangeReadPurpose::Changes(log) => {
                let key = record_key().filter(|key| key.bucket == log.interest.bucket)?;
                let held = cx.replica.decode_with_cache(&(&key).into(), value);
                row.digest = Some(state_digest(&key, held.version_set()));
            }
            RangeReadPurpose::Inspection => {
                // Bypass the cache, which would hide corruption on the disk.
                let key = record_key()?;
                let held = LocalRecord::decode(&key, value);
                row.is_suspect =
                    matches!(&held, LocalRecord::Present(stored) if stored.record.suspect);
                row.digest =
                    held.version_set().map(|state| self.hasher(cx).hash_version_set(&key, state));
            }
            RangeReadPurpose::Transfer { existing_hashes: held, skipped_placements, .. } => {
                // Only a strong key depends on a majority. Anti-entropy completes other suspect records.
                if format::is_marked_suspect(value)
                    && let Some(key) = record_key().filter(|key| is_strong_key(cx, key))
                {
                    self.note_corrupt_key(cx, &key);
                }
                let receiver_has = !held.is_empty()
                    && held.contains(&self.hasher(cx).hash_without_paxos_vote(store_key, value));
                if receiver_has
                    || !self.should_transfer_record(cx, skipped_placements, &record_key()?, value)
                {
                    return None;
                }
                row.record = value.clone();
            }
            RangeReadPurpose::Digest { .. } => {
                let key = record_key()?;
                let has_moved =
                    cx.cluster.is_owned_here(&key) && !cx.cluster.is_owned_by(self.receiver, &key);
                row.digest = Some(self.hasher(cx).hash_without_paxos_vote(store_key, value));
                // Only the hash is sent, in `PageExtra::Digest`, so the row needs no key.
                return has_moved.then_some(row);
            }
            RangeReadPurpose::Quarantine => row.record = value.clone(),
            RangeReadPurpose::Sizes { .. } | RangeReadPurpose::HintKeys { .. } => return None,
        }
        // Copy the key: a slice would keep the store's whole buffer in memory, values included.
        row.key = Bytes::copy_from_slice(store_key);
        Some(row)
    }

    /// True if the record is sent to the receiver. A corrupt record is left for other replicas to send.
    fn should_transfer_record(
        &mut self,
        cx: &mut Cx<'_>,
        skipped_placements: &[Placement],
        key: &RecordKey,
        value: &Bytes,
    ) -> bool {
        let is_excluded = match cx.cluster.catalogue.placement(key.bucket) {
            Some(placement) => skipped_placements.contains(&placement),
            None => cx.cluster.catalogue.is_dropped(key.bucket),
        };
        if is_excluded {
            return false;
        }
        if !format::has_valid_checksums(key, value) {
            self.note_corrupt_key(cx, key);
            // Submit a read, which detects the corruption and starts the recovery.
            cx.submit_job_for_requester(JobRequester::Nobody, key, Job::Read);
            return false;
        }
        // The token range spans all buckets, including those that must not leave this site.
        !cx.cluster.is_in_remote_site(self.receiver) || cx.cluster.is_owned_by(self.receiver, key)
    }

    fn note_corrupt_key(&mut self, cx: &Cx<'_>, key: &RecordKey) {
        self.corrupt_keys
            .extend((!cx.copies().has_gap_at(key)).then(|| LostTokenRange::of_key(key)));
    }

    fn hasher(&mut self, cx: &Cx<'_>) -> &mut RecordHasher {
        self.hasher.get_or_insert_with(|| RecordHasher::new(&cx.cluster.context_key, cx.cluster.me))
    }
}

/// Returns a record's key if it matches the listing's bucket and prefix.
fn key_if_in_listing(store_key: &Bytes, bucket: BucketId, prefix: &[u8]) -> Option<RecordKey> {
    RecordKey::parse_store_key(store_key)
        .filter(|key| key.bucket == bucket && key.key_and_sort_key().0.starts_with(prefix))
}

/// Returns a row that the coordinator compares with those of other owners.
fn row_for_replica_comparison(
    cx: &Cx<'_>,
    key: &RecordKey,
    value: &Bytes,
    with_record: bool,
) -> Row {
    match digest_row_if_trusted(cx, key, value) {
        Some(row) if with_record && !row.is_deleted => Row { record: value.clone(), ..row },
        Some(row) => row,
        None => {
            Row { is_suspect: LocalRecord::decode(key, value).may_lack_writes(), ..Row::default() }
        }
    }
}

/// Returns a row with the digest of an item; `None` if this copy would not count in a get.
fn digest_row_if_trusted(cx: &Cx<'_>, key: &RecordKey, value: &Bytes) -> Option<Row> {
    let is_strong = is_strong_key(cx, key);
    // A scan can see a write before its completion reaches the node. Until then, gets return the older state,
    // so trusting this row would break monotonic reads.
    if cx.replica.has_write_in_flight(key) {
        return None;
    }
    let held = cx.replica.decode_with_cache(&key.into(), value);
    let is_trusted =
        !held.may_lack_writes() && (!is_strong || cx.is_local_copy_paxos_accepted(key, &held));
    let state = held.version_set().filter(|_| is_trusted)?;
    Some(Row {
        digest: Some(u64::try_from(digest(state) >> 64).expect("half of 128 bits")),
        is_deleted: state.live_values(0).next().is_none(),
        ..Row::default()
    })
}
