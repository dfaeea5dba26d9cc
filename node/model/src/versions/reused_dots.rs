//! Separates different writes that have the same dot, so that a merge keeps them as concurrent writes.
//!
//! A node never allocates a dot twice unless its state was copied or rolled back unnoticed, as by a snapshot
//! of a running machine. If two such writes meet, each gets a *substitute dot*: the first dot of an actor
//! whose UUID is a hash of the reused dot, and whose epoch is a hash of the write. Every node derives the
//! same substitutes, so no agreement is needed. The result is an ordinary state, and its version vector
//! dominates both inputs, so it spreads like any write. That vector also shows which dots were reused, so a
//! third write under one of them gets a substitute too.
//!
//! A reused dot is noticed only while both writes exist. A state that has replaced one of them, and has never
//! met the other, replaces both. So the order of merges decides whether the other write survives, but the
//! replicas converge in any order.

use quorate_ring::NodeUuid;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{
    dot::{Actor, Dot},
    hlc_timestamp::HlcTimestamp,
    version_set::{ModeState, Sibling, VersionSet},
    version_vector::VersionVector,
};
use crate::sorted_set::SortedSet;

impl Dot {
    /// Returns the dot that replaces this one for a write. `write` has the parts that identify the write.
    pub(super) fn substitute_for(self, write: &[&[u8]]) -> Self {
        let mut hash = Xxh3::new();
        for part in write {
            hash.update(part);
        }
        let epoch = (hash.digest() >> 1).max(1);
        Self { actor: Actor { uuid: self.uuid_of_substitutes(), epoch }, n: 1 }
    }

    fn uuid_of_substitutes(self) -> NodeUuid {
        let words = [self.actor.uuid.get(), self.actor.epoch.into(), self.n.into()];
        NodeUuid::new(xxh3_128(words.map(u128::to_le_bytes).as_flattened()))
    }
}

/// The writes that one side of a merge holds, ascending by dot, and its version vector.
pub(super) type HeldWrites<'a, T> = (&'a [(Dot, T)], &'a VersionVector);

/// Returns the dots that name different writes on the two sides, or that one side holds although the other
/// has substitutes for them.
pub(super) fn find_reused_dots<T>(
    ours: HeldWrites<'_, T>,
    theirs: HeldWrites<'_, T>,
    is_same: impl Fn(&T, &T) -> bool,
) -> Vec<Dot> {
    let mut reused = Vec::new();
    for ((held, _), (others, vector), compares) in [(ours, theirs, true), (theirs, ours, false)] {
        for (dot, write) in held {
            let is_reused = match others.binary_search_by_key(dot, |(dot, _)| *dot) {
                Ok(at) => compares && !is_same(write, &others[at].1),
                Err(_) => {
                    vector.covers(*dot)
                        && vector.newest_entry_of_node(dot.uuid_of_substitutes()) != (0, 0)
                }
            };
            reused.extend(is_reused.then_some(*dot));
        }
    }
    reused
}

impl VersionSet {
    /// Returns the dots under which the two states may have different writes. Nearly always there are none.
    /// Both states must have their values, or both must lack them.
    #[must_use]
    pub fn reused_dots(&self, other: &Self) -> Vec<Dot> {
        match (&self.mode, &other.mode) {
            (
                ModeState::Siblings | ModeState::Lww { .. },
                ModeState::Siblings | ModeState::Lww { .. },
            ) => find_reused_dots(
                (&self.siblings, &self.vector),
                (&other.siblings, &other.vector),
                |ours, theirs| {
                    ours.is_same_version(theirs)
                        && self.ordering_timestamp() == other.ordering_timestamp()
                },
            ),
            (ModeState::Document(ours), ModeState::Document(theirs)) => find_reused_dots(
                (&ours.writes_by_dot(), &self.vector),
                (&theirs.writes_by_dot(), &other.vector),
                PartialEq::eq,
            ),
            (ModeState::Counter(ours), ModeState::Counter(theirs)) => ours.reused_dots(theirs),
            // Paxos decides between the states of a strong key.
            _ => Vec::new(),
        }
    }

    /// Returns a copy that can be merged with `other`: the writes under the `reused` dots have substitutes.
    pub(super) fn with_substitute_dots(&self, reused: &[Dot], other: &Self) -> Self {
        let reused: SortedSet<Dot> = reused.iter().copied().collect();
        let mut state = self.clone();
        match self.mode {
            ModeState::Siblings | ModeState::Lww { .. } => {
                for (dot, sibling) in &mut state.siblings {
                    if reused.contains(dot) {
                        *dot = sibling.substitute_dot(*dot, self.ordering_timestamp());
                    }
                }
                state.vector.insert_all(state.siblings.iter().map(|(dot, _)| *dot));
                state.siblings.sort_by_key(|(dot, _)| *dot);
            }
            ModeState::Document(_) => state.substitute_document_dots(&reused),
            ModeState::Counter(_) => {
                if let Some(theirs) = other.counter() {
                    state.change_counter(|ours| ours.substitute_reused_dots(theirs));
                }
            }
            ModeState::Strong { .. } => {}
        }
        state
    }
}

impl Sibling {
    /// Hashes everything in which two versions can differ, so that their substitutes never collide.
    fn substitute_dot(&self, dot: Dot, timestamp: Option<HlcTimestamp>) -> Dot {
        let numbers = [
            self.request_hash,
            self.written_at_ms,
            self.expiry_or_max_ms(),
            timestamp.map_or(0, HlcTimestamp::get),
            self.value.as_ref().map_or(u64::MAX, |value| value.len() as u64),
        ];
        dot.substitute_for(&[
            &self.op.hash().to_bytes(),
            numbers.map(u64::to_le_bytes).as_flattened(),
            self.value.as_deref().unwrap_or_default(),
            self.content_type.as_ref().map_or("", |name| name.as_str()).as_bytes(),
        ])
    }
}
