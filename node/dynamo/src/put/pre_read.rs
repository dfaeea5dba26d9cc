//! Decides whether a write reads its key from a quorum before it creates a version.
//!
//! The read is required if the write's effect depends on the current value, as with a precondition. If it
//! fails for an update, the write starts again without the precondition, and concurrent values are kept.
//!
//! A retry reads to find out whether another coordinator has already applied it. If that read fails, the
//! retry proceeds anyway, so that retries are as available as new writes. Unless one of the records that did
//! arrive contains the operation, it may then be applied twice, but both versions have the same operation id,
//! and merging reduces them to one. A retry for which that does not hold fails instead.

#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_model::{
    quorum::Threshold,
    versions::{
        Precondition,
        mode::{ReadBeforeWriteRule, WriteEffect},
    },
};

use super::coordinator_state::{CoordinatorRole, WriteCoordinator};
use crate::get::PRE_READ_AGE_MAX;

/// Maximum age of the read that precedes a restore, whose key may take over a second to read. Operation ids
/// are retained for longer than this, so a duplicate restore is still merged with the first.
const RESTORE_PRE_READ_AGE_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PreReadRequirement {
    Skip,
    /// The write proceeds even if too few replicas respond.
    BestEffort(PreReadQuorumPlan),
    Required(PreReadQuorumPlan),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PreReadQuorumPlan {
    pub(super) threshold: Threshold,
    /// The number of sites in which the threshold must be met.
    pub(super) sites: u8,
    /// A read that takes longer than this is repeated.
    pub(super) age_max: Duration,
}

/// Decides on the preliminary read. The result depends on the quorum, so a ring change can alter it.
pub(super) fn plan_pre_read(coordinator: &WriteCoordinator) -> PreReadRequirement {
    let write = &coordinator.write;
    let bucket = &write.bucket.info;
    let rule = write.effect.coordination_rules().pre_read;
    let is_conditional = write.precondition.needs_quorum_read();
    let mode = mode_read_needs(rule, coordinator);
    let is_required = is_conditional || mode.is_required;
    let uses_value = write.precondition != Precondition::None || mode.uses_value;
    if !(is_required || uses_value || write.timing.retry.may_be_retry() || coordinator.needs_read) {
        return PreReadRequirement::Skip;
    }
    let threshold = if let ReadBeforeWriteRule::LikeGet { is_removal } = rule
        && !is_conditional
    {
        Threshold::for_read(bucket, None, Some(is_removal.into()))
    } else {
        write.threshold.overlapping_read_threshold()
    };
    let plan = PreReadQuorumPlan {
        threshold,
        // Looking for earlier attempts or timestamps is not worth a round trip to another site.
        sites: if uses_value { write.sites } else { 1 },
        age_max: if matches!(write.effect, WriteEffect::Restore(_)) {
            RESTORE_PRE_READ_AGE_MAX
        } else {
            PRE_READ_AGE_MAX
        },
    };
    if is_required {
        PreReadRequirement::Required(plan)
    } else {
        PreReadRequirement::BestEffort(plan)
    }
}

/// What a bucket's mode needs from the read that precedes an unconditional write.
#[derive(Debug)]
struct ModeReadNeeds {
    /// True if the write fails when too few replicas respond to the read.
    is_required: bool,
    /// True if the write's effect depends on the value that the read finds.
    uses_value: bool,
}

fn mode_read_needs(rule: ReadBeforeWriteRule, coordinator: &WriteCoordinator) -> ModeReadNeeds {
    let WriteCoordinator { write, quorum, role, .. } = coordinator;
    match rule {
        ReadBeforeWriteRule::No => ModeReadNeeds { is_required: false, uses_value: false },
        ReadBeforeWriteRule::IfStrictMajority => ModeReadNeeds {
            is_required: !write.sloppy && quorum.any_two_quorums_overlap(),
            uses_value: false,
        },
        ReadBeforeWriteRule::LikeGet { is_removal } => {
            // If R > W, a required read would make the write less available than a put.
            let is_r_within_w = write.bucket.info.r <= write.w;
            let is_required = if is_removal {
                // A removal needs an owner's record, and a fallback has none of its own.
                is_r_within_w || matches!(role, CoordinatorRole::FallbackFor(_))
            } else {
                is_r_within_w && !write.sloppy
            };
            ModeReadNeeds { is_required, uses_value: true }
        }
        ReadBeforeWriteRule::Always => ModeReadNeeds { is_required: true, uses_value: true },
    }
}
