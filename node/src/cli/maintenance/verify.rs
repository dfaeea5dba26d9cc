//! `quorate verify`: checks every record of every node, and lists the differences.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use quorate_client::{Client, tools};
use quorate_server::view::{
    self,
    data::BucketKeyView,
    text::{duration, size},
};
use quorate_wire::{
    Difference, MaintenanceReply, MaintenanceRequest, Name, UnderReplicated, Verified,
};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    terminal::{
        output::{Out, OutputFormat, note},
        quoting::show_name,
    },
};

/// How often `verify` reports its progress.
const TELL_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of differences listed in JSON. All are counted.
const LISTED_MAX: usize = 10_000;

/// Read every record of every node, and report what is wrong; exit code 1 if anything is.
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {}

/// The totals of `verify`, summed over all pages of records.
#[derive(Debug, Default)]
struct VerifyTotals {
    records: u64,
    bytes: u64,
    changing: u64,
    differences: u64,
    silent: BTreeSet<String>,
    unlisted: BTreeSet<String>,
    under_replicated: Option<UnderReplicated>,
}

impl VerifyTotals {
    fn add(&mut self, page: &Verified) {
        self.records += page.records;
        self.bytes += page.bytes;
        self.changing += page.changing;
        self.differences += page.differences.len() as u64;
        self.silent.extend(page.silent.iter().cloned());
        self.unlisted.extend(page.unlisted.iter().cloned());
    }

    fn is_good(&self) -> bool {
        self.differences == 0 && self.silent.is_empty() && self.unlisted.is_empty()
    }

    fn lines(&self, seconds: u64) -> Vec<String> {
        let records = self.records;
        let size = size(self.bytes);
        let took = duration(seconds);
        let mut lines = vec![format!(
            "{records} records read, {size}, in {took}: {}",
            match self.differences {
                0 if !self.unlisted.is_empty() => "other records cannot be read".to_owned(),
                0 if !self.silent.is_empty() => "not all nodes were checked".to_owned(),
                0 if self.under_replicated.is_some() =>
                    "no differences found, but replicas are missing".to_owned(),
                0 => "no problems".to_owned(),
                count => format!("{count} problems"),
            }
        )];
        lines.extend(self.under_replicated.iter().map(ToString::to_string));
        if self.changing > 0 {
            let count = self.changing;
            lines.push(format!(
                "{count} keys changed during every attempt, and were not compared"
            ));
        }
        for node in &self.silent {
            lines.push(format!(
                "{node} is down or unreachable, so some of its records were not checked"
            ));
        }
        for node in &self.unlisted {
            lines.push(format!(
                "{node} has a corrupt block, so some keys cannot be listed"
            ));
        }
        if !self.unlisted.is_empty() {
            let next = "next   quorate cluster status, which says what the repair waits for";
            lines.push(next.to_owned());
        }
        if self.differences > 0 {
            lines.push("next   quorate scrub --wait, then quorate repair --wait".to_owned());
        }
        lines
    }
}

fn name(difference: &Difference) -> Name {
    Name::new(difference.key.clone(), difference.sort.clone())
}

fn difference_json(difference: &Difference) -> Value {
    let mut json = view::json(BucketKeyView::new(&difference.bucket, &name(difference)));
    json["node"] = json!(difference.node);
    json["what"] = json!(difference.what);
    json
}

fn difference_line(difference: &Difference) -> String {
    format!(
        "{:<10} {:<10} {:<20} {}",
        difference.what,
        difference.node,
        difference.bucket,
        show_name(&name(difference))
    )
}

/// Returns the progress in percent, from the ring token in the first bytes of the cursor.
fn percent(after: &[u8]) -> u64 {
    let token = after
        .first_chunk()
        .map_or(0, |head| u64::from_be_bytes(*head));
    u64::try_from((u128::from(token) * 100) >> 64).unwrap_or(100)
}

impl VerifyArgs {
    pub(super) async fn run(&self, client: &Client, out: &mut Out) -> Result<u8, Failure> {
        let begun = Instant::now();
        let mut sum = VerifyTotals::default();
        let mut listed = Vec::new();
        let mut told = begun;
        let mut after = None;
        loop {
            let request = MaintenanceRequest::Verify { after };
            let MaintenanceReply::Verify(page) = tools::maintain(client, request).await? else {
                return Err(Failure::wrong_answer());
            };
            sum.add(&page);
            for difference in page.differences {
                if out.format() == OutputFormat::Table {
                    out.item(|| Value::Null, || difference_line(&difference))?;
                } else if listed.len() < LISTED_MAX {
                    listed.push(difference_json(&difference));
                }
            }
            let Some(next) = page.next else { break };
            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                let percent = percent(&next);
                let records = sum.records;
                let size = size(sum.bytes);
                let found = sum.differences;
                note(&format!(
                    "{percent:>3}%  {records} records, {size}, {found} differ"
                ));
            }
            after = Some(next);
        }
        let seconds = begun.elapsed().as_secs();
        sum.under_replicated = client.admin().status().await?.under_replicated;
        let short = sum.under_replicated.iter().flat_map(|short| &short.buckets);
        let json = json!({
            "ok": sum.is_good(), "records": sum.records, "bytes": sum.bytes,
            "differences": listed, "differences_total": sum.differences,
            "changing": sum.changing, "silent": sum.silent, "unlisted": sum.unlisted,
            "under_replicated": short.collect::<Vec<_>>(), "seconds": seconds,
        });
        out.answer(json, || sum.lines(seconds))?;
        Ok(u8::from(!sum.is_good()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_through_the_tokens_is_told_in_percent() {
        assert_eq!(percent(b""), 0);
        assert_eq!(percent(&[0x80, 0, 0, 0, 0, 0, 0, 0, 1]), 50);
        assert_eq!(percent(&[0xff; 8]), 99);
    }
}
