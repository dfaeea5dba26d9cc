//! Counters: integers that accept increments on both sides of a network partition, deduplicate retries, and
//! can be deleted. `replica::counter` applies writes, which depend on the outcomes of earlier ones.
//!
//! A [`Counter`] is the whole state, from which the record's version and version vector are derived. The rest
//! of the node sees a single version: the decimal value, or a tombstone. That version's dot contains a hash
//! of the whole state. Digests, Merkle trees and read repair compare dots, so they also detect duplicate
//! corrections and deletes, which can change while the version vector stays the same.
//!
//! The version expires with the counter's last TTL window. Its value changes when an earlier window ends, so
//! responses to clients must use [`VersionSet::state_visible_at`].

mod compaction;
mod duplicates;
pub(super) mod expiry;
mod reused_dots;
pub(in crate::versions) mod state;
#[cfg(test)]
mod tests;

use quorate_ring::NodeUuid;
use quorate_wire::{BucketInfo, Condition, ErrorBody, UpdateKind, WriteRequest};

pub use self::{
    duplicates::{DuplicateIncrementDots, DuplicateIncrements, IncrementIdentity},
    expiry::{IncrementArgs, TtlWindowLifetime},
    state::{
        CompactedBase, CompactionRound, Counter, CounterCausalContext, CounterRejection,
        DUPLICATE_INCREMENTS_MAX, IncrementAckState, IncrementRetention, RecentIncrement, Subtotal,
        Tally, TtlWindowEnd, TtlWindowSums,
    },
};
use super::interface::{
    BucketRules, RecordCompactionKind, RecordModeBehavior, ReplicationProtocol, RetryHandling,
    TtlStartPoint, WriteCoordinationRules, WriteEffect, invalid_for_bucket_error,
    parse_increment_amount, unsupported_update_error,
};
use crate::versions::{
    causal_context::{Context, nonzero_hash32},
    dot::{Actor, Dot, OpId},
    last_op_per_writer::TimestampedOp,
    version_set::{Delta, ModeState, RecentOps, Sibling, VersionSet},
    version_vector::VersionVector,
};

pub(super) const BUCKET_RULES: BucketRules = BucketRules {
    protocol: ReplicationProtocol::Eventual(write_effect_for_request),
    retries: RetryHandling::Subtracted,
    ttl_start: TtlStartPoint::CounterWindow,
    uses_timestamps: false,
    has_version_numbers: false,
    supports_renewals: false,
    supports_blind_deletes: false,
    supports_indexes: Err("a counter bucket cannot have indexes"),
};

pub(super) const INCREMENT_RULES: WriteCoordinationRules = WriteCoordinationRules {
    // Counter compaction requires all copies of a retried increment to have the same time.
    uses_first_attempt_time: true,
    // A retry responds with 0 if the counter has expired since the first attempt.
    default_numeric_value: Some(0),
    ..WriteCoordinationRules::PUT
};

#[expect(clippy::wildcard_enum_match_arm, reason = "all other updates are rejected")]
fn write_effect_for_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<WriteEffect, ErrorBody> {
    match request.update {
        UpdateKind::Increment => {
            check_write_options(bucket, request)?;
            Ok(WriteEffect::Increment(IncrementArgs {
                amount: parse_increment_amount(request)?,
                lifetime: ttl_window_lifetime(bucket, request),
                bucket_ttl_ms: match (request.ttl_ms.or(request.expires_at_ms), bucket.ttl_ms) {
                    (Some(_), _) => 0,
                    (None, 0) => u64::MAX,
                    (None, ttl_ms) => ttl_ms,
                },
            }))
        }
        UpdateKind::Set | UpdateKind::Add => {
            check_write_options(bucket, request)?;
            if request.value.is_some() {
                return Err(invalid_for_bucket_error(
                    bucket,
                    "has counters, which can only be incremented or deleted",
                ));
            }
            Ok(WriteEffect::DeleteCounter)
        }
        UpdateKind::Renew => Err(invalid_for_bucket_error(
            bucket,
            "has counters, whose ttl is renewed only by an increment",
        )),
        other => Err(unsupported_update_error(bucket, other)),
    }
}

fn check_write_options(bucket: &BucketInfo, request: &WriteRequest) -> Result<(), ErrorBody> {
    let has_ttl = request.ttl_ms.is_some() || request.expires_at_ms.is_some();
    let creates =
        request.update == UpdateKind::Increment && request.condition == Condition::IfAbsent;
    if has_ttl && !creates {
        let why = "has counters, which take their ttl from the bucket; only an increment with \
                   if-absent can have its own";
        return Err(invalid_for_bucket_error(bucket, why));
    }
    if matches!(request.condition, Condition::IfMatch | Condition::IfUnchanged) {
        return Err(invalid_for_bucket_error(
            bucket,
            "has counters, which do not support if-match",
        ));
    }
    Ok(())
}

/// Returns the lifetime of the counter's new TTL window, in case this increment starts one.
fn ttl_window_lifetime(bucket: &BucketInfo, request: &WriteRequest) -> TtlWindowLifetime {
    let ttl_ms = request.ttl_ms.unwrap_or(bucket.ttl_ms);
    match request.expires_at_ms {
        Some(at_ms) => TtlWindowLifetime::Until(TtlWindowEnd(at_ms)),
        None if ttl_ms == 0 => TtlWindowLifetime::Until(TtlWindowEnd::NEVER_EXPIRES),
        None => TtlWindowLifetime::Ttl(ttl_ms),
    }
}

impl RecordModeBehavior for Counter {
    fn has_computed_value(&self) -> bool {
        true
    }

    fn has_derived_version_vector(&self) -> bool {
        true
    }

    fn find_applied_op(&self, _: &VersionSet, op: OpId) -> Option<u32> {
        self.remembered_amount_of_op(op.hash()).map(|_| 0)
    }

    fn may_have_evicted_op(&self, _: &VersionSet, dated: TimestampedOp) -> bool {
        self.may_have_evicted_increment(dated.op, dated.at_ms)
    }

    fn context(&self, set: &VersionSet) -> Context {
        Context {
            vector: set.vector.clone(),
            counter: Some(Box::new(self.causal_context())),
            ..Context::default()
        }
    }

    /// Hashes the value instead of the dot, because compaction changes the dot but not the value.
    fn value_hash(&self, _: Dot, sibling: &Sibling) -> u32 {
        nonzero_hash32(sibling.value.as_deref().unwrap_or_default(), 0)
    }

    fn numeric_value(&self) -> Option<i64> {
        self.value()?.try_into().ok()
    }

    fn expires_at_ms(&self, _: &VersionSet) -> Option<u64> {
        self.live_sums_by_ttl_window().into_keys().next()?.at_ms()
    }

    fn expiry_of_increment(&self, dot: Dot) -> Option<TtlWindowEnd> {
        self.subtotals.get(&dot.actor).map(|subtotal| subtotal.window_end)
    }

    /// Omits the retry entries if the write has not changed them. Nothing else is omitted.
    fn delta_since(&self, _: &VersionSet, before: &VersionSet, _: &[OpId]) -> Delta {
        let mut counter = self.clone();
        let mut base = VersionVector::new();
        if before.counter().is_some_and(|old| old.duplicates == self.duplicates) {
            base = delta_base_from_duplicates(&std::mem::take(&mut counter.duplicates));
        }
        let partial = VersionSet::from_counter(counter);
        Delta { base, partial }
    }

    fn subsumes_state(&self, set: &VersionSet, other: &VersionSet) -> bool {
        !set.clone().merge_counter(other)
    }

    fn has_all_versions_of(&self, set: &VersionSet, other: &VersionSet) -> bool {
        set.subsumes_state(other)
    }

    /// Always true: the replica's version vector may legitimately lack the subtotals that it has compacted.
    fn is_confirmed_by_replica_ack(&self, _: &VersionSet, _: &VersionVector) -> bool {
        true
    }

    fn compaction_kind(&self) -> RecordCompactionKind<'_> {
        RecordCompactionKind::CompactCounter(self)
    }

    fn vector_may_omit_nodes(&self) -> bool {
        self.base.upto_ms > 0
    }
}

/// Returns the base of a delta that omits these entries. A counter's version vector does not determine its
/// entries, so the base holds their hash instead.
fn delta_base_from_duplicates(omitted: &DuplicateIncrements) -> VersionVector {
    let actor = Actor { uuid: NodeUuid::ANY, epoch: 0 };
    let n = omitted.bytes_hash().max(1);
    let mut base = VersionVector::new();
    base.insert(Dot { actor, n });
    base
}

impl VersionSet {
    /// Makes the state of a key in a counter bucket.
    #[must_use]
    pub fn from_counter(counter: Counter) -> Self {
        // The compacted base gets its own version vector entry, under a UUID that no node has. The vector is
        // thus never empty, and a compacted state does not look older than one that still has the subtotals.
        let round = counter.base.round;
        let actor = Actor { uuid: NodeUuid::ANY, epoch: round.epoch };
        let mut state = Self::new();
        let n = round.number.saturating_add(1);
        state.vector.insert(Dot { actor, n });
        for (actor, subtotal) in &counter.subtotals {
            let actor = *actor;
            let n = subtotal.current.n;
            state.vector.insert(Dot { actor, n });
        }
        let last_end = counter.live_sums_by_ttl_window().into_keys().next_back();
        let version = Sibling {
            value: counter.value().map(|value| value.to_string().into()),
            op: OpId { principal: 0, id: 0 },
            request_hash: 0,
            renewed_at_ms: 0,
            written_at_ms: counter.modified_ms(),
            expires_at_ms: last_end.and_then(TtlWindowEnd::at_ms),
            content_type: None,
        };
        let n = counter.hash();
        Self {
            siblings: vec![(Dot { actor, n }, version)],
            vector: state.vector,
            recent_ops: RecentOps::default(),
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

    /// Applies `change` to the counter, or to an empty one if the key is absent. True if the state changed.
    pub fn change_counter(&mut self, change: impl FnOnce(&mut Counter)) -> bool {
        let mut counter = self.counter().cloned().unwrap_or_default();
        change(&mut counter);
        let is_changed = self.counter() != Some(&counter);
        if is_changed {
            *self = Self::from_counter(counter);
        }
        is_changed
    }

    /// Derives a decoded counter's version and version vector. `None` if the record wrongly stored its own.
    pub(super) fn finish_counter_decoding(self) -> Option<Self> {
        let ModeState::Counter(counter) = self.mode else {
            return None;
        };
        let is_bare = self.vector.is_empty() && self.recent_ops == RecentOps::default();
        is_bare.then(|| Self::from_counter(*counter))
    }

    /// Creates an empty subtotal for a new actor, which uses up the actor's first dot.
    pub(super) fn create_empty_subtotal(&mut self, actor: Actor) {
        self.change_counter(|counter| _ = counter.next_dot(actor));
    }

    /// Fills in the retry entries that this delta omits. False unless `local` has exactly those entries.
    pub(super) fn fill_delta_duplicate_increments(
        &mut self,
        base: &VersionVector,
        local: &Self,
    ) -> bool {
        let Some(local) =
            local.counter().filter(|local| delta_base_from_duplicates(&local.duplicates) == *base)
        else {
            return false;
        };
        self.change_counter(|counter| counter.duplicates.clone_from(&local.duplicates));
        true
    }

    pub(super) fn merge_counter(&mut self, other: &Self) -> bool {
        let theirs = other.counter();
        theirs.is_some_and(|theirs| self.change_counter(|ours| ours.merge(theirs)))
    }
}
