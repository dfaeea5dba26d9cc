//! `quorate hints`: shows the hints that nodes keep for each other.

use quorate_client::Client;
use quorate_view::text_formats::{format_duration, format_size};
use quorate_wire::{HintStatus, HintsReport};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    terminal::{
        output::CommandOutput,
        table::{
            Column::{Left, Right},
            format_table,
        },
        watch::{self, RenderedOutput},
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
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let fetch = async || {
            let reply = client.admin().hints().await?;
            Ok(RenderedOutput { json: hints_json(&reply), lines: hints_table(&reply) })
        };
        if self.watch {
            return watch::poll_and_redraw(out, fetch).await;
        }
        let RenderedOutput { json, lines } = fetch().await?;
        out.print(json, || lines)
    }
}

/// The seconds until all hints are delivered, at the present rate.
fn delivery_eta_seconds(hints: &HintStatus) -> Option<u64> {
    (hints.count * 60).checked_div(hints.per_minute)
}

fn hints_json(reply: &HintsReport) -> Value {
    let row = |hints: &HintStatus| {
        json!({
            "holder": hints.holder, "owner": hints.owner, "count": hints.count,
            "bytes": hints.bytes, "oldest_seconds": hints.oldest_ms / 1_000,
            "per_minute": hints.per_minute, "seconds_left": delivery_eta_seconds(hints),
            "trouble": hints.trouble.as_deref().unwrap_or_default(),
        })
    };
    let rows: Vec<Value> = reply.kept.iter().map(row).collect();
    let total: u64 = reply.kept.iter().map(|hints| hints.count).sum();
    json!({ "total": total, "hints": rows, "reasons": reply.reasons })
}

fn hints_table(reply: &HintsReport) -> Vec<String> {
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
            Right("TIME LEFT"),
            Left(""),
        ];
        let rows = reply.kept.iter().map(|hints| {
            [
                hints.holder.clone(),
                hints.owner.clone(),
                hints.count.to_string(),
                format_size(hints.bytes),
                format_duration(hints.oldest_ms / 1_000),
                hints.per_minute.to_string(),
                delivery_eta_seconds(hints).map_or_else(|| "-".to_owned(), format_duration),
                hints.trouble.clone().unwrap_or_default(),
            ]
        });
        lines.extend(format_table(columns, rows));
    }
    lines.extend(reply.reasons.iter().map(|reason| format!("! {reason}")));
    lines
}
