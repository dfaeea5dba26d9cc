//! Shows the progress of a long command: a bar on a terminal, elsewhere a line every few seconds.
//! Also detects that full disks have stopped the command.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::Client;
use quorate_view::escape::escape_line;
use quorate_wire::{ClusterStatus, ErrorCode, by_node::ClusterReport};
use tokio::{
    task::JoinHandle,
    time::{interval, sleep},
};

use super::progress_counters::ProgressCounters;
use crate::{
    failure::Failure,
    terminal::output::{QUOTED_BYTES_MAX, print_to_stderr},
};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without progress, the progress display also shows the last error.
const SHOW_LAST_ERROR_AFTER: Duration = Duration::from_secs(5);
/// After this time without progress, a full disk ends the command.
const FULL_DISK_TIMEOUT: Duration = Duration::from_mins(1);
/// The interval between progress lines if stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The task that shows the progress.
pub(crate) struct ProgressDisplayTask(JoinHandle<()>);

impl ProgressDisplayTask {
    /// Starts the task that shows the progress. `unit` names the counted items, such as keys. `completion`
    /// returns the finished and the total amount of work, if the total is known.
    pub(crate) fn start_display(
        tally: Arc<ProgressCounters>,
        unit: &'static str,
        completion: impl Fn() -> Option<(u64, u64)> + Send + 'static,
    ) -> Self {
        Self(tokio::spawn(run_display_loop(tally, unit, completion)))
    }

    /// Stops the task. The bar erases itself when the task drops it.
    pub(crate) async fn stop_display(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

async fn run_display_loop(
    tally: Arc<ProgressCounters>,
    unit: &str,
    completion: impl Fn() -> Option<(u64, u64)>,
) {
    let template = match completion() {
        Some(_) => "[{bar:30}] {percent:>3} %  {wide_msg}",
        None => "{wide_msg}",
    };
    let style = ProgressStyle::with_template(template).expect("the templates are valid");
    let bar = ProgressBar::no_length().with_style(style.progress_chars("= "));
    let began = Instant::now();
    let mut done = 0;
    let mut advanced_at = began;
    let mut logged_at = began;
    let mut ticks = interval(REDRAW_INTERVAL);
    loop {
        ticks.tick().await;
        let now = tally.done_count();
        if now != done {
            done = now;
            advanced_at = Instant::now();
        }
        let last_error =
            tally.last_error().filter(|_| advanced_at.elapsed() >= SHOW_LAST_ERROR_AFTER);
        let text = progress_text(done, unit, began.elapsed(), last_error.as_deref());
        if !bar.is_hidden() {
            if let Some((position, length)) = completion() {
                bar.set_length(length);
                bar.set_position(position);
            }
            bar.set_message(escape_line(text, QUOTED_BYTES_MAX));
        } else if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            let percent =
                completion().and_then(|(position, length)| (position * 100).checked_div(length));
            match percent {
                Some(percent) => print_to_stderr(&format!("{:>3} %  {text}", percent.min(100))),
                None => print_to_stderr(&text),
            }
        }
    }
}

/// Formats the count, the rate and, if the work is stalled, the last error.
fn progress_text(done: u64, unit: &str, took: Duration, last_error: Option<&str>) -> String {
    let rate = u128::from(done) * 1_000 / took.as_millis().max(1);
    let last_error = last_error.map_or_else(String::new, |why| format!("  still trying: {why}"));
    format!("{done} {unit}  {rate}/s{last_error}")
}

/// Returns an error once requests have failed for a minute without progress and a node reports a full disk,
/// because further retries are pointless. `resume` is the advice on how to finish the command later.
pub(crate) async fn detect_full_disk_stall(
    client: &Client,
    tally: &ProgressCounters,
    resume: &str,
) -> Failure {
    let mut done = 0;
    let mut advanced_at = Instant::now();
    loop {
        sleep(Duration::from_secs(1)).await;
        // If no request has failed, the command is only waiting for its input.
        let Some(last_error) = tally.last_error().filter(|_| tally.done_count() == done) else {
            done = tally.done_count();
            advanced_at = Instant::now();
            continue;
        };
        if advanced_at.elapsed() >= FULL_DISK_TIMEOUT
            && let Ok(status) = client.admin().status().await
            && tally.done_count() == done
            && let Some(failure) = full_disk_failure(&status, &last_error, resume)
        {
            return failure;
        }
    }
}

/// Returns an error that names the nodes with full disks, if there are any.
fn full_disk_failure(status: &ClusterStatus, last_error: &str, resume: &str) -> Option<Failure> {
    let report = ClusterReport::new(status.clone(), None);
    let full = report.nodes.iter().filter(|node| node.disk_low.is_some());
    let full: Vec<&str> = full.map(|node| node.name.as_str()).collect();
    let message = format!(
        "no progress for a minute: the disk is full on {} (last error: {last_error})",
        full.join(", ")
    );
    // The code is `unknown_outcome`, because the writes in progress may have been applied.
    (!full.is_empty()).then(|| Failure {
        advice: Some(format!("free disk space or add nodes, then {resume}")),
        ..Failure::new(ErrorCode::UnknownOutcome, message)
    })
}

#[cfg(test)]
mod tests {
    use quorate_wire::NodeStatus;

    use super::*;

    #[test]
    fn full_disk_failure_names_node() {
        let row = |name: &str| NodeStatus { name: name.to_owned(), ..NodeStatus::default() };
        let mut status =
            ClusterStatus { nodes: vec![row("n1"), row("n2")], ..ClusterStatus::default() };
        assert!(full_disk_failure(&status, "rejected", "repeat it").is_none());
        status.nodes[1].disk_low = Some(0);
        let failure = full_disk_failure(&status, "rejected", "repeat it").unwrap();
        assert!(failure.message.contains("full on n2 ("), "{failure}");
        assert!(failure.advice.unwrap().ends_with("then repeat it"));
    }

    #[test]
    fn progress_shows_count_rate_and_last_error() {
        let took = Duration::from_secs(2);
        assert_eq!(progress_text(10, "lines", took, None), "10 lines  5/s");
        assert_eq!(progress_text(4, "keys", took, Some("why")), "4 keys  2/s  still trying: why");
    }
}
