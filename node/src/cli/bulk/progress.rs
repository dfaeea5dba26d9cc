//! Shows the progress of a long command: a bar on a terminal, elsewhere a note if it stalls.
//! Also ends a command that waits for full disks.

use std::{
    io::{IsTerminal as _, Write as _},
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_wire::{ErrorCode, StatusReply};
use tokio::{
    task::JoinHandle,
    time::{interval, sleep},
};

use super::tally::Tally;
use crate::cli::{failure::Failure, terminal::output::note};

const REDRAW: Duration = Duration::from_millis(200);
/// After this time without progress, the reason is reported, repeatedly.
const STALLED: Duration = Duration::from_secs(5);
/// After this time without progress, a full disk ends the command.
const STUCK: Duration = Duration::from_mins(1);
const BAR: usize = 30;

/// The task that shows the progress.
pub(crate) struct Progress(JoinHandle<()>);

impl Progress {
    /// Starts the task. `unit` is what the tally counts. `part` returns how much of the work is
    /// done, and how much there is, if that is known.
    pub(crate) fn start(
        tally: Arc<Tally>,
        unit: &'static str,
        part: impl Fn() -> Option<(u64, u64)> + Send + 'static,
    ) -> Self {
        Self(tokio::spawn(tell(tally, unit, part)))
    }

    pub(crate) async fn end(self) {
        self.0.abort();
        let _ = self.0.await;
        if std::io::stderr().is_terminal() {
            draw("");
        }
    }
}

async fn tell(tally: Arc<Tally>, unit: &str, part: impl Fn() -> Option<(u64, u64)>) {
    let terminal = std::io::stderr().is_terminal();
    let began = Instant::now();
    let (mut done, mut moved) = (0, began);
    let mut ticks = interval(REDRAW);
    loop {
        ticks.tick().await;
        let now = tally.done_count();
        if now != done {
            (done, moved) = (now, Instant::now());
        }
        let trouble = tally.trouble().filter(|_| moved.elapsed() >= STALLED);
        if terminal {
            let share = part().map(share);
            draw(&bar(
                share,
                (done, unit),
                began.elapsed(),
                trouble.as_deref(),
            ));
        } else if let Some(trouble) = trouble {
            note(&format!("{done} {unit} so far; still trying: {trouble}"));
            moved = Instant::now();
        }
    }
}

/// Returns once attempts have failed for a minute without progress, and a node reports a full disk.
/// Waiting does not help then. `resume` says how to finish the command later.
pub(crate) async fn stuck_on_full_disks(client: &Client, tally: &Tally, resume: &str) -> Failure {
    let (mut done, mut moved) = (0, Instant::now());
    loop {
        sleep(Duration::from_secs(1)).await;
        // Without trouble, the command only waits for its input.
        let Some(trouble) = tally.trouble().filter(|_| tally.done_count() == done) else {
            (done, moved) = (tally.done_count(), Instant::now());
            continue;
        };
        if moved.elapsed() >= STUCK
            && let Ok(status) = client.admin().status().await
            && tally.done_count() == done
            && let Some(failure) = full_disks(&status, &trouble, resume)
        {
            return failure;
        }
    }
}

/// The failure that names the nodes with full disks, if there are any.
fn full_disks(status: &StatusReply, trouble: &str, resume: &str) -> Option<Failure> {
    let full = status.nodes.iter().filter(|node| node.disk_low.is_some());
    let full: Vec<&str> = full.map(|node| node.name.as_str()).collect();
    let message = format!(
        "no progress for a minute: the disk is full on {} (last error: {trouble})",
        full.join(", ")
    );
    // The writes in progress may have been applied.
    (!full.is_empty()).then(|| Failure {
        advice: Some(format!("free space, or add nodes; then {resume}")),
        ..Failure::new(ErrorCode::UnknownOutcome, message)
    })
}

#[expect(clippy::cast_precision_loss, reason = "it is drawn with two digits")]
fn share((done, all): (u64, u64)) -> f64 {
    (done as f64 / all.max(1) as f64).min(1.0)
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "it is for the eye"
)]
fn bar(
    share: Option<f64>,
    (done, unit): (u64, &str),
    took: Duration,
    trouble: Option<&str>,
) -> String {
    let rate = (done as f64 / took.as_secs_f64().max(0.001)) as u64;
    let bar = share.map_or_else(String::new, |share| {
        let full = (share * BAR as f64) as usize;
        let (full, rest) = ("=".repeat(full), " ".repeat(BAR - full));
        format!("[{full}{rest}] {:3.0} %  ", share * 100.0)
    });
    let trouble = trouble.map_or_else(String::new, |why| format!("  still trying: {why}"));
    let line = format!("{bar}{done} {unit}  {rate}/s{trouble}");
    // A line that wraps could not be overwritten.
    line.chars().take(100).collect()
}

fn draw(text: &str) {
    let mut err = std::io::stderr().lock();
    // Ignore errors: the progress is not essential.
    let _ = write!(err, "\r\x1b[K{text}").and_then(|()| err.flush());
}

#[cfg(test)]
mod tests {
    use quorate_wire::NodeStatus;

    use super::*;

    #[test]
    fn only_a_full_disk_ends_the_wait_and_its_node_is_named() {
        let row = |name: &str| NodeStatus {
            name: name.to_owned(),
            ..NodeStatus::default()
        };
        let mut status = StatusReply {
            nodes: vec![row("n1"), row("n2")],
            ..StatusReply::default()
        };
        assert!(full_disks(&status, "refused", "repeat it").is_none());
        status.nodes[1].disk_low = Some(0);
        let failure = full_disks(&status, "refused", "repeat it").unwrap();
        assert!(failure.message.contains("full on n2 ("), "{failure}");
        assert!(failure.advice.unwrap().ends_with("then repeat it"));
    }

    #[test]
    fn a_bar_shows_share_count_and_trouble() {
        let took = Duration::from_secs(2);
        let text = bar(Some(0.5), (10, "lines"), took, None);
        assert!(
            text.starts_with("[===============               ]  50 %"),
            "{text}"
        );
        assert!(text.ends_with("10 lines  5/s"), "{text}");
        assert_eq!(
            bar(None, (4, "keys"), took, Some("why")),
            "4 keys  2/s  still trying: why"
        );
        assert!(share((3, 0)) <= 1.0);
    }
}
