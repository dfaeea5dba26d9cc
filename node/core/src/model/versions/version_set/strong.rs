//! The mode of strong keys: one version, and the state with the greatest ballot replaces all others.

use bytes::Bytes;

use super::{ModeState, RecentOps, Sibling, VersionSet};
use crate::model::versions::{
    Context, Stamp,
    dot::Dot,
    strong::{Ballot, Round, Strong},
};

impl VersionSet {
    /// Makes the state of a strong key that was proposed under `ballot`.
    pub(crate) fn of_strong(ballot: Ballot, sibling: Sibling, state: Strong) -> Self {
        let dot = Dot {
            actor: ballot.round.actor,
            n: ballot.n,
        };
        let mut version_set = Self::new();
        version_set.add(dot, sibling);
        version_set.mode = ModeState::Strong {
            round: ballot.round.stamp,
            state: Box::new(state),
        };
        version_set
    }

    /// Checks the invariant of a strong key: one version, a clock that covers only its dot, and an empty
    /// `recent` list.
    pub(super) fn has_strong_shape(&self) -> bool {
        let dots = self.siblings().map(|(dot, _)| (dot.actor, dot.n));
        self.siblings.len() == 1
            && self.clock.iter().eq(dots)
            && self.recent == RecentOps::default()
    }

    /// Returns a strong key's version number and operations. Returns `None` for other modes, and for
    /// absent keys.
    #[must_use]
    pub fn strong(&self) -> Option<&Strong> {
        let ModeState::Strong { state, .. } = &self.mode else {
            return None;
        };
        Some(state)
    }

    /// Returns the Paxos ballot under which this state was proposed; `None` unless the key is strong.
    #[must_use]
    pub fn ballot(&self) -> Option<Ballot> {
        let ModeState::Strong { round: stamp, .. } = self.mode else {
            return None;
        };
        let (dot, _) = self.siblings().next()?;
        let round = Round {
            stamp,
            actor: dot.actor,
        };
        Some(Ballot { round, n: dot.n })
    }

    /// True if merging the other state would add nothing to this one, apart from operation ids.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        if other.counter().is_some() {
            return !self.clone().sync_counter(other);
        }
        match self.ballot().max(other.ballot()) {
            None => self.clock().dominates(other.clock()),
            newest => newest == self.ballot(),
        }
    }

    /// Returns the context of a strong key, which holds only its version number.
    pub(super) fn strong_context(strong: &Strong) -> Context {
        Context::default().with_stamp(Some(Stamp::new(strong.version)))
    }

    /// Merges two states of a strong key: the one with the greater ballot replaces the other entirely.
    /// Their lists of recent operations are not merged, or a proposal that was never chosen would look
    /// as if it had taken effect. True if this version set changed.
    pub(super) fn sync_strong(&mut self, other: &Self) -> bool {
        let newer = self.ballot() < other.ballot();
        if newer {
            *self = other.clone();
        }
        newer
    }

    /// Returns the value of a strong key, or `None` if it is absent, deleted or expired at `now_ms`.
    #[must_use]
    pub fn value(&self, now_ms: u64) -> Option<&Bytes> {
        let (_, sibling) = self.live_values(now_ms).next()?;
        sibling.value.as_ref()
    }
}
