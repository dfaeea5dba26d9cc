//! `quorate verify`: checks every record of every node, and lists the differences.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use quorate_client::{Client, raw};
use quorate_view::{
    data::BucketKeyView,
    quoting::format_key_and_sort,
    text_formats::{format_duration, format_size},
};
use quorate_wire::{
    MaintenanceReply, MaintenanceRequest, Name, ReplicaDifference, UnderReplicated, VerifyPage,
};
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    terminal::output::{CommandOutput, OutputFormat, print_to_stderr},
};

/// How often `verify` reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of differences listed in JSON. All are counted.
const DIFFERENCES_SHOWN: usize = 10_000;

/// Read every record of every node, and report what is wrong; exit code 1 if anything is.
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {}

/// The totals of `verify`, summed over all pages of records.
#[derive(Debug, Default)]
struct VerifyTotals {
    records: u64,
    bytes: u64,
    changing_keys: u64,
    differences: u64,
    unresponsive: BTreeSet<String>,
    unlistable_nodes: BTreeSet<String>,
    under_replicated: Option<UnderReplicated>,
}

impl VerifyTotals {
    fn add_page_totals(&mut self, page: &VerifyPage) {
        self.records += page.records;
        self.bytes += page.bytes;
        self.changing_keys += page.changing_keys;
        self.differences += page.differences.len() as u64;
        self.unresponsive.extend(page.unresponsive.iter().cloned());
        self.unlistable_nodes.extend(page.unlistable_nodes.iter().cloned());
    }

    fn is_clean(&self) -> bool {
        self.differences == 0 && self.unresponsive.is_empty() && self.unlistable_nodes.is_empty()
    }

    fn summary_lines(&self, seconds: u64) -> Vec<String> {
        let records = self.records;
        let size = format_size(self.bytes);
        let took = format_duration(seconds);
        let mut lines = vec![format!(
            "{records} records read, {size}, in {took}: {}",
            match self.differences {
                0 if !self.unlistable_nodes.is_empty() => "other records cannot be read".to_owned(),
                0 if !self.unresponsive.is_empty() => "not all nodes were checked".to_owned(),
                0 if self.under_replicated.is_some() =>
                    "no differences found, but replicas are missing".to_owned(),
                0 => "no problems".to_owned(),
                count => format!("{count} problems"),
            }
        )];
        lines.extend(self.under_replicated.iter().map(ToString::to_string));
        if self.changing_keys > 0 {
            let count = self.changing_keys;
            lines.push(format!("{count} keys changed during every attempt, and were not compared"));
        }
        for node in &self.unresponsive {
            lines.push(format!(
                "{node} is down or unreachable, so some of its records were not checked"
            ));
        }
        for node in &self.unlistable_nodes {
            lines.push(format!("{node} has lost records, so some keys cannot be listed"));
        }
        if !self.unlistable_nodes.is_empty() {
            let next = "next   quorate cluster status, which says what the repair waits for";
            lines.push(next.to_owned());
        }
        if self.differences > 0 {
            lines.push("next   quorate scrub --wait, then quorate repair --wait".to_owned());
        }
        lines
    }
}

fn differing_key(difference: &ReplicaDifference) -> Name {
    Name::new(difference.key.clone(), difference.sort.clone())
}

fn difference_json(difference: &ReplicaDifference) -> Value {
    let mut json = quorate_view::to_json_value(BucketKeyView::new(
        &difference.bucket,
        &differing_key(difference),
    ));
    json["node"] = json!(difference.node);
    json["what"] = json!(difference.defect);
    json
}

fn difference_line(difference: &ReplicaDifference) -> String {
    format!(
        "{:<10} {:<10} {:<20} {}",
        difference.defect,
        difference.node,
        difference.bucket,
        format_key_and_sort(&differing_key(difference))
    )
}

/// Returns the progress in percent, from the ring token in the first bytes of the cursor.
fn progress_percent(after: &[u8]) -> u64 {
    let token = after.first_chunk().map_or(0, |head| u64::from_be_bytes(*head));
    u64::try_from((u128::from(token) * 100) >> 64).unwrap_or(100)
}

impl VerifyArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let begun = Instant::now();
        let mut totals = VerifyTotals::default();
        let mut listed = Vec::new();
        let mut printed_at = begun;
        let mut after = None;
        loop {
            let request = MaintenanceRequest::Verify { after };
            let MaintenanceReply::Verify(page) = raw::maintenance(client, request).await? else {
                return Err(Failure::unexpected_response());
            };
            totals.add_page_totals(&page);
            for difference in page.differences {
                if out.format() == OutputFormat::Table {
                    out.print_item(|| Value::Null, || difference_line(&difference))?;
                } else if listed.len() < DIFFERENCES_SHOWN {
                    listed.push(difference_json(&difference));
                }
            }
            let Some(next) = page.next else { break };
            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                printed_at = Instant::now();
                let percent = progress_percent(&next);
                let records = totals.records;
                let size = format_size(totals.bytes);
                let found = totals.differences;
                print_to_stderr(&format!(
                    "{percent:>3}%  {records} records, {size}, {found} differ"
                ));
            }
            after = Some(next);
        }
        let seconds = begun.elapsed().as_secs();
        totals.under_replicated = client.admin().status().await?.under_replicated;
        let short = totals.under_replicated.iter().flat_map(|short| &short.buckets);
        let json = json!({
            "ok": totals.is_clean(), "records": totals.records, "bytes": totals.bytes,
            "differences": listed, "differences_total": totals.differences,
            "changing": totals.changing_keys, "silent": totals.unresponsive,
            "unlisted": totals.unlistable_nodes,
            "under_replicated": short.collect::<Vec<_>>(), "seconds": seconds,
        });
        out.print(json, || totals.summary_lines(seconds))?;
        Ok(u8::from(!totals.is_clean()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_progress_percent_follows_cursor_token() {
        assert_eq!(progress_percent(b""), 0);
        assert_eq!(progress_percent(&[0x80, 0, 0, 0, 0, 0, 0, 0, 1]), 50);
        assert_eq!(progress_percent(&[0xff; 8]), 99);
    }
}
