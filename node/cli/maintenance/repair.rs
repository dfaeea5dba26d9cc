//! `repair` and `cluster wait-converged`.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_view::cluster::SyncView;
use quorate_wire::{ConvergenceTracker, ErrorCode, PairStatus, RepairReport};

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
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(1);
const REPAIR_TIMEOUT: Duration = Duration::from_mins(10);

/// Compare all replicas now, and repair the differences.
#[derive(Debug, clap::Args)]
pub(crate) struct RepairArgs {
    /// Compare only the replicas that hold keys of this bucket.
    bucket: Option<String>,
    /// Wait until every pair of replicas has been compared and agrees.
    #[arg(long)]
    wait: bool,
}

/// Asks the cluster which replicas agree. With `start`, the nodes also begin to compare all replicas.
async fn fetch_report(
    client: &Client,
    bucket: Option<&str>,
    start: bool,
) -> Result<RepairReport, Failure> {
    Ok(if start {
        client.admin().start_repair(bucket).await?
    } else {
        client.admin().repairs(bucket).await?
    })
}

fn replica_sync_table(reply: &RepairReport) -> Vec<String> {
    let columns = [
        Left("NODE"),
        Left("PEER"),
        Right("N"),
        Left("TREES"),
        Right("AGREED"),
        Right("BEHIND"),
        Right("MOVED"),
        Right("BYTES"),
        Left(""),
    ];
    let rows = reply.pairs.iter().map(|pair| {
        let agreed = pair.agreed_ms_ago.map_or_else(
            || "unknown".to_owned(),
            |ms| format!("{}.{} s ago", ms / 1_000, ms % 1_000 / 100),
        );
        [
            pair.node.clone(),
            pair.peer.clone(),
            pair.n.to_string(),
            if pair.equal { "equal" } else { "differ" }.to_owned(),
            agreed,
            pair.behind_keys.to_string(),
            pair.moved_keys.to_string(),
            pair.moved_bytes.to_string(),
            pair.trouble.clone().unwrap_or_default(),
        ]
    });
    format_table(columns, rows)
}

fn unresponsive_node_lines(reply: &RepairReport) -> impl Iterator<Item = String> {
    reply.silent.iter().map(|node| format!("{node} is not responding"))
}

/// Describes the replica pairs that have not been compared yet, and the unresponsive nodes.
fn unfinished_repair_reasons(reply: &RepairReport) -> Vec<String> {
    let unfinished = reply.pairs.iter().filter(|pair| !pair.done).map(|pair| {
        let PairStatus { node, peer, trouble: last_error, .. } = pair;
        let last_error = last_error.as_deref().unwrap_or("not compared yet");
        format!("{node} and {peer}: {last_error}")
    });
    unresponsive_node_lines(reply).chain(unfinished).collect()
}

/// Clears `done` on the replica pairs that last agreed more than `age` ago, and returns whether any changed.
/// This is needed because a node that missed the repair request, or has restarted, also reports `done`.
fn mark_stale_comparisons_pending(reply: &mut RepairReport, age: Duration) -> bool {
    let mut found = false;
    for pair in &mut reply.pairs {
        if pair.agreed_ms_ago.is_none_or(|ms| Duration::from_millis(ms) > age) {
            found |= std::mem::take(&mut pair.done);
        }
    }
    found
}

fn timeout_failure(what: &str, reasons: &[String], reply: &RepairReport) -> Failure {
    let message = format!("{what}: {}", reasons.join("; "));
    let mut failure = Failure::new(ErrorCode::UnknownOutcome, message);
    failure.details = quorate_view::to_json_value(SyncView::new(reply));
    failure
}

impl RepairArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        let until = began + timeout.unwrap_or(REPAIR_TIMEOUT);
        let mut notes = WaitReasonPrinter::default();
        let bucket = self.bucket.as_deref();
        let mut reply = fetch_report(client, bucket, true).await?;
        if !self.wait {
            return out.print(SyncView::new(&reply), || {
                let mut lines = vec![format!("comparing {} pairs of replicas", reply.pairs.len())];
                lines.extend(unresponsive_node_lines(&reply).map(|reason| format!("! {reason}")));
                lines
            });
        }
        loop {
            let must_ask_again = mark_stale_comparisons_pending(&mut reply, began.elapsed());
            let pending = unfinished_repair_reasons(&reply);
            if pending.is_empty() {
                return out.print(SyncView::new(&reply), || replica_sync_table(&reply));
            }
            if Instant::now() >= until {
                return Err(timeout_failure(
                    "not all pairs of replicas have been compared",
                    &pending,
                    &reply,
                ));
            }
            notes.print_wait_reason(&pending);
            tokio::time::sleep(POLL_INTERVAL).await;
            reply = fetch_report(client, bucket, must_ask_again).await?;
        }
    }
}

/// Returns the name of a node that is still being rebuilt, if there is one.
async fn find_rebuilding_node(client: &Client) -> Result<Option<String>, Failure> {
    let nodes = client.admin().status().await?.nodes.into_iter();
    let mut names = nodes.filter(|node| node.rebuilding).map(|node| node.name);
    Ok(names.next())
}

/// Runs `cluster wait-converged`.
pub(crate) async fn wait_converged(
    client: &Client,
    timeout: Option<Duration>,
    out: &mut CommandOutput,
) -> Result<(), Failure> {
    let began = Instant::now();
    let until = began + timeout.unwrap_or(CONVERGENCE_TIMEOUT);
    let mut notes = WaitReasonPrinter::default();
    let mut wait = ConvergenceTracker::default();
    loop {
        let sent = began.elapsed();
        let mut reply = fetch_report(client, None, wait.should_start_repair()).await;
        if wait.should_start_repair() && reply.is_err() {
            // Only an administrator may start a repair. Others wait for the periodic comparisons.
            reply = fetch_report(client, None, false).await;
        }
        if let Ok(reply) = &mut reply
            && wait.has_converged(reply, sent, began.elapsed())
        {
            reply.reasons = match find_rebuilding_node(client).await {
                Ok(node) => Vec::from_iter(node.map(|node| format!("{node} is rebuilding"))),
                Err(failure) => vec![format!("cannot check for rebuilding nodes: {failure}")],
            };
            reply.converged = reply.reasons.is_empty();
        }
        let now = Instant::now();
        match reply {
            Ok(reply) if reply.converged => {
                return out.print(SyncView::new(&reply), || vec!["converged".to_owned()]);
            }
            Ok(reply) if now >= until => {
                return Err(timeout_failure("not converged", &reply.reasons, &reply));
            }
            Ok(reply) => notes.print_wait_reason(&reply.reasons),
            Err(failure) if now >= until => {
                let message = format!("not converged: {failure}");
                return Err(Failure::new(ErrorCode::UnknownOutcome, message));
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_wait_ignores_comparisons_before_its_start() {
        for (agreed_ms_ago, counts) in [(None, false), (Some(1_001), false), (Some(999), true)] {
            let pair = PairStatus { done: true, agreed_ms_ago, ..PairStatus::default() };
            let mut reply = RepairReport { pairs: vec![pair], ..RepairReport::default() };
            let asks_again = mark_stale_comparisons_pending(&mut reply, Duration::from_secs(1));
            assert_eq!(
                (unfinished_repair_reasons(&reply).is_empty(), asks_again),
                (counts, !counts)
            );
        }
    }
}
