//! Builds the write that stores the result of a batch, with the condition that makes the batch atomic.

use bytes::Bytes;
use quorate_wire::{Condition, Mode, UpdateKind, WriteBasis, WriteRequest};

use super::{AtomicCommandGroup, KeyQueue, SeenState};
use crate::{
    command::EffectOnValue,
    commands::CommandEnv,
    document_as_hash,
    value::{KeyState, Value},
};

impl<W> KeyQueue<W> {
    /// Builds the write that stores `entry`, the batch's result.
    pub(super) fn build_write_request(
        &mut self,
        jobs: &[AtomicCommandGroup<W>],
        entry: &KeyState,
        seen: SeenState,
        env: &CommandEnv,
    ) -> WriteRequest {
        let mut write = WriteRequest {
            expires_at_ms: entry.expires_at_ms,
            context: seen.context,
            if_version: seen.version,
            ..self.common_write_fields()
        };
        let is_delete = entry.value.is_none();
        let can_renew = matches!(self.mode, Mode::Siblings | Mode::Document);
        // Send expiry changes as renewals, because rewriting the value would undo a concurrent delete.
        if can_renew && !is_delete && jobs.iter().all(only_changes_expiry) {
            write.update = UpdateKind::Renew;
            write.value = Some(Bytes::new());
            write.ttl_ms = write.expires_at_ms.is_none().then_some(0);
            return write;
        }
        if self.mode == Mode::Document && !is_delete {
            write.update = UpdateKind::Patch;
            write.value =
                Some(document_as_hash::build_merge_patch(jobs.iter().flat_map(|job| &job.steps)));
            // Omit the context, so that the node reads a newer one, which causes fewer conflicts.
            write.context = None;
            // A patch preserves the expiry, so set it only to override the bucket's default TTL.
            write.expires_at_ms = env.ttl_ms.and(entry.expires_at_ms);
            return write;
        }
        write.value = entry.value.as_ref().map(Value::encode);
        write.content_type.clone_from(&entry.content_type);
        self.value_bytes = write.value.as_ref().map_or(0, Bytes::len);
        if matches!(self.mode, Mode::Strong | Mode::Counter) || jobs.iter().all(only_overwrites) {
            return write;
        }
        // A renewal does not fail a condition, so a write that only copies the expiry must not undo one.
        let keeps_expiry = seen.exists && !is_delete && entry.expires_at_ms == seen.expires_at_ms;
        if self.mode == Mode::Siblings && keeps_expiry {
            write.basis = Some(WriteBasis::CopiedExpiry);
        }
        self.unconditional_write = Some(write.clone());
        write.condition = if seen.exists { Condition::IfMatch } else { Condition::IfAbsent };
        write
    }
}

/// Returns true if the submission changes nothing except the key's expiry time.
fn only_changes_expiry<W>(job: &AtomicCommandGroup<W>) -> bool {
    job.steps.iter().all(|step| !step.writes || step.effect == EffectOnValue::ChangesExpiry)
}

/// Returns true if the submission only reads, or only writes a value that does not depend on the key's state.
fn only_overwrites<W>(job: &AtomicCommandGroup<W>) -> bool {
    job.steps.iter().all(|step| !step.writes)
        || job.steps.iter().all(|step| step.effect == EffectOnValue::Replaces)
}
