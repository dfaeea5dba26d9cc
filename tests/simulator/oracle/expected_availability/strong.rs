//! Decides whether a request for a strong key had to succeed.

use bytes::Bytes;
use quorate_ring::{MemberId, NodeUuid, Token};
use quorate_wire::{Limit, Request, Response};

use super::{
    HealthLevel, JUST_RECOVERED, SETTLE_TIME, TIMEOUT_MIN,
    failure_causes::{FailureCause, MISSED_GC_EPOCH, RequestRoute},
};
use crate::{
    clients::workload::Call,
    options::STRONG_BUCKET,
    oracle::{
        availability::is_unavailable,
        exempt_if,
        strong_availability::{GUARANTEE, has_majorities, rejected_despite_majority},
    },
    simulated_node::OpenRequest,
    world::{World, key_owners::TOKEN_SEED, net::LinkFault},
};

/// The number of sequential message hops in a forwarded write that runs both Paxos phases.
const WRITE_HOPS: u64 = 6;
/// The message loss rate, per million, up to which retransmissions must make every request succeed.
const LOSS_TOLERATED: u32 = 10_000;

const OLDER_RING: &str = "a node cannot learn of the ring in which it has a majority";

impl World {
    /// Checks that a node rejects a request for a strong key only if it lacks a healthy majority.
    pub(crate) fn check_strong_rejection(
        &mut self,
        node: usize,
        waiting: &OpenRequest,
        response: &Response,
    ) {
        let attempt = &waiting.attempt;
        if !matches!(attempt.call, Call::Strong(..) | Call::RedisQueue(..)) {
            return;
        }
        let key = if let Request::Get(get) = &attempt.request {
            &get.key
        } else if let Request::Put(write) | Request::Delete(write) = &attempt.request {
            &write.key
        } else {
            return;
        };
        let began = waiting.deadline.saturating_sub(attempt.timeout);
        let route =
            RequestRoute::of(node, Token::for_key(TOKEN_SEED, STRONG_BUCKET, key).get(), waiting);
        let Response::Error(error) = response else {
            self.health.streaks.remove(&route);
            self.strong.required_in_changes +=
                u64::from(!self.rings.is_stable() && self.must_serve_strong(node, key, began));
            return;
        };
        // `check_op_id_date` validates rejections for expired operation ids.
        if !is_unavailable(error) || error.limit == Some(Limit::RememberedOperations) {
            return;
        }
        if !self.must_serve_strong(node, key, began) {
            exempt_if(self.has_healthy_majority(node, key, began), GUARANTEE, JUST_RECOVERED);
        } else if let Some(cause) = self.strong_failure_cause(node, key, waiting) {
            self.exempt_rejection(GUARANTEE, route, cause, error);
        } else {
            let name = &self.processes[node].name;
            self.record_check(Err(rejected_despite_majority(
                name,
                key,
                self.rings.newest(),
                error,
                self.now,
            )));
        }
    }

    /// Returns why a request may fail despite a healthy majority. A ring change is not a valid reason.
    fn strong_failure_cause(
        &self,
        node: usize,
        key: &Bytes,
        waiting: &OpenRequest,
    ) -> Option<FailureCause> {
        use FailureCause::{Persistent, Transient};
        let budget = waiting.attempt.timeout;
        let began = waiting.deadline.saturating_sub(budget);
        let since = began.saturating_sub(SETTLE_TIME);
        let owners = self.strong_owners_since(key, since);
        let nodes = [&[node], &owners[..]].concat();
        // A retransmission overcomes a delay, unless it waits behind the late message or is delayed too.
        let net = &self.options.net;
        let delay_max = self.options.strong.vote_delay_max
            + if net.reorder || net.tail_chance == 0 { 0 } else { net.tail_max };
        let is_late = |fault| self.network.had_fault(fault, &nodes, since);
        let is_prompt = net.loss <= LOSS_TOLERATED
            && !self.options.sites.is_on()
            && !self.options.has_high_latency()
            && !is_late(LinkFault::Delay)
            && !is_late(LinkFault::Congestion);
        Some(if nodes.iter().any(|other| self.health.overloaded_at[*other] >= Some(began)) {
            Persistent("the asked node or an owner is at a limit")
        } else if self.is_cut_off_in_an_older_ring(node, key, began) {
            Persistent(OLDER_RING)
        } else if let Some(cause) = self.persistent_network_cause(node, &owners, &nodes, waiting) {
            cause
        } else if self.cannot_adopt_gc_epoch(&nodes, waiting) {
            Persistent(MISSED_GC_EPOCH)
        } else if budget < WRITE_HOPS * delay_max && is_late(LinkFault::Delay) {
            Persistent("late votes can outlast the timeout")
        } else if !is_prompt && self.has_unreliable_link(&nodes, since) {
            Transient("a message is lost or late, and success follows soon")
        } else if budget < TIMEOUT_MIN {
            Transient("the timeout is short, and success follows soon")
        } else {
            return None;
        })
    }

    /// Returns whether `node` lacks a majority in the newest configuration known to any node that it can
    /// reach. It must then reject requests, whatever the other side of the partition has decided since.
    fn is_cut_off_in_an_older_ring(&self, node: usize, key: &Bytes, began: u64) -> bool {
        let since = began.saturating_sub(SETTLE_TIME);
        let reached = (0..self.processes.len()).filter(|other| {
            let serves = self.health.nodes[*other].since(HealthLevel::Serving);
            serves.is_some_and(|at| at <= since) && self.are_connected(node, *other, since)
        });
        let known = reached
            .filter_map(|other| self.health.adoptions[other].range(..=since).next_back())
            .max_by_key(|(_, config)| config.epoch);
        let token = Token::for_key(TOKEN_SEED, STRONG_BUCKET, key);
        let healthy = self.healthy_voters(node, token, since);
        known.is_some_and(|(_, config)| {
            !has_majorities(config, token, self.layout.strong_placement, &healthy)
        })
    }

    /// Returns the nodes that have owned the key in any ring since the given time.
    fn strong_owners_since(&self, key: &Bytes, since: u64) -> Vec<usize> {
        let token = Token::for_key(TOKEN_SEED, STRONG_BUCKET, key);
        let owns = |other: usize| {
            let configs = self.rings.since(since);
            let mut rings = configs.flat_map(|config| config.old_ring.iter().chain([&config.ring]));
            let id = self.processes[other].id;
            rings.any(|ring| ring.owners(token, self.layout.strong_placement).contains(&id))
        };
        (0..self.processes.len()).filter(|other| owns(*other)).collect()
    }

    /// Returns whether the key had a healthy majority of owners in each ring, under every configuration
    /// that a node may have followed since the request `began`.
    fn must_serve_strong(&self, node: usize, key: &Bytes, began: u64) -> bool {
        // Peers learn of a non-member through the member list, which is sent to one peer per second.
        let is_member = self.rings.newest().voter_data_dir_id(self.processes[node].id).is_some();
        let unknown = u64::from(!is_member) * self.processes.len() as u64 * 1_000_000_000;
        let since = began.checked_sub(SETTLE_TIME.max(unknown));
        since.is_some_and(|since| self.has_healthy_majority(node, key, since))
    }

    /// Returns whether `node` has reached a healthy majority in every ring since the given time.
    fn has_healthy_majority(&self, node: usize, key: &Bytes, since: u64) -> bool {
        let token = Token::for_key(TOKEN_SEED, STRONG_BUCKET, key);
        let healthy = self.healthy_voters(node, token, since);
        let mut configs = self.rings.since(since);
        healthy.contains(&self.processes[node].id)
            && configs
                .all(|config| has_majorities(config, token, self.layout.strong_placement, &healthy))
    }

    /// Returns the nodes that have been healthy, and could reach `node` and each other, since the given time.
    /// A node that has lost its data directory, or its record with this token, votes again after the repair.
    fn healthy_voters(&self, node: usize, token: Token, since: u64) -> Vec<MemberId> {
        let mut healthy: Vec<usize> = Vec::new();
        for other in [node].into_iter().chain(0..self.processes.len()) {
            let healthy_since = self.health.nodes[other].since(HealthLevel::HasSpace);
            let is_connected = |known: &usize| self.are_connected(*known, other, since);
            if healthy_since.is_some_and(|at| at <= since)
                && !self.corruptions[other].affects_token(
                    self.layout.strong_bucket,
                    token.get(),
                    since,
                )
                && !self.cannot_register(other, since)
                && healthy.iter().all(is_connected)
            {
                healthy.push(other);
            }
        }
        healthy.iter().map(|at| self.processes[*at].id).collect()
    }

    /// Returns whether a process cannot vote because it has reached no majority of members since it started.
    /// Its directory might be a restored one, so it must not vote, except on the keys of a site whose
    /// majority it has reached. An initial member does not vote until a majority has recorded its directory.
    fn cannot_register(&self, node: usize, since: u64) -> bool {
        let voters = &self.rings.newest().voters;
        let responds = |other: &usize| {
            let stores = self.health.nodes[*other].since(HealthLevel::Writable);
            stores.is_some_and(|at| at <= since) && self.are_connected(node, *other, since)
        };
        let numbers = voters.iter().filter_map(|voter| self.node_indexes.get(&voter.node));
        let is_bootstrapping =
            self.rings.newest().voter_data_dir_id(self.processes[node].id) == Some(NodeUuid::ANY);
        let lacks_registration =
            self.processes[node].is_site_only || self.health.was_unregistered(node, since);
        (is_bootstrapping || lacks_registration) && {
            let shards = self.rings.newest().ring_for_reads().shards();
            !shards.is_majority_of_nodes(numbers.copied().filter(responds).count(), voters.len())
        }
    }
}
