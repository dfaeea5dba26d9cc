//! Shows the notes and the progress of bulk operations: a bar on a terminal, elsewhere a line every few
//! seconds.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use indicatif::{ProgressBar, ProgressStyle};
use quorate_bulk::{Environment, Progress, QUOTED_BYTES_MAX};
use quorate_view::escape::escape_line;
use tokio::time::interval;

use super::{output::print_to_stderr, program::program_path};
use crate::files::state_dir;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without progress, the progress display also shows the last error.
const SHOW_LAST_ERROR_AFTER: Duration = Duration::from_secs(5);
/// The interval between progress lines if stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The environment of the bulk operations that the command line runs.
#[derive(Debug)]
pub(crate) struct Terminal;

impl Environment for Terminal {
    fn note(&self, text: &str) {
        print_to_stderr(text);
    }

    fn show_progress(&self, progress: Progress) -> BoxFuture<'static, ()> {
        Box::pin(run_display_loop(progress))
    }

    fn program(&self) -> String {
        program_path()
    }

    fn state_directory(&self) -> Option<PathBuf> {
        state_dir()
    }
}

/// The bar erases itself when it is dropped.
async fn run_display_loop(Progress { counters, unit, completion }: Progress) {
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
        let now = counters.done_count();
        if now != done {
            done = now;
            advanced_at = Instant::now();
        }
        let last_error =
            counters.last_error().filter(|_| advanced_at.elapsed() >= SHOW_LAST_ERROR_AFTER);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_count_rate_and_last_error() {
        let took = Duration::from_secs(2);
        assert_eq!(progress_text(10, "lines", took, None), "10 lines  5/s");
        assert_eq!(progress_text(4, "keys", took, Some("why")), "4 keys  2/s  still trying: why");
    }
}
