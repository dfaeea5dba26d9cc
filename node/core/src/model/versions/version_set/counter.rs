//! The mode of counters. The [`Counter`] is the whole state; version and clock are derived from it.
//!
//! So the rest of the node sees one version: the decimal value, or a tombstone. The dot of that version
//! holds a hash of the whole state. Digests, Merkle trees and read repair compare dots, and thus notice
//! duplicates and marks too, which change without the clock.
//!
//! The version expires with the counter's last window. Its value changes when an earlier window ends, so
//! whoever shows it to a client takes it from [`VersionSet::at`].

use std::borrow::Cow;

use quorate_ring::NodeUuid;

use super::{ModeState, RecentOps, Sibling, VersionSet};
use crate::model::versions::{
    counter::{Counter, End},
    dot::{Actor, Dot, OpId},
};

impl VersionSet {
    /// Makes the state of a key in a counter bucket.
    #[must_use]
    pub fn of_counter(counter: Counter) -> Self {
        // The base has an entry in the clock, under a UUID that no node has. So the clock is never empty,
        // and a state whose shards were folded does not look older than one that still has them.
        let round = counter.base.round;
        let actor = Actor {
            uuid: NodeUuid::ANY,
            epoch: round.epoch,
        };
        let mut state = Self::new();
        let n = round.number.saturating_add(1);
        state.clock.insert(Dot { actor, n });
        for (actor, shard) in &counter.shards {
            let actor = *actor;
            let n = shard.now.n;
            state.clock.insert(Dot { actor, n });
        }
        let last_end = counter.windows().into_keys().next_back();
        let version = Sibling {
            value: counter.value().map(|value| value.to_string().into()),
            op: OpId {
                principal: 0,
                id: 0,
            },
            request_hash: 0,
            renewed_at_ms: 0,
            written_at_ms: counter.touched_ms(),
            expires_at_ms: last_end.and_then(End::at_ms),
            content_type: None,
        };
        let n = counter.hash();
        Self {
            siblings: vec![(Dot { actor, n }, version)],
            clock: state.clock,
            recent: RecentOps::default(),
            mode: ModeState::Counter(Box::new(counter)),
        }
    }

    /// Returns the state of a counter. `None` for other modes, and for absent keys.
    #[must_use]
    pub fn counter(&self) -> Option<&Counter> {
        let ModeState::Counter(counter) = &self.mode else {
            return None;
        };
        Some(counter)
    }

    /// Returns this state without the windows of a counter that have ended by `now_ms`. Other modes hide
    /// whole versions instead, and stay as they are.
    #[must_use]
    pub fn at(&self, now_ms: u64) -> Cow<'_, Self> {
        let mut state = Cow::Borrowed(self);
        if self.counter().is_some() && self.expires_at_ms().is_some_and(|at| at <= now_ms) {
            state.to_mut().expire(now_ms);
        }
        state
    }

    /// Changes the counter, which is empty if the key is absent. Returns true if its state has changed.
    pub(crate) fn change_counter(&mut self, change: impl FnOnce(&mut Counter)) -> bool {
        let mut counter = self.counter().cloned().unwrap_or_default();
        change(&mut counter);
        let is_changed = self.counter() != Some(&counter);
        if is_changed {
            *self = Self::of_counter(counter);
        }
        is_changed
    }

    pub(super) fn sync_counter(&mut self, other: &Self) -> bool {
        let theirs = other.counter();
        theirs.is_some_and(|theirs| self.change_counter(|ours| ours.merge(theirs)))
    }
}
