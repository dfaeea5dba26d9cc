//! A single node for unit tests, with its peers, disk and clock controlled by the test.
//!
//! The peers are up and accept the node's registration; the test must supply their other responses. The disk
//! completes each write unless the test delays it.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

mod disk;
pub(crate) mod range_reads;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::{Instant, MemberState, MemberUpdate, MessageKind};
use quorate_model::{
    storage::{
        BucketId, Command, Completion, RecordKey, Table, UnreadableError, Write,
        data_dir_identity::{
            self, META_IDENTITY_KEY,
            member_incarnations::{DataDirCheckResult, META_INCARNATIONS_KEY},
        },
        format::{self, Record},
        record_chunks,
        scan::bucket_of_store_key,
        stale_record_quarantine::QUARANTINE_PREFIX,
    },
    versions::{
        VersionVector,
        fixtures::{dot_allocator, put},
    },
};
use quorate_ring::{ClusterConfig, ConfigVoter, MemberId, NodeUuid, RingDecodeError, RingEpoch};
use quorate_runtime::{
    cluster::pending_members::META_MEMBERS_KEY,
    effect::{
        computation::Computation,
        node_io::{ClockReading, MembersKnownAtStartup, NodeOutput, RequestId},
        observability_event::Event,
    },
    fixtures::{
        OWN_UUID, START_MS, START_TIME, encoded_record, member, member_id, node_options, record_key,
    },
    message::{
        DataDirAnnounceResponse, Message, Principal, Role, RpcId, WriteAck,
        handoff::HandoffReceipt, range_read::Row, ring_change::RingMessage,
    },
};
use quorate_wire::{
    GetReply, GetRequest, NodeStatus, Request, Response, RingRequest, RingStatus, WriteReply,
    WriteRequest,
};

use crate::node::{Node, Options, StoredClusterState};

/// The node under test, `n1`, with simulated peers, disk and clock.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    pub(crate) now: ClockReading,
    members: usize,
    disk: BTreeMap<(Table, Bytes), Bytes>,
    /// Completions that the simulated disk withholds until the test releases them.
    pub(crate) held_completions: Option<VecDeque<Completion>>,
    /// Computations that wait until the test runs them, if set to `Some`.
    pub(crate) held_computations: Option<VecDeque<Computation>>,
    /// True to fail all writes with a full disk.
    pub(crate) is_disk_full: bool,
    /// How many records of each bucket the scans have returned.
    pub(crate) scanned: BTreeMap<BucketId, usize>,
    /// True if `hold_disk_completions` withholds the completions of reads as well.
    pub(crate) holds_reads: bool,
    /// True while scans of records fail.
    pub(crate) fails_scans: bool,
    /// Records all store commands, if set to `Some`.
    pub(crate) store_log: Option<Vec<Command>>,
    /// Peers that are down and do not respond.
    down: BTreeSet<MemberId>,
    /// How often the test has restarted the stopped peers.
    peer_restarts: u64,
    pub(crate) events: Vec<Event>,
    /// Messages that the node has sent and the test has not consumed yet.
    pub(crate) sent: VecDeque<(MemberId, Message)>,
    replies: BTreeMap<u64, Response>,
    request_count: u64,
    /// The simulated peers' verdict on the node's data directory; `None` if they do not respond.
    pub(crate) directory_verdict: Option<DataDirCheckResult>,
    /// The epoch that the peers report when they respond to an announcement.
    pub(crate) peers_epoch: RingEpoch,
}

impl Fixture {
    /// Starts node `n1` in a ring of `members` nodes, and lets its peers accept its data directory.
    pub(crate) fn new(members: usize) -> Self {
        Self::with_data_dir_announce_verdict(members, Some(DataDirCheckResult::Accepted))
    }

    pub(crate) fn with_data_dir_announce_verdict(
        members: usize,
        directory_verdict: Option<DataDirCheckResult>,
    ) -> Self {
        let options = node_options(members);
        let identity = options.identity.to_store_write();
        let mut fixture = Self {
            node: Node::new(options, START_TIME).expect("there is no stored catalogue"),
            now: START_TIME,
            members,
            disk: BTreeMap::new(),
            held_completions: None,
            held_computations: None,
            is_disk_full: false,
            holds_reads: false,
            fails_scans: false,
            store_log: None,
            scanned: BTreeMap::new(),
            down: BTreeSet::new(),
            peer_restarts: 0,
            events: Vec::new(),
            sent: VecDeque::new(),
            replies: BTreeMap::new(),
            request_count: 0,
            peers_epoch: RingEpoch::FIRST,
            directory_verdict,
        };
        fixture.write_to_disk(vec![identity]);
        fixture.drain_outputs();
        fixture.advance_ms(500);
        if directory_verdict == Some(DataDirCheckResult::Accepted) && members > 1 {
            fixture.register_data_directories();
        }
        fixture.sent.clear();
        fixture.events.clear();
        fixture
    }

    /// Makes the node adopt a configuration that lists each member's data directory, as a new cluster does.
    pub(crate) fn register_data_directories(&mut self) {
        let voters = (1..=self.members).map(|number| ConfigVoter {
            node: member_id(number),
            uuid: NodeUuid::new(number as u128),
        });
        let voters: Vec<ConfigVoter> = voters.collect();
        let config = self.config().with_data_dir_ids(&voters, "named".to_owned());
        self.adopt_config(&config);
    }

    /// Restarts the node on the same disk.
    pub(crate) fn restart(&mut self) {
        let disk = &self.disk;
        let meta = |key| disk.get(&(Table::Meta, Bytes::from_static(key))).cloned();
        let stored = meta(META_IDENTITY_KEY).expect("it was stored at the first start");
        let random = u128::from(self.now.mono.as_nanos()) << 64 | 7;
        let (identity, writes) = data_dir_identity::identity_for_startup(
            Some(&stored),
            1,
            member_id(1),
            false,
            NodeUuid::new(random),
        )
        .expect("it is readable");
        let stored_ring = StoredClusterState::read(|key| Ok::<_, RingDecodeError>(meta(key)));
        let known = MembersKnownAtStartup {
            configured: Vec::new(),
            stored: meta(META_MEMBERS_KEY),
            incarnations: meta(META_INCARNATIONS_KEY),
            local_member: member(1),
        };
        let options = Options {
            identity,
            stored_ring: stored_ring.expect("it is readable"),
            seed: identity.boot_count,
            ..node_options(self.members)
        };
        self.write_to_disk(writes);
        self.held_completions = None;
        self.node = Node::new(options, self.now).expect("the catalogue is readable");
        self.node.init_known_members(&known);
        self.drain_outputs();
    }

    /// Advances the clock by `ms` milliseconds, and runs the node's timeouts as they fall due.
    pub(crate) fn advance_ms(&mut self, ms: u64) {
        let until = self.now.mono + Duration::from_millis(ms);
        while let Some(wake) = self.node.poll_timeout().filter(|wake| *wake <= until) {
            self.set_time(wake.max(self.now.mono + Duration::from_micros(1)));
            self.node.handle_timeout(self.now);
            self.drain_outputs();
        }
        self.set_time(until.max(self.now.mono));
    }

    fn set_time(&mut self, mono: Instant) {
        let since = mono.since(Instant::START).as_millis();
        self.now = ClockReading {
            mono,
            wall_ms: START_MS + u64::try_from(since).expect("a test is short"),
        };
    }

    /// Makes the simulated disk withhold the completions of writes and scans from now on.
    pub(crate) fn hold_disk_completions(&mut self) {
        self.held_completions = Some(VecDeque::new());
    }

    /// Runs the oldest withheld computation, and delivers its result to the node.
    pub(crate) fn run_one_computation(&mut self) {
        let oldest = self.held_computations.as_mut().and_then(VecDeque::pop_front);
        self.node.handle_computed(self.now, oldest.expect("something is held").run());
        self.drain_outputs();
    }

    /// Delivers the oldest withheld disk completion to the node.
    pub(crate) fn release_one_completion(&mut self) {
        let oldest = self.held_completions.as_mut().and_then(VecDeque::pop_front);
        self.node.handle_store_completion(self.now, oldest.expect("something is held"));
        self.drain_outputs();
    }

    /// Stops withholding completions. Those withheld so far never arrive; returns their number.
    pub(crate) fn drop_held_completions(&mut self) -> usize {
        self.held_completions.take().map_or(0, |held| held.len())
    }

    /// Delivers all withheld disk completions to the node, and stops withholding new ones.
    pub(crate) fn release_disk_completions(&mut self) {
        for completion in self.held_completions.take().into_iter().flatten() {
            self.node.handle_store_completion(self.now, completion);
        }
        self.drain_outputs();
    }

    /// Delivers a message to the node from the peer with this number.
    pub(crate) fn receive(&mut self, from: usize, message: Message) {
        self.receive_from(member_id(from), message);
    }

    /// Delivers a message to the node from the peer with this id; [`receive`](Self::receive) takes a number.
    pub(crate) fn receive_from(&mut self, from: MemberId, message: Message) {
        self.node.handle_message(self.now, from, message);
        self.drain_outputs();
    }

    /// Responds to the node's transfer requests with these records, until it sends no more. Returns the
    /// source and the token range of each request.
    pub(crate) fn reply_to_transfer_requests(
        &mut self,
        records: &[Row],
    ) -> Vec<(MemberId, RangeInclusive<u64>)> {
        let mut requested = Vec::new();
        loop {
            let pulls = self.take_range_reads();
            if pulls.is_empty() {
                return requested;
            }
            for pull in pulls {
                let within = records.iter().filter(|row| pull.request.keys.contains(&row.key));
                let page = self.page_with_current_gc_epochs(within.cloned().collect());
                self.receive_peer_page(&pull, Ok(page));
                requested.push((pull.to, pull.request.keys.token_range()));
            }
            self.advance_ms(300);
        }
    }

    /// Returns the node's current cluster configuration.
    pub(crate) fn config(&self) -> ClusterConfig {
        ClusterConfig::clone(self.node.state_view().config())
    }

    /// Tells the node that the members have agreed on this configuration.
    pub(crate) fn adopt_config(&mut self, config: &ClusterConfig) {
        let message = RingMessage::ClusterConfig(config.to_bytes().into());
        let id = RpcId(0);
        self.receive(2, Message::Ring { id, message });
    }

    /// Stops a peer, and lets another peer report it as down.
    pub(crate) fn stop_peer(&mut self, peer: MemberId) {
        self.down.insert(peer);
        self.node.shared.cluster.heartbeats.mark_unreachable(peer);
        let witness = member_id(if peer == member_id(2) { 3 } else { 2 });
        let row = self.peer_up_gossip_update(peer);
        // Raise the incarnation: otherwise gossip would only suspect a peer with such recent contact.
        let down =
            MemberUpdate { state: MemberState::Down, incarnation: row.incarnation + 1, ..row };
        let message = quorate_gossip::Message {
            kind: MessageKind::Nack(0),
            me: self.peer_up_gossip_update(witness),
            updates: vec![down],
        };
        self.receive_from(witness, Message::Gossip(message));
    }

    /// Stops a peer without a report, so that the node must detect that by its heartbeats.
    pub(crate) fn stop_peer_unreported(&mut self, peer: MemberId) {
        self.down.insert(peer);
    }

    /// Brings all stopped peers back up.
    pub(crate) fn restart_peers(&mut self) {
        self.peer_restarts += 1;
        for from in std::mem::take(&mut self.down) {
            let message = quorate_gossip::Message {
                kind: MessageKind::Nack(0),
                me: self.peer_up_gossip_update(from),
                updates: Vec::new(),
            };
            self.receive_from(from, Message::Gossip(message));
            let id = RpcId(0);
            let wall_ms = self.now.wall_ms;
            self.receive_from(
                from,
                Message::HeartbeatResponse { id, wall_ms, addresses: [].into() },
            );
        }
    }

    /// Returns the gossip update in which a peer reports itself as up.
    fn peer_up_gossip_update(&self, of: MemberId) -> MemberUpdate {
        MemberUpdate {
            node: of,
            uuid: NodeUuid::new(u128::from(of.get())),
            boot: 1,
            incarnation: 1 + 2 * self.peer_restarts,
            state: MemberState::Up,
        }
    }

    /// Carries out the outputs of the node until there are none.
    fn drain_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            match output {
                NodeOutput::Send { to, message, .. } => self.deliver_to_simulated_peer(to, message),
                NodeOutput::Reply { id, response } => {
                    self.replies.insert(id.0, response);
                }
                NodeOutput::Store(command) => self.execute_store_command(command),
                NodeOutput::Compute(computation) => match &mut self.held_computations {
                    Some(held) => held.push_back(computation),
                    None => self.node.handle_computed(self.now, computation.run()),
                },
                NodeOutput::Event(event) => self.events.push(event),
                NodeOutput::Connect(_) | NodeOutput::Disconnect(_) => {}
            }
        }
    }

    fn deliver_to_simulated_peer(&mut self, to: MemberId, message: Message) {
        let is_down = self.down.contains(&to);
        let response = match &message {
            Message::Announce { .. }
            | Message::Status { .. }
            | Message::Heartbeat { .. }
            | Message::Gossip(_)
                if is_down =>
            {
                return;
            }
            Message::Announce { announcement, .. } => {
                let Some(directory_verdict) = self.directory_verdict else {
                    return;
                };
                // A rejected data directory gets a new UUID, so the peers see it as another data directory.
                let directory_verdict = match announcement.uuid {
                    OWN_UUID => directory_verdict,
                    _ => DataDirCheckResult::AcceptedReplacement,
                };
                let (number, nonce) = announcement.incarnations.newest();
                Message::Announced(DataDirAnnounceResponse {
                    uuid: announcement.uuid,
                    number,
                    nonce,
                    verdict: directory_verdict,
                    epoch: self.peers_epoch,
                    counts_for_reads: true,
                })
            }
            Message::Status { id, .. } => {
                Message::StatusReport { id: *id, status: Box::<NodeStatus>::default() }
            }
            Message::Heartbeat { id, .. } => Message::HeartbeatResponse {
                addresses: [].into(),
                id: *id,
                wall_ms: self.now.wall_ms,
            },
            Message::Gossip(message) => {
                let kind = match message.kind {
                    MessageKind::Ping(number) => MessageKind::Ack(number),
                    MessageKind::PingRequest { number, .. } => MessageKind::Nack(number),
                    MessageKind::Push { .. } => MessageKind::Pull,
                    MessageKind::Ack(_) | MessageKind::Nack(_) | MessageKind::Pull => return,
                };
                Message::Gossip(quorate_gossip::Message {
                    kind,
                    me: self.peer_up_gossip_update(to),
                    updates: Vec::new(),
                })
            }
            _ => return self.sent.push_back((to, message)),
        };
        self.node.handle_message(self.now, to, response);
    }

    /// Applies these writes directly to the simulated disk, bypassing the node.
    pub(crate) fn write_to_disk(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::Put { table, key, value } => {
                    self.disk.insert((table, key), value);
                }
                Write::Delete { table, key } => {
                    self.disk.remove(&(table, key));
                }
            }
        }
    }

    /// Writes raw bytes to the disk as the record of a key, bypassing the node.
    pub(crate) fn store_raw_record(&mut self, key: &str, record: Bytes) {
        let record_key = self.record_key(key);
        let at = (Table::Objects, record_key.store_key());
        self.disk.insert(at, record);
    }

    /// The bytes that the disk has for a key.
    pub(crate) fn read_raw_record(&self, key: &str) -> Option<Bytes> {
        self.read_from_disk(Table::Objects, &self.record_key(key).store_key())
    }

    /// Reads a value from the simulated disk, reassembling a record from its chunks.
    pub(crate) fn read_from_disk(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        let get = |table, key: &[u8]| self.disk.get(&(table, key.to_vec().into())).cloned();
        let value = get(table, key)?;
        if table != Table::Objects {
            return Some(value);
        }
        record_chunks::reassemble::<()>(key, value, |table, key| Ok(get(table, key))).ok()?
    }

    /// Returns all keys and values in one table of the simulated disk.
    pub(crate) fn table_contents(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        let items = self.disk.iter().filter(|((at, _), _)| *at == table);
        let items = items.map(|((_, key), value)| (key.clone(), value.clone()));
        items.collect()
    }

    /// The record of a key on the disk.
    pub(crate) fn stored_record(&self, key: &str) -> Option<Record> {
        let record = format::decode(&self.record_key(key), &self.read_raw_record(key)?);
        Some(record.expect("the record is readable"))
    }

    /// The number of quarantined records on the disk.
    pub(crate) fn quarantined_count(&self) -> usize {
        let keys = self.disk.keys();
        keys.filter(|(table, key)| *table == Table::Meta && key.starts_with(QUARANTINE_PREFIX))
            .count()
    }

    /// Sends a client's request, and returns its number.
    pub(crate) fn request(&mut self, request: Request) -> u64 {
        self.request_as(Role::Admin, request)
    }

    pub(crate) fn request_as(&mut self, role: Role, request: Request) -> u64 {
        self.request_count += 1;
        let principal = Principal::for_internal_request("test", role);
        let id = RequestId(self.request_count);
        self.node.handle_request(self.now, id, &principal, request);
        self.drain_outputs();
        self.request_count
    }

    /// Cancels a client's request, as if the client had stopped waiting.
    pub(crate) fn cancel(&mut self, request: u64) {
        let ids = BTreeSet::from([RequestId(request)]);
        self.node.handle_cancel(self.now, &ids);
        self.drain_outputs();
    }

    pub(crate) fn put(&mut self, key: &str, change: impl FnOnce(&mut WriteRequest)) -> u64 {
        let mut write = WriteRequest {
            bucket: "default".to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Some(Bytes::from_static(b"value")),
            op_id: Bytes::copy_from_slice(&u128::from(self.request_count + 1).to_be_bytes()),
            timeout_ms: 5_000,
            ..WriteRequest::default()
        };
        change(&mut write);
        self.request(Request::Put(write))
    }

    /// Deletes the versions of a key that this context covers.
    pub(crate) fn delete(&mut self, key: &str, context: Option<Bytes>) -> u64 {
        self.request(Request::Delete(WriteRequest {
            bucket: "default".to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            op_id: Bytes::copy_from_slice(&u128::from(self.request_count + 1).to_be_bytes()),
            context,
            w: Some(1),
            timeout_ms: 5_000,
            ..WriteRequest::default()
        }))
    }

    pub(crate) fn get(&mut self, key: &str, r: u8) -> u64 {
        self.request(Request::Get(GetRequest {
            bucket: "default".to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            r: Some(r),
            timeout_ms: 5_000,
            ..GetRequest::default()
        }))
    }

    pub(crate) fn ring_request(&mut self, request: RingRequest) -> u64 {
        self.request(request.with_timeout(5_000))
    }

    /// Returns the response to a request, if there is one.
    pub(crate) fn reply_for(&self, request: u64) -> Option<&Response> {
        self.replies.get(&request)
    }

    pub(crate) fn expect_written(&self, request: u64) -> &WriteReply {
        match self.reply_for(request) {
            Some(Response::Written(reply)) => reply,
            other => panic!("not written: {other:?}"),
        }
    }

    pub(crate) fn expect_get_reply(&self, request: u64) -> &GetReply {
        match self.reply_for(request) {
            Some(Response::Got(reply)) => reply,
            other => panic!("nothing read: {other:?}"),
        }
    }

    pub(crate) fn expect_ring_status(&self, request: u64) -> &RingStatus {
        match self.reply_for(request) {
            Some(Response::RingChange(response)) => response,
            other => panic!("not a ring status: {other:?}"),
        }
    }

    /// The code of the error with which a request ended.
    pub(crate) fn error_code(&self, request: u64) -> &'static str {
        match self.reply_for(request) {
            Some(Response::Error(error)) => error.code.as_str(),
            other => panic!("no error: {other:?}"),
        }
    }

    /// Removes and returns the node's sent messages for which `kind` returns `Some`, with their receivers.
    pub(crate) fn take_sent_messages<T>(
        &mut self,
        kind: impl Fn(&Message) -> Option<T>,
    ) -> Vec<(MemberId, T)> {
        let mut found = Vec::new();
        self.sent.retain(|(to, message)| match kind(message) {
            Some(matched) => {
                found.push((*to, matched));
                false
            }
            None => true,
        });
        found
    }

    /// Takes the `Replicate` messages that the node has sent, and returns the receiver and id of each.
    pub(crate) fn take_replicate_messages(&mut self) -> Vec<(MemberId, RpcId)> {
        self.take_sent_messages(|message| match message {
            Message::Replicate { id, .. } => Some(*id),
            _ => None,
        })
    }

    /// Takes the handoffs that the node has sent, and returns the recipient and id of each.
    pub(crate) fn take_handoffs(&mut self) -> Vec<(MemberId, RpcId)> {
        self.reject_digest_requests();
        self.take_sent_messages(|message| match message {
            Message::Handoff { id, .. } => Some(*id),
            _ => None,
        })
    }

    /// Delivers the receipt for a handoff of one record, from a recipient that has `vector` on disk.
    pub(crate) fn ack_handoff(
        &mut self,
        from: MemberId,
        id: RpcId,
        verdict: WriteAck,
        vector: &VersionVector,
    ) {
        let verdicts = vec![(verdict, vector.clone())];
        let reply = HandoffReceipt { verdicts, time_share: 1_000 };
        self.receive_from(from, Message::Receipt { id, reply });
    }

    /// Delivers a replica's acknowledgement that a record is durable.
    pub(crate) fn ack_durable(&mut self, from: MemberId, id: RpcId) {
        let verdict = WriteAck::Durable;
        self.receive_from(from, Message::Replicated { id, verdict });
    }

    /// Builds the encoded record of a key as it would be after one write on another replica.
    pub(crate) fn record_written_by_peer(&self, key: &str, value: &str) -> Bytes {
        let version_set = put(None, &mut dot_allocator(9), 9, &[], Some(value));
        encoded_record(&self.record_key(key), version_set)
    }

    pub(crate) fn record_key(&self, key: &str) -> RecordKey {
        record_key(&self.node.shared.cluster, key)
    }

    /// Whether the node counts its own copies towards quorums.
    pub(crate) fn counts_toward_quorums(&self) -> bool {
        self.node.shared.replica.copies().may_acknowledge()
    }

    /// Returns a key of which the node is a replica if `owned`, and otherwise a key of which it is not.
    pub(crate) fn find_owned_or_unowned_key(&self, owned: bool) -> String {
        self.find_key(|_, owners| owners.contains(&member_id(1)) == owned)
    }

    /// Returns keys whose conditional writes and deletes this node coordinates.
    pub(crate) fn keys_coordinated_here(&self) -> impl Iterator<Item = String> {
        let cluster = &self.node.shared.cluster;
        let keys = (0..100_000).map(|number| format!("key-{number}"));
        keys.filter(|key| cluster.owners(&record_key(cluster, key))[0] == member_id(1))
    }

    /// Returns a key whose record key and owners satisfy `meets`.
    pub(crate) fn find_key(&self, meets: impl Fn(&RecordKey, &[MemberId]) -> bool) -> String {
        let cluster = &self.node.shared.cluster;
        let mut keys = (0..100_000).map(|number| format!("key-{number}"));
        let found = keys.find(|key| {
            let record_key = record_key(cluster, key);
            meets(&record_key, &cluster.owners(&record_key))
        });
        found.expect("keys are spread over all nodes")
    }
}
