//! Keeps the entries of secondary indexes in step with the records, in the records' own batches.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_wire::BucketInfo;

use super::{Replica, held::Held, job::ActiveKey, location::Location};
use crate::storage::{BucketId, Write, index};

impl Replica {
    /// Sets the indexes whose entries all later writes keep.
    pub(crate) fn set_indexed(&mut self, indexed: BTreeMap<BucketId, Arc<BucketInfo>>) {
        self.indexed = indexed;
    }

    fn entries_of(&self, location: &Location, held: &Held) -> BTreeSet<Bytes> {
        let bucket = self.indexed.get(&location.key.bucket);
        match bucket.zip(held.version_set()) {
            Some((bucket, state)) if !location.is_hint() => {
                index::entries(&bucket.indexes, &location.key, state)
            }
            Some(_) | None => BTreeSet::new(),
        }
    }

    /// Adds the writes of entries to the batch that stores a key's latest state.
    ///
    /// The batch puts all entries of that state, because a full disk may refuse any earlier write. For the
    /// same reason it deletes the other entries of every state that the disk may hold. A suspect record
    /// keeps them: they may belong to versions that it has lost.
    pub(super) fn write_entries(
        &self,
        entry: &ActiveKey,
        location: &Location,
        writes: &mut Vec<Write>,
    ) {
        let new = self.entries_of(location, &entry.latest);
        let earlier = entry
            .writes
            .iter()
            .map(|write| &write.state)
            .chain([&entry.durable]);
        let earlier = earlier.filter(|_| !entry.latest.is_suspect());
        let old: BTreeSet<Bytes> = earlier
            .flat_map(|held| self.entries_of(location, held))
            .collect();
        writes.extend(old.difference(&new).cloned().map(index::delete));
        writes.extend(new.into_iter().map(index::put));
    }

    /// Deletes an entry that a query has found stale, unless this replica's own record has its term.
    pub(super) fn unindex(
        &mut self,
        tickets: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        stale: Bytes,
    ) {
        if !entry.latest.is_suspect() && !self.entries_of(location, &entry.latest).contains(&stale)
        {
            self.store(
                tickets,
                entry,
                location,
                Some(index::delete(stale)),
                <_>::default(),
            );
        }
    }
}
