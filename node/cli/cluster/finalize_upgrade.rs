//! `quorate cluster finalize`: completes a rolling upgrade.

use quorate_client::Client;
use quorate_wire::{
    ErrorCode,
    by_node::ClusterReport,
    upgrade::{UpgradeState, check_no_older_release},
};
use serde_json::json;

use crate::{failure::Failure, terminal::output::CommandOutput};

/// Finalizes the upgrade. `is_confirmed` is needed only while a rollback is still possible.
pub(super) async fn run(
    client: &Client,
    is_confirmed: bool,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let report = ClusterReport::new(client.admin().status().await?, None);
    // The cluster checks this too, but the operator should learn it before being asked to confirm.
    check_no_older_release(report.upgrade_blockers()).map_err(quorate_client::Error::from)?;
    if !is_confirmed
        && matches!(
            report.by_shard.upgrade(),
            UpgradeState::Blocked | UpgradeState::Ready | UpgradeState::Unknown
        )
    {
        return Err(Failure::new(
            ErrorCode::InvalidArgument,
            "after finalizing, no node can be rolled back to the previous release; add --yes to confirm",
        ));
    }
    let version = client.admin().finalize_upgrade().await?;
    out.print(json!({ "cluster_version": version }), || {
        vec![format!("the upgrade is finalized; the cluster is at version {version}")]
    })
}
