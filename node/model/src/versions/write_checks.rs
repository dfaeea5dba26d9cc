//! The preconditions and limits that a coordinator checks before a write, and the reasons for a rejection.
//!
//! A retry of an applied operation always passes, so that it returns the version that it wrote.

use quorate_wire::Limit;

use super::{
    dot_allocation::{ClientPutOrDelete, RemoteMergeError},
    mode::counter::state::CounterRejection,
    version_set::VersionSet,
};

/// The condition and the limits that a write must meet.
#[derive(Debug)]
pub struct WriteConstraints {
    /// What must be true of the key's current state.
    pub precondition: Precondition,
    /// True if free disk space is too low to accept new values.
    pub disk_low: bool,
    /// If the key has this many live versions, a write must replace at least one of them.
    pub siblings_max: usize,
    /// Maximum total size of the key's live versions, in bytes.
    pub siblings_bytes_max: usize,
}

/// A condition for a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The write is unconditional.
    None,
    /// A read must show the same values as the one that returned the write's causal context.
    Match,
    /// The key must have no live value.
    Absent,
    /// The key must have a live value.
    Exists,
    /// For a delete that would remove nothing: the coordinator must know of no live value.
    NoKnownValue,
}

impl Precondition {
    /// True if the write fails unless a quorum has been read.
    pub const fn needs_quorum_read(&self) -> bool {
        matches!(self, Self::Match | Self::Absent | Self::Exists)
    }
}

impl WriteConstraints {
    /// Checks the disk and the precondition. `local` is none if the key is absent.
    pub fn check_disk_and_precondition(
        &self,
        local: Option<&VersionSet>,
        write: &ClientPutOrDelete,
    ) -> Result<(), Rejection> {
        self.check_with_growth_limit(local, write, |_| Ok(()))
    }

    /// Like [`check_disk_and_precondition`](Self::check_disk_and_precondition), for a mode that also limits
    /// how a key grows.
    pub(super) fn check_with_growth_limit(
        &self,
        local: Option<&VersionSet>,
        write: &ClientPutOrDelete,
        check_growth: impl FnOnce(&VersionSet) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        if local.is_some_and(|local| local.find_applied_op(write.op).is_some()) {
            return Ok(());
        }
        // A delete is accepted on a full disk, because it frees space later.
        if self.disk_low && write.value.is_some() {
            return Err(Rejection::Limit(Limit::DiskFull));
        }
        let Some(local) = local else {
            return match self.precondition {
                Precondition::Match | Precondition::Exists => Err(Rejection::PreconditionFailed),
                Precondition::None | Precondition::Absent | Precondition::NoKnownValue => Ok(()),
            };
        };
        check_growth(local)?;
        // Like a read, a condition needs the cluster's time if a value can expire.
        if self.precondition != Precondition::None && write.now_ms == 0 && local.can_expire() {
            return Err(Rejection::Limit(Limit::ClocksCompared));
        }
        let live = local.live_values(write.now_ms).next().is_some();
        let holds = match self.precondition {
            Precondition::None => true,
            Precondition::Match => local.passes_if_match(&write.context, write.now_ms),
            Precondition::Absent | Precondition::NoKnownValue => !live,
            Precondition::Exists => live,
        };
        if holds {
            Ok(())
        } else if write.op_id_may_be_evicted(local) {
            // The condition may have failed only because an earlier attempt of this write succeeded.
            Err(Rejection::TooOld)
        } else {
            Err(Rejection::PreconditionFailed)
        }
    }
}

/// Why a replica has rejected a write, a merge or another job. The key is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The local record is unreadable. The caller should read the key from the other replicas, and
    /// retry with their state as `ClientWriteJob::base`.
    Unreadable,
    /// The operation id was already used by a different request.
    OpIdReused,
    /// The write is so old that it may be a duplicate: the key's record no longer remembers the ids of
    /// operations from that time.
    TooOld,
    /// The write would exceed the limit on siblings. Contains their number before the write.
    TooManySiblings(usize),
    /// A value of `bytes` would be added to live versions that already have `held` bytes.
    SiblingsTooLarge {
        /// The total size of the existing live versions.
        held: usize,
        /// The size of the new value.
        bytes: usize,
        /// The limit on the total size of the live versions.
        bytes_max: usize,
    },
    /// The record would have `bytes`, which exceeds the limit `record_bytes`.
    RecordTooLarge {
        /// The size that the record would have after the change.
        bytes: usize,
        /// The limit on the size of a record.
        bytes_max: usize,
    },
    /// The key's state does not meet the write's precondition.
    PreconditionFailed,
    /// The mode does not allow the result of the write. The text says why.
    Invalid(String),
    /// A TTL renewal found no live value.
    NoValue,
    /// A TTL renewal found siblings with different values.
    ValuesDiffer,
    /// The counter has its maximum of subtotals or duplicates.
    CounterFull,
    /// The write's context covers versions that this replica has not received yet.
    BehindContext,
    /// A document has changed, expired or been deleted since it was read, so that the write cannot be merged
    /// into it.
    Overtaken,
    /// The context of a counter delete was read before the last vote on a counter compaction.
    OutdatedContext,
    /// The state to merge was read before tombstones in its token range were purged. Read it again.
    StaleGcEpoch,
    /// The local state does not include the base of a delta. Send the whole record.
    BaseMissing,
    /// A limit or a condition of the node prevents the job.
    Limit(Limit),
}

impl From<CounterRejection> for Rejection {
    fn from(why: CounterRejection) -> Self {
        match why {
            CounterRejection::AlreadyApplied | CounterRejection::OpIdReused => Self::OpIdReused,
            CounterRejection::TooOld => Self::TooOld,
            CounterRejection::Overflow => {
                Self::Invalid("the increment would overflow the counter's 64 bits".to_owned())
            }
            CounterRejection::TooManyDuplicates => Self::CounterFull,
            CounterRejection::TooManyInFlight => Self::Limit(Limit::KeyQueue),
            CounterRejection::BehindContext => Self::BehindContext,
            CounterRejection::OutdatedContext => Self::OutdatedContext,
        }
    }
}

impl From<RemoteMergeError> for Rejection {
    fn from(error: RemoteMergeError) -> Self {
        match error {
            // The sender responds with the whole record.
            RemoteMergeError::PartialDocument => Self::BaseMissing,
            RemoteMergeError::LeaseExhausted(_) => Self::Limit(Limit::EpochLease),
        }
    }
}

impl Rejection {
    /// The name of the rejection in messages between nodes.
    pub fn wire_name(&self) -> String {
        if let Self::Limit(limit) = self {
            return limit.to_string();
        }
        format!("{self:?}")
    }
}
