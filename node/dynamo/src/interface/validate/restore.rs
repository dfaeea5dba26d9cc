//! Checks restore requests. They take the path of a put, but are exempt from the limits of their bucket.

use std::sync::Arc;

use quorate_model::versions::{
    mode::{WriteEffect, backup_restore::RestorePayload},
    strong::apply,
};
use quorate_runtime::context::Cx;
use quorate_wire::{Condition, ErrorBody, UpdateKind, WriteRequest, frame::VALUE_BYTES_MAX};

use super::{
    CommonWriteFields, ValidWrite, WriteSource, invalid_argument_error, validate_eventual,
    validate_strong,
};

/// Checks that a client's write has the fields of a restore exactly if it was authorized as one.
pub(super) fn validate_restore_request(
    cx: &Cx<'_>,
    request: &mut WriteRequest,
    source: WriteSource,
) -> Result<(), ErrorBody> {
    match (source, &request.restore) {
        (WriteSource::Restore, Some(_)) => {}
        (WriteSource::Restore, None) | (WriteSource::Put | WriteSource::Delete, Some(_)) => {
            return Err(invalid_argument_error(
                "the field `restore` is required in a restore, and invalid in other writes",
            ));
        }
        (WriteSource::Put | WriteSource::Delete, None) | (WriteSource::Forwarded { .. }, _) => {
            return Ok(());
        }
    }
    let bucket = cx.cluster.catalogue.find(&request.bucket)?;
    if request.guard.is_none() {
        return Err(invalid_argument_error("a restore needs a guard with the id of its bucket"));
    }
    let is_conditional = request.condition != Condition::None || request.if_version.is_some();
    if request.value.is_none()
        || request.update != UpdateKind::Set
        || is_conditional
        || request.ttl_ms > Some(0)
    {
        return Err(invalid_argument_error(
            "a restore needs a value, and cannot have an update, a condition or a ttl",
        ));
    }
    // The bucket's ttl does not apply, and a fallback cannot tell whether the key is unchanged.
    request.ttl_ms = Some(0);
    request.sloppy = bucket.mode_rules().has_tunable_quorums().then_some(false);
    Ok(())
}

/// Turns a restore into the write of its bucket's protocol.
pub(super) fn to_validated_write(
    parts: CommonWriteFields,
    request: &mut WriteRequest,
    source: WriteSource,
) -> Result<ValidWrite, ErrorBody> {
    let issued_ms = parts.timing.issued_ms;
    let restore = request.restore.as_ref().expect("the request is a restore");
    let restoration =
        RestorePayload::new(&parts.bucket.info, request, restore, issued_ms, parts.timing.retry)?;
    if parts.bucket.mode_rules().uses_consensus() {
        let mut write = validate_strong(parts, request, source)?;
        write.command.value_bytes_max = VALUE_BYTES_MAX;
        if request.context.is_none() {
            write.command.condition = apply::Condition::Absent;
        }
        return Ok(ValidWrite::Strong(write));
    }
    let restoration = Arc::new(restoration);
    let effect = WriteEffect::Restore(Arc::clone(&restoration));
    let mut write = validate_eventual(parts, request, |_, _| Ok(effect))?;
    write.op = restoration.derive_op_id(write.request_hash, request.expires_at_ms, issued_ms);
    // Two coordinators could both find the key unchanged, and would then add up the restored counts.
    write.needs_one_coordinator = true;
    Ok(ValidWrite::Eventual(write))
}
