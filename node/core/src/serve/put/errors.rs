//! Builds the errors that a failed write returns to its client.

use quorate_wire::{ErrorBody, ErrorCode, Limit, Mode};

use super::{WriteOp, WritePhase};
use crate::{cluster::hybrid_clock, replica::Refusal, runtime::context::Cx};

fn limit_error(limit: Limit) -> ErrorBody {
    let message = hybrid_clock::explain_clock_limit(limit).map_or_else(
        || format!("limit {limit} is reached; nothing was applied. Try again later"),
        |why| format!("{why}; nothing was applied. Try again later"),
    );
    ErrorBody::overloaded(limit, message)
}

impl WriteOp {
    /// Returns the error for a deadline that passed after the version was created.
    pub(super) fn unknown_outcome_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let key = &self.write.record_key;
        let troubles = self.waiting.iter().map(|(node, copy)| {
            let why = copy.limit.map_or("no response", Limit::as_str);
            format!("{}: {why}", cx.cluster.name(*node))
        });
        let troubles = troubles.collect::<Vec<_>>().join(", ");
        let count = self.stored.len() + self.hinted.len();
        let w = self.quorum.needed();
        let lack = if count < w {
            let all = self.quorum.owners().len();
            format!(
                "{count} of {all} replicas of key {key} acknowledged the write in time, \
                 w={w} needed"
            )
        } else {
            // Fallbacks do not count for pw, and a ring change needs a quorum in both rings.
            format!(
                "{count} nodes acknowledged the write to key {key} in time, but too few of \
                 them are primary replicas"
            )
        };
        let message = if troubles.is_empty() {
            format!("{lack}. The write may appear later")
        } else {
            format!("{lack} ({troubles}). The write may appear later")
        };
        let mut error = ErrorBody::new(ErrorCode::UnknownOutcome, message);
        error.stored_on = cx.cluster.names(self.stored_on());
        error
    }

    /// Returns the error for a deadline that passed before a version was created.
    pub(super) fn unapplied_timeout_error(&self) -> ErrorBody {
        let key = &self.write.record_key;
        let message = match self.phase {
            WritePhase::Reading(_) => format!("too few replicas of key {key} responded in time"),
            WritePhase::AwaitingLease(_)
            | WritePhase::Minting(_)
            | WritePhase::Replicating { .. } => {
                format!("the request timed out before this node could process key {key}")
            }
        };
        let message = format!("{message}; nothing was applied");
        ErrorBody::new(ErrorCode::Unavailable, message)
    }

    /// Returns the error for a retry that is older than what its key remembers.
    fn forgotten_error(&self) -> ErrorBody {
        let key = &self.write.record_key;
        let message = format!(
            "key {key} no longer remembers whether this write was already applied, so this \
             attempt was not applied. Retrying will not help; read the key to check"
        );
        ErrorBody {
            limit: Some(Limit::RememberedOperations),
            ..ErrorBody::new(ErrorCode::UnknownOutcome, message)
        }
    }

    fn too_large_error(&self, bytes: usize, bytes_max: usize) -> ErrorBody {
        let key = &self.write.record_key;
        let (code, advice) = match self.write.bucket.info.mode {
            Mode::Siblings => (ErrorCode::TooManySiblings, "Merge its siblings first"),
            Mode::Counter => (
                ErrorCode::CounterFull,
                "It is compacted after tombstone_age",
            ),
            Mode::Document | Mode::Lww | Mode::Strong => (
                ErrorCode::InvalidArgument,
                "Resolve conflicts or remove data first",
            ),
        };
        let message = format!(
            "key {key} would have {bytes} bytes including conflicts and metadata, and the limit \
             record_bytes is {bytes_max}; nothing was applied. {advice}"
        );
        ErrorBody::new(code, message)
    }

    /// Returns the error for a version that the local replica refused to create.
    pub(super) fn refusal_error(&self, cx: &Cx<'_>, refusal: &Refusal) -> ErrorBody {
        let key = &self.write.record_key;
        let (code, message) = match refusal {
            Refusal::Limit(limit) => return limit_error(*limit),
            Refusal::OpIdReused => (
                ErrorCode::OpIdReused,
                format!("another write to key {key} already used this operation id; use a new id"),
            ),
            // The write may only look old by this node's clock. Another node can tell.
            Refusal::TooOld if cx.cluster_time_ms().is_none() => {
                return hybrid_clock::unknown_time_error();
            }
            Refusal::TooOld => return self.forgotten_error(),
            Refusal::TooManySiblings(count) => (
                ErrorCode::TooManySiblings,
                format!(
                    "key {key} has {count} siblings (limit siblings_max); read the key, merge them, and \
                     write the result with the returned context"
                ),
            ),
            Refusal::SiblingsTooLarge {
                held,
                bytes,
                bytes_max,
            } => (
                ErrorCode::TooManySiblings,
                format!(
                    "key {key} has siblings totalling {held} bytes, and {bytes} more would \
                     exceed the limit siblings_bytes of {bytes_max}; nothing was applied. Read the key, \
                     merge them, and write the result with the returned context"
                ),
            ),
            Refusal::RecordTooLarge { bytes, bytes_max } => {
                return self.too_large_error(*bytes, *bytes_max);
            }
            Refusal::PreconditionFailed => (
                ErrorCode::Conflict,
                format!("the precondition does not hold for key {key}; nothing was applied"),
            ),
            Refusal::Invalid(why) => (
                ErrorCode::InvalidArgument,
                format!("key {key}: {why}; nothing was applied"),
            ),
            Refusal::NoValue => (
                ErrorCode::NotFound,
                format!("key {key} has no value to renew; nothing was applied"),
            ),
            Refusal::ValuesDiffer => (
                ErrorCode::TooManySiblings,
                format!("key {key} has siblings; nothing was renewed. Merge them first"),
            ),
            Refusal::CounterFull => (
                ErrorCode::CounterFull,
                format!(
                    "counter {key} has too many shards from this node or too many entries for \
                     retried increments; nothing was applied. These are compacted after \
                     tombstone_age, when all members are up"
                ),
            ),
            Refusal::BehindContext => (
                ErrorCode::Stale,
                format!(
                    "no reachable replica has all versions of key {key} that the context has \
                     seen; nothing was applied. Read the key again, and use the new context"
                ),
            ),
            Refusal::Overtaken => (
                ErrorCode::Conflict,
                format!(
                    "fields of key {key} that the context has seen have changed or expired; \
                     nothing was applied. Read the key again, and use the new context"
                ),
            ),
            Refusal::OutdatedContext if self.write.is_resent => (
                ErrorCode::UnknownOutcome,
                format!(
                    "counter {key} was compacted since it was read; read it again to see whether \
                     the delete was applied"
                ),
            ),
            Refusal::OutdatedContext => (
                ErrorCode::Conflict,
                format!(
                    "counter {key} was compacted since it was read; nothing was applied. Read it \
                     again, and delete with the new context"
                ),
            ),
            Refusal::Unreadable | Refusal::StaleGcEpoch | Refusal::BaseMissing => (
                ErrorCode::Unavailable,
                format!("the coordinator's copy of key {key} is corrupt and not repaired yet"),
            ),
            Refusal::EqualDotsDiffer => (
                ErrorCode::Internal,
                format!("replicas of key {key} hold different values with the same version id"),
            ),
        };
        ErrorBody::new(code, message)
    }
}
