//! Compaction keeps a counter small. It replaces the subtotals of retired actors, and old corrections for
//! duplicate increments, with one sum per TTL window: the *base*.
//!
//! The owners need to agree only on the compacted part, so increments can continue meanwhile.

use quorate_ring::NodeUuid;
use xxhash_rust::xxh3::Xxh3;

use super::{
    duplicates::{DuplicateEntry, feed_entry_to_hasher},
    state::{CompactedBase, CompactionRound, Counter, Subtotal, TtlWindowSums},
};
use crate::{sorted_set::SortedSet, versions::dot::Actor};

impl Counter {
    /// A cheap test of whether the counter may need compaction once its entries are old enough.
    pub fn may_need_compaction(&self) -> bool {
        self.subtotals.len() > 1 || !self.duplicates.is_empty()
    }

    /// True if [`Self::propose_compaction`] will find work for these `owners` once the entries are old
    /// enough.
    pub fn has_compaction_work(&self, owners: &[NodeUuid]) -> bool {
        // Each owner's newest subtotal is still in use, and cannot be compacted.
        let open = owners.iter().filter_map(|owner| self.newest_actor_of_data_dir(*owner));
        !self.duplicates.is_empty() || open.count() < self.subtotals.len()
    }

    /// Returns the newest actor of the data directory `uuid` that has a subtotal in this counter.
    #[must_use]
    pub fn newest_actor_of_data_dir(&self, uuid: NodeUuid) -> Option<Actor> {
        let mut own =
            self.subtotals.range(Actor { uuid, epoch: 0 }..=Actor { uuid, epoch: u64::MAX });
        own.next_back().map(|(actor, _)| *actor)
    }

    /// Proposes a base that compacts all entries up to `upto_ms` (Unix ms); the caller sets its round.
    /// `owners` are the data directories of the key's owners. `None` if there is nothing to compact.
    #[must_use]
    pub fn propose_compaction(&self, owners: &[NodeUuid], upto_ms: u64) -> Option<CompactedBase> {
        let upto_ms = upto_ms.max(self.base.upto_ms);
        let is_open = |actor: Actor| {
            owners.contains(&actor.uuid) && self.newest_actor_of_data_dir(actor.uuid) == Some(actor)
        };
        let actors = self.idle_actors(upto_ms).filter(|actor| !is_open(*actor)).collect();
        let mut base = CompactedBase { actors, upto_ms, ..CompactedBase::default() };
        base.sums = self.sums_to_compact(&base)?;
        let is_new = !base.actors.is_empty() || self.duplicates_to_compact(&base).next().is_some();
        is_new.then_some(base)
    }

    /// Returns the actors whose increments and duplicate entries are no newer than `upto_ms`, ascending.
    fn idle_actors(&self, upto_ms: u64) -> impl Iterator<Item = Actor> {
        let newer = self.duplicates.iter().filter(|(_, duplicate)| upto_ms < duplicate.at_ms);
        let busy: SortedSet<Actor> =
            newer.flat_map(|(_, duplicate)| duplicate.dots).map(|dot| dot.actor).collect();
        let old = self
            .subtotals
            .iter()
            .filter(move |(_, subtotal)| subtotal.last_increment_ms() <= upto_ms);
        old.map(|(actor, _)| *actor).filter(move |actor| !busy.contains(actor))
    }

    fn subtotals_to_compact<'a>(
        &'a self,
        base: &'a CompactedBase,
    ) -> impl Iterator<Item = &'a Subtotal> {
        base.actors.iter().filter_map(|actor| self.subtotals.get(actor))
    }

    /// Returns the sums of all that `base` replaces. `None` if one of them does not fit in 64 bits.
    fn sums_to_compact(&self, base: &CompactedBase) -> Option<TtlWindowSums> {
        let sums = self.sums_by_ttl_window(self.subtotals_to_compact(base), base.upto_ms);
        sums.into_iter().map(|(end, sum)| Some((end, sum.try_into().ok()?))).collect()
    }

    fn duplicates_to_compact(&self, base: &CompactedBase) -> impl Iterator<Item = DuplicateEntry> {
        let duplicates = self.duplicates.iter();
        duplicates.filter(|(_, duplicate)| duplicate.at_ms <= base.upto_ms)
    }

    /// Hashes the subtotals and duplicates that `base` replaces. `None` if this state does not match `base`.
    #[must_use]
    pub fn compaction_input_hash(&self, base: &CompactedBase) -> Option<u128> {
        let idle: SortedSet<Actor> = self.idle_actors(base.upto_ms).collect();
        let sums = self.sums_to_compact(base)?;
        if !base.actors.iter().all(|actor| idle.contains(actor)) || sums != base.sums {
            return None;
        }
        let mut hash = Xxh3::new();
        hash_compaction_round(&mut hash, self.base.round);
        self.subtotals_to_compact(base).for_each(|subtotal| hash_subtotal(&mut hash, subtotal));
        self.duplicates_to_compact(base)
            .for_each(|entry| feed_entry_to_hasher(&entry, |part| hash.update(part)));
        Some(hash.digest128())
    }

    /// Applies the compaction that the owners agreed on. Returns false unless this state last voted for it.
    pub fn commit_compaction(&mut self, base: CompactedBase) -> bool {
        let is_promised = self.voted_round == base.round;
        if is_promised {
            self.merge(&Self { base, ..Self::default() });
        }
        is_promised
    }

    /// Hashes the whole state. A subtotal's dot determines its increments and expiry, so these are skipped.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut hash = Xxh3::new();
        for (actor, subtotal) in &self.subtotals {
            hash_actor(&mut hash, *actor);
            hash_subtotal(&mut hash, subtotal);
        }
        hash.update(self.duplicates.canonical_bytes_for_hash());
        for round in [self.base.round, self.voted_round, self.base_deleted] {
            hash_compaction_round(&mut hash, round);
        }
        hash.update(&self.deleted_ms.to_le_bytes());
        hash.update(&self.expired_until.0.to_le_bytes());
        hash.digest()
    }
}

fn hash_compaction_round(hash: &mut Xxh3, round: CompactionRound) {
    hash.update(&round.epoch.to_le_bytes());
    hash.update(&round.number.to_le_bytes());
}

fn hash_actor(hash: &mut Xxh3, actor: Actor) {
    hash.update(&actor.uuid.get().to_le_bytes());
    hash.update(&actor.epoch.to_le_bytes());
}

fn hash_subtotal(hash: &mut Xxh3, subtotal: &Subtotal) {
    hash.update(&subtotal.current.n.to_le_bytes());
    hash.update(&subtotal.deleted.n.to_le_bytes());
}
