//! Computes and caches the secondary index entries of a record.
//!
//! A write needs the entries of its new state, and of each state that it may replace. A record therefore
//! caches its entries, and its successor reuses those of unchanged values. Each value is parsed only once
//! while its key is active or cached.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_model::storage::{RecordKey, secondary_index};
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
        indexes: &Arc<[IndexInfo]>,
        previous: Option<&Self>,
    ) -> BTreeSet<Bytes> {
        let Self::Present(stored) = self else {
            return BTreeSet::new();
        };
        let compute = || {
            let cached = previous.and_then(|previous| previous.cached_index_entries(indexes));
            let entries_of = |value: &Bytes| match cached.as_ref().and_then(|all| all.get(value)) {
                Some(entries) => entries.to_vec(),
                None => secondary_index::entries_of_value(indexes, key, value),
            };
            CachedIndexEntries {
                indexes: Arc::clone(indexes),
                by_value: sibling_values(stored).map(entries_of).collect(),
            }
        };
        let mut entries = Cow::Borrowed(stored.index_entries.get_or_init(compute));
        if entries.indexes != *indexes {
            entries = Cow::Owned(compute());
        }
        entries.by_value.iter().flatten().cloned().collect()
    }

    /// Returns the cached entries of each value.
    fn cached_index_entries(
        &self,
        indexes: &Arc<[IndexInfo]>,
    ) -> Option<BTreeMap<&Bytes, &[Bytes]>> {
        let Self::Present(stored) = self else {
            return None;
        };
        let cached = stored.index_entries.get().filter(|cached| cached.indexes == *indexes)?;
        Some(sibling_values(stored).zip(cached.by_value.iter().map(Vec::as_slice)).collect())
    }
}

fn sibling_values(stored: &StoredRecord) -> impl Iterator<Item = &Bytes> {
    let siblings = stored.record.version_set.siblings();
    siblings.filter_map(|(_, sibling)| sibling.value.as_ref())
}

impl Replica {
    /// Deletes an index entry that a query reported as stale, unless the local record needs it or is suspect.
    pub(super) fn drop_stale_index_entry(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        stale: Bytes,
        indexes: &Arc<[IndexInfo]>,
    ) {
        let needed = entry.latest.index_entries(&location.key, indexes, None);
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
