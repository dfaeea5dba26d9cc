//! Reads what the node can do for clients now, and passes its address for Redis clients to its peers.

use quorate_wire::BucketInfo;

use super::Host;

/// Where a node is between its start and its stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceStage {
    Starting,
    Ready,
    /// The node is drained or stops, but serves requests until its grace period ends.
    Draining,
    /// The grace period has ended.
    Drained,
}

/// What decides whether the node can serve clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service {
    pub(crate) stage: ServiceStage,
    /// The number of members of the ring.
    pub(crate) members: usize,
    /// How many of the members this node reaches. It reaches itself.
    pub(crate) reached: usize,
}

impl Host {
    pub(crate) fn service(&self) -> Service {
        let inner = self.inner();
        let view = inner.node.view();
        let stage = if view.is_ready() {
            ServiceStage::Ready
        } else if view.is_drained(self.clock.now()) {
            ServiceStage::Drained
        } else if view.is_draining() {
            ServiceStage::Draining
        } else {
            ServiceStage::Starting
        };
        Service {
            stage,
            members: view.ring_size(),
            reached: view.ring_size() - view.out_of_reach().len(),
        }
    }

    /// The buckets that this node knows.
    pub(crate) fn known_buckets(&self) -> Vec<BucketInfo> {
        self.inner().node.view().buckets()
    }

    /// The name and the address of each other member that serves Redis clients now.
    pub(crate) fn redis_peers(&self) -> Vec<(String, String)> {
        self.inner().node.view().redis_peers()
    }

    /// Tells the peers where this node serves Redis clients, or that it serves none now.
    pub(crate) fn offer_redis(&self, address: Option<String>) {
        self.input(|inner, now| inner.node.offer_redis(now, address));
    }
}
