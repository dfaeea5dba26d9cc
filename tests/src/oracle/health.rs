//! Tracks since when each node has been healthy and each link open, and decides from that whether a
//! request had to succeed.

mod feed;
mod hindrance;
mod strong;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{message::Message, node::Node};
use quorate_ring::ClusterConfig;
use quorate_wire::{Cause, Condition, ErrorBody, ErrorCode, Limit, Request, Response};

use self::hindrance::{FailureCause, Refusals, Route, merging_key};
use crate::{
    clients::{
        history::{Op, index_of},
        workload::{Attempt, Call},
    },
    oracle::{
        availability::{Count, PROMISE, is_refusal, refused, stalled, unreadable},
        excuse, excuse_if,
        session::Read,
    },
    process::Waiting,
    world::World,
};

/// How long after a node or a link has recovered every node must know that, in nanoseconds.
const SETTLED: u64 = 8_000_000_000;
/// The shortest request timeout for which availability is checked, in nanoseconds. With less, a node may not
/// have the time to notice silent peers.
const BUDGET_MIN: u64 = 2_500_000_000;

/// How long a node may take to notice which nodes it cannot reach, in nanoseconds.
const NOTICED: u64 = 3_000_000_000;

const RECOVERED: &str = "a node or a link has just recovered";

/// The bucket's limit of siblings.
const SIBLINGS_MAX: usize = 100;

/// Since when a node has been healthy, in each of four senses; `None` while it is not.
#[derive(Clone, Copy, Debug, Default)]
struct NodeHealth {
    /// Since when the process has run with a disk that syncs at its usual speed. Disk reads may hang: the
    /// node must then serve its clients from other replicas.
    serves: Option<u64>,
    /// Since when `serves` has held and the disk has also answered reads.
    runs: Option<u64>,
    /// Since when `runs` has held and the disk has also accepted writes.
    stores: Option<u64>,
    /// Since when `stores` has held and the disk has also had plenty of free space.
    has_room: Option<u64>,
    /// The last time at which the node ran with a full or slow disk; `u64::MAX` while it does.
    ails_until: u64,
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
    refused_at: Vec<Option<u64>>,
    /// When the health of a node or a link last changed.
    changed: u64,
    /// When the ring last changed.
    ring_changed: u64,
    /// For each node, when it adopted which cluster configuration.
    adoptions: Vec<BTreeMap<u64, Arc<ClusterConfig>>>,
    /// The serial numbers of the requests that clients have cancelled.
    cancelled: BTreeSet<u64>,
    /// By serial number of a write, the justified rejections that coordinators have sent to its node.
    rejections: BTreeMap<u64, Vec<String>>,
    /// The excused refusals that no success has followed yet.
    refusals: BTreeMap<Route, Refusals>,
    /// The number of requests that succeeded while enough nodes were healthy, so that a failure would have
    /// been a bug.
    pub owed: u64,
}

/// How healthy a node has to be. The degrees are the fields of `NodeHealth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Degree {
    Serves,
    Runs,
    Stores,
    HasRoom,
}

impl NodeHealth {
    const fn since(self, degree: Degree) -> Option<u64> {
        match degree {
            Degree::Serves => self.serves,
            Degree::Runs => self.runs,
            Degree::Stores => self.stores,
            Degree::HasRoom => self.has_room,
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
            refused_at: vec![None; nodes],
            changed: 0,
            ring_changed: 0,
            adoptions: vec![BTreeMap::new(); nodes],
            cancelled: BTreeSet::new(),
            rejections: BTreeMap::new(),
            refusals: BTreeMap::new(),
            owed: 0,
        }
    }

    /// Records that a node has reached one of its limits.
    pub fn refuses(&mut self, node: usize, now: u64) {
        self.refused_at[node] = Some(now);
    }

    /// Records whether a node is registered. Call this before it handles an input.
    pub(crate) fn record_registration(&mut self, node: usize, machine: &Node, now: u64) {
        if !machine.view().is_authoritative() && !machine.view().serves_its_site() {
            self.nodes[node].unregistered_at = Some(now);
        }
    }

    /// Returns whether a node may have answered a read that `began` then before it was registered. Such an
    /// answer does not count, even if the node is registered by the time the read ends.
    fn was_unregistered(&self, node: usize, began: u64) -> bool {
        self.nodes[node].unregistered_at >= Some(began)
    }

    /// Returns whether an unknown outcome quotes a justified rejection. The text only identifies the
    /// rejection that was sent, whatever its wording. A cause would also match the rejections of other keys.
    fn quotes_rejection(&self, serial: u64, error: &ErrorBody) -> bool {
        let mut sent = self.rejections.get(&serial).into_iter().flatten();
        error.code == ErrorCode::UnknownOutcome && sent.any(|text| error.message.contains(text))
    }

    /// Records that a client has cancelled a request.
    pub fn cancel(&mut self, serial: u64) {
        self.cancelled.insert(serial);
    }

    /// Records that a node has adopted a cluster configuration.
    pub fn adopted(&mut self, node: usize, config: &Arc<ClusterConfig>, now: u64) {
        self.adoptions[node].insert(now, Arc::clone(config));
    }

    /// Returns the epoch that a node had last adopted at the given time; zero for the founding one.
    pub(super) fn epoch_at(&self, node: usize, at: u64) -> u64 {
        let adopted = self.adoptions[node].range(..=at).next_back();
        adopted.map_or(0, |(_, config)| config.epoch.get())
    }

    /// Records that the ring has changed.
    pub const fn ring_changed(&mut self, now: u64) {
        self.ring_changed = now;
    }
}

impl World {
    /// Updates the health of all nodes and links. Call this whenever their health may have changed.
    pub(crate) fn record_health(&mut self) {
        let now = self.now;
        let count = self.processes.len();
        for node in 0..count {
            let process = &self.processes[node];
            let serves = process.is_up() && !process.disk.is_slow();
            let runs = serves && !process.disk.hangs();
            let stores = runs && !process.disk.is_full();
            let has_room = stores && !process.is_low;
            let known = &mut self.health.nodes[node];
            known.ails_until = if process.is_up() && !has_room {
                u64::MAX
            } else {
                known.ails_until.min(now)
            };
            for (well, since) in [
                (serves, &mut known.serves),
                (runs, &mut known.runs),
                (stores, &mut known.stores),
                (has_room, &mut known.has_room),
            ] {
                if well != since.is_some() {
                    self.health.changed = now;
                }
                *since = well.then(|| since.unwrap_or(now));
            }
            for other in 0..count {
                let open = self.network.open_from(node, other);
                let since = &mut self.health.links[node][other];
                let before = *since;
                *since = open.map(|from| since.unwrap_or(now).max(from));
                if *since != before {
                    self.health.changed = self.health.changed.max(since.unwrap_or(now));
                }
            }
        }
    }

    /// Returns whether two nodes could exchange messages ever since the given time.
    fn hear_each_other(&self, one: usize, other: usize, since: u64) -> bool {
        let hears = |from: usize, to: usize| {
            let open = self.health.links[from][to];
            from == to || open.is_some_and(|at| at <= since)
        };
        hears(one, other) && hears(other, one)
    }

    fn is_well(&self, node: usize, degree: Degree, since: u64) -> bool {
        let well = self.health.nodes[node].since(degree);
        let machine = self.processes[node].machine.as_ref();
        well.is_some_and(|at| at <= since)
            && machine.is_none_or(|machine| {
                // Require the newest ring, because a node that missed a ring change does not know the
                // replicas of keys.
                (machine.view().is_authoritative() || machine.view().serves_its_site())
                    && machine.view().config().epoch == self.rings.newest().epoch
            })
    }

    /// Returns a group of nodes that have been running and could all reach each other since the given
    /// time. The group grows from `node`, and prefers the key's replicas.
    fn healthy_around(&self, node: usize, owners: &[usize], since: u64) -> Vec<usize> {
        let others = (0..self.processes.len())
            .filter(|other| !owners.contains(other) && self.is_near(node, *other));
        let mut healthy: Vec<usize> = Vec::new();
        for other in [node]
            .into_iter()
            .chain(owners.iter().copied())
            .chain(others)
        {
            let hears = |known: &usize| self.hear_each_other(*known, other, since);
            let degree = if other == node {
                Degree::Serves
            } else {
                Degree::Runs
            };
            if !healthy.contains(&other)
                && self.is_well(other, degree, since)
                && healthy.iter().all(hears)
            {
                healthy.push(other);
            }
        }
        healthy
    }

    /// Returns whether `node` and all owners of a key, in all sites, have been healthy and connected.
    fn reaches_all_copies(&self, node: usize, key: u32, since: u64) -> bool {
        let owners = &self.layout.owners[index_of(key)];
        let healthy = self.healthy_around(node, owners, since);
        healthy.contains(&node)
            && owners.iter().all(|owner| {
                healthy.contains(owner)
                    && self.is_well(*owner, Degree::HasRoom, since)
                    && !self.is_damaged(*owner, key, since)
            })
    }

    /// Returns whether a fault may have kept `node` from consulting an owner since the write `op` began.
    pub(super) fn is_disturbed(&self, node: usize, op: &Op) -> bool {
        let since = op.started.saturating_sub(SETTLED);
        let nodes = [&[node], &self.layout.owners[index_of(op.key)][..]].concat();
        !self.reaches_all_copies(node, op.key, since)
            || !self.rings.is_stable()
            || since <= self.health.ring_changed
            || self.has_unreliable_link(&nodes, since)
            || nodes
                .iter()
                .any(|node| self.health.refused_at[*node] >= Some(since))
    }

    /// Returns whether no fault has given `node` a reason to do without `replica` for the write `op`.
    pub(super) fn is_undisturbed_pair(&self, node: usize, replica: usize, op: &Op) -> bool {
        let since = op.started.saturating_sub(SETTLED);
        let pair = [node, replica];
        self.rings.is_stable()
            && self.health.ring_changed < since
            && self.hear_each_other(node, replica, since)
            && !self.has_unreliable_link(&pair, since)
            && pair.into_iter().all(|node| {
                self.is_well(node, Degree::HasRoom, since)
                    && self.health.refused_at[node] < Some(since)
                    && !self.health.was_unregistered(node, since)
            })
    }

    /// Counts a refusal by a node that may not know the owners of keys.
    pub(crate) fn excuse_outdated_node(&self, waiting: &Waiting, response: &Response) {
        let attempt = &waiting.attempt;
        let is_checked = self.plain_key(&attempt.call).is_some()
            || merging_key(&attempt.request).is_some()
            || matches!(attempt.call, Call::Feed(_));
        if is_checked && matches!(response, Response::Error(error) if is_refusal(error)) {
            excuse(
                PROMISE,
                "the asked node is not registered, or lacks the newest ring",
            );
        }
    }

    /// Checks the refusal of a request whose quorum `promised` does not model: a conditional write, or a
    /// request that needs another site. It must succeed soon if all owners are healthy.
    fn check_wide_refusal(&mut self, node: usize, key: u32, waiting: &Waiting, error: &ErrorBody) {
        let since = waiting
            .deadline
            .saturating_sub(waiting.attempt.budget + SETTLED);
        if since == 0 || !self.reaches_all_copies(node, key, since) || self.is_crowded(key) {
            return excuse(
                PROMISE,
                "a conditional or cross-site request lacks a healthy owner",
            );
        }
        let cause = self.hindrance(node, &self.layout.owners[index_of(key)], waiting);
        let cause = cause.unwrap_or(FailureCause::Passing(
            "a conditional or cross-site request needs more rounds",
        ));
        self.excuse_refusal(PROMISE, Route::of(node, key.into(), waiting), cause, error);
    }

    /// Checks a node's answer: a request may be refused only if too few nodes were healthy.
    pub(crate) fn check_refusal_of(&mut self, node: usize, waiting: &Waiting, response: &Response) {
        let is_read = matches!(waiting.attempt.call, Call::Read(_));
        let error = if let Response::Error(error) = response {
            // This is the response that the client asked for.
            if self.health.cancelled.contains(&waiting.attempt.serial)
                && error.cause == Some(Cause::Cancelled)
            {
                return;
            }
            if is_read && !self.faulty {
                return self.check_unread(node, waiting, error);
            }
            // `check_date` judges whether the key may have forgotten a write.
            if !is_refusal(error) || error.limit == Some(Limit::RememberedOperations) {
                return;
            }
            let is_rejected = self.health.quotes_rejection(waiting.attempt.serial, error);
            if excuse_if(
                is_rejected,
                PROMISE,
                "one of several coordinators has rightly rejected the write",
            ) {
                return;
            }
            Some(error)
        } else {
            None
        };
        if let Some(target) = merging_key(&waiting.attempt.request) {
            return self.check_majority_refusal(node, target, waiting, error);
        }
        let Some(key) = self.plain_key(&waiting.attempt.call) else {
            return;
        };
        let route = Route::of(node, key.into(), waiting);
        if error.is_none() {
            self.health.refusals.remove(&route);
        }
        // A site serves by itself what asks for no other site, in a bucket with three replicas there.
        let is_local = !self.options.sites.is_on()
            || self.sites_of(node, &waiting.attempt) != u8::MAX
                && self.owners_near(node, key).len() == 3;
        let has_condition = |index| self.history.op(index).condition != Condition::None;
        if !is_local || matches!(waiting.attempt.call, Call::Write(index) if has_condition(index)) {
            if let Some(error) = error {
                self.check_wide_refusal(node, key, waiting, error);
            }
            return;
        }
        let enough = |settled| {
            let counts = self.promised(node, key, waiting, settled);
            counts.filter(|(healthy, needed)| healthy.suffices(*needed))
        };
        // Members that exchange heartbeats with all others notice a recovery without waiting for gossip.
        let is_in_touch = self.options.circles > 1
            && !self.options.sites.is_on()
            && self
                .rings
                .newest()
                .ring
                .member(self.processes[node].id)
                .is_some();
        let settled = if is_in_touch && error.is_some() {
            NOTICED
        } else {
            SETTLED
        };
        let Some((healthy, needed)) = enough(settled) else {
            if error.is_some() && enough(0).is_some() {
                excuse(PROMISE, RECOVERED);
            }
            return;
        };
        let hindrance = self.hindrance(node, &self.owners_near(node, key), waiting);
        match error {
            Some(error) if self.is_lost_in_a_crowd(&waiting.attempt, error) => {
                excuse("availability", "the key has too many siblings");
            }
            Some(_) if self.has_waited_for_its_session(node, key, waiting) => {
                excuse(
                    "availability",
                    "a session has waited for a replica that was away",
                );
            }
            Some(error) => {
                if let Some(hindrance) = hindrance {
                    return self.excuse_refusal(PROMISE, route, hindrance, error);
                }
                let name = &self.processes[node].name;
                let ruling = refused(name, key, healthy, needed, error, self.now);
                self.rule(ruling);
            }
            None if hindrance.is_none() => {
                self.health.owed += 1;
                self.check_stall(node, key, waiting);
            }
            None => {}
        }
    }

    /// Returns whether a read with a context has seen a replica return while it waited. Only
    /// that replica may have had what the session has seen; without it, the answer would be `stale`.
    fn has_waited_for_its_session(&self, node: usize, key: u32, waiting: &Waiting) -> bool {
        let began = waiting.deadline.saturating_sub(waiting.attempt.budget);
        let has_returned = |owner: &usize| {
            let is_old = self.is_well(*owner, Degree::Runs, began)
                && self.hear_each_other(node, *owner, began);
            !self.is_away(node, *owner) && !is_old
        };
        has_session(&waiting.attempt.request)
            && self.layout.owners[index_of(key)].iter().any(has_returned)
    }

    /// Checks that a request did not wait for dead or unreachable nodes, unless their health changed
    /// recently.
    fn check_stall(&mut self, node: usize, key: u32, waiting: &Waiting) {
        let began = waiting.deadline.saturating_sub(waiting.attempt.budget);
        let ails = |well: &NodeHealth| began < well.ails_until;
        // No other replica may have what the session has seen, and nobody watches this one until it is asked.
        let is_far_and_away =
            |owner: &usize| !self.is_near(node, *owner) && self.is_away(node, *owner);
        let may_need_far_replica = has_session(&waiting.attempt.request)
            && self.layout.owners[index_of(key)]
                .iter()
                .any(is_far_and_away);
        if self.health.changed + NOTICED <= began
            && !self.health.nodes.iter().any(ails)
            && !self.network.has_slow_links()
        {
            let name = &self.processes[node].name;
            let ruling = stalled(name, key, began, self.now);
            let reason = "a session has waited for a replica in another site";
            if ruling.is_err() && !excuse_if(may_need_far_replica, "availability", reason) {
                self.rule(ruling);
            }
        }
    }

    /// Returns whether a replica is dead or paused while `node` answers. The process of `node` itself only
    /// seems so: its state machine is lent out while its outputs are handled.
    fn is_down(&self, node: usize, replica: usize) -> bool {
        replica != node && !self.processes[replica].is_up()
    }

    /// Returns whether a replica cannot answer a node, because it is dead or cut off in either
    /// direction.
    fn is_away(&self, node: usize, replica: usize) -> bool {
        let is_cut = |from, to| self.network.is_cut(from, to);
        self.is_down(node, replica) || is_cut(node, replica) || is_cut(replica, node)
    }

    /// Returns the nodes that a read can count on: replicas that this node can reach, whether or not they can
    /// reach each other, and in a sloppy bucket one other member for each replica that is dead or cut off.
    fn readers(&self, node: usize, read: &Read, began: u64, since: u64) -> Count {
        // A majority read repairs stale replicas before it answers, so it needs replicas whose disks accept
        // writes.
        let owners = &self.owners_near(node, read.key);
        let degree = if owners.len() < 2 * usize::from(read.r) {
            Degree::Stores
        } else {
            Degree::Runs
        };
        let answers = |other: usize| {
            self.hear_each_other(node, other, since) && self.is_well(other, degree, since)
        };
        let is_sound = |owner: &&usize| {
            answers(**owner)
                && !self.is_damaged(**owner, read.key, since)
                && !self.health.was_unregistered(**owner, began)
        };
        let replicas = owners.iter().filter(is_sound).count();
        let ring = &self.rings.newest().ring;
        let fallbacks = (0..self.processes.len()).filter(|other| {
            let is_member = ring.member(self.processes[*other].id).is_some();
            self.options.sloppy
                && is_member
                && self.is_near(node, *other)
                && !owners.contains(other)
                && answers(*other)
        });
        let away = owners.iter().filter(|owner| self.is_away(node, **owner));
        let away = away.count() * usize::from(self.health.changed <= began);
        Count {
            nodes: replicas + fallbacks.count().min(away),
            replicas,
        }
    }

    /// Returns whether a write may have exceeded the limit of siblings. After several attempts, that is
    /// reported as an unknown outcome.
    fn is_lost_in_a_crowd(&self, attempt: &Attempt, error: &ErrorBody) -> bool {
        let Call::Write(index) = &attempt.call else {
            return false;
        };
        let key = self.history.op(*index).key;
        error.code == ErrorCode::UnknownOutcome && self.is_crowded(key)
            || self.health.quotes_rejection(attempt.serial, error)
    }

    /// Records a coordinator's justified rejection of a write for its date, or for too many siblings. It is
    /// judged when it is sent, because the siblings may be replaced before it reaches `forwarder`.
    pub(crate) fn record_rejection(&mut self, forwarder: usize, message: &Message) {
        let Message::Forwarded {
            response: response @ Response::Error(error),
            ..
        } = message
        else {
            return;
        };
        for Waiting { attempt, .. } in self.processes[forwarder].waiting.values() {
            let is_justified = if error.code == ErrorCode::TooManySiblings {
                matches!(attempt.call, Call::Write(index) if self.is_crowded(self.history.op(index).key))
            } else {
                error.limit == Some(Limit::FutureDate)
                    && self.check_date(&attempt.request, response).is_ok()
            };
            if is_justified {
                let sent = self.health.rejections.entry(attempt.serial);
                sent.or_default().push(error.message.clone());
            }
        }
    }

    /// Returns whether a replica or a hint of a key holds so many siblings, or so large ones, that a further
    /// sibling may be refused.
    fn is_crowded(&self, key: u32) -> bool {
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

    /// Checks a read that failed after all faults have ended. A key with a damaged or lost copy is
    /// exempt, because its repair may begin only with this read.
    fn check_unread(&mut self, node: usize, waiting: &Waiting, error: &ErrorBody) {
        let Call::Read(read) = &waiting.attempt.call else {
            return;
        };
        let is_auditor = waiting.attempt.client == self.options.workload.clients;
        let owners = &self.layout.owners[index_of(read.key)];
        // Nodes need time to reconnect after a partition has ended.
        let began = waiting.deadline.saturating_sub(waiting.attempt.budget);
        let hears = |owner: &usize| self.hear_each_other(node, *owner, began);
        // A node outside the ring is unknown to some members just after it starts.
        let id = self.processes[node].id;
        let is_member = self.rings.newest().ring.member(id).is_some();
        let harmed = |node: &usize| self.is_damaged(*node, read.key, began);
        let is_busy = !self.options.has_usual_limits()
            && self.health.refused_at.iter().any(|at| *at >= Some(began));
        let has_cause = !is_auditor
            || !is_member
            || is_busy
            || owners.iter().any(harmed)
            || !owners.iter().all(hears);
        if error.code != ErrorCode::Overloaded
            && !excuse_if(
                has_cause,
                PROMISE,
                "a read fails while the last faults are repaired",
            )
        {
            let name = &self.processes[node].name;
            let broken = unreadable(name, read.key, error, self.now);
            self.rule(Err(broken));
        }
    }

    /// Returns the key that a call reads or writes, if it is in the main bucket of the run.
    fn plain_key(&self, call: &Call) -> Option<u32> {
        match call {
            Call::Read(read) => Some(read.key),
            Call::Write(index) => Some(self.history.op(*index).key),
            Call::Reuse(_)
            | Call::Operate
            | Call::List(_)
            | Call::Query(_)
            | Call::Count(_)
            | Call::Document(_)
            | Call::Feed(_)
            | Call::Define(_)
            | Call::Token(_)
            | Call::Swap(..)
            | Call::Strong(..)
            | Call::Queue(..) => None,
        }
    }

    /// Returns the nodes that were healthy from `settled` nanoseconds before a request on, and the nodes that
    /// it needs. Returns `None` if the request may fail whatever their health.
    fn promised(
        &self,
        node: usize,
        key: u32,
        waiting: &Waiting,
        settled: u64,
    ) -> Option<(Count, Count)> {
        let attempt = &waiting.attempt;
        let began = waiting.deadline.saturating_sub(attempt.budget);
        let since = began.checked_sub(settled)?;
        let newest = self.rings.newest();
        let all = self.healthy_around(node, &self.owners_near(node, key), since);
        if !all.contains(&node) {
            return None;
        }
        if let (Call::Read(read), Request::Get(get)) = (&attempt.call, &attempt.request) {
            let owners = self.layout.owners[index_of(key)].len();
            let needed = Count {
                nodes: owners.min(read.r.into()),
                replicas: owners.min(get.pr.unwrap_or(0).into()).max(1),
            };
            return Some((self.readers(node, read, began, since), needed));
        }
        let members = newest.ring.members();
        let is_member = |node: usize| {
            let id = self.processes[node].id;
            members.iter().any(|member| member.id == id)
        };
        let owners = &self.owners_near(node, key);
        let replicas = |degree: Degree| {
            let sound = |node: &&usize| {
                owners.contains(node)
                    && !self.is_damaged(**node, key, since)
                    && self.is_well(**node, degree, since)
            };
            all.iter().filter(sound).count()
        };
        let Call::Write(index) = attempt.call else {
            return None;
        };
        let op = self.history.op(index);
        let [w, pw] = [op.w.max(op.pw), op.pw].map(|count| owners.len().min(count.into()));
        let stored = replicas(Degree::Stores);
        let roomy = replicas(Degree::HasRoom);
        let others = all.iter().filter(|node| {
            !owners.contains(node)
                && is_member(**node)
                && self.is_well(**node, Degree::HasRoom, since)
        });
        let others = others.count();
        // A put needs a coordinator with plenty of disk space: a replica, or a fallback for a replica that is
        // down. Without one, the put may fail.
        let is_down = |owner: &usize| self.is_down(node, *owner);
        let stands_in = op.sloppy && others > 0 && owners.iter().any(is_down);
        if roomy == 0 && !stands_in && !op.delete {
            return None;
        }
        // Fallback nodes stand in only for unreachable replicas, not for replicas that answer with a refusal.
        let is_there = |owner: usize| {
            self.processes[owner].is_up() && began < self.health.nodes[owner].ails_until
        };
        let absent = owners.iter().filter(|owner| !all.contains(owner));
        let away = absent.filter(|owner| !is_there(**owner)).count();
        let healthy = Count {
            nodes: stored + others.min(away),
            replicas: stored,
        };
        let needed = Count {
            nodes: w,
            replicas: if op.sloppy { pw } else { w },
        };
        Some((healthy, needed))
    }
}

/// Returns whether a request is a get that must find what its session has seen.
fn has_session(request: &Request) -> bool {
    matches!(request, Request::Get(get) if !get.seen.is_empty())
}

#[cfg(test)]
mod tests {
    use quorate_wire::{Condition, ErrorBody, ErrorCode};

    use crate::{options::Options, story::Story};

    #[test]
    fn a_refusal_for_siblings_is_judged_by_the_siblings_when_it_was_sent() {
        let mut options = Options::calm(1);
        options.limits.siblings_bytes_max = 400;
        let mut story = Story::with(options);
        let owners = &story.world.layout.owners[0];
        let forwarder = (0..5).find(|node| !owners.contains(node));
        let forwarder = forwarder.expect("three of five nodes are owners");
        let refused = (0..=super::SIBLINGS_MAX).find_map(|_| {
            let op = story.prepare(0, false, None, Condition::None);
            let serial = story.start(forwarder, op);
            let code = story.hear(serial).code();
            (code == Some(ErrorCode::TooManySiblings)).then_some((op, serial))
        });
        let (op, serial) = refused.expect("blind writes reach a limit");
        let seen = story.get(forwarder, 0, 3).seen();
        assert_eq!(story.put(forwarder, 0, Some(seen)).1.code(), None);
        story.wait(1_000);

        let world = &mut story.world;
        assert!(!world.is_crowded(0));
        let unknown =
            |text: &str| ErrorBody::new(ErrorCode::UnknownOutcome, format!("one reported: {text}"));
        let quoted = unknown(&world.health.rejections[&serial][0]);
        let mut attempt = world.workload.write(0, op, &mut world.history);
        attempt.serial = serial;
        assert!(world.is_lost_in_a_crowd(&attempt, &quoted));
        assert!(!world.is_lost_in_a_crowd(&attempt, &unknown("a timeout")));
        attempt.serial += 1;
        assert!(!world.is_lost_in_a_crowd(&attempt, &quoted));
    }

    #[test]
    fn a_replica_counts_only_for_reads_that_begin_after_its_registration() {
        let mut story = Story::begin(1);
        let [restarted, other] = [0, 1].map(|position| story.owner(0, position));
        story.world.crash(restarted, None);
        story.world.start(restarted);
        story.wait(5_000);
        let world = &mut story.world;
        let read = world.session.read(0, 2, world.now);
        let registered = world.health.nodes[restarted]
            .unregistered_at
            .expect("a process starts unregistered");
        for asked in [restarted, other] {
            let replicas = |began| world.readers(asked, &read, began, world.now).replicas;
            assert_eq!(replicas(registered), 2);
            assert_eq!(replicas(registered + 1), 3);
        }
    }
}
