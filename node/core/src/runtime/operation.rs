//! The operations in progress: requests of clients, and work that the node does by itself.
//!
//! An operation receives the answers of replicas, the results of the local replica, and timeouts.
//! Each of its methods returns a `Flow`: the time of its next timeout, or the news that it has ended. An
//! operation's id (`OpHandle`) is also the id of its messages to peers, so answers find their operation.
//! Late and duplicate answers change nothing.

pub(crate) mod survey;

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{NodeStatus, Response};

use crate::{
    effect::{api::RequestId, notice::Notice},
    message::{
        ReplicaState, RpcId, ScannedKey, Verdict, hint::HintMessage,
        maintenance::MaintenanceMessage, ring::RingMessage, strong::StrongMessage,
        sync::TreeMessage,
    },
    model::gc_epoch::GcEpoch,
    replica::{OpHandle, Stored},
    runtime::context::{Cx, Origin},
    storage::RecordKey,
};

/// Whether an operation continues, and its next timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    Until(Instant),
    /// Continue until this instant under a new `OpHandle`, so that late answers to earlier requests are
    /// ignored.
    Renamed(OpHandle, Instant),
    Over,
}

/// A replica's answer to a `Fetch`. [`Message::Fetched`](crate::message::Message::Fetched)
/// describes the fields.
#[derive(Debug)]
pub(crate) struct FetchAnswer {
    pub(crate) state: ReplicaState,
    pub(crate) suspect: bool,
    pub(crate) digest: bool,
    pub(crate) gc_epoch: GcEpoch,
    pub(crate) accepted: bool,
}

/// New operations that a running operation asks the node to start.
pub(crate) type Spawned = Vec<(OpHandle, Box<dyn Operation>)>;

/// An operation in progress.
///
/// Each kind of answer from a peer has its own `on_` method. An operation implements those that it
/// asks for; the default methods ignore their input.
pub(crate) trait Operation: Any + fmt::Debug + Send {
    /// When the operation wants to be woken if nothing else happens.
    fn wait(&self) -> Flow;

    /// Handles a replica's copy of a record.
    fn on_fetched(&mut self, _: &mut Cx<'_>, _from: NodeId, _: FetchAnswer) -> Flow {
        self.wait()
    }

    /// Handles a replica's verdict on a record that the operation has sent.
    fn on_replicated(&mut self, _: &mut Cx<'_>, _from: NodeId, _: Verdict) -> Flow {
        self.wait()
    }

    /// Handles a replica's request for the whole record, in place of a delta that the operation has sent.
    /// `latest` is this node's newest record of the key, if it may be sent.
    fn on_base_missing(&mut self, _: &mut Cx<'_>, _from: NodeId, _latest: Option<&Stored>) -> Flow {
        self.wait()
    }

    /// Handles the coordinator's response to a forwarded write.
    fn on_forwarded(&mut self, _: &mut Cx<'_>, _from: NodeId, _: RpcId, _: Response) -> Flow {
        self.wait()
    }

    /// Handles a peer's refusal of a request that this operation sent under another ring epoch.
    fn on_stale(&mut self, _: &mut Cx<'_>, _from: NodeId, _: RpcId) -> Flow {
        self.wait()
    }

    /// Handles a page of a replica's keys. `end` is `None` after the last page.
    fn on_scanned(
        &mut self,
        _: &mut Cx<'_>,
        _from: NodeId,
        _: Vec<ScannedKey>,
        _end: Option<RecordKey>,
    ) -> Flow {
        self.wait()
    }

    /// Handles a node's row of `cluster status`.
    fn on_status(&mut self, _: &mut Cx<'_>, _from: NodeId, _: NodeStatus) -> Flow {
        self.wait()
    }

    /// Handles an answer about hints.
    fn on_hint(&mut self, _: &mut Cx<'_>, _from: NodeId, _: HintMessage) -> Flow {
        self.wait()
    }

    /// Handles an owner's Paxos answer for a strongly consistent key.
    fn on_strong(&mut self, _: &mut Cx<'_>, _from: NodeId, _: StrongMessage) -> Flow {
        self.wait()
    }

    /// Handles a page of records from a range transfer, or a peer's confirmation of a configuration change.
    fn on_ring(&mut self, _: &mut Cx<'_>, _from: NodeId, _: RingMessage) -> Flow {
        self.wait()
    }

    /// Handles the answer to a maintenance request.
    fn on_maintenance(&mut self, _: &mut Cx<'_>, _from: NodeId, _: MaintenanceMessage) -> Flow {
        self.wait()
    }

    /// Handles a node's report on its Merkle tree comparisons.
    fn on_tree(&mut self, _: &mut Cx<'_>, _from: NodeId, _: TreeMessage) -> Flow {
        self.wait()
    }

    /// Handles the operation's timeout, at the instant that its last `Flow` named.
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
    fn on_cancel(&mut self, _: &mut Cx<'_>) -> Flow {
        self.wait()
    }

    /// Plans the work again after a change of the ring.
    fn replan(&mut self, _: &mut Cx<'_>) -> Flow {
        self.wait()
    }

    /// Rereads this operation's records in a slot whose GC epoch has risen. Peers would refuse the copies
    /// that were read before.
    fn refresh(&mut self, _: &mut Cx<'_>, _slot: u8) -> Flow {
        self.wait()
    }

    /// Returns the strongly consistent key for which this operation is the node's Paxos proposer, if any.
    fn proposes(&self) -> Option<&RecordKey> {
        None
    }

    /// Returns true if the operation still wants answers to its requests of this `round`, a number
    /// that is part of each message id. Most operations send requests only in round 0.
    fn expects(&self, round: u8) -> bool {
        round == 0
    }

    /// True if another node forwarded the request and waits for the answer.
    fn is_forwarded(&self) -> bool {
        false
    }

    /// True if the operation counts how many replicas store a record.
    fn counts_copies(&self) -> bool {
        false
    }

    /// Stops counting this node's (`me`) copy towards the write quorum, because the copy is quarantined.
    fn forget_copy(&mut self, _me: NodeId) {}

    /// True if the operation may still store a record on this node (`me`) although the node does not own it.
    fn may_store_unowned(&self, _me: NodeId) -> bool {
        false
    }
}

#[derive(Debug)]
struct Running {
    operation: Box<dyn Operation>,
    wake: Instant,
    /// The client's request that can cancel the operation.
    request: Option<RequestId>,
}

fn request_of(operation: &dyn Operation) -> Option<RequestId> {
    match operation.origin()? {
        Origin::Client { id, .. } => Some(id),
        Origin::Peer { .. } | Origin::Query { .. } => None,
    }
}

/// All operations in progress, and when they want to be woken.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    running: BTreeMap<OpHandle, Running>,
    timers: BTreeSet<(Instant, OpHandle)>,
    by_request: BTreeSet<(RequestId, OpHandle)>,
    proposers: BTreeMap<RecordKey, OpHandle>,
    recoveries: BTreeMap<RecordKey, OpHandle>,
}

impl Operations {
    pub(crate) fn run(&mut self, key: OpHandle, operation: impl Operation) {
        self.begin(key, Box::new(operation));
    }

    /// Runs an operation that recovers a damaged record from the other replicas.
    pub(crate) fn run_recovery(
        &mut self,
        record_key: RecordKey,
        key: OpHandle,
        operation: impl Operation,
    ) {
        self.recoveries.insert(record_key, key);
        self.run(key, operation);
    }

    /// The damaged records that are being recovered, each with its operation.
    pub(crate) const fn recoveries(&self) -> &BTreeMap<RecordKey, OpHandle> {
        &self.recoveries
    }

    /// Starts operations on behalf of a running one.
    pub(crate) fn spawn(&mut self, spawned: Spawned) {
        for (key, operation) in spawned {
            self.begin(key, operation);
        }
    }

    /// Runs an operation of any type.
    pub(crate) fn begin(&mut self, key: OpHandle, operation: Box<dyn Operation>) {
        if let Flow::Until(wake) = operation.wait() {
            if let Some(record_key) = operation.proposes() {
                self.proposers.insert(record_key.clone(), key);
            }
            self.timers.insert((wake, key));
            let request = request_of(&*operation);
            self.by_request.extend(request.map(|id| (id, key)));
            self.running.insert(
                key,
                Running {
                    operation,
                    wake,
                    request,
                },
            );
        }
    }

    /// Returns the earliest timeout of all operations.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(wake, _)| *wake)
    }

    /// Runs the timeout handler of every operation that is due.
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

    /// Calls `handle` on the operation that waits for the answer with this id, if there is one.
    pub(crate) fn answer(&mut self, id: RpcId, handle: impl FnOnce(&mut dyn Operation) -> Flow) {
        let (key, round) = OpHandle::of(id);
        if let Some(running) = self.running.get_mut(&key)
            && running.operation.expects(round)
        {
            let flow = handle(&mut *running.operation);
            self.settle(key, flow);
        }
    }

    pub(crate) fn notice(&mut self, cx: &mut Cx<'_>, key: OpHandle, notice: Notice) {
        if let Some(running) = self.running.get_mut(&key) {
            let mut spawned = Vec::new();
            let flow = running.operation.notice(cx, notice, &mut spawned);
            self.settle(key, flow);
            self.spawn(spawned);
        }
    }

    /// Applies the `Flow` that an operation returned: removes the operation, or sets its next timeout.
    pub(crate) fn settle(&mut self, key: OpHandle, flow: Flow) {
        self.settle_at(key, flow, None);
    }

    /// Applies a `Flow` like [`settle`](Self::settle), but sets no timeout before `earliest`.
    fn settle_at(&mut self, key: OpHandle, flow: Flow, earliest: Option<Instant>) {
        let Some(running) = self.running.get_mut(&key) else {
            return;
        };
        match flow {
            Flow::Over => {
                if let Some(record_key) = running.operation.proposes() {
                    self.proposers.remove(record_key);
                }
                self.timers.remove(&(running.wake, key));
                if let Some(id) = running.request {
                    self.by_request.remove(&(id, key));
                }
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
                if let Some(id) = running.request {
                    self.by_request.remove(&(id, key));
                    self.by_request.insert((id, new));
                }
                if let Some(running) = self.running.remove(&key) {
                    self.timers.insert((wake, new));
                    self.running.insert(new, running);
                }
            }
        }
    }

    /// Cancels client requests. Each of them still gets exactly one reply, now or later.
    ///
    /// A read ends at once. A write that has not created a version yet ends too, and is certainly not
    /// applied. A write that has created its version continues to its replicas, as if the client had
    /// died. Forwarded writes and operations on many keys run until their own deadlines.
    pub(crate) fn cancel(&mut self, cx: &mut Cx<'_>, ids: &BTreeSet<RequestId>) {
        let of_request = |id: &RequestId| {
            self.by_request
                .range((*id, OpHandle(0))..=(*id, OpHandle(u64::MAX)))
        };
        let keys: BTreeSet<OpHandle> = ids
            .iter()
            .flat_map(of_request)
            .map(|(_, key)| *key)
            .collect();
        for key in keys {
            if let Some(running) = self.running.get_mut(&key)
                && request_of(&*running.operation).is_some()
            {
                let flow = running.operation.on_cancel(cx);
                self.settle(key, flow);
            }
        }
    }

    /// The ring has changed: makes every operation plan its work again.
    pub(crate) fn replan(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, Operation::replan);
    }

    /// Makes every operation reread its records in a slot whose GC epoch has risen.
    pub(crate) fn refresh(&mut self, cx: &mut Cx<'_>, slot: u8) {
        self.each(cx, |operation, cx| operation.refresh(cx, slot));
    }

    fn each(
        &mut self,
        cx: &mut Cx<'_>,
        mut act: impl FnMut(&mut (dyn Operation + 'static), &mut Cx<'_>) -> Flow,
    ) {
        let keys: Vec<OpHandle> = self.running.keys().copied().collect();
        for key in keys {
            if let Some(running) = self.running.get_mut(&key) {
                let flow = act(&mut *running.operation, cx);
                self.settle(key, flow);
            }
        }
    }

    /// The operation with this key, if it is of type `O`.
    pub(crate) fn get<O: Operation>(&mut self, key: OpHandle) -> Option<&mut O> {
        let running = self.running.get_mut(&key)?;
        let any: &mut dyn Any = &mut *running.operation;
        any.downcast_mut()
    }

    /// Returns the operation that is this node's Paxos proposer for this strongly consistent key.
    pub(crate) fn proposer(&self, record_key: &RecordKey) -> Option<OpHandle> {
        self.proposers.get(record_key).copied()
    }

    /// The keys of all operations of type `O`.
    pub(crate) fn of_kind<O: Operation>(&self) -> Vec<OpHandle> {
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

    pub(crate) fn contains(&self, key: OpHandle) -> bool {
        self.running.contains_key(&key)
    }

    /// True if the operation counts how many replicas store a record.
    pub(crate) fn counts_copies(&self, key: OpHandle) -> bool {
        let running = self.running.get(&key);
        running.is_some_and(|running| running.operation.counts_copies())
    }

    /// Makes all operations stop counting this node's (`me`) copies towards their write quorums.
    pub(crate) fn forget_copies(&mut self, me: NodeId) {
        for running in self.running.values_mut() {
            running.operation.forget_copy(me);
        }
    }

    /// True if an operation may still store a record on this node (`me`) although the node does not own it.
    pub(crate) fn may_store_unowned(&self, me: NodeId) -> bool {
        let mut running = self.running.values();
        running.any(|running| running.operation.may_store_unowned(me))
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
