//! The decisions about the store that depend on the other members: when it may pause, and when corrupt
//! files may be given up.

use quorate_gossip::State;
use quorate_ring::NodeId;
use quorate_store::{DiskEngine, DiskReader};

use super::Host;
use crate::disk::{rebuild::can_peers_rebuild, turns::is_turn_to_reopen};

/// How long a new process needs to learn which members are down.
const SETTLE_SECONDS: u64 = 20;

impl Host {
    /// Part of the periodic disk check. `free` is the free disk space in bytes. May block on the disk.
    pub(super) fn coordinate_store(&self, store: &DiskReader, free: Option<u64>) {
        let me = NodeId::of_name(&self.name);
        let config = self.inner().node.view().config().clone();
        let is_turn = is_turn_to_reopen(&config.ring, me, self.load_time_ms());
        store.set_reopen_allowed(is_turn);
        // During a rebuild, a quorum may need all other replicas, so none of them should pause.
        let mut members = config.ring.members().iter();
        store.defer_reclaiming(members.any(|member| config.suspends(member.id)));

        let is_up = |node| {
            let inner = self.inner();
            let view = inner.node.view();
            view.member_state(node) == Some(State::Up) && view.reaches(node)
        };
        let has_sources = || {
            let uptime = self.inner().node.view().status().uptime_seconds;
            uptime >= SETTLE_SECONDS && can_peers_rebuild(&config, me, is_up)
        };
        let is_low = |free| free < self.disk.free_min.saturating_add(store.compaction_room());
        if config.suspends(me)
            && free.is_some_and(is_low)
            && has_sources()
            && let Err(error) = DiskEngine::delete_set_aside(&self.disk.dir)
        {
            tracing::warn!(%error, "cannot delete engine.refused-N; delete it to make room for the rebuild");
        }
    }
}
