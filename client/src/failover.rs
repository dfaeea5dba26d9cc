//! Keeps feeds and waiters away from the nodes that have failed them.
//!
//! They ask again and again, and routing alone would choose the same nodes each time: a node that is cut off
//! from its peers still answers its clients fast.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::Instant;

use crate::node_link::NodeLink;

/// How long a node is avoided. It is longer than several requests that wait.
const AVOIDED_FOR: Duration = Duration::from_secs(30);

/// The nodes that feeds and waiters avoid, each with the time of its failure.
#[derive(Debug, Default)]
pub(crate) struct Failover(Mutex<Vec<(Arc<NodeLink>, Instant)>>);

impl Failover {
    fn avoided(&self) -> MutexGuard<'_, Vec<(Arc<NodeLink>, Instant)>> {
        self.0.lock().expect("nothing panics with this lock")
    }

    /// Avoids a node that has failed.
    pub(crate) fn avoid(&self, link: &Arc<NodeLink>) {
        let mut avoided = self.avoided();
        avoided.retain(|(known, _)| !Arc::ptr_eq(known, link));
        avoided.push((link.clone(), Instant::now()));
    }

    /// Returns what `choose_except` finds without the nodes that were `tried` or are avoided. If no node is
    /// left, none is avoided any longer.
    pub(crate) fn choose(
        &self,
        tried: &[Arc<NodeLink>],
        choose_except: impl Fn(&[Arc<NodeLink>]) -> Option<Arc<NodeLink>>,
    ) -> Option<Arc<NodeLink>> {
        let mut excluded = tried.to_vec();
        self.avoided()
            .retain(|(_, failed)| failed.elapsed() < AVOIDED_FOR);
        excluded.extend(self.avoided().iter().map(|(link, _)| link.clone()));
        choose_except(&excluded).or_else(|| {
            self.avoided().clear();
            choose_except(tried)
        })
    }
}
