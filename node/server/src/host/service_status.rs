//! Reports whether the node can serve clients, and exchanges HTTP and Redis addresses with peers.

use std::sync::Arc;

use quorate_core::node::StateView;
use quorate_ring::{Member, MemberId, Shard};
use quorate_runtime::{cluster::buckets::Bucket, message::ClientProtocol};
use quorate_wire::BucketInfo;

use super::Host;

/// The stage of a shard's life cycle. A node is at the greatest stage of its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LifecycleStage {
    /// It serves clients.
    Ready,
    /// It is not ready yet.
    Starting,
    /// The node is being drained or stopped, but serves requests until its grace period ends.
    Draining,
    /// The grace period has ended.
    Drained,
}

/// The state that determines whether the node can serve clients.
#[derive(Clone, Copy, Debug)]
pub struct ServiceStatus {
    /// The greatest stage of its shards.
    pub stage: LifecycleStage,
    /// The number of nodes in the ring.
    pub members: usize,
    /// The number of reachable nodes, including this one.
    pub reachable: usize,
}

/// Returns the unreachable members among the same `shard` of all nodes, with which a shard shares its keys.
fn unreachable_peers(view: StateView<'_>, shard: Shard) -> impl Iterator<Item = &Member> {
    let unreachable = view.unreachable_members();
    let members = view.ring_for_reads().members().iter();
    members.filter(move |member| member.shard == shard && unreachable.contains(&member.id))
}

impl Host {
    /// Returns the state of the whole node, with the peers that this shard reaches.
    pub fn service_status(&self) -> ServiceStatus {
        let stages = self.process.serving_hosts().map(|shard| shard.lifecycle_stage());
        let stage = stages.max().unwrap_or(LifecycleStage::Starting);
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let members = view.ring_for_reads().node_count();
        let reachable = members - unreachable_peers(view, self.shard()).count();
        ServiceStatus { stage, members, reachable }
    }

    fn lifecycle_stage(&self) -> LifecycleStage {
        if self.is_ready() {
            return LifecycleStage::Ready;
        }
        let inner = self.lock_state();
        let view = inner.node.state_view();
        if view.is_ready() {
            LifecycleStage::Ready
        } else if view.is_drain_grace_period_over(self.clock.now()) {
            LifecycleStage::Drained
        } else if view.is_draining() {
            LifecycleStage::Draining
        } else {
            LifecycleStage::Starting
        }
    }

    /// Returns the number of nodes among which this node needs a majority, and the names of the unreachable
    /// ones. Only the local site counts if it can operate alone; otherwise all nodes do.
    pub(crate) fn member_reachability(&self) -> (usize, Vec<String>) {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let needed = view.members_for_serving_majority();
        let unreachable =
            unreachable_peers(view, self.shard()).filter(|node| needed.contains(&node.id));
        let mut names: Vec<_> = unreachable.map(|node| node.node_name().to_owned()).collect();
        names.sort_unstable();
        (view.ring_for_reads().shards().whole_nodes(needed.len()), names)
    }

    /// Returns whether this node can read or write most keys in one of these buckets. `None` if none exists.
    pub fn has_quorum_in_any_bucket(&self, buckets: &[String]) -> Option<bool> {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let mut known = buckets.iter().filter_map(|name| view.can_reach_bucket_quorum(name));
        Some(known.next()? || known.any(|has_quorum| has_quorum))
    }

    /// Returns the id and the settings of a bucket, if this node knows it.
    pub(crate) fn find_bucket(&self, name: &str) -> Option<Bucket> {
        self.lock_state().node.state_view().find_bucket(name)
    }

    /// Returns the settings of a bucket, if this node knows it.
    pub fn bucket_info(&self, name: &str) -> Option<Arc<BucketInfo>> {
        self.lock_state().node.state_view().bucket(name)
    }

    /// True if clients may send their tokens to this member: it is admitted, and the certificate that it last
    /// presented is still valid.
    fn is_member_with_valid_cert(&self, name: &str) -> bool {
        if self.is_retired(MemberId::from_name(name)) {
            return false;
        }
        if name == self.node_name() {
            return !self.is_unstaged_or_removed();
        }
        // An unadmitted node has no link.
        let peer =
            self.find_peer_link(MemberId::from_name(name)).and_then(|link| link.peer_certificate());
        peer.is_some_and(|peer| self.check_expiry_and_revocation(&peer).is_ok())
    }

    /// The name and the address of each other trusted member of this site that serves Redis clients now.
    pub fn peers_serving_redis(&self) -> Vec<(String, String)> {
        let mut peers = self.lock_state().node.state_view().redis_peers();
        peers.retain(|(name, _)| self.is_member_with_valid_cert(name));
        peers
    }

    /// The trusted nodes of the ring, each with the HTTP address that it has last sent to this node.
    pub(crate) fn http_addresses(&self) -> Vec<(Member, Option<String>)> {
        let mut members = self.lock_state().node.state_view().http_addresses();
        members.retain(|(member, _)| {
            member.shard == Shard::FIRST && self.is_member_with_valid_cert(&member.name)
        });
        members
    }

    /// Advertises this node's address for `protocol` to its peers. `None` withdraws the address.
    pub(super) fn advertise_address(&self, protocol: ClientProtocol, address: Option<String>) {
        self.apply_inputs_and_send_outputs(|inner, now| {
            inner.node.advertise_client_address(now, protocol, address);
        });
    }
}
