//! The interface between bucket modes and the rest of the node: rules per bucket, per write and per record.

use std::sync::Arc;

use bytes::Bytes;
use quorate_wire::{BucketInfo, ErrorBody, ErrorCode, UpdateKind, WriteRequest};

use super::{
    backup_restore::payload::RestorePayload,
    conflict_list::ConflictList,
    counter::{
        expiry::IncrementArgs,
        state::{Counter, TtlWindowEnd},
    },
    document::edit::EditOptions,
};
use crate::versions::{
    causal_context::{self, Context},
    dot::{Dot, OpId, short_request_hash},
    last_op_per_writer::TimestampedOp,
    version_set::{Delta, Sibling, VersionSet},
    version_vector::VersionVector,
};

/// The bucket-wide properties of a mode.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct BucketRules {
    /// The protocol by which the bucket's keys are read and written.
    pub protocol: ReplicationProtocol,
    /// How a retry is handled whose first attempt was applied by another coordinator.
    pub retries: RetryHandling,
    /// The moment from which a write's TTL is counted.
    pub ttl_start: TtlStartPoint,
    /// True if each write gets a timestamp from the hybrid clock.
    pub uses_timestamps: bool,
    /// True if keys have version numbers. These never repeat, not even in a later bucket of the same name.
    pub has_version_numbers: bool,
    /// True if a value can get a new TTL without being written again.
    pub supports_renewals: bool,
    /// True if a delete without a context removes the current value.
    pub supports_blind_deletes: bool,
    /// `Err` says why the bucket can have no secondary index.
    pub supports_indexes: Result<(), &'static str>,
}

impl BucketRules {
    /// True if every change to a key goes through Paxos, including expiry and repair.
    pub const fn uses_consensus(&self) -> bool {
        matches!(self.protocol, ReplicationProtocol::Consensus)
    }

    /// True if users choose R and W, which count in each site. Otherwise every request needs a majority of
    /// the owners in all sites.
    pub const fn has_tunable_quorums(&self) -> bool {
        matches!(self.protocol, ReplicationProtocol::Eventual(_))
    }
}

/// The replication protocol of a bucket mode.
#[derive(Debug)]
pub enum ReplicationProtocol {
    /// One replica applies a write, and the others merge its state, as in Dynamo.
    Eventual(WriteEffectFn),
    /// A majority agrees on each state, by Paxos.
    Consensus,
}

/// Translates a request into its effect on the key, or fails if the mode does not support the request.
pub(crate) type WriteEffectFn = fn(&BucketInfo, &WriteRequest) -> Result<WriteEffect, ErrorBody>;

/// How a mode handles a retry whose first attempt was applied by another coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryHandling {
    /// The retry is applied too, and a merge drops one copy. At worst a reader sees a second sibling.
    Merged,
    /// The retry is applied too, and the record keeps an entry that subtracts it. These entries take space,
    /// so only writes that their sender marks as resent are treated as retries.
    Subtracted,
    /// The retry is never applied a second time.
    NeverApplied,
}

/// The moment from which a write's TTL is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlStartPoint {
    /// When the write was first sent, so that a retry does not extend it.
    FirstAttempt,
    /// When the write is proposed in Paxos, so that a lease lasts its full TTL.
    Proposal,
    /// At the first increment since the counter last expired. Later increments expire together with it.
    CounterWindow,
}

/// What a write does to a key of an eventually consistent bucket. Most variants belong to one mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteEffect {
    /// Adds a value or a tombstone, in place of the siblings that the context covers.
    AddSibling,
    /// Like `AddSibling`, but the value inherits any TTL renewal of the versions that it replaces.
    UpdateSiblings,
    /// Gives the key's value the write's expiry, and adds no version.
    Renew,
    /// Makes an item a member of its set.
    AddSetMember,
    /// Replaces the only version, unless that has a later timestamp.
    Overwrite,
    /// Adds to a counter.
    Increment(IncrementArgs),
    /// Deletes the increments that the context has seen.
    DeleteCounter,
    /// Changes the fields of a document, or its expiry.
    EditDocument(EditOptions),
    /// In any mode: replaces all values with those from a backup.
    Restore(Arc<RestorePayload>),
}

/// The rules that a coordinator must follow for one kind of [`WriteEffect`].
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct WriteCoordinationRules {
    pub pre_read: ReadBeforeWriteRule,
    /// True if a node that does not know the cluster's time must reject the write.
    pub needs_cluster_time: bool,
    /// True if the write replaces what its context covers. Otherwise a context is a condition.
    pub replaces_context: bool,
    /// True if the write is recorded with the time of its first attempt. Otherwise the current time is used,
    /// so that an old time cannot cause early eviction of the replaced writes' operation ids.
    pub uses_first_attempt_time: bool,
    /// True if the write's time may precede its operation id's. `salvage` backdates writes to lose conflicts.
    pub may_be_backdated: bool,
    /// The number to put in the response if the key has no value.
    pub default_numeric_value: Option<i64>,
    /// True if the number in the response comes from [`RecordModeBehavior::count_changed_fields`].
    pub counts_changes: bool,
}

impl WriteCoordinationRules {
    /// The rules of an ordinary put or delete.
    pub(super) const PUT: Self = Self {
        pre_read: ReadBeforeWriteRule::No,
        needs_cluster_time: false,
        replaces_context: true,
        uses_first_attempt_time: false,
        may_be_backdated: false,
        default_numeric_value: None,
        counts_changes: false,
    };
}

/// Whether an unconditional first attempt of a write must be preceded by a quorum read.
#[derive(Clone, Copy, Debug)]
pub enum ReadBeforeWriteRule {
    /// The mode needs no read.
    No,
    /// Read first only if the write quorum is a strict majority, so that the read sees all such writes.
    IfStrictMajority,
    /// Read R replicas first, and replace the values found. The write proceeds without them if it would
    /// otherwise be less available than a put, but a removal needs at least one owner's record.
    LikeGet {
        /// True if the write removes data, and so needs an owner's record.
        is_removal: bool,
    },
    /// The write depends on the current value, and cannot proceed without the read.
    Always,
}

/// How garbage collection shrinks a record that is not deleted.
#[derive(Debug)]
pub enum RecordCompactionKind<'a> {
    /// Drop the [retired actors](VersionSet::prunable_actors) from the version vector while the key is idle.
    PruneVector,
    /// Compact the old subtotals of this counter, which may be incremented meanwhile.
    CompactCounter(&'a Counter),
}

/// The mode-specific behaviour of a record. `self` is the mode's own state within the argument `set`.
///
/// The defaults implement a dotted version vector set. Undocumented methods are described at the
/// [`VersionSet`] methods of the same name.
pub trait RecordModeBehavior {
    /// True if the version is computed from the mode's state. It is then not stored, and the record is never
    /// sent without its value.
    fn has_computed_value(&self) -> bool {
        false
    }

    /// True if the version vector is computed too. It may then shrink, and the record is never sent as a
    /// delta.
    fn has_derived_version_vector(&self) -> bool {
        false
    }

    /// True if the dot of some write that is not superseded passes the test.
    fn any_live_dot_matches(&self, set: &VersionSet, test: &dyn Fn(Dot) -> bool) -> bool {
        set.siblings().any(|(dot, _)| test(dot))
    }

    /// True if no put or delete has changed the key since `context` was read.
    fn is_unchanged_since(&self, set: &VersionSet, context: &Context) -> bool {
        !self.any_live_dot_matches(set, &|dot| !context.vector.covers(dot))
    }

    fn conflicts(&self, pointer_bytes_max: usize) -> ConflictList {
        ConflictList::with_limit(pointer_bytes_max)
    }

    /// Counts the changes from `before` to this state, for the response to a write at `now_ms`.
    fn count_changed_fields(&self, _before: Option<&VersionSet>, _now_ms: u64) -> Option<i64> {
        None
    }

    /// Estimates the memory of the mode's state, in bytes, if that is much more than its encoding.
    fn decoded_memory_bytes(&self) -> usize {
        0
    }

    fn find_applied_op(&self, set: &VersionSet, op: OpId) -> Option<u32> {
        if let Some((_, live)) = set.siblings().find(|(_, sibling)| sibling.op == op) {
            return Some(short_request_hash(live.request_hash));
        }
        set.recent_ops.find(op.hash()).map(|known| known.request_hash)
    }

    fn may_have_evicted_op(&self, set: &VersionSet, op: TimestampedOp) -> bool {
        set.recent_ops.may_have_evicted(op)
    }

    fn recent_op_count(&self, set: &VersionSet) -> usize {
        set.recent_ops.len()
    }

    fn context(&self, set: &VersionSet) -> Context {
        let seen = set.siblings().map(|(_, sibling)| sibling.op);
        Context::new(set.vector.clone(), seen).with_timestamp(set.ordering_timestamp())
    }

    /// Narrows `whole`, the context of this state, to what the client of an applied write knows. That write
    /// had the id `op`, the context `read`, and the value `sent`.
    fn context_of_writer(
        &self,
        whole: Context,
        op: OpId,
        read: &Context,
        (effect, sent): (&WriteEffect, Option<&Bytes>),
    ) -> Context {
        // A counter's response shows its whole state, the sum.
        if self.has_computed_value() {
            return whole;
        }
        let is_renewal = *effect == WriteEffect::Renew;
        if is_renewal && !read.is_empty() {
            return read.clone();
        }
        let own = Context { seen_ops: [op].into_iter().collect(), ..whole }.into_partial();
        if is_renewal || sent.is_none() { Context { values_hash: 0, ..own } } else { own }
    }

    /// Hashes a visible value. Long polls compare these hashes to detect a change.
    fn value_hash(&self, dot: Dot, sibling: &Sibling) -> u32 {
        causal_context::nonzero_hash32(
            &dot.actor.uuid.get().to_le_bytes(),
            dot.actor.epoch.rotate_left(32) ^ dot.n ^ sibling.renewed_at_ms.rotate_left(16),
        )
    }

    /// Returns the key's value for the response to a write, if the key is a counter within 64 bits.
    fn numeric_value(&self) -> Option<i64> {
        None
    }

    fn expires_at_ms(&self, set: &VersionSet) -> Option<u64> {
        let values = set.siblings().filter(|(_, sibling)| sibling.value.is_some());
        values.filter_map(|(_, sibling)| sibling.expires_at_ms).min()
    }

    /// Returns when the increment with this dot expires. `None` for modes other than counters.
    fn expiry_of_increment(&self, _dot: Dot) -> Option<TtlWindowEnd> {
        None
    }

    fn delta_since(&self, set: &VersionSet, before: &VersionSet, op_ids: &[OpId]) -> Delta {
        set.build_delta(before, op_ids, set.mode.clone())
    }

    /// See [`VersionSet::subsumes_state`]. If `set` is empty, `self` is the mode state of `other`.
    fn subsumes_state(&self, set: &VersionSet, other: &VersionSet) -> bool {
        set.vector.dominates(&other.vector)
    }

    fn has_all_versions_of(&self, set: &VersionSet, other: &VersionSet) -> bool {
        set.vector.dominates(&other.vector)
            && other.siblings().all(|(dot, _)| set.index_of_dot(dot).is_some())
    }

    fn is_confirmed_by_replica_ack(&self, set: &VersionSet, merged: &VersionVector) -> bool {
        merged.dominates(&set.vector)
    }

    /// Returns when the mode's state last changed, in Unix milliseconds, if tracked apart from the versions.
    fn modified_at_ms(&self) -> Option<u64> {
        None
    }

    fn compaction_kind(&self) -> RecordCompactionKind<'_> {
        RecordCompactionKind::PruneVector
    }

    /// True if compaction may have dropped all actors of some node from the version vector.
    fn vector_may_omit_nodes(&self) -> bool {
        false
    }
}

/// Returns an `invalid_argument` error whose message is the bucket's name followed by `why`.
pub fn invalid_for_bucket_error(bucket: &BucketInfo, why: &str) -> ErrorBody {
    invalid_argument_error(format!("bucket {:?} {why}", bucket.name))
}

/// Returns the error for a kind of update that the bucket's mode does not support.
pub(super) fn unsupported_update_error(bucket: &BucketInfo, update: UpdateKind) -> ErrorBody {
    let why = match update {
        UpdateKind::Append | UpdateKind::Read | UpdateKind::Expire => {
            "is not strong, so it does not support append"
        }
        UpdateKind::Increment => {
            "does not support increments: an increment needs the mode counter or strong"
        }
        UpdateKind::Patch => "does not support patches: a patch needs the mode document or strong",
        UpdateKind::Add => "does not support sets: use a sorted bucket with the mode siblings",
        UpdateKind::Set | UpdateKind::Renew => {
            "has a mode that does not support this kind of write"
        }
    };
    invalid_for_bucket_error(bucket, why)
}

/// Parses the decimal operand of an increment.
pub(super) fn parse_increment_amount(request: &WriteRequest) -> Result<i64, ErrorBody> {
    let text = request.value.as_deref().and_then(|value| str::from_utf8(value).ok());
    let amount = text.and_then(|text| text.parse().ok());
    amount.ok_or_else(|| invalid_argument_error("increment needs a 64-bit integer"))
}

pub(super) fn invalid_argument_error(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}
