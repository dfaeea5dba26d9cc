//! Decides when the store may pause, which depends on the other members.

use quorate_ring::MemberId;
use quorate_store::DiskReader;

use super::Host;
use crate::disk::store_pause_schedule::is_turn_to_pause_store;

impl Host {
    /// Allows or forbids store pauses, depending on whose turn it is. Called by the periodic disk check.
    pub(super) fn schedule_store_pauses(&self, store: &DiskReader) {
        let me = MemberId::from_name(&self.name);
        let config = self.lock_state().node.state_view().config().clone();
        let is_turn = is_turn_to_pause_store(&config.ring, me, self.cluster_or_wall_ms());
        store.allow_reopen_for_reclaim(is_turn);
        // During a rebuild, a quorum may need all other replicas, so none of them should pause.
        let mut members = config.ring.members().iter();
        store.defer_space_reclaim(members.any(|member| config.is_suspended_for_rebuild(member.id)));
    }
}
