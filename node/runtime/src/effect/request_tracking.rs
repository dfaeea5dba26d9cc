//! Tracks client requests through this node, for `top`, `slow` and traces.
//!
//! Each open request has a [`Timeline`] of its calls to replicas and to the disk. The protocols need no
//! instrumentation: an operation is attributed to the request that is *current* when it starts, and each
//! call's id contains its operation. The outbox can therefore attribute each message to a request.
//!
//! Tracking never affects the node's behaviour, and does not use the node's random number generator.

pub mod slow_log;
#[cfg(test)]
mod tests;
pub mod timeline;
pub mod top_keys;

use std::{
    collections::{VecDeque, hash_map::Entry},
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_wire::{Request, Response, WriteRequest};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    slow_log::SlowLog,
    timeline::{CallKind, RequestSummary, Timeline, TraceSpanContext, names_bucket},
    top_keys::TopKeysTracker,
};
use crate::{
    effect::node_io::{ClockReading, RequestId},
    message::{Message, Principal, RpcId, TraceParent, ring_change::RingMessage},
    replica::OpHandle,
};

/// Maximum number of open timelines. Further requests are only counted.
const TRACKED_REQUESTS_MAX: usize = 16_384;
/// Maximum number of operations of one request whose calls are recorded. A query starts one for each record.
const OPS_PER_REQUEST_MAX: usize = 256;
/// Maximum requests that one operation is attributed to. All writes of a strong key share one proposer.
const REQUESTS_PER_OP_MAX: usize = 64;
/// Maximum finished traces queued for export by the server. Further traces are dropped.
const FINISHED_TRACES_MAX: usize = 4_096;
/// The age at which a leaked timeline is dropped: a forwarded request may end without a response.
const TIMELINE_AGE_MAX: Duration = Duration::from_mins(11);
const LEAKED_TIMELINE_SWEEP_INTERVAL: Duration = Duration::from_mins(1);

/// Identifies a request among the open ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum InFlightRequestId {
    Client(RequestId),
    Peer(MemberId, RpcId),
}

#[derive(Debug)]
struct InFlightRequest {
    timeline: Timeline,
    operations: SmallVec<OpHandle, 2>,
}

/// The position of a request in [`RequestTracker::requests`].
type Slot = usize;

/// Tracks the requests in progress, and keeps statistics and traces of the finished ones.
#[derive(Debug)]
pub struct RequestTracker {
    me: MemberId,
    now: ClockReading,
    /// The request that the node is processing right now. New operations are attributed to it.
    current_request: Option<Slot>,
    /// The open requests, and finished ones until their slots are reused.
    requests: Vec<InFlightRequest>,
    free_slots: Vec<Slot>,
    open: FxHashMap<InFlightRequestId, Slot>,
    by_operation: FxHashMap<OpHandle, SmallVec<Slot, 2>>,
    next_sweep: Instant,
    /// The parent span for the client request that is submitted next.
    pub next_trace_parent: Option<TraceParent>,
    span_count: u64,
    /// The traced requests that have ended.
    pub finished_traces: VecDeque<Timeline>,
    /// The counts and sizes of client requests, for `top`.
    pub top: TopKeysTracker,
    /// The latest slow or failed requests, for `slow`.
    pub slow: SlowLog,
}

impl RequestTracker {
    pub(crate) fn new(me: MemberId) -> Self {
        Self {
            me,
            now: ClockReading { mono: Instant::START, wall_ms: 0 },
            current_request: None,
            open: FxHashMap::default(),
            requests: Vec::new(),
            free_slots: Vec::new(),
            by_operation: FxHashMap::default(),
            next_sweep: Instant::START,
            next_trace_parent: None,
            span_count: 0,
            finished_traces: VecDeque::new(),
            top: TopKeysTracker::default(),
            slow: SlowLog::default(),
        }
    }

    /// Counts a client's request, and makes it current until
    /// [`clear_current_request`](Self::clear_current_request).
    pub fn begin_client_request(
        &mut self,
        now: ClockReading,
        id: RequestId,
        principal: &Principal,
        request: &Request,
    ) {
        self.now = now;
        let parent = self.next_trace_parent.take();
        let Some(summary) = RequestSummary::from_request(request, principal) else {
            return;
        };
        let is_sampled = self.top.sample_request(now.mono, &summary);
        // Long polls get no timeline, because the client chooses their duration.
        if !matches!(request, Request::Wait(_) | Request::Feed(_)) {
            let mut timeline = Timeline::new(summary, now);
            timeline.is_sampled = is_sampled;
            timeline.trace = parent.map(|parent| self.new_span(parent));
            self.insert(InFlightRequestId::Client(id), timeline);
        }
    }

    /// Like [`begin_client_request`](Self::begin_client_request) for a write that `from` has forwarded, and
    /// has counted already.
    pub fn begin_forwarded_write(
        &mut self,
        now: ClockReading,
        from: MemberId,
        id: RpcId,
        principal: &Principal,
        write: &WriteRequest,
        parent: Option<TraceParent>,
    ) {
        if from == self.me {
            return self.set_current_request(now, OpHandle::from_rpc_id(id));
        }
        self.now = now;
        let mut timeline =
            Timeline::new(RequestSummary::from_forwarded_write(write, principal), now);
        timeline.forwarded_by = Some(from);
        timeline.trace = parent.map(|parent| self.new_span(parent));
        self.insert(InFlightRequestId::Peer(from, id), timeline);
    }

    fn new_span(&mut self, parent: TraceParent) -> TraceSpanContext {
        self.span_count += 1;
        let parts = [self.me.get(), self.now.wall_ms, self.span_count];
        let span_id = xxh3_64(parts.map(u64::to_le_bytes).as_flattened()).max(1);
        TraceSpanContext { parent, span_id }
    }

    /// Returns the span of the current request, if that is traced.
    pub fn current_span(&self) -> Option<TraceParent> {
        let trace = self.requests[self.current_request?].timeline.trace?;
        Some(TraceParent { span_id: trace.span_id, ..trace.parent })
    }

    #[inline]
    fn insert(&mut self, requester: InFlightRequestId, timeline: Timeline) {
        let now = self.now.mono;
        if self.next_sweep <= now {
            self.next_sweep = now + LEAKED_TIMELINE_SWEEP_INTERVAL;
            let age = |slot: Slot| now.since(self.requests[slot].timeline.began.mono);
            let old = self.open.iter().filter(|(_, slot)| age(**slot) > TIMELINE_AGE_MAX);
            for requester in old.map(|(requester, _)| *requester).collect::<Vec<_>>() {
                self.remove(requester);
            }
            if self.open.is_empty() {
                // Release the memory of a past burst.
                (self.requests, self.free_slots) = (Vec::new(), Vec::new());
            }
        }
        if self.open.len() < TRACKED_REQUESTS_MAX {
            let request = InFlightRequest { timeline, operations: SmallVec::new() };
            let slot = self.free_slots.pop().unwrap_or(self.requests.len());
            match self.requests.get_mut(slot) {
                Some(finished) => *finished = request,
                None => self.requests.push(request),
            }
            if let Some(replaced) = self.open.insert(requester, slot) {
                self.release_slot(replaced);
            }
            self.current_request = Some(slot);
        }
    }

    /// Closes a request, and returns the slot in which it stays until another one begins.
    fn remove(&mut self, requester: InFlightRequestId) -> Option<Slot> {
        let slot = self.open.remove(&requester)?;
        self.release_slot(slot);
        Some(slot)
    }

    fn release_slot(&mut self, slot: Slot) {
        for operation in &self.requests[slot].operations {
            if let Entry::Occupied(mut slots) = self.by_operation.entry(*operation) {
                slots.get_mut().retain(|other| *other != slot);
                if slots.get().is_empty() {
                    slots.remove();
                }
            }
        }
        self.current_request.take_if(|current| *current == slot);
        self.free_slots.push(slot);
    }

    /// Makes the request of an operation current, until
    /// [`clear_current_request`](Self::clear_current_request).
    pub(crate) fn set_current_request(&mut self, now: ClockReading, operation: OpHandle) {
        self.now = now;
        let slots = self.by_operation.get(&operation);
        self.current_request = slots.and_then(|slots| slots.first().copied());
    }

    /// Stops attributing the node's work to the current request.
    pub const fn clear_current_request(&mut self) {
        self.current_request = None;
    }

    /// Records that an operation works for the current request, if there is one.
    pub fn attach_op_to_request(&mut self, operation: OpHandle) {
        if let Some(slot) = self.current_request
            && self.requests[slot].operations.len() < OPS_PER_REQUEST_MAX
        {
            let slots = self.by_operation.entry(operation).or_default();
            if slots.len() < REQUESTS_PER_OP_MAX {
                slots.push(slot);
                self.requests[slot].operations.push(operation);
            }
        }
    }

    fn for_each_timeline_of_op(&mut self, operation: OpHandle, update: impl Fn(&mut Timeline)) {
        if let Some(slots) = self.by_operation.get(&operation) {
            slots.iter().for_each(|slot| update(&mut self.requests[*slot].timeline));
        }
    }

    /// Records that an operation has sent a request to a node, or to the local disk.
    pub fn on_call_started(&mut self, operation: OpHandle, node: MemberId, kind: CallKind) {
        let now = self.now.mono;
        self.for_each_timeline_of_op(operation, |timeline| timeline.record_call(node, kind, now));
    }

    /// Records the response to a call.
    pub fn on_call_response(
        &mut self,
        now: Instant,
        operation: OpHandle,
        node: MemberId,
        kind: CallKind,
    ) {
        self.for_each_timeline_of_op(operation, |timeline| {
            timeline.record_response(node, kind, now);
        });
    }

    /// Inspects an outgoing message, which may start a call or finish a forwarded request.
    pub(super) fn on_outgoing_message(&mut self, to: MemberId, message: &Message) {
        if let Some((id, kind)) = CallKind::from_request_message(message) {
            // Skip forwards to this node; their replica calls are traced instead.
            if kind != CallKind::Forward || to != self.me {
                self.on_call_started(OpHandle::from_rpc_id(id), to, kind);
            }
        } else if let Message::Forwarded { id, response } = message {
            self.finish_request(InFlightRequestId::Peer(to, *id), response);
        } else if let Message::Ring { id, message: RingMessage::StaleEpoch(_) } = message {
            self.remove(InFlightRequestId::Peer(to, *id));
        }
    }

    /// Removes a dropped bucket from `top` and `slow`, where its keys would pass for those of a new bucket.
    pub fn forget_bucket(&mut self, bucket: &str) {
        self.top.forget_bucket(bucket);
        self.slow.forget_bucket(bucket);
        for request in &mut self.requests {
            let timeline = &mut request.timeline;
            timeline.is_bucket_dropped |= names_bucket(&timeline.summary.bucket, bucket);
        }
    }

    /// Marks a request as cancelled by its client, so that its error does not count as a failure.
    pub fn mark_cancelled_by_client(&mut self, id: RequestId) {
        if let Some(slot) = self.open.get(&InFlightRequestId::Client(id)) {
            self.requests[*slot].timeline.is_cancelled = true;
        }
    }

    /// Ends the timeline of a client's request.
    pub fn on_client_reply(&mut self, id: RequestId, response: &Response) {
        self.finish_request(InFlightRequestId::Client(id), response);
    }

    fn finish_request(&mut self, requester: InFlightRequestId, response: &Response) {
        let Some(slot) = self.remove(requester) else {
            return;
        };
        let timeline = &mut self.requests[slot].timeline;
        timeline.end(self.now.mono, response);
        if !timeline.is_bucket_dropped {
            self.top.record_value_size(timeline, response);
            self.slow.record_if_slow_or_failed(timeline);
        }
        if timeline.trace.is_some() && self.finished_traces.len() < FINISHED_TRACES_MAX {
            self.finished_traces.push_back(timeline.clone());
        }
    }
}
