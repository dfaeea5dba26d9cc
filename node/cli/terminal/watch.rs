//! `--watch`: repeats a query and shows each new result.
//!
//! On a terminal, the newest result replaces the previous one. Otherwise each changed result is appended, as
//! a table or as a line of JSON, so that it can be stored or piped. Polling continues while the cluster is
//! unavailable.

use std::time::{Duration, Instant};

use quorate_view::text_formats::format_progress;
use quorate_wire::{ErrorCode, JobProgress};
use serde_json::Value;

use super::output::{CommandOutput, OutputFormat, draw_screen, print_to_stderr};
use crate::failure::Failure;

/// The interval between queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between progress updates while the reason for waiting stays the same.
const PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// A command's result, both as JSON and as human-readable lines.
pub(crate) struct RenderedOutput {
    pub(crate) json: Value,
    pub(crate) lines: Vec<String>,
}

/// Repeats the query `poll` until the program is ended.
pub(crate) async fn poll_and_redraw(
    out: &mut CommandOutput,
    mut poll: impl AsyncFnMut() -> Result<RenderedOutput, Failure>,
) -> Result<(), Failure> {
    if out.is_captured() {
        let message = "--watch runs until interrupted, so it cannot be used in a non-interactive \
            shell";
        return Err(Failure::usage(message));
    }
    let mut screen = RedrawingScreen::default();
    let mut printed = Value::Null;
    loop {
        let poll = match poll().await {
            Ok(poll) => poll,
            Err(failure) if failure.code == ErrorCode::Unavailable => {
                RenderedOutput { json: failure.to_json(), lines: vec![format!("error: {failure}")] }
            }
            Err(failure) => return Err(failure),
        };
        if poll.json != printed {
            match out.format() {
                OutputFormat::Json => out.print(&poll.json, Vec::new)?,
                OutputFormat::Table => screen.redraw(&poll.lines)?,
            }
            printed = poll.json;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells the user what a command is waiting for, without printing the same reason twice in a row.
#[derive(Default)]
pub(crate) struct WaitReasonPrinter {
    last_reason: String,
    printed_at: Option<Instant>,
}

impl WaitReasonPrinter {
    /// Prints the first reason, unless it is the one that was printed last.
    pub(crate) fn print_wait_reason(&mut self, reasons: &[String]) {
        self.print_job_progress(reasons.first().map_or("", String::as_str), []);
    }

    /// Prints the reason for waiting and each node's job progress, if the reason is new or an update is due.
    pub(crate) fn print_job_progress<'a>(
        &mut self,
        reason: &str,
        jobs: impl IntoIterator<Item = (&'a str, JobProgress)>,
    ) {
        let mut jobs = jobs.into_iter().peekable();
        let is_due = self.printed_at.is_none_or(|at| at.elapsed() >= PROGRESS_PRINT_INTERVAL);
        if reason != self.last_reason || (is_due && jobs.peek().is_some()) {
            print_to_stderr(&format!("waiting: {reason}"));
            for (node, job) in jobs {
                print_to_stderr(&format!("  {node}: {}", format_progress(job)));
            }
            reason.clone_into(&mut self.last_reason);
            self.printed_at = Some(Instant::now());
        }
    }
}

/// Prints successive results to stdout. On a terminal, each is drawn over the previous one.
#[derive(Default)]
pub(crate) struct RedrawingScreen {
    drawn: bool,
}

impl RedrawingScreen {
    pub(crate) fn redraw(&mut self, lines: &[String]) -> Result<(), Failure> {
        draw_screen(lines, !std::mem::replace(&mut self.drawn, true))
    }
}
