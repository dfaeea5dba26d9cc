//! `quorate scrub`: makes every node check its stored records, and waits for the result.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_view::text_formats::format_size;
use quorate_wire::{ConditionKind, ErrorCode, NodeStatus, ScrubStatus};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    terminal::{
        output::CommandOutput,
        table::{
            Column::{Left, Right},
            format_table,
        },
        watch::WaitReasonPrinter,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DEFAULT_TIMEOUT: Duration = Duration::from_hours(24);

/// Make every node check all its stored records, and repair corrupt ones.
#[derive(Debug, clap::Args)]
pub(crate) struct ScrubArgs {
    /// Wait until every node has finished, and has refilled its gaps. Exits with code 1 if data is lost.
    #[arg(long)]
    wait: bool,
}

fn scrubs_json(rows: &[ScrubStatus], awaited: &BTreeMap<String, u64>) -> Value {
    let rows = rows.iter().map(|row| {
        let done = awaited.get(&row.node).is_some_and(|number| *number <= row.fulfilled);
        json!({
            "node": row.node, "silent": row.silent, "done": done, "running": row.running,
            "reached": f64::from(row.reached_millionths) / 1e6, "passes": row.passes,
            "records": row.records, "bytes": row.bytes, "damaged": row.damaged,
            "ended_ms_ago": row.ended_ms_ago, "progress": row.progress,
        })
    });
    json!({ "nodes": rows.collect::<Vec<_>>() })
}

fn scrub_status_table(rows: &[ScrubStatus]) -> Vec<String> {
    let columns = [
        Left("NODE"),
        Right("COVERED"),
        Right("RECORDS"),
        Right("BYTES"),
        Right("CORRUPT IN THIS SCRUB"),
    ];
    let responded = rows.iter().filter(|row| !row.silent).map(|row| {
        let covered = if row.running {
            format!("{}%", row.reached_millionths / 10_000)
        } else {
            "done".to_owned()
        };
        [
            row.node.clone(),
            covered,
            row.records.to_string(),
            format_size(row.bytes),
            row.damaged.to_string(),
        ]
    });
    let mut lines = format_table(columns, responded);
    lines.extend(unresponsive_nodes(rows).map(|node| format!("{node} is not responding")));
    if rows.iter().any(|row| row.damaged > 0) {
        let totals = "`quorate cluster status` shows the totals, which include what reads, \
                      compactions and earlier scrubs have found";
        lines.push(totals.to_owned());
    }
    lines
}

impl ScrubArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let until = Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT);
        let mut rows = fetch_scrub_statuses(client, true).await?;
        let mut awaited = BTreeMap::new();
        record_scrub_request_ids(&mut awaited, &rows);
        if !self.wait {
            out.print(scrubs_json(&rows, &awaited), || {
                let names: Vec<&str> = awaited.keys().map(|node| &node[..]).collect();
                let mut lines = vec![format!("the scrub has begun on {}", names.join(", "))];
                lines.extend(
                    unresponsive_nodes(&rows).map(|node| format!("{node} is not responding")),
                );
                lines
            })?;
            return Ok(0);
        }
        let mut wait_notes = WaitReasonPrinter::default();
        loop {
            let unfinished = unfinished_nodes(&rows, &awaited);
            let message = if unfinished.is_empty() {
                let nodes = client.admin().status().await?.nodes;
                // Wait until corrupt ranges (gaps) are refetched, because they may prove unrecoverable.
                let is_refilling = |node: &&NodeStatus| node.gaps > 0 && !node.has_data_loss();
                let Some(NodeStatus { name, .. }) = nodes.iter().find(is_refilling) else {
                    let losses: Vec<_> =
                        node_condition_messages(&nodes, ConditionKind::DataLoss).collect();
                    let code = u8::from(!losses.is_empty());
                    let mut json = scrubs_json(&rows, &awaited);
                    json["data_loss"] = json!(losses);
                    out.print(json, || [scrub_status_table(&rows), losses].concat())?;
                    return Ok(code);
                };
                format!("{name} has not refilled its gaps yet; see `quorate cluster status`")
            } else {
                format!("the scrub is not finished on {}", unfinished.join(", "))
            };
            if Instant::now() >= until {
                let mut failure = Failure::new(ErrorCode::UnknownOutcome, message);
                failure.details = scrubs_json(&rows, &awaited);
                return Err(failure);
            }
            let jobs = rows.iter().filter_map(|row| Some((row.node.as_str(), row.progress?)));
            wait_notes.print_job_progress(&message, jobs);
            tokio::time::sleep(POLL_INTERVAL).await;
            // Request the scrub again if a node does not know of it, because it has restarted or
            // missed the request.
            let lost = |row: &ScrubStatus| {
                !row.silent && awaited.get(&row.node).is_none_or(|number| row.wished < *number)
            };
            let again = rows.iter().any(lost);
            rows = fetch_scrub_statuses(client, again).await?;
            if again {
                record_scrub_request_ids(&mut awaited, &rows);
            }
        }
    }
}

fn node_condition_messages(
    nodes: &[NodeStatus],
    kind: ConditionKind,
) -> impl Iterator<Item = String> {
    let conditions = nodes.iter().flat_map(|node| &node.conditions);
    conditions.filter(move |found| found.kind == kind).map(|found| found.message.clone())
}

/// Records for each node the sequence number of the scrub that the node must finish.
fn record_scrub_request_ids(awaited: &mut BTreeMap<String, u64>, rows: &[ScrubStatus]) {
    for row in rows.iter().filter(|row| !row.silent) {
        let known = awaited.get(&row.node).copied();
        // Keep waiting for the earlier scrub request, unless the node has restarted and reset its
        // request counter.
        if known.is_none_or(|number| row.wished <= number) {
            awaited.insert(row.node.clone(), row.wished);
        }
    }
}

fn unresponsive_nodes(rows: &[ScrubStatus]) -> impl Iterator<Item = &str> {
    let unresponsive = rows.iter().filter(|row| row.silent);
    unresponsive.map(|row| row.node.as_str())
}

fn unfinished_nodes(rows: &[ScrubStatus], awaited: &BTreeMap<String, u64>) -> Vec<String> {
    let done = |row: &&ScrubStatus| {
        let number = awaited.get(&row.node).copied().unwrap_or(u64::MAX);
        !row.silent && number <= row.fulfilled
    };
    let unfinished = rows.iter().filter(|row| !done(row));
    unfinished.map(|row| row.node.clone()).collect()
}

/// Asks all nodes for the progress of their scrubs. With `start`, each also begins a new one.
async fn fetch_scrub_statuses(client: &Client, start: bool) -> Result<Vec<ScrubStatus>, Failure> {
    Ok(if start { client.admin().start_scrub().await? } else { client.admin().scrubs().await? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node: &str, requested: u64, completed: u64) -> ScrubStatus {
        ScrubStatus {
            node: node.to_owned(),
            wished: requested,
            fulfilled: completed,
            ..ScrubStatus::default()
        }
    }

    #[test]
    fn scrub_wait_tracks_new_request_after_node_restart() {
        let mut awaited = BTreeMap::new();
        record_scrub_request_ids(&mut awaited, &[row("n1", 5, 3), row("n2", 2, 1)]);
        assert_eq!(unfinished_nodes(&[row("n1", 5, 5), row("n2", 2, 1)], &awaited), ["n2"]);
        // n2 has restarted, so the scrub was requested again from both nodes.
        record_scrub_request_ids(&mut awaited, &[row("n1", 6, 5), row("n2", 1, 0)]);
        assert_eq!(unfinished_nodes(&[row("n1", 6, 5), row("n2", 1, 0)], &awaited), ["n2"]);
        assert!(unfinished_nodes(&[row("n1", 6, 5), row("n2", 1, 1)], &awaited).is_empty());
    }
}
