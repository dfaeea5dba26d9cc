//! The commands that check and repair stored data, diagnose problems, and prepare a node for a restart.

mod accept_data_loss;
mod compact;
mod drain;
mod hints;
pub(crate) mod repair;
mod salvage;
mod scrub;
mod top_and_slow;
mod verify;

use std::time::Duration;

use quorate_client::Client;

use crate::{failure::Failure, help_examples::examples, terminal::output::CommandOutput};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Run anti-entropy now: compare all replicas and repair the differences.
    #[command(after_help = examples(&["repair --wait", "repair carts --wait"]))]
    Repair(repair::RepairArgs),
    /// Show the hints (writes held for unavailable replicas) that await delivery.
    #[command(after_help = examples(&["hints", "hints --watch"]))]
    Hints(hints::HintsArgs),
    /// Show the busiest keys, buckets and users, and the largest keys.
    #[command(after_help = examples(&["top", "top --once"]))]
    Top(top_and_slow::TopArgs),
    /// Show slow and failed requests, and what they waited for.
    #[command(after_help = examples(&["slow", "slow --limit 100"]))]
    Slow(top_and_slow::SlowArgs),
    /// Check every record for corruption, wrong placement and replica disagreement.
    #[command(after_help = examples(&["verify", "verify --output json"]))]
    Verify(verify::VerifyArgs),
    /// Make every node check its stored records and repair corrupt ones.
    #[command(after_help = examples(&["scrub --wait"]))]
    Scrub(scrub::ScrubArgs),
    /// Erase deleted, expired, dropped and moved data from the disks now, and reclaim its space.
    #[command(after_help = examples(&["compact"]))]
    Compact(compact::CompactArgs),
    /// Stop a node from serving clients, before a restart.
    #[command(after_help = examples(&["drain n2", "drain n2 --undo"]))]
    Drain(drain::DrainArgs),
    /// Show or restore quarantined records, or those of a corrupt store.
    #[command(after_help = examples(&[
        "salvage n2",
        "salvage n2 default cart --restore",
        "salvage n2 --restore --all",
        "salvage n2 --discard --all",
        "salvage data/engine.refused-1 --restore --all",
    ]))]
    Salvage(salvage::SalvageArgs),
    /// Accept the loss of corrupt records that no replica can restore.
    #[command(after_help = examples(&["accept-loss n2", "accept-loss n2 --yes"]))]
    AcceptLoss(accept_data_loss::AcceptLossArgs),
}

impl MaintenanceCommand {
    /// Runs the command, and returns its exit code.
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        match self {
            Self::Repair(repair) => repair.run(client, timeout, out).await.map(|()| 0),
            Self::Hints(hints) => hints.run(client, out).await.map(|()| 0),
            Self::Top(top) => top.run(client, out).await.map(|()| 0),
            Self::Slow(slow) => slow.run(client, out).await.map(|()| 0),
            Self::Verify(verify) => verify.run(client, out).await,
            Self::Scrub(scrub) => scrub.run(client, timeout, out).await,
            Self::Compact(compact) => compact.run(client, timeout, out).await,
            Self::AcceptLoss(accept) => accept.run(client, timeout, out).await.map(|()| 0),
            Self::Drain(drain) => drain.run(client, out).await.map(|()| 0),
            Self::Salvage(salvage) => salvage.run(client, out).await,
        }
    }
}
