//! Folding keeps a counter small: old duplicates, and the shards of actors that have ended, become one sum
//! for each window.
//!
//! The owners agree only on that *part*. The rest of the counter may change all the time.

use quorate_ring::NodeUuid;
use xxhash_rust::xxh3::Xxh3;

use super::state::{CompactedBase, CompactionRound, Counter, Increment, IncrementCopies, Shard};
use crate::model::versions::dot::Actor;

impl Counter {
    /// True if there may be something to fold, once it is old enough.
    pub(crate) fn may_compact(&self) -> bool {
        self.shards.len() > 1 || !self.duplicates.is_empty()
    }

    /// True if [`propose_compaction`](Self::propose_compaction) will find something to fold for these `owners`, once it is old.
    pub(crate) fn has_compactable_part(&self, owners: &[NodeUuid]) -> bool {
        // Each owner keeps its newest shard open.
        let open = owners
            .iter()
            .filter_map(|owner| self.newest_actor_of(*owner));
        !self.duplicates.is_empty() || open.count() < self.shards.len()
    }

    /// Returns the actor under which a data directory goes on counting, if it has a shard.
    #[must_use]
    pub fn newest_actor_of(&self, uuid: NodeUuid) -> Option<Actor> {
        self.shards
            .keys()
            .rfind(|actor| actor.uuid == uuid)
            .copied()
    }

    /// Returns the base that would fold all that is not newer than `upto_ms`, without its round. `owners`
    /// are the data directories of the key's owners. `None` if there is nothing to fold.
    #[must_use]
    pub fn propose_compaction(&self, owners: &[NodeUuid], upto_ms: u64) -> Option<CompactedBase> {
        let upto_ms = upto_ms.max(self.base.upto_ms);
        let is_open = |actor: Actor| {
            owners.contains(&actor.uuid) && self.newest_actor_of(actor.uuid) == Some(actor)
        };
        let mut actors: Vec<Actor> = self.shards.keys().copied().collect();
        actors.retain(|actor| !is_open(*actor) && self.is_shard_idle(*actor, upto_ms));
        let mut base = CompactedBase {
            actors,
            upto_ms,
            ..CompactedBase::default()
        };
        base.sums = self.sums_by_window(
            self.compacted_shards(&base),
            self.compacted_duplicates(&base),
        );
        let is_new = !base.actors.is_empty() || self.compacted_duplicates(&base).next().is_some();
        is_new.then_some(base)
    }

    /// True if there is such a shard, and neither it nor a duplicate about it is newer than `upto_ms`.
    fn is_shard_idle(&self, actor: Actor, upto_ms: u64) -> bool {
        let mut newer = self
            .duplicates
            .values()
            .filter(|duplicate| upto_ms < duplicate.at_ms);
        let shard = self.shards.get(&actor);
        shard.is_some_and(|shard| shard.last_increment_ms() <= upto_ms)
            && !newer.any(|duplicate| duplicate.dots.iter().any(|dot| dot.actor == actor))
    }

    fn compacted_shards<'a>(&'a self, base: &'a CompactedBase) -> impl Iterator<Item = &'a Shard> {
        base.actors
            .iter()
            .filter_map(|actor| self.shards.get(actor))
    }

    fn compacted_duplicates<'a>(
        &'a self,
        base: &'a CompactedBase,
    ) -> impl Iterator<Item = (&'a Increment, &'a IncrementCopies)> {
        let duplicates = self.duplicates.iter();
        duplicates.filter(|(_, duplicate)| duplicate.at_ms <= base.upto_ms)
    }

    /// Returns a hash of the part that `base` folds. `None` if this state cannot fold it.
    #[must_use]
    pub fn compacted_part_hash(&self, base: &CompactedBase) -> Option<u128> {
        let is_idle = |actor: &Actor| self.is_shard_idle(*actor, base.upto_ms);
        let sums =
            self.sums_by_window(self.compacted_shards(base), self.compacted_duplicates(base));
        if !base.actors.iter().all(is_idle) || sums != base.sums {
            return None;
        }
        let mut hash = Xxh3::new();
        hash_round(&mut hash, self.base.round);
        self.compacted_shards(base)
            .for_each(|shard| hash_shard(&mut hash, shard));
        self.compacted_duplicates(base)
            .for_each(|duplicate| hash_duplicate(&mut hash, duplicate));
        Some(hash.digest128())
    }

    /// Takes over the base that the owners have agreed on, if this state's last vote was for it.
    pub fn commit_compaction(&mut self, base: CompactedBase) -> bool {
        let is_promised = self.voted_round == base.round;
        if is_promised {
            self.merge(&Self {
                base,
                ..Self::default()
            });
        }
        is_promised
    }

    /// Returns a hash of the whole state. The dot of a shard stands for its list and its end.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut hash = Xxh3::new();
        for (actor, shard) in &self.shards {
            hash_actor(&mut hash, *actor);
            hash_shard(&mut hash, shard);
        }
        self.duplicates
            .iter()
            .for_each(|duplicate| hash_duplicate(&mut hash, duplicate));
        for round in [self.base.round, self.voted_round, self.base_deleted] {
            hash_round(&mut hash, round);
        }
        hash.update(&self.deleted_ms.to_le_bytes());
        hash.update(&self.expired_until.0.to_le_bytes());
        hash.digest()
    }
}

fn hash_round(hash: &mut Xxh3, round: CompactionRound) {
    hash.update(&round.epoch.to_le_bytes());
    hash.update(&round.number.to_le_bytes());
}

fn hash_actor(hash: &mut Xxh3, actor: Actor) {
    hash.update(&actor.uuid.get().to_le_bytes());
    hash.update(&actor.epoch.to_le_bytes());
}

fn hash_shard(hash: &mut Xxh3, shard: &Shard) {
    hash.update(&shard.current.n.to_le_bytes());
    hash.update(&shard.deleted.n.to_le_bytes());
}

fn hash_duplicate(hash: &mut Xxh3, (increment, duplicate): (&Increment, &IncrementCopies)) {
    hash.update(&increment.op.to_bytes());
    for dot in &duplicate.dots {
        hash_actor(hash, dot.actor);
        hash.update(&dot.n.to_le_bytes());
    }
}
