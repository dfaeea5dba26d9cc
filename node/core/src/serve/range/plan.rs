//! Checks a query, and turns its range and its cursor into a range of store keys.

use bytes::Bytes;
use quorate_wire::{
    ErrorBody, ErrorCode, GetReply, IndexInfo, QueryRequest, Range, Source, TermKind,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    cluster::buckets::Bucket,
    message::query::RowSource,
    model::key::{past_prefix, successor},
    runtime::context::Cx,
    serve::{
        KEYS_PAGE_MAX,
        get::{self, plain::ReadRules},
        validate::{check_sort_key, invalid, locate, not_sorted},
    },
    storage::{RecordKey, index},
};

/// A range of sort keys or terms.
#[derive(Debug, Default)]
struct Interval {
    /// Included.
    low: Bytes,
    /// Excluded; `None` for no end.
    high: Option<Bytes>,
}

impl Interval {
    /// Returns the interval that meets all conditions. `read` turns a bound into a sort key or term.
    fn of(
        range: &Range,
        read: impl Fn(&Bytes) -> Result<Bytes, ErrorBody>,
    ) -> Result<Self, ErrorBody> {
        let read = |bound: &Option<Bytes>| bound.as_ref().map(&read).transpose();
        let eq = read(&range.eq)?;
        let prefix = read(&range.prefix)?;
        let from = read(&range.from)?;
        let to = read(&range.to)?;
        if to.is_some() && from > to {
            return Err(invalid(
                "from lies after to; from is the lower bound in both directions",
            ));
        }
        let past = prefix
            .as_deref()
            .map(past_prefix)
            .filter(|past| !past.is_empty());
        Ok(Self {
            high: [eq.as_deref().map(successor), past, to]
                .into_iter()
                .flatten()
                .min(),
            low: eq.max(prefix).max(from).unwrap_or_default(),
        })
    }

    fn contains(&self, term: &[u8]) -> bool {
        self.low <= term && self.high.as_ref().is_none_or(|high| term < &high[..])
    }
}

/// A valid query, and the part of its range that is left.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) bucket: Bucket,
    pub(super) source: RowSource,
    pub(super) index: Option<IndexInfo>,
    pub(super) rules: ReadRules,
    pub(super) reverse: bool,
    pub(super) limit: usize,
    /// The lowest store key that is left, and the one after the highest.
    pub(super) left: (Bytes, Bytes),
    /// What was left when this page began.
    begun: (Bytes, Bytes),
    wanted: Interval,
    /// The beginning of the store keys of all rows.
    prefix: Bytes,
    /// A hash of the source, the range and the direction. It binds a cursor to this query.
    identity: u64,
}

impl Plan {
    pub(super) fn of(cx: &Cx<'_>, request: &QueryRequest) -> Result<Self, ErrorBody> {
        let limit = request.limit;
        if limit == 0 || limit > KEYS_PAGE_MAX {
            return Err(invalid(format!(
                "limit is 1 to {KEYS_PAGE_MAX}, not {limit}"
            )));
        }
        let bucket = cx.cluster.catalogue.find(&request.bucket)?;
        let (source, index, wanted) = match &request.source {
            Source::Items(_) if !bucket.info.sorted => return Err(not_sorted(&bucket)),
            Source::Items(_) if request.range.skipped => {
                return Err(invalid(
                    "skipped is for an index; a collection skips nothing",
                ));
            }
            Source::Items(key) => {
                let (_, collection) = locate(cx, &request.bucket, key, &[])?;
                let read = |bound: &Bytes| check_sort_key(bound).map(|()| bound.clone());
                (
                    RowSource::Items(collection),
                    None,
                    Interval::of(&request.range, read)?,
                )
            }
            Source::Index(name) => {
                let index = bucket.index(name)?.clone();
                let wanted = terms(&index, &request.range)?;
                (RowSource::Index(index.id), Some(index), wanted)
            }
        };
        let prefix = source.prefix();
        let mut rules = get::rules(cx, &bucket, request.r, None)?;
        // Fallbacks have only recent writes, so their answers say nothing about a range.
        rules.sloppy = false;
        let left = store_keys(&source, &wanted);
        let parts = [&prefix, &left.0, &left.1].into_iter();
        let identity = parts.fold(request.reverse.into(), |seed, part| {
            xxh3_64_with_seed(part, seed)
        });
        let mut plan = Self {
            bucket,
            source,
            index,
            rules,
            reverse: request.reverse,
            limit: limit as usize,
            begun: left.clone(),
            left,
            wanted,
            prefix,
            identity,
        };
        if !request.cursor.is_empty() {
            let place = request
                .cursor
                .split_last_chunk::<8>()
                .map(|(place, _)| place);
            let place = place.filter(|place| plan.cursor(place) == request.cursor);
            plan.pass(place.ok_or_else(|| {
                invalid(
                    "the cursor is damaged, or belongs to another query; begin again without it",
                )
            })?);
            plan.begun = plan.left.clone();
        }
        Ok(plan)
    }

    /// Fails if the bucket or the index has been dropped since the query began.
    pub(super) fn check_exists(&self, cx: &Cx<'_>) -> Result<(), ErrorBody> {
        let now = cx.cluster.catalogue.find(&self.bucket.info.name)?;
        let index = self
            .index
            .as_ref()
            .map(|index| now.index(&index.name))
            .transpose()?;
        if now.id != self.bucket.id || index != self.index.as_ref() {
            let message = "the bucket or the index was dropped and created again during the query";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        Ok(())
    }

    /// Returns the cursor for what follows a place.
    pub(super) fn cursor(&self, place: &[u8]) -> Bytes {
        let check = xxh3_64_with_seed(place, self.identity);
        [place, &check.to_le_bytes()].concat().into()
    }

    /// Takes a place, and all that comes before it, out of the range that is left.
    pub(super) fn pass(&mut self, place: &[u8]) {
        let key = self.store_key(place);
        let (start, end) = &mut self.left;
        if self.reverse {
            *end = key.min(end.clone());
        } else {
            *start = successor(&key).max(start.clone());
        }
    }

    pub(super) fn store_key(&self, place: &[u8]) -> Bytes {
        [&self.prefix, place].concat().into()
    }

    /// Returns the record that the row at a place stands for.
    pub(super) fn record_at(&self, place: &[u8]) -> Option<RecordKey> {
        match self.source {
            RowSource::Items(_) => RecordKey::parse(&self.store_key(place)),
            RowSource::Index(_) => index::record_of(&self.store_key(place)),
        }
    }

    /// Decides whether the record that was read for a row belongs into the page.
    pub(super) fn judge(&self, place: &[u8], record: &RecordKey, got: &GetReply) -> Verdict {
        let Some(index) = &self.index else {
            return if got.siblings.is_empty() {
                Verdict::Passed
            } else {
                Verdict::Hit
            };
        };
        let values = got
            .siblings
            .iter()
            .filter_map(|version| version.value.as_ref());
        let entry_of = |term: Vec<u8>| {
            (
                index::entry(index.id, &term, record),
                self.wanted.contains(&term),
            )
        };
        let entries: Vec<_> = values
            .flat_map(|value| index::terms(index, value))
            .map(entry_of)
            .collect();
        let this = self.store_key(place);
        if entries.iter().all(|(entry, _)| *entry != this) {
            return Verdict::Stale;
        }
        // A record with several terms in the range is a hit only in the first page that has one of them.
        let mut wanted = entries
            .iter()
            .filter_map(|(entry, is_wanted)| is_wanted.then_some(entry));
        let is_new = wanted
            .clone()
            .all(|entry| (&self.begun.0..&self.begun.1).contains(&entry));
        if is_new && wanted.any(|entry| *entry == this) {
            Verdict::Hit
        } else {
            Verdict::Passed
        }
    }
}

/// What a query does with a record that it has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Hit,
    /// The record is not for this page.
    Passed,
    /// No live value has the term of the entry.
    Stale,
}

fn terms(index: &IndexInfo, range: &Range) -> Result<Interval, ErrorBody> {
    let name = &index.name;
    let skipped = Bytes::from_static(index::SKIPPED);
    if range.skipped {
        if [&range.eq, &range.prefix, &range.from, &range.to]
            .into_iter()
            .any(Option::is_some)
        {
            return Err(invalid(
                "skipped values have no term; leave out eq, prefix, from and to",
            ));
        }
        return Ok(Interval {
            low: skipped,
            high: None,
        });
    }
    if index.kind == TermKind::Number && range.prefix.is_some() {
        return Err(invalid(format!(
            "index {name:?} has numbers, which have no prefix; use from and to"
        )));
    }
    let Interval { low, high } = Interval::of(range, |bound| {
        let term = index::term(index.kind, bound).map(Bytes::from);
        term.ok_or_else(|| {
            invalid(format!(
                "index {name:?} has numbers; ask for one, such as 42 or -0.5"
            ))
        })
    })?;
    // No range reaches the entries of skipped values.
    Ok(Interval {
        low: low.min(skipped.clone()),
        high: high.into_iter().chain([skipped]).min(),
    })
}

/// Returns the range of store keys that has all rows of an interval.
fn store_keys(source: &RowSource, Interval { low, high }: &Interval) -> (Bytes, Bytes) {
    let prefix = source.prefix();
    let key_of = |bound: &[u8]| match source {
        RowSource::Items(_) => Bytes::from([&prefix, bound].concat()),
        RowSource::Index(id) => index::term_prefix(*id, bound).into(),
    };
    let is_cut =
        |high: &Bytes| matches!(source, RowSource::Index(_)) && high.len() > index::TERM_BYTES_MAX;
    let end = match high {
        None => past_prefix(&prefix),
        Some(high) if is_cut(high) => past_prefix(&key_of(high)),
        Some(high) => key_of(high),
    };
    (key_of(low), end)
}
