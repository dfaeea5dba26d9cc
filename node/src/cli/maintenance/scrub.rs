//! `quorate scrub`: makes every node check its stored records, and waits for the result.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_server::view::text::size;
use quorate_wire::{ConditionKind, ErrorCode, NodeStatus, ScrubStatus};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    terminal::{
        output::Out,
        table::{
            Column::{Left, Right},
            table,
        },
        watch::WaitNotes,
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
const CHECK_STORES_EVERY: Duration = Duration::from_secs(2);
const WAIT_SCRUB: Duration = Duration::from_hours(24);

/// Let every node check all its stored records, and repair damaged ones.
#[derive(Debug, clap::Args)]
pub(crate) struct ScrubArgs {
    /// Wait until every node has finished, and has refilled its gaps. Exits with code 1 if data is lost.
    #[arg(long)]
    wait: bool,
}

fn scrubs_json(rows: &[ScrubStatus], goals: &BTreeMap<String, u64>) -> Value {
    let rows = rows.iter().map(|row| {
        let done = goals
            .get(&row.node)
            .is_some_and(|goal| *goal <= row.fulfilled);
        json!({
            "node": row.node, "silent": row.silent, "done": done, "running": row.running,
            "reached": f64::from(row.reached_millionths) / 1e6, "passes": row.passes,
            "records": row.records, "bytes": row.bytes, "damaged": row.damaged,
            "ended_ms_ago": row.ended_ms_ago, "progress": row.progress,
        })
    });
    json!({ "nodes": rows.collect::<Vec<_>>() })
}

fn scrub_lines(rows: &[ScrubStatus]) -> Vec<String> {
    let columns = [
        Left("NODE"),
        Right("COVERED"),
        Right("RECORDS"),
        Right("BYTES"),
        Right("DAMAGED"),
    ];
    let answered = rows.iter().filter(|row| !row.silent).map(|row| {
        let covered = if row.running {
            format!("{}%", row.reached_millionths / 10_000)
        } else {
            "done".to_owned()
        };
        [
            row.node.clone(),
            covered,
            row.records.to_string(),
            size(row.bytes),
            row.damaged.to_string(),
        ]
    });
    let mut lines = table(columns, answered);
    lines.extend(silent(rows).map(|node| format!("{node} is not responding")));
    lines
}

impl ScrubArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        let until = Instant::now() + timeout.unwrap_or(WAIT_SCRUB);
        let mut rows = scrubs(client, true).await?;
        let mut goals = BTreeMap::new();
        record_goals(&mut goals, &rows);
        if !self.wait {
            out.answer(scrubs_json(&rows, &goals), || {
                let names: Vec<&str> = goals.keys().map(|node| &node[..]).collect();
                let mut lines = vec![format!("the scrub has begun on {}", names.join(", "))];
                lines.extend(silent(&rows).map(|node| format!("{node} is not responding")));
                lines
            })?;
            return Ok(0);
        }
        let mut told = WaitNotes::default();
        let mut checked = Instant::now();
        loop {
            let open = open(&rows, &goals);
            let message = if open.is_empty() {
                let nodes = check_stores(client).await?;
                // A gap that the scrub has just found may still turn out to be a loss.
                let is_refilling = |node: &&NodeStatus| node.gaps > 0 && !node.has_data_loss();
                let Some(NodeStatus { name, .. }) = nodes.iter().find(is_refilling) else {
                    let losses: Vec<_> = messages(&nodes, ConditionKind::DataLoss).collect();
                    let code = u8::from(!losses.is_empty());
                    let mut json = scrubs_json(&rows, &goals);
                    json["data_loss"] = json!(losses);
                    out.answer(json, || [scrub_lines(&rows), losses].concat())?;
                    return Ok(code);
                };
                format!("{name} has not refilled its gaps yet; see `quorate cluster status`")
            } else {
                if checked.elapsed() >= CHECK_STORES_EVERY {
                    check_stores(client).await?;
                    checked = Instant::now();
                }
                format!("the scrub is not finished on {}", open.join(", "))
            };
            if Instant::now() >= until {
                let mut failure = Failure::new(ErrorCode::UnknownOutcome, message);
                failure.details = scrubs_json(&rows, &goals);
                return Err(failure);
            }
            let jobs = rows
                .iter()
                .filter_map(|row| Some((row.node.as_str(), row.progress?)));
            told.waits_for_jobs(&message, jobs);
            tokio::time::sleep(LOOK_EVERY).await;
            // Request the scrub again if a node does not know of it, because it has restarted or
            // missed the request.
            let lost = |row: &ScrubStatus| {
                !row.silent && goals.get(&row.node).is_none_or(|goal| row.wished < *goal)
            };
            let again = rows.iter().any(lost);
            rows = scrubs(client, again).await?;
            if again {
                record_goals(&mut goals, &rows);
            }
        }
    }
}

/// Returns the status of all nodes. Fails if a node of release 0.4.0 runs with a corrupt store, on which a
/// scrub never ends.
async fn check_stores(client: &Client) -> Result<Vec<NodeStatus>, Failure> {
    let nodes = client.admin().status().await?.nodes;
    if let Some(message) = messages(&nodes, ConditionKind::CorruptStore).next() {
        return Err(Failure::new(ErrorCode::Unavailable, message));
    }
    Ok(nodes)
}

/// Returns the messages of the nodes' conditions of one kind.
fn messages(nodes: &[NodeStatus], kind: ConditionKind) -> impl Iterator<Item = String> {
    let conditions = nodes.iter().flat_map(|node| &node.conditions);
    conditions
        .filter(move |found| found.kind == kind)
        .map(|found| found.message.clone())
}

/// Records for each node the sequence number of the scrub that the node must finish.
fn record_goals(goals: &mut BTreeMap<String, u64>, rows: &[ScrubStatus]) {
    for row in rows.iter().filter(|row| !row.silent) {
        let known = goals.get(&row.node).copied();
        // Keep waiting for the earlier scrub request, unless the node has restarted and reset its
        // request counter.
        if known.is_none_or(|goal| row.wished <= goal) {
            goals.insert(row.node.clone(), row.wished);
        }
    }
}

fn silent(rows: &[ScrubStatus]) -> impl Iterator<Item = &str> {
    let silent = rows.iter().filter(|row| row.silent);
    silent.map(|row| row.node.as_str())
}

/// The nodes that have not finished.
fn open(rows: &[ScrubStatus], goals: &BTreeMap<String, u64>) -> Vec<String> {
    let done = |row: &&ScrubStatus| {
        let goal = goals.get(&row.node).copied().unwrap_or(u64::MAX);
        !row.silent && goal <= row.fulfilled
    };
    let open = rows.iter().filter(|row| !done(row));
    open.map(|row| row.node.clone()).collect()
}

/// Asks all nodes for the progress of their scrubs. With `start`, each also begins a new one.
async fn scrubs(client: &Client, start: bool) -> Result<Vec<ScrubStatus>, Failure> {
    Ok(if start {
        client.admin().start_scrub().await?
    } else {
        client.admin().scrubs().await?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(node: &str, wished: u64, fulfilled: u64) -> ScrubStatus {
        ScrubStatus {
            node: node.to_owned(),
            wished,
            fulfilled,
            ..ScrubStatus::default()
        }
    }

    #[test]
    fn a_node_that_forgot_our_wish_gets_another_goal() {
        let mut goals = BTreeMap::new();
        record_goals(&mut goals, &[row("n1", 5, 3), row("n2", 2, 1)]);
        assert_eq!(open(&[row("n1", 5, 5), row("n2", 2, 1)], &goals), ["n2"]);
        // n2 has restarted, so the scrub was requested again from both nodes.
        record_goals(&mut goals, &[row("n1", 6, 5), row("n2", 1, 0)]);
        assert_eq!(open(&[row("n1", 6, 5), row("n2", 1, 0)], &goals), ["n2"]);
        assert!(open(&[row("n1", 6, 5), row("n2", 1, 1)], &goals).is_empty());
    }
}
