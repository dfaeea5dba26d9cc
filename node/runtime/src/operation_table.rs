//! The table of operations in progress: client requests and the node's background tasks.
//!
//! An [`Operation`] is a state machine. The table passes it one [`Input`] at a time, and tracks its timeout.
//! Each RPC id contains the operation's handle, by which replies are routed. A new cluster configuration is
//! delivered to all operations; every other input is routed through an index. Long polls (*waiters*) can be
//! very numerous, so configuration changes and timeouts are delivered to them in batches.
//!
//! To add an operation, implement the trait, ask peers through a `ScatterGather`, and start it with
//! [`Cx::spawn`].

use std::{
    any::{Any, TypeId},
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, hash_map::Entry},
    time::Duration,
};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::RecordKey;
use quorate_ring::MemberId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

pub use super::{
    context::Operation,
    operation_inputs::{
        ExclusiveKeyRole, Input, OperationFlags, Reply, ReplyBody, StepOutcome, WatchedGcSlots,
        cancelled_error,
    },
};
use crate::{
    context::Cx,
    effect::{internal_message::LocalWorkResult, node_io::RequestId},
    message::{Message, RpcId},
    replica::OpHandle,
};

/// The minimum time between two timeouts of an operation, so that a past deadline cannot cause a busy loop.
const TIMEOUT_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The maximum number of operations woken in one batch. Other inputs are handled between batches.
const WAKE_BATCH_MAX: usize = 512;

#[derive(Debug)]
struct OperationEntry {
    operation: Box<dyn Operation>,
    timeout: Instant,
    tags: OperationFlags,
    /// The value of `Operations::config_changes` when this operation last saw the configuration.
    config_changes: u64,
}

/// Operations, ordered by one of their properties.
type Index<K> = BTreeSet<(K, OpHandle)>;

fn handles_in_index<K: Copy + Ord>(index: &Index<K>, key: K) -> impl Iterator<Item = OpHandle> {
    let entries = index.range((key, OpHandle(0))..=(key, OpHandle(u64::MAX)));
    entries.map(|(_, handle)| *handle)
}

fn operation_type_id(operation: &dyn Any) -> TypeId {
    operation.type_id()
}

/// All operations in progress.
#[derive(Debug, Default)]
pub struct Operations {
    running: FxHashMap<OpHandle, OperationEntry>,
    by_timeout: Index<Instant>,
    by_request: FxHashMap<RequestId, SmallVec<OpHandle, 2>>,
    /// The order of `TypeId`s differs between builds, so for determinism it must not affect any output.
    by_kind: LiteMap<TypeId, Index<WatchedGcSlots>>,
    proposers: BTreeMap<RecordKey, OpHandle>,
    recoveries: BTreeMap<RecordKey, OpHandle>,
    forwarded_count: usize,
    /// How often the cluster configuration has changed.
    config_changes: u64,
    /// The operations that may not yet have been notified of the latest configuration change, newest first.
    to_replan: Vec<OpHandle>,
    /// When to wake the next batch of operations, if the last batch did not cover them all.
    next_batch_at: Option<Instant>,
}

impl Operations {
    /// Adds an operation. Unlike with [`Cx::spawn`], it can be looked up immediately.
    pub fn register(&mut self, handle: OpHandle, operation: impl Operation) {
        self.insert(handle, Box::new(operation));
    }

    /// Adds the operations that were started with [`Cx::spawn`].
    #[inline]
    pub fn register_spawned(&mut self, cx: &mut Cx<'_>) {
        while let Some((handle, operation)) = cx.spawned.pop() {
            self.insert(handle, operation);
        }
    }

    fn insert(&mut self, handle: OpHandle, operation: Box<dyn Operation>) {
        let StepOutcome::WaitUntil(timeout) = operation.next_wakeup() else {
            return;
        };
        let tags = operation.operation_flags();
        self.by_timeout.insert((timeout, handle));
        if let Some(id) = tags.request {
            self.by_request.entry(id).or_default().push(handle);
        }
        let of_kind = self.by_kind.entry(operation_type_id(&*operation)).or_default();
        of_kind.insert((tags.gc_slots, handle));
        match &tags.role {
            Some(ExclusiveKeyRole::Proposer(key)) => self.proposers.insert(key.clone(), handle),
            Some(ExclusiveKeyRole::Recovery(key)) => self.recoveries.insert(key.clone(), handle),
            None => None,
        };
        self.forwarded_count += usize::from(tags.is_forwarded);
        let running =
            OperationEntry { operation, timeout, tags, config_changes: self.config_changes };
        self.running.insert(handle, running);
    }

    fn remove(&mut self, handle: OpHandle) {
        let Some(running) = self.running.remove(&handle) else {
            return;
        };
        let tags = running.tags;
        self.by_timeout.remove(&(running.timeout, handle));
        if let Some(id) = tags.request
            && let Entry::Occupied(mut of_request) = self.by_request.entry(id)
        {
            of_request.get_mut().retain(|other| *other != handle);
            if of_request.get().is_empty() {
                of_request.remove();
            }
        }
        if let Some(of_kind) = self.by_kind.get_mut(&operation_type_id(&*running.operation)) {
            of_kind.remove(&(tags.gc_slots, handle));
        }
        match &tags.role {
            Some(ExclusiveKeyRole::Proposer(key)) => self.proposers.remove(key),
            Some(ExclusiveKeyRole::Recovery(key)) => self.recoveries.remove(key),
            None => None,
        };
        self.forwarded_count -= usize::from(tags.is_forwarded);
    }

    /// Removes an operation, or sets its next timeout.
    pub fn reschedule_or_remove(&mut self, handle: OpHandle, flow: StepOutcome) {
        let StepOutcome::WaitUntil(timeout) = flow else {
            return self.remove(handle);
        };
        if let Some(running) = self.running.get_mut(&handle)
            && running.timeout != timeout
        {
            self.by_timeout.remove(&(running.timeout, handle));
            self.by_timeout.insert((timeout, handle));
            running.timeout = timeout;
        }
    }

    /// Passes an input to an operation, if it is still running.
    fn step(&mut self, cx: &mut Cx<'_>, handle: OpHandle, input: Input) {
        self.register_spawned(cx);
        // Record the reply even if the operation has ended, or its request's timeline would blame the peer.
        if let Some((node, kind)) = input.completed_call_for_timeline(cx.cluster.me) {
            cx.out.activity.on_call_response(cx.now.mono, handle, node, kind);
        }
        let Some(running) = self.running.get_mut(&handle) else {
            return;
        };
        let is_timeout = matches!(input, Input::Timeout);
        if running.config_changes != self.config_changes {
            self.notify_of_config_change(cx, handle);
            // Replanning has set a new timeout, so an expired one is dropped.
            if !is_timeout {
                self.step(cx, handle, input);
            }
            return;
        }
        cx.out.activity.set_current_request(cx.now, handle);
        let mut flow = running.operation.step(cx, input);
        cx.out.activity.clear_current_request();
        if is_timeout && let StepOutcome::WaitUntil(next) = &mut flow {
            *next = (*next).max(cx.now.mono + TIMEOUT_INTERVAL_MIN);
        }
        self.reschedule_or_remove(handle, flow);
    }

    /// Passes a node's reply to the operation that has sent the request `id`.
    pub fn deliver_reply(&mut self, cx: &mut Cx<'_>, from: MemberId, id: RpcId, message: Message) {
        let body = ReplyBody::Message(message);
        self.step(cx, OpHandle::from_rpc_id(id), Input::Reply(Reply { from, id, body }));
    }

    /// Notifies an operation that a node rejected request `id` for a [stale epoch](ReplyBody::StaleEpoch).
    pub fn deliver_stale_epoch(&mut self, cx: &mut Cx<'_>, from: MemberId, id: RpcId) {
        let body = ReplyBody::StaleEpoch;
        self.step(cx, OpHandle::from_rpc_id(id), Input::Reply(Reply { from, id, body }));
    }

    /// Passes the result of local work to an operation.
    pub fn deliver_local_result(
        &mut self,
        cx: &mut Cx<'_>,
        handle: OpHandle,
        notice: LocalWorkResult,
    ) {
        self.step(cx, handle, Input::Notice(notice));
    }

    /// Returns the earliest timeout of all operations.
    pub fn next_timeout(&self) -> Option<Instant> {
        let first = self.by_timeout.first().map(|(timeout, _)| *timeout);
        self.next_batch_at.or(first)
    }

    /// Wakes up to `WAKE_BATCH_MAX` operations whose timeout has expired.
    pub fn wake_timed_out_operations(&mut self, cx: &mut Cx<'_>) {
        self.deliver_config_change_batch(cx);
        for _ in 0..WAKE_BATCH_MAX {
            match self.by_timeout.first() {
                Some(&(timeout, handle)) if timeout <= cx.now.mono => {
                    self.step(cx, handle, Input::Timeout);
                }
                Some(_) | None => return,
            }
        }
        self.next_batch_at = Some(cx.now.mono + TIMEOUT_INTERVAL_MIN);
    }

    /// Cancels client requests. Each of them still gets exactly one reply, now or later.
    ///
    /// A read ends immediately. A write that has not created a version yet ends too, and is certainly not
    /// applied. A write that has created its version continues to its replicas, as if the client had
    /// died. Forwarded writes and operators' requests run until their own deadlines.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, ids: &BTreeSet<RequestId>) {
        let handles = ids.iter().filter_map(|id| self.by_request.get(id)).flatten().copied();
        for handle in handles.collect::<BTreeSet<_>>() {
            self.step(cx, handle, Input::Cancel);
        }
    }

    /// Tells every operation that the cluster configuration has changed.
    pub fn on_config_changed(&mut self, cx: &mut Cx<'_>) {
        self.register_spawned(cx);
        self.config_changes += 1;
        let is_urgent =
            |(_, handle): &&(WatchedGcSlots, OpHandle)| !self.running[handle].tags.is_waiter;
        let urgent = self.by_kind.values().flat_map(|of_kind| of_kind.iter().take_while(is_urgent));
        for handle in urgent.map(|(_, handle)| *handle).collect::<BTreeSet<_>>() {
            self.notify_of_config_change(cx, handle);
        }
        self.to_replan = self.running.keys().copied().collect();
        self.to_replan.sort_unstable_by_key(|handle| Reverse(*handle));
        self.deliver_config_change_batch(cx);
    }

    fn deliver_config_change_batch(&mut self, cx: &mut Cx<'_>) {
        let batch = self.to_replan.split_off(self.to_replan.len().saturating_sub(WAKE_BATCH_MAX));
        for handle in batch.into_iter().rev() {
            self.notify_of_config_change(cx, handle);
        }
        self.next_batch_at = self.to_replan.first().map(|_| cx.now.mono + TIMEOUT_INTERVAL_MIN);
    }

    /// Notifies an operation of the latest configuration change, unless it was already notified.
    fn notify_of_config_change(&mut self, cx: &mut Cx<'_>, handle: OpHandle) {
        if let Some(running) = self.running.get_mut(&handle)
            && running.config_changes != self.config_changes
        {
            running.config_changes = self.config_changes;
            self.step(cx, handle, Input::ConfigChanged);
        }
    }

    /// Tells the operations that hold records of `slot` that its GC epoch has risen.
    pub fn on_gc_epoch_raised(&mut self, cx: &mut Cx<'_>, slot: u8) {
        self.register_spawned(cx);
        let mut handles = BTreeSet::new();
        for of_kind in self.by_kind.values() {
            handles.extend(handles_in_index(of_kind, WatchedGcSlots::One(slot)));
            handles.extend(handles_in_index(of_kind, WatchedGcSlots::All));
        }
        for handle in handles {
            self.step(cx, handle, Input::GcEpochRaised);
        }
    }

    /// Returns an operation, if it is of type `O`. Call
    /// [`reschedule_or_remove`](Self::reschedule_or_remove) if its timeout changes.
    pub fn get<O: Operation>(&mut self, handle: OpHandle) -> Option<&mut O> {
        let running = self.running.get_mut(&handle)?;
        let any: &mut dyn Any = &mut *running.operation;
        any.downcast_mut()
    }

    /// Returns all operations of type `O`, the oldest first.
    pub fn handles_of_type<O: Operation>(&self) -> BTreeSet<OpHandle> {
        let entries = self.by_kind.get(&TypeId::of::<O>()).into_iter().flatten();
        entries.map(|(_, handle)| *handle).collect()
    }

    /// Calls `visit` on every running operation of type `O`.
    pub fn for_each_of_type<O: Operation>(
        &mut self,
        cx: &mut Cx<'_>,
        visit: fn(&mut O, &mut Cx<'_>) -> StepOutcome,
    ) {
        self.register_spawned(cx);
        for handle in self.handles_of_type::<O>() {
            if let Some(operation) = self.get::<O>(handle) {
                let flow = visit(operation, cx);
                self.reschedule_or_remove(handle, flow);
            }
        }
    }

    /// Returns this node's Paxos proposer for a strong key.
    pub fn strong_key_proposer(&self, key: &RecordKey) -> Option<OpHandle> {
        self.proposers.get(key).copied()
    }

    /// Returns the corrupt records that are being recovered, each with its operation.
    pub const fn corrupt_record_recoveries(&self) -> &BTreeMap<RecordKey, OpHandle> {
        &self.recoveries
    }

    /// True if the operation is registered and has not finished.
    pub fn contains(&self, handle: OpHandle) -> bool {
        self.running.contains_key(&handle)
    }

    /// See [`OperationFlags::counts_local_acks`].
    pub fn op_counts_local_acks(&self, handle: OpHandle) -> bool {
        let running = self.running.get(&handle);
        running.is_some_and(|running| running.tags.counts_local_acks)
    }

    /// Returns the number of operations that serve requests forwarded by other nodes.
    pub const fn forwarded_request_count(&self) -> usize {
        self.forwarded_count
    }
}

#[cfg(test)]
mod tests;
