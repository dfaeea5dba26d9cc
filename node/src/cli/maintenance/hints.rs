//! `quorate hints`: shows the hints that nodes keep for each other.

use quorate_client::Client;
use quorate_server::text::size;
use quorate_wire::{HintStatus, HintsReport};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    terminal::{
        output::Out,
        watch::{self, Look},
    },
};

/// Show the hints that nodes keep for each other, and how fast they are delivered.
#[derive(Debug, clap::Args)]
pub(crate) struct Hints {
    /// Repeat until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

impl Hints {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let look = async || {
            let reply = client.admin().hints().await?;
            Ok(Look {
                json: hints_json(&reply),
                lines: lines(&reply),
            })
        };
        if self.watch {
            return watch::watch(out, look).await;
        }
        let Look { json, lines } = look().await?;
        out.answer(json, || lines)
    }
}

/// The seconds until all hints are delivered, at the present rate.
fn seconds_left(kept: &HintStatus) -> Option<u64> {
    (kept.count * 60).checked_div(kept.per_minute)
}

fn hints_json(reply: &HintsReport) -> Value {
    let row = |kept: &HintStatus| {
        json!({
            "holder": kept.holder, "owner": kept.owner, "count": kept.count,
            "bytes": kept.bytes, "oldest_seconds": kept.oldest_ms / 1_000,
            "per_minute": kept.per_minute, "seconds_left": seconds_left(kept),
            "trouble": kept.trouble.as_deref().unwrap_or_default(),
        })
    };
    let rows: Vec<Value> = reply.kept.iter().map(row).collect();
    let total: u64 = reply.kept.iter().map(|kept| kept.count).sum();
    json!({ "total": total, "hints": rows, "reasons": reply.reasons })
}

fn lines(reply: &HintsReport) -> Vec<String> {
    let mut lines = Vec::new();
    if reply.kept.is_empty() && !reply.silent.is_empty() {
        lines.push("no hints on the nodes that answered".to_owned());
    } else if reply.kept.is_empty() {
        lines.push("no hints: no write waits for its delivery".to_owned());
    } else {
        lines.push(format!(
            "{:<10} {:<10} {:>9} {:>10} {:>9} {:>9} {:>9}",
            "HOLDER", "OWNER", "COUNT", "BYTES", "OLDEST", "PER MIN", "LEFT"
        ));
    }
    for kept in &reply.kept {
        let left = seconds_left(kept).map_or_else(|| "-".to_owned(), |left| format!("{left} s"));
        let line = format!(
            "{:<10} {:<10} {:>9} {:>10} {:>9} {:>9} {left:>9}  {}",
            kept.holder,
            kept.owner,
            kept.count,
            size(kept.bytes),
            format!("{} s", kept.oldest_ms / 1_000),
            kept.per_minute,
            kept.trouble.as_deref().unwrap_or_default(),
        );
        lines.push(line.trim_end().to_owned());
    }
    lines.extend(reply.reasons.iter().map(|reason| format!("! {reason}")));
    lines
}
