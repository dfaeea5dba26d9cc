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
    /// The formats of release 0.3, and the version of every cluster's initial configuration.
    pub const V1: Self = Self(1);
    /// The formats of release 0.4.
    pub const V2: Self = Self(2);
    /// The formats of release 0.5.
    pub const V3: Self = Self(3);
    /// The oldest version in which this release can run.
    pub const OLDEST: Self = Self::V2;
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V3;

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

/// Release 0.3 does not state its version, so a missing version means [`ClusterVersion::V1`].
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
    "the upgrade from release 0.3 has not been finalized. Run release 0.4 on every node, run its `quorate \
     cluster finalize`, and then install this release. Release 0.4 needs an empty data directory on a node \
     that has only run this release"
)]
pub struct UpgradeNotFinalized;
