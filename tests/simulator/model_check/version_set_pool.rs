//! Interns version sets, and memoizes the operations on them.
//!
//! Histories share nearly all their version sets. Referring to them by id keeps states small, comparable and
//! cheap to copy. The operations are pure and often repeated, so each result is computed only once.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasherDefault, Hasher},
};

use quorate_model::{
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::VersionSet,
};
use xxhash_rust::xxh3::xxh3_128;

/// The cache key tag for merges. Coordinating a write and receiving a state use other tags.
const MERGE_TAG: u8 = u8::MAX;

/// A set of writes as a bit mask: bit i stands for write number i.
pub(super) type WriteSet = u8;

/// The number of a version set in the pool. Zero means that the key is absent.
pub(super) type PoolId = u32;

/// A version set, and the writes that it includes according to the model.
#[derive(Debug)]
pub(super) struct PoolEntry {
    pub(super) version_set: VersionSet,
    pub(super) writes: WriteSet,
    /// The writes whose values are live.
    pub(super) live: WriteSet,
    /// True if one write has two versions.
    pub(super) has_duplicate: bool,
}

/// The result of a step: the key's new versions and version vector, the writes that they include, and
/// whether the node started a new actor epoch.
pub(super) type StepResult = (VersionSet, WriteSet, bool);

/// A map whose keys are hashes already.
type PrehashedMap<T> = HashMap<u128, T, BuildHasherDefault<IdentityHasher>>;

/// All distinct version sets that the search has produced, each stored once.
#[derive(Debug, Default)]
pub(super) struct Pool {
    entries: Vec<PoolEntry>,
    ids: PrehashedMap<PoolId>,
    cache: PrehashedMap<Option<(PoolId, bool)>>,
}

impl Pool {
    pub(super) fn get(&self, id: PoolId) -> Option<&PoolEntry> {
        let index = usize::try_from(id).expect("ids fit").checked_sub(1)?;
        Some(&self.entries[index])
    }

    pub(super) fn version_set(&self, id: PoolId) -> Option<&VersionSet> {
        self.get(id).map(|known| &known.version_set)
    }

    /// Returns the writes that a version set includes; empty if there is no version set.
    pub(super) fn writes(&self, id: PoolId) -> WriteSet {
        self.get(id).map_or(0, |known| known.writes)
    }

    /// Returns the result of `compute`, from the cache if possible. The result must depend only on
    /// these version sets and numbers.
    pub(super) fn memoize(
        &mut self,
        from: [PoolId; 2],
        and: [u8; 8],
        compute: impl FnOnce(&Self) -> Option<StepResult>,
    ) -> Option<(PoolId, bool)> {
        let [a, b] = from.map(u64::from);
        let name = [a << 32 | b, u64::from_le_bytes(and)];
        let name = xxh3_128(name.map(u64::to_le_bytes).as_flattened());
        if let Some(made) = self.cache.get(&name) {
            return *made;
        }
        let made = compute(self);
        let made = made.map(|(version_set, writes, epoch)| (self.add(version_set, writes), epoch));
        self.cache.insert(name, made);
        made
    }

    /// Merges two version sets. `None` if two writes have the same dot.
    pub(super) fn merge(&mut self, one: PoolId, other: PoolId) -> Option<PoolId> {
        if one == 0 || other == 0 || one == other {
            return Some(one.max(other));
        }
        let merged = self.memoize([one, other], [MERGE_TAG; 8], |pool| {
            let mut union = pool.version_set(one)?.clone();
            let theirs = pool.version_set(other)?;
            if !union.reused_dots(theirs).is_empty() {
                return None;
            }
            union.merge(theirs);
            Some((union, pool.writes(one) | pool.writes(other), false))
        });
        merged.map(|(id, _)| id)
    }

    fn add(&mut self, version_set: VersionSet, writes: WriteSet) -> PoolId {
        let record = Record::from_version_set(version_set);
        let bytes = format::encode(&RecordKey::token_lower_bound(0), &record);
        let hash = xxh3_128(&bytes) ^ u128::from(writes);
        let next = PoolId::try_from(self.entries.len() + 1).expect("fewer than 2^32 entries");
        let id = *self.ids.entry(hash).or_insert(next);
        if id == next {
            let mut live = 0;
            let mut met = 0;
            let mut has_duplicate = false;
            for (_, version) in record.version_set.siblings() {
                let write = 1 << version.op.id;
                has_duplicate |= met & write != 0;
                met |= write;
                live |= if version.value.is_some() { write } else { 0 };
            }
            self.entries.push(PoolEntry {
                version_set: record.version_set,
                writes,
                live,
                has_duplicate,
            });
        }
        id
    }
}

/// A set of numbers that are already hashes.
pub(super) type PrehashedSet = HashSet<u64, BuildHasherDefault<IdentityHasher>>;

/// A hasher for keys that are hashes already: it takes some of their bits.
#[derive(Debug, Default)]
pub(super) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        unreachable!("only numbers are hashed here, not {} bytes", bytes.len());
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = number;
    }

    fn write_u128(&mut self, number: u128) {
        let bytes = number.to_le_bytes();
        self.0 = u64::from_le_bytes(*bytes.first_chunk().expect("half of it"));
    }
}
