//! Builds the errors that a failed write returns to its client.

use quorate_model::versions::Precondition;
use quorate_runtime::{cluster::hybrid_clock, context::Cx, replica::Rejection};
use quorate_wire::{Cause, ErrorBody, ErrorCode, Limit, Mode};

use super::{coordinator_state::WriteCoordinator, replicate::ReplicationPhase};
use crate::interface::validate::EventualWrite;

fn limit_error(limit: Limit) -> ErrorBody {
    let message = hybrid_clock::explain_clock_rejection(limit)
        .map_or_else(|| format!("limit {limit} is reached"), Into::into);
    ErrorBody::overloaded(limit, message).not_applied().with_advice("Try again later")
}

/// Returns the error for a deadline that passed after the version was created.
pub(super) fn unknown_outcome_error(
    cx: &Cx<'_>,
    WriteCoordinator { write, quorum, .. }: &WriteCoordinator,
    replication: Option<&ReplicationPhase>,
) -> ErrorBody {
    let key = &write.record_key;
    let pending = replication.into_iter().flat_map(ReplicationPhase::unacknowledged_nodes);
    let errors = pending.map(|(node, limit)| {
        let why = limit.map_or("no response", Limit::as_str);
        format!("{}: {why}", cx.cluster.member_name(node))
    });
    let errors = errors.collect::<Vec<_>>().join(", ");
    let stored_on = || replication.into_iter().flat_map(|sent| sent.acks().acknowledging_nodes());
    let count = stored_on().count();
    let w = quorum.votes_needed();
    let shortfall = if count < w {
        let all = quorum.owners().len();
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
    let message = if errors.is_empty() {
        format!("{shortfall}. The write may appear later")
    } else {
        format!("{shortfall} ({errors}). The write may appear later")
    };
    let mut error = ErrorBody::new(ErrorCode::UnknownOutcome, message);
    error.stored_on = cx.cluster.node_names(stored_on());
    error
}

/// Returns the error for a deadline that passed during the preliminary read.
pub(super) fn pre_read_timeout_error(coordinator: &WriteCoordinator) -> ErrorBody {
    let key = &coordinator.write.record_key;
    not_applied_error(&format!("too few replicas of key {key} responded in time"))
}

/// Returns the error for a deadline that passed while the write waited for the local disk.
pub(super) fn local_disk_timeout_error(coordinator: &WriteCoordinator) -> ErrorBody {
    let key = &coordinator.write.record_key;
    not_applied_error(&format!("the request timed out before this node could process key {key}"))
}

pub(super) fn write_cancelled_error() -> ErrorBody {
    not_applied_error("the write was cancelled by its client").with_cause(Cause::Cancelled)
}

fn not_applied_error(why: &str) -> ErrorBody {
    ErrorBody::new(ErrorCode::Unavailable, why).not_applied()
}

/// Returns the error for a retry so old that its key may no longer store its operation id.
pub(super) fn retry_too_old_error(write: &EventualWrite) -> ErrorBody {
    let key = &write.record_key;
    unrecognised_retry_error(format!(
        "key {key} no longer remembers whether this write was already applied, so this \
         attempt was not applied. Retrying will not help; read the key to check"
    ))
}

/// Returns the error for a retry that must not be applied twice, and whose preliminary read has failed.
pub(super) fn retry_unverified_error(write: &EventualWrite) -> ErrorBody {
    let key = &write.record_key;
    unrecognised_retry_error(format!(
        "too few replicas of key {key} responded to tell whether this write was already \
         applied, so this attempt was not applied. Retry later, or read the key to check"
    ))
}

fn unrecognised_retry_error(message: String) -> ErrorBody {
    ErrorBody {
        limit: Some(Limit::RememberedOperations),
        ..ErrorBody::new(ErrorCode::UnknownOutcome, message)
    }
}

fn too_large_error(write: &EventualWrite, bytes: usize, bytes_max: usize) -> ErrorBody {
    let key = &write.record_key;
    let (code, advice) = match write.bucket.info.mode {
        Mode::Siblings => (ErrorCode::TooManySiblings, "Merge its siblings first"),
        Mode::Counter => (ErrorCode::CounterFull, "It is compacted after tombstone_age"),
        Mode::Document | Mode::Lww | Mode::Strong => {
            (ErrorCode::InvalidArgument, "Resolve conflicts or remove data first")
        }
    };
    let message = format!(
        "key {key} would have {bytes} bytes including conflicts and metadata, and the limit \
         record_bytes is {bytes_max}"
    );
    ErrorBody::new(code, message).not_applied().with_advice(advice)
}

fn precondition_error(write: &EventualWrite) -> ErrorBody {
    let key = &write.record_key;
    if write.precondition == Precondition::NoKnownValue {
        let message = format!("key {key} has a value, but the context of this delete covers none");
        return ErrorBody::new(ErrorCode::Conflict, message)
            .not_applied()
            .with_advice("Omit the context, or read the key and use the new one");
    }
    ErrorBody::new(ErrorCode::Conflict, format!("the precondition does not hold for key {key}"))
        .not_applied()
}

/// Returns the error for a write that the local replica rejected.
pub(super) fn local_rejection_error(write: &EventualWrite, rejection: &Rejection) -> ErrorBody {
    let key = &write.record_key;
    match rejection {
        Rejection::Limit(limit) => limit_error(*limit),
        Rejection::OpIdReused => ErrorBody::new(
            ErrorCode::OpIdReused,
            format!("another write to key {key} already used this operation id; use a new id"),
        ),
        // Without cluster time, the write may only appear old. Make the client try another node.
        Rejection::TooOld if write.timing.is_estimated => {
            hybrid_clock::cluster_time_unknown_error()
        }
        Rejection::TooOld => retry_too_old_error(write),
        Rejection::TooManySiblings(count) if write.bucket.info.mode == Mode::Document => {
            let message = format!("a field of key {key} has {count} values (limit siblings_max)");
            ErrorBody::new(ErrorCode::TooManySiblings, message)
                .not_applied()
                .with_advice("Read the document's conflicts, and patch the field with `resolve`")
        }
        Rejection::TooManySiblings(count) => ErrorBody::new(
            ErrorCode::TooManySiblings,
            format!(
                "key {key} has {count} siblings (limit siblings_max); read the key, merge them, and \
                 write the result with the returned context"
            ),
        ),
        Rejection::SiblingsTooLarge { held, bytes, bytes_max } => ErrorBody::new(
            ErrorCode::TooManySiblings,
            format!(
                "key {key} has siblings totalling {held} bytes, and {bytes} more would \
                 exceed the limit siblings_bytes of {bytes_max}"
            ),
        )
        .not_applied()
        .with_advice("Read the key, merge them, and write the result with the returned context"),
        Rejection::RecordTooLarge { bytes, bytes_max } => {
            too_large_error(write, *bytes, *bytes_max)
        }
        Rejection::PreconditionFailed => precondition_error(write),
        Rejection::Invalid(why) => {
            ErrorBody::new(ErrorCode::InvalidArgument, format!("key {key}: {why}")).not_applied()
        }
        Rejection::NoValue => {
            ErrorBody::new(ErrorCode::NotFound, format!("key {key} has no value to renew"))
                .not_applied()
                .with_cause(Cause::NothingToRenew)
        }
        Rejection::ValuesDiffer => {
            ErrorBody::new(ErrorCode::TooManySiblings, format!("key {key} has siblings"))
                .with_outcome_text("; nothing was renewed")
                .with_advice("Merge them first")
                .with_cause(Cause::RenewalOfSiblings)
        }
        Rejection::CounterFull => ErrorBody::new(
            ErrorCode::CounterFull,
            format!(
                "counter {key} has too many subtotals from this node or too many entries for \
                 retried increments"
            ),
        )
        .not_applied()
        .with_advice("These are compacted after tombstone_age, when all members are up"),
        Rejection::BehindContext => ErrorBody::new(
            ErrorCode::Stale,
            format!("no reachable replica has all versions of key {key} that the context has seen"),
        )
        .not_applied()
        .with_advice("Read the key again, and use the new context")
        .with_cause(Cause::BehindContext),
        Rejection::Overtaken => ErrorBody::new(
            ErrorCode::Conflict,
            format!("document {key} is deleted, has expired, or has changes that the context has not seen"),
        )
        .not_applied()
        .with_advice(if write.context.is_partial {
            "Read the key again, or use the `merge_context` that came with the merged document"
        } else {
            "Read the key again, and use the new context"
        })
        .with_cause(Cause::FieldsChanged),
        Rejection::OutdatedContext => {
            counter_compacted_error(write).with_cause(Cause::CounterCompacted)
        }
        Rejection::Unreadable | Rejection::StaleGcEpoch | Rejection::BaseMissing => ErrorBody::new(
            ErrorCode::Unavailable,
            format!("the coordinator's copy of key {key} is corrupt and not repaired yet"),
        ),
    }
}

fn counter_compacted_error(write: &EventualWrite) -> ErrorBody {
    let key = &write.record_key;
    let problem = format!("counter {key} was compacted since it was read");
    if write.timing.retry.is_resent() {
        return ErrorBody::new(ErrorCode::UnknownOutcome, problem)
            .with_advice("Read it again to see whether the delete was applied");
    }
    ErrorBody::new(ErrorCode::Conflict, problem)
        .not_applied()
        .with_advice("Read it again, and delete with the new context")
}
