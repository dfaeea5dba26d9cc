//! Queues a node's effects: messages, replies, store commands, and notices between its components.
//!
//! Components use no callbacks. They queue notices here, which the node delivers in order. Each store command
//! is recorded with its purpose, which determines the component that receives its completion.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{Command, IoId, Write, data_dir_identity::Identity, lost_range::LostRangeChanges},
};
use quorate_ring::{ClusterConfig, MemberId, RingEpoch};
use quorate_wire::Limit;

use crate::{
    effect::{
        internal_message::{InternalEvent, LocalWorkResult},
        node_io::NodeOutput,
        observability_event::Event,
        request_tracking::RequestTracker,
    },
    message::{
        Message, RpcId, TrafficClass,
        range_read::{EpochFence, RangePage},
    },
    replica::{JobResult, OpHandle, Rejection},
};

/// The purpose of a store scan, which determines the component that receives the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanPurpose {
    /// To fill the index of hints.
    Hints,
    /// To build or check the Merkle trees.
    Trees,
    /// To serve a range read.
    RangeRead,
    /// To maintain a table that is derived from the records, such as a secondary index.
    DerivedTable,
    /// To find out which records of a transfer or a write batch this node already stores.
    ExistingRecords(OpHandle),
    /// To find records that this node no longer owns.
    Cleanup,
    /// To find the records that a quarantine has to set aside.
    Quarantine,
    /// To count or compare quarantined records.
    Salvage,
}

/// The action that the node takes once a write of its own state is durable.
#[derive(Debug)]
pub enum AfterPersistAction {
    /// Send this message, which relies on the stored state, as a Paxos vote does.
    Send(MemberId, Box<Message>),
    /// Send this digest of a key range, if it is still valid.
    SendDigest(Box<DigestReplyAwaitingFsync>),
    /// Put this cluster configuration into force.
    AdoptConfig(Arc<ClusterConfig>),
    /// Acknowledge the staged ring changes, if a peer waits for that.
    ChangesStaged(StagedChangesAckTarget),
    /// Put this identity of the data directory into force.
    Identity(Identity),
    /// Record that this version of the table of known data directories is on disk, and respond to the peer
    /// that announced its directory.
    IncarnationTable(u64, MemberId, Box<Message>),
    /// Put the raised GC epoch into force, and respond to the request for it, if any.
    GcEpochRaised(PendingGcEpochRaise),
    /// Report to the members soon: this node has recorded on disk that it holds no data. Contains
    /// the epoch in which it left the ring.
    LeftRingCleared(RingEpoch),
    /// Continue the quarantine, now that its start, a batch of moved records, or its end is on disk.
    Quarantine,
    /// Update the node's list of gaps (token ranges with lost records).
    Gaps(LostRangeChanges),
    /// Confirm to the peer that its request has deleted this number of quarantined records.
    Discarded(MemberId, RpcId, u64),
    /// Let the hybrid clock issue last-write-wins timestamps up to the bound that was just stored.
    TimestampLease,
    /// Continue maintaining a derived table, such as a secondary index.
    DerivedTable,
    /// No action depends on the write.
    Nothing,
}

/// A digest that waits until the records that it confirms are durable.
#[derive(Debug)]
pub struct DigestReplyAwaitingFsync {
    /// The peer that asked for the digest.
    pub to: MemberId,
    /// The id of the request.
    pub id: RpcId,
    /// The ring epoch of the request.
    pub epoch: RingEpoch,
    /// How closely this node's configuration must match `epoch`.
    pub fence: EpochFence,
    /// The response to send, which contains the digest.
    pub page: RangePage,
}

/// The peer, if any, to acknowledge once the staged ring changes are durable on this node.
#[derive(Clone, Copy, Debug)]
pub enum StagedChangesAckTarget {
    /// The peer that sent the changes, and the id of its request.
    Peer(MemberId, RpcId),
    /// No peer waits for an acknowledgement.
    Nobody,
}

/// A new GC epoch for one slot of the key space, while the node writes it to disk.
#[derive(Clone, Copy, Debug)]
pub struct PendingGcEpochRaise {
    /// The slot, which is the first byte of its tokens.
    pub slot: u8,
    /// The epoch that takes effect once it is durable.
    pub gc_epoch: GcEpoch,
    /// The sender, id and ring epoch of the tombstone GC request that asked for the higher GC epoch. None if
    /// no such request waits for a response.
    pub fence: Option<(MemberId, RpcId, RingEpoch)>,
}

/// Queues the outputs and internal notices that the node produces while it handles an input.
#[derive(Debug)]
pub struct Outbox {
    pub(crate) me: MemberId,
    outputs: VecDeque<NodeOutput>,
    loopback: VecDeque<Message>,
    /// The peers that were sent data traffic since the last round of heartbeats.
    peers_in_use: BTreeSet<MemberId>,
    notices: VecDeque<(OpHandle, LocalWorkResult)>,
    internal_events: VecDeque<InternalEvent>,
    /// Urgent events, which the node handles before all other queued work.
    urgent_events: VecDeque<InternalEvent>,
    /// Completed local writes whose operations are notified once this node may acknowledge them.
    delayed_acks: Vec<(OpHandle, JobResult)>,
    last_io_id: u64,
    scan_purposes: BTreeMap<IoId, ScanPurpose>,
    continuations: BTreeMap<IoId, AfterPersistAction>,
    next_op: u64,
    /// Observes outgoing calls and replies, to time client requests.
    pub activity: RequestTracker,
}

impl Outbox {
    /// The ids of operations start from `first_op`, which must differ in every process.
    pub(crate) fn new(me: MemberId, first_op: u64) -> Self {
        Self {
            me,
            outputs: VecDeque::new(),
            loopback: VecDeque::new(),
            peers_in_use: BTreeSet::new(),
            notices: VecDeque::new(),
            internal_events: VecDeque::new(),
            urgent_events: VecDeque::new(),
            delayed_acks: Vec::new(),
            last_io_id: 0,
            scan_purposes: BTreeMap::new(),
            continuations: BTreeMap::new(),
            next_op: first_op,
            activity: RequestTracker::new(me),
        }
    }

    /// Allocates the `OpHandle` that identifies a new operation.
    pub fn new_op_handle(&mut self) -> OpHandle {
        let handle = self.new_background_op_handle();
        self.activity.attach_op_to_request(handle);
        handle
    }

    /// Like [`new_op_handle`](Self::new_op_handle), for work that the current request does not wait for.
    pub const fn new_background_op_handle(&mut self) -> OpHandle {
        self.next_op += 1;
        OpHandle(self.next_op)
    }

    /// Sends a message. This node receives its own messages after the current input.
    pub fn send(&mut self, to: MemberId, class: TrafficClass, message: Message) {
        self.activity.on_outgoing_message(to, &message);
        if to == self.me {
            self.loopback.push_back(message);
            return;
        }
        if class == TrafficClass::Data {
            self.peers_in_use.insert(to);
        }
        self.push(NodeOutput::Send { to, class, message });
    }

    /// Returns the peers that were sent data traffic since the last call of this method.
    pub(crate) fn take_recently_used_peers(&mut self) -> BTreeSet<MemberId> {
        std::mem::take(&mut self.peers_in_use)
    }

    /// Queues an event for the server to log or count.
    pub fn emit_event(&mut self, event: Event) {
        self.push(NodeOutput::Event(event));
    }

    /// Queues an output for the server. A reply to a client is also recorded in the request tracker.
    #[inline]
    pub fn push(&mut self, output: NodeOutput) {
        if let NodeOutput::Reply { id, response } = &output {
            self.activity.on_client_reply(*id, response);
        }
        if self.outputs.is_empty() {
            // This makes the `VecDeque` reuse the start of its buffer, which is in the CPU cache.
            self.outputs.clear();
        }
        self.outputs.push_back(output);
    }

    /// Queues a notice, the result of local work, for an operation.
    pub fn notify_operation(&mut self, op: OpHandle, notice: LocalWorkResult) {
        self.notices.push_back((op, notice));
    }

    /// Queues an internal event, which the node passes to the components that must act on it.
    pub fn emit_internal_event(&mut self, event: InternalEvent) {
        self.internal_events.push_back(event);
    }

    /// Queues an internal event like [`emit_internal_event`](Self::emit_internal_event), but ahead of all
    /// other queued work.
    pub fn emit_urgent_internal_event(&mut self, event: InternalEvent) {
        self.urgent_events.push_back(event);
    }

    /// Delays the result of a local write until this node may acknowledge it.
    pub fn delay_local_write_ack(&mut self, op: OpHandle, result: JobResult) {
        self.delayed_acks.push((op, result));
    }

    /// Passes the results of the delayed local writes to their operations.
    pub fn release_delayed_acks(&mut self) {
        for (op, result) in std::mem::take(&mut self.delayed_acks) {
            self.notify_operation(op, LocalWorkResult::JobDone(result));
        }
    }

    /// Drops the delayed result of an operation's local write. Returns false if there is none.
    pub fn discard_delayed_ack(&mut self, op: OpHandle) -> bool {
        self.delayed_acks.extract_if(.., |(delayed, _)| *delayed == op).count() > 0
    }

    /// Fails the delayed local writes, because a quarantine removes their records.
    pub fn fail_delayed_acks(&mut self, limit: Limit) {
        for (op, _) in std::mem::take(&mut self.delayed_acks) {
            let rejected = JobResult::Rejected(Rejection::Limit(limit));
            self.notify_operation(op, LocalWorkResult::JobDone(rejected));
        }
    }

    /// Returns the counter for I/O request ids, which match store commands to their completions.
    pub const fn io_id_counter(&mut self) -> &mut u64 {
        &mut self.last_io_id
    }

    /// Returns the id that the next store command will get, without allocating it.
    pub const fn peek_io_id(&self) -> IoId {
        IoId(self.last_io_id + 1)
    }

    /// Allocates the id of a store command. Ids increase, and start at 1.
    pub const fn new_io_id(&mut self) -> IoId {
        self.last_io_id += 1;
        IoId(self.last_io_id)
    }

    /// Queues a store command that scans one page, and remembers its purpose. `command` must be a scan.
    pub fn queue_store_scan(&mut self, purpose: ScanPurpose, command: Command) {
        if let Command::Scan { io_id, .. } | Command::ReadMany { io_id, .. } = &command {
            self.scan_purposes.insert(*io_id, purpose);
        }
        self.push(NodeOutput::Store(command));
    }

    /// Writes the node's own state to the store in one batch. `then` runs once the batch is durable.
    pub fn persist_node_state(&mut self, writes: Vec<Write>, then: AfterPersistAction) {
        let io_id = self.new_io_id();
        self.push(NodeOutput::Store(Command::Write { io_id, writes }));
        self.continuations.insert(io_id, then);
    }

    /// Removes and returns the purpose of the completed store scan `io_id`.
    pub fn take_scan_purpose(&mut self, io_id: IoId) -> Option<ScanPurpose> {
        self.scan_purposes.remove(&io_id)
    }

    /// True if a scan that was requested before the command `io_id` is still in progress.
    pub fn has_scan_older_than(&self, io_id: IoId) -> bool {
        self.scan_purposes.range(..io_id).next().is_some()
    }

    /// Removes and returns the action to run now that the store write `io_id` has completed. `None` if the
    /// local replica issued the write.
    ///
    /// # Panics
    ///
    /// If an earlier write has not completed yet.
    pub fn take_after_persist_action(&mut self, io_id: IoId) -> Option<AfterPersistAction> {
        let then = self.continuations.remove(&io_id)?;
        // If writes were reordered, an older identity, Paxos promise or configuration could end up on disk.
        assert!(self.continuations.range(..io_id).next().is_none(), "writes complete in order");
        Some(then)
    }

    /// True if a store write is in progress whose follow-up action matches `kind`.
    pub fn has_pending_store_write(&self, kind: impl Fn(&AfterPersistAction) -> bool) -> bool {
        self.continuations.values().any(kind)
    }

    /// Returns the newest cluster configuration that is being written to disk.
    pub fn config_being_stored(&self) -> Option<&Arc<ClusterConfig>> {
        let configs = self.continuations.values().filter_map(|then| {
            if let AfterPersistAction::AdoptConfig(config) = then { Some(config) } else { None }
        });
        configs.max_by_key(|config| config.epoch)
    }

    /// True if this GC epoch of `slot`, or a higher one, is being written to disk.
    pub fn is_storing_gc_epoch(&self, slot: u8, gc_epoch: GcEpoch) -> bool {
        self.continuations.values().any(|then| {
            matches!(
                then,
                AfterPersistAction::GcEpochRaised(raise) if raise.slot == slot && gc_epoch <= raise.gc_epoch
            )
        })
    }

    /// Returns the output that [`poll_output`](Self::poll_output) would take.
    pub fn peek_output(&self) -> Option<&NodeOutput> {
        self.outputs.front()
    }

    /// Takes the oldest output that the server has to carry out.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        self.outputs.pop_front()
    }

    /// Takes the oldest result of local work, with the operation that it is addressed to.
    pub fn poll_local_work_result(&mut self) -> Option<(OpHandle, LocalWorkResult)> {
        self.notices.pop_front()
    }

    /// Takes the oldest message that this node has sent to itself.
    pub fn poll_message_to_self(&mut self) -> Option<Message> {
        self.loopback.pop_front()
    }

    /// Takes the oldest urgent event. The node handles these before all other queued work.
    pub fn poll_urgent_internal_event(&mut self) -> Option<InternalEvent> {
        self.urgent_events.pop_front()
    }

    /// Takes the oldest internal event that is not urgent.
    pub fn poll_internal_event(&mut self) -> Option<InternalEvent> {
        self.internal_events.pop_front()
    }
}

#[cfg(test)]
mod tests;
