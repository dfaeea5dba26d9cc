//! Format gates: each gate disables a new wire or disk format until the cluster version supports it.
//!
//! This file lists all of them. `node/docs/internals/architecture.md` explains how to add and delete one.

use quorate_ring::ClusterVersion;
use quorate_wire::{ErrorBody, ErrorCode};

/// A change of a message or of a stored format that an older release does not understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatGate {
    min_version: ClusterVersion,
    /// The gated feature, phrased as the subject of the error message "... needs cluster version N".
    feature: &'static str,
}

impl FormatGate {
    const fn since_cluster_version_3(feature: &'static str) -> Self {
        Self { min_version: ClusterVersion::V3, feature }
    }

    /// True if a cluster at `version` may use this format.
    #[must_use]
    pub fn is_enabled_at_version(self, version: ClusterVersion) -> bool {
        self.min_version <= version
    }

    /// Checks that a cluster at `version` may execute a request that needs this format.
    ///
    /// # Errors
    ///
    /// `invalid_argument`, with the advice to finalize the upgrade.
    pub fn require_enabled(self, version: ClusterVersion) -> Result<(), ErrorBody> {
        if self.is_enabled_at_version(version) {
            return Ok(());
        }
        let Self { min_version, feature } = self;
        let message = format!(
            "{feature} needs cluster version {min_version}, but this cluster is at version {version}"
        );
        Err(ErrorBody::new(ErrorCode::InvalidArgument, message)
            .not_applied()
            .with_advice("Upgrade all nodes, and then run `quorate cluster finalize`"))
    }
}

/// Gates the field of a progress report that explains why transfers are stalled.
pub const TRANSFER_STALLS_GATE: FormatGate =
    FormatGate::since_cluster_version_3("reporting why a transfer is stalled");

/// Gates the reporting of lost token ranges in transfers, and the `AcceptLoss` message.
pub const LOST_RANGE_REPORTS_GATE: FormatGate =
    FormatGate::since_cluster_version_3("accepting a loss through another node");

/// Gates the cause, problem and advice fields in the error response to a forwarded write.
pub const ERROR_CAUSES_GATE: FormatGate =
    FormatGate::since_cluster_version_3("reporting the cause of an error to another node");

/// Gates record format 3, which lists the writes that were applied as retries.
pub const RETRIED_OPS_GATE: FormatGate =
    FormatGate::since_cluster_version_3("remembering retried writes");

/// Gates the deltas of counters, which omit the entries of retried increments.
pub const COUNTER_DELTAS_GATE: FormatGate =
    FormatGate::since_cluster_version_3("sending the delta of a counter");

/// Gates the field of a member record that says when a node outside the ring was empty.
pub const EMPTY_NONMEMBERS_GATE: FormatGate =
    FormatGate::since_cluster_version_3("remembering that a former member is empty");
