//! Strong keys: one register per key, whose owners agree on each of its states.
//!
//! The protocol is `CASPaxos` (Rystsov, 2018): one Paxos per key over the whole state. A proposer gets
//! promises from a majority of the owners, applies an operation to the newest state among them, and
//! has the result accepted by a majority. A [`Ballot`] names one proposal forever, and the state
//! with the greatest ballot is the newest.
//!
//! [`apply`] applies operations to a state. `replica::strong` promises and accepts, and `serve::strong`
//! proposes and reads.

pub mod apply;
pub(in crate::model::versions) mod state;

use std::{mem, sync::Arc};

use bytes::Bytes;
use quorate_wire::{BucketInfo, Condition, ErrorBody, Update, WriteRequest};

pub use self::state::{Ballot, KnownOp, OPS_KEPT, OPS_STEP, OpOutcome, OpRefusal, Round, Strong};
use super::interface::{
    BucketRules, Protocol, RecordRules, Retries, TtlStart, bucket_error, invalid, parse_amount,
};
use crate::model::{
    json,
    versions::{
        context::Context,
        dot::{Dot, OpId},
        stamp::Stamp,
        version_set::{Delta, ModeState, RecentOps, Sibling, VersionSet},
        version_vector::VersionVector,
    },
};

pub(super) const BUCKET: BucketRules = BucketRules {
    protocol: Protocol::Consensus,
    retries: Retries::Excluded,
    ttl_start: TtlStart::Proposal,
    stamps_writes: false,
    numbers_versions: true,
    takes_renewals: true,
    takes_blind_deletes: true,
    takes_indexes: Ok(()),
};

/// Returns what a request does to the value.
pub(crate) fn update_of_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<apply::Update, ErrorBody> {
    let value = request.value.clone();
    Ok(match request.update {
        Update::Set => apply::Update::Set(value),
        // An empty suffix creates the item, and leaves a value as it is.
        Update::Append | Update::Add => {
            apply::Update::Append(value.ok_or_else(|| invalid("append needs a value"))?)
        }
        Update::Patch => {
            let patch = value.ok_or_else(|| invalid("a patch needs a value"))?;
            let (size, size_max) = (patch.len(), bucket.value_bytes_max as usize);
            if size > size_max {
                let why = format!("accepts at most {size_max} bytes, not {size}");
                return Err(bucket_error(bucket, &why).not_applied());
            }
            apply::Update::Patch(Arc::new(json::parse(&patch)?))
        }
        Update::Renew => apply::Update::Renew,
        Update::Increment => apply::Update::Increment(parse_amount(request)?),
        Update::Read => apply::Update::Read,
        Update::Expire => apply::Update::Expire(request.if_version.unwrap_or_default()),
    })
}

/// True if the new value inherits the expiry of the old one.
pub(crate) const fn keeps_expiry(request: &WriteRequest) -> bool {
    match request.update {
        Update::Set | Update::Add | Update::Renew => false,
        Update::Patch => request.ttl_ms.is_none() && request.expires_at_ms.is_none(),
        Update::Increment | Update::Append | Update::Read | Update::Expire => {
            request.ttl_ms.is_none()
        }
    }
}

/// Returns a strong write's condition, which the request may state as a flag, a causal context, or an
/// expected version number.
pub(crate) fn condition_of_request(
    request: &WriteRequest,
    context: &Context,
) -> Result<apply::Condition, ErrorBody> {
    let seen = context.stamp.map(Stamp::get);
    Ok(match (request.condition, seen, request.if_version) {
        (Condition::None, None, None) => apply::Condition::None,
        (Condition::IfAbsent, None, None) | (Condition::None, None, Some(0)) => {
            apply::Condition::Absent
        }
        // A read of a key that was never written returns a context with version 0.
        (Condition::None | Condition::IfMatch, Some(0), None) => apply::Condition::New,
        (Condition::None | Condition::IfMatch, Some(version), None)
        | (Condition::None, None, Some(version)) => apply::Condition::Version(version),
        _ => return Err(invalid("a write can have only one condition")),
    })
}

impl RecordRules for Strong {
    fn remembered(&self, _: &VersionSet) -> usize {
        self.ops.len() + self.writers.len()
    }

    /// Takes the replica's word. If it has a greater ballot, its version vector rightly names only that one.
    fn is_confirmed_by(&self, _: &VersionSet, _: &VersionVector) -> bool {
        true
    }

    /// The context holds only the version number.
    fn context(&self, _: &VersionSet) -> Context {
        Context::default().with_stamp(Some(Stamp::new(self.version)))
    }

    /// The delta lists only the operations of the last proposal.
    fn since(&self, set: &VersionSet, before: &VersionSet, named: &[OpId]) -> Delta {
        let ballot = set.ballot().expect("a strong state has one version");
        let mode = ModeState::Strong {
            round: ballot.round.stamp,
            state: Box::new(Self {
                ops: self.ops_of_ballot(ballot).to_vec(),
                writers: Arc::default(),
                ..*self
            }),
        };
        let mut delta = set.delta(before, named, mode);
        // A proposal with so many operations that none of the older ones is left needs no base.
        if delta.outline == *set {
            delta.base = VersionVector::new();
        }
        delta
    }

    fn includes(&self, set: &VersionSet, other: &VersionSet) -> bool {
        other.ballot() <= set.ballot()
    }

    fn touched_at_ms(&self) -> Option<u64> {
        Some(self.touched_ms)
    }
}

impl Strong {
    /// Rebuilds the state of a delta exactly. False unless `local` is the state that it was proposed on.
    pub(super) fn rebuild_from_delta(&mut self, base: &VersionVector, local: &VersionSet) -> bool {
        // The version vector of a strong state is the dot of its ballot, and one ballot names one state.
        let Some(before) = local.strong().filter(|_| local.vector == *base) else {
            return false;
        };
        let proposed = mem::replace(&mut self.ops, before.ops.clone());
        self.writers = Arc::clone(&before.writers);
        self.remember_ops(&proposed);
        true
    }
}

impl VersionSet {
    /// Makes the state of a strong key that was proposed under `ballot`.
    pub(crate) fn of_strong(ballot: Ballot, sibling: Sibling, state: Strong) -> Self {
        let dot = Dot {
            actor: ballot.round.actor,
            n: ballot.n,
        };
        let mut version_set = Self::new();
        version_set.add(dot, sibling);
        version_set.mode = ModeState::Strong {
            round: ballot.round.stamp,
            state: Box::new(state),
        };
        version_set
    }

    /// Checks the invariant of a strong key: one version, a version vector that covers only its dot, and
    /// an empty `recent` list.
    pub(super) fn is_valid_strong_state(&self) -> bool {
        let dots = self.siblings().map(|(dot, _)| (dot.actor, dot.n));
        self.siblings.len() == 1
            && self.vector.iter().eq(dots)
            && self.recent == RecentOps::default()
    }

    /// Returns a strong key's version number and operations. Returns `None` for other modes, and for
    /// absent keys.
    #[must_use]
    pub fn strong(&self) -> Option<&Strong> {
        let ModeState::Strong { state, .. } = &self.mode else {
            return None;
        };
        Some(state)
    }

    /// Returns the version number that clients compare, if the key has one.
    pub(crate) fn version_number(&self) -> Option<u64> {
        self.strong().map(|strong| strong.version)
    }

    /// Returns the Paxos ballot under which this state was proposed; `None` unless the key is strong.
    #[must_use]
    pub fn ballot(&self) -> Option<Ballot> {
        let ModeState::Strong { round: stamp, .. } = self.mode else {
            return None;
        };
        let (dot, _) = self.siblings().next()?;
        let round = Round {
            stamp,
            actor: dot.actor,
        };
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
    pub fn value(&self, now_ms: u64) -> Option<&Bytes> {
        let (_, sibling) = self.live_values(now_ms).next()?;
        sibling.value.as_ref()
    }
}
