//! Checks a query, and turns its range and its cursor into a range of store keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_dynamo::{
    get::{ReadRules, start::build_read_rules},
    interface::validate::{
        check_sort_key, invalid_argument_error, resolve_bucket_and_key, unsorted_bucket_error,
    },
};
use quorate_model::{
    cursor::CursorScope,
    key::{prefix_upper_bound, store_key_successor},
    storage::{
        RecordKey,
        scan::{ScanOrder, StoreRange},
        secondary_index,
    },
};
use quorate_runtime::{
    cluster::buckets::Bucket,
    context::Cx,
    message::range_read::{EpochFence, RangeReadPurpose, ReadRange},
};
use quorate_wire::{
    ErrorBody, ErrorCode, GetReply, IndexInfo, QueryRange, QueryRequest, QuerySource, TermKind,
};

use crate::queries::KEYS_PER_PAGE_MAX;

/// A range of sort keys or terms.
#[derive(Debug, Default)]
struct QueryInterval {
    /// The inclusive lower bound.
    low: Bytes,
    /// The exclusive upper bound; `None` if unbounded.
    high: Option<Bytes>,
}

impl QueryInterval {
    /// Returns the interval that meets all conditions. `read` turns a bound into a sort key or term.
    fn from_conditions(
        range: &QueryRange,
        read: impl Fn(&Bytes) -> Result<Bytes, ErrorBody>,
    ) -> Result<Self, ErrorBody> {
        let read = |bound: &Option<Bytes>| bound.as_ref().map(&read).transpose();
        let eq = read(&range.eq)?;
        let prefix = read(&range.prefix)?;
        let from = read(&range.from)?;
        let to = read(&range.to)?;
        if to.is_some() && from > to {
            return Err(invalid_argument_error(
                "from is greater than to; from is the lower bound even in reverse order",
            ));
        }
        let past = prefix.as_deref().map(prefix_upper_bound).filter(|past| !past.is_empty());
        Ok(Self {
            high: [eq.as_deref().map(store_key_successor), past, to].into_iter().flatten().min(),
            low: eq.max(prefix).max(from).unwrap_or_default(),
        })
    }

    fn contains(&self, term: &[u8]) -> bool {
        self.low <= term && self.high.as_ref().is_none_or(|high| term < &high[..])
    }
}

/// The source of a query's rows.
#[derive(Debug)]
pub(super) enum RowSource {
    /// The items of a collection, identified by its record key with an empty sort key.
    Items(RecordKey),
    /// The entries of an index.
    Index(IndexInfo),
}

impl RowSource {
    /// Returns the common prefix of the rows' store keys.
    fn store_key_prefix(&self) -> Bytes {
        match self {
            Self::Items(collection) => collection.store_key(),
            Self::Index(index) => Bytes::copy_from_slice(&index.id.to_be_bytes()),
        }
    }
}

/// A validated query, and the remaining part of its range.
#[derive(Debug)]
pub(super) struct QueryPlan {
    pub(super) bucket: Bucket,
    pub(super) source: RowSource,
    pub(super) rules: ReadRules,
    pub(super) order: ScanOrder,
    pub(super) limit: usize,
    interval: QueryInterval,
    /// The store keys of the whole query. `page_range` starts at this page, and `remaining` at the next row.
    full_range: StoreRange,
    page_range: StoreRange,
    pub(super) remaining: StoreRange,
    /// The markers of unindexed values that are still to be read. They come before any row of `remaining`.
    pub(super) markers: Option<StoreRange>,
}

impl QueryPlan {
    pub(super) fn from_request(cx: &Cx<'_>, request: &QueryRequest) -> Result<Self, ErrorBody> {
        let limit = request.limit;
        if limit == 0 || limit > KEYS_PER_PAGE_MAX {
            return Err(invalid_argument_error(format!(
                "limit must be 1 to {KEYS_PER_PAGE_MAX}, not {limit}"
            )));
        }
        let bucket = cx.cluster.catalogue.find(&request.bucket)?;
        let (source, interval) = match &request.source {
            QuerySource::Items(_) if !bucket.info.sorted => {
                return Err(unsorted_bucket_error(&bucket));
            }
            QuerySource::Items(_) if request.range.skipped => {
                return Err(invalid_argument_error(
                    "skipped applies only to index queries, not to collections",
                ));
            }
            QuerySource::Items(key) => {
                let (_, collection) = resolve_bucket_and_key(cx, &request.bucket, key, Some(&[]))?;
                let read = |bound: &Bytes| check_sort_key(bound).map(|()| bound.clone());
                (
                    RowSource::Items(collection),
                    QueryInterval::from_conditions(&request.range, read)?,
                )
            }
            QuerySource::Index(name) => {
                let index = bucket.find_index(name)?.clone();
                let interval = index_term_range(&index, &request.range)?;
                (RowSource::Index(index), interval)
            }
        };
        let mut rules = build_read_rules(cx, &bucket, request.r, None)?;
        // Fallbacks hold only recent writes, so they cannot serve a range.
        rules.sloppy = false;
        let order = if request.reverse { ScanOrder::Descending } else { ScanOrder::Ascending };
        let full_range = store_key_range(&source, &interval);
        let mut remaining = full_range.clone();
        if !request.cursor.is_empty() {
            let position = CursorScope::Query(&full_range, order).decode_cursor(&request.cursor)?;
            remaining.advance_past(&[source.store_key_prefix(), position].concat().into(), order);
        }
        let markers = match &source {
            RowSource::Items(_) => None,
            RowSource::Index(index) => Some(secondary_index::unindexed_range(index.id)),
        };
        Ok(Self {
            bucket,
            source,
            rules,
            order,
            limit: limit as usize,
            interval,
            full_range,
            page_range: remaining.clone(),
            remaining,
            markers,
        })
    }

    /// Returns the range from which the next rows come.
    fn next_range(&self) -> &StoreRange {
        self.markers.as_ref().unwrap_or(&self.remaining)
    }

    pub(super) const fn queried_index(&self) -> Option<&IndexInfo> {
        match &self.source {
            RowSource::Items(_) => None,
            RowSource::Index(index) => Some(index),
        }
    }

    /// Returns the request for the next rows. Without `values`, an owner sends only the digests of items.
    pub(super) fn next_rows_request(&self, limit: usize, values: bool) -> ReadRange {
        let (kind, fence) = match &self.source {
            RowSource::Items(key) => {
                let collection = key.clone();
                (RangeReadPurpose::Items { collection, values }, EpochFence::Token(key.token))
            }
            RowSource::Index(index) => (RangeReadPurpose::Index(index.id), EpochFence::Ring),
        };
        ReadRange { kind, keys: self.next_range().clone(), order: self.order, limit, fence }
    }

    /// Fails if the bucket or the index has been dropped since the query began.
    pub(super) fn check_bucket_and_index_exist(&self, cx: &Cx<'_>) -> Result<(), ErrorBody> {
        // After a bulk load's swap, the query continues in the bucket generation in which it began.
        let catalogue = &cx.cluster.catalogue;
        let now =
            catalogue.find(catalogue.name(self.bucket.id).unwrap_or(&self.bucket.info.name))?;
        let index = self.queried_index().map(|index| now.find_index(&index.name)).transpose()?;
        if now.id != self.bucket.id || index != self.queried_index() {
            let message = "the bucket or the index was dropped and recreated during the query";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        Ok(())
    }

    /// Returns the cursor that resumes after a row.
    pub(super) fn cursor_after(&self, store_key: &[u8]) -> Bytes {
        let position = store_key.get(self.source.store_key_prefix().len()..).unwrap_or_default();
        CursorScope::Query(&self.full_range, self.order).encode_cursor(position)
    }

    /// Returns the key of the record to which a row refers; `None` if the row is outside the requested range.
    pub(super) fn record_key_of_row(&self, store_key: &Bytes) -> Option<RecordKey> {
        match self.source {
            _ if !self.next_range().contains(store_key) => None,
            RowSource::Items(_) => RecordKey::parse_store_key(store_key),
            RowSource::Index(_) => secondary_index::record_key_of_entry(store_key),
        }
    }

    /// Computes the entries that a record has in `index`, from the values that were read.
    pub(super) fn entries_of_record(
        &self,
        index: &IndexInfo,
        record: &RecordKey,
        got: &GetReply,
    ) -> RecordEntries {
        let values = got.siblings.iter().filter_map(|version| version.value.as_ref());
        let mut prefixes = BTreeMap::new();
        for term in values.flat_map(|value| secondary_index::extract_terms(index, value)) {
            let prefix = secondary_index::exact_term_key_prefix(index.id, &term);
            *prefixes.entry(prefix).or_default() |= self.interval.contains(&term);
        }
        let matching =
            prefixes.iter().filter_map(|(prefix, is_match)| bool::then_some(*is_match, prefix));
        let first = matching.min_by(|a, b| self.order.compare(a, b));
        let record_key = record.store_key();
        // A record with several terms in the range is a hit only in the first page that has one of them.
        let first_match = first
            .map(|prefix| Bytes::from([&prefix[..], &record_key].concat()))
            .filter(|entry| self.page_range.contains(entry));
        RecordEntries { prefixes, record_key, first_match }
    }
}

/// The index entries that the values of one record have.
#[derive(Debug)]
pub(super) struct RecordEntries {
    /// Each entry without `record_key`, and whether it has a term that the query asks for.
    prefixes: BTreeMap<Vec<u8>, bool>,
    record_key: Bytes,
    /// The first entry that the query asks for, unless it belongs to an earlier page.
    pub(super) first_match: Option<Bytes>,
}

impl RecordEntries {
    /// Decides whether a row of this record belongs into the page.
    pub(super) fn match_row(&self, store_key: &[u8]) -> RowMatchOutcome {
        let prefix = store_key.strip_suffix(&self.record_key[..]);
        match prefix.and_then(|prefix| self.prefixes.get(prefix)) {
            None => RowMatchOutcome::Stale,
            Some(true) if self.first_match.is_some() => RowMatchOutcome::Hit,
            Some(_) => RowMatchOutcome::Skip,
        }
    }

    /// Returns the first entry after `store_key` that is a hit.
    pub(super) fn match_after(&self, store_key: &[u8], order: ScanOrder) -> Option<Bytes> {
        let entries = self.prefixes.keys().map(|prefix| [&prefix[..], &self.record_key].concat());
        entries
            .filter(|entry| order.compare(entry, store_key).is_gt())
            .filter(|entry| self.match_row(entry) == RowMatchOutcome::Hit)
            .min_by(|a, b| order.compare(a, b))
            .map(Bytes::from)
    }
}

/// What a query does with a record that it has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowMatchOutcome {
    Hit,
    /// The record is deleted, out of range, or belongs to another page.
    Skip,
    /// The index entry is outdated: no live value has its term.
    Stale,
}

fn index_term_range(index: &IndexInfo, range: &QueryRange) -> Result<QueryInterval, ErrorBody> {
    let name = &index.name;
    if range.skipped {
        if [&range.eq, &range.prefix, &range.from, &range.to].into_iter().any(Option::is_some) {
            return Err(invalid_argument_error(
                "skipped values have no term; leave out eq, prefix, from and to",
            ));
        }
        let low = Bytes::from_static(secondary_index::SKIPPED_MARKER_TERM);
        return Ok(QueryInterval { low, high: None });
    }
    if index.kind == TermKind::Number && range.prefix.is_some() {
        return Err(invalid_argument_error(format!(
            "index {name:?} holds numbers and does not support prefix; use from and to"
        )));
    }
    let QueryInterval { low, high } = QueryInterval::from_conditions(range, |bound| {
        let term = secondary_index::encode_term(index.kind, bound).map(Bytes::from);
        term.ok_or_else(|| {
            invalid_argument_error(format!(
                "index {name:?} holds numbers; query it with a number, such as 42 or -0.5"
            ))
        })
    })?;
    // Exclude the markers, which sort last.
    let markers = Bytes::from_static(secondary_index::UNINDEXED_MARKER_TERM);
    Ok(QueryInterval {
        low: low.min(markers.clone()),
        high: high.into_iter().chain([markers]).min(),
    })
}

/// Returns the range of store keys that has all rows of an interval.
fn store_key_range(source: &RowSource, QueryInterval { low, high }: &QueryInterval) -> StoreRange {
    let prefix = source.store_key_prefix();
    let key_of = |bound: &[u8]| match source {
        RowSource::Items(_) => Bytes::from([&prefix, bound].concat()),
        RowSource::Index(index) => secondary_index::exact_term_key_prefix(index.id, bound).into(),
    };
    let is_cut = |high: &Bytes| {
        matches!(source, RowSource::Index(_)) && high.len() > secondary_index::TERM_BYTES_MAX
    };
    let end = match high {
        None => prefix_upper_bound(&prefix),
        Some(high) if is_cut(high) => prefix_upper_bound(&key_of(high)),
        Some(high) => key_of(high),
    };
    StoreRange { start: key_of(low), end }
}
