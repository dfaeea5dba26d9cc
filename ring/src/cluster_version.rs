//! The cluster version, which decides the formats that nodes may send and store.

use std::fmt;

/// A generation of the formats that nodes exchange and store.
///
/// A release reads every version from [`Self::OLDEST`] to [`Self::NEWEST`], but writes only the version in
/// the cluster configuration. Nodes of two releases can therefore work together until an operator raises
/// that version. `CockroachDB` and Kafka upgrade in the same way.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct ClusterVersion(u16);

impl ClusterVersion {
    /// The version of every cluster's initial configuration, in which a node does not yet know the real one.
    pub const V1: Self = Self(1);
    /// The formats of release 0.6.
    pub const V4: Self = Self(4);
    /// The formats of release 0.7.
    pub const V5: Self = Self(5);
    /// The oldest version whose formats this release can write, and so the oldest from which a rolling
    /// upgrade can start. An older cluster stops for its upgrade, and then finalizes it by itself.
    pub const OLDEST: Self = Self::V4;
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V5;

    /// Returns the version with this number, which may belong to a later release.
    #[must_use]
    pub const fn new(number: u16) -> Self {
        Self(number)
    }

    /// Returns the number of this version.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0
    }
}

/// A status omits the version of the initial configuration.
impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster version is below [`ClusterVersion::OLDEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is older than a finalized release 0.6.0. Install this release on all its nodes at once. To \
     upgrade without downtime instead, first run 0.6.0 on every node, and its `quorate cluster finalize`"
)]
pub struct UpgradeNotFinalized;
