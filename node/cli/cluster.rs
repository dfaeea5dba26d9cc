//! The commands that show and change buckets, the cluster and its ring.

pub(crate) mod access;
mod bucket;
mod ca_rotation_check;
mod finalize_upgrade;
mod ring_change;
mod ring_show;
mod safe_to_stop;
mod secondary_index;
mod status;

use std::time::Duration;

use quorate_client::Client;

use crate::{
    failure::Failure, help_examples::examples, maintenance::repair, terminal::output::CommandOutput,
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create, change and show buckets.
    #[command(subcommand)]
    Bucket(bucket::BucketCommand),
    /// Create, list and drop secondary indexes.
    #[command(subcommand)]
    Index(secondary_index::IndexCommand),
    /// Grant users access to buckets, and revoke tokens and certificates.
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Show the state of the cluster, and check whether nodes can be stopped safely.
    #[command(subcommand)]
    Cluster(ClusterSubcommand),
    /// Show the state of every node; short for `cluster status`.
    #[command(hide = true, alias = "nodes")]
    Status(status::StatusArgs),
    /// Show how keys are placed, and add, replace or remove nodes.
    ///
    /// Every change has four steps: `ring stage`, `ring plan`, `ring commit` and `ring wait`. The
    /// cluster keeps serving requests throughout, and each command prints the next one.
    ///
    /// To add a node, prepare it with `quorate init --add HOST`, start it, and run `ring stage join
    /// NODE`. To replace a member, whether it is running or dead, prepare and start a new node in the
    /// same way, and run `ring stage replace OLD NEW`. To remove a member, run `ring stage leave
    /// NODE`.
    #[command(subcommand)]
    Ring(RingCommand),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterSubcommand {
    /// Show the state of every node.
    ///
    /// HINTS counts the writes that a node holds for unavailable nodes, and OWED those that others
    /// hold for it. CORRUPT counts all corrupt records, blocks and files that it has found, including
    /// repaired ones. BEHIND counts its keys that differ from other replicas.
    #[command(after_help = examples(&["cluster status", "cluster status --watch"]))]
    Status(status::StatusArgs),
    /// Wait until all hints are delivered and all earlier writes have reached every replica.
    #[command(after_help = examples(&["cluster wait-converged --timeout 5m"]))]
    WaitConverged,
    /// Check whether the given nodes can be stopped safely.
    #[command(after_help = examples(&[
        "cluster check --down n2",
        "cluster check --down n2,n3",
        "cluster check --down-site us",
    ]))]
    Check(safe_to_stop::SafeToStopArgs),
    /// Complete a rolling upgrade, after every node runs the new release.
    ///
    /// This enables the features that need new formats. Afterwards no node can be rolled back. If the command
    /// is interrupted, repeat it.
    #[command(after_help = examples(&["cluster finalize --yes"]))]
    Finalize {
        /// Confirm that the previous release is no longer needed.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RingCommand {
    /// Show each node's weight and partitions, or the preference list of one partition or key.
    #[command(after_help = examples(&[
        "ring show",
        "ring show --partition 7",
        "ring show --key default cart",
    ]))]
    Show(ring_show::RingShowArgs),
    /// Stage a ring change, to review with `ring plan` and apply with `ring commit`.
    #[command(subcommand)]
    Stage(ring_change::StageCommand),
    /// Show the effects and the cost of the staged changes.
    ///
    /// The table has each node's weight, partitions and size, before and after the change. IN and OUT count
    /// the partitions from which it receives and deletes data. Sizes are before compression, and are
    /// estimated for large buckets.
    #[command(after_help = examples(&["ring plan"]))]
    Plan {
        /// Show each shard of a node in a row of its own.
        #[arg(long)]
        shards: bool,
    },
    /// Apply the staged changes that `ring plan` has shown.
    #[command(after_help = examples(&["ring commit DIGEST", "ring commit --force CLUSTER DIGEST"]))]
    Commit(ring_change::CommitArgs),
    /// Discard the staged changes.
    #[command(after_help = examples(&["ring unstage"]))]
    Unstage,
    /// Abort a running ring change; possible while reads still use the old ring.
    #[command(after_help = examples(&["ring abort"]))]
    Abort,
    /// Show the progress of a ring change.
    #[command(after_help = examples(&["ring transfers --watch"]))]
    Transfers(ring_change::TransfersArgs),
    /// Show or set the minimum share of a busy node's time for rebuilds, rebalancing and hinted
    /// handoff.
    #[command(after_help = examples(&["ring transfer-share", "ring transfer-share 50"]))]
    TransferShare {
        /// The new percentage for all nodes, 1 to 100; a new cluster uses 25. Running transfers are
        /// not interrupted.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
        percent: Option<u8>,
    },
    /// Wait until no ring change is running; --timeout sets the limit.
    #[command(after_help = examples(&["ring wait --timeout 1h"]))]
    Wait,
    #[command(external_subcommand)]
    Other(Vec<String>),
}

impl ClusterCommand {
    /// Runs the command, and returns its exit code.
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let ended = match self {
            Self::Access(access) => access.run(client, out).await,
            Self::Bucket(bucket) => bucket.run(client, timeout, out).await,
            Self::Index(index) => index.run(client, timeout, out).await,
            Self::Status(status) | Self::Cluster(ClusterSubcommand::Status(status)) => {
                status.run(client, out).await
            }
            Self::Cluster(ClusterSubcommand::Check(check)) => check.run(client, out).await,
            Self::Cluster(ClusterSubcommand::Finalize { yes }) => {
                finalize_upgrade::run(client, *yes, out).await
            }
            Self::Cluster(ClusterSubcommand::WaitConverged) => {
                repair::wait_converged(client, timeout, out).await
            }
            Self::Ring(ring) => ring.run(client, timeout, out).await,
        };
        ended.map(|()| 0)
    }
}

impl RingCommand {
    async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        match self {
            Self::Show(show) => show.run(client, out).await,
            Self::Stage(stage) => stage.run(client, out).await,
            Self::Plan { shards } => ring_change::show_plan(client, *shards, out).await,
            Self::Commit(commit) => commit.run(client, out).await,
            Self::Unstage => ring_change::unstage(client, out).await,
            Self::Abort => ring_change::abort(client, out).await,
            Self::Transfers(transfers) => transfers.run(client, out).await,
            Self::TransferShare { percent } => {
                ring_change::show_or_set_transfer_share(client, *percent, out).await
            }
            Self::Wait => ring_change::wait_until_stable(client, timeout, out).await,
            Self::Other(_) => Ok(()),
        }
    }
}
