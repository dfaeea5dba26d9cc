//! `quorate hints`: shows the hints that nodes keep for each other.

use quorate_client::Client;
use quorate_server::view::text::{duration, size};
use quorate_wire::{HintStatus, HintsReport};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    terminal::{
        output::Out,
        table::{
            Column::{Left, Right},
            table,
        },
        watch::{self, Rendered},
    },
};

/// Show the hints that nodes keep for each other, and how fast they are delivered.
#[derive(Debug, clap::Args)]
pub(crate) struct HintsArgs {
    /// Repeat until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

impl HintsArgs {
    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let look = async || {
            let reply = client.admin().hints().await?;
            Ok(Rendered {
                json: hints_json(&reply),
                lines: lines(&reply),
            })
        };
        if self.watch {
            return watch::watch(out, look).await;
        }
        let Rendered { json, lines } = look().await?;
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
        lines.push("no hints on the nodes that responded".to_owned());
    } else if reply.kept.is_empty() {
        lines.push("no hints are waiting for delivery".to_owned());
    } else {
        let columns = [
            Left("HOLDER"),
            Left("OWNER"),
            Right("COUNT"),
            Right("BYTES"),
            Right("OLDEST"),
            Right("PER MIN"),
            Right("LEFT"),
            Left(""),
        ];
        let rows = reply.kept.iter().map(|kept| {
            [
                kept.holder.clone(),
                kept.owner.clone(),
                kept.count.to_string(),
                size(kept.bytes),
                duration(kept.oldest_ms / 1_000),
                kept.per_minute.to_string(),
                seconds_left(kept).map_or_else(|| "-".to_owned(), duration),
                kept.trouble.clone().unwrap_or_default(),
            ]
        });
        lines.extend(table(columns, rows));
    }
    lines.extend(reply.reasons.iter().map(|reason| format!("! {reason}")));
    lines
}
