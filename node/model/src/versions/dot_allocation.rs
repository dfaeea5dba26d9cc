//! Implements the two ways in which a replica changes a version set: coordinating a write, and merging a
//! state received from another node.
//!
//! Both start a new epoch (a new actor) when [`new_actor_rules`] require it. The epoch comes from a *lease*:
//! a range of numbers already reserved on disk. The functions themselves store nothing. The caller may
//! send the returned version set to other replicas immediately, but must acknowledge only after it is on
//! disk. `NewActorReason::Restart` covers a crash in between.

use bytes::Bytes;
use quorate_ring::NodeUuid;
use quorate_wire::ContentType;

use super::{
    causal_context::Context,
    dot::{Actor, Dot, OpId, short_request_hash},
    hlc_timestamp::HlcTimestamp,
    new_actor_rules::{self, NewActorReason},
    retry_status::RetryStatus,
    version_set::{RecentOp, Sibling, SupersededOps, VersionSet, superseded_op_entry},
    version_vector::VersionVector,
};

/// How many actor epochs a node reserves with one durable write. Each new key uses one.
pub const ACTOR_EPOCHS_PER_RESERVATION: u64 = 10_000;

/// The node reserves more actor epochs when fewer than this are left.
const ACTOR_EPOCHS_LOW_WATERMARK: u64 = ACTOR_EPOCHS_PER_RESERVATION / 5;

/// Hands out actor epochs: the numbers that, with the node's UUID, form an [`Actor`]. Each is used once,
/// and comes from a range reserved on disk (the *lease*).
#[derive(Debug)]
pub struct DotAllocator {
    uuid: NodeUuid,
    boot_epoch: u64,
    next_epoch: u64,
    lease_end: u64,
}

/// Error: the node cannot create a new actor. All epochs that it has reserved on disk are used, and the
/// next reservation is not durable yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("all leased key epochs are used and the next lease is not durable yet")]
pub struct ActorEpochsExhausted;

impl DotAllocator {
    /// Creates an allocator for the epochs from `lease_start` up to, but not including, `lease_end`. No
    /// earlier process of this data directory may have been allowed to use any of them.
    ///
    /// # Panics
    ///
    /// If `lease_start` is zero, which means *no epoch* in a version vector.
    #[must_use]
    pub fn new(uuid: NodeUuid, lease_start: u64, lease_end: u64) -> Self {
        assert!(lease_start > 0, "epoch zero means none");
        Self { uuid, boot_epoch: lease_start, next_epoch: lease_start, lease_end }
    }

    /// The UUID of the data directory for which this allocator hands out actor epochs.
    #[must_use]
    pub const fn uuid(&self) -> NodeUuid {
        self.uuid
    }

    /// The first actor epoch of this process. Lower epochs belong to earlier processes.
    #[must_use]
    pub const fn first_actor_epoch_of_process(&self) -> u64 {
        self.boot_epoch
    }

    /// The exclusive end of the range of actor epochs that is reserved on disk.
    #[must_use]
    pub const fn reserved_epochs_end(&self) -> u64 {
        self.lease_end
    }

    /// Retires all actors that this node has used so far, as a restart does. The next write of every key
    /// then gets a new actor ([`NewActorReason::Restart`]).
    pub fn retire_actors(&mut self) {
        let end = self.lease_end;
        let start = self.allocate_actor_epoch().map_or(end, |used| used + 1);
        *self = Self::new(self.uuid(), start, end);
    }

    /// Returns an actor epoch that this data directory has never used.
    ///
    /// # Errors
    ///
    /// If the durable lease is used up.
    pub const fn allocate_actor_epoch(&mut self) -> Result<u64, ActorEpochsExhausted> {
        if self.lease_end <= self.next_epoch {
            return Err(ActorEpochsExhausted);
        }
        let epoch = self.next_epoch;
        self.next_epoch += 1;
        Ok(epoch)
    }

    /// Returns a new end for the reserved range of epochs, once four fifths of the range are used. The
    /// caller stores the new end durably, and then passes it to
    /// [`extend_reserved_epochs`](Self::extend_reserved_epochs).
    #[must_use]
    pub const fn next_reserved_epochs_end(&self) -> Option<u64> {
        if self.lease_end - self.next_epoch <= ACTOR_EPOCHS_LOW_WATERMARK {
            Some(self.lease_end + ACTOR_EPOCHS_PER_RESERVATION)
        } else {
            None
        }
    }

    /// Extends the reserved range of epochs to `lease_end`, which must already be durable.
    ///
    /// # Panics
    ///
    /// If `lease_end` is below the current end.
    pub fn extend_reserved_epochs(&mut self, lease_end: u64) {
        assert!(self.lease_end <= lease_end, "a lease never shrinks");
        self.lease_end = lease_end;
    }

    /// Returns the actor for this node's next write to a key with the given version vector. If the actor is
    /// new, also returns the rule that required it.
    ///
    /// # Errors
    ///
    /// If a new actor is needed, and the durable lease is used up.
    pub fn actor_for_write(
        &mut self,
        vector: Option<&VersionVector>,
    ) -> Result<(Actor, Option<NewActorReason>), ActorEpochsExhausted> {
        let rule = new_actor_rules::new_actor_reason_for_write(
            self.uuid,
            self.boot_epoch,
            vector,
            &VersionVector::new(),
        );
        let dot = match vector.filter(|_| rule.is_none()) {
            Some(vector) => next_dot(vector, self.uuid),
            None => self.allocate_dot_with_new_actor()?,
        };
        Ok((dot.actor, rule))
    }

    fn allocate_dot_with_new_actor(&mut self) -> Result<Dot, ActorEpochsExhausted> {
        let epoch = self.allocate_actor_epoch()?;
        let actor = Actor { uuid: self.uuid, epoch };
        Ok(Dot { actor, n: 1 })
    }
}

/// A client's put or delete, from which the coordinating replica creates a new version.
#[derive(Clone, Debug)]
pub struct ClientPutOrDelete {
    /// The id of the request.
    pub op: OpId,
    /// Hash of the request, to distinguish a retry from a reused id. Not zero.
    pub request_hash: u64,
    /// The versions that the writer had read; empty for a blind write.
    pub context: Context,
    /// The new value; none for a delete.
    pub value: Option<Bytes>,
    /// The new value's media type.
    pub content_type: Option<ContentType>,
    /// The write time to store in the record, in Unix milliseconds. Not before `sent_ms`, unless the write
    /// may be backdated.
    pub written_at_ms: u64,
    /// If the write may be a retry: a lower bound on the send times of all its attempts, in Unix ms.
    pub sent_ms: Option<u64>,
    /// When the value expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The write's timestamp, in last-write-wins buckets. On a first attempt, the coordinator may raise
    /// it above the versions that the write replaces.
    pub timestamp: Option<HlcTimestamp>,
    /// Whether this may be a retry. A retry keeps its timestamp, and counters track it for deduplication.
    pub retry: RetryStatus,
    /// Current time in Unix milliseconds; zero if the node does not know the cluster's time.
    pub now_ms: u64,
    /// The retry watermark in Unix milliseconds. Operation ids age only up to this time.
    pub watermark_ms: u64,
}

impl ClientPutOrDelete {
    /// Returns the time from which this write counts the ages of its key's operation ids.
    pub(crate) fn op_id_clock_ms(&self) -> u64 {
        self.now_ms.min(self.watermark_ms)
    }

    /// True if `local` may have applied this write and since evicted its operation id.
    pub(crate) fn op_id_may_be_evicted(&self, local: &VersionSet) -> bool {
        let sent_ms = self.sent_ms;
        sent_ms.is_some_and(|sent_ms| local.may_have_evicted_op(self.op, sent_ms))
    }
}

/// The result of a coordinated write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientWriteOutcome {
    /// A new version was created.
    NewVersion {
        /// The dot of the new version.
        dot: Dot,
        /// The new state of the key, to be stored and replicated.
        version_set: VersionSet,
        /// Why the node took a new actor for this write. None if it kept its previous one.
        rule: Option<NewActorReason>,
    },
    /// The same request was applied before. Its version may have been superseded since.
    AlreadyApplied,
    /// The operation id was already used by a different request.
    OpIdReused,
    /// The request is so old that it may be a duplicate: the key no longer remembers the ids of
    /// operations from that time.
    TooOld,
    /// The write needs a new actor, but all reserved epochs are used. Nothing changed.
    LeaseExhausted,
}

/// Applies a write to this node's state of the key. `local` is none if the key is absent or
/// unreadable.
#[must_use]
pub fn apply_client_write(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
) -> ClientWriteOutcome {
    let vector = local.map(VersionSet::version_vector);
    let rule = new_actor_rules::new_actor_reason_for_write(
        allocator.uuid,
        allocator.boot_epoch,
        vector,
        &write.context.vector,
    );
    apply_write_given_actor_reason(rule, local, allocator, write)
}

/// Applies a write to this node's state of the key, like [`apply_client_write`]. But here the caller decides
/// whether the node takes a new actor: it does if `rule` is `Some`.
#[must_use]
pub fn apply_write_given_actor_reason(
    rule: Option<NewActorReason>,
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
) -> ClientWriteOutcome {
    if let Some(hash) = local.and_then(|local| local.find_applied_op(write.op)) {
        return if hash == 0 || hash == short_request_hash(write.request_hash) {
            ClientWriteOutcome::AlreadyApplied
        } else {
            ClientWriteOutcome::OpIdReused
        };
    }
    if write.context.seen_ops.contains(&write.op) {
        // The client has already read a version with this operation id, so the id is reused, not retried.
        return ClientWriteOutcome::OpIdReused;
    }
    if !write.is_safe_to_reapply() && local.is_some_and(|local| write.op_id_may_be_evicted(local)) {
        return ClientWriteOutcome::TooOld;
    }
    let fresh = match rule.map(|_| allocator.allocate_dot_with_new_actor()).transpose() {
        Ok(fresh) => fresh,
        Err(ActorEpochsExhausted) => return ClientWriteOutcome::LeaseExhausted,
    };
    let mut version_set = local.cloned().unwrap_or_default();
    let timestamp = write.effective_timestamp(&version_set);
    version_set.discard_versions_in_context(&write);
    let dot = fresh.unwrap_or_else(|| next_dot(version_set.version_vector(), allocator.uuid));
    let sibling = Sibling {
        value: write.value,
        content_type: write.content_type,
        op: write.op,
        request_hash: write.request_hash,
        renewed_at_ms: 0,
        written_at_ms: write.written_at_ms,
        expires_at_ms: write.expires_at_ms,
    };
    if let Some(timestamp) = timestamp {
        version_set.add_lww_version(dot, sibling, timestamp);
    } else {
        version_set.add(dot, sibling);
    }
    ClientWriteOutcome::NewVersion { dot, version_set, rule }
}

impl VersionSet {
    /// Discards every version that the writer has seen, and remembers the ids of their operations to
    /// recognise retries. A reused id that still has another live version is not remembered that way.
    pub(super) fn discard_versions_in_context(&mut self, write: &ClientPutOrDelete) {
        let context = &write.context;
        self.recent_ops.evict_expired(write.op_id_clock_ms());
        let at_ms = self.recent_ops.timestamp_for_superseded_ops(write.written_at_ms, write.now_ms);
        let seen = |(dot, sibling): &mut (Dot, Sibling)| context.covers_version(*dot, sibling.op);
        let replaced = self.siblings.extract_if(.., seen);
        let gone: SupersededOps =
            replaced.map(|(_, gone)| superseded_op_entry(&gone, at_ms)).collect();
        self.remember_superseded_ops(&gone);
        for op in &context.seen_ops {
            self.recent_ops.insert(RecentOp { op: op.hash(), request_hash: 0, at_ms });
        }
        self.vector.join(&context.vector);
        self.recent_ops.flush_tail_and_evict_if_due(write.op_id_clock_ms());
    }
}

/// Returns the next dot of the node's current actor. The version vector must cover all dots that this
/// actor has allocated.
fn next_dot(vector: &VersionVector, uuid: NodeUuid) -> Dot {
    let (epoch, n) = vector.newest_entry_of_node(uuid);
    let actor = Actor { uuid, epoch };
    Dot { actor, n: n + 1 }
}

/// The result of merging a received state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeOutcome {
    /// The merged state of the key.
    pub version_set: VersionSet,
    /// True if the merged state differs from the previous local state, and must be stored.
    pub changed: bool,
    /// True if the merged state is identical to the received state.
    pub equals_incoming: bool,
    /// True if the node took a new actor for the key, because the received state had a dot of this node
    /// that the local state lacked (`NewActorReason::ReceivedOwnDot`).
    pub took_new_actor: bool,
    /// A dot under which the two states had different writes. The merge has kept them as concurrent writes.
    pub reused_dot: Option<Dot>,
}

/// Why a received state was not merged. The local state is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemoteMergeError {
    /// The received state has only some fields of a document. Merging it would delete the others.
    #[error("the document is partial")]
    PartialDocument,
    /// The merge needs a new actor, but all reserved epochs are used. Retry after more are reserved.
    #[error(transparent)]
    LeaseExhausted(#[from] ActorEpochsExhausted),
}

/// Merges a received state (a replicated write, a repair, a hint, a transfer) into this node's
/// state. `local` is none if the key is absent or unreadable.
///
/// # Errors
///
/// If `incoming` is a partial document, or if a new epoch is required and the lease is exhausted.
pub fn merge_remote_state(
    local: Option<&VersionSet>,
    incoming: VersionSet,
    allocator: &mut DotAllocator,
) -> Result<MergeOutcome, RemoteMergeError> {
    let vector = local.map(VersionSet::version_vector);
    let rule = new_actor_rules::new_actor_reason_for_merge(
        allocator.uuid,
        vector,
        incoming.version_vector(),
    );
    merge_given_actor_reason(rule, local, incoming, allocator)
}

/// Merges a received state into this node's state, like [`merge_remote_state`], but the caller decides
/// whether a new actor epoch starts (`NewActorReason::ReceivedOwnDot`).
///
/// # Errors
///
/// As for [`merge_remote_state`].
///
/// # Panics
///
/// If the merge has lowered the version vector, so that replaced versions could come back. No input
/// causes that.
pub fn merge_given_actor_reason(
    rule: Option<NewActorReason>,
    local: Option<&VersionSet>,
    incoming: VersionSet,
    allocator: &mut DotAllocator,
) -> Result<MergeOutcome, RemoteMergeError> {
    if incoming.is_partial_document() {
        return Err(RemoteMergeError::PartialDocument);
    }
    // Merge the local state into the received one, which is usually newer and then needs no change.
    let mut version_set = incoming;
    let reused = local.map_or_default(|local| version_set.reused_dots(local));
    let equals_incoming = match local {
        Some(local) => !version_set.merge_given_reused_dots(local, &reused),
        None => true,
    };
    // The vector can legitimately shrink for strong keys (on a higher ballot) and counters (on compaction).
    if let Some(local) = local
        && version_set.ballot().is_none()
        && !version_set.mode_behavior().has_derived_version_vector()
    {
        assert!(
            version_set.version_vector().dominates(local.version_vector()),
            "a merge never lowers a version vector"
        );
    }
    let mut changed = match local {
        Some(local) => version_set != *local,
        None => !version_set.version_vector().is_empty(),
    };
    if rule.is_some() {
        // Take the new actor now: add its first dot to the version vector, without a version. This node's
        // next write to the key continues under that actor.
        version_set.add_actor_to_vector(allocator.allocate_dot_with_new_actor()?);
        changed = true;
    }
    Ok(MergeOutcome {
        version_set,
        changed,
        equals_incoming: equals_incoming && rule.is_none(),
        took_new_actor: rule.is_some(),
        reused_dot: reused.first().copied(),
    })
}
