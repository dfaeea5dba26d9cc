//! The timeline of one request: its operation and key, and the time it spent waiting for each node.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_wire::{
    ErrorCode, QueryRequest, QuerySource, Request, Response, UpdateKind, WatchedRead, WriteRequest,
    traffic_reports::REPORT_FIELD_BYTES_MAX,
};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    effect::node_io::ClockReading,
    message::{Message, Principal, RpcId, TraceParent, WriteAck, hint::HintMessage},
};

/// Maximum number of calls in a timeline. Beyond that, a new call replaces the fastest one.
const CALLS_PER_TIMELINE_MAX: usize = 128;

/// A key or name, truncated for reports. Copied, because a slice would pin the request's whole buffer.
pub(crate) type TruncatedName = SmallVec<u8, 36>;

/// Truncates `bytes` to [`REPORT_FIELD_BYTES_MAX`] at a UTF-8 boundary. An appended hash distinguishes keys
/// that differ only in the truncated part.
pub(super) fn truncate_for_report(bytes: &[u8]) -> TruncatedName {
    if bytes.len() <= REPORT_FIELD_BYTES_MAX {
        return TruncatedName::from(bytes);
    }
    let is_boundary = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (REPORT_FIELD_BYTES_MAX - 3..=REPORT_FIELD_BYTES_MAX).rfind(is_boundary);
    let rest = format!("…{:08x}", xxh3_64(bytes) >> 32);
    [&bytes[..end.unwrap_or(REPORT_FIELD_BYTES_MAX)], rest.as_bytes()].concat().into()
}

pub(super) fn truncated_name_text(label: &[u8]) -> String {
    String::from_utf8_lossy(label).into_owned()
}

/// True if `name` is `bucket`, or one of its generations (`BUCKET@ID`).
pub fn names_bucket(name: &[u8], bucket: &str) -> bool {
    matches!(name.strip_prefix(bucket.as_bytes()), Some([] | [b'@', ..]))
}

/// The fields of a data request that appear in `top`, the slow log and traces.
#[derive(Clone, Debug)]
pub(super) struct RequestSummary {
    pub(super) op: &'static str,
    pub(super) bucket: TruncatedName,
    /// Empty if the request is not about one key.
    pub(super) key: TruncatedName,
    pub(super) user: TruncatedName,
    /// The size of the value that the request writes.
    pub(super) value_bytes: usize,
}

impl RequestSummary {
    fn new(op: &'static str, bucket: &str, key: &[u8], principal: &Principal) -> Self {
        Self {
            op,
            bucket: truncate_for_report(bucket.as_bytes()),
            key: truncate_for_report(key),
            user: truncate_for_report(principal.name.as_bytes()),
            value_bytes: 0,
        }
    }

    /// Summarizes a data request. Returns `None` for administrative requests.
    pub(super) fn from_request(request: &Request, principal: &Principal) -> Option<Self> {
        let of_query = |op, query: &QueryRequest| match &query.source {
            QuerySource::Items(key) => Self::new(op, &query.bucket, key, principal),
            QuerySource::Index(_) => Self::new(op, &query.bucket, &[], principal),
        };
        Some(match request {
            Request::Get(get) => Self::new("get", &get.bucket, &get.key, principal),
            Request::Put(write) | Request::Restore(write) => Self {
                value_bytes: write.value.as_ref().map_or(0, Bytes::len),
                ..Self::new("put", &write.bucket, &write.key, principal)
            },
            Request::WriteBatch(batch) => Self::new("put", &batch.bucket, &[], principal),
            Request::Delete(write) => Self::new("delete", &write.bucket, &write.key, principal),
            Request::Keys(keys) => Self::new("keys", &keys.bucket, &[], principal),
            Request::Query(query) => of_query("query", query),
            Request::Wait(wait) => match &wait.watched {
                WatchedRead::Key { get, .. } => Self::new("wait", &get.bucket, &get.key, principal),
                WatchedRead::Items { query, .. } => of_query("wait", query),
            },
            Request::Feed(feed) => Self::new("feed", &feed.bucket, &[], principal),
            Request::Explain(_)
            | Request::Bucket(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_)
            | Request::Access(_)
            | Request::RingChange(_) => return None,
        })
    }

    pub(super) fn from_forwarded_write(write: &WriteRequest, principal: &Principal) -> Self {
        let op = match (&write.update, &write.value) {
            // A strong read is forwarded to the key's Paxos proposer if the replicas disagree.
            (UpdateKind::Read, _) => "get",
            (UpdateKind::Set, None) => "delete",
            _ => "put",
        };
        Self::new(op, &write.bucket, &write.key, principal)
    }
}

/// The kind of work that a request waits for at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A read or write of the local record, including the wait for earlier jobs on the key.
    Disk,
    /// Fetching a replica's record or a fallback's hints.
    Read,
    /// Storing a record on a replica, or a hint on a fallback.
    Write,
    /// Forwarding a write to its coordinator.
    Forward,
    /// A Paxos prepare or accept request for a strong key.
    Vote,
    /// Fetching a page of a listing or a query.
    RangeRead,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no client waits for the other messages")]
impl CallKind {
    /// Returns the id and kind of a request message, or `None` if timelines do not record it.
    pub(super) const fn from_request_message(message: &Message) -> Option<(RpcId, Self)> {
        Some(match message {
            Message::Fetch { id, .. } | Message::Hint { id, body: HintMessage::Fetch(_) } => {
                (*id, Self::Read)
            }
            Message::Replicate { id, .. }
            | Message::Hint { id, body: HintMessage::Store { .. } } => (*id, Self::Write),
            Message::Forward(request) => (request.id, Self::Forward),
            Message::Strong { id, .. } => (*id, Self::Vote),
            Message::ReadRange { id, .. } => (*id, Self::RangeRead),
            _ => return None,
        })
    }

    /// Returns the kind of call that a response message completes.
    pub(crate) const fn from_reply_message(message: &Message) -> Option<Self> {
        Some(match message {
            // The call stays pending, because the write keeps waiting for an overloaded replica.
            Message::Replicated { verdict: WriteAck::Overloaded(_), .. } => return None,
            Message::Fetched { .. } | Message::Hint { .. } => Self::Read,
            Message::Replicated { .. } => Self::Write,
            Message::Forwarded { .. } => Self::Forward,
            Message::StrongVoted { .. } => Self::Vote,
            Message::RangePage { .. } => Self::RangeRead,
            _ => return None,
        })
    }
}

/// One call to a replica or to the local disk, with its start and end times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallTiming {
    /// The node that was called.
    pub node: MemberId,
    /// The kind of work requested.
    pub kind: CallKind,
    /// When the call was first sent. Retransmissions do not change this.
    pub sent_at: Instant,
    /// When the response arrived; `None` if the request ended first.
    pub responded_at: Option<Instant>,
}

/// The place of a request in a distributed trace.
#[derive(Clone, Copy, Debug)]
pub struct TraceSpanContext {
    /// The span of the client, or of the node that has forwarded the request.
    pub parent: TraceParent,
    /// The id of the request's own span.
    pub span_id: u64,
}

/// A request on this node, from its arrival to its response.
#[derive(Clone, Debug)]
pub struct Timeline {
    pub(super) summary: RequestSummary,
    /// The node that forwarded the request; `None` if the client sent it directly.
    pub forwarded_by: Option<MemberId>,
    /// When the request arrived.
    pub began: ClockReading,
    /// When the response was sent.
    pub ended: Instant,
    /// The request's calls to replicas and to the disk; at most 128.
    pub calls: SmallVec<CallTiming, 4>,
    /// Present if the request is traced.
    pub trace: Option<TraceSpanContext>,
    error: Option<ErrorCode>,
    /// The error message of a failed request. A fast rejection has no calls that could explain it.
    pub(super) error_message: Option<String>,
    pub(super) is_cancelled: bool,
    /// True if the request was one of those that `top` sampled.
    pub(super) is_sampled: bool,
    /// True if the bucket was dropped during the request.
    pub(super) is_bucket_dropped: bool,
}

impl Timeline {
    pub(super) fn new(summary: RequestSummary, now: ClockReading) -> Self {
        Self {
            summary,
            forwarded_by: None,
            began: now,
            ended: now.mono,
            calls: SmallVec::new(),
            trace: None,
            error: None,
            error_message: None,
            is_cancelled: false,
            is_sampled: false,
            is_bucket_dropped: false,
        }
    }

    fn pending_call(&mut self, node: MemberId, kind: CallKind) -> Option<&mut CallTiming> {
        let mut calls = self.calls.iter_mut();
        calls.find(|call| call.node == node && call.kind == kind && call.responded_at.is_none())
    }

    pub(super) fn record_call(&mut self, node: MemberId, kind: CallKind, now: Instant) {
        if self.pending_call(node, kind).is_some() {
            return;
        }
        let call = CallTiming { node, kind, sent_at: now, responded_at: None };
        let wait = |call: &&mut CallTiming| {
            call.responded_at.map_or(Duration::MAX, |at| at - call.sent_at)
        };
        if self.calls.len() < CALLS_PER_TIMELINE_MAX {
            self.calls.push(call);
        } else if let Some(quickest) = self.calls.iter_mut().min_by_key(wait) {
            *quickest = call;
        }
    }

    pub(super) fn record_response(&mut self, node: MemberId, kind: CallKind, now: Instant) {
        if let Some(call) = self.pending_call(node, kind) {
            call.responded_at = Some(now);
        }
    }

    pub(super) fn end(&mut self, now: Instant, response: &Response) {
        self.ended = now;
        if let Response::Error(error) = response {
            self.error = Some(error.code);
            self.error_message = self
                .has_failed()
                .then(|| truncated_name_text(&truncate_for_report(error.message.as_bytes())));
        }
    }

    pub(super) fn duration(&self) -> Duration {
        self.ended - self.began.mono
    }

    /// Returns `get`, `put`, `delete`, `keys` or `query`.
    #[must_use]
    pub const fn operation_name(&self) -> &'static str {
        self.summary.op
    }

    /// Returns the bucket that the request names. It need not exist.
    #[must_use]
    pub fn bucket(&self) -> String {
        truncated_name_text(&self.summary.bucket)
    }

    /// Returns the name in the client's credential.
    #[must_use]
    pub fn user(&self) -> String {
        truncated_name_text(&self.summary.user)
    }

    /// Returns the code of the request's error, or `cancelled`.
    #[must_use]
    pub fn error(&self) -> Option<&'static str> {
        let code = self.error?.as_str();
        Some(if self.is_cancelled { "cancelled" } else { code })
    }

    /// True if the request has failed through no fault of its client.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        !self.is_cancelled && self.error.is_some_and(ErrorCode::is_failure)
    }

    /// Returns how long the request waited for `call`. If the request succeeded without the call's response,
    /// this excludes the time covered by completed calls, leaving e.g. the delay before using a fallback.
    fn time_waited_for_call(&self, call: &CallTiming) -> Duration {
        if call.responded_at.is_some() || self.error.is_some() {
            return call.responded_at.unwrap_or(self.ended) - call.sent_at;
        }
        let interval = |other: &CallTiming| Some((other.sent_at, other.responded_at?));
        let mut explained: Vec<_> = self.calls.iter().filter_map(interval).collect();
        explained.sort_unstable();
        let mut wait = Duration::ZERO;
        let mut counted_until = call.sent_at;
        for (sent, responded) in explained {
            wait += sent.since(counted_until);
            counted_until = counted_until.max(responded);
        }
        wait + self.ended.since(counted_until)
    }

    /// Returns the nodes that the request waited for during at least 25 % of its duration, longest wait
    /// first.
    pub(super) fn slowest_awaited_nodes(&self) -> Vec<MemberId> {
        let mut waits = BTreeMap::<MemberId, Duration>::new();
        for call in &self.calls {
            *waits.entry(call.node).or_default() += self.time_waited_for_call(call);
        }
        waits.retain(|_, wait| !wait.is_zero() && *wait >= self.duration() / 4);
        let mut nodes: Vec<_> = waits.keys().copied().collect();
        nodes.sort_by_key(|node| Reverse(waits[node]));
        nodes
    }
}
