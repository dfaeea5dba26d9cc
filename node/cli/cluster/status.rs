//! `quorate cluster status`: shows a table of the nodes, and what needs attention.

mod summary;

use quorate_client::{Client, raw};
use quorate_ring::Phase;
use quorate_view::{
    cluster::{SiteView, StatusView},
    cluster_health::ClusterHealth,
    health::{ring_change_stall_reasons, ring_change_wait_reason},
    text_formats::{format_duration, format_progress, format_size},
};
use quorate_wire::{
    NodeStatus, SiteLag,
    by_node::{ClusterReport, NodeReport},
};

use crate::{
    failure::Failure,
    terminal::{
        output::CommandOutput,
        table::{
            Column::{Left, LeftIfUsed, Right},
            format_table,
        },
        watch::{self, RenderedOutput},
    },
};

/// Show the state of every node.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Show the status again whenever it changes, until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// List every node. Otherwise more than 20 nodes are summarised by zone.
    #[arg(long)]
    all: bool,
    /// List each shard of every node, instead of their sums.
    #[arg(long)]
    shards: bool,
}

/// How many rows the status has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Detail {
    /// A row for each node, unless there are too many.
    Brief,
    Nodes,
    Shards,
}

impl StatusArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let detail = match (self.shards, self.all) {
            (true, _) => Detail::Shards,
            (false, true) => Detail::Nodes,
            (false, false) => Detail::Brief,
        };
        let fetch = async || {
            let admin = client.admin();
            let status = admin.status().await?;
            let ring = raw::ring(client).await.ok();
            let buckets = admin.buckets().await.ok();
            let mut change = None;
            if status.ring_state != Phase::Stable {
                change = admin.transfers().await.ok();
            }
            let ring = ring.as_ref().map(|info| &info.ring);
            let report = ClusterReport::new(status, ring);
            let health =
                ClusterHealth::assess(&report, ring.zip(buckets.as_deref()), change.as_ref());
            let mut lines = status_lines(&report, &health, detail);
            if let Some(change) = change
                && change.state != Phase::Stable
                && ring_change_stall_reasons(&change).is_empty()
            {
                lines.push(format!("ring change: {}", ring_change_wait_reason(&change)));
            }
            Ok(RenderedOutput {
                json: quorate_view::to_json_value(StatusView::new(&report, &health, self.shards)),
                lines,
            })
        };
        if self.watch {
            return watch::poll_and_redraw(out, fetch).await;
        }
        let RenderedOutput { json, lines } = fetch().await?;
        out.print(json, || lines)
    }
}

fn node_table(nodes: &[NodeReport], report: &ClusterReport, detail: Detail) -> Vec<String> {
    let columns = [
        Left("NODE"),
        LeftIfUsed(if detail == Detail::Shards { "SHARD" } else { "SHARDS" }),
        Left("ADDRESS"),
        LeftIfUsed("SITE"),
        Left("ZONE"),
        Left("STATE"),
        Right("WEIGHT"),
        Right("SHARE"),
        Right("DISK"),
        Right("HINTS"),
        Right("OWED"),
        Right("CORRUPT"),
        Right("BEHIND"),
        Right("UPTIME"),
        Left("ENGINE"),
        Left("RELEASE"),
    ];
    let row = |name: &str, shards: String, node: &NodeStatus, is_used: bool| {
        // Formats a value that only the node itself can report, or "-" if the node has not responded.
        let own = |text: String| {
            if node.has_answered() { text } else { "-".to_owned() }
        };
        [
            name.to_owned(),
            shards,
            node.address.clone(),
            node.site.clone(),
            node.zone.clone(),
            if is_used { node.state.to_string() } else { "idle".to_owned() },
            node.weight.to_string(),
            format!("{:.1}%", f64::from(node.owned_millionths) / 10_000.0),
            own(format_size(node.disk_bytes)),
            own(node.hints_held.to_string()),
            node.hints_owed.to_string(),
            own(node.corrupt.to_string()),
            own(node.behind_keys.to_string()),
            own(format_duration(node.uptime_seconds)),
            own(node.engine_name().to_owned()),
            own(node.version.clone().unwrap_or_default()),
        ]
    };
    let (mut rows, has_shards) = (Vec::new(), report.has_shards());
    for node in nodes {
        if detail == Detail::Shards {
            let shards = node.shards.iter();
            rows.extend(
                shards
                    .map(|it| row(&node.name, it.shard.get().to_string(), &it.status, it.is_used)),
            );
            continue;
        }
        let shards = match node.running_shards() {
            _ if !has_shards => String::new(),
            running if running < report.ring_shards => {
                format!("{running} of {}", report.ring_shards)
            }
            running => running.to_string(),
        };
        rows.push(row(&node.name, shards, node, true));
    }
    format_table(columns, rows)
}

/// Returns a table of the replication lag between sites. Empty for a single-site cluster.
fn site_lag_table(sites: &[SiteView<'_>]) -> Vec<String> {
    if sites.is_empty() {
        return Vec::new();
    }
    let behind = |lag: &SiteLag| {
        let time = lag.agreed_seconds_ago.map_or_else(
            || "an unknown time".to_owned(),
            |seconds| format!("at most {}", format_duration(seconds + 1)),
        );
        match lag.behind_keys {
            0 => format!("{} by {time}", lag.site),
            keys => format!("{} by {time} ({keys} keys differ)", lag.site),
        }
    };
    let rows = sites.iter().map(|site| {
        let lags = site.lags.iter().map(behind).reduce(|all, next| format!("{all}, {next}"));
        [
            site.name.to_owned(),
            format!("{} of {}", site.up, site.nodes),
            lags.unwrap_or_else(|| "-".to_owned()),
        ]
    });
    format_table([Left("SITE"), Left("UP"), Left("BEHIND")], rows)
}

/// Returns a row for each zone, and for each node that needs attention.
fn summary_tables(report: &ClusterReport) -> Vec<String> {
    let nodes = &report.nodes;
    let mut lines = summary::zone_table(nodes);
    let unusual = summary::nodes_needing_attention(nodes);
    if !unusual.is_empty() {
        lines.extend(node_table(&unusual, report, Detail::Brief));
    }
    let hidden = nodes.len() - unusual.len();
    lines.push(format!("{hidden} nodes are not listed; --all shows them"));
    lines
}

fn status_lines(report: &ClusterReport, health: &ClusterHealth, detail: Detail) -> Vec<String> {
    let (status, nodes) = (&report.by_shard, &report.nodes);
    let is_summary = detail == Detail::Brief && nodes.len() > summary::NODE_ROWS_MAX;
    let shorten = |mut lines: Vec<(&str, String)>| {
        if is_summary {
            summary::merge_similar_lines(lines)
        } else {
            // All nodes report the same weak key of their CA.
            lines.dedup_by(|one, other| one.1 == other.1);
            lines.into_iter().map(|(_, line)| line).collect()
        }
    };
    let up = nodes.iter().filter(|node| node.state.is_alive()).count();
    let shards = match report.ring_shards {
        1 => String::new(),
        count => format!(", {count} shards per node"),
    };
    let mut lines = vec![format!(
        "cluster {}   ring {} {}{shards}   {up} of {} up{}",
        status.cluster_name,
        status.epoch,
        status.ring_state,
        nodes.len(),
        report.observer().map_or_default(|name| format!(", as seen by {name}"))
    )];
    lines.extend(if is_summary {
        summary_tables(report)
    } else {
        node_table(nodes, report, detail)
    });
    let sites = SiteView::from_nodes(nodes);
    lines.extend(site_lag_table(&sites));
    let jobs = nodes
        .iter()
        .chain(&report.departed)
        .flat_map(|node| background_job_lines(node).map(|line| (node.name.as_str(), line)));
    lines.extend(shorten(jobs.collect()));
    let conditions = health
        .conditions
        .iter()
        .map(|condition| (condition.node.as_deref().unwrap_or_default(), format!("! {condition}")));
    lines.extend(shorten(conditions.collect()));
    let lines = lines.iter().flat_map(|text| text.lines());
    lines.map(str::to_owned).collect()
}

/// Returns a progress line for each background job and index build of a node.
fn background_job_lines(node: &NodeStatus) -> impl Iterator<Item = String> {
    let jobs = node.jobs.iter().map(|job| (job.kind.to_string(), job.progress));
    let builds = node.building.iter().map(|build| {
        let what = format!("build of index {} of bucket {}", build.index, build.bucket);
        (what, build.progress)
    });
    jobs.chain(builds)
        .map(|(what, job)| format!("{what} on {}: {}", node.name, format_progress(job)))
}

#[cfg(test)]
mod tests {
    use quorate_wire::{ClusterStatus, ConditionKind, NodeCondition};

    use quorate_ring::{Member, PartitionCount, Ring};
    use quorate_wire::{GcBlocker, NodeState};

    use super::*;

    fn render(status: &ClusterStatus, lists_all: bool) -> Vec<String> {
        let member = |at| Member::new(&format!("n{at}"), "127.0.0.1:1", "z", 1).unwrap();
        let members = (1..=status.nodes.len()).map(member).collect();
        let ring = Ring::initial(members, PartitionCount::new(128).unwrap(), 1, 3).unwrap();
        let report = ClusterReport::new(status.clone(), Some(&ring));
        let health = ClusterHealth::assess(&report, Some((&ring, &[])), None);
        status_lines(&report, &health, if lists_all { Detail::Nodes } else { Detail::Brief })
    }

    #[test]
    fn node_has_one_row_unless_its_shards_are_listed() {
        let row = |name: &str| {
            let is_idle = name == "n1/2";
            NodeStatus {
                name: name.to_owned(),
                version: (!is_idle && name != "n2/1").then(String::new),
                owned_millionths: if is_idle { 0 } else { 250_000 },
                applicant: is_idle,
                ..NodeStatus::default()
            }
        };
        let nodes = ["n1", "n1/1", "n1/2", "n2", "n2/1"].map(row).to_vec();
        let report = ClusterReport::new(ClusterStatus { nodes, ..ClusterStatus::default() }, None);
        let health = ClusterHealth { conditions: Vec::new(), unavailable: None };
        let starts = |detail| -> Vec<String> {
            let lines = status_lines(&report, &health, detail);
            assert!(lines[0].ends_with("2 shards per node   2 of 2 up"), "{lines:?}");
            let cells = lines[2..].iter().map(|line| line.split_once('%').unwrap().0);
            cells.map(|cells| cells.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
        };
        assert_eq!(starts(Detail::Brief), ["n1 3 up 0 50.0", "n2 1 of 2 up 0 50.0"]);
        assert_eq!(
            starts(Detail::Shards)[1..4],
            ["n1 1 up 0 25.0", "n1 2 idle 0 0.0", "n2 0 up 0 25.0"]
        );
    }

    #[test]
    fn long_tombstone_gc_blocker_is_reported_once() {
        let row = |(node, seconds): (&str, u64)| NodeStatus {
            version: Some(String::new()),
            gc_blocker: Some(GcBlocker {
                node: node.to_owned(),
                reason: "is not up".to_owned(),
                seconds,
            }),
            ..NodeStatus::default()
        };
        let status = ClusterStatus {
            nodes: [("n4", 70), ("n5", 3), ("n4", 7_200)].map(row).to_vec(),
            cluster_version: quorate_ring::ClusterVersion::NEWEST,
            ..ClusterStatus::default()
        };
        let mut lines = render(&status, false);
        lines.retain(|line| line.starts_with('!'));
        let time = format_duration(7_200);
        let warning = format!("! n4 has blocked tombstone GC for {time}: it is not up");
        assert_eq!(lines, [warning]);
    }

    #[test]
    fn unresponsive_node_is_reported_while_gossip_says_up() {
        // Only a node that has responded reports its software version.
        let row = |name: &str, version: Option<&str>| NodeStatus {
            name: name.to_owned(),
            version: version.map(str::to_owned),
            ..NodeStatus::default()
        };
        let status = ClusterStatus {
            nodes: vec![row("n1", Some("0.2.0")), row("n2", None), row("n3", Some("0.2.0"))],
            cluster_version: quorate_ring::ClusterVersion::NEWEST,
            ..ClusterStatus::default()
        };
        let mut lines = render(&status, false);
        lines.retain(|line| line.starts_with('!'));
        let warning = "! n2 has not responded; it may be starting or stopping";
        assert_eq!(lines[0], warning);
    }

    #[test]
    fn status_of_100_unhealthy_nodes_fits_one_screen() {
        let row = |number: u64| {
            let is_up = !number.is_multiple_of(10);
            let full = NodeCondition::warning(
                ConditionKind::DiskFull,
                format!("n{number} has only 1.0 MiB free"),
            );
            let expired = NodeCondition::warning(
                ConditionKind::CertificateExpired,
                format!("a certificate of n{number} has expired"),
            );
            let conditions = [(number == 99).then_some(full), is_up.then_some(expired)];
            NodeStatus {
                name: format!("n{number}"),
                address: format!("10.0.0.{number}:7400"),
                zone: format!("z{}", number % 3),
                state: if is_up { NodeState::Up } else { NodeState::Down },
                version: is_up.then(|| "0.2.0".to_owned()),
                owned_millionths: 10_000,
                disk_bytes: u64::from(is_up) * (number << 30),
                disk_low: (number == 99).then_some(1 << 20),
                conditions: conditions.into_iter().flatten().collect(),
                unreachable: vec![("n7".to_owned(), "10.0.0.7:7400: timed out".to_owned())],
                ..NodeStatus::default()
            }
        };
        let status = ClusterStatus {
            nodes: (1..=100).map(row).collect(),
            cluster_version: quorate_ring::ClusterVersion::NEWEST,
            ..ClusterStatus::default()
        };
        let text = render(&status, false).join("\n");
        assert!(text.lines().count() <= 30, "{text}");
        for part in [
            "90 of 100 up",
            "\nn100 ",
            "! n99 has only 1.0 MiB",
            "remove n10 --dead\n  also affects n20, n30,",
            "and 77 more\n",
            "timed out\n  also affects n2, n3,",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(render(&status, true).len() > 300);
    }
}
