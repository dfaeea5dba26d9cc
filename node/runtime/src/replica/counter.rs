//! Applies increments and deletes to counters, and keeps the state that this needs besides their records.

use std::collections::BTreeMap;

use quorate_model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    versions::{
        Actor, ClientPutOrDelete, ClientWriteOutcome, Dot, DotAllocator, NewActorReason,
        StrandedOps, VersionSet, WriterProgress,
        counter::{
            CounterRejection, IncrementAckState, IncrementArgs, IncrementIdentity,
            IncrementRetention, TtlWindowEnd,
        },
    },
};
use quorate_wire::Limit;

use super::{
    fallback_counter_subtotals::{FallbackSubtotals, LastFallbackWrite},
    key_job::{ClientWriteJob, Rejection},
    record_location::Location,
};

/// Maximum unacknowledged increments that a node tracks. At the limit, it starts new subtotals in all
/// counters.
const UNACKED_INCREMENTS_MAX: usize = 16_384;

#[derive(Debug)]
pub struct CounterWriteState {
    /// The increments that this process has coordinated but not acknowledged. They may be retried late, so
    /// they are moved to `Counter::duplicates` when their subtotal evicts them.
    unacknowledged: BTreeMap<Dot, IncrementAckState>,
    pub fallback_subtotals: FallbackSubtotals,
    /// The writers of the increments that this process has coordinated.
    pub(super) writers: WriterProgress,
    /// See [`Limits::recent_increments`].
    recent_increments: usize,
    /// See [`Limits::counter_subtotals_max`].
    subtotals_max: usize,
}

impl CounterWriteState {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            unacknowledged: BTreeMap::new(),
            fallback_subtotals: FallbackSubtotals::new(limits.hints_max),
            writers: WriterProgress::default(),
            recent_increments: limits.recent_increments,
            subtotals_max: limits.counter_subtotals_max,
        }
    }

    /// Applies an increment, or a delete if there is no `args`, to the merged state of the key.
    pub(super) fn apply_increment_or_delete(
        &mut self,
        allocator: &mut DotAllocator,
        location: &Location,
        gc_epoch: GcEpoch,
        local: Option<&VersionSet>,
        write: &ClientPutOrDelete,
        args: Option<IncrementArgs>,
    ) -> Result<ClientWriteOutcome, Rejection> {
        let mut counter = local.and_then(VersionSet::counter).cloned().unwrap_or_default();
        let increment =
            args.map(|args| IncrementIdentity { op: write.op.hash(), amount: args.amount });
        let at_ms = write.written_at_ms;
        let admitted = match (increment, &write.context.counter) {
            (Some(increment), _) => counter.check_retry_is_safe(
                increment,
                write.sent_ms.unwrap_or(at_ms),
                write.sent_ms.is_some(),
            ),
            (None, Some(seen)) => counter.delete(seen),
            // As in other buckets, a delete without a context removes nothing.
            (None, None) => Ok(()),
        };
        if admitted == Err(CounterRejection::AlreadyApplied) {
            return Ok(ClientWriteOutcome::AlreadyApplied);
        }
        admitted.map_err(Rejection::from)?;
        if self.unacknowledged.len() >= UNACKED_INCREMENTS_MAX {
            // Retired subtotals never evict increments, so their unacknowledged ones need no more tracking.
            allocator.retire_actors();
            self.unacknowledged.clear();
        }
        counter.expire(write.now_ms);
        let new_end = args.map_or(TtlWindowEnd::NEVER_EXPIRES, |args| {
            counter.new_ttl_window_end(write.now_ms, args.lifetime)
        });
        let (amount, bucket_ttl_ms) = args.map_or((0, 0), |args| (args.amount, args.bucket_ttl_ms));
        let may_continue = |actor| {
            // Near the limit on duplicates, start a new subtotal, so that the old one keeps its increments'
            // ids.
            let nears_limit =
                counter.unacked_exceed_duplicate_limit(actor, |dot| self.increment_ack_state(dot));
            !nears_limit
                && counter.subtotal_fits_ttl(actor, new_end, bucket_ttl_ms)
                && (amount == 0 || counter.subtotal_has_room(actor, amount))
        };
        let (actor, rule) =
            self.choose_actor(allocator, location, gc_epoch, local, may_continue)?;
        let dot = if let Some(increment) = increment {
            if write.now_ms == 0 && local.is_some_and(VersionSet::can_expire) {
                // Without the cluster's time, the increment might be added to a TTL window that has expired.
                return Err(Rejection::Limit(Limit::ClocksCompared));
            }
            counter.check_no_overflow(amount)?;
            if !counter.within_subtotal_limit(actor, self.subtotals_max) {
                return Err(Rejection::CounterFull);
            }
            counter.assign_subtotal_to_ttl_window(actor, new_end, bucket_ttl_ms);
            self.writers.record(write.op);
            let stranded = StrandedOps { watermark_ms: write.watermark_ms, writers: &self.writers };
            let dot = counter.apply_increment(
                actor,
                increment,
                at_ms,
                write.retry.is_resent(),
                IncrementRetention {
                    recent_max: self.recent_increments,
                    now_ms: write.now_ms,
                    stranded,
                },
                |dot| self.increment_ack_state(dot),
            )?;
            self.unacknowledged.insert(dot, IncrementAckState::Pending);
            dot
        } else {
            counter.deleted_ms = counter.deleted_ms.max(at_ms);
            counter.next_dot(actor)
        };
        if location.is_hint() {
            let last = LastFallbackWrite { dot, gc_epoch, at_ms };
            self.fallback_subtotals.record_hinted_write(&location.key, last);
        }
        let version_set = VersionSet::from_counter(counter);
        Ok(ClientWriteOutcome::NewVersion { dot, version_set, rule })
    }

    /// Picks the subtotal (actor) for a write. Also returns the reason for a new one.
    fn choose_actor(
        &self,
        allocator: &mut DotAllocator,
        location: &Location,
        gc_epoch: GcEpoch,
        local: Option<&VersionSet>,
        may_continue: impl Fn(Actor) -> bool,
    ) -> Result<(Actor, Option<NewActorReason>), Rejection> {
        let proof;
        let vector = if location.is_hint() {
            proof = local.and_then(|hint| {
                self.fallback_subtotals.last_own_dot_if_subtotal_reusable(
                    &location.key,
                    gc_epoch,
                    hint,
                )
            });
            proof.as_ref()
        } else {
            local.map(VersionSet::version_vector)
        };
        let uuid = allocator.uuid();
        let vector = vector.filter(|vector| {
            let (epoch, _) = vector.newest_entry_of_node(uuid);
            may_continue(Actor { uuid, epoch })
        });
        let actor = allocator.actor_for_write(vector);
        actor.map_err(|_| Rejection::Limit(Limit::EpochLease))
    }

    fn increment_ack_state(&self, dot: Dot) -> IncrementAckState {
        let ack_state = self.unacknowledged.get(&dot);
        ack_state.copied().unwrap_or(IncrementAckState::Acknowledged)
    }

    /// Merges the counter's last delivered hint into the write's base, so that a fallback can reuse its
    /// subtotal.
    pub(super) fn merge_last_delivered_hint(
        &self,
        location: &Location,
        gc_epoch: GcEpoch,
        intent: &mut ClientWriteJob,
    ) {
        let at_ms = intent.write.written_at_ms;
        let hint = self.fallback_subtotals.delivered_hint(&location.key, gc_epoch, at_ms);
        if let Some(hint) = hint.and_then(VersionSet::counter) {
            let base = intent.base.get_or_insert_default();
            base.change_counter(|counter| counter.merge(hint));
        }
    }

    /// Records whether the increment with this dot was acknowledged. Ignores other writes.
    pub fn record_ack_state(&mut self, dot: Dot, ack_state: IncrementAckState) {
        if self.unacknowledged.remove(&dot).is_some()
            && ack_state == IncrementAckState::Unacknowledged
        {
            self.unacknowledged.insert(dot, ack_state);
        }
    }
}
