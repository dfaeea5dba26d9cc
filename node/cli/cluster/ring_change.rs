//! `ring stage`, `plan`, `commit`, `unstage`, `abort`, `transfers` and `wait`.
//!
//! The output of each command suggests the command that usually comes next.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use quorate_client::{Client, raw};
use quorate_ring::{Phase, Shard, ShardCount, SiteCounts};
use quorate_view::{
    health::{is_ring_change_complete, ring_change_stall_reasons, ring_change_wait_reason},
    ring::{PlanView, TransfersView, ppm_to_fraction},
    text_formats::{format_progress, format_size},
};
use quorate_wire::{
    ErrorCode, Limit, RingPlan, RingRequest, RingStatus, StagedChange, TransferRow,
    by_node::{ClusterReport, node_of},
};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    help_examples::examples,
    terminal::{
        output::{CommandOutput, OutputFormat, print_to_stderr},
        table::{
            Column::{Left, LeftIfUsed, Right},
            format_table,
        },
        watch::{RedrawingScreen, WaitReasonPrinter},
    },
};

/// The interval between queries for the progress of a running ring change.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long `ring wait` waits without `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);

/// Stage a change of the ring.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum StageCommand {
    /// Add nodes to the ring, so that they own partitions. They must be running; `quorate init
    /// --add` prepares them.
    #[command(after_help = examples(&["ring stage join n4 n5", "ring stage join n4 --zone b --weight 2"]))]
    Join {
        /// The node names shown by `cluster status`. If one node cannot be staged, none is.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Put the nodes in this zone, overriding their own configuration.
        #[arg(long)]
        zone: Option<String>,
        /// Give the nodes this weight, overriding their own configuration.
        #[arg(long)]
        weight: Option<u32>,
    },
    /// Decommission a node: move its data to the other nodes and remove it from the ring.
    #[command(after_help = examples(&["ring stage leave n3"]))]
    Leave {
        /// The node's name.
        node: String,
    },
    /// Remove a dead node that will not come back.
    ///
    /// A node that responds cannot be removed in this way. Use `ring stage leave`, which keeps its data.
    #[command(after_help = examples(&["ring stage remove n3 --dead"]))]
    Remove {
        /// The node's name.
        node: String,
        /// Confirm that the node is permanently lost, along with any data that no other node has.
        #[arg(long, required = true)]
        dead: bool,
    },
    /// Replace a member with a new node, which takes over its data.
    ///
    /// The new node inherits the member's zone and weight, unless its own configuration states them.
    /// If the member is dead, also run `ring stage remove OLD --dead`, so that the change does not
    /// wait for it.
    #[command(after_help = examples(&["ring stage replace n3 n4"]))]
    Replace {
        /// The name of the member to replace.
        old: String,
        /// The name of the new node, which must be running; `quorate init --add` prepares it.
        new: String,
    },
    /// Change a node's share of the data.
    #[command(after_help = examples(&["ring stage weight n1 2"]))]
    Weight {
        /// The name of a member, or of a new node that is staged.
        node: String,
        /// The node's share of the data, relative to the other nodes.
        weight: u32,
    },
    /// Change the zone of a node.
    #[command(after_help = examples(&["ring stage zone n2 b"]))]
    Zone {
        /// The name of a member, or of a new node that is staged.
        node: String,
        /// The node's new zone.
        zone: String,
    },
    /// Create or change a placement: the number of replicas in each site. A change affects all
    /// buckets that use the placement.
    #[command(after_help = examples(&["ring stage placement world eu=3,us=3"]))]
    Placement {
        /// The placement's name, for bucket create --placement.
        name: String,
        /// The number of replicas in each site, such as eu=3,us=3. Clients in unlisted sites are
        /// served by the first site.
        #[arg(value_name = "SITE=N[,SITE=N]")]
        counts: SiteCounts,
    },
    /// Double or halve the number of partitions.
    #[command(after_help = examples(&["ring stage resize 128"]))]
    Resize {
        /// The new number of partitions: a power of two, 8 to 65,536.
        partitions: u32,
    },
    /// Change the number of shards of every node, which lets nodes use more cores.
    ///
    /// To raise the number, first raise `shards` in each node's configuration, and restart the nodes one by
    /// one. To lower it, complete the ring change first, and lower the setting afterwards.
    #[command(after_help = examples(&["ring stage shards 4"]))]
    Shards {
        /// The new number of shards: 1, 2, 4, 8 or 16. Each needs at least 8 partitions.
        count: ShardCount,
    },
}

impl StageCommand {
    fn to_staged_change(&self) -> StagedChange {
        match self.clone() {
            Self::Join { nodes, zone, weight } => StagedChange::Join { nodes, zone, weight },
            Self::Leave { node } => StagedChange::Leave { node },
            Self::Remove { node, .. } => StagedChange::Remove { node },
            Self::Replace { old, new } => StagedChange::Replace { old, new },
            Self::Weight { node, weight } => StagedChange::Weight { node, weight },
            Self::Zone { node, zone } => StagedChange::Zone { node, zone },
            Self::Placement { name, counts } => StagedChange::Placement { name, counts },
            Self::Resize { partitions } => StagedChange::Resize { partitions },
            Self::Shards { count } => StagedChange::Shards { count },
        }
    }

    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        let outcome = loop {
            let outcome = stage(client, self.to_staged_change()).await;
            // The members declare a node down only some seconds after it has stopped.
            if let (Self::Remove { node, .. }, Err(error)) = (self, &outcome)
                && error.code() == ErrorCode::Conflict
                && began.elapsed() < FAILURE_DETECTION_TIMEOUT
                && is_silent(client, node).await
            {
                tokio::time::sleep(FAILURE_DETECTION_TIMEOUT / 100).await;
            } else {
                break outcome?;
            }
        };
        let status = &outcome.status;
        if let Self::Remove { node, .. } = self
            && status.forgotten
        {
            // The node never entered the ring, so it was removed immediately and nothing is staged.
            let mut json = ring_state_json(status);
            json["forgotten"] = json!(node);
            return out.print(json, || vec![status.note.clone()]);
        }
        let mut json = ring_state_json(status);
        outcome.add_to_json(&mut json);
        out.print(json, || outcome.lines())
    }
}

/// How long `ring stage remove` waits for the members to declare a silent node down.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// True if no shard of `node` responds to a request for the cluster's status.
async fn is_silent(client: &Client, node: &str) -> bool {
    client.admin().status().await.is_ok_and(|status| {
        let mut rows = status.nodes.iter().chain(&status.departed);
        !rows.any(|row| node_of(&row.name) == node && row.has_answered())
    })
}

/// The result of staging a change.
pub(super) struct StageOutcome {
    status: RingStatus,
    /// The changes that were staged before, and are not any more.
    superseded: Vec<String>,
}

/// Stages a change, and finds out which earlier ones it has taken the place of.
pub(super) async fn stage(
    client: &Client,
    change: StagedChange,
) -> quorate_client::Result<StageOutcome> {
    // The earlier changes are only information, so a failure to get them does not fail the command.
    let mut superseded = client.admin().transfers().await.unwrap_or_default().staged;
    let status = client.admin().stage(change).await?;
    superseded.retain(|change| !status.staged.contains(change));
    Ok(StageOutcome { status, superseded })
}

impl StageOutcome {
    pub(super) fn add_to_json(&self, json: &mut Value) {
        json["staged"] = json!(self.status.staged);
        if !self.superseded.is_empty() {
            json["superseded"] = json!(self.superseded);
        }
    }

    /// Lists the staged and the superseded changes, and the commands that come next.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec!["staged".to_owned()];
        lines.extend(self.status.staged.iter().map(|change| format!("  {change}")));
        let note = |change| format!("note   this supersedes the earlier change: {change}");
        lines.extend(self.superseded.iter().map(note));
        lines.push("next   quorate ring plan        discard   quorate ring unstage".to_owned());
        lines
    }
}

fn ring_state_json(status: &RingStatus) -> Value {
    json!({ "epoch": status.epoch, "state": status.state, "staged": status.staged })
}

fn ring_state_line(status: &RingStatus) -> String {
    format!("ring {} {}   {}", status.epoch, status.state, status.note)
}

/// Runs `ring plan`.
pub(crate) async fn show_plan(
    client: &Client,
    shards: bool,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let plan =
        if shards { raw::plan_by_shard(client).await? } else { client.admin().plan().await? };
    out.print(PlanView::new(&plan), || plan_lines(&plan))
}

fn plan_lines(plan: &RingPlan) -> Vec<String> {
    let staged = plan.staged.join(", ");
    let digest = &plan.digest;
    let epoch = plan.epoch;
    let mut lines = vec![format!("plan {digest} on ring {epoch}   (staged: {staged})")];
    let columns = [
        Left("NODE"),
        LeftIfUsed("SITE"),
        Left("ZONE"),
        Right("WEIGHT"),
        Right("PARTITIONS"),
        Right("IN"),
        Right("OUT"),
        Right("SIZE"),
        Right("RECEIVES"),
    ];
    let weight = |weight: Option<u32>| weight.map_or_else(|| "-".to_owned(), |it| it.to_string());
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "unknown".to_owned(), format_size);
    let change = |[before, after]: [String; 2]| {
        if before == after { before } else { format!("{before} -> {after}") }
    };
    let mut nodes = Vec::from_iter(&plan.nodes);
    nodes.sort_by_key(|node| (&node.site, Shard::split_member_name(&node.name)));
    let rows = nodes.into_iter().map(|node| {
        [
            node.name.clone(),
            node.site.clone(),
            node.zone.clone(),
            change([node.weight_before, node.weight_after].map(weight)),
            change([node.before, node.after].map(|count| count.to_string())),
            node.moves_in.to_string(),
            node.moves_out.to_string(),
            change([node.bytes_before, node.bytes_after].map(size)),
            size(node.bytes_in),
        ]
    });
    lines.extend(format_table(columns, rows));
    let size = plan.bytes.map_or_else(
        || "of unknown size".to_owned(),
        |bytes| format!("about {}", format_size(bytes)),
    );
    lines.push(format!(
        "{} replicas move, {size}; {:.1}% of all replicas (these shares need at least {:.1}%)",
        plan.moves.len(),
        ppm_to_fraction(plan.moved_share_ppm) * 100.0,
        ppm_to_fraction(plan.minimum_share_ppm) * 100.0,
    ));
    lines.extend(moves_within_nodes_lines(&plan.clone().by_node()));
    lines.push(format!(
        "fullest node: {:.2} times the mean (was {:.2})",
        ppm_to_fraction(plan.balance_after_ppm),
        ppm_to_fraction(plan.balance_before_ppm),
    ));
    lines.extend(plan.quorums.iter().cloned());
    lines.extend(plan.site_losses.iter().cloned());
    lines.extend(plan.warnings.iter().map(|text| format!("warning  {text}")));
    lines.push(format!("apply    {}          discard   quorate ring unstage", plan.commit));
    lines
}

/// Describes what a change of the number of shards costs. Empty for other changes.
fn moves_within_nodes_lines(plan: &RingPlan) -> Vec<String> {
    let (within, between): (Vec<_>, Vec<_>) = plan.moves.iter().partition(|it| it.from == it.to);
    if within.is_empty() {
        return Vec::new();
    }
    let [within, between] = [within, between].map(|moves| {
        let size = format_size(moves.iter().map(|step| step.bytes).sum());
        format!("{} ({})", moves.len(), if plan.bytes.is_some() { &size } else { "size unknown" })
    });
    let most = plan.nodes.iter().filter_map(|node| node.bytes_in).max();
    let most = most.map_or_default(|bytes| format!(", up to {},", format_size(bytes)));
    vec![
        format!("{within} move between the shards of a node, and {between} between nodes"),
        format!("each node needs disk space for all that it receives{most} until the change ends"),
    ]
}

/// How long `ring commit` retries while a node that has just started has not reported its state yet.
const COMMIT_RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Apply the plan with this digest.
#[derive(Debug, clap::Args)]
pub(crate) struct CommitArgs {
    /// Apply the plan even though a majority of the members is permanently lost; requires the
    /// cluster's name. Make sure that the missing members are stopped. If they are still running
    /// behind a network partition, two clients can hold the same lock.
    #[arg(long)]
    force: bool,
    /// The digest printed by `ring plan`; with --force, the cluster's name followed by the digest.
    #[arg(required = true, num_args = 1..=2)]
    words: Vec<String>,
}

impl CommitArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let (force, digest) = match (self.force, &self.words[..]) {
            (true, [cluster, digest]) => (Some(cluster.clone()), digest.clone()),
            (false, [digest]) => (None, digest.clone()),
            _ => {
                let usage = "usage: quorate ring commit DIGEST, or quorate ring commit --force \
                    CLUSTER-NAME DIGEST";
                return Err(Failure::usage(usage));
            }
        };
        let request = RingRequest::Commit { digest, force };
        let began = Instant::now();
        let status = loop {
            match raw::change_ring(client, request.clone()).await {
                Err(error)
                    if error.limit() == Some(Limit::NotEmpty)
                        && began.elapsed() < COMMIT_RETRY_TIMEOUT =>
                {
                    tokio::time::sleep(COMMIT_RETRY_TIMEOUT / 150).await;
                }
                status => break status?,
            }
        };
        out.print(ring_state_json(&status), || {
            let next = "next     quorate ring wait\n\
                        watch    quorate ring transfers --watch      stop      quorate ring abort";
            [
                vec![ring_state_line(&status)],
                ring_change_stall_reasons(&status),
                next.lines().map(str::to_owned).collect(),
            ]
            .concat()
        })
    }
}

/// Runs `ring unstage`.
pub(crate) async fn unstage(client: &Client, out: &mut CommandOutput) -> Result<(), Failure> {
    let discarded = client.admin().transfers().await?.staged;
    let status = raw::change_ring(client, RingRequest::Unstage).await?;
    let mut json = ring_state_json(&status);
    json["discarded"] = json!(discarded);
    out.print(json, || {
        if discarded.is_empty() {
            return vec!["nothing was staged".to_owned()];
        }
        let mut lines = vec!["discarded".to_owned()];
        lines.extend(discarded.iter().map(|change| format!("  {change}")));
        lines
    })
}

/// Runs `ring abort`.
pub(crate) async fn abort(client: &Client, out: &mut CommandOutput) -> Result<(), Failure> {
    let status = raw::change_ring(client, RingRequest::Abort).await?;
    out.print(ring_state_json(&status), || vec![ring_state_line(&status)])
}

/// Omits the number of transfers. There is one per partition and source, so it matches no figure of the plan.
fn describe_received(row: &TransferRow) -> String {
    match row.total {
        0 => "nothing to receive".to_owned(),
        total if row.done == total => format!("all, {}", format_size(row.bytes)),
        _ => "in progress".to_owned(),
    }
}

fn transfer_progress_lines(status: &RingStatus) -> Vec<String> {
    let columns = [
        Left("NODE"),
        Left("STATE"),
        Left("CURRENT STEP"),
        LeftIfUsed("RECEIVED"),
        Left("OLD COPIES"),
        LeftIfUsed("PROGRESS"),
    ];
    let mut rows = Vec::from_iter(&status.transfers);
    rows.sort_by_key(|row| Shard::split_member_name(&row.node));
    let rows = rows.into_iter().map(|row| {
        let reported = |text| if row.adopted { text } else { "-".to_owned() };
        [
            row.node.clone(),
            if row.up { "up" } else { "down" }.to_owned(),
            if row.adopted { "confirmed" } else { "not confirmed" }.to_owned(),
            match status.state {
                Phase::Moving => reported(describe_received(row)),
                Phase::Stable | Phase::Switched => String::new(),
            },
            match status.state {
                Phase::Stable if row.clean => "none".to_owned(),
                Phase::Stable => reported("being removed".to_owned()),
                Phase::Moving | Phase::Switched => "kept until the end".to_owned(),
            },
            row.progress.map_or_default(format_progress),
        ]
    });
    let mut lines = vec![ring_state_line(status)];
    lines.extend(format_table(columns, rows));
    lines.extend(ring_change_stall_reasons(status).iter().map(|text| format!("! {text}")));
    lines
}

/// Show the progress of a ring change.
#[derive(Debug, clap::Args)]
pub(crate) struct TransfersArgs {
    /// Repeat until the ring is stable.
    #[arg(long)]
    watch: bool,
    /// Show each shard of a node in a row of its own.
    #[arg(long)]
    shards: bool,
}

impl TransfersArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let is_text = out.format() == OutputFormat::Table && !out.is_captured();
        let mut screen = (is_text && io::stdout().is_terminal()).then(RedrawingScreen::default);
        let mut printed = Vec::new();
        loop {
            let status = raw::transfers_by_shard(client).await?;
            let status = if self.shards { status } else { status.by_node() };
            let lines = transfer_progress_lines(&status);
            let view = TransfersView::new(&status);
            let is_done = !self.watch || is_ring_change_complete(&status);
            if !is_done
                && out.format() == OutputFormat::Json
                && !out.is_captured()
                && lines != printed
            {
                out.print(&view, Vec::new)?;
            }
            match &mut screen {
                Some(screen) if self.watch => screen.redraw(&lines)?,
                _ if is_done => return out.print(view, || lines),
                _ if is_text && lines != printed => {
                    for line in &lines {
                        print_to_stderr(line);
                    }
                }
                _ => {}
            }
            if is_done {
                return Ok(());
            }
            printed = lines;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// `ring wait`: waits until the ring is stable, every member has adopted it, and every cleanup is
/// done.
pub(crate) async fn wait_until_stable(
    client: &Client,
    limit: Option<Duration>,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let until = tokio::time::Instant::now() + limit.unwrap_or(DEFAULT_TIMEOUT);
    let mut notes = WaitReasonPrinter::default();
    loop {
        let status = client.admin().transfers().await?;
        if is_ring_change_complete(&status) {
            let mut lines = vec![ring_state_line(&status)];
            // This is only advice, so a failure to get it does not fail the command.
            if out.format() == OutputFormat::Table
                && let Ok(cluster) = client.admin().status().await
            {
                let ClusterReport { by_shard, departed, ring_shards, .. } =
                    ClusterReport::new(cluster, None);
                let stays = |name: &str| departed.iter().all(|node| node.name != node_of(name));
                if by_shard.departed.iter().any(|shard| stays(&shard.name)) {
                    lines.push(format!("the setting `shards` can be lowered to {ring_shards} now"));
                }
                let running = departed.iter();
                lines.extend(running.map(|node| format!("{} can be stopped now", node.name)));
            }
            return out.print(TransfersView::new(&status), || lines);
        }
        let delay = ring_change_wait_reason(&status);
        if tokio::time::Instant::now() >= until {
            let epoch = status.epoch;
            let state = &status.state;
            let message = format!("ring {epoch} is {state} and not finished: {delay}");
            let code = ErrorCode::UnknownOutcome;
            return Err(Failure::new(code, message));
        }
        let rows = status.transfers.iter();
        notes.print_job_progress(
            &delay,
            rows.filter_map(|row| Some((row.node.as_str(), row.progress?))),
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `ring transfer-share`.
pub(crate) async fn show_or_set_transfer_share(
    client: &Client,
    percent: Option<u8>,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let percent = match percent {
        Some(percent) => client.admin().set_transfer_share(percent).await?,
        None => client.admin().transfer_share().await?,
    };
    out.print(json!({ "percent": percent }), || {
        vec![format!(
            "rebuilds, rebalancing and hinted handoff get at least {percent} % of a busy node's \
             time"
        )]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_show_what_nodes_have_received_only_while_data_moves() {
        let row = |(node, done, total): (&str, u32, u32)| TransferRow {
            node: node.to_owned(),
            up: true,
            adopted: true,
            done,
            total,
            bytes: 2_048,
            ..TransferRow::default()
        };
        let transfers = [("n1", 0, 0), ("n2", 5, 640), ("n3", 640, 640)].map(row).to_vec();
        let mut status = RingStatus { state: Phase::Moving, transfers, ..RingStatus::default() };
        let lines = transfer_progress_lines(&status);
        for (at, part) in (2..).zip(["nothing to receive", "in progress", "all, 2.0 KiB"]) {
            assert!(lines[at].contains(part), "{lines:?}");
        }
        status.state = Phase::Stable;
        assert!(!transfer_progress_lines(&status).concat().contains("RECEIVED"));
    }
}
