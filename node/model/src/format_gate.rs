//! Format gates: each gate disables a new wire or disk format until the cluster version supports it.
//!
//! Every gate is a constant in this file. `.github/CONTRIBUTING.md` explains how to add and delete one.

use quorate_ring::ClusterVersion;
use quorate_wire::{ErrorBody, ErrorCode};

/// The condition `IfExists` in a forwarded write.
pub const IF_EXISTS: FormatGate =
    FormatGate::new(ClusterVersion::V5, "the condition that a key exists");

/// The condition `IfFieldsMatch` in a forwarded write.
pub const IF_FIELDS_MATCH: FormatGate =
    FormatGate::new(ClusterVersion::V5, "the condition that fields are unchanged");

/// The condition `IfUnchanged` in a forwarded write.
pub const IF_UNCHANGED: FormatGate =
    FormatGate::new(ClusterVersion::V5, "the condition of an update");

/// Partial contexts, and the field `own_context` in the response to a write.
pub const PARTIAL_CONTEXTS: FormatGate = FormatGate::new(ClusterVersion::V5, "a partial context");

/// Index entries that distinguish skipped values from those that queries must read.
pub const SKIPPED_INDEX_ENTRIES: FormatGate =
    FormatGate::new(ClusterVersion::V5, "marking the values that an index skips");

/// The bucket's TTL in a counter's subtotal.
pub const COUNTER_WINDOW_TTL: FormatGate =
    FormatGate::new(ClusterVersion::V5, "recording the TTL of a counter");

/// Gets and listings with a `coverage`, and the range read of hints that they send.
pub const SWEEPS: FormatGate = FormatGate::new(ClusterVersion::V5, "reading all copies of a key");

/// A grant without a pattern. Release 0.6.0 deletes its entry, which lets the user reach every bucket.
pub const EMPTY_GRANTS: FormatGate =
    FormatGate::new(ClusterVersion::V5, "a grant without a pattern");

/// A change of a message or of a stored format that an older release does not understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatGate {
    min_version: ClusterVersion,
    /// The gated feature, phrased as the subject of the error message "... needs cluster version N".
    feature: &'static str,
}

impl FormatGate {
    /// Returns the gate of a format that `min_version` introduces.
    #[must_use]
    pub const fn new(min_version: ClusterVersion, feature: &'static str) -> Self {
        Self { min_version, feature }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_opens_at_its_version_and_advises_finalizing_before() {
        let next = ClusterVersion::new(ClusterVersion::NEWEST.get() + 1);
        let gate = FormatGate::new(next, "a new request");
        assert_eq!(gate.require_enabled(next), Ok(()));
        let error = gate.require_enabled(ClusterVersion::NEWEST).unwrap_err();
        assert!(error.message.starts_with("a new request needs cluster version"), "{error}");
        assert!(error.message.contains("`quorate cluster finalize`"), "{error}");
    }
}
