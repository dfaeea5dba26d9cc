//! Version vectors, which record the highest counter seen from each actor (Parker et al., 1983). The
//! Dynamo paper calls them vector clocks.
//!
//! Entries are kept in a sorted list, because nearly every key has only one to four actors. Unlike
//! Dynamo, Quorate does not truncate long vectors: without an entry, a stale replica could resurrect
//! the versions that it covered. Only garbage collection removes entries, after all owners have agreed
//! (see `gc`).

use std::cmp::{Ordering, Reverse};

use quorate_ring::NodeUuid;

use super::dot::{Actor, Dot};

/// A version vector. It covers the dot (a, n) if its entry for `a` is at least n.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct VersionVector {
    /// Each actor with its counter, strictly ascending by actor. No counter is zero.
    entries: Vec<(Actor, u64)>,
}

impl VersionVector {
    /// A version vector that covers nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes a version vector from entries. None unless actors strictly ascend and all counters are above
    /// zero.
    pub(crate) fn from_sorted(entries: Vec<(Actor, u64)>) -> Option<Self> {
        let sorted = entries.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let positive = entries.iter().all(|(_, n)| *n > 0);
        (sorted && positive).then_some(Self { entries })
    }

    /// True if the version vector covers no dot.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of actors.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Entries in order of actor.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Actor, u64)> + Clone + '_ {
        self.entries.iter().copied()
    }

    pub(crate) fn entries(&self) -> &[(Actor, u64)] {
        &self.entries
    }

    /// The actor's counter; zero if it has no entry.
    #[must_use]
    pub fn get(&self, actor: Actor) -> u64 {
        match self.search_actor(actor) {
            Ok(index) => self.entries[index].1,
            Err(_) => 0,
        }
    }

    /// True if the state with this version vector has seen the dot.
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.n <= self.get(dot.actor)
    }

    /// Returns the epoch and counter of the newest actor of node `uuid` in this version vector; (0, 0) if
    /// it has none. An actor is a node UUID plus an epoch.
    #[must_use]
    pub fn newest_entry_of_node(&self, uuid: NodeUuid) -> (u64, u64) {
        let end = self.entries.partition_point(|(actor, _)| actor.uuid <= uuid);
        match self.entries[..end].last() {
            Some((actor, n)) if actor.uuid == uuid => (actor.epoch, *n),
            Some(_) | None => (0, 0),
        }
    }

    /// True if a mode has computed this version vector from its own state. That state can change without
    /// the version vector, so a greater version vector does not prove a newer state.
    pub fn has_placeholder_actor(&self) -> bool {
        self.iter().any(|(actor, _)| actor.is_placeholder())
    }

    /// True if this version vector covers everything the other one covers.
    #[must_use]
    pub fn dominates(&self, other: &Self) -> bool {
        // Both lists are sorted, so each search continues where the last one has ended.
        let mut ours = self.entries.iter();
        other
            .entries
            .iter()
            .all(|(actor, n)| ours.find(|(own, _)| own == actor).is_some_and(|(_, own)| n <= own))
    }

    /// Merges the other version vector into this one. True if this version vector changed.
    pub fn join(&mut self, other: &Self) -> bool {
        if self.dominates(other) {
            return false;
        }
        let mut joined = Vec::with_capacity(self.len().max(other.len()));
        let mut ours = self.entries.iter();
        let mut theirs = other.entries.iter();
        let mut left = ours.next();
        let mut right = theirs.next();
        while let (Some(a), Some(b)) = (left, right) {
            match a.0.cmp(&b.0) {
                Ordering::Less => {
                    joined.push(*a);
                    left = ours.next();
                }
                Ordering::Greater => {
                    joined.push(*b);
                    right = theirs.next();
                }
                Ordering::Equal => {
                    joined.push((a.0, a.1.max(b.1)));
                    left = ours.next();
                    right = theirs.next();
                }
            }
        }
        joined.extend(left.into_iter().chain(ours).copied());
        joined.extend(right.into_iter().chain(theirs).copied());
        self.entries = joined;
        true
    }

    /// Raises the actor's counter, so that the version vector covers `dot` and all earlier dots of that
    /// actor.
    pub fn insert(&mut self, dot: Dot) {
        match self.search_actor(dot.actor) {
            Ok(index) => {
                let n = &mut self.entries[index].1;
                *n = dot.n.max(*n);
            }
            Err(index) => self.entries.insert(index, (dot.actor, dot.n)),
        }
    }

    /// Like [`insert`](Self::insert) for each of `dots`, but moves the existing entries only once.
    pub(crate) fn insert_all(&mut self, dots: impl Iterator<Item = Dot>) {
        self.entries.extend(dots.map(|dot| (dot.actor, dot.n)));
        self.entries.sort_by_key(|&(actor, n)| (actor, Reverse(n)));
        self.entries.dedup_by_key(|(actor, _)| *actor);
    }

    /// Returns the actors that will create no more dots, because this version vector has a newer actor (a
    /// higher epoch) of the same node.
    pub(crate) fn retired_actors(&self) -> impl Iterator<Item = Actor> + '_ {
        let pairs = self.entries.windows(2);
        pairs.filter_map(|pair| (pair[0].0.uuid == pair[1].0.uuid).then_some(pair[0].0))
    }

    /// Returns a copy of the version vector without the entries of `actors`, which must be sorted.
    pub(crate) fn without_actors(&self, actors: &[Actor]) -> Self {
        let kept = |(actor, _): &&(Actor, u64)| actors.binary_search(actor).is_err();
        Self { entries: self.entries.iter().filter(kept).copied().collect() }
    }

    /// Binary search for the actor's entry: `Ok` with its index, or `Err` with the place to insert it.
    pub(crate) fn search_actor(&self, actor: Actor) -> Result<usize, usize> {
        self.entries.binary_search_by(|(own, _)| own.cmp(&actor))
    }
}
