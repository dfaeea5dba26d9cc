//! The mode in which the last write wins: only the version with the highest (stamp, dot) is kept.
//!
//! Each write gets a timestamp (`Stamp`) above everything that it has seen. So if a state's clock covers
//! a dot, the state's timestamp is at least that dot's. The state with the greater clock is therefore
//! the later one in this mode too, and clocks never decide between concurrent writes.

use std::{cmp::Ordering, mem};

use super::{ModeState, Sibling, Superseded, VersionSet, superseded};
use crate::model::versions::{dot::Dot, stamp::Stamp};

/// Returns a version's rank: its timestamp, then its dot. The version with the greatest rank wins.
const fn rank_of(stamp: Stamp, dot: Dot) -> (Stamp, Dot) {
    (stamp, dot)
}

impl VersionSet {
    /// Returns the rank of the only version, or `None` if there is no version.
    fn rank(&self) -> Option<(Stamp, Dot)> {
        let (dot, _) = self.siblings.first()?;
        Some(rank_of(self.stamp()?, *dot))
    }

    /// Adds a version under a new dot, and keeps the version with the greatest rank. The new version loses
    /// if it is the late retry of a write that has been replaced.
    pub(in crate::model::versions) fn add_latest(
        &mut self,
        dot: Dot,
        sibling: Sibling,
        stamp: Stamp,
    ) {
        let issued_ms = sibling.written_at_ms;
        self.clock.insert(dot);
        let mut losers = vec![(dot, sibling)];
        if Some(rank_of(stamp, dot)) > self.rank() {
            self.mode = ModeState::Latest { stamp };
            mem::swap(&mut self.siblings, &mut losers);
        }
        for (_, loser) in &losers {
            self.recent.remember(superseded(loser, issued_ms));
        }
        self.recall_live();
        self.recent.forget_oldest();
    }

    /// Keeps the version with the greater rank, and adds the other one to `gone`. Returns true if this
    /// version set's version changed.
    pub(super) fn sync_latest(&mut self, other: &Self, gone: &mut Superseded) -> bool {
        let lost = |(_, loser): &(Dot, Sibling)| superseded(loser, loser.written_at_ms);
        match self.rank().cmp(&other.rank()) {
            Ordering::Less => {
                gone.extend(self.siblings.iter().map(lost));
                self.siblings.clone_from(&other.siblings);
                self.mode = other.mode.clone();
                true
            }
            Ordering::Equal => {
                // Both replicas have the same version. Drop its value if the other replica has expired it.
                let is_expired = other.siblings().any(|(_, theirs)| theirs.is_expired_form());
                is_expired
                    && self
                        .siblings
                        .iter_mut()
                        .any(|(_, ours)| ours.value.take().is_some())
            }
            Ordering::Greater => {
                gone.extend(other.siblings.iter().map(lost));
                false
            }
        }
    }

    /// Removes the live version's operation from the list of superseded operations; true if it was listed. It
    /// is listed if a retried write created two versions, and the second one is the last write.
    pub(super) fn recall_live(&mut self) -> bool {
        let live = self.siblings.first().map(|(_, live)| live.op.hash());
        live.is_some_and(|op| self.recent.remove(op))
    }
}
