//! The commands for maintenance. `verify`, `scrub` and `drain` are here, the others in files of their own.

mod compact;
mod hints;
pub(super) mod repair;
mod salvage;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_client::{Client, tools};
use quorate_server::{
    text::{duration, size},
    view::{self, data::BucketKeyView},
};
use quorate_wire::{
    Difference, ErrorCode, MaintenanceReply, MaintenanceRequest, ScrubStatus, UnderReplicated,
    Verified,
};
use serde_json::{Value, json};

use crate::cli::{
    failure::Failure,
    help::examples::examples,
    terminal::{
        output::{Format, Out, note},
        quoting::show_key,
    },
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
const WAIT_SCRUB: Duration = Duration::from_hours(24);
/// How often `verify` reports its progress.
const TELL_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of differences listed in JSON. All are counted.
const LISTED_MAX: usize = 10_000;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Compare all replicas now, and repair the differences.
    #[command(after_help = examples(&["repair --wait", "repair carts --wait"]))]
    Repair(repair::Repair),
    /// Show the hints that nodes keep for each other.
    #[command(after_help = examples(&["hints", "hints --watch"]))]
    Hints(hints::Hints),
    /// Read every record of every node, and report what is wrong.
    #[command(after_help = examples(&["verify", "verify --output json"]))]
    Verify(Verify),
    /// Let every node check all its stored records, and repair damaged ones.
    #[command(after_help = examples(&["scrub --wait"]))]
    Scrub(Scrub),
    /// Give back the disk space of deleted, expired, dropped and moved data now.
    #[command(after_help = examples(&["compact"]))]
    Compact(compact::Compact),
    /// Stop a node from serving clients, before a restart.
    #[command(after_help = examples(&["drain n2", "drain n2 --undo"]))]
    Drain(Drain),
    /// Show, restore or discard the records that a node has quarantined.
    #[command(after_help = examples(&[
        "salvage n2",
        "salvage n2 default cart --restore",
        "salvage n2 --restore --all",
        "salvage n2 --discard --all",
    ]))]
    Salvage(salvage::Salvage),
}

impl Command {
    /// Returns the exit code.
    pub(crate) async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        match self {
            Self::Repair(repair) => repair.run(client, timeout, out).await.map(|()| 0),
            Self::Hints(hints) => hints.run(client, out).await.map(|()| 0),
            Self::Verify(verify) => verify.run(client, out).await,
            Self::Scrub(scrub) => scrub.run(client, timeout, out).await.map(|()| 0),
            Self::Compact(compact) => compact.run(client, timeout, out).await,
            Self::Drain(drain) => drain.run(client, out).await.map(|()| 0),
            Self::Salvage(salvage) => salvage.run(client, out).await,
        }
    }
}

/// Asks all nodes for the progress of their scrubs. With `start`, each also begins a new one.
async fn scrubs(client: &Client, start: bool) -> Result<Vec<ScrubStatus>, Failure> {
    Ok(if start {
        client.admin().start_scrub().await?
    } else {
        client.admin().scrubs().await?
    })
}

/// Read every record of every node, and report what is wrong; exit code 1 if anything is.
#[derive(Debug, clap::Args)]
pub(crate) struct Verify {}

/// The sums over all pages.
#[derive(Debug, Default)]
struct Sum {
    records: u64,
    bytes: u64,
    changing: u64,
    differences: u64,
    silent: BTreeSet<String>,
    unlisted: BTreeSet<String>,
    under_replicated: Option<UnderReplicated>,
}

impl Sum {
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
        let (records, size) = (self.records, size(self.bytes));
        let took = duration(seconds);
        let mut lines = vec![format!(
            "{records} records read, {size}, in {took}: {}",
            match self.differences {
                0 if !self.unlisted.is_empty() => "other records cannot be read".to_owned(),
                0 if !self.silent.is_empty() => "not all nodes were checked".to_owned(),
                0 if self.under_replicated.is_some() =>
                    "nothing differs, but replicas are missing".to_owned(),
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
                "{node} is down or cut off: not all its records are checked"
            ));
        }
        for node in &self.unlisted {
            lines.push(format!(
                "{node} has a damaged block, so some keys cannot be listed"
            ));
        }
        if !self.unlisted.is_empty() {
            let next = "next   start all nodes that are down: the records are then rebuilt from the \
                        other replicas. Then quorate verify";
            lines.push(next.to_owned());
        }
        if self.differences > 0 {
            lines.push("next   quorate scrub --wait, then quorate repair --wait".to_owned());
        }
        lines
    }
}

fn difference_json(difference: &Difference) -> Value {
    let mut json = view::json(BucketKeyView::new(&difference.bucket, &difference.key));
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
        show_key(&difference.key)
    )
}

/// The share of the token space before this key of the store, in percent.
fn percent(after: &[u8]) -> u64 {
    let token = after
        .first_chunk()
        .map_or(0, |head| u64::from_be_bytes(*head));
    u64::try_from((u128::from(token) * 100) >> 64).unwrap_or(100)
}

impl Verify {
    async fn run(&self, client: &Client, out: &mut Out) -> Result<u8, Failure> {
        let begun = Instant::now();
        let (mut sum, mut listed, mut told) = (Sum::default(), Vec::new(), begun);
        let mut after = None;
        loop {
            let request = MaintenanceRequest::Verify { after };
            let MaintenanceReply::Verify(page) = tools::maintain(client, request).await? else {
                return Err(Failure::wrong_answer());
            };
            sum.add(&page);
            for difference in page.differences {
                if out.format() == Format::Table {
                    out.item(|| Value::Null, || difference_line(&difference))?;
                } else if listed.len() < LISTED_MAX {
                    listed.push(difference_json(&difference));
                }
            }
            let Some(next) = page.next else { break };
            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                let (percent, records) = (percent(&next), sum.records);
                let (size, found) = (size(sum.bytes), sum.differences);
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

/// Let every node check all its stored records, and repair damaged ones.
#[derive(Debug, clap::Args)]
pub(crate) struct Scrub {
    /// Return when every node has finished.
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
            "ended_ms_ago": row.ended_ms_ago,
        })
    });
    json!({ "nodes": rows.collect::<Vec<_>>() })
}

fn scrub_lines(rows: &[ScrubStatus]) -> Vec<String> {
    let mut lines = vec!["NODE       COVERED     RECORDS        BYTES  DAMAGED".to_owned()];
    for row in rows {
        if row.silent {
            lines.push(format!("{:<10} does not answer", row.node));
            continue;
        }
        let through = if row.running {
            format!("{}%", row.reached_millionths / 10_000)
        } else {
            "done".to_owned()
        };
        lines.push(format!(
            "{:<10} {:>7} {:>11} {:>12} {:>8}",
            row.node,
            through,
            row.records,
            size(row.bytes),
            row.damaged
        ));
    }
    lines
}

impl Scrub {
    async fn run(
        &self,
        client: &Client,
        timeout: Option<Duration>,
        out: &mut Out,
    ) -> Result<(), Failure> {
        let until = Instant::now() + timeout.unwrap_or(WAIT_SCRUB);
        let mut rows = scrubs(client, true).await?;
        let mut goals = BTreeMap::new();
        note_goals(&mut goals, &rows);
        if !self.wait {
            return out.answer(scrubs_json(&rows, &goals), || {
                let names: Vec<&str> = goals.keys().map(|node| &node[..]).collect();
                let mut lines = vec![format!("the scrub has begun on {}", names.join(", "))];
                lines.extend(silent(&rows).map(|node| format!("{node} does not answer")));
                lines
            });
        }
        let mut told = Vec::new();
        loop {
            let open = open(&rows, &goals);
            if open.is_empty() {
                return out.answer(scrubs_json(&rows, &goals), || scrub_lines(&rows));
            }
            if until <= Instant::now() {
                let message = format!("the scrub is not finished on {}", open.join(", "));
                let mut failure = Failure::new(ErrorCode::UnknownOutcome, message);
                failure.details = scrubs_json(&rows, &goals);
                return Err(failure);
            }
            let lines = scrub_lines(&rows);
            if lines != told {
                for line in &lines {
                    note(line);
                }
                told = lines;
            }
            tokio::time::sleep(LOOK_EVERY).await;
            // A node that has restarted, or did not answer before, does not know of the request, so
            // repeat it.
            let lost = |row: &ScrubStatus| {
                !row.silent && goals.get(&row.node).is_none_or(|goal| row.wished < *goal)
            };
            let again = rows.iter().any(lost);
            rows = scrubs(client, again).await?;
            if again {
                note_goals(&mut goals, &rows);
            }
        }
    }
}

/// Notes for each node the number of the pass that it has to complete.
fn note_goals(goals: &mut BTreeMap<String, u64>, rows: &[ScrubStatus]) {
    for row in rows.iter().filter(|row| !row.silent) {
        let known = goals.get(&row.node).copied();
        // An earlier goal suffices, if the node still knows of it.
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

/// Stop a node from serving clients before a restart, or let it serve them again.
#[derive(Debug, clap::Args)]
pub(crate) struct Drain {
    /// Its name.
    node: String,
    /// Serve clients again. A restart does the same.
    #[arg(long)]
    undo: bool,
}

impl Drain {
    async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        if self.undo {
            client.admin().undrain(&self.node).await?;
        } else {
            client.admin().drain(&self.node).await?;
        }
        let node = &self.node;
        out.answer(json!({ "node": node, "draining": !self.undo }), || {
            if self.undo {
                return vec![format!("{node} serves clients again")];
            }
            vec![
                format!(
                    "{node} reports that it is not ready, and refuses clients after its grace \
                    period"
                ),
                format!(
                    "next   quorate cluster check --down {node}        \
                     back   quorate drain {node} --undo"
                ),
            ]
        })
    }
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
        note_goals(&mut goals, &[row("n1", 5, 3), row("n2", 2, 1)]);
        assert_eq!(open(&[row("n1", 5, 5), row("n2", 2, 1)], &goals), ["n2"]);
        // n2 has restarted, so both nodes were asked once more.
        note_goals(&mut goals, &[row("n1", 6, 5), row("n2", 1, 0)]);
        assert_eq!(open(&[row("n1", 6, 5), row("n2", 1, 0)], &goals), ["n2"]);
        assert!(open(&[row("n1", 6, 5), row("n2", 1, 1)], &goals).is_empty());
    }

    #[test]
    fn the_way_through_the_tokens_is_told_in_percent() {
        assert_eq!(percent(b""), 0);
        assert_eq!(percent(&[0x80, 0, 0, 0, 0, 0, 0, 0, 1]), 50);
        assert_eq!(percent(&[0xff; 8]), 99);
    }
}
