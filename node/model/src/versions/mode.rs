//! Bucket modes, which resolve concurrent writes. Each has its own module, and this file dispatches to them.
//!
//! | module | concurrent writes | in the literature |
//! |---|---|---|
//! | `siblings` | are all kept | multi-value register (a CRDT) |
//! | `or_set` | an add wins over a remove | observed-remove set (a CRDT), on items of a siblings bucket |
//! | `lww` | the latest timestamp wins | last-writer-wins register (a CRDT) |
//! | [`counter`] | add up | PN-counter (a CRDT) |
//! | [`document`] | merge field by field | observed-remove map of multi-value registers (a CRDT) |
//! | [`strong`] | are put in one order | linearizable register (`CASPaxos`) |
//!
//! Other code does not match on the mode, but consults `BucketRules`, `WriteCoordinationRules` or
//! `RecordModeBehavior`.
//!
//! # Adding a mode
//!
//! Write a module that defines these three sets of rules, and applies and merges writes. Add its variants to
//! [`Mode`], [`ModeState`] and `WriteEffect`. The compiler then reports the missing `match` arms here, in
//! `replica::run_client_write_job`, and in `storage::format`.

pub mod backup_restore;
mod conflict_list;
pub mod counter;
pub mod document;
mod interface;
pub mod lww;
pub mod or_set;
pub mod siblings;
pub mod strong;

use std::{cell::RefCell, collections::BTreeSet};

use quorate_wire::{BucketInfo, Mode};

pub use self::interface::{
    BucketRules, ReadBeforeWriteRule, RecordCompactionKind, ReplicationProtocol, RetryHandling,
    TtlStartPoint, WriteEffect, invalid_for_bucket_error,
};
use self::interface::{RecordModeBehavior, WriteCoordinationRules};
use super::{
    causal_context::Context,
    dot::{Actor, Dot},
    hlc_timestamp::HlcTimestamp,
    version_set::{ModeState, VersionSet},
    version_vector::VersionVector,
};

/// Returns the rules of a bucket's mode.
pub const fn bucket_rules(bucket: &BucketInfo) -> &'static BucketRules {
    match bucket.mode {
        Mode::Siblings => &siblings::BUCKET_RULES,
        Mode::Lww => &lww::BUCKET_RULES,
        Mode::Counter => &counter::BUCKET_RULES,
        Mode::Document => &document::BUCKET_RULES,
        Mode::Strong => &strong::BUCKET_RULES,
    }
}

impl WriteEffect {
    /// True if only the operation id keeps a late copy of this write from undoing later writes.
    /// Last-write-wins buckets and renewals compare times instead, and counters have their own entries. A
    /// restore writes under several ids, which are not tracked.
    pub const fn needs_op_id_for_dedup(&self) -> bool {
        match self {
            Self::AddSibling
            | Self::UpdateSiblings
            | Self::AddSetMember
            | Self::EditDocument(_) => true,
            Self::Renew
            | Self::Overwrite
            | Self::Increment(_)
            | Self::DeleteCounter
            | Self::Restore(_) => false,
        }
    }

    /// True if the write could bring back a part of a document that is deleted at the same time.
    pub const fn depends_on_document(&self, context: &Context) -> bool {
        matches!(self, Self::EditDocument(edit) if context.values_hash != 0 || edit.removes_without_context)
    }

    /// Returns the rules that a coordinator must follow for this kind of write.
    pub const fn coordination_rules(&self) -> WriteCoordinationRules {
        match *self {
            Self::AddSibling | Self::UpdateSiblings | Self::AddSetMember | Self::DeleteCounter => {
                WriteCoordinationRules::PUT
            }
            Self::Renew => siblings::ttl_renewal::RENEW_RULES,
            Self::Overwrite => lww::OVERWRITE_RULES,
            Self::Increment(_) => counter::INCREMENT_RULES,
            Self::EditDocument(edit) => document::write_rules(edit),
            Self::Restore(_) => backup_restore::RESTORE_RULES,
        }
    }
}

impl VersionSet {
    /// Returns the rules of this record's mode.
    pub fn mode_behavior(&self) -> &dyn RecordModeBehavior {
        match &self.mode {
            ModeState::Siblings => &siblings::Siblings,
            ModeState::Lww { .. } => &lww::Lww,
            ModeState::Counter(counter) => counter.as_ref(),
            ModeState::Document(document) => document.as_ref(),
            ModeState::Strong { state, .. } => state.as_ref(),
        }
    }

    /// Returns the state to dispatch on: `self`, unless it has the default mode, as every empty state does.
    pub(super) fn self_or_other_with_known_mode<'a>(&'a self, other: &'a Self) -> &'a Self {
        if self.mode == ModeState::default() { other } else { self }
    }

    /// Finishes a state that was just decoded. Returns `None` if it violates an invariant of its mode.
    pub(super) fn finish_decoding(self) -> Option<Self> {
        match self.mode {
            ModeState::Siblings => Some(self),
            ModeState::Lww { .. } => (self.siblings.len() == 1).then_some(self),
            ModeState::Counter(_) => self.finish_counter_decoding(),
            ModeState::Document(_) => self.finish_document_decoding(),
            ModeState::Strong { .. } => self.is_valid_strong_state().then_some(self),
        }
    }

    /// Returns the `HlcTimestamp` that orders this state among the key's other states: the last-write-wins
    /// timestamp, or a strong key's Paxos round. Returns `None` if the key keeps siblings.
    #[must_use]
    pub const fn ordering_timestamp(&self) -> Option<HlcTimestamp> {
        match self.mode {
            ModeState::Siblings | ModeState::Counter(_) | ModeState::Document(_) => None,
            ModeState::Lww { timestamp } | ModeState::Strong { round: timestamp, .. } => {
                Some(timestamp)
            }
        }
    }

    /// Merges the state of another replica into this one. Returns true if this version set changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        let reused = self.reused_dots(other);
        self.merge_given_reused_dots(other, &reused)
    }

    /// Like [`merge`](Self::merge), for a caller that already has the [`reused_dots`](Self::reused_dots).
    pub(super) fn merge_given_reused_dots(&mut self, other: &Self, reused: &[Dot]) -> bool {
        if !reused.is_empty() {
            let mut merged = self.with_substitute_dots(reused, other);
            merged.merge_given_reused_dots(&other.with_substitute_dots(reused, self), &[]);
            return std::mem::replace(self, merged) != *self;
        }
        match self.self_or_other_with_known_mode(other).mode {
            ModeState::Siblings => self.merge_siblings(other),
            ModeState::Lww { .. } => self.merge_lww(other),
            ModeState::Counter(_) => self.merge_counter(other),
            ModeState::Document(_) => self.merge_document(other),
            ModeState::Strong { .. } => self.merge_strong(other),
        }
    }

    /// Fills in the parts that this delta omits from `local`, so that the two can be merged. Returns false if
    /// `local` does not include `base`; the delta must then be dropped. A full state has an empty `base`, and
    /// is left unchanged.
    #[must_use]
    pub fn fill_delta_from_local(&mut self, base: &VersionVector, local: Option<&Self>) -> bool {
        if base.is_empty() {
            return true;
        }
        let Some(local) = local else {
            return false;
        };
        match &mut self.mode {
            ModeState::Siblings | ModeState::Lww { .. } => self.fill_omitted_values(base, local),
            ModeState::Counter(_) => self.fill_delta_duplicate_increments(base, local),
            ModeState::Document(_) => self.fill_omitted_fields(base, local),
            ModeState::Strong { state, .. } => state.rebuild_from_delta(base, local),
        }
    }

    /// Removes the values that expired at or before `before_ms` (Unix ms). Returns true if the state changed.
    pub fn expire(&mut self, before_ms: u64) -> bool {
        match self.mode {
            ModeState::Siblings | ModeState::Lww { .. } => self.expire_values(before_ms),
            ModeState::Counter(_) => self.change_counter(|counter| counter.expire(before_ms)),
            ModeState::Document(_) => self.expire_document(before_ms),
            // Strong keys expire by writing a tombstone through Paxos, so that all readers agree on when.
            ModeState::Strong { .. } => false,
        }
    }

    /// Adds the first dot of an actor to the version vector without adding a version.
    pub(super) fn add_actor_to_vector(&mut self, dot: Dot) {
        match self.mode {
            ModeState::Siblings
            | ModeState::Lww { .. }
            | ModeState::Strong { .. }
            | ModeState::Document(_) => {}
            ModeState::Counter(_) => self.create_empty_subtotal(dot.actor),
        }
        self.vector.insert(dot);
    }

    /// Returns the actors whose version vector entries garbage collection may drop: they have no live
    /// version, and their node has moved on to a newer actor. Dropping them is safe if all owners hold
    /// this same state, and no older state can reach the owners any more.
    #[must_use]
    pub fn prunable_actors(&self) -> Vec<Actor> {
        let mut prunable = match self.mode_behavior().compaction_kind() {
            RecordCompactionKind::PruneVector => self.vector.retired_actors().collect(),
            RecordCompactionKind::CompactCounter(_) => Vec::new(),
        };
        if !prunable.is_empty() {
            let live = RefCell::new(BTreeSet::new());
            self.mode_behavior().any_live_dot_matches(self, &|dot| {
                live.borrow_mut().insert(dot.actor);
                false
            });
            prunable.retain(|actor| !live.borrow().contains(actor));
        }
        prunable
    }
}
