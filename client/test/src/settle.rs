//! Waits until the nodes have noticed a fault or its end, so that the next step of a test is predictable.

use std::time::{Duration, Instant};

use quorate_client::{
    Client,
    admin::{NodeState, NodeStatus},
};
use quorate_wire::ConvergenceTracker;
use tokio::time::sleep;

use crate::node::Node;

/// The timeout of a wait. It only ends a hung test, so it allows for a very busy machine.
const WAIT_MAX: Duration = Duration::from_mins(3);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// What a running node should come to believe.
pub(crate) struct ExpectedView<'a> {
    pub(crate) node: &'a Node,
    /// A client that asks only this node.
    pub(crate) observer: Client,
    /// The running nodes on this node's side, including itself.
    pub(crate) reachable: Vec<&'a str>,
}

impl ExpectedView<'_> {
    /// Describes the first difference between this expectation and the node's view.
    async fn check(&self) -> Result<(), String> {
        let name = self.node.name();
        let status = self.observer.admin().status().await;
        let nodes = status.map_err(|error| format!("{name} reports no status: {error}"))?.nodes;
        // Without a majority, a node that has just started can neither learn the time nor become ready.
        let has_majority = self.reachable.len() * 2 > nodes.len();
        for other in &nodes {
            let is_expected = if self.reachable.contains(&other.name.as_str()) {
                is_up_and_responds(other) && !(has_majority && other.lacks_cluster_time)
            } else {
                other.state == NodeState::Down
            };
            if !is_expected {
                return Err(format!("{name} sees {other:?}"));
            }
        }
        if has_majority && !self.node.is_ready().await {
            return Err(format!("{name} is not ready"));
        }
        Ok(())
    }
}

fn is_up_and_responds(node: &NodeStatus) -> bool {
    node.state == NodeState::Up && node.version.is_some()
}

/// Waits until every node has its expected view.
pub(crate) async fn wait_for_views(views: &[ExpectedView<'_>]) -> Result<(), String> {
    let began = Instant::now();
    for view in views {
        while let Err(found) = view.check().await {
            views.iter().try_for_each(|view| view.node.check_running())?;
            pause(began, &found).await?;
        }
    }
    Ok(())
}

/// Waits until all earlier writes are on all their replicas, as `quorate repair --wait` does.
pub(crate) async fn wait_for_replicas(client: &Client) -> Result<(), String> {
    let (admin, began) = (client.admin(), Instant::now());
    let mut tracker = ConvergenceTracker::default();
    loop {
        let sent = began.elapsed();
        let report = if tracker.should_start_repair() {
            admin.start_repair(None).await
        } else {
            admin.repairs(None).await
        };
        let found = match report {
            Ok(report) if tracker.has_converged(&report, sent, began.elapsed()) => return Ok(()),
            Ok(report) => format!("the replicas differ: {}", report.reasons.join("; ")),
            Err(error) => error.to_string(),
        };
        pause(began, &found).await?;
    }
}

/// Sleeps for a tenth of the time waited so far, so that short waits end promptly and long ones cost little.
async fn pause(began: Instant, found: &str) -> Result<(), String> {
    let waited = began.elapsed();
    if waited > WAIT_MAX {
        return Err(format!(
            "after {waited:.0?}, {found}. If the machine is overloaded, lower --test-threads"
        ));
    }
    sleep((waited / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    Ok(())
}
