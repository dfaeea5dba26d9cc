//! Strong keys: one register per key, whose owners agree on each of its states.
//!
//! The protocol is `CASPaxos` (Rystsov, 2018): one Paxos per key over the whole state. A proposer gets
//! promises from a majority of the owners, applies an operation to the newest state among them, and
//! has the result accepted by a majority. A [`Ballot`] names one proposal forever, and the state
//! with the greatest ballot is the newest.
//!
//! [`apply`] applies operations to a state. `replica::strong_paxos` promises and accepts, and `strong`
//! proposes and reads.

pub mod apply;
pub(in crate::versions) mod state;

use std::{mem, sync::Arc};

use bytes::Bytes;
use quorate_wire::{BucketInfo, Condition, ErrorBody, UpdateKind, WriteRequest};

pub use self::state::{
    Ballot, OPS_PER_EVICTION, OpOutcome, OpRejection, RECENT_OPS_MIN, RecordedOp, Round,
    StrongState,
};
use super::interface::{
    BucketRules, RecordModeBehavior, ReplicationProtocol, RetryHandling, TtlStartPoint,
    invalid_argument_error, invalid_for_bucket_error, parse_increment_amount,
};
use crate::{
    json,
    versions::{
        causal_context::Context,
        dot::{Dot, OpId},
        hlc_timestamp::HlcTimestamp,
        version_set::{Delta, ModeState, RecentOps, Sibling, VersionSet},
        version_vector::VersionVector,
    },
};

pub(super) const BUCKET_RULES: BucketRules = BucketRules {
    protocol: ReplicationProtocol::Consensus,
    retries: RetryHandling::NeverApplied,
    ttl_start: TtlStartPoint::Proposal,
    uses_timestamps: false,
    has_version_numbers: true,
    supports_renewals: true,
    supports_blind_deletes: true,
    supports_indexes: Ok(()),
};

/// Translates a write request into an update of a strong key. Fails if its operand is invalid.
pub fn update_from_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<apply::Update, ErrorBody> {
    let value = request.value.clone();
    Ok(match request.update {
        UpdateKind::Set => apply::Update::Set(value),
        // A set add appends nothing, which creates a missing item and leaves an existing value unchanged.
        UpdateKind::Append | UpdateKind::Add => apply::Update::Append(
            value.ok_or_else(|| invalid_argument_error("append needs a value"))?,
        ),
        UpdateKind::Patch => {
            let patch = value.ok_or_else(|| invalid_argument_error("a patch needs a value"))?;
            let (size, size_max) = (patch.len(), bucket.value_bytes_max as usize);
            if size > size_max {
                let why = format!("accepts at most {size_max} bytes, not {size}");
                return Err(invalid_for_bucket_error(bucket, &why).not_applied());
            }
            apply::Update::Patch(Arc::new(json::parse(&patch)?))
        }
        UpdateKind::Renew => apply::Update::Renew,
        UpdateKind::Increment => apply::Update::Increment(parse_increment_amount(request)?),
        UpdateKind::Read => apply::Update::Read,
        UpdateKind::Expire => apply::Update::Expire(request.if_version.unwrap_or_default()),
    })
}

/// True if the new value inherits the expiry of the old one.
pub const fn inherits_old_expiry(request: &WriteRequest) -> bool {
    match request.update {
        UpdateKind::Set | UpdateKind::Add | UpdateKind::Renew => false,
        UpdateKind::Patch => request.ttl_ms.is_none() && request.expires_at_ms.is_none(),
        UpdateKind::Increment | UpdateKind::Append | UpdateKind::Read | UpdateKind::Expire => {
            request.ttl_ms.is_none()
        }
    }
}

/// Returns a strong write's condition, which the request may state as a flag, a causal context, or an
/// expected version number.
pub fn condition_from_request(
    request: &WriteRequest,
    context: &Context,
) -> Result<apply::Condition, ErrorBody> {
    let seen = context.timestamp.map(HlcTimestamp::get);
    Ok(match (request.condition, seen, request.if_version) {
        (Condition::None, None, None) => apply::Condition::None,
        (Condition::IfAbsent, None, None) | (Condition::None, None, Some(0)) => {
            apply::Condition::Absent
        }
        (Condition::IfExists, None, None) => apply::Condition::Exists(None),
        (Condition::IfExists, Some(version), None) => apply::Condition::Exists(Some(version)),
        // A read of a key that was never written returns a context with version 0.
        (Condition::None | Condition::IfMatch, Some(0), None) => apply::Condition::NeverWritten,
        (Condition::None | Condition::IfMatch, Some(version), None)
        | (Condition::None, None, Some(version)) => apply::Condition::Version(version),
        _ => {
            return Err(invalid_argument_error("a write can have only one condition"));
        }
    })
}

impl RecordModeBehavior for StrongState {
    fn recent_op_count(&self, _: &VersionSet) -> usize {
        self.ops.len() + self.writer_table.len()
    }

    /// Always true: a replica with a higher ballot has only that ballot in its version vector.
    fn is_confirmed_by_replica_ack(&self, _: &VersionSet, _: &VersionVector) -> bool {
        true
    }

    /// The context holds only the version number.
    fn context(&self, _: &VersionSet) -> Context {
        Context::default().with_timestamp(Some(HlcTimestamp::new(self.version)))
    }

    /// The delta lists only the operations of the last proposal.
    fn delta_since(&self, set: &VersionSet, before: &VersionSet, op_ids: &[OpId]) -> Delta {
        let ballot = set.ballot().expect("a strong state has one version");
        let mode = ModeState::Strong {
            round: ballot.round.sequence,
            state: Box::new(Self {
                ops: self.ops_added_by_ballot(ballot).to_vec(),
                writer_table: Arc::default(),
                ..*self
            }),
        };
        let mut delta = set.build_delta(before, op_ids, mode);
        // If the proposal has evicted all older operations, the delta is the full state and needs no base.
        if delta.partial == *set {
            delta.base = VersionVector::new();
        }
        delta
    }

    fn subsumes_state(&self, set: &VersionSet, other: &VersionSet) -> bool {
        other.ballot() <= set.ballot()
    }

    fn modified_at_ms(&self) -> Option<u64> {
        Some(self.modified_ms)
    }
}

impl StrongState {
    /// Rebuilds the full state from this delta. False unless `local` is exactly the proposal's base state.
    pub(super) fn rebuild_from_delta(&mut self, base: &VersionVector, local: &VersionSet) -> bool {
        // The version vector of a strong state is the dot of its ballot, and one ballot names one state.
        let Some(before) = local.strong_state().filter(|_| local.vector == *base) else {
            return false;
        };
        let proposed = mem::replace(&mut self.ops, before.ops.clone());
        self.writer_table = Arc::clone(&before.writer_table);
        self.append_recent_ops(&proposed);
        true
    }
}

impl VersionSet {
    /// Makes the state of a strong key that was proposed under `ballot`.
    pub(crate) fn from_strong_state(ballot: Ballot, sibling: Sibling, state: StrongState) -> Self {
        let dot = Dot { actor: ballot.round.actor, n: ballot.n };
        let mut version_set = Self::new();
        version_set.add(dot, sibling);
        version_set.mode =
            ModeState::Strong { round: ballot.round.sequence, state: Box::new(state) };
        version_set
    }

    /// Checks the invariant of a strong key: one version, a version vector that covers only its dot, and
    /// an empty `recent_ops` list.
    pub(super) fn is_valid_strong_state(&self) -> bool {
        let dots = self.siblings().map(|(dot, _)| (dot.actor, dot.n));
        self.siblings.len() == 1
            && self.vector.iter().eq(dots)
            && self.recent_ops == RecentOps::default()
    }

    /// Returns a strong key's version number and operations. Returns `None` for other modes, and for
    /// absent keys.
    #[must_use]
    pub fn strong_state(&self) -> Option<&StrongState> {
        let ModeState::Strong { state, .. } = &self.mode else {
            return None;
        };
        Some(state)
    }

    /// Returns the version number that clients compare, if the key has one.
    pub fn version_number(&self) -> Option<u64> {
        self.strong_state().map(|strong| strong.version)
    }

    /// Returns the Paxos ballot under which this state was proposed; `None` unless the key is strong.
    #[must_use]
    pub fn ballot(&self) -> Option<Ballot> {
        let ModeState::Strong { round: sequence, .. } = self.mode else {
            return None;
        };
        let (dot, _) = self.siblings().next()?;
        let round = Round { sequence, actor: dot.actor };
        Some(Ballot { round, n: dot.n })
    }

    /// Merges two states of a strong key: the one with the greater ballot replaces the other entirely.
    /// Their lists of recent operations are not merged, or a proposal that was never chosen would look
    /// as if it had taken effect. True if this version set changed.
    pub(super) fn merge_strong(&mut self, other: &Self) -> bool {
        let newer = self.ballot() < other.ballot();
        if newer {
            *self = other.clone();
        }
        newer
    }

    /// Returns the value of a strong key, or `None` if it is absent, deleted or expired at `now_ms`.
    #[must_use]
    pub fn live_strong_value(&self, now_ms: u64) -> Option<&Bytes> {
        let (_, sibling) = self.live_values(now_ms).next()?;
        sibling.value.as_ref()
    }
}
