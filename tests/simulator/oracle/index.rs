//! Checks indexes. On disk, a built index has an entry for every stored term or marks its record as
//! unindexed, and eventually has no others. A query returns no false hit, and misses no value that a quorum
//! read must return, however many terms it has. The same holds for the list of skipped values.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::{
    format_gate::SKIPPED_INDEX_ENTRIES,
    limits::Limits,
    storage::{Table, secondary_index},
};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{Name, QueryReply};

use super::{
    CheckResult, Violation, exempt_if,
    query_pages::SentQuery,
    read_consistency::{LOST_DURING_READ, PendingRead},
};
use crate::{
    clients::{
        history::{IdReuse, OpIndex, index_of},
        index_terms,
    },
    world::World,
};

const DISK_GUARANTEE: &str = "index on disk (P1)";
const QUERY_GUARANTEE: &str = "index queries (P3)";

impl World {
    /// Returns the id of the index in the newest configuration, if there is one.
    pub(crate) fn index_id(&self) -> Option<u64> {
        let catalogue = Catalogue::from_bytes(&self.rings.newest().buckets).ok()?;
        Some(catalogue.find(self.options.bucket()).ok()?.info.indexes.first()?.id)
    }

    /// Returns the entries for the value of an operation, each with its term.
    fn entries(&self, id: u64, op: OpIndex) -> impl Iterator<Item = (&'static str, Bytes)> {
        let written = self.history.op(op);
        let record = &self.layout.record_keys[index_of(written.key)];
        let terms =
            self.history.terms(op, written.value_bytes).into_iter().filter(|_| !written.delete);
        terms.map(move |term| {
            let encoded =
                secondary_index::encode_term(self.options.data.term_kind, term.as_bytes());
            let encoded = encoded.expect("the terms of a run are of its kind");
            (term, secondary_index::entry_key(id, &encoded, record))
        })
    }

    /// Returns the entry that marks a key's value as skipped, if it needs one.
    fn skipped_entry(&self, id: u64, key: u32, value: Option<&Bytes>) -> Option<Bytes> {
        let record = &self.layout.record_keys[index_of(key)];
        index_terms::is_skipped(value?)
            .then(|| secondary_index::entry_key(id, secondary_index::SKIPPED_MARKER_TERM, record))
    }

    /// Returns the index entries that a node's records require, taking their terms from the history.
    fn needed_entries(&self, node: usize, id: u64) -> BTreeSet<Bytes> {
        let mut needed = BTreeSet::new();
        for (key, record) in (0..)
            .take(self.options.workload.keys)
            .filter_map(|key| Some((key, self.record(node, key)?)))
        {
            for (_, version) in record.version_set.siblings() {
                needed.extend(self.skipped_entry(id, key, version.value.as_ref()));
                let op = self.history.find_by_id(version.op.id);
                let op = op.filter(|op| {
                    version.value.is_some() && version.value == self.history.op(*op).value
                });
                needed.extend(
                    op.into_iter().flat_map(|op| self.entries(id, op)).map(|(_, entry)| entry),
                );
            }
        }
        needed
    }

    /// Checks that a node which has marked the index as built has all required entries.
    pub(crate) fn check_index_entries(&mut self, node: usize) {
        let disk = &self.processes[node].disk;
        let built = disk
            .synced(Table::Meta, secondary_index::META_BUILT_INDEXES_KEY)
            .map(|value| secondary_index::parse_built_indexes(&value));
        let Some(id) = built.and_then(|built| self.index_id().filter(|id| built.contains(id)))
        else {
            return;
        };
        let mut needed = self.needed_entries(node, id).into_iter();
        let has = |entry: &Bytes| disk.synced(Table::Index, entry).is_some();
        let is_missing = |entry: &Bytes| {
            !has(entry) && !unindexed_marker(id, entry).is_some_and(|marker| has(&marker))
        };
        if let Some(missing) = needed.find(is_missing) {
            let detail = format!("{} lacks the entry {missing:?}", self.processes[node].name);
            self.record_check(Err(Violation::new(DISK_GUARANTEE, self.now, detail)));
        }
    }

    /// Returns the index entries that match no stored value, as (node, entry).
    pub(crate) fn surplus_entries(&self) -> Vec<(usize, Bytes)> {
        let id = self.index_id();
        let is_of_other_index = |entry: &Bytes| {
            secondary_index::record_key_of_entry(entry).is_some_and(|key| {
                Some(key.bucket) == self.layout.document_bucket
                    || self.bulk_loads.oracle.retains(key.bucket.0)
            })
        };
        let may_lack_entries = self.options.limits.index_bytes_max
            < Limits::default().index_bytes_max
            || !SKIPPED_INDEX_ENTRIES.is_enabled_at_version(self.rings.newest().version);
        let mut surplus = Vec::new();
        for node in (0..self.processes.len()).filter(|node| !self.node_loss.dead.contains(node)) {
            let mut needed = id.map_or_default(|id| self.needed_entries(node, id));
            if let Some(id) = id.filter(|_| may_lack_entries) {
                needed
                    .extend(needed.clone().iter().filter_map(|entry| unindexed_marker(id, entry)));
            }
            let stored = self.processes[node].disk.keys(Table::Index).into_iter();
            surplus.extend(
                stored
                    .filter(|entry| !needed.contains(entry) && !is_of_other_index(entry))
                    .map(|entry| (node, entry)),
            );
        }
        surplus
    }

    /// Returns the index positions of an operation's terms that match a query. `value` differs from the
    /// operation's own value if a client has reused its id.
    fn positions(
        &self,
        query: &SentQuery,
        op: OpIndex,
        value: Option<&Bytes>,
    ) -> impl Iterator<Item = Bytes> {
        let range = &query.request.range;
        let written = self.history.op(op);
        let matching = if range.skipped {
            Vec::from_iter(self.skipped_entry(0, written.key, value))
        } else {
            let kind = self.options.data.term_kind;
            let matching =
                self.entries(0, op).filter(|(term, _)| index_terms::is_in_range(kind, range, term));
            matching.map(|(_, entry)| entry).collect()
        };
        matching.into_iter().map(|entry| entry.slice(size_of::<u64>()..))
    }

    /// Checks a page of an index query for false hits, misses and order.
    pub(super) fn check_index_hits(&mut self, query: &SentQuery, page: &QueryReply) -> CheckResult {
        let now = self.now;
        let violation = |problem: String| {
            Err(Violation::new(
                QUERY_GUARANTEE,
                now,
                format!("{problem}: {:?} = {page:?}", query.request),
            ))
        };
        let mut hits = BTreeSet::new();
        let mut last = None::<Bytes>;
        for item in &page.items {
            let name = Name::new(item.key.clone(), item.sort.clone());
            let read = query.reads.iter().find(|read| self.workload.name(read.key) == name);
            let Some(read) = read.filter(|read| hits.insert(read.key)) else {
                return violation(format!("{name:?} is there twice, or nobody has written it"));
            };
            self.check_item(read, item)?;
            let ops = item.siblings.iter().filter_map(|version| {
                Some((self.history.find(&version.op_id)?, version.value.as_ref()))
            });
            let is_next = |position: &Bytes| {
                query.page_covers(page, position)
                    && last.as_ref().is_none_or(|last| query.precedes(last, position))
            };
            let positions =
                ops.flat_map(|(op, value)| self.positions(query, op, value)).filter(is_next);
            last = if query.request.reverse { positions.max() } else { positions.min() };
            if last.is_none() {
                return violation(format!("{name:?} is a false hit, or out of order"));
            }
        }
        let mut others = query.reads.iter().filter(|read| !hits.contains(&read.key));
        match others.find(|read| self.must_be_in_page(query, page, &self.capped_to_ring(read))) {
            Some(read) => {
                let required: Vec<_> =
                    self.required_values(&self.capped_to_ring(read), |_| true).collect();
                violation(format!("key {} is missed, with {required:?}", read.key))
            }
            None => Ok(()),
        }
    }

    /// Returns whether a page must contain a key, because a required value has a term in the page's range.
    /// Excludes keys that an earlier page may have returned for another term.
    fn must_be_in_page(&self, query: &SentQuery, page: &QueryReply, read: &PendingRead) -> bool {
        let writes = self.history.dots[index_of(read.key)].values();
        let positions = |op: OpIndex| self.positions(query, op, self.history.op(op).value.as_ref());
        self.required_values(read, |op| {
            positions(op).any(|position| query.page_covers(page, &position))
        })
        .next()
        .is_some()
            && writes.flat_map(|op| positions(*op)).all(|position| query.is_after_cursor(&position))
            && !exempt_if(self.read_oracle.raced_with_loss(read), QUERY_GUARANTEE, LOST_DURING_READ)
    }

    /// Returns the writes matching `is_missing` that a read must see and that cannot have been replaced.
    pub(super) fn required_values(
        &self,
        read: &PendingRead,
        is_missing: impl Fn(OpIndex) -> bool,
    ) -> impl Iterator<Item = OpIndex> {
        let history = &self.history;
        let stands = move |op: OpIndex| {
            let least = history.op(op).timestamps.iter().min();
            let outranks = |other: &OpIndex| {
                *other != op
                    && least.is_some()
                    && least <= history.op(*other).timestamps.iter().max()
            };
            // A client that sends another value under the same id may have replaced the first.
            !history.op(op).may_vanish()
                && history.op(op).reuse != IdReuse::Applied
                && !history.was_seen(op)
                && !history.dots[index_of(read.key)].values().any(outranks)
        };
        let known = read.frontier.iter().chain(read.lww_frontier.iter().map(|(_, known)| known));
        known
            .filter(move |known| {
                is_missing(known.op)
                    && stands(known.op)
                    && self.read_oracle.must_see(read.key, read.r, known)
            })
            .map(|known| known.op)
    }
}

/// Returns the marker that may stand for an entry.
fn unindexed_marker(id: u64, entry: &Bytes) -> Option<Bytes> {
    let record = secondary_index::record_key_of_entry(entry)?;
    Some(secondary_index::entry_key(id, secondary_index::UNINDEXED_MARKER_TERM, &record))
}

/// Reports entries that neither queries nor the sweep have removed.
pub(crate) fn stale_entries_remain(surplus: &[(usize, Bytes)], at: u64) -> Violation {
    let detail = format!("{} stale entries stay, such as {:?}", surplus.len(), surplus.first());
    Violation::new(DISK_GUARANTEE, at, detail)
}
