//! Counts how often each member's latest update has been sent.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::NodeId;

/// The members whose updates are still being spread. After a start these are all, so nothing here scans them.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    send_counts: BTreeMap<NodeId, u32>,
    by_send_count: BTreeSet<(u32, NodeId)>,
}

impl Broadcasts {
    /// Records that a member's update has been sent this often. Zero begins to spread a new one.
    pub(super) fn insert(&mut self, node: NodeId, sent: u32) {
        self.remove(node);
        self.send_counts.insert(node, sent);
        self.by_send_count.insert((sent, node));
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if let Some(sent) = self.send_counts.remove(&node) {
            self.by_send_count.remove(&(sent, node));
        }
    }

    /// Returns the `count` members whose updates were sent least often, each with that number.
    pub(super) fn least_sent(&self, count: usize) -> Vec<(u32, NodeId)> {
        self.by_send_count.iter().take(count).copied().collect()
    }
}
