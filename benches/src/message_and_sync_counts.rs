//! Counts the messages between the nodes of a `quorate dev` cluster, and their disk syncs.
//!
//! Both are totals in the nodes' metrics, so they include background work.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use serde::Deserialize;

const TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGES_METRIC: &str = "quorate_peer_messages_sent_total";
const SYNCS_METRIC: &str = "quorate_storage_fsync_duration_seconds_count";

/// Counts of sent messages and of disk syncs, for one node or for several together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrafficCounters {
    pub(crate) messages: u64,
    pub(crate) syncs: u64,
}

impl TrafficCounters {
    /// Reads the metrics of the node with this `node.toml`. Returns `None` if it does not respond.
    pub(crate) fn scrape_node(config: &Path) -> Option<Self> {
        let request = ureq::get(format!("http://{}/metrics", DevNodeConfig::read(config)?.http));
        let response = request.config().proxy(None).timeout_global(Some(TIMEOUT)).build().call();
        parse(&response.ok()?.body_mut().read_to_string().ok()?)
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, syncs: self.syncs + other.syncs }
    }

    /// Returns the growth since `earlier`; `None` if a total has fallen, because a node restarted.
    pub(crate) fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            messages: self.messages.checked_sub(earlier.messages)?,
            syncs: self.syncs.checked_sub(earlier.syncs)?,
        })
    }
}

/// Settings of a `node.toml` that `quorate dev` has written.
#[derive(Deserialize)]
pub(crate) struct DevNodeConfig {
    pub(crate) http: SocketAddr,
    pub(crate) dev_cut_file: Option<String>,
}

impl DevNodeConfig {
    pub(crate) fn read(path: &Path) -> Option<Self> {
        toml::from_str(&fs::read_to_string(path).ok()?).ok()
    }
}

fn parse(response: &str) -> Option<TrafficCounters> {
    let total = |name: &str| {
        let mut lines = response.lines().filter_map(|line| line.split_once(' '));
        lines.find(|(series, _)| *series == name)?.1.parse().ok()
    };
    Some(TrafficCounters { messages: total(MESSAGES_METRIC)?, syncs: total(SYNCS_METRIC)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_and_sync_totals_are_parsed_from_metrics() {
        let response = format!("{MESSAGES_METRIC}_x 9\n{MESSAGES_METRIC} 40\n{SYNCS_METRIC} 30\n");
        let traffic = parse(&response).unwrap();
        assert_eq!((traffic.messages, traffic.syncs), (40, 30));
        assert_eq!(parse(&format!("{MESSAGES_METRIC} 40\n")), None);
        assert_eq!(traffic.since(traffic), Some(TrafficCounters::default()));
        assert_eq!(TrafficCounters::default().since(traffic), None, "a node was restarted");
        assert_eq!(TrafficCounters::scrape_node(Path::new("/nowhere")), None);
    }
}
