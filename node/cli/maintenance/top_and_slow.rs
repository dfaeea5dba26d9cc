//! `quorate top` and `quorate slow`: show where the load goes, and what requests wait for.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_client::Client;
use quorate_view::{
    quoting::format_key,
    text_formats::{format_duration, format_size, format_value},
    top_and_slow::{DEFAULT_SLOW_LIMIT, SlowView, TopView, per_minute_to_per_second},
};
use quorate_wire::{BusyName, SlowReport, SlowRequest, TopReport};

use crate::{
    failure::Failure,
    terminal::{
        output::CommandOutput,
        table::{
            Column::{Left, LeftIfUsed, Right},
            abridged_name_list, format_table,
        },
        watch::{self, RenderedOutput},
    },
};

/// Row limits for the table of busiest keys and for the other tables, to fit one screen. JSON has more rows.
const BUSIEST_KEY_ROWS_MAX: usize = 10;
const TOP_TABLE_ROWS_MAX: usize = 5;
/// The maximum number of characters of a key or a name in a table.
const CELL_CHARS_MAX: usize = 60;
/// Printed after the error messages, because their "nothing was applied" refers to only one attempt.
const PER_ATTEMPT_ERROR_NOTE: &str = "each row and message describes one attempt; another attempt of the \
    same write may have been applied";

/// Show the busiest keys, buckets and users of the whole cluster, and the largest keys, until Ctrl-C.
#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Print one report and exit.
    #[arg(long)]
    once: bool,
}

impl TopArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let fetch = async || {
            let report = client.admin().top().await?;
            Ok(RenderedOutput {
                json: quorate_view::to_json_value(TopView::new(&report)),
                lines: format_top_report(&report),
            })
        };
        if !self.once && !out.is_captured() {
            return watch::poll_and_redraw(out, fetch).await;
        }
        let RenderedOutput { json, lines } = fetch().await?;
        out.print(json, || lines)
    }
}

/// Show slow and failed requests of the last 15 minutes, with the replica or disk that they waited for.
#[derive(Debug, clap::Args)]
pub(crate) struct SlowArgs {
    /// Maximum number of requests to show, up to 1000.
    #[arg(long, value_name = "N", default_value_t = DEFAULT_SLOW_LIMIT)]
    limit: u32,
}

impl SlowArgs {
    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let report = client.admin().slow(self.limit).await?;
        out.print(SlowView::new(&report), || format_slow_requests(&report))
    }
}

/// Escapes a client-supplied name, and shortens it in the middle, as long keys often differ only at the ends.
fn escape_and_shorten_name(bytes: impl AsRef<[u8]>) -> String {
    let text = format_key(bytes.as_ref());
    let mut chars: Vec<char> = text.chars().collect();
    if chars.len() > CELL_CHARS_MAX {
        let kept = CELL_CHARS_MAX / 2;
        chars.splice(kept..chars.len() - kept, ['…']);
    }
    chars.into_iter().collect()
}

fn unresponsive_nodes_line(nodes: &[String]) -> Option<String> {
    (!nodes.is_empty()).then(|| format!("! no response from {}", nodes.join(", ")))
}

fn format_top_report(report: &TopReport) -> Vec<String> {
    let rate = |per_minute| format!("{:.1}", per_minute_to_per_second(per_minute));
    let names = |heading, entries: &[BusyName]| {
        let rows = entries.iter().take(TOP_TABLE_ROWS_MAX);
        let rows = rows.map(|entry| [rate(entry.per_minute), escape_and_shorten_name(&entry.name)]);
        format_table([Right("PER SECOND"), Left(heading)], rows)
    };
    let mut parts = Vec::new();
    if report.buckets.is_empty() {
        parts.push(vec!["no requests in the last few seconds".to_owned()]);
    } else {
        let rows = report.keys.iter().take(BUSIEST_KEY_ROWS_MAX);
        let rows = rows.map(|entry| {
            [
                rate(entry.per_minute),
                escape_and_shorten_name(&entry.bucket),
                escape_and_shorten_name(&entry.key),
            ]
        });
        parts.push(format_table([Right("PER SECOND"), Left("BUCKET"), Left("KEY")], rows));
        parts.push(names("BUCKET", &report.buckets));
        parts.push(names("USER", &report.users));
    }
    if !report.largest.is_empty() {
        let rows = report.largest.iter().take(TOP_TABLE_ROWS_MAX);
        let rows = rows.map(|entry| {
            [
                format_size(entry.bytes),
                escape_and_shorten_name(&entry.bucket),
                escape_and_shorten_name(&entry.key),
            ]
        });
        parts.push(format_table([Right("   LARGEST"), Left("BUCKET"), Left("KEY")], rows));
    }
    let mut lines = parts.join(&String::new());
    lines.extend(unresponsive_nodes_line(&report.silent));
    lines
}

fn format_slow_requests(report: &SlowReport) -> Vec<String> {
    let row = |request: &SlowRequest| {
        let ended = UNIX_EPOCH + Duration::from_millis(request.ended_ms);
        let age = SystemTime::now().duration_since(ended).unwrap_or_default();
        [
            format!("{:.3}", Duration::from_micros(request.micros).as_secs_f64()),
            format_duration(age.as_secs()),
            request.op.clone(),
            escape_and_shorten_name(&request.bucket),
            escape_and_shorten_name(&request.key),
            escape_and_shorten_name(&request.user),
            request.node.clone(),
            request.forwarded_by.clone().unwrap_or_default(),
            abridged_name_list(&request.waited_for, 3),
            request.error.clone().unwrap_or_default(),
        ]
    };
    let columns = [
        Right("SECONDS"),
        Right("AGO"),
        Left("OP"),
        Left("BUCKET"),
        Left("KEY"),
        Left("USER"),
        Left("NODE"),
        LeftIfUsed("VIA"),
        Left("WAITED FOR"),
        LeftIfUsed("ERROR"),
    ];
    let mut lines = if report.requests.is_empty() {
        vec!["no slow or failed requests in the last 15 minutes".to_owned()]
    } else {
        format_table(columns, report.requests.iter().map(row))
    };
    lines.extend(wait_time_by_cause_line(&report.requests));
    lines.extend(latest_error_message_lines(&report.requests));
    lines.extend(unresponsive_nodes_line(&report.silent));
    lines
}

/// Returns the latest message of each error code, and a note on how to read them.
fn latest_error_message_lines(requests: &[SlowRequest]) -> Vec<String> {
    let mut requests: Vec<_> = requests.iter().collect();
    requests.sort_by_key(|request| request.ended_ms);
    let mut latest = BTreeMap::new();
    for request in requests {
        if let (Some(code), Some(message)) = (&request.error, &request.message) {
            let message = format_value(message.as_bytes());
            latest.insert(code, format!("latest {code}, on {}: {message}", request.node));
        }
    }
    let note = (!latest.is_empty()).then(|| PER_ATTEMPT_ERROR_NOTE.to_owned());
    latest.into_values().chain(note).collect()
}

/// Summarises the total request time by the replica or disk that was waited for. Counts a forwarded write
/// only once, and omits causes with less than a tenth of the largest total.
fn wait_time_by_cause_line(requests: &[SlowRequest]) -> Option<String> {
    let mut totals = BTreeMap::<&str, Duration>::new();
    for request in requests {
        let is_counted_by_coordinator = |cause: &String| {
            requests.iter().any(|other| {
                request.forwarded_by.is_none()
                    && other.forwarded_by.as_ref() == Some(&request.node)
                    && other.key == request.key
                    && other.micros >= request.micros / 4
                    && other.waited_for.contains(cause)
            })
        };
        for cause in request.waited_for.iter().filter(|it| !is_counted_by_coordinator(it)) {
            *totals.entry(cause).or_default() += Duration::from_micros(request.micros);
        }
    }
    let mut totals: Vec<_> = totals.into_iter().collect();
    totals.sort_by_key(|(_, total)| Reverse(*total));
    let worst = totals.first()?.1;
    totals.retain(|(_, total)| *total >= worst / 10);
    let describe =
        |(cause, total): (&str, Duration)| format!("{cause} ({:.2} s)", total.as_secs_f64());
    let causes: Vec<_> = totals.into_iter().map(describe).collect();
    Some(format!("waited longest for {}", abridged_name_list(&causes, 3)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slow_request(node: &str, cause: &str, ms: u64) -> SlowRequest {
        SlowRequest {
            node: node.to_owned(),
            waited_for: vec![cause.to_owned()],
            micros: 1_000 * ms,
            ..SlowRequest::default()
        }
    }

    #[test]
    fn slow_summary_counts_forwarded_write_once() {
        let coordinated =
            SlowRequest { forwarded_by: Some("n1".to_owned()), ..slow_request("n2", "n3", 2_000) };
        let requests = [slow_request("n1", "n3", 2_000), coordinated, slow_request("n4", "n1", 12)];
        assert_eq!(wait_time_by_cause_line(&requests).unwrap(), "waited longest for n3 (2.00 s)");
    }

    #[test]
    fn slow_report_shows_latest_message_per_error_code() {
        let rejected = |ended_ms, message: &str| SlowRequest {
            node: "n1".to_owned(),
            ended_ms,
            error: Some("unavailable".to_owned()),
            message: Some(message.to_owned()),
            ..SlowRequest::default()
        };
        let lines = latest_error_message_lines(&[rejected(2, "n3\nis down"), rejected(1, "older")]);
        assert_eq!(lines, [r"latest unavailable, on n1: n3\nis down", PER_ATTEMPT_ERROR_NOTE]);
        assert_eq!(latest_error_message_lines(&[slow_request("n1", "n3", 20)]).len(), 0);
    }

    #[test]
    fn escaped_and_shortened_keys_stay_distinct() {
        assert_ne!(
            escape_and_shorten_name("€".repeat(99) + "1"),
            escape_and_shorten_name("€".repeat(99) + "2")
        );
        assert_ne!(escape_and_shorten_name("a\n"), escape_and_shorten_name(r"a\n"));
    }
}
