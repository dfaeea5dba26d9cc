//! The progress of a rolling upgrade, derived from the status of the nodes.

use quorate_ring::{ClusterVersion, RingEpoch};

use crate::{
    error::{ErrorBody, ErrorCode},
    response::{ClusterStatus, NodeStatus},
    string_enum::string_enum,
};

string_enum! {
    /// The state of a cluster's rolling upgrade to this release.
    pub enum UpgradeState {
        /// Some node runs an older release, or has not responded.
        Blocked = "blocked",
        /// The upgrade can be finalized, and every node can still be rolled back.
        Ready = "ready",
        /// Finalizing has begun and must be repeated. Nodes can no longer be rolled back.
        Interrupted = "interrupted",
        /// The cluster uses the formats of this release.
        Finalized = "finalized",
        /// The responding node is an initial member that has not yet learned the cluster version.
        Unknown = "unknown",
    }
}

impl NodeStatus {
    /// True if the node has responded, and does not support the cluster version of this release.
    #[must_use]
    pub fn is_older_release(&self) -> bool {
        self.supported_version.is_some_and(|supported| supported < ClusterVersion::NEWEST)
    }
}

impl ClusterStatus {
    /// Returns the state of the cluster's rolling upgrade to this release.
    #[must_use]
    pub fn upgrade(&self) -> UpgradeState {
        let is_prepared = |node: &NodeStatus| node.directory_version > Some(self.cluster_version);
        if self.cluster_version >= ClusterVersion::NEWEST {
            UpgradeState::Finalized
        } else if self.epoch == RingEpoch::FIRST.get() {
            UpgradeState::Unknown
        } else if self.nodes.iter().any(is_prepared) {
            UpgradeState::Interrupted
        } else if self.upgrade_blockers().next().is_some() {
            UpgradeState::Blocked
        } else {
            UpgradeState::Ready
        }
    }

    /// Returns the nodes that keep the upgrade from being finalized: they run an older release, or have not
    /// responded. Nodes that have only asked to join do not count.
    pub fn upgrade_blockers(&self) -> impl Iterator<Item = &NodeStatus> {
        let is_open = self.cluster_version < ClusterVersion::NEWEST;
        let nodes = self.nodes.iter().filter(move |node| is_open && !node.applicant);
        nodes.filter(|node| node.is_older_release() || !node.has_answered())
    }
}

/// Checks that none of these nodes runs an older release.
///
/// # Errors
///
/// `conflict`, with the name and release of each such node.
pub fn check_no_older_release<'a>(
    nodes: impl Iterator<Item = &'a NodeStatus>,
) -> Result<(), ErrorBody> {
    let older = nodes.filter(|node| node.is_older_release());
    let describe =
        |node: &NodeStatus| Some(format!("{} runs {}", node.name, node.version.as_ref()?));
    let mut older: Vec<String> = older.filter_map(describe).collect();
    if older.is_empty() {
        return Ok(());
    }
    older.sort_unstable();
    let message = format!(
        "cannot finalize the upgrade: {}; nothing was changed. Upgrade every node first",
        older.join(", ")
    );
    Err(ErrorBody::new(ErrorCode::Conflict, message))
}
