//! Decides with which members a node of a large cluster talks while it is idle: its *neighbours*.
//!
//! The live members are ordered on several circles, each by another hash. A node's neighbours are the members
//! next to it on each circle. So the relation is symmetric, the number of neighbours is constant, and an
//! update reaches all members in a logarithmic number of steps (Suresh et al., "Stable and Consistent
//! Membership at Scale with Rapid", 2018).
//!
//! One more neighbour, the *visitor*, changes every few seconds, so that any two members meet in the end.
//! A node also keeps a neighbour in another site until it has measured a round trip to one.

use std::collections::BTreeSet;

use quorate_ring::NodeId;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use super::Gossip;
use crate::member::State;

/// The next member becomes the visitor after this many probes.
const PROBES_PER_VISIT: u32 = 40;

impl Gossip {
    /// True if this node keeps in touch with a member, also without any requests.
    #[must_use]
    pub fn is_neighbour(&self, node: NodeId) -> bool {
        self.is_small() || self.neighbours.contains(&node)
    }

    /// True if all members are neighbours, also those that are down: there are at most `2 * circles + 2`.
    #[must_use]
    pub fn is_small(&self) -> bool {
        self.rows.len() <= 2 * self.config.circles + 1
    }

    /// Chooses the neighbours among the members that are not down.
    pub(super) fn choose_neighbours(&mut self) {
        if self.is_small() {
            return;
        }
        let rows = self.rows.iter();
        let live = rows.filter(|(_, row)| row.update.state != State::Down);
        let live: Vec<NodeId> = live.map(|(node, _)| *node).collect();
        let mut neighbours = BTreeSet::new();
        for circle in 0..self.config.circles {
            let own = position(circle, self.me.node);
            let ahead = |node: &NodeId| (position(circle, *node).wrapping_sub(own), *node);
            let distances = live.iter().map(ahead);
            let adjacent = [distances.clone().min(), distances.max()];
            neighbours.extend(adjacent.into_iter().flatten().map(|(_, node)| node));
        }
        if self.is_visit_over() {
            let next = live.iter().find(|node| self.visitor < **node);
            self.visitor = *next.or_else(|| live.first()).unwrap_or(&self.visitor);
        }
        neighbours.extend(live.contains(&self.visitor).then_some(self.visitor));
        if neighbours.is_disjoint(&self.distant) {
            neighbours.extend(self.distant_to_measure(&live));
        }
        self.neighbours = neighbours;
        self.are_neighbours_stale = false;
    }

    /// Returns a live member of another site, unless the round trip to one is known. Without that, timeouts
    /// and backoffs are those of a single site.
    fn distant_to_measure(&self, live: &[NodeId]) -> Option<NodeId> {
        let distant = || live.iter().filter(|node| self.distant.contains(node));
        let is_unknown = distant().all(|node| self.rows[node].distance.round_trip().is_zero());
        // The visitor changes, so a member behind a broken link is not the choice for ever.
        let next = distant().min_by_key(|node| node.get().wrapping_sub(self.visitor.get()));
        next.copied().filter(|_| is_unknown)
    }

    pub(super) const fn is_visit_over(&self) -> bool {
        self.round % PROBES_PER_VISIT == PROBES_PER_VISIT - 1
    }

    /// Returns the neighbours whose state is `wanted`.
    pub(super) fn neighbours_that_are(&self, wanted: impl Fn(State) -> bool) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = if self.is_small() {
            self.rows.keys().copied().collect()
        } else {
            self.neighbours.iter().copied().collect()
        };
        nodes.retain(|node| self.state(*node).is_some_and(&wanted));
        nodes
    }
}

/// Returns the place of a member on a circle.
fn position(circle: usize, node: NodeId) -> u64 {
    let salt = (circle as u64) << 48;
    Pcg64Mcg::seed_from_u64(node.get() ^ salt).random()
}
