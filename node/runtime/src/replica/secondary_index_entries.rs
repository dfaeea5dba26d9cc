//! Computes and caches the secondary index entries of a record.
//!
//! A write needs the entries of its new state, and of each state that it may replace. A record therefore
//! caches its entries, and its successor reuses those of unchanged values. Each value is parsed only once
//! while its key is active or cached.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey,
    secondary_index::{self, IndexRules},
};
use quorate_wire::IndexInfo;

use super::{
    Replica,
    key_job::ActiveKey,
    local_record::{CachedIndexEntries, LocalRecord, StoredRecord},
    record_location::Location,
};

impl LocalRecord {
    /// Returns the index entries of all values, including expired ones. Reuses the entries that are cached in
    /// `previous`, an earlier state of the key, for unchanged values.
    pub fn index_entries(
        &self,
        key: &RecordKey,
        rules: &IndexRules,
        previous: Option<&Self>,
    ) -> BTreeSet<Bytes> {
        let Self::Present(stored) = self else {
            return BTreeSet::new();
        };
        let compute = || {
            let bytes_per_value = rules.bytes_per_value(sibling_values(stored).count());
            let cached = previous.and_then(|old| old.cached_index_entries(rules, bytes_per_value));
            let entries_of = |value: &Bytes| match cached.as_ref().and_then(|all| all.get(value)) {
                Some(entries) => entries.to_vec(),
                None => rules.entries_of_value(key, value, bytes_per_value),
            };
            CachedIndexEntries {
                rules: rules.clone(),
                bytes_per_value,
                by_value: sibling_values(stored).map(entries_of).collect(),
            }
        };
        let mut entries = Cow::Borrowed(stored.index_entries.get_or_init(compute));
        if entries.rules != *rules {
            entries = Cow::Owned(compute());
        }
        entries.by_value.iter().flatten().cloned().collect()
    }

    /// Returns the entries, without their record key, that all terms of the values would have in an index.
    /// Unlike the entries, these are never replaced by a marker.
    pub fn term_prefixes(&self, index: &IndexInfo) -> BTreeSet<Vec<u8>> {
        let values = self.stored().into_iter().flat_map(|stored| sibling_values(stored));
        let terms = values.flat_map(|value| secondary_index::extract_terms(index, value));
        terms.map(|term| secondary_index::exact_term_key_prefix(index.id, &term)).collect()
    }

    /// Returns the cached entries of each value, if they are also right for a limit of `bytes_per_value`.
    fn cached_index_entries(
        &self,
        rules: &IndexRules,
        bytes_per_value: usize,
    ) -> Option<BTreeMap<&Bytes, &[Bytes]>> {
        let Self::Present(stored) = self else {
            return None;
        };
        let cached = stored.index_entries.get().filter(|cached| cached.rules == *rules)?;
        let is_valid = |(_, entries): &(_, &[Bytes])| {
            cached.bytes_per_value == bytes_per_value
                || secondary_index::are_complete_within(entries, bytes_per_value)
        };
        let by_value = sibling_values(stored).zip(cached.by_value.iter().map(Vec::as_slice));
        Some(by_value.filter(is_valid).collect())
    }
}

fn sibling_values(stored: &StoredRecord) -> impl Iterator<Item = &Bytes> {
    let siblings = stored.record.version_set.siblings();
    siblings.filter_map(|(_, sibling)| sibling.value.as_ref())
}

impl Replica {
    /// True if a job or a write of this record is in progress.
    pub fn is_key_busy(&self, key: &RecordKey) -> bool {
        self.active_keys.contains_key(&key.into())
    }

    /// Deletes an index entry that a query reported as stale, unless the local record needs it or is suspect.
    /// The same batch writes all entries of the record, so a marker is replaced by those that it stood for.
    pub(super) fn drop_stale_index_entry(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        stale: Bytes,
        rules: &IndexRules,
    ) {
        let mut needed = entry.latest.index_entries(&location.key, rules, None);
        // A marked record keeps the earlier entries of its terms.
        let prefix = stale.strip_suffix(&location.key.store_key()[..]).unwrap_or_default();
        let has_term = |index: &IndexInfo| {
            needed.contains(&secondary_index::unindexed_marker(index.id, &location.key))
                && entry.latest.term_prefixes(index).contains(prefix)
        };
        if rules.indexes.iter().any(has_term) {
            needed.insert(stale.clone());
        }
        if !entry.latest.may_lack_writes() && !needed.contains(&stale) {
            self.store_latest_state(
                io_ids,
                entry,
                location,
                Some(secondary_index::delete_entry(stale)),
                <_>::default(),
            );
        }
    }
}
