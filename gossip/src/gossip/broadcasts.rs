//! Counts how often each member's latest update has been sent.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::MemberId;

/// The members whose updates are still being gossiped. At startup that is every member, so avoid scans.
#[derive(Debug, Default)]
pub(super) struct BroadcastQueue {
    send_counts: BTreeMap<MemberId, u32>,
    by_send_count: BTreeSet<(u32, MemberId)>,
}

impl BroadcastQueue {
    /// Sets how many times a member's update has been sent. Pass zero to start gossiping a new update.
    pub(super) fn set_send_count(&mut self, node: MemberId, sent: u32) {
        self.remove(node);
        self.send_counts.insert(node, sent);
        self.by_send_count.insert((sent, node));
    }

    pub(super) fn remove(&mut self, node: MemberId) {
        if let Some(sent) = self.send_counts.remove(&node) {
            self.by_send_count.remove(&(sent, node));
        }
    }

    /// Returns (send count, member) for the `count` updates that have been sent least often.
    pub(super) fn least_sent_updates(&self, count: usize) -> Vec<(u32, MemberId)> {
        self.by_send_count.iter().take(count).copied().collect()
    }
}
