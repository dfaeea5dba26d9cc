//! Logs lost and regained nodes, and failed requests, at a rate that does not depend on the load.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::routing::stats::{Reachability, Stats};

/// The shortest time between two warnings about the same node, or about failed requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Compares successive snapshots of a client, and logs what has changed.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    /// The nodes that were recently or are still reported as down, by address.
    nodes: BTreeMap<String, ReportedOutage>,
    failures: Failures,
    failures_logged_at: Option<Instant>,
}

#[derive(Debug)]
struct ReportedOutage {
    began: Instant,
    has_ended: bool,
}

/// The counters of failed requests, at the last warning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Failures {
    unavailable: u64,
    unknown_outcomes: u64,
    queue_timeouts: u64,
}

impl OutageLog {
    pub(crate) fn observe(&mut self, stats: &Stats, now: Instant) {
        self.observe_nodes(stats, now);
        self.observe_failures(stats, now);
    }

    fn observe_nodes(&mut self, stats: &Stats, now: Instant) {
        // An ended outage is remembered for a while, which keeps a flapping node from being reported again.
        self.nodes.retain(|address, outage| {
            if outage.has_ended {
                now < outage.began + WARNING_INTERVAL
            } else {
                stats.nodes.iter().any(|node| node.address == *address)
            }
        });
        for node in &stats.nodes {
            let (name, address) = (node.name.as_deref(), node.address.as_str());
            match (&node.state, self.nodes.get_mut(address)) {
                (Reachability::Down(reason), None) => {
                    tracing::warn!(node = name, address, reason, "cannot reach a node");
                    let outage = ReportedOutage { began: now, has_ended: false };
                    self.nodes.insert(address.to_owned(), outage);
                }
                (Reachability::Connected, Some(outage)) if !outage.has_ended => {
                    let seconds = (now - outage.began).as_secs();
                    tracing::info!(node = name, address, seconds, "reached the node again");
                    outage.has_ended = true;
                }
                _ => {}
            }
        }
    }

    /// Covers what the states of nodes do not show, such as nodes that cannot reach each other.
    fn observe_failures(&mut self, stats: &Stats, now: Instant) {
        let &Stats { unavailable, unknown_outcomes, queue_timeouts, .. } = stats;
        let total = Failures { unavailable, unknown_outcomes, queue_timeouts };
        let is_due = self.failures_logged_at.is_none_or(|at| at + WARNING_INTERVAL <= now);
        if is_due && total != self.failures {
            tracing::warn!(
                unavailable = unavailable - self.failures.unavailable,
                unknown_outcomes = unknown_outcomes - self.failures.unknown_outcomes,
                queue_timeouts = queue_timeouts - self.failures.queue_timeouts,
                "requests have failed because the cluster is unavailable or overloaded"
            );
            (self.failures, self.failures_logged_at) = (total, Some(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing::{Event, Level, Metadata, Subscriber, span};

    use super::*;
    use crate::routing::stats::NodeStats;

    /// Records the level of each event.
    struct Levels(Arc<Mutex<Vec<Level>>>);

    impl Subscriber for Levels {
        fn event(&self, event: &Event<'_>) {
            self.0.lock().unwrap().push(*event.metadata().level());
        }
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }
        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    /// Returns the second and level of each line, during 100 seconds with one snapshot per second.
    fn lines(snapshot: impl Fn(u64) -> Stats) -> Vec<(u64, Level)> {
        let levels = Arc::<Mutex<Vec<Level>>>::default();
        let _guard = tracing::subscriber::set_default(Levels(levels.clone()));
        let (mut log, start) = (OutageLog::default(), Instant::now());
        let mut lines = Vec::new();
        for second in 0..100 {
            log.observe(&snapshot(second), start + Duration::from_secs(second));
            lines.extend(levels.lock().unwrap().drain(..).map(|level| (second, level)));
        }
        lines
    }

    fn one_node(is_down: bool) -> Stats {
        let state =
            if is_down { Reachability::Down("off".to_owned()) } else { Reachability::Connected };
        let address = "a:1".to_owned();
        let node = NodeStats { name: None, address, state, in_flight: 0, latency: Duration::ZERO };
        Stats { nodes: vec![node], ..Stats::default() }
    }

    #[test]
    fn log_volume_is_bounded_and_ends_with_the_true_state() {
        let (warn, info) = (Level::WARN, Level::INFO);
        let long_outage = lines(|second| one_node((5..80).contains(&second)));
        assert_eq!(long_outage, [(5, warn), (80, info)]);
        let flaps_then_dies = lines(|second| one_node(second % 2 == 0 || second > 40));
        assert_eq!(flaps_then_dies, [(0, warn), (1, info), (30, warn), (31, info), (60, warn)]);
        let failing = lines(|second| Stats { unavailable: second.min(40), ..Stats::default() });
        assert_eq!(failing, [(1, warn), (31, warn), (61, warn)]);
    }
}
