//! The dotted causal version set: everything that one replica knows of one key.
//!
//! A version set holds the live versions by dot, one version vector over everything seen, and the ids of
//! recently superseded operations. [`VersionSet::merge`] is commutative, associative and idempotent as
//! long as no operation id is forgotten.
//!
//! Operation ids are a second causal context. The same request may have been coordinated twice,
//! under two dots; a write that replaces one of these versions also replaces the other. An id
//! belongs either to a live version or to `recent_op_ids`, never to both.
//!
//! Each mode of a bucket is a variant of [`ModeState`], and has its rules in [`super::mode`].
//!
//! Dots are allocated by [`super::coordinate`].

mod delta;
mod recent_op_ids;

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use quorate_ring::NodeUuid;
use quorate_wire::{Conflicts, ContentType};
use smallvec::SmallVec;

pub use self::recent_op_ids::{
    IDS_ABOVE_MIN_RETENTION_MS, OP_ID_RETENTION_MS, RETAINED_OP_IDS_MAX, RETAINED_OP_IDS_MIN,
    RETRIED_OPS_MAX, RecentOp,
};

pub(crate) use self::recent_op_ids::{RecentOps, RetriedOps};
use super::{
    causal_context::Context,
    dot::{Actor, Dot, OpId, short_request_hash},
    hlc_timestamp::HlcTimestamp,
    last_op_per_writer::{StrandedOps, TimestampedOp, WRITER_RETENTION_MS},
    mode::{counter::state::Counter, document::state::Document, strong::state::StrongState},
    version_vector::VersionVector,
};
use crate::sorted_set::SortedSet;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The value; none for a tombstone.
    pub value: Option<Bytes>,
    /// The value's media type. It stays when the value expires.
    pub content_type: Option<ContentType>,
    /// The request that wrote the version.
    pub op: OpId,
    /// Hash of the request that wrote the version, to distinguish a retry from a reused operation id.
    pub request_hash: u64,
    /// When the write was applied, in Unix milliseconds. Never used to resolve conflicts.
    pub written_at_ms: u64,
    /// When the value expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// When the value was last renewed, in Unix milliseconds; zero if never. It rises with each renewal.
    pub renewed_at_ms: u64,
}

impl Sibling {
    /// True if a reader at that time sees this version's value.
    #[must_use]
    pub fn is_live_value(&self, now_ms: u64) -> bool {
        self.value.is_some() && self.expires_at_ms.is_none_or(|at| now_ms < at)
    }

    /// Returns true if the version is an expired value whose bytes were removed.
    pub(super) const fn is_expiry_tombstone(&self) -> bool {
        self.value.is_none() && self.expires_at_ms.is_some()
    }

    /// True if both are the same version, even if one of them was renewed, or has expired and lost its value.
    pub(super) fn is_same_version(&self, other: &Self) -> bool {
        let is_renewed = self.renewed_at_ms > 0 || other.renewed_at_ms > 0;
        let is_expired = self.is_expiry_tombstone() || other.is_expiry_tombstone();
        self.op == other.op
            && self.request_hash == other.request_hash
            && self.written_at_ms == other.written_at_ms
            && self.content_type == other.content_type
            && (is_renewed || self.expires_at_ms == other.expires_at_ms)
            && (is_expired || self.value == other.value)
    }
}

/// The operations that wrote the versions which a merge discards. Usually there is one.
pub(super) type SupersededOps = SmallVec<RecentOp, 2>;

/// How a record resolves concurrent writes (its bucket's mode), with the state that only this mode has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ModeState {
    /// Concurrent versions are kept side by side. An empty version set has this mode in every bucket.
    #[default]
    Siblings,
    /// The last write wins. There is exactly one version.
    Lww {
        /// The last-write-wins timestamp of the only version.
        timestamp: HlcTimestamp,
    },
    /// A strongly consistent (Paxos) key. There is exactly one version, and the version vector covers
    /// only its dot. Operation ids are kept in `state`, so the version set's `recent_ops` list is empty.
    Strong {
        /// The number of the Paxos round that proposed this state. This number and the version's dot
        /// together form the state's ballot.
        round: HlcTimestamp,
        /// The key's version number, and the outcomes of its recent operations.
        state: Box<StrongState>,
    },
    /// An integer whose increments add up. The only version, and the version vector, are derived from
    /// this state.
    Counter(Box<Counter>),
    /// A JSON object that merges field by field. The only version is derived from this state, and
    /// `recent_ops` lists all recent operations, superseded or not.
    Document(Arc<Document>),
}

/// One replica's state of one key: its versions, version vector and recent operation ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionSet {
    /// The key's versions, strictly ascending by dot. `vector` covers every one of these dots.
    pub(super) siblings: Vec<(Dot, Sibling)>,
    pub(super) vector: VersionVector,
    /// The recent write operations whose versions were superseded, kept to recognise retries. None of
    /// them has a live version.
    pub(super) recent_ops: RecentOps,
    pub(super) mode: ModeState,
}

/// The change that one write made to a key, which is replicated instead of the full state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The version vector of the state before the write.
    pub base: VersionVector,
    /// The state after the write, with empty values where `base` covers the version, and with only the
    /// new operation ids. It must be [completed](VersionSet::fill_delta_from_local) before it is merged.
    pub partial: VersionSet,
}

impl VersionSet {
    /// Returns the version set of a key that was never written.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes a version set from its parts. Returns `None` if they violate an invariant.
    pub fn from_parts(
        mode: ModeState,
        siblings: Vec<(Dot, Sibling)>,
        vector: VersionVector,
        recent_ops: RecentOps,
    ) -> Option<Self> {
        let sorted = siblings.is_sorted_by(|(a, _), (b, _)| a < b);
        let covered = siblings.iter().all(|(dot, live)| {
            let is_superseded = !recent_ops.is_empty() && recent_ops.contains(live.op.hash());
            dot.n > 0 && vector.covers(*dot) && !is_superseded
        });
        let version_set = Self { siblings, vector, recent_ops, mode };
        (sorted && covered).then_some(version_set)?.finish_decoding()
    }

    /// Returns how this record resolves concurrent writes, with the state that only this mode has.
    #[must_use]
    pub const fn mode(&self) -> &ModeState {
        &self.mode
    }

    /// All versions in order of their dots: values, expired values and tombstones.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = (Dot, &Sibling)> + Clone {
        self.siblings.iter().map(|(dot, sibling)| (*dot, sibling))
    }

    /// Returns the value of each version, so that the caller can replace it by equal bytes in another
    /// buffer.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = Option<&mut Bytes>> {
        let siblings = self.siblings.iter_mut();
        siblings.map(|(_, sibling)| sibling.value.as_mut())
    }

    /// Returns the versions whose values a reader sees at `now_ms`: neither deleted nor expired.
    pub fn live_values(&self, now_ms: u64) -> impl Iterator<Item = (Dot, &Sibling)> + Clone {
        self.siblings().filter(move |(_, sibling)| sibling.is_live_value(now_ms))
    }

    /// True if the key has versions, but a reader sees none: all are deleted or expired.
    #[must_use]
    pub fn reads_as_deleted(&self, now_ms: u64) -> bool {
        !self.siblings.is_empty() && self.live_values(now_ms).next().is_none()
    }

    /// Returns the losing concurrent values of a document's fields, by JSON pointer. Empty in other modes.
    #[must_use]
    pub fn conflicts(&self) -> Conflicts {
        self.mode_behavior().conflicts(usize::MAX).by_pointer
    }

    /// True if some value has a time to live.
    #[must_use]
    pub fn can_expire(&self) -> bool {
        self.expires_at_ms().is_some()
    }

    /// Returns the version vector, which covers all versions that this state has seen: live and
    /// superseded ones.
    #[must_use]
    pub const fn version_vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Returns the operations whose versions were superseded recently.
    pub fn superseded_ops(&self) -> impl Iterator<Item = RecentOp> {
        self.recent_ops.iter()
    }

    /// Returns the operations that were applied as retries, superseded or not.
    pub fn retried_ops(&self) -> impl Iterator<Item = RecentOp> {
        self.recent_ops.retried.iter()
    }

    /// Returns the list of superseded operations, for its encoding.
    pub(crate) const fn recent_ops(&self) -> &RecentOps {
        &self.recent_ops
    }

    /// Returns the superseded operations, so that the caller can move their segment to another buffer.
    pub(crate) const fn recent_ops_mut(&mut self) -> &mut RecentOps {
        &mut self.recent_ops
    }

    /// Returns the time, in Unix milliseconds, up to which this key has dropped old operation ids. A
    /// retry of a write sent up to then may not be recognised. Zero if no id was dropped.
    #[must_use]
    pub const fn dedup_horizon_ms(&self) -> u64 {
        self.recent_ops.dedup_horizon_ms
    }

    /// True if `op`, first sent at or after `sent_ms`, may have been applied and its id since evicted.
    /// Meaningful only if [`find_applied_op`](Self::find_applied_op) does not find it.
    #[must_use]
    pub fn may_have_evicted_op(&self, op: OpId, sent_ms: u64) -> bool {
        let op = op.hash();
        self.mode_behavior().may_have_evicted_op(self, TimestampedOp { at_ms: sent_ms, op })
    }

    /// True if the write that made this state from `before` has dropped an id that may be `stranded`, so that
    /// the other attempt of its operation would take effect again. In last-write-wins mode, none would.
    #[must_use]
    pub fn has_evicted_stranded_op(&self, before: &Self, stranded: StrandedOps<'_>) -> bool {
        if let Some((counter, before)) = self.counter().zip(before.counter()) {
            return counter.has_evicted_stranded_op(before, stranded);
        }
        self.has_raised_horizon_over_stranded_op(before.dedup_horizon_ms(), stranded)
    }

    /// Like [`has_evicted_stranded_op`](Self::has_evicted_stranded_op), for a merge of states whose highest
    /// deduplication horizon was `before_ms`. A merge of counters evicts nothing.
    #[must_use]
    pub fn has_raised_horizon_over_stranded_op(
        &self,
        before_ms: u64,
        stranded: StrandedOps<'_>,
    ) -> bool {
        before_ms < self.dedup_horizon_ms()
            && stranded.may_include_time(self.dedup_horizon_ms())
            && self.ordering_timestamp().is_none()
    }

    /// Looks up an operation that was applied to this key. Returns 32 bits of its request hash, or zero
    /// if only its id is known. Returns `None` if the operation is unknown.
    #[must_use]
    pub fn find_applied_op(&self, op: OpId) -> Option<u32> {
        let retried = || {
            let retried = &self.recent_ops.retried;
            Some(retried.bytes().and_then(|_| retried.find(op.hash()))?.request_hash)
        };
        self.mode_behavior().find_applied_op(self, op).or_else(retried)
    }

    /// Records that the write which has just made this state was a retry. See `RetriedOps`.
    pub fn record_write_as_retry(&mut self, op: OpId, request_hash: u64, at_ms: u64) {
        let entry =
            RecentOp { op: op.hash(), request_hash: short_request_hash(request_hash), at_ms };
        let horizon_ms = self.dedup_horizon_ms();
        self.recent_ops.retried.push(entry, horizon_ms);
    }

    /// Returns the context for a response that lists every version of this version set.
    ///
    /// The context contains the whole version vector, which also covers versions that were superseded
    /// earlier and are not listed. That is safe. A covered version is missing from the list for one
    /// of two reasons: a chain of later writes replaced it, each having seen the one before, or it
    /// was a duplicate of a listed version's request. The end of every such chain is in the list.
    /// So a write that replaces the listed versions replaces nothing else that is live.
    ///
    /// A live version that this state has never seen is not covered: its dot (a, n) is above the version
    /// vector's entry for a. This holds because an actor allocates its dots in order, each from a state that
    /// contains the earlier ones, and [`super::new_actor_rules`] retire the actor when that is in doubt.
    ///
    /// A context must therefore come from the same version set as the list, and the list must be complete.
    /// The version vector of a later state would cover versions that the client never read, and so would a
    /// write's context joined with its new dot. A hidden version (expired, or a tombstone beside values)
    /// counts as read, because the client has observed its absence.
    #[must_use]
    pub fn context(&self) -> Context {
        self.mode_behavior().context(self)
    }

    /// Returns the context for a response that contains the values live at `now_ms` (Unix ms).
    #[must_use]
    pub fn context_at_time(&self, now_ms: u64) -> Context {
        let hash = self.visible_values_hash(now_ms);
        let context = self.context();
        Context {
            values_hash: hash.unwrap_or(0),
            field_hashes: hash.map_or_default(|_| context.field_hashes),
            ..context
        }
    }

    /// Hashes the values that are visible at `now_ms`. `None` if there are none.
    fn visible_values_hash(&self, now_ms: u64) -> Option<u32> {
        self.visible_values(now_ms)
            .map(|(dot, sibling)| self.mode_behavior().value_hash(dot, sibling))
            .reduce(|a, b| a.wrapping_add(b).max(1))
    }

    /// True if `If-Match` passes at `now_ms`: nothing was written or has expired since `context` was read.
    pub(super) fn passes_if_match(&self, context: &Context, now_ms: u64) -> bool {
        let hash = self.visible_values_hash(now_ms).unwrap_or(0);
        let has_expired = |one: &Sibling| one.expires_at_ms.is_some() && !one.is_live_value(now_ms);
        // A renewal changes the hash too, but leaves earlier contexts valid.
        let may_be_renewed = !context.vector.dominates(&self.vector)
            && self.live_values(now_ms).any(|(_, live)| live.renewed_at_ms > 0);
        let is_same = if self.siblings().any(|(_, one)| has_expired(one)) && !may_be_renewed {
            hash == context.values_hash
        } else {
            (hash == 0) == (context.values_hash == 0)
        };
        is_same && self.mode_behavior().is_unchanged_since(self, context)
    }

    /// Returns a copy with each value replaced by one zero byte, for scans and digest reads. Empty values are
    /// kept, because they mark set members. Counters and documents are copied unchanged.
    #[must_use]
    pub fn without_values(&self) -> Self {
        let mut stripped = self.clone();
        if self.mode_behavior().has_computed_value() {
            return stripped;
        }
        for (_, sibling) in &mut stripped.siblings {
            if let Some(value) = sibling.value.as_mut().filter(|value| !value.is_empty()) {
                *value = Bytes::from_static(&[0]);
            }
        }
        stripped
    }

    /// Merges this state with a digest: a state without its values. None if the result needs a value
    /// that this state does not have.
    #[must_use]
    pub fn merged_with_valueless_state(&self, digest: &Self) -> Option<Self> {
        let mut other = digest.clone();
        if other.mode_behavior().has_computed_value() {
            other.merge(self);
            return Some(other);
        }
        if self.lacks_renewed_value(digest) {
            return None;
        }
        for (dot, sibling) in &mut other.siblings {
            if sibling.value.is_none() {
                continue;
            }
            match self.sibling(*dot) {
                // Our copy has no value because it has expired. The merge removes the value from
                // the digest too.
                Some(ours) if ours.value.is_none() => {}
                Some(ours) => sibling.value.clone_from(&ours.value),
                None if self.vector.covers(*dot) => {}
                None => return None,
            }
        }
        // Under a reused dot, our value is not that of the digest's version.
        if !self.reused_dots(&other).is_empty() {
            return None;
        }
        let mut merged = self.clone();
        merged.merge_given_reused_dots(&other, &[]);
        // In last-write-wins mode, a version from the digest may win by its timestamp. So check that we
        // have the value of every version in the merged state.
        let has = |dot: &Dot| self.index_of_dot(*dot).is_some();
        let whole = |(dot, sibling): &(Dot, Sibling)| sibling.value.is_none() || has(dot);
        merged.siblings.iter().all(whole).then_some(merged)
    }

    /// True if merging the other state would add nothing to this one, apart from operation ids.
    #[must_use]
    pub fn subsumes_state(&self, other: &Self) -> bool {
        self.self_or_other_with_known_mode(other).mode_behavior().subsumes_state(self, other)
    }

    /// True if any node but `writer` that merges this state into `before` gets exactly this state.
    ///
    /// That rules out a version vector with new entries of other nodes, as from a client's context. Such a
    /// node has lost its own writes, and must add a new actor when it learns of them.
    #[must_use]
    pub fn is_exact_successor_of(&self, before: &Self, writer: NodeUuid) -> bool {
        let is_known =
            |(actor, n): (Actor, u64)| actor.uuid == writer || n <= before.vector.get(actor);
        self.vector.iter().all(is_known)
            && self.vector != before.vector
            && !self.clone().merge(before)
    }

    /// True if this state [includes](Self::subsumes_state) `other`, and has replaced none of its versions.
    pub fn has_all_versions_of(&self, other: &Self) -> bool {
        self.mode_behavior().has_all_versions_of(self, other) && self.reused_dots(other).is_empty()
    }

    /// True if a replica that reports the version vector `merged` after merging this state has kept all
    /// of it.
    pub fn is_confirmed_by_replica_ack(&self, merged: &VersionVector) -> bool {
        self.mode_behavior().is_confirmed_by_replica_ack(self, merged)
    }

    /// Returns the state to show a client at `now_ms`, with the expired parts of a counter or document
    /// removed. Other modes are unchanged, because [`live_values`](Self::live_values) hides expired values.
    #[must_use]
    pub fn state_visible_at(&self, now_ms: u64) -> Cow<'_, Self> {
        let mut state = Cow::Borrowed(self);
        if self.mode_behavior().has_computed_value()
            && self.expires_at_ms().is_some_and(|at| at <= now_ms)
        {
            state.to_mut().expire(now_ms);
        }
        state
    }

    /// Returns the version with this dot.
    pub fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        self.index_of_dot(dot).map(|at| &self.siblings[at].1)
    }

    /// The index of the version with this dot.
    pub(super) fn index_of_dot(&self, dot: Dot) -> Option<usize> {
        let found = self.siblings.binary_search_by_key(&dot, |(own, _)| *own);
        found.ok()
    }

    /// Merges version vectors and operation ids, after `merge_versions` has decided which versions stay.
    /// A merge ends with [`merge_dedup_horizon`](Self::merge_dedup_horizon).
    pub(super) fn merge_vectors_and_op_ids(
        &mut self,
        other: &Self,
        merge_versions: impl FnOnce(&mut Self, &Self, &mut SupersededOps) -> bool,
    ) -> bool {
        // Merge versions before version vectors and ids: whether a version stays depends on each side's
        // unmerged version vector and operation ids.
        let mut gone = SupersededOps::new();
        let mut changed = merge_versions(self, other, &mut gone);
        changed |= self.vector.join(&other.vector);
        changed |= self.recent_ops.merge(&other.recent_ops);
        changed | self.remember_superseded_ops(&gone)
    }

    /// Remembers the operations of discarded versions as superseded, unless they still have a live version.
    /// In that case only a duplicate was discarded. Returns true if the list of operations changed.
    pub(super) fn remember_superseded_ops(&mut self, gone: &[RecentOp]) -> bool {
        if gone.is_empty() {
            return false;
        }
        let live: SortedSet<_> = self.siblings().map(|(_, live)| live.op.hash()).collect();
        self.recent_ops.insert_all(gone.iter().filter(|gone| !live.contains(&gone.op)).copied())
    }

    /// Adopts the later deduplication horizon, and evicts excess operation ids. True if the horizon advanced.
    pub(super) fn merge_dedup_horizon(&mut self, other: &Self) -> bool {
        let horizon_ms = self.dedup_horizon_ms().max(other.dedup_horizon_ms());
        let changed = self.dedup_horizon_ms() < horizon_ms;
        self.recent_ops.dedup_horizon_ms = horizon_ms;
        // Write times may come from a wrong clock, so age out only the ids that a coordinator already has.
        let proven_ms = horizon_ms.saturating_add(WRITER_RETENTION_MS + 1);
        self.recent_ops.flush_tail_and_evict_if_due(self.last_write_ms().min(proven_ms));
        changed
    }

    /// When the first of the values, or the first window of a counter, expires, in Unix milliseconds.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.mode_behavior().expires_at_ms(self)
    }

    /// Returns a copy whose version vector lacks the entries of retired actors, as listed by
    /// [`prunable_actors`](Self::prunable_actors).
    #[must_use]
    pub fn with_pruned_vector(&self) -> Self {
        Self { vector: self.vector.without_actors(&self.prunable_actors()), ..self.clone() }
    }

    /// Returns the latest of all times in this state, in Unix milliseconds: the write and expiry times
    /// of its versions, and the times of its recent operations.
    #[must_use]
    pub fn modified_at_ms(&self) -> u64 {
        let written = self.siblings.iter().map(|(_, sibling)| {
            let expires = sibling.expires_at_ms.unwrap_or(0);
            sibling.written_at_ms.max(expires)
        });
        let recent = self.superseded_ops().map(|entry| entry.at_ms);
        written.chain(recent).chain(self.mode_behavior().modified_at_ms()).max().unwrap_or(0)
    }

    /// True if there are versions, and none has a value: all are tombstones or expired.
    #[must_use]
    pub fn is_all_tombstones(&self) -> bool {
        let gone = |(_, sibling): &(Dot, Sibling)| sibling.value.is_none();
        !self.siblings.is_empty() && self.siblings.iter().all(gone)
    }

    /// Removes the values that expired at or before `before_ms`. Returns true if there were any.
    ///
    /// The version keeps its dot and loses only its value, so no dot is allocated and the version vector does
    /// not change. Each replica does this independently, and all reach the same state: if one
    /// replica has the value and another does not, the merge removes it.
    pub(super) fn expire_values(&mut self, before_ms: u64) -> bool {
        let mut changed = false;
        for (_, sibling) in &mut self.siblings {
            if sibling.expires_at_ms.is_some_and(|at| at <= before_ms) {
                changed |= sibling.value.take().is_some();
            }
        }
        if changed {
            self.dedup_retries();
        }
        changed
    }

    /// Returns when the newest version was written or renewed, in Unix milliseconds.
    pub(super) fn last_write_ms(&self) -> u64 {
        let versions =
            self.siblings().map(|(_, version)| version.written_at_ms.max(version.renewed_at_ms));
        versions.max().unwrap_or(0)
    }
}

/// Returns the entry that remembers a discarded version's operation, so that a retry is recognised.
pub(super) fn superseded_op_entry(sibling: &Sibling, at_ms: u64) -> RecentOp {
    RecentOp {
        op: sibling.op.hash(),
        request_hash: short_request_hash(sibling.request_hash),
        at_ms: at_ms.max(sibling.written_at_ms),
    }
}
