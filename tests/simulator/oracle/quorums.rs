//! P1, P3: a coordinator responds only when it has the quorum that the request or its bucket asks for.
//!
//! An insufficient quorum rarely causes a visibly stale read, so this oracle counts the nodes behind each
//! successful get, put and delete with tunable quorums. It uses the coordinator's ring, but its own counts.
//!
//! - A read has R responses, PR of them from primaries. A corrupt or suspect record does not count for PR.
//! - A write has W copies, PW of them on primaries, in both rings of a ring change. It is sent to all
//!   replicas in the coordinator's site.
//! - Fallbacks count only in a sloppy quorum, and only if the response reports them.
//! - The shards of one node count once.
//! - A conditional write, and a strict majority write with last-write-wins, first reads a majority.
//!
//! Messages are matched to requests by token and time. Concurrent requests can hide a violation, but cannot
//! cause one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::node::Node;
use quorate_ring::{ClusterConfig, KeyOwnersInSite, MemberId, Phase, Ring, RingEpoch, Token};
use quorate_runtime::{
    cluster::buckets::Bucket,
    message::{Message, ReplicaKeyState, RpcId, hint::HintMessage},
};
use quorate_wire::{
    Condition, GetReply, GetRequest, Mode, Request, Response, Sites, WriteReply, WriteRequest,
};

use super::{CheckResult, Violation, exempt_if};
use crate::{
    clients::workload::{Attempt, Call},
    simulated_node::Input,
    world::{World, key_owners::TOKEN_SEED},
};

const GUARANTEE: &str = "quorums (P1, P3)";

/// The recipient of a coordinator's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RequestOrigin {
    /// The attempt with this serial number.
    Client(u64),
    Forwarder(MemberId, RpcId),
}

/// The quorum that a request asks for.
#[derive(Debug)]
struct RequestedQuorum {
    arrived: u64,
    epoch: RingEpoch,
    bucket: Bucket,
    token: Token,
    /// R or W, if the request overrides the bucket's setting.
    total: Option<u8>,
    /// PR or PW, if the request overrides the bucket's setting.
    primaries: Option<u8>,
    is_sloppy: bool,
    needs_all_sites: bool,
    has_condition: bool,
    /// The operation id of a write; `None` for a read.
    op_id: Option<Bytes>,
}

/// The replicas of a key in one site and ring, and how many of them a request needs.
#[derive(Debug)]
struct ReplicaGroup<'a> {
    owners: KeyOwnersInSite<'a>,
    total: usize,
    primaries: usize,
}

/// The latest messages that a node has exchanged with one peer about one token.
#[derive(Clone, Copy, Debug, Default)]
struct PeerExchange {
    /// The send time of the latest read to which the peer responded with a record or its hints.
    read: Option<u64>,
    /// Like `read`, but only for responses that count towards PR.
    read_as_primary: Option<u64>,
    replicated: Option<u64>,
}

/// The requests that one process coordinates, and the messages that it has exchanged for them.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    in_flight: BTreeMap<RequestOrigin, RequestedQuorum>,
    /// The token and the time of each read that was sent to a peer.
    reads: BTreeMap<RpcId, (u64, u64)>,
    contacts: BTreeMap<u64, BTreeMap<MemberId, PeerExchange>>,
    /// The epoch before the current input. `None` if that input is another coordinator's response.
    epoch: Option<RingEpoch>,
}

impl RequestedQuorum {
    fn new(machine: &Node, bucket: &str, key: &Bytes, now: u64) -> Option<Self> {
        let bucket = machine.state_view().find_bucket(bucket)?;
        (bucket.info.mode != Mode::Strong).then(|| Self {
            arrived: now,
            epoch: machine.state_view().config().epoch,
            token: Token::for_key(TOKEN_SEED, &bucket.info.name, key),
            total: None,
            primaries: None,
            is_sloppy: bucket.info.sloppy,
            needs_all_sites: false,
            has_condition: false,
            op_id: None,
            bucket,
        })
    }

    fn of_write(machine: &Node, write: &WriteRequest, now: u64) -> Option<Self> {
        let defaults = Self::new(machine, &write.bucket, &write.key, now)?;
        Some(Self {
            total: write.w,
            primaries: write.pw,
            is_sloppy: write.sloppy.unwrap_or(defaults.is_sloppy),
            needs_all_sites: write.sites == Some(Sites::All),
            // An edit or an update is as available as any put.
            has_condition: !matches!(
                write.condition,
                Condition::None | Condition::IfFieldsMatch | Condition::IfUnchanged
            ),
            op_id: Some(write.op_id.clone()),
            ..defaults
        })
    }

    fn of_request(machine: &Node, request: &Request, now: u64) -> Option<Self> {
        if let Request::Put(write) | Request::Delete(write) = request {
            return Self::of_write(machine, write, now);
        }
        // A get with a coverage asks for no read quorum.
        let Request::Get(get @ GetRequest { coverage: None, .. }) = request else {
            return None;
        };
        Some(Self {
            total: get.r,
            primaries: get.pr,
            needs_all_sites: get.sites == Some(Sites::All),
            ..Self::new(machine, &get.bucket, &get.key, now)?
        })
    }

    /// Returns the groups for a client in `site`: those of the ring that serves reads, and those of the other
    /// ring of a ring change.
    fn groups<'a>(&self, config: &'a ClusterConfig, site: &str) -> [Vec<ReplicaGroup<'a>>; 2] {
        let new = self.groups_in(&config.ring, site, true);
        match (config.phase, &config.old_ring) {
            (Phase::Moving, Some(old)) => [self.groups_in(old, site, true), new],
            (Phase::Switched, Some(old)) => [new, self.groups_in(old, site, false)],
            _ => [new, Vec::new()],
        }
    }

    /// Returns the required replica groups in `ring`. For a group whose N differs from the bucket's, assumes
    /// only that a majority quorum stays a majority, and only if the ring's settings are `current`.
    fn groups_in<'a>(&self, ring: &'a Ring, site: &str, current: bool) -> Vec<ReplicaGroup<'a>> {
        let info = &self.bucket.info;
        let partition = ring.partitions().partition_of_token(self.token);
        let serving = ring.owners_serving_site(partition, info.placement(), site);
        let (total, primaries) =
            if self.op_id.is_some() { (info.w, info.pw) } else { (info.r, info.pr) };
        let group = |owners: KeyOwnersInSite<'a>| {
            let needed = |requested: Option<u8>, setting: u8| {
                let inherited = if owners.replicas == info.n {
                    setting
                } else if current && setting > info.n / 2 {
                    owners.replicas / 2 + 1
                } else {
                    setting.min(1)
                };
                owners.nodes.len().min(requested.unwrap_or(inherited).into())
            };
            let primaries = needed(self.primaries, primaries);
            ReplicaGroup { owners, total: needed(self.total, total).max(primaries), primaries }
        };
        ring.partition_owners_by_site(partition, info.placement())
            .filter(|owners| self.needs_all_sites || Some(*owners) == serving)
            .map(group)
            .collect()
    }
}

fn count_nodes<'a>(members: impl IntoIterator<Item = &'a MemberId>) -> usize {
    members.into_iter().map(|id| id.node()).collect::<BTreeSet<_>>().len()
}

impl ReplicaGroup<'_> {
    /// Checks the quorum. `primaries` are the members that count if they are owners, `all` are those that
    /// took part, and at most `fallbacks` of the remaining ones count.
    fn check(
        &self,
        primaries: &BTreeSet<MemberId>,
        all: &BTreeSet<MemberId>,
        fallbacks: u8,
    ) -> Result<(), String> {
        let counted = count_nodes(self.owners.nodes.iter().filter(|node| primaries.contains(node)));
        let total = count_nodes(all).min(counted + usize::from(fallbacks));
        if self.primaries <= counted && self.total <= total {
            return Ok(());
        }
        Err(format!("has {total} nodes, {counted} of them primaries, but needs {self:?}"))
    }
}

impl Coordinator {
    pub(super) fn record_input(&mut self, machine: &Node, input: &Input, now: u64) {
        self.epoch = Some(machine.state_view().config().epoch);
        if let Input::Message(from, message) = input {
            self.record_received(machine, *from, message, now);
        } else if let Input::Request(attempt) = input
            && let Some(quorum) = RequestedQuorum::of_request(machine, &attempt.request, now)
        {
            self.in_flight.entry(RequestOrigin::Client(attempt.serial)).or_insert(quorum);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no other message belongs to a quorum")]
    fn record_received(&mut self, machine: &Node, from: MemberId, message: &Message, now: u64) {
        match message {
            Message::Forward(forward) => {
                if let Some(quorum) = RequestedQuorum::of_write(machine, &forward.write, now) {
                    self.in_flight
                        .entry(RequestOrigin::Forwarder(from, forward.id))
                        .or_insert(quorum);
                }
            }
            Message::Forwarded { .. } => self.epoch = None,
            Message::Fetched { id, reply } if reply.state != ReplicaKeyState::Unreadable => {
                self.record_response(from, *id, !reply.suspect);
            }
            Message::Hint { id, body: HintMessage::Fetched(_) } => {
                self.record_response(from, *id, false);
            }
            _ => {}
        }
    }

    fn record_response(&mut self, from: MemberId, id: RpcId, is_primary: bool) {
        if let Some(&(token, sent)) = self.reads.get(&id) {
            let contact = self.contact(token, from);
            contact.read = contact.read.max(Some(sent));
            contact.read_as_primary = contact.read_as_primary.max(is_primary.then_some(sent));
        }
    }

    fn record_sent(&mut self, to: MemberId, message: &Message, now: u64) {
        if let Message::Fetch { id, request, .. } = message {
            self.reads.insert(*id, (request.key.token, now));
        } else if let Message::Hint { id, body: HintMessage::Fetch(request) } = message {
            self.reads.insert(*id, (request.key.token, now));
        } else if let Message::Replicate { key, .. } = message {
            self.contact(key.token, to).replicated = Some(now);
        }
    }

    fn contact(&mut self, token: u64, peer: MemberId) -> &mut PeerExchange {
        self.contacts.entry(token).or_default().entry(peer).or_default()
    }

    /// Removes a request. Returns it if this node coordinated it, and its epoch and settings are known.
    fn close(&mut self, machine: &Node, origin: RequestOrigin) -> Option<RequestedQuorum> {
        let quorum = self.in_flight.remove(&origin)?;
        let bucket = machine.state_view().find_bucket(&quorum.bucket.info.name)?;
        let is_same = bucket.id == quorum.bucket.id && bucket.info == quorum.bucket.info;
        (is_same && self.epoch == Some(machine.state_view().config().epoch)).then_some(quorum)
    }
}

impl World {
    /// Records a message that a node sends, and checks it if it acknowledges a forwarded write.
    pub(super) fn check_forwarded_quorum(
        &mut self,
        node: usize,
        machine: &Node,
        to: MemberId,
        message: &Message,
    ) -> CheckResult {
        let coordinator = &mut self.observers[node].coordinator;
        coordinator.record_sent(to, message, self.now);
        if let Message::Forwarded { id, response } = message
            && let Some(quorum) = coordinator.close(machine, RequestOrigin::Forwarder(to, *id))
            && let Response::Written(reply) = &**response
            && quorum.op_id.as_ref() == Some(&reply.op_id)
            // For a forwarder in another site, a fallback may use its own site's quorum instead.
            && self.node_index(to).is_some_and(|to| self.is_same_site(node, to))
        {
            let result =
                self.check_write_quorum(node, machine.state_view().config(), &quorum, reply);
            return result.map_err(|problem| self.quorum_violation(node, &quorum, &problem));
        }
        Ok(())
    }

    /// Checks the quorum behind a node's response to its client.
    pub(super) fn check_quorum(
        &mut self,
        node: usize,
        machine: &Node,
        attempt: &Attempt,
        response: &Response,
    ) -> CheckResult {
        let coordinator = &mut self.observers[node].coordinator;
        let Some(quorum) = coordinator.close(machine, RequestOrigin::Client(attempt.serial)) else {
            return Ok(());
        };
        let config = machine.state_view().config();
        let violation = |problem: String| self.quorum_violation(node, &quorum, &problem);
        if let Response::Written(reply) = response {
            return self.check_write_quorum(node, config, &quorum, reply).map_err(violation);
        }
        let Response::Got(reply) = response else {
            return Ok(());
        };
        let [reading, other] = quorum.groups(config, &self.members[node].site);
        self.check_read_quorum(node, &quorum, &reading, reply).map_err(violation)?;
        if let Call::Read(read) = &attempt.call
            && reply.fallbacks == 0
            && config.epoch == self.rings.newest().epoch
            && reading.iter().all(|group| group.owners.nodes.len() < 2 * group.total)
        {
            // A sloppy read skips the other ring if its owners are unreachable.
            let groups = reading.iter().chain(other.iter().filter(|_| !quorum.is_sloppy));
            return self.check_monotonic(read, reply, groups.map(|group| group.owners.nodes));
        }
        Ok(())
    }

    fn quorum_violation(&self, node: usize, quorum: &RequestedQuorum, problem: &str) -> Violation {
        let detail = format!("{} {problem}: {quorum:?}", self.processes[node].name);
        Violation::new(GUARANTEE, self.now, detail)
    }

    /// Returns the coordinator, and the peers with an exchange of this `kind` since the request arrived.
    fn contacted(
        &self,
        node: usize,
        quorum: &RequestedQuorum,
        kind: fn(&PeerExchange) -> Option<u64>,
    ) -> BTreeSet<MemberId> {
        let contacts = self.observers[node].coordinator.contacts.get(&quorum.token.get());
        contacts
            .into_iter()
            .flatten()
            .filter(|(_, contact)| kind(contact) >= Some(quorum.arrived))
            .map(|(peer, _)| *peer)
            .chain([self.processes[node].id])
            .collect()
    }

    fn check_responses(
        &self,
        node: usize,
        quorum: &RequestedQuorum,
        group: &ReplicaGroup<'_>,
        fallbacks: u8,
    ) -> Result<(), String> {
        let primaries = self.contacted(node, quorum, |contact| contact.read_as_primary);
        let all = self.contacted(node, quorum, |contact| contact.read);
        group
            .check(&primaries, &all, fallbacks)
            .map_err(|problem| format!("ends a read that {problem}"))
    }

    fn check_read_quorum(
        &self,
        node: usize,
        quorum: &RequestedQuorum,
        groups: &[ReplicaGroup<'_>],
        reply: &GetReply,
    ) -> Result<(), String> {
        let GetReply { responded, fallbacks, .. } = *reply;
        for group in groups {
            if usize::from(responded) < group.total.max(group.primaries + usize::from(fallbacks))
                || fallbacks > 0 && !quorum.is_sloppy
            {
                return Err(format!(
                    "reports {responded} responses with {fallbacks} fallbacks for {group:?}"
                ));
            }
            self.check_responses(node, quorum, group, fallbacks)?;
        }
        Ok(())
    }

    fn check_write_quorum(
        &self,
        node: usize,
        config: &ClusterConfig,
        quorum: &RequestedQuorum,
        reply: &WriteReply,
    ) -> Result<(), String> {
        let site = &self.members[node].site;
        let [reading, other] = quorum.groups(config, site);
        let holders: BTreeSet<_> =
            reply.durable_on.iter().map(|name| MemberId::from_name(name)).collect();
        let hinted = if quorum.is_sloppy { reply.hinted } else { 0 };
        for group in reading.iter().chain(&other) {
            group
                .check(&holders, &holders, hinted)
                .map_err(|problem| format!("acknowledges a write that {problem}"))?;
        }
        // The earlier steps of the write may have used another ring.
        let is_local =
            |group: &&ReplicaGroup<'_>| group.owners.site == site && quorum.epoch == config.epoch;
        let Some(local) = reading.iter().find(is_local) else {
            return Ok(());
        };
        let sent_to = self.contacted(node, quorum, |contact| contact.replicated);
        if other.is_empty() && !local.owners.nodes.iter().all(|owner| sent_to.contains(owner)) {
            return Err(format!("has sent a write only to {sent_to:?} of {local:?}"));
        }
        self.check_preliminary_read(node, quorum, local)
    }

    fn check_preliminary_read(
        &self,
        node: usize,
        quorum: &RequestedQuorum,
        written: &ReplicaGroup<'_>,
    ) -> Result<(), String> {
        let ReplicaGroup { owners, total, primaries } = *written;
        // `total` is the maximum of W and PW, so it is known to be W only if PW is smaller.
        let is_majority = primaries < total && usize::from(owners.replicas) < 2 * total;
        let needs_timestamp =
            quorum.bucket.info.mode == Mode::Lww && !quorum.is_sloppy && is_majority;
        if !quorum.has_condition && !needs_timestamp {
            return Ok(());
        }
        let majority = ReplicaGroup { owners, total: owners.nodes.len() / 2 + 1, primaries: 0 };
        let fallbacks = if quorum.is_sloppy { u8::MAX } else { 0 };
        self.check_responses(node, quorum, &majority, fallbacks).or_else(|problem| {
            let is_lost = !quorum.has_condition
                && self.corruptions[node].affects_token(
                    Some(quorum.bucket.id),
                    quorum.token.get(),
                    quorum.arrived,
                );
            exempt_if(is_lost, GUARANTEE, "a write replaces a corrupt record")
                .then_some(())
                .ok_or(problem)
        })
    }
}
