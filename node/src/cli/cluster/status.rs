//! `quorate cluster status`: shows a table of the nodes, and what needs attention.

mod summary;

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_ring::Phase;
use quorate_server::view::{
    self,
    cluster::{SiteView, StatusView, nodes_blocking_tombstone_gc},
    health::{node_health_conditions, ring_change_stall_reasons, ring_change_wait_reason},
    text_formats::{format_duration, format_progress, format_size},
};
use quorate_wire::{
    ClusterStatus, ConditionKind, ConnectCause, GcBlocker, NodeState, NodeStatus, SiteLag,
};

use super::{ca_rotation_check::mixed_ca_warning, finalize_upgrade};
use crate::cli::{
    failure::Failure,
    terminal::{
        output::Out,
        table::{
            Column::{Left, LeftIfUsed, Right},
            table,
        },
        watch::{self, RenderedOutput},
    },
};

/// How many failed connections a summary lists.
const FAILURES_SHOWN: usize = 3;

/// Show the state of every node.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Show the status again whenever it changes, until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// List every node. Otherwise more than 20 nodes are summarised by zone.
    #[arg(long)]
    all: bool,
}

impl StatusArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let fetch = async || {
            let status = client.admin().status().await?;
            let mut lines = status_lines(&status, self.all);
            if status.ring_state != Phase::Stable
                && let Ok(ring) = client.admin().transfers().await
                && ring.state != Phase::Stable
            {
                let delay = ring_change_wait_reason(&ring);
                // Avoid printing a stalled transfer twice: both its node and the ring report it.
                for stall in ring_change_stall_reasons(&ring) {
                    let repeated = format!("! {stall}");
                    lines.retain(|line| *line != repeated);
                }
                lines.push(format!("ring change: {delay}"));
            }
            Ok(RenderedOutput {
                json: view::to_json_value(StatusView::new(&status)),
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

fn node_table(nodes: &[NodeStatus]) -> Vec<String> {
    let columns = [
        Left("NODE"),
        Left("ADDRESS"),
        LeftIfUsed("SITE"),
        Left("ZONE"),
        Left("STATE"),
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
    let rows = nodes.iter().map(|node| {
        // Formats a value that only the node itself can report, or "-" if the node has not responded.
        let own = |text: String| {
            if node.has_answered() {
                text
            } else {
                "-".to_owned()
            }
        };
        [
            node.name.clone(),
            node.address.clone(),
            node.site.clone(),
            node.zone.clone(),
            node.state.to_string(),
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
    });
    table(columns, rows)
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
        let lags = site
            .lags
            .iter()
            .map(behind)
            .reduce(|all, next| format!("{all}, {next}"));
        [
            site.name.to_owned(),
            format!("{} of {}", site.up, site.nodes),
            lags.unwrap_or_else(|| "-".to_owned()),
        ]
    });
    table([Left("SITE"), Left("UP"), Left("BEHIND")], rows)
}

/// Returns a row for each zone, and for each node that needs attention.
fn summary_tables(nodes: &[NodeStatus]) -> Vec<String> {
    let mut lines = summary::zone_table(nodes);
    let unusual = summary::nodes_needing_attention(nodes);
    if !unusual.is_empty() {
        lines.extend(node_table(&unusual));
    }
    let hidden = nodes.len() - unusual.len();
    lines.push(format!("{hidden} nodes are not listed; --all shows them"));
    lines
}

fn status_lines(status: &ClusterStatus, lists_all: bool) -> Vec<String> {
    let nodes = &status.nodes;
    let is_summary = !lists_all && nodes.len() > summary::ROWS_MAX;
    let about_each = |describe: &dyn Fn(&NodeStatus) -> Vec<String>| {
        let lines = nodes.iter().chain(&status.departed).flat_map(|node| {
            let lines = describe(node).into_iter();
            lines.map(|line| (node.name.as_str(), line))
        });
        if is_summary {
            summary::merge_similar_lines(lines.collect())
        } else {
            lines.map(|(_, line)| line).collect()
        }
    };
    let up = nodes.iter().filter(|node| node.state.is_alive()).count();
    let mut lines = vec![format!(
        "cluster {}   ring {} {}   {up} of {} up",
        status.cluster_name,
        status.epoch,
        status.ring_state,
        nodes.len()
    )];
    lines.extend(if is_summary {
        summary_tables(nodes)
    } else {
        node_table(nodes)
    });
    let sites = SiteView::from_nodes(nodes);
    lines.extend(site_lag_table(&sites));
    lines.extend(about_each(&|node| background_job_lines(node).collect()));
    let lost: Vec<&str> = sites
        .iter()
        .filter(|site| site.up == 0)
        .map(|site| site.name)
        .collect();
    // If most nodes appear down, the reporting node may itself be partitioned or removed from the ring.
    let down = nodes
        .iter()
        .filter(|node| node.state == NodeState::Down)
        .count();
    let most_down = 2 * down > nodes.len();
    let warnings =
        about_each(&|node| node_warnings(node, most_down || lost.contains(&node.site.as_str())));
    let warnings = warnings.into_iter().chain(lost.iter().map(|site| {
        format!(
            "site {site} is down or unreachable from here. To see the impact: quorate cluster \
             check --down-site {site}"
        )
    }));
    let alone = "most members appear to be down, but the cause may be a network partition. If \
        they are permanently lost, make sure that they are stopped, run quorate ring stage \
        remove NODE --dead for each, and then quorate ring plan";
    let warnings = warnings.chain(most_down.then(|| alone.to_owned()));
    let mut failures = connection_warnings(nodes);
    if is_summary && failures.len() > FAILURES_SHOWN {
        let more = failures.split_off(FAILURES_SHOWN).len();
        failures.push(format!("{more} more connections between nodes are failing"));
    }
    let warnings = warnings
        .chain(failures)
        .chain(majority_rebuilding_warning(nodes));
    let warnings = warnings.chain(mixed_ca_warning(nodes));
    let warnings = warnings.chain(finalize_upgrade::unfinished_upgrade_warning(status));
    let warnings = warnings.chain(
        nodes_blocking_tombstone_gc(nodes)
            .into_iter()
            .map(|blocker| {
                let GcBlocker { node, reason, .. } = blocker;
                let time = format_duration(blocker.seconds);
                format!("{node} has blocked tombstone GC for {time}: it {reason}")
            }),
    );
    let warnings = warnings.chain(status.under_replicated.iter().map(ToString::to_string));
    lines.extend(warnings.map(|text| format!("! {text}")));
    let lines = lines.iter().flat_map(|text| text.lines());
    lines.map(str::to_owned).collect()
}

/// Returns a progress line for each background job and index build of a node.
fn background_job_lines(node: &NodeStatus) -> impl Iterator<Item = String> {
    let jobs = node
        .jobs
        .iter()
        .map(|job| (job.kind.to_string(), job.progress));
    let builds = node.building.iter().map(|build| {
        let what = format!("build of index {} of bucket {}", build.index, build.bucket);
        (what, build.progress)
    });
    jobs.chain(builds)
        .map(|(what, job)| format!("{what} on {}: {}", node.name, format_progress(job)))
}

/// Returns a warning for each failed connection between two live nodes. Also warns once about each node that
/// may appear down only because of a certificate or network problem, which it cannot report itself.
fn connection_warnings(nodes: &[NodeStatus]) -> Vec<String> {
    let is_up = |name: &str| {
        nodes
            .iter()
            .any(|node| node.name == name && node.state.is_alive())
    };
    let mut warnings = Vec::new();
    let mut down = BTreeMap::new();
    for node in nodes {
        for (peer, cause, why) in node.connect_failures() {
            let warning = format!("{} cannot connect to {peer} at {why}", node.name);
            if is_up(peer) {
                warnings.push(warning);
            } else if cause != ConnectCause::Other {
                down.entry((cause, peer)).or_insert(warning);
            }
        }
    }
    warnings.extend(down.into_values());
    warnings
}

/// Returns a warning if most members have lost their data. Their rebuild needs the agreement of a
/// majority, which then does not exist.
fn majority_rebuilding_warning(nodes: &[NodeStatus]) -> Option<String> {
    let rebuilding = nodes.iter().filter(|node| node.rebuilding).count();
    (2 * rebuilding > nodes.len()).then(|| {
        "most members have lost their data, so they cannot rebuild automatically. Stop them, \
         remove them (quorate ring stage remove NODE --dead, then quorate ring plan), and let \
         them join again with empty data directories. Keep the old directories: their \
         quarantined records may be the only copies (quorate salvage NODE)"
            .to_owned()
    })
}

/// Returns the warnings about one node. `is_reported` means that another warning already covers its outage.
fn node_warnings(node: &NodeStatus, is_reported: bool) -> Vec<String> {
    let name = &node.name;
    let mut warnings = Vec::new();
    match node.state {
        NodeState::Suspect => warnings.push(format!("{name} is not responding; it may be down")),
        NodeState::Down if is_reported => {}
        NodeState::Down => warnings.push(format!(
            "{name} is down. If it will not come back: quorate ring stage remove {name} --dead"
        )),
        NodeState::Joining if node.applicant => warnings.push(format!(
            "{name} asks to join. Joining gives it access to all data, so continue only if you \
             recognise the node: quorate ring stage join {name}"
        )),
        NodeState::Up | NodeState::Joining | NodeState::Leaving
            if !node.has_answered() && node.conditions.is_empty() =>
        {
            warnings.push(format!(
                "{name} has not responded; it may be starting or stopping"
            ));
        }
        NodeState::Up | NodeState::Joining | NodeState::Leaving => {}
    }
    warnings.extend(
        node_health_conditions(node)
            .into_iter()
            .map(|condition| condition.message),
    );
    if node.gaps > 0 && !node.has_data_loss() {
        warnings.push(format!(
            "{name} has lost the records in a corrupt block. It rebuilds them automatically once \
             all their other replicas are up and the ring is stable"
        ));
    }
    warnings.extend_from_slice(&node.stalls);
    if node.rebuilding {
        warnings.push(format!(
            "{name} is rebuilding: its replicas do not count towards read quorums"
        ));
    }
    if node.quarantine > 0 {
        let count = node.quarantine;
        warnings.push(format!(
            "{name} has {count} records in quarantine because they could bring back deleted data. \
             To review them: quorate salvage {name}"
        ));
    }
    if node.draining && node.state.is_alive() {
        warnings.push(format!(
            "{name} is draining: clients use other nodes. To undo this: quorate drain {name} --undo"
        ));
    }
    let mut kinds = node.conditions.iter().map(|condition| condition.kind);
    if node.corrupt > 0 && !kinds.any(|kind| kind == ConditionKind::CorruptionFound) {
        let count = node.corrupt;
        let repaired = node.repaired;
        warnings.push(format!(
            "{name} has found {count} corrupt records and repaired {repaired}; its disk may be \
             failing. To check all replicas: quorate verify"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut lines = status_lines(&status, false);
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
            nodes: vec![
                row("n1", Some("0.2.0")),
                row("n2", None),
                row("n3", Some("0.2.0")),
            ],
            cluster_version: quorate_ring::ClusterVersion::NEWEST,
            ..ClusterStatus::default()
        };
        let mut lines = status_lines(&status, false);
        lines.retain(|line| line.starts_with('!'));
        let warning = "! n2 has not responded; it may be starting or stopping";
        assert_eq!(lines, [warning]);
    }

    #[test]
    fn status_of_100_unhealthy_nodes_fits_one_screen() {
        let row = |number: u64| {
            let is_up = !number.is_multiple_of(10);
            NodeStatus {
                name: format!("n{number}"),
                address: format!("10.0.0.{number}:7400"),
                zone: format!("z{}", number % 3),
                state: if is_up {
                    NodeState::Up
                } else {
                    NodeState::Down
                },
                version: is_up.then(|| "0.2.0".to_owned()),
                owned_millionths: 10_000,
                disk_bytes: u64::from(is_up) * (number << 30),
                disk_low: (number == 99).then_some(1 << 20),
                certificate_expires: is_up.into(),
                unreachable: vec![("n7".to_owned(), "10.0.0.7:7400: timed out".to_owned())],
                ..NodeStatus::default()
            }
        };
        let status = ClusterStatus {
            nodes: (1..=100).map(row).collect(),
            cluster_version: quorate_ring::ClusterVersion::NEWEST,
            ..ClusterStatus::default()
        };
        let text = status_lines(&status, false).join("\n");
        assert!(text.lines().count() <= 30, "{text}");
        for part in [
            "90 of 100 up",
            "\nn100 ",
            "! n99 has only 1.0 MiB",
            "remove n10 --dead\n  also affects n20, n30,",
            "and 77 more\n",
            "! 97 more connections",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(status_lines(&status, true).len() > 300);
    }
}
