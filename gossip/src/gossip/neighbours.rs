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
use crate::member::MemberState;

/// The next member becomes the visitor after this many probes.
const PROBES_PER_ROTATION: u32 = 40;

impl Gossip {
    /// True if this node keeps in touch with a member, also without any requests.
    #[must_use]
    pub fn is_neighbour(&self, node: NodeId) -> bool {
        self.is_full_mesh() || self.neighbours.contains(&node)
    }

    /// True if all members are neighbours, also those that are down: there are at most `2 * circles + 2`.
    #[must_use]
    pub fn is_full_mesh(&self) -> bool {
        self.members.len() <= 2 * self.config.neighbour_rings + 1
    }

    /// Chooses the neighbours among the members that are not down.
    pub(super) fn choose_neighbours(&mut self) {
        if self.is_full_mesh() {
            return;
        }
        let rows = self.members.iter();
        let live = rows.filter(|(_, row)| row.update.state != MemberState::Down);
        let live: Vec<NodeId> = live.map(|(node, _)| *node).collect();
        let mut neighbours = BTreeSet::new();
        for ring in 0..self.config.neighbour_rings {
            let own = ring_position(ring, self.me.node);
            let ahead = |node: &NodeId| (ring_position(ring, *node).wrapping_sub(own), *node);
            let distances = live.iter().map(ahead);
            let adjacent = [distances.clone().min(), distances.max()];
            neighbours.extend(adjacent.into_iter().flatten().map(|(_, node)| node));
        }
        if self.is_rotation_due() {
            let next = live.iter().find(|node| self.rotating_neighbour < **node);
            self.rotating_neighbour = *next
                .or_else(|| live.first())
                .unwrap_or(&self.rotating_neighbour);
        }
        neighbours.extend(
            live.contains(&self.rotating_neighbour)
                .then_some(self.rotating_neighbour),
        );
        if neighbours.is_disjoint(&self.remote_site_members) {
            neighbours.extend(self.remote_member_to_measure(&live));
        }
        self.neighbours = neighbours;
        self.are_neighbours_stale = false;
    }

    /// Returns a live member of another site, unless the round trip to one is known. Without that, timeouts
    /// and backoffs are those of a single site.
    fn remote_member_to_measure(&self, live: &[NodeId]) -> Option<NodeId> {
        let remote = || {
            live.iter()
                .filter(|node| self.remote_site_members.contains(node))
        };
        let is_unknown = remote().all(|node| self.members[node].rtt.round_trip().is_zero());
        // The visitor changes, so a member behind a broken link is not the choice for ever.
        let next =
            remote().min_by_key(|node| node.get().wrapping_sub(self.rotating_neighbour.get()));
        next.copied().filter(|_| is_unknown)
    }

    pub(super) const fn is_rotation_due(&self) -> bool {
        self.probe_round % PROBES_PER_ROTATION == PROBES_PER_ROTATION - 1
    }

    /// Returns the neighbours whose state is `predicate`.
    pub(super) fn neighbours_in_state(
        &self,
        predicate: impl Fn(MemberState) -> bool,
    ) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = if self.is_full_mesh() {
            self.members.keys().copied().collect()
        } else {
            self.neighbours.iter().copied().collect()
        };
        nodes.retain(|node| self.state(*node).is_some_and(&predicate));
        nodes
    }
}

/// Returns the place of a member on a circle.
fn ring_position(ring: usize, node: NodeId) -> u64 {
    let salt = (ring as u64) << 48;
    Pcg64Mcg::seed_from_u64(node.get() ^ salt).random()
}
