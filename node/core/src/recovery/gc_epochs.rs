//! Raises this node's GC epochs, by which tombstone GC rejects old copies of records, and records whether the
//! node holds records from a previous ring membership. One metadata record stores both.
//!
//! A GC epoch rises in the fence step of a GC round, when another node rejects this node's records
//! as too old, or when a member is suspended for a rebuild. The new GC epoch is in force once it is
//! durable; a peer's also if the disk is too full for it. Then every operation that holds records read
//! earlier reads them again.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{Write, gc_epochs::META_GC_EPOCHS_KEY},
};
use quorate_ring::{ClusterConfig, MemberId, Phase, RingEpoch};
use quorate_runtime::{
    cluster::is_ring_member,
    context::Cx,
    effect::outbox::{AfterPersistAction, PendingGcEpochRaise},
};
use quorate_wire::QuarantineReason;

use crate::recovery::state::Recovery;

/// Handles a peer's rejection of our records because its GC epoch is higher. Adopts that GC epoch if this
/// is safe.
///
/// It is safe if this node knows the cluster configuration that the GC epoch belongs to, and
/// no tombstone was purged while this node was out of the ring. It is also safe after this
/// node has lost or quarantined its data directory: GC pauses until the rebuild ends, and all
/// its present records arrived after the loss.
pub(crate) fn adopt_peer_gc_epoch(cx: &mut Cx<'_>, slot: u8, gc_epoch: GcEpoch) {
    // Keep the old GC epoch while our records may still be outdated.
    if !cx.copies().is_registered() || !cx.copies().may_store() {
        return;
    }
    // A full disk also keeps this node from adopting a configuration that suspends a member. It may
    // still use that GC epoch, unless tombstones were purged in a ring that it does not know.
    if gc_epoch.last_gc_ring_epoch() <= cx.cluster.config.epoch {
        cx.replica.gc_epochs.record_peer_epoch(slot, gc_epoch);
    }
    if cx.cluster.config.epoch < gc_epoch.ring_epoch() {
        return;
    }
    let may_adopt = cx.replica.gc_epochs.may_adopt_peer_epoch(gc_epoch);
    // Tombstones in this key range may have been purged while this node was out of the ring.
    if !may_adopt {
        return cx.replica.gc_epochs.mark_slot_data_stale(slot);
    }
    if gc_epoch <= cx.replica.gc_epochs.epoch_of_slot(slot) {
        return;
    }
    cx.replica.gc_epochs.begin_adoption(slot, gc_epoch);
    store_adopted_gc_epoch(cx, slot, gc_epoch);
}

/// Tries again to store the adopted GC epochs that a full disk has rejected.
pub(crate) fn store_adopted_gc_epochs(cx: &mut Cx<'_>) {
    for (slot, gc_epoch) in cx.replica.gc_epochs.unstored().collect::<Vec<_>>() {
        store_adopted_gc_epoch(cx, slot, gc_epoch);
    }
}

fn store_adopted_gc_epoch(cx: &mut Cx<'_>, slot: u8, gc_epoch: GcEpoch) {
    // Every rejected request reports the GC epoch again until it is in force here. Writing it each time
    // would delay storing the next GC epoch, and so cause ever more reports.
    if !cx.out.is_storing_gc_epoch(slot, gc_epoch) {
        store_gc_epoch(cx, PendingGcEpochRaise { slot, gc_epoch, fence: None });
    }
}

impl Recovery {
    /// Returns the changes of this node's state that must be stored in one batch with the configuration.
    pub(crate) fn writes_for_config(
        &mut self,
        cx: &mut Cx<'_>,
        after: &ClusterConfig,
    ) -> Vec<Write> {
        let mut writes = Vec::from_iter(mark_left_ring_if_leaving(cx, after));
        writes.extend(self.writes_for_member_suspension(cx, after));
        writes
    }

    /// Returns the writes to store together with a configuration that suspends a member, that is,
    /// declares its data lost so that it is rebuilt. Empty for any other configuration.
    ///
    /// That member has also lost its GC epochs. So every member raises all its GC epochs to the first one of
    /// this epoch, and rejects records read under earlier configurations. A member whose own records may be
    /// outdated does not raise them. The suspended member quarantines the records that it has merged since
    /// its data loss.
    fn writes_for_member_suspension(
        &mut self,
        cx: &mut Cx<'_>,
        after: &ClusterConfig,
    ) -> Vec<Write> {
        let mut writes = Vec::new();
        let own = newly_suspends_member(&cx.cluster.config, after, Some(cx.cluster.me))
            && !is_same_suspension(&cx.cluster.config, after, cx.cluster.me);
        let is_current = cx.copies().is_registered() && !cx.replica.gc_epochs.has_left_ring();
        if own || (is_current && newly_suspends_member(&cx.cluster.config, after, None)) {
            let record = cx.replica.gc_epochs.prepare_raise_all_epochs(after.epoch);
            writes.push(Write::put_meta(META_GC_EPOCHS_KEY, record));
            self.pending_suspensions.insert(after.epoch, own);
        }
        if own {
            writes.extend(self.begin_quarantine(cx, QuarantineReason::BeforeRebuild));
        }
        writes
    }

    /// Applies a stored configuration that declares a member's data lost; see
    /// [`writes_for_member_suspension`](Self::writes_for_member_suspension). Raises the GC epochs, and lets
    /// that member quarantine its records. Returns the key-space slots whose GC epoch rose.
    pub(crate) fn apply_member_suspension(&mut self, cx: &mut Cx<'_>, epoch: RingEpoch) -> Vec<u8> {
        // Do not compare configurations again: the node may have adopted another since the write began.
        let stored = self.pending_suspensions.remove(&epoch);
        self.pending_suspensions.retain(|pending, _| epoch < *pending);
        let Some(is_own) = stored else { return Vec::new() };
        if is_own {
            self.quarantine.on_quarantine_start_stored();
        }
        cx.replica.gc_epochs.commit_raise_all_epochs(epoch)
    }
}

/// Stores a higher GC epoch for one slot.
pub(crate) fn store_gc_epoch(cx: &mut Cx<'_>, raise: PendingGcEpochRaise) {
    let gc_epochs = &mut cx.replica.gc_epochs;
    let record = gc_epochs.prepare_epoch_raise(raise.slot, raise.gc_epoch);
    let write = Write::put_meta(META_GC_EPOCHS_KEY, record);
    cx.out.persist_node_state(vec![write], AfterPersistAction::GcEpochRaised(raise));
}

/// Puts a stored GC epoch into force: records read under older ones are rejected from now on. Returns true if
/// the GC epoch rose.
pub(crate) fn apply_stored_gc_epoch(cx: &mut Cx<'_>, raise: PendingGcEpochRaise) -> bool {
    let gc_epochs = &mut cx.replica.gc_epochs;
    gc_epochs.commit_epoch_raise(raise.slot, raise.gc_epoch)
}

/// Returns the write that records that this node leaves the ring, if the configuration `after`
/// or an earlier one removes it. From then on, tombstones may be purged without this node.
fn mark_left_ring_if_leaving(cx: &mut Cx<'_>, after: &ClusterConfig) -> Option<Write> {
    let me = cx.cluster.me;
    // A configuration that is still being stored will be in force before this one.
    let before = cx.out.config_being_stored().unwrap_or(&cx.cluster.config);
    // This node has missed the end of a ring change, and was out of the ring when the next one began.
    let missed = after.phase == Phase::Moving
        && may_have_missed_change(before, after)
        && !before.is_same_ring_change(after)
        && after.old_ring.as_ref().is_some_and(|old| old.member(me).is_none());
    let leaves = is_ring_member(before, me) && (missed || !is_ring_member(after, me));
    let gc_epochs = &mut cx.replica.gc_epochs;
    if leaves {
        gc_epochs.mark_left_ring(RingEpoch::new(before.epoch.get() + 1));
    }
    // Every later configuration repeats the mark, because a full disk may reject the one that has set it.
    gc_epochs.has_left_ring().then(|| Write::put_meta(META_GC_EPOCHS_KEY, gc_epochs.to_bytes()))
}

/// Takes back the mark of [`mark_left_ring_if_leaving`] if the disk was too full for every configuration that
/// carried it. Otherwise an older configuration of an aborted join would look like a rejoin, and this node
/// would quarantine the records that it has received.
pub(crate) fn undo_mark_left_ring(cx: &mut Cx<'_>) {
    let latest = cx.out.config_being_stored().unwrap_or(&cx.cluster.config);
    if latest.epoch < cx.replica.gc_epochs.left_ring_at_epoch() {
        cx.replica.gc_epochs.clear_left_ring();
    }
}

/// Records on disk that this node is empty, if it has left the ring and handed over its hints and, according
/// to `is_clean`, its records. It accepts no records outside the ring, so it can later rejoin like a new
/// node.
pub(crate) fn clear_left_ring_flag(cx: &mut Cx<'_>, is_clean: bool) {
    let is_empty = !is_ring_member(&cx.cluster.config, cx.cluster.me)
        && is_clean
        && !cx.replica.has_hint_in_token_range(&(0..=u64::MAX));
    if !is_empty || !cx.replica.gc_epochs.has_left_ring() {
        return;
    }
    cx.replica.counters.fallback_subtotals.clear();
    let gc_epochs = &mut cx.replica.gc_epochs;
    let left = gc_epochs.left_ring_at_epoch();
    gc_epochs.clear_left_ring();
    let write = Write::put_meta(META_GC_EPOCHS_KEY, gc_epochs.to_bytes());
    cx.out.persist_node_state(vec![write], AfterPersistAction::LeftRingCleared(left));
}

/// Marks this node again as holding records from its previous ring membership, because the disk was
/// too full for [`clear_left_ring_flag`] to clear that mark. The next progress report retries. If the mark
/// stayed on disk, a node that rejoins the ring would quarantine its new records after a restart.
pub(crate) fn undo_clear_left_ring_flag(cx: &mut Cx<'_>, left: RingEpoch) {
    if !is_ring_member(&cx.cluster.config, cx.cluster.me) {
        cx.replica.gc_epochs.mark_left_ring(left);
    }
}

/// True if a ring change or a rebuild may have begun or ended unseen between two configurations. The base
/// epoch alone does not tell: it also rises, in any phase, when a node has lost the end of its log.
fn may_have_missed_change(before: &ClusterConfig, after: &ClusterConfig) -> bool {
    before.epoch < after.base_epoch && before.epoch.get() + 1 < after.epoch.get()
}

/// True if `node` is suspended in both configurations, and was certainly not suspended again in between.
///
/// Before cluster version 5, configurations do not record when a suspension began. But each suspension raises
/// the count of retired directories, which never falls. If the members that only `after` suspends explain the
/// whole rise, there was no other. A forced configuration may continue another history, whose count is not
/// comparable, but it also changes the rings.
fn is_same_suspension(before: &ClusterConfig, after: &ClusterConfig, node: MemberId) -> bool {
    if let Some(epoch) = before.suspended_in.get(&node) {
        return after.suspended_in.get(&node) == Some(epoch);
    }
    let voters = after.voters.iter().map(|voter| voter.node);
    let added = voters.filter(|voter| {
        after.is_suspended_for_rebuild(*voter) && !before.is_suspended_for_rebuild(*voter)
    });
    let explained = before.retired_data_dir_count(None) + added.count() as u64;
    before.is_suspended_for_rebuild(node)
        && after.is_suspended_for_rebuild(node)
        && (&before.ring, &before.old_ring) == (&after.ring, &after.old_ring)
        && after.retired_data_dir_count(None) == explained
}

/// True if the configuration `after` newly suspends `node` (any member, if `None`), that is,
/// declares its data lost. If this node has missed configurations, every suspension counts as new,
/// because the member may have been rebuilt and suspended again meanwhile.
fn newly_suspends_member(
    before: &ClusterConfig,
    after: &ClusterConfig,
    node: Option<MemberId>,
) -> bool {
    let has_missed_some = may_have_missed_change(before, after);
    let mut voters = after.voters.iter().map(|voter| voter.node);
    voters.any(|voter| {
        let is_selected = node.is_none_or(|node| node == voter);
        is_selected
            && after.is_suspended_for_rebuild(voter)
            && (has_missed_some || !before.is_suspended_for_rebuild(voter))
    })
}
