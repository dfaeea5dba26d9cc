//! Runs the display of an operation's progress, and detects that full disks have stopped it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_client::Client;
use quorate_wire::{ClusterStatus, by_node::ClusterReport};
use tokio::{task::JoinHandle, time::sleep};

use crate::{
    environment::Environment,
    error::{BulkError, ErrorKind},
    progress_counters::{Progress, ProgressCounters},
};

/// After this time without progress, a full disk ends the command.
const FULL_DISK_TIMEOUT: Duration = Duration::from_mins(1);

/// The task that shows the progress.
pub struct ProgressDisplayTask(JoinHandle<()>);

impl ProgressDisplayTask {
    /// Starts the task. The arguments are the fields of [`Progress`].
    pub fn start_display(
        env: &dyn Environment,
        counters: Arc<ProgressCounters>,
        unit: &'static str,
        completion: impl Fn() -> Option<(u64, u64)> + Send + 'static,
    ) -> Self {
        Self(tokio::spawn(env.show_progress(Progress {
            counters,
            unit,
            completion: Box::new(completion),
        })))
    }

    /// Stops the task, and waits until the display is gone.
    pub async fn stop_display(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

/// Returns an error once requests have failed for a minute without progress and a node reports a full disk,
/// because further retries are pointless. `resume` is the advice on how to finish the command later.
pub(crate) async fn detect_full_disk_stall(
    client: &Client,
    tally: &ProgressCounters,
    resume: &str,
) -> BulkError {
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
fn full_disk_failure(status: &ClusterStatus, last_error: &str, resume: &str) -> Option<BulkError> {
    let report = ClusterReport::new(status.clone(), None);
    let full = report.nodes.iter().filter(|node| node.disk_low.is_some());
    let full: Vec<&str> = full.map(|node| node.name.as_str()).collect();
    let message = format!(
        "no progress for a minute: the disk is full on {} (last error: {last_error})",
        full.join(", ")
    );
    (!full.is_empty()).then(|| BulkError {
        advice: Some(format!("free disk space or add nodes, then {resume}")),
        ..BulkError::new(ErrorKind::DiskFull, message)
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
}
