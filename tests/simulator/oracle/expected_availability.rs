//! Tracks since when each node has been healthy and each link open, and decides from that whether a
//! request had to succeed.

mod failure_causes;
mod feed;
mod strong;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::node::Node;
use quorate_ring::ClusterConfig;
use quorate_runtime::message::Message;
use quorate_wire::{Cause, Condition, ErrorBody, ErrorCode, Limit, Request, Response};

use self::failure_causes::{FailureCause, RejectionStreak, RequestRoute, crdt_key};
use crate::{
    clients::{
        history::{Op, index_of},
        workload::{Attempt, Call},
    },
    oracle::{
        availability::{
            GUARANTEE, NodeCount, check_not_stalled, check_rejection, is_unavailable,
            unreadable_key,
        },
        exempt, exempt_if,
        read_consistency::PendingRead,
    },
    simulated_node::OpenRequest,
    world::World,
};

/// The time within which all nodes must notice that a node or link has recovered, in nanoseconds.
const SETTLE_TIME: u64 = 8_000_000_000;
/// The shortest request timeout for which availability is checked, in nanoseconds. With less, a node may not
/// have the time to notice unresponsive peers.
const TIMEOUT_MIN: u64 = 2_500_000_000;

/// How long a node may take to notice which nodes it cannot reach, in nanoseconds.
const DETECTION_TIME: u64 = 3_000_000_000;

const JUST_RECOVERED: &str = "a node or a link has just recovered";

/// The bucket's limit of siblings.
const SIBLINGS_MAX: usize = 100;

/// Since when a node has been healthy, in each of four senses; `None` while it is not.
#[derive(Clone, Copy, Debug, Default)]
struct NodeHealth {
    /// Since when the process has run with a disk that syncs at its usual speed. Disk reads may hang: the
    /// node must then serve its clients from other replicas.
    serving_since: Option<u64>,
    /// Since when the node has been serving and its disk has completed reads.
    readable_since: Option<u64>,
    /// Since when the node has been readable and its disk has accepted writes.
    writable_since: Option<u64>,
    /// Since when the node has been writable and its disk has had ample free space.
    has_space_since: Option<u64>,
    /// The last time at which the node ran with a full or slow disk; `u64::MAX` while it does.
    degraded_until: u64,
    /// When the node last received an input while it was not registered.
    unregistered_at: Option<u64>,
}

/// The health of all nodes and links.
#[derive(Debug)]
pub struct Health {
    nodes: Vec<NodeHealth>,
    /// Since when each link has been open, by sender and receiver.
    links: Vec<Vec<Option<u64>>>,
    /// When each node last reached one of its resource limits.
    overloaded_at: Vec<Option<u64>>,
    /// Like `overloaded_at`, but ignores a full disk.
    busy_at: Vec<Option<u64>>,
    /// When the health of a node or a link last changed.
    changed_at: u64,
    /// When the ring last changed.
    ring_changed_at: u64,
    /// For each node, when it adopted which cluster configuration.
    adoptions: Vec<BTreeMap<u64, Arc<ClusterConfig>>>,
    /// By node and slot, when a peer last reported a GC epoch as stale while only its site had registered
    /// the node.
    stale_gc_epoch_at: BTreeMap<(usize, u8), u64>,
    /// The serial numbers of the requests that clients have cancelled.
    cancelled: BTreeSet<u64>,
    /// The messages of the justified rejections of each forwarded write, by request serial number.
    rejections: BTreeMap<u64, Vec<String>>,
    /// The exempted rejections on each route since its last success.
    streaks: BTreeMap<RequestRoute, RejectionStreak>,
    /// The number of requests that succeeded while enough nodes were healthy, so that a failure would have
    /// been a bug.
    pub required_successes: u64,
}

/// How healthy a node must be. Each level corresponds to a field of `NodeHealth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HealthLevel {
    Serving,
    Readable,
    Writable,
    HasSpace,
}

impl NodeHealth {
    const fn since(self, level: HealthLevel) -> Option<u64> {
        match level {
            HealthLevel::Serving => self.serving_since,
            HealthLevel::Readable => self.readable_since,
            HealthLevel::Writable => self.writable_since,
            HealthLevel::HasSpace => self.has_space_since,
        }
    }
}

impl Health {
    /// Returns the state before any node has started.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self {
            nodes: vec![NodeHealth::default(); nodes],
            links: vec![vec![None; nodes]; nodes],
            overloaded_at: vec![None; nodes],
            busy_at: vec![None; nodes],
            changed_at: 0,
            ring_changed_at: 0,
            adoptions: vec![BTreeMap::new(); nodes],
            stale_gc_epoch_at: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            rejections: BTreeMap::new(),
            streaks: BTreeMap::new(),
            required_successes: 0,
        }
    }

    /// Records that a node has reached one of its limits.
    pub fn record_overload(&mut self, node: usize, limit: Limit, now: u64) {
        self.overloaded_at[node] = Some(now);
        if limit != Limit::DiskFull {
            self.busy_at[node] = Some(now);
        }
    }

    /// Records whether a node is registered. Call this before it handles an input.
    pub(crate) fn record_registration(&mut self, node: usize, machine: &Node, now: u64) {
        if !machine.state_view().is_data_directory_trusted()
            && !machine.state_view().is_registered_in_site_only()
        {
            self.nodes[node].unregistered_at = Some(now);
        }
    }

    /// Returns whether a node was unregistered at any time since a read `began`. Its response may then not
    /// count towards the quorum, even if it registers before the read ends.
    fn was_unregistered(&self, node: usize, began: u64) -> bool {
        self.nodes[node].unregistered_at >= Some(began)
    }

    /// Returns whether an `unknown_outcome` error quotes a justified rejection of this request. Compares the
    /// recorded message text, because the error's `cause` would also match rejections for other keys.
    fn quotes_rejection(&self, serial: u64, error: &ErrorBody) -> bool {
        let mut sent = self.rejections.get(&serial).into_iter().flatten();
        error.code == ErrorCode::UnknownOutcome && sent.any(|text| error.message.contains(text))
    }

    /// Records that a client has cancelled a request.
    pub fn cancel(&mut self, serial: u64) {
        self.cancelled.insert(serial);
    }

    /// Records that a node has adopted a cluster configuration.
    pub fn record_config(&mut self, node: usize, config: &Arc<ClusterConfig>, now: u64) {
        self.adoptions[node].insert(now, Arc::clone(config));
    }

    /// Returns a node's configuration epoch at the given time; zero for the initial configuration.
    pub(crate) fn epoch_at(&self, node: usize, at: u64) -> u64 {
        let adopted = self.adoptions[node].range(..=at).next_back();
        adopted.map_or(0, |(_, config)| config.epoch.get())
    }

    /// Records that the ring has changed.
    pub const fn ring_changed(&mut self, now: u64) {
        self.ring_changed_at = now;
    }
}

impl World {
    /// Updates the health of all nodes and links. Call this whenever their health may have changed.
    pub fn record_health(&mut self) {
        let now = self.now;
        let count = self.processes.len();
        for node in 0..count {
            let process = &self.processes[node];
            let serves = process.is_up() && !process.disk.is_slow();
            let runs = serves && !process.disk.hangs();
            let stores = runs && !process.disk.is_full();
            let has_space = stores && !process.is_disk_low;
            let known = &mut self.health.nodes[node];
            known.degraded_until = if process.is_up() && !has_space {
                u64::MAX
            } else {
                known.degraded_until.min(now)
            };
            for (health, since) in [
                (serves, &mut known.serving_since),
                (runs, &mut known.readable_since),
                (stores, &mut known.writable_since),
                (has_space, &mut known.has_space_since),
            ] {
                if health != since.is_some() {
                    self.health.changed_at = now;
                }
                *since = health.then(|| since.unwrap_or(now));
            }
            for other in 0..count {
                let open = self.network.open_from(node, other);
                let since = &mut self.health.links[node][other];
                let before = *since;
                *since = open.map(|from| since.unwrap_or(now).max(from));
                if *since != before {
                    self.health.changed_at = self.health.changed_at.max(since.unwrap_or(now));
                }
            }
        }
    }

    /// Returns whether two nodes could exchange messages ever since the given time.
    fn are_connected(&self, one: usize, other: usize, since: u64) -> bool {
        let is_connected = |from: usize, to: usize| {
            let open = self.health.links[from][to];
            from == to || open.is_some_and(|at| at <= since)
        };
        is_connected(one, other) && is_connected(other, one)
    }

    fn is_healthy(&self, node: usize, level: HealthLevel, since: u64) -> bool {
        let health = self.health.nodes[node].since(level);
        let machine = self.processes[node].machine.as_ref();
        health.is_some_and(|at| at <= since)
            && machine.is_none_or(|machine| {
                // Require the newest ring, because a node that missed a ring change does not know the
                // replicas of keys.
                (machine.state_view().is_data_directory_trusted()
                    || machine.state_view().is_registered_in_site_only())
                    && machine.state_view().config().epoch == self.rings.newest().epoch
            })
    }

    /// Returns a group of nodes that have been running and could all reach each other since the given
    /// time. The group grows from `node`, and prefers the key's replicas.
    fn healthy_group(&self, node: usize, owners: &[usize], since: u64) -> Vec<usize> {
        let others = (0..self.processes.len())
            .filter(|other| !owners.contains(other) && self.is_same_site(node, *other));
        let mut healthy: Vec<usize> = Vec::new();
        for other in [node].into_iter().chain(owners.iter().copied()).chain(others) {
            let is_connected = |known: &usize| self.are_connected(*known, other, since);
            let level = if other == node { HealthLevel::Serving } else { HealthLevel::Readable };
            if !healthy.contains(&other)
                && self.is_healthy(other, level, since)
                && healthy.iter().all(is_connected)
            {
                healthy.push(other);
            }
        }
        healthy
    }

    /// Returns whether a process is a member that can stand in for one of `owners`: the same shard of another
    /// node. So the oracle expects what the same nodes would give with one shard.
    fn is_fallback_for(&self, process: usize, owners: &[usize]) -> bool {
        !owners.contains(&process)
            && self.rings.newest().ring.member(self.processes[process].id).is_some()
            && self.is_same_shard(process, owners)
    }

    fn is_same_shard(&self, process: usize, owners: &[usize]) -> bool {
        owners.iter().all(|owner| self.members[*owner].shard == self.members[process].shard)
    }

    /// Returns whether `node` and all owners of a key, in all sites, have been healthy and connected.
    fn reaches_all_copies(&self, node: usize, key: u32, since: u64) -> bool {
        let owners = &self.layout.owners[index_of(key)];
        let healthy = self.healthy_group(node, owners, since);
        healthy.contains(&node)
            && owners.iter().all(|owner| {
                healthy.contains(owner)
                    && self.is_healthy(*owner, HealthLevel::HasSpace, since)
                    && !self.is_corrupt(*owner, key, since)
            })
    }

    /// Returns whether a fault may have kept `node` from consulting an owner since the write `op` began.
    pub(super) fn is_disturbed(&self, node: usize, op: &Op) -> bool {
        let since = op.started.saturating_sub(SETTLE_TIME);
        let nodes = [&[node], &self.layout.owners[index_of(op.key)][..]].concat();
        !self.reaches_all_copies(node, op.key, since)
            || !self.rings.is_stable()
            || since <= self.health.ring_changed_at
            || self.has_unreliable_link(&nodes, since)
            || nodes.iter().any(|node| self.health.overloaded_at[*node] >= Some(since))
    }

    /// Returns whether `node` and `replica` were healthy and connected before and during the write `op`.
    pub(super) fn is_undisturbed_pair(&self, node: usize, replica: usize, op: &Op) -> bool {
        let since = op.started.saturating_sub(SETTLE_TIME);
        let pair = [node, replica];
        self.rings.is_stable()
            && self.health.ring_changed_at < since
            && self.are_connected(node, replica, since)
            && !self.has_unreliable_link(&pair, since)
            && pair.into_iter().all(|node| {
                self.is_healthy(node, HealthLevel::HasSpace, since)
                    && self.health.overloaded_at[node] < Some(since)
                    && !self.health.was_unregistered(node, since)
            })
    }

    /// Counts an exemption for a rejection by a node that is unregistered or has an outdated ring.
    pub(crate) fn exempt_outdated_node(&self, waiting: &OpenRequest, response: &Response) {
        let attempt = &waiting.attempt;
        let is_checked = self.plain_key(&attempt.call).is_some()
            || crdt_key(&attempt.request).is_some()
            || matches!(attempt.call, Call::Feed(_));
        if is_checked && matches!(response, Response::Error(error) if is_unavailable(error)) {
            exempt(GUARANTEE, "the asked node is not registered, or lacks the newest ring");
        }
    }

    /// Checks the rejection of a request that `healthy_and_needed` does not model: a conditional write or a
    /// cross-site request. A retry must succeed soon if all owners are healthy.
    fn check_unmodelled_rejection(
        &mut self,
        node: usize,
        key: u32,
        waiting: &OpenRequest,
        error: &ErrorBody,
    ) {
        let since = waiting.deadline.saturating_sub(waiting.attempt.timeout + SETTLE_TIME);
        if since == 0 || !self.reaches_all_copies(node, key, since) || self.has_many_siblings(key) {
            return exempt(GUARANTEE, "a conditional or cross-site request lacks a healthy owner");
        }
        let cause = self.failure_cause(node, &self.layout.owners[index_of(key)], waiting);
        let cause = cause.unwrap_or(FailureCause::Transient(
            "a conditional or cross-site request needs more rounds",
        ));
        self.exempt_rejection(GUARANTEE, RequestRoute::of(node, key.into(), waiting), cause, error);
    }

    /// Checks a node's response: a request may be rejected only if too few nodes were healthy.
    pub(crate) fn check_availability(
        &mut self,
        node: usize,
        waiting: &OpenRequest,
        response: &Response,
    ) {
        let is_read = matches!(waiting.attempt.call, Call::Read(_));
        let error = if let Response::Error(error) = response {
            // The client cancelled the request, so this error is expected.
            if self.health.cancelled.contains(&waiting.attempt.serial)
                && error.cause == Some(Cause::Cancelled)
            {
                return;
            }
            if is_read && !self.faults_on {
                return self.check_final_read_error(node, waiting, error);
            }
            // `check_op_id_date` validates rejections for expired operation ids.
            if !is_unavailable(error) || error.limit == Some(Limit::RememberedOperations) {
                return;
            }
            let removes_nothing = error.message.contains("the context of this delete covers none")
                && matches!(waiting.attempt.call, Call::Write(op) if self.history.deletes_no_known_value(op));
            let is_rejected =
                removes_nothing || self.health.quotes_rejection(waiting.attempt.serial, error);
            if exempt_if(
                is_rejected,
                GUARANTEE,
                "one of several coordinators has rightly rejected the write",
            ) {
                return;
            }
            Some(error)
        } else {
            None
        };
        if let Some(target) = crdt_key(&waiting.attempt.request) {
            return self.check_majority_rejection(node, target, waiting, error);
        }
        let Some(key) = self.plain_key(&waiting.attempt.call) else {
            return;
        };
        let route = RequestRoute::of(node, key.into(), waiting);
        if error.is_none() {
            self.health.streaks.remove(&route);
        }
        // A request is local if it requires no other site, and its own site has three replicas.
        let is_local = !self.options.sites.is_on()
            || self.sites_of(node, &waiting.attempt) != u8::MAX
                && self.local_owners(node, key).len() == 3;
        let has_condition = |index| self.history.op(index).condition != Condition::None;
        if !is_local || matches!(waiting.attempt.call, Call::Write(index) if has_condition(index)) {
            if let Some(error) = error {
                self.check_unmodelled_rejection(node, key, waiting, error);
            }
            return;
        }
        let enough = |settled| {
            let counts = self.healthy_and_needed(node, key, waiting, settled);
            counts.filter(|(healthy, needed)| healthy.suffices(*needed))
        };
        // Members that exchange heartbeats with all others notice a recovery without waiting for gossip.
        let is_in_touch = self.options.neighbour_rings > 1
            && !self.options.sites.is_on()
            && self.is_same_shard(node, &self.layout.owners[index_of(key)])
            && self.rings.newest().ring.member(self.processes[node].id).is_some();
        let settled = if is_in_touch && error.is_some() { DETECTION_TIME } else { SETTLE_TIME };
        let Some((healthy, needed)) = enough(settled) else {
            if error.is_some() && enough(0).is_some() {
                exempt(GUARANTEE, JUST_RECOVERED);
            }
            return;
        };
        let cause = self.failure_cause(node, &self.local_owners(node, key), waiting);
        match error {
            Some(error) if self.may_exceed_siblings(&waiting.attempt, error) => {
                exempt("availability", "the key has too many siblings");
            }
            Some(_) if self.session_awaited_replica(node, key, waiting) => {
                exempt("availability", "a session has waited for a replica that was away");
            }
            Some(error) => {
                if let Some(cause) = cause {
                    return self.exempt_rejection(GUARANTEE, route, cause, error);
                }
                let name = &self.processes[node].name;
                let result = check_rejection(name, key, healthy, needed, error, self.now);
                self.record_check(result);
            }
            None if cause.is_none() => {
                self.health.required_successes += 1;
                self.check_stall(node, key, waiting);
            }
            None => {}
        }
    }

    /// Returns whether a replica recovered while a session read was waiting. It may be the only replica with
    /// the session's writes; had it stayed down, the error would be `stale`.
    fn session_awaited_replica(&self, node: usize, key: u32, waiting: &OpenRequest) -> bool {
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        let has_returned = |owner: &usize| {
            let is_old = self.is_healthy(*owner, HealthLevel::Readable, began)
                && self.are_connected(node, *owner, began);
            !self.is_unreachable(node, *owner) && !is_old
        };
        has_session(&waiting.attempt.request)
            && self.layout.owners[index_of(key)].iter().any(has_returned)
    }

    /// Checks that a request did not wait for dead or unreachable nodes, unless their health changed
    /// recently.
    fn check_stall(&mut self, node: usize, key: u32, waiting: &OpenRequest) {
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        let is_degraded = |health: &NodeHealth| began < health.degraded_until;
        // A session read may need a remote replica, whose failure is only detected once it is contacted.
        let is_far_and_away =
            |owner: &usize| !self.is_same_site(node, *owner) && self.is_unreachable(node, *owner);
        let may_need_far_replica = has_session(&waiting.attempt.request)
            && self.layout.owners[index_of(key)].iter().any(is_far_and_away);
        if self.health.changed_at + DETECTION_TIME <= began
            && !self.health.nodes.iter().any(is_degraded)
            && !self.network.has_slow_links()
        {
            let name = &self.processes[node].name;
            let result = check_not_stalled(name, key, began, self.now);
            let reason = "a session has waited for a replica in another site";
            if result.is_err() && !exempt_if(may_need_far_replica, "availability", reason) {
                self.record_check(result);
            }
        }
    }

    /// Returns whether a replica is dead or paused. Excludes `node`, which only appears down because its
    /// state machine is taken out of its process while its outputs are handled.
    fn is_down(&self, node: usize, replica: usize) -> bool {
        replica != node && !self.processes[replica].is_up()
    }

    /// Returns whether a replica is down, or partitioned from `node` in either direction.
    fn is_unreachable(&self, node: usize, replica: usize) -> bool {
        let is_cut = |from, to| self.network.is_cut(from, to);
        self.is_down(node, replica) || is_cut(node, replica) || is_cut(replica, node)
    }

    /// Returns the nodes that a read can count on: replicas that this node can reach, whether or not they can
    /// reach each other, and in a sloppy bucket one other member for each replica that is dead or cut off.
    fn readable_nodes(&self, node: usize, read: &PendingRead, began: u64, since: u64) -> NodeCount {
        // A majority read repairs stale replicas before it responds, so it needs replicas whose disks accept
        // writes.
        let owners = &self.local_owners(node, read.key);
        let level = if owners.len() < 2 * usize::from(read.r) {
            HealthLevel::Writable
        } else {
            HealthLevel::Readable
        };
        let responds = |other: usize| {
            self.are_connected(node, other, since) && self.is_healthy(other, level, since)
        };
        let is_intact = |owner: &&usize| {
            responds(**owner)
                && !self.is_corrupt(**owner, read.key, since)
                && !self.health.was_unregistered(**owner, began)
        };
        let replicas = owners.iter().filter(is_intact).count();
        let fallbacks = (0..self.processes.len()).filter(|other| {
            self.options.sloppy
                && self.is_fallback_for(*other, owners)
                && self.is_same_site(node, *other)
                && responds(*other)
        });
        let away = owners.iter().filter(|owner| self.is_unreachable(node, **owner));
        let away = away.count() * usize::from(self.health.changed_at <= began);
        NodeCount { nodes: replicas + fallbacks.count().min(away), replicas }
    }

    /// Returns whether a write may have exceeded the limit of siblings. After several attempts, that is
    /// reported as an unknown outcome.
    fn may_exceed_siblings(&self, attempt: &Attempt, error: &ErrorBody) -> bool {
        let Call::Write(index) = &attempt.call else {
            return false;
        };
        let key = self.history.op(*index).key;
        error.code == ErrorCode::UnknownOutcome && self.has_many_siblings(key)
            || self.health.quotes_rejection(attempt.serial, error)
    }

    /// Records a coordinator's justified rejection of a write for a future date or too many siblings. It is
    /// validated at send time, because the siblings may be replaced before it reaches `forwarder`.
    pub(crate) fn record_rejection(&mut self, forwarder: usize, message: &Message) {
        let Message::Forwarded { response, .. } = message else {
            return;
        };
        let Response::Error(error) = &**response else {
            return;
        };
        for OpenRequest { attempt, .. } in self.processes[forwarder].open_requests.values() {
            let is_justified = if error.code == ErrorCode::TooManySiblings {
                matches!(
                    attempt.call,
                    Call::Write(index) if self.has_many_siblings(self.history.op(index).key)
                )
            } else {
                error.limit == Some(Limit::FutureDate)
                    && self.check_op_id_date(&attempt.request, response).is_ok()
            };
            if is_justified {
                let sent = self.health.rejections.entry(attempt.serial);
                sent.or_default().push(error.message.clone());
            }
        }
    }

    /// Returns whether a replica or a hint of a key holds so many siblings, or so large ones, that a further
    /// sibling may be rejected.
    fn has_many_siblings(&self, key: u32) -> bool {
        let owners = self.layout.owners[index_of(key)].iter();
        let records = owners.filter_map(|node| self.record(*node, key));
        let hints = (0..self.processes.len()).flat_map(|node| self.hints_of(node, key));
        let hints = hints.filter_map(|bytes| self.decode(key, &bytes));
        records.chain(hints).any(|record| {
            let values = record.version_set.siblings();
            let sizes = values.filter_map(|(_, version)| version.value.as_ref().map(Bytes::len));
            let (count, bytes) =
                sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
            SIBLINGS_MAX / 2 < count || self.options.limits.siblings_bytes_max / 2 < bytes
        })
    }

    /// Checks a read that failed after all faults have ended. A key with a corrupt or lost copy is
    /// exempt, because its repair may begin only with this read.
    fn check_final_read_error(&mut self, node: usize, waiting: &OpenRequest, error: &ErrorBody) {
        let Call::Read(read) = &waiting.attempt.call else {
            return;
        };
        let is_final_check = waiting.attempt.client == self.options.workload.clients;
        let owners = &self.layout.owners[index_of(read.key)];
        // Nodes need time to reconnect after a partition has ended.
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        let is_connected = |owner: &usize| self.are_connected(node, *owner, began);
        // A node outside the ring is unknown to some members just after it starts.
        let id = self.processes[node].id;
        let is_member = self.rings.newest().ring.member(id).is_some();
        let is_corrupt = |node: &usize| self.is_corrupt(*node, read.key, began);
        let is_busy = !self.options.has_default_limits()
            && self.health.overloaded_at.iter().any(|at| *at >= Some(began));
        let has_cause = !is_final_check
            || !is_member
            || is_busy
            || owners.iter().any(is_corrupt)
            || !owners.iter().all(is_connected);
        if error.code != ErrorCode::Overloaded
            && !exempt_if(has_cause, GUARANTEE, "a read fails while the last faults are repaired")
        {
            let name = &self.processes[node].name;
            let violation = unreadable_key(name, read.key, error, self.now);
            self.record_check(Err(violation));
        }
    }

    /// Returns the key that a call reads or writes, if it is in the main bucket of the run.
    fn plain_key(&self, call: &Call) -> Option<u32> {
        match call {
            Call::Read(read) => Some(read.key),
            Call::Write(index) => Some(self.history.op(*index).key),
            Call::ReuseId(_)
            | Call::Admin
            | Call::List(_)
            | Call::Query(_)
            | Call::Counter(_)
            | Call::Document(_)
            | Call::Feed(_)
            | Call::BucketChange(_)
            | Call::FencingToken(_)
            | Call::BulkLoad(..)
            | Call::Strong(..)
            | Call::RedisQueue(..) => None,
        }
    }

    /// Returns how many nodes have been healthy since `settled` nanoseconds before the request, and how many
    /// the request needs. Returns `None` if the request may fail regardless.
    fn healthy_and_needed(
        &self,
        node: usize,
        key: u32,
        waiting: &OpenRequest,
        settled: u64,
    ) -> Option<(NodeCount, NodeCount)> {
        let attempt = &waiting.attempt;
        let began = waiting.deadline.saturating_sub(attempt.timeout);
        let since = began.checked_sub(settled)?;
        let all = self.healthy_group(node, &self.local_owners(node, key), since);
        if !all.contains(&node) {
            return None;
        }
        if let (Call::Read(read), Request::Get(get)) = (&attempt.call, &attempt.request) {
            let owners = self.layout.owners[index_of(key)].len();
            let needed = NodeCount {
                nodes: owners.min(read.r.into()),
                replicas: owners.min(get.pr.unwrap_or(0).into()).max(1),
            };
            return Some((self.readable_nodes(node, read, began, since), needed));
        }
        let owners = &self.local_owners(node, key);
        let replicas = |level: HealthLevel| {
            let intact = |node: &&usize| {
                owners.contains(node)
                    && !self.is_corrupt(**node, key, since)
                    && self.is_healthy(**node, level, since)
            };
            all.iter().filter(intact).count()
        };
        let Call::Write(index) = attempt.call else {
            return None;
        };
        let op = self.history.op(index);
        let [w, pw] = [op.w.max(op.pw), op.pw].map(|count| owners.len().min(count.into()));
        let stored = replicas(HealthLevel::Writable);
        let with_space = replicas(HealthLevel::HasSpace);
        let others = all.iter().filter(|node| {
            self.is_fallback_for(**node, owners)
                && !self.fallbacks.was_full(**node, began)
                && self.is_healthy(**node, HealthLevel::HasSpace, since)
        });
        let others = others.count();
        // A put needs a coordinator with plenty of disk space: a replica, or a fallback for a replica that is
        // down. Without one, the put may fail.
        let is_down = |owner: &usize| self.is_down(node, *owner);
        let stands_in = op.sloppy && others > 0 && owners.iter().any(is_down);
        if with_space == 0 && !stands_in && !op.delete {
            return None;
        }
        // Fallbacks substitute for unreachable replicas. A slow one may report overload, and then gets none.
        let is_there = |owner: usize| {
            self.processes[owner].is_up() && began < self.health.nodes[owner].degraded_until
        };
        let absent = owners.iter().filter(|owner| !all.contains(owner));
        let away = absent.filter(|owner| !is_there(**owner)).count();
        // They also substitute for replicas with a full disk, except for the coordinator's own copy.
        let full = owners.iter().filter(|owner| {
            all.contains(owner)
                && self.is_healthy(**owner, HealthLevel::Readable, since)
                && !self.is_healthy(**owner, HealthLevel::Writable, since)
                && !self.is_corrupt(**owner, key, since)
        });
        let (own, full): (Vec<usize>, Vec<usize>) =
            full.partition(|owner| self.message_oracle.may_be_coordinator(**owner, index));
        let replaced = away + full.len() + own.len().saturating_sub(1);
        let healthy = NodeCount { nodes: stored + others.min(replaced), replicas: stored };
        let needed = NodeCount { nodes: w, replicas: if op.sloppy { pw } else { w } };
        Some((healthy, needed))
    }
}

/// Returns whether a request is a get with session contexts.
fn has_session(request: &Request) -> bool {
    matches!(request, Request::Get(get) if !get.session_contexts.is_empty())
}

#[cfg(test)]
mod tests {
    use quorate_wire::{Condition, ErrorBody, ErrorCode};

    use crate::{options::Options, test_cluster::TestCluster};

    #[test]
    fn sibling_limit_rejection_is_checked_at_send_time() {
        let mut options = Options::fault_free(1);
        options.limits.siblings_bytes_max = 400;
        let mut cluster = TestCluster::with_options(options);
        let owners = &cluster.world.layout.owners[0];
        let forwarder = (0..5).find(|node| !owners.contains(node));
        let forwarder = forwarder.expect("three of five nodes are owners");
        let rejected = (0..=super::SIBLINGS_MAX).find_map(|_| {
            let op = cluster.prepare_write(0, false, None, Condition::None);
            let serial = cluster.start_write(forwarder, op);
            let code = cluster.await_result(serial).code();
            (code == Some(ErrorCode::TooManySiblings)).then_some((op, serial))
        });
        let (op, serial) = rejected.expect("blind writes reach a limit");
        let seen = cluster.get(forwarder, 0, 3).context();
        assert_eq!(cluster.put(forwarder, 0, Some(seen)).1.code(), None);
        cluster.wait(1_000);

        let world = &mut cluster.world;
        assert!(!world.has_many_siblings(0));
        let unknown =
            |text: &str| ErrorBody::new(ErrorCode::UnknownOutcome, format!("one reported: {text}"));
        let quoted = unknown(&world.health.rejections[&serial][0]);
        let mut attempt = world.workload.write(0, op, &mut world.history);
        attempt.serial = serial;
        assert!(world.may_exceed_siblings(&attempt, &quoted));
        assert!(!world.may_exceed_siblings(&attempt, &unknown("a timeout")));
        attempt.serial += 1;
        assert!(!world.may_exceed_siblings(&attempt, &quoted));
    }

    #[test]
    fn checker_counts_replica_as_readable_only_once_peers_accept_its_data_dir() {
        let mut cluster = TestCluster::new(1);
        let [restarted, other] = [0, 1].map(|position| cluster.owner(0, position));
        cluster.world.crash(restarted, None);
        cluster.world.start(restarted);
        cluster.wait(5_000);
        let world = &mut cluster.world;
        let read = world.read_oracle.begin_read(0, 2, world.now);
        let registered =
            world.health.nodes[restarted].unregistered_at.expect("a process starts unregistered");
        for coordinator in [restarted, other] {
            let replicas =
                |began| world.readable_nodes(coordinator, &read, began, world.now).replicas;
            assert_eq!(replicas(registered), 2);
            assert_eq!(replicas(registered + 1), 3);
        }
    }
}
