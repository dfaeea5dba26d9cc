//! Decides whether a write reads its key from a quorum before it creates a version.
//!
//! The read is required if the write's effect depends on the current value, as with a precondition.
//!
//! A retry reads to find out whether another coordinator has already applied it. If that read fails, the
//! retry proceeds anyway, so that retries are as available as new writes. The operation may then be applied
//! twice, but both versions have the same operation id, and merging reduces them to one.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::coordinator_state::{Coordinator, CoordinatorRole};
use crate::{
    model::{
        quorum::Threshold,
        versions::{
            Precondition,
            mode::{ReadBeforeWriteRule, WriteEffect},
        },
    },
    serve::PRE_READ_AGE_MAX,
};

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
pub(super) fn plan_pre_read(coordinator: &Coordinator) -> PreReadRequirement {
    let Coordinator { write, quorum, .. } = coordinator;
    let bucket = &write.bucket.info;
    let rule = write.effect.coordination_rules().pre_read;
    let is_conditional = write.precondition != Precondition::None;
    let is_fallback = matches!(coordinator.role, CoordinatorRole::FallbackFor(_));
    let (mode_requires_read, mode_uses_value) = match rule {
        ReadBeforeWriteRule::No => (false, false),
        ReadBeforeWriteRule::IfStrictMajority => {
            (!write.sloppy && quorum.any_two_quorums_overlap(), false)
        }
        // If R > W, a required read would make the write less available than a put.
        ReadBeforeWriteRule::LikeGet { is_removal: false } => {
            (bucket.r <= write.w && !write.sloppy, true)
        }
        ReadBeforeWriteRule::LikeGet { is_removal: true } => {
            (bucket.r <= write.w || is_fallback, true)
        }
        ReadBeforeWriteRule::Always => (true, true),
    };
    let is_required = is_conditional || mode_requires_read;
    let uses_value = is_conditional || mode_uses_value;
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
