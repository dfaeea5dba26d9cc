//! `quorate accept-loss`: accepts the loss of records in a corrupt block that no replica can restore.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_client::{Client, raw};
use quorate_wire::{ErrorCode, LossReport, LostRange, MaintenanceReply, MaintenanceRequest};
use serde_json::json;

use crate::{failure::Failure, terminal::output::CommandOutput};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(100);

/// Accept the loss of the records in a node's corrupt block that no replica can restore. Their keys then read
/// as absent.
#[derive(Debug, clap::Args)]
pub(crate) struct AcceptLossArgs {
    /// The node's name.
    node: String,
    /// Confirm that the records are permanently lost.
    #[arg(long)]
    yes: bool,
}

impl AcceptLossArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let node = &self.node;
        let lost = send_accept_loss(client, node, &[]).await?.lost;
        let shares = lost_fraction_by_bucket(&lost);
        let json = json!({ "node": node, "accepted": shares });
        if lost.is_empty() {
            return out.print(json, || {
                vec![format!("{node} has no loss to accept; nothing was changed")]
            });
        }
        let parts = shares.iter().map(|(bucket, share)| {
            format!("{:.3}% of bucket {bucket:?}", (share * 100.0).max(0.001))
        });
        let extent = parts.collect::<Vec<_>>().join(", ");
        if !self.yes {
            return Err(Failure::usage(format!(
                "{node} may have lost records in key ranges that make up {extent}. If you accept the loss, \
                 the lost keys read as absent, and the other keys in those ranges keep their values. \
                 Nothing was changed; add --yes to confirm"
            )));
        }
        // Include the other replicas with the same loss: each must discard its own state of strong keys.
        let status = client.admin().status().await?;
        let others = status.nodes.iter().filter(|other| other.gaps > 0 && other.name != *node);
        let pending = [node].into_iter().chain(others.map(|other| &other.name)).collect();
        accept_on_all_nodes(client, pending, &lost, timeout.unwrap_or(DEFAULT_TIMEOUT)).await?;
        out.print(json, || {
            vec![
                format!("accepted the loss on {node}, in {extent}"),
                format!(
                    "next   quorate cluster status        older values   quorate salvage {node}"
                ),
            ]
        })
    }
}

/// Repeats the request until all `pending` nodes have durably accepted the loss of `ranges`.
async fn accept_on_all_nodes(
    client: &Client,
    mut pending: Vec<&String>,
    ranges: &[LostRange],
    timeout: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        for node in std::mem::take(&mut pending) {
            if send_accept_loss(client, node, ranges).await?.is_pending {
                pending.push(node);
            }
        }
        let Some(node) = pending.first() else {
            return Ok(());
        };
        if began.elapsed() >= timeout {
            let message = format!(
                "{node} has not finished accepting the loss, and continues unless it restarts. It needs \
                 free disk space, all other replicas, and for strong buckets a majority of the members \
                 and no running ring change. See quorate cluster status"
            );
            return Err(Failure::new(ErrorCode::UnknownOutcome, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn send_accept_loss(
    client: &Client,
    node: &str,
    ranges: &[LostRange],
) -> Result<LossReport, Failure> {
    let request = MaintenanceRequest::AcceptLoss { node: node.to_owned(), ranges: ranges.to_vec() };
    let MaintenanceReply::AcceptLoss(report) = raw::maintenance(client, request).await? else {
        return Err(Failure::unexpected_response());
    };
    Ok(report)
}

/// Returns the fraction of each bucket's tokens that the ranges contain.
#[expect(clippy::cast_precision_loss, reason = "the result is an estimate")]
fn lost_fraction_by_bucket(ranges: &[LostRange]) -> BTreeMap<&str, f64> {
    let mut shares = BTreeMap::new();
    for range in ranges {
        let tokens = range.last.saturating_sub(range.first) as f64 + 1.0;
        *shares.entry(range.bucket.as_str()).or_default() += tokens / u64::MAX as f64;
    }
    shares
}
