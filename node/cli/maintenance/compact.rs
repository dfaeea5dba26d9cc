//! `quorate compact`: makes every node reclaim the disk space of removed data, and waits until all have.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_view::text_formats::format_size;
use quorate_wire::{CompactionStatus, ErrorCode};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    terminal::{
        output::{CommandOutput, print_to_stderr},
        table::{
            Column::{Left, Right},
            format_table,
        },
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_TIMEOUT: Duration = Duration::from_hours(24);
/// A node that has not responded for this long counts as failed. Shorter pauses are normal while a store
/// reopens.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Erase deleted, expired, dropped and moved data now, and reclaim its space; exit code 1 if a node fails.
#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {}

/// The progress of the compaction on one node.
#[derive(Debug)]
struct NodeCompactionProgress {
    /// The node's last response.
    status: CompactionStatus,
    responded_at: Instant,
    /// The sequence number of the compaction request that this node must finish. `None` until the
    /// node has acknowledged a request.
    awaited_request: Option<u64>,
    bytes_before: Option<u64>,
}

impl NodeCompactionProgress {
    fn update_from_status(&mut self, status: CompactionStatus, started: bool) {
        if status.silent {
            return;
        }
        // If the node's request counter (`wished`) is below the awaited number, the node has restarted and
        // lost the request.
        self.awaited_request = self.awaited_request.filter(|awaited| status.wished >= *awaited);
        if started {
            self.awaited_request.get_or_insert(status.wished);
        }
        self.bytes_before.get_or_insert(status.disk_bytes);
        self.status = status;
        self.responded_at = Instant::now();
    }

    fn has_ended(&self) -> bool {
        self.awaited_request.is_some_and(|awaited| self.status.fulfilled >= awaited)
    }

    /// Returns why the compaction has failed on this node. `None` if it has succeeded or is still
    /// running.
    fn failure_reason(&self) -> Option<&str> {
        if self.has_ended() {
            return self.status.failure.as_deref();
        }
        (self.responded_at.elapsed() > RESPONSE_TIMEOUT).then_some("it is not responding")
    }

    fn table_row(&self) -> [String; 4] {
        let CompactionStatus { node, percent, .. } = &self.status;
        let step = if self.failure_reason().is_some() {
            "failed".to_owned()
        } else if self.has_ended() {
            "done".to_owned()
        } else if self.status.silent {
            "no response".to_owned()
        } else if self.status.scrubbing {
            format!("scanning {percent}%")
        } else {
            format!("rewriting {percent}%")
        };
        let before = format_size(self.bytes_before.unwrap_or(0));
        let now = format_size(self.status.disk_bytes);
        [node.clone(), step, before, now]
    }

    fn to_json(&self) -> Value {
        json!({
            "node": self.status.node, "done": self.has_ended() && self.failure_reason().is_none(),
            "bytes_before": self.bytes_before, "bytes": self.status.disk_bytes,
            "failure": self.failure_reason(),
        })
    }
}

fn progress_table(nodes: &BTreeMap<String, NodeCompactionProgress>) -> Vec<String> {
    let columns = [Left("NODE"), Left("STEP"), Right("BEFORE"), Right("NOW")];
    let mut lines = format_table(columns, nodes.values().map(NodeCompactionProgress::table_row));
    for (name, node) in nodes {
        lines.extend(node.failure_reason().map(|why| format!("{name} is not compacted: {why}")));
    }
    lines
}

impl CompactArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let until = Instant::now() + timeout.unwrap_or(DEFAULT_TIMEOUT);
        let mut nodes = BTreeMap::new();
        let mut printed = Vec::new();
        let mut start = true;
        loop {
            let rows = if start {
                client.admin().start_compaction().await?
            } else {
                client.admin().compactions().await?
            };
            let mut needs_request = false;
            for status in rows {
                let node =
                    nodes.entry(status.node.clone()).or_insert_with(|| NodeCompactionProgress {
                        status: status.clone(),
                        responded_at: Instant::now(),
                        awaited_request: None,
                        bytes_before: None,
                    });
                let responds = !status.silent;
                node.update_from_status(status, start);
                needs_request |= responds && node.awaited_request.is_none();
            }
            start = needs_request;
            let progress: Vec<_> = nodes.values().map(NodeCompactionProgress::to_json).collect();
            let json = json!({ "nodes": progress });
            let has_failed = |node: &NodeCompactionProgress| node.failure_reason().is_some();
            if nodes.values().all(|node| node.has_ended() || has_failed(node)) {
                out.print(json, || progress_table(&nodes))?;
                return Ok(u8::from(nodes.values().any(has_failed)));
            }
            if Instant::now() >= until {
                let message = "the compaction is not finished; it continues in the background";
                let mut failure = Failure::new(ErrorCode::UnknownOutcome, message.to_owned());
                failure.details = json;
                return Err(failure);
            }
            let lines = progress_table(&nodes);
            if lines != printed {
                print_to_stderr(&lines.join("\n"));
                printed = lines;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
