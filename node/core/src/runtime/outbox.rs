//! The queues of a node's effects: messages, replies, store commands, and notices between its
//! parts.
//!
//! The parts of a node never call each other back. They leave notices here, which the node delivers
//! in order. Work for the store names the part that it belongs to, so its completion goes there.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use quorate_ring::{ClusterConfig, NodeId, RingEpoch};
use quorate_wire::Limit;

use crate::{
    identity::Identity,
    message::{Class, Message, RpcId},
    replica::{Done, OpKey, Refusal},
    runtime::{
        api::Output,
        event::Event,
        notice::{News, Notice},
    },
    storage::{Command, Ticket, Write, gap::Gap},
};

/// Why a part of the node reads pages of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To fill the index of hints.
    Hints,
    /// To build or check the Merkle trees.
    Trees,
    Inspection,
    /// To list keys for a client.
    Listing,
    /// To send a range of records to its new owner.
    Transfer,
    /// To find out which records of a transfer this node already holds, so that the source can skip
    /// them.
    Comparison(OpKey),
    /// To find records of other owners.
    Cleanup,
    Quarantine,
    /// To list, count or compare quarantined records.
    Salvage,
}

/// What follows when a write of the node's own state is durable.
#[derive(Debug)]
pub(crate) enum Then {
    /// The message is sent. It relies on the stored state, as a Paxos vote does.
    Send(NodeId, Box<Message>),
    /// The configuration comes into force.
    Adopt(Arc<ClusterConfig>),
    Staged(StagedWaiter),
    Identity(Identity),
    /// This version of the incarnation table is durable, so the answer to an announcement is sent.
    IncarnationTable(u64, NodeId, Box<Message>),
    Raised(Raise),
    /// This node is empty, and has been out of the ring since this epoch.
    CameBack(RingEpoch),
    /// The quarantine has begun, has moved a batch, or has ended.
    Quarantine,
    /// The gap in the store counts as refilled.
    Refilled(Gap),
    /// A peer's request has dropped this number of quarantined records.
    Discarded(NodeId, RpcId, u64),
    /// The hybrid clock may issue timestamps up to the stored bound.
    Stamps,
    /// The Merkle leaf hashes count as stored.
    Saved,
    Nothing,
}

/// What waits for staged changes to become durable here.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StagedWaiter {
    Op(OpKey),
    Peer(NodeId, RpcId),
    Nobody,
}

/// A write generation that is being stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Raise {
    pub(crate) slot: u8,
    pub(crate) generation: u64,
    /// The node that asked for a fence, its message, and the epoch. None if this node raises the
    /// generation on its own.
    pub(crate) fence: Option<(NodeId, RpcId, RingEpoch)>,
}

/// The effects of the current input, in order.
#[derive(Debug)]
pub(crate) struct Outbox {
    me: NodeId,
    outputs: VecDeque<Output>,
    loopback: VecDeque<Message>,
    notices: VecDeque<(OpKey, Notice)>,
    news: VecDeque<News>,
    /// Urgent news, which the node handles before all other queued work.
    first: VecDeque<News>,
    /// Completed local writes whose operations are notified once this node may acknowledge them.
    unacknowledged: Vec<(OpKey, Done)>,
    tickets: u64,
    reads: BTreeMap<Ticket, Purpose>,
    writes: BTreeMap<Ticket, Then>,
    next_op: u64,
}

impl Outbox {
    /// The ids of operations start from `first_op`, which must differ in every process.
    pub(crate) const fn new(me: NodeId, first_op: u64) -> Self {
        Self {
            me,
            outputs: VecDeque::new(),
            loopback: VecDeque::new(),
            notices: VecDeque::new(),
            news: VecDeque::new(),
            first: VecDeque::new(),
            unacknowledged: Vec::new(),
            tickets: 0,
            reads: BTreeMap::new(),
            writes: BTreeMap::new(),
            next_op: first_op,
        }
    }

    /// The key of a new operation.
    pub(crate) fn op_key(&mut self) -> OpKey {
        self.next_op += 1;
        OpKey(self.next_op)
    }

    /// Sends a message. This node receives its own messages after the current input.
    pub(crate) fn send(&mut self, to: NodeId, class: Class, message: Message) {
        if to == self.me {
            self.loopback.push_back(message);
            return;
        }
        self.push(Output::Send { to, class, message });
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.push(Output::Event(event));
    }

    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Notifies an operation.
    pub(crate) fn notify(&mut self, op: OpKey, notice: Notice) {
        self.notices.push_back((op, notice));
    }

    /// Queues news for the node to pass to the parts concerned.
    pub(crate) fn tell(&mut self, news: News) {
        self.news.push_back(news);
    }

    /// As [`tell`](Self::tell), but the news is handled before all other queued work.
    pub(crate) fn tell_first(&mut self, news: News) {
        self.first.push_back(news);
    }

    /// Delays the result of a local write until this node may acknowledge it.
    pub(crate) fn delay(&mut self, op: OpKey, done: Done) {
        self.unacknowledged.push((op, done));
    }

    /// Passes the results of the delayed local writes to their operations.
    pub(crate) fn acknowledge(&mut self) {
        for (op, done) in std::mem::take(&mut self.unacknowledged) {
            self.notify(op, Notice::Local(done));
        }
    }

    /// Fails the delayed local writes, because a quarantine removes their records.
    pub(crate) fn refuse_unacknowledged(&mut self, limit: Limit) {
        for (op, _) in std::mem::take(&mut self.unacknowledged) {
            let refused = Done::Refused(Refusal::Limit(limit));
            self.notify(op, Notice::Local(refused));
        }
    }

    /// The counter from which all tickets for the store are taken.
    pub(crate) const fn tickets(&mut self) -> &mut u64 {
        &mut self.tickets
    }

    /// The ticket that the next command gets.
    pub(crate) const fn next_ticket(&self) -> Ticket {
        Ticket(self.tickets + 1)
    }

    pub(crate) const fn ticket(&mut self) -> Ticket {
        self.tickets += 1;
        Ticket(self.tickets)
    }

    /// Reads a page of the store. The command must be a scan.
    pub(crate) fn scan(&mut self, purpose: Purpose, command: Command) {
        if let Command::Scan { ticket, .. } = &command {
            self.reads.insert(*ticket, purpose);
        }
        self.push(Output::Store(command));
    }

    /// Writes state of the node itself, in one batch.
    pub(crate) fn persist(&mut self, writes: Vec<Write>, then: Then) {
        let ticket = self.ticket();
        self.push(Output::Store(Command::Write { ticket, writes }));
        self.writes.insert(ticket, then);
    }

    /// Takes the purpose of a completed scan.
    pub(crate) fn was_read(&mut self, ticket: Ticket) -> Option<Purpose> {
        self.reads.remove(&ticket)
    }

    /// Takes the action that waits for a completed write. `None` if the write belongs to the
    /// replica.
    pub(crate) fn was_written(&mut self, ticket: Ticket) -> Option<Then> {
        self.writes.remove(&ticket)
    }

    /// True if a write of this kind is on its way to the disk.
    pub(crate) fn is_writing(&self, kind: impl Fn(&Then) -> bool) -> bool {
        self.writes.values().any(kind)
    }

    /// The newest configuration that is on its way to the disk.
    pub(crate) fn adopting(&self) -> Option<&Arc<ClusterConfig>> {
        let configs = self.writes.values().filter_map(|then| {
            if let Then::Adopt(config) = then {
                Some(config)
            } else {
                None
            }
        });
        configs.max_by_key(|config| config.epoch)
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        if output.is_none() {
            // Begin at the start of the ring buffer again, which is in the processor's cache.
            self.outputs.clear();
        }
        output
    }

    pub(crate) fn poll_notice(&mut self) -> Option<(OpKey, Notice)> {
        self.notices.pop_front()
    }

    pub(crate) fn poll_loopback(&mut self) -> Option<Message> {
        self.loopback.pop_front()
    }

    pub(crate) fn poll_first(&mut self) -> Option<News> {
        self.first.pop_front()
    }

    pub(crate) fn poll_news(&mut self) -> Option<News> {
        self.news.pop_front()
    }
}

#[cfg(test)]
mod tests;
