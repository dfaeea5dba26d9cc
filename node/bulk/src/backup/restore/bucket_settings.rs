//! Adapts the settings of a bucket in a backup to the cluster that restores it.

use quorate_client::Client;
use quorate_model::{
    bucket_rules::{DEFAULT_BUCKET, DEFAULT_REPLICAS},
    quorum::QuorumSettings,
};
use quorate_ring::Ring;
use quorate_wire::{BucketInfo, BucketOptions, Mode, VersionBound};

use crate::error::BulkError;

/// The assumed maximum of configuration epochs after a backup. Each may raise strong versions by 2^32.
const EPOCHS_SINCE_BACKUP_MAX: u64 = 256;
/// The highest version floor that nodes accept.
const VERSION_FLOOR_MAX: u64 = 1 << 52;

/// The replication settings of a bucket that the restore creates.
pub(super) struct ReplicationSettings {
    /// The name of the bucket's placement (its replica counts per site), if any.
    pub(super) placement: Option<String>,
    /// The effective replication factor, to which the quorums are scaled.
    n: u8,
    /// Describes the substitute settings and the reason, if this cluster cannot use those of the backup.
    pub(super) substitute_note: Option<String>,
}

impl ReplicationSettings {
    /// Uses the backup's replication factor or placement if the ring allows it, and the defaults otherwise.
    pub(super) fn choose_replication(
        backup: &BucketInfo,
        ring: &Ring,
        existing: &[BucketInfo],
    ) -> Self {
        let default = existing.iter().find(|bucket| bucket.name == DEFAULT_BUCKET);
        let default = default.and_then(BucketInfo::named_placement);
        let (rule, reason) = match backup.named_placement() {
            None if !ring.has_several_sites() => {
                return Self { placement: None, n: backup.n, substitute_note: None };
            }
            None => (default, Some("this cluster has several sites".to_owned())),
            Some(saved) => {
                match ring.placement_rules().values().find(|rule| rule.name == saved.name) {
                    Some(rule) if rule == saved => (Some(rule), None),
                    Some(rule) => (Some(rule), Some(format!("the backup used {}", saved.counts))),
                    None => (
                        default,
                        Some(format!(
                            "this cluster has no placement {} ({})",
                            saved.name, saved.counts
                        )),
                    ),
                }
            }
        };
        let (n, gets) = rule.map_or_else(
            || {
                let n = DEFAULT_REPLICAS.min(ring.configured_replicas_max());
                (n, format!("n={n}"))
            },
            |rule| {
                let n = if backup.mode == Mode::Strong {
                    rule.counts.total()
                } else {
                    rule.counts.largest()
                };
                (n, format!("placement {} ({})", rule.name, rule.counts))
            },
        );
        Self {
            placement: rule.map(|rule| rule.name.clone()),
            n,
            substitute_note: reason.map(|reason| format!("{gets}: {reason}")),
        }
    }

    /// Returns the options for creating the bucket, with quorums scaled to the new replication factor.
    pub(super) fn to_bucket_options(&self, backup: &BucketInfo) -> BucketOptions {
        let mut scaled = backup.clone();
        QuorumSettings::from_bucket(backup).scaled_to_replicas(self.n).apply_to_bucket(&mut scaled);
        let options = to_bucket_options(&scaled);
        BucketOptions {
            n: (self.placement.is_none() && self.substitute_note.is_none()).then_some(self.n),
            placement: self.placement.clone(),
            ..options
        }
    }
}

/// Creates a bucket for the records of the backup.
pub(super) async fn create_bucket(
    client: &Client,
    name: &str,
    options: BucketOptions,
) -> Result<BucketInfo, BulkError> {
    client.admin().create_bucket(name, options.into()).await.map_err(|error| {
        let mut failure = BulkError::from(error);
        failure.message = format!("bucket {name} cannot be created: {}", failure.message);
        failure
    })
}

/// Returns a number above every strong version that the original cluster has issued, even after the backup.
/// Versions serve as fencing tokens, so they must never decrease. `here` is the destination cluster's bound.
pub(super) fn version_floor_after_restore(
    backup: &BucketInfo,
    here: VersionBound,
    now_ms: u64,
) -> u64 {
    let micros = now_ms.saturating_mul(1_000);
    let lead = match backup.version_bound {
        // In the same cluster the current bound is exact, and a margin would accumulate with each restore.
        Some(then) if then.incarnation == here.incarnation => {
            return micros.saturating_add(here.lead);
        }
        Some(then) => then.lead,
        None => 0,
    };
    // The backup's own floor is the higher one if this cluster's clocks are behind.
    let known = micros.saturating_add(lead).max(backup.version_floor.unwrap_or(0));
    known.saturating_add(EPOCHS_SINCE_BACKUP_MAX << 32)
}

/// Returns the higher of the two floors. If the estimate is too high for a node, the operator must decide.
pub(super) fn choose_version_floor(
    bucket: &str,
    estimate: u64,
    requested: Option<u64>,
) -> Result<u64, BulkError> {
    let usable = (estimate <= VERSION_FLOOR_MAX).then_some(estimate);
    usable.max(requested).ok_or_else(|| {
        BulkError::invalid(format!(
            "bucket {bucket} was not restored, because its fencing tokens may have reached {estimate}, \
             which is above the highest possible floor. Repeat the command with --version-floor N, where N \
             is the highest token ever seen, or 0 if applications use none"
        ))
    })
}

/// Raises the version floor of an existing strong bucket: the number above which new versions start.
pub(super) async fn raise_version_floor(
    client: &Client,
    name: &str,
    version_floor: Option<u64>,
) -> Result<BucketInfo, BulkError> {
    let changes = BucketOptions { version_floor, ..BucketOptions::default() };
    client.admin().set_bucket(name, changes.into()).await.map_err(|error| {
        let mut failure = BulkError::from(error);
        failure.message = format!(
            "bucket {name} was not restored, because its version numbers could not be \
                 advanced past those in the backup: {failure}"
        );
        failure
    })
}

/// Returns the options that create a bucket with these settings. Strong buckets take no quorum or
/// sibling options.
pub(super) fn to_bucket_options(info: &BucketInfo) -> BucketOptions {
    let common = BucketOptions {
        n: Some(info.n),
        mode: Some(info.mode),
        sorted: Some(info.sorted),
        feed_ms: Some(info.feed_ms),
        ttl_ms: Some(info.ttl_ms),
        value_bytes_max: Some(info.value_bytes_max),
        version_floor: info.version_floor,
        ..BucketOptions::default()
    };
    if info.mode == Mode::Strong {
        return common;
    }
    BucketOptions {
        r: Some(info.r),
        w: Some(info.w),
        pr: Some(info.pr),
        pw: Some(info.pw),
        sloppy: Some(info.sloppy),
        siblings_warn: Some(info.siblings_warn),
        siblings_max: Some(info.siblings_max),
        ..common
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_adds_safety_margin_to_strong_versions_only_in_other_cluster() {
        let bound = |incarnation, epoch: u64| VersionBound { incarnation, lead: epoch << 32 };
        let backup = BucketInfo { version_bound: Some(bound(1, 1_000)), ..BucketInfo::default() };
        assert_eq!(version_floor_after_restore(&backup, bound(2, 3), 7), (1_256 << 32) + 7_000);
        assert_eq!(version_floor_after_restore(&backup, bound(1, 5_000), 7), (5_000 << 32) + 7_000);
    }
}
