//! Steers feeds and long polls away from nodes on which they have recently failed.
//!
//! These requests repeat, and latency-based routing would choose the same node each time, because a node that
//! is partitioned from its peers still responds quickly to clients.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::Instant;

use crate::connection::node_state::NodeLink;

/// How long a failed node is avoided. This spans several long polls.
const AVOID_FAILED_NODE_FOR: Duration = Duration::from_secs(30);

/// The nodes that feeds and long polls avoid, each with the time of its failure.
#[derive(Debug, Default)]
pub(crate) struct RecentlyFailedNodes(Mutex<Vec<(Arc<NodeLink>, Instant)>>);

impl RecentlyFailedNodes {
    fn lock_avoided_nodes(&self) -> MutexGuard<'_, Vec<(Arc<NodeLink>, Instant)>> {
        self.0.lock().expect("nothing panics with this lock")
    }

    pub(crate) fn avoid_node(&self, link: &Arc<NodeLink>) {
        let mut avoided = self.lock_avoided_nodes();
        avoided.retain(|(known, _)| !Arc::ptr_eq(known, link));
        avoided.push((link.clone(), Instant::now()));
    }

    /// Chooses a node with `choose_except`, excluding both `tried` and recently failed nodes. If that
    /// excludes every node, forgets the failures and chooses again.
    pub(crate) fn choose_node_avoiding_failed(
        &self,
        tried: &[Arc<NodeLink>],
        choose_except: impl Fn(&[Arc<NodeLink>]) -> Option<Arc<NodeLink>>,
    ) -> Option<Arc<NodeLink>> {
        let mut excluded = tried.to_vec();
        self.lock_avoided_nodes().retain(|(_, failed)| failed.elapsed() < AVOID_FAILED_NODE_FOR);
        excluded.extend(self.lock_avoided_nodes().iter().map(|(link, _)| link.clone()));
        choose_except(&excluded).or_else(|| {
            self.lock_avoided_nodes().clear();
            choose_except(tried)
        })
    }
}
