//! Chooses a node's *neighbours*: the few members of a large cluster that it probes even when idle.
//!
//! The live members are placed on several hash rings, each with a different hash function. A node's
//! neighbours are its predecessor and successor on each ring. The relation is therefore symmetric, the number
//! of neighbours is constant, and an update reaches all members in a logarithmic number of steps (Suresh et
//! al., "Stable and Consistent Membership at Scale with Rapid", 2018).
//!
//! One extra neighbour rotates every few seconds, so that every pair of members eventually communicates. A
//! node also keeps a neighbour in another site until it has measured a cross-site round trip.

use std::collections::BTreeSet;

use quorate_ring::MemberId;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use super::Gossip;
use crate::member::MemberState;

/// The rotating neighbour advances to the next member after this many probes.
const PROBES_PER_NEIGHBOUR_ROTATION: u32 = 40;

impl Gossip {
    /// True if this node probes the member regularly, even when there are no requests.
    #[must_use]
    pub fn is_neighbour(&self, node: MemberId) -> bool {
        self.is_full_mesh() || self.neighbours.contains(&node)
    }

    /// True if the cluster has at most `2 * neighbour_rings + 2` members, which are then all neighbours.
    #[must_use]
    pub fn is_full_mesh(&self) -> bool {
        self.members.len() <= self.full_mesh_peers_max()
    }

    /// Returns the most peers that a member of a full mesh has.
    #[must_use]
    pub const fn full_mesh_peers_max(&self) -> usize {
        2 * self.config.neighbour_rings + 1
    }

    /// Chooses the neighbours among the members that are not down.
    pub(super) fn choose_neighbours(&mut self) {
        if self.is_full_mesh() {
            return;
        }
        let rows = self.members.iter();
        let live = rows.filter(|(_, row)| row.update.state != MemberState::Down);
        let live: Vec<MemberId> = live.map(|(node, _)| *node).collect();
        let mut neighbours = BTreeSet::new();
        for ring in 0..self.config.neighbour_rings {
            let own = neighbour_ring_position(ring, self.me.node);
            let ahead =
                |node: &MemberId| (neighbour_ring_position(ring, *node).wrapping_sub(own), *node);
            let distances = live.iter().map(ahead);
            let adjacent = [distances.clone().min(), distances.max()];
            neighbours.extend(adjacent.into_iter().flatten().map(|(_, node)| node));
        }
        if self.is_neighbour_rotation_due() {
            let next = live.iter().find(|node| self.rotating_neighbour < **node);
            self.rotating_neighbour =
                *next.or_else(|| live.first()).unwrap_or(&self.rotating_neighbour);
        }
        neighbours
            .extend(live.contains(&self.rotating_neighbour).then_some(self.rotating_neighbour));
        if neighbours.is_disjoint(&self.remote_site_members) {
            neighbours.extend(self.cross_site_rtt_probe_target(&live));
        }
        self.neighbours = neighbours;
        self.are_neighbours_stale = false;
    }

    /// Returns a live member of another site to ping, unless a cross-site round-trip time is already known.
    /// Until one is measured, timeouts and backoffs assume the latency of a single site.
    fn cross_site_rtt_probe_target(&self, live: &[MemberId]) -> Option<MemberId> {
        let remote = || live.iter().filter(|node| self.remote_site_members.contains(node));
        let is_unknown = remote().all(|node| self.members[node].rtt.min_recent_rtt().is_zero());
        // Choose relative to the rotating neighbour, so that an unreachable member is not chosen forever.
        let next =
            remote().min_by_key(|node| node.get().wrapping_sub(self.rotating_neighbour.get()));
        next.copied().filter(|_| is_unknown)
    }

    pub(super) const fn is_neighbour_rotation_due(&self) -> bool {
        self.probe_round % PROBES_PER_NEIGHBOUR_ROTATION == PROBES_PER_NEIGHBOUR_ROTATION - 1
    }

    /// Returns the neighbours whose state satisfies `predicate`.
    pub(super) fn neighbours_in_state(
        &self,
        predicate: impl Fn(MemberState) -> bool,
    ) -> Vec<MemberId> {
        let mut nodes: Vec<MemberId> = if self.is_full_mesh() {
            self.members.keys().copied().collect()
        } else {
            self.neighbours.iter().copied().collect()
        };
        nodes.retain(|node| self.member_state(*node).is_some_and(&predicate));
        nodes
    }
}

/// Returns a member's position on one of the hash rings that determine neighbours.
fn neighbour_ring_position(ring: usize, node: MemberId) -> u64 {
    let salt = (ring as u64) << 48;
    Pcg64Mcg::seed_from_u64(node.get() ^ salt).random()
}
