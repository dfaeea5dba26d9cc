//! The operations in progress: requests of clients, and work that the node does by itself.
//!
//! An operation receives the answers of replicas, the results of the local replica, and timeouts.
//! It returns when it wants to be woken, or that it is over. Its key is also the id of its messages
//! to peers, so answers find their operation. Late and duplicate answers change nothing.

pub(crate) mod survey;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::Response;

use crate::{
    message::{Message, ReplicaState, RpcId, Verdict},
    replica::OpKey,
    runtime::{
        api::RequestId,
        context::{Cx, Origin},
        notice::Notice,
    },
    storage::RecordKey,
};

/// Whether an operation continues, and when it wants to be woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    Until(Instant),
    /// As `Until`, under a new key: late answers to earlier questions no longer find the operation.
    Renamed(OpKey, Instant),
    Over,
}

/// A peer's answer to a message of an operation.
#[derive(Debug)]
pub(crate) enum Answer {
    Fetched {
        state: ReplicaState,
        suspect: bool,
        /// The state comes without values.
        digest: bool,
        generation: u64,
        /// For strong keys.
        accepted: bool,
    },
    Replicated(Verdict),
    Forwarded(Box<Response>),
    /// The peer refused the message, because it was planned under another ring.
    Stale,
    /// An answer that only one kind of operation understands.
    Other(Box<Message>),
}

/// Operations that another operation needs. The node starts them.
pub(crate) type Spawned = Vec<(OpKey, Box<dyn Operation>)>;

/// An operation in progress. Default methods ignore the input.
pub(crate) trait Operation: Any + fmt::Debug + Send {
    /// When the operation wants to be woken if nothing else happens.
    fn wait(&self) -> Flow;

    /// Handles a peer's answer to a question of the current round.
    fn answer(&mut self, _: &mut Cx<'_>, _from: NodeId, _: Answer) -> Flow {
        self.wait()
    }

    /// Handles a peer's answer to a question of any round. Ignores those of earlier rounds.
    fn answer_in(&mut self, cx: &mut Cx<'_>, round: u8, from: NodeId, answer: Answer) -> Flow {
        if round == self.round() {
            self.answer(cx, from, answer)
        } else {
            self.wait()
        }
    }

    /// Runs when the instant has come that the operation asked for.
    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow;

    /// Handles the result of work that another part of this node did for the operation.
    fn notice(&mut self, _: &mut Cx<'_>, _: Notice, _: &mut Spawned) -> Flow {
        self.wait()
    }

    /// The recipient of the operation's answer, if the operation can be cancelled.
    fn origin(&self) -> Option<Origin> {
        None
    }

    /// Handles the cancellation of the client's request.
    fn give_up(&mut self, _: &mut Cx<'_>) -> Flow {
        self.wait()
    }

    /// Plans the work again after a change of the ring.
    fn replan(&mut self, _: &mut Cx<'_>) -> Flow {
        self.wait()
    }

    /// Reads the states again that were read before the write generation of a slot rose.
    fn refresh(&mut self, _: &mut Cx<'_>, _slot: u8) -> Flow {
        self.wait()
    }

    /// The strong key for which the operation proposes all writes of this node.
    fn proposes(&self) -> Option<&RecordKey> {
        None
    }

    /// The current round of questions.
    fn round(&self) -> u8 {
        0
    }

    /// True if another node forwarded the request and waits for the answer.
    fn is_forwarded(&self) -> bool {
        false
    }

    /// True if the operation counts how many replicas store a record.
    fn counts_copies(&self) -> bool {
        false
    }

    /// Stops counting the copy on node `me`, because it is quarantined.
    fn forget_copy(&mut self, _me: NodeId) {}

    /// True if the operation may still store a record here that `me` does not own.
    fn strays(&self, _me: NodeId) -> bool {
        false
    }
}

#[derive(Debug)]
struct Running {
    operation: Box<dyn Operation>,
    wake: Instant,
}

/// All operations in progress, and when they want to be woken.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    running: BTreeMap<OpKey, Running>,
    timers: BTreeSet<(Instant, OpKey)>,
    proposers: BTreeMap<RecordKey, OpKey>,
    recoveries: BTreeMap<RecordKey, OpKey>,
}

impl Operations {
    pub(crate) fn run(&mut self, key: OpKey, operation: impl Operation) {
        self.begin(key, Box::new(operation));
    }

    /// Runs an operation that recovers a damaged record from the other replicas.
    pub(crate) fn run_recovery(
        &mut self,
        address: RecordKey,
        key: OpKey,
        operation: impl Operation,
    ) {
        self.recoveries.insert(address, key);
        self.run(key, operation);
    }

    /// The damaged records that are being recovered, each with its operation.
    pub(crate) const fn recoveries(&self) -> &BTreeMap<RecordKey, OpKey> {
        &self.recoveries
    }

    /// Runs operations that another one needs.
    pub(crate) fn spawn(&mut self, spawned: Spawned) {
        for (key, operation) in spawned {
            self.begin(key, operation);
        }
    }

    fn begin(&mut self, key: OpKey, operation: Box<dyn Operation>) {
        if let Flow::Until(wake) = operation.wait() {
            if let Some(address) = operation.proposes() {
                self.proposers.insert(address.clone(), key);
            }
            self.timers.insert((wake, key));
            self.running.insert(key, Running { operation, wake });
        }
    }

    /// When the next operation wants to be woken.
    pub(crate) fn wakes(&self) -> Option<Instant> {
        self.timers.first().map(|(wake, _)| *wake)
    }

    /// Wakes all operations that are due.
    pub(crate) fn timeout(&mut self, cx: &mut Cx<'_>) {
        while let Some((wake, key)) = self.timers.first().copied()
            && wake <= cx.now.mono
        {
            self.timers.pop_first();
            if let Some(running) = self.running.get_mut(&key) {
                let flow = running.operation.timeout(cx);
                // An operation that asks to be woken in the past would spin.
                self.settle_at(key, flow, Some(cx.now.mono + Duration::from_millis(1)));
            }
        }
    }

    /// Passes a peer's answer to the operation that asked.
    pub(crate) fn answer(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, answer: Answer) {
        let (key, round) = OpKey::of(id);
        if let Some(running) = self.running.get_mut(&key) {
            let flow = running.operation.answer_in(cx, round, from, answer);
            self.settle(key, flow);
        }
    }

    pub(crate) fn notice(&mut self, cx: &mut Cx<'_>, key: OpKey, notice: Notice) {
        if let Some(running) = self.running.get_mut(&key) {
            let mut spawned = Vec::new();
            let flow = running.operation.notice(cx, notice, &mut spawned);
            self.settle(key, flow);
            self.spawn(spawned);
        }
    }

    /// Ends an operation, or sets when it is woken.
    pub(crate) fn settle(&mut self, key: OpKey, flow: Flow) {
        self.settle_at(key, flow, None);
    }

    /// As [`settle`](Self::settle). After a timeout, the operation is not woken before `earliest`.
    fn settle_at(&mut self, key: OpKey, flow: Flow, earliest: Option<Instant>) {
        let Some(running) = self.running.get_mut(&key) else {
            return;
        };
        match flow {
            Flow::Over => {
                if let Some(address) = running.operation.proposes() {
                    self.proposers.remove(address);
                }
                self.timers.remove(&(running.wake, key));
                self.running.remove(&key);
                self.recoveries.retain(|_, running| *running != key);
            }
            Flow::Until(wake) => {
                let wake = earliest.map_or(wake, |earliest| wake.max(earliest));
                if wake != running.wake || earliest.is_some() {
                    self.timers.remove(&(running.wake, key));
                    self.timers.insert((wake, key));
                    running.wake = wake;
                }
            }
            Flow::Renamed(new, wake) => {
                self.timers.remove(&(running.wake, key));
                running.wake = wake;
                if let Some(running) = self.running.remove(&key) {
                    self.timers.insert((wake, new));
                    self.running.insert(new, running);
                }
            }
        }
    }

    /// Cancels requests. Each of them is still answered exactly once, now or later.
    ///
    /// A read ends at once. A write that has not created a version yet ends too, and is certainly
    /// not applied. A later write continues to its replicas, as if the client had died. Forwarded
    /// writes and operations on many keys run until their own deadlines.
    pub(crate) fn cancel(&mut self, cx: &mut Cx<'_>, ids: &BTreeSet<RequestId>) {
        let cancelled = |operation: &dyn Operation| match operation.origin() {
            Some(Origin::Client { id, .. }) => ids.contains(&id),
            Some(Origin::Peer { .. }) | None => false,
        };
        self.each(cx, |operation, cx| {
            cancelled(operation).then(|| operation.give_up(cx))
        });
    }

    /// The ring has changed: makes every operation plan its work again.
    pub(crate) fn replan(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, |operation, cx| Some(operation.replan(cx)));
    }

    /// Makes every operation read the states of a slot again.
    pub(crate) fn refresh(&mut self, cx: &mut Cx<'_>, slot: u8) {
        self.each(cx, |operation, cx| Some(operation.refresh(cx, slot)));
    }

    fn each(
        &mut self,
        cx: &mut Cx<'_>,
        mut act: impl FnMut(&mut dyn Operation, &mut Cx<'_>) -> Option<Flow>,
    ) {
        let keys: Vec<OpKey> = self.running.keys().copied().collect();
        for key in keys {
            if let Some(running) = self.running.get_mut(&key)
                && let Some(flow) = act(&mut *running.operation, cx)
            {
                self.settle(key, flow);
            }
        }
    }

    /// The operation with this key, if it is of type `O`.
    pub(crate) fn get<O: Operation>(&mut self, key: OpKey) -> Option<&mut O> {
        let running = self.running.get_mut(&key)?;
        let any: &mut dyn Any = &mut *running.operation;
        any.downcast_mut()
    }

    /// The operation that proposes writes to this strong key.
    pub(crate) fn proposer(&self, address: &RecordKey) -> Option<OpKey> {
        self.proposers.get(address).copied()
    }

    /// The keys of all operations of type `O`.
    pub(crate) fn of_kind<O: Operation>(&self) -> Vec<OpKey> {
        let is_one = |running: &Running| {
            let any: &dyn Any = &*running.operation;
            any.is::<O>()
        };
        let running = self.running.iter();
        running
            .filter(|(_, running)| is_one(running))
            .map(|(key, _)| *key)
            .collect()
    }

    pub(crate) fn contains(&self, key: OpKey) -> bool {
        self.running.contains_key(&key)
    }

    /// True if the operation counts how many replicas store a record.
    pub(crate) fn counts_copies(&self, key: OpKey) -> bool {
        let running = self.running.get(&key);
        running.is_some_and(|running| running.operation.counts_copies())
    }

    /// Makes all operations stop counting the copies on node `me`.
    pub(crate) fn forget_copies(&mut self, me: NodeId) {
        for running in self.running.values_mut() {
            running.operation.forget_copy(me);
        }
    }

    /// True if an operation may still store a record here that `me` does not own.
    pub(crate) fn strays(&self, me: NodeId) -> bool {
        let mut running = self.running.values();
        running.any(|running| running.operation.strays(me))
    }

    /// How many operations answer requests that other nodes forwarded.
    pub(crate) fn forwarded(&self) -> usize {
        let running = self.running.values();
        let forwarded = running.filter(|running| running.operation.is_forwarded());
        forwarded.count()
    }
}

#[cfg(test)]
mod tests;
