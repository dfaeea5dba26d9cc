//! `quorate compact`: makes every node reclaim the disk space of removed data, and waits until all have.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_server::view::text::size;
use quorate_wire::{CompactionStatus, ErrorCode};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    terminal::{
        output::{Out, note},
        table::{
            Column::{Left, Right},
            table,
        },
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(500);
const WAIT: Duration = Duration::from_hours(24);
/// A node that has not answered for this long counts as failed. Shorter silences are normal while a
/// store reopens.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Give back the disk space of deleted, expired, dropped and moved data now; exit code 1 if a node cannot.
#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {}

/// The progress of the compaction on one node.
#[derive(Debug)]
struct NodeCompaction {
    /// The node's last answer.
    status: CompactionStatus,
    heard: Instant,
    /// The sequence number of the compaction request that this node must finish. `None` until the
    /// node has acknowledged a request.
    goal: Option<u64>,
    bytes_before: Option<u64>,
}

impl NodeCompaction {
    fn hear(&mut self, status: CompactionStatus, started: bool) {
        if status.silent {
            return;
        }
        // If the node's request counter fell below our goal, the node has restarted and forgotten the
        // request.
        self.goal = self.goal.filter(|goal| status.wished >= *goal);
        if started {
            self.goal.get_or_insert(status.wished);
        }
        self.bytes_before.get_or_insert(status.disk_bytes);
        self.status = status;
        self.heard = Instant::now();
    }

    fn has_ended(&self) -> bool {
        self.goal.is_some_and(|goal| self.status.fulfilled >= goal)
    }

    /// Returns why the compaction has failed on this node. `None` if it has succeeded or is still
    /// running.
    fn failure(&self) -> Option<&str> {
        if self.has_ended() {
            return self.status.failure.as_deref();
        }
        (self.heard.elapsed() > SILENCE_MAX).then_some("it is not responding")
    }

    fn row(&self) -> [String; 4] {
        let CompactionStatus { node, percent, .. } = &self.status;
        let step = if self.failure().is_some() {
            "failed".to_owned()
        } else if self.has_ended() {
            "done".to_owned()
        } else if self.status.silent {
            "no answer".to_owned()
        } else if self.status.scrubbing {
            format!("scanning {percent}%")
        } else {
            format!("rewriting {percent}%")
        };
        let before = size(self.bytes_before.unwrap_or(0));
        let now = size(self.status.disk_bytes);
        [node.clone(), step, before, now]
    }

    fn json(&self) -> Value {
        json!({
            "node": self.status.node, "done": self.has_ended() && self.failure().is_none(),
            "bytes_before": self.bytes_before, "bytes": self.status.disk_bytes,
            "failure": self.failure(),
        })
    }
}

fn lines(nodes: &BTreeMap<String, NodeCompaction>) -> Vec<String> {
    let columns = [Left("NODE"), Left("STEP"), Right("BEFORE"), Right("NOW")];
    let mut lines = table(columns, nodes.values().map(NodeCompaction::row));
    for (name, node) in nodes {
        lines.extend(
            node.failure()
                .map(|why| format!("{name} is not compacted: {why}")),
        );
    }
    lines
}

impl CompactArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        let until = Instant::now() + timeout.unwrap_or(WAIT);
        let mut nodes = BTreeMap::new();
        let mut told = Vec::new();
        let mut start = true;
        loop {
            let rows = if start {
                client.admin().start_compaction().await?
            } else {
                client.admin().compactions().await?
            };
            let mut is_unasked = false;
            for status in rows {
                let node = nodes
                    .entry(status.node.clone())
                    .or_insert_with(|| NodeCompaction {
                        status: status.clone(),
                        heard: Instant::now(),
                        goal: None,
                        bytes_before: None,
                    });
                let answers = !status.silent;
                node.hear(status, start);
                is_unasked |= answers && node.goal.is_none();
            }
            start = is_unasked;
            let json =
                json!({ "nodes": nodes.values().map(NodeCompaction::json).collect::<Vec<_>>() });
            let has_failed = |node: &NodeCompaction| node.failure().is_some();
            if nodes
                .values()
                .all(|node| node.has_ended() || has_failed(node))
            {
                out.answer(json, || lines(&nodes))?;
                return Ok(u8::from(nodes.values().any(has_failed)));
            }
            if Instant::now() >= until {
                let message = "the compaction is not finished; it continues in the background";
                let mut failure = Failure::new(ErrorCode::UnknownOutcome, message.to_owned());
                failure.details = json;
                return Err(failure);
            }
            let lines = lines(&nodes);
            if lines != told {
                note(&lines.join("\n"));
                told = lines;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
