//! Passes join requests and responses to the node, and determines which nodes are peers.
//!
//! A node is *unadmitted* before an operator has staged it and after its removal, and may then only request
//! to join. This node has a link (an outgoing connection) to each admitted node, and accepts only those as
//! peers.

use std::sync::Arc;

use quorate_ring::{Member, MemberId, RingEpoch, Shard};
use quorate_runtime::cluster::pending_members::JoinResponse;
use quorate_wire::{ErrorBody, ErrorCode};

use super::Host;
use crate::net::{advertised_address::check_reachable_from, peer_link::Link};

impl Host {
    /// Returns the outgoing connection to a peer.
    pub(crate) fn find_peer_link(&self, node: MemberId) -> Option<Arc<Link>> {
        self.lock_state().links.get(&node).cloned()
    }

    /// The addresses of the other nodes. `None` if the list is empty, but possibly out of date.
    pub(crate) fn peer_addresses(&self) -> Option<Vec<String>> {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let nodes = view.members().into_iter().filter(|member| member.shard == Shard::FIRST);
        let others = nodes.filter(|node| node.name != self.node_name());
        let others: Vec<_> = others.map(|member| member.address).collect();
        (!others.is_empty() || view.is_ready() && !view.is_rebuilding()).then_some(others)
    }

    /// Handles a join request. `unopenable` is the sender's error message if its store is corrupt.
    pub(crate) fn on_join_request(
        &self,
        member: &Member,
        states_default_weight: bool,
        unopenable: Option<&str>,
    ) -> Result<JoinResponse, ErrorBody> {
        self.apply_inputs_and_send_outputs(|inner, now| match unopenable {
            Some(message) => {
                // The periodic disk check may not have passed on the newest gaps yet.
                inner.node.handle_lost_token_ranges(inner.store.reader().lost_token_ranges());
                inner.node.handle_peer_store_unopenable(now, member, message)
            }
            None => {
                let response = inner.node.handle_join_request(now, member)?;
                inner.node.handle_stated_weight(member.id, states_default_weight);
                Ok(response)
            }
        })
    }

    /// Returns the epoch of this node's configuration, if that lists this node as a member.
    pub(crate) fn epoch_if_member(&self) -> Option<RingEpoch> {
        let inner = self.lock_state();
        let config = inner.node.state_view().config();
        config.member(MemberId::from_name(&self.name)).map(|_| config.epoch)
    }

    /// Rejects the join request of a node that is a member in a configuration that this node has not reached.
    ///
    /// If this node is merely behind, the other members will tell it. But if the cluster was restored from
    /// snapshots, admitting that node would replace the cluster's configuration by one of the discarded
    /// history.
    pub(crate) fn check_shares_history(
        &self,
        member: &Member,
        epoch: RingEpoch,
    ) -> Result<(), ErrorBody> {
        let inner = self.lock_state();
        let config = inner.node.state_view().config();
        if epoch < config.epoch || config.member(member.id).is_some() {
            return Ok(());
        }
        let (name, me) = (&member.name, &self.name);
        let message = format!(
            "{name} is a member of ring {}, but {me} has ring {} without it; nothing was changed",
            epoch.get(),
            config.epoch.get()
        );
        Err(ErrorBody::new(ErrorCode::Unavailable, message).with_advice(&format!(
            "If the cluster was restored from snapshots that are older than {name}, stop {name}, move its \
             data directory aside, and start it again"
        )))
    }

    /// Rejects a new node with a loopback address if a member is on another machine. The new node cannot
    /// notice this itself if it has asked a member on its own machine.
    pub(crate) fn check_members_can_reach(&self, applicant: &Member) -> Result<(), ErrorBody> {
        let links: Vec<_> = {
            let inner = self.lock_state();
            if inner.node.state_view().config().member(applicant.id).is_some() {
                return Ok(());
            }
            inner.links.values().cloned().collect()
        };
        let checked = links
            .iter()
            .try_for_each(|link| check_reachable_from(&applicant.address, link.address()));
        checked.map_err(|problem| ErrorBody::new(ErrorCode::InvalidArgument, problem.to_string()))
    }

    /// Rejects a new node that states the address of a running one, as a copied configuration does. The error
    /// is retryable, because a node that has just stopped still appears to be running.
    pub(crate) fn check_address_is_free(&self, applicant: &Member) -> Result<(), ErrorBody> {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let is_running = |other: &Member| {
            let is_connected =
                inner.links.get(&other.id).is_some_and(|link| link.round_trip_time().is_some());
            other.name == self.name
                || (is_connected
                    && view.can_reach(other.id)
                    && view.peer_gossip_process_id(other.id).is_some())
        };
        let Member { id, name, address, .. } = applicant;
        let mut others =
            view.members().into_iter().filter(|other| other.id != *id && other.address == *address);
        let Some(other) = others.find(is_running).filter(|_| view.config().member(*id).is_none())
        else {
            return Ok(());
        };
        let message = format!(
            "{} is running at {address}, so {name} has not joined: set listen and advertise to an address of \
             its own. `quorate init --add HOST` writes such a configuration",
            other.name
        );
        Err(ErrorBody::new(ErrorCode::Unavailable, message))
    }

    /// Handles the response of member `from` to a repeated join request.
    pub(crate) fn on_join_response(&self, from: MemberId, response: &JoinResponse) {
        if self.is_retired(from) || self.stop_if_initial_members_differ(response) {
            return;
        }
        self.apply_inputs_and_send_outputs(|inner, now| {
            inner.node.handle_join_response(now, from, response);
        });
    }

    /// Whether this node has a connection to any other node.
    pub(crate) fn has_outbound_connection(&self) -> bool {
        let inner = self.lock_state();
        inner.links.values().any(|link| link.round_trip_time().is_some())
    }

    /// Whether any other node has a connection to this one.
    pub(crate) fn has_inbound_connection(&self) -> bool {
        self.connections.peer_connection_count() != 0
    }

    /// True if a member is unreachable, and no reachable one has `address`. That member may have moved there.
    pub(crate) fn may_find_member_at(&self, address: &str) -> bool {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        !view.unreachable_members().is_empty()
            && !inner
                .links
                .iter()
                .any(|(id, link)| link.address() == address && view.can_reach(*id))
    }

    /// True for a node that has joined the cluster, but has not been given partitions of the ring yet.
    pub(crate) fn has_yet_to_join_ring(&self) -> bool {
        let inner = self.lock_state();
        let member = inner.node.state_view().config().member(MemberId::from_name(&self.name));
        member.is_none() && !inner.node.state_view().has_left_ring()
    }

    /// True while this node is not yet staged or has been removed, and so may only send join requests.
    pub(crate) fn is_unstaged_or_removed(&self) -> bool {
        self.lock_state().node.state_view().awaits_join_approval(MemberId::from_name(&self.name))
    }

    /// True if `node` waits to be staged, and was never removed.
    pub(crate) fn is_peer_join_pending(&self, node: MemberId) -> bool {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        view.awaits_join_approval(node) && !view.config().removed.contains(&node)
    }

    /// True if `node` has left the ring and handed off all its data.
    pub(super) fn is_retired(&self, node: MemberId) -> bool {
        self.lock_state().node.state_view().is_retired(node)
    }

    /// True if the configuration lists `node` as removed.
    pub(crate) fn is_removed(&self, node: MemberId) -> bool {
        self.lock_state().node.state_view().config().removed.contains(&node)
    }

    /// Waits until `node` is no longer a peer. A change of its address does not end the wait.
    pub(crate) async fn wait_until_peer_removed(&self, node: MemberId) {
        while let Some(link) = self.find_peer_link(node) {
            link.wait_until_replaced().await;
        }
    }
}
