//! Checks the timestamps of last-write-wins buckets (P1).
//!
//! - A write's timestamp exceeds those of the writes that its client had seen.
//! - A timestamp is not in the future, unless its key already has such a timestamp, or a node's cluster
//!   time has drifted that far ahead.
//! - A timestamp does not predate its write, whatever the client's clock shows.
//! - A client library's delayed write does not beat an acknowledged write that was first sent after it.
//!
//! The last three are checked only for nodes that know the right time. Two rules depend on how a write has
//! reached its coordinator:
//!
//! - A prompt first attempt gets a timestamp above that on the coordinator's disk.
//! - A library's retried or delayed write keeps the timestamp of its date, unless its context is later. A
//!   conditional write is exempt: it must replace the value on which its condition was checked.

use std::collections::BTreeMap;

use quorate_core::node::Node;
use quorate_model::versions::{ContextMacKey, HlcTimestamp};
use quorate_runtime::message::Message;
use quorate_wire::{Condition, OpIdParts, Request};

use super::{CheckResult, SiblingList, Violation};
use crate::{
    clients::history::{History, IdReuse, OpIndex, OpStatus, index_of},
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET, Input},
    world::World,
};

const GUARANTEE: &str = "timestamps (P1)";
/// A write counts as delayed if a node starts to execute it this many nanoseconds after the client sent it.
const DELAY_THRESHOLD: u64 = DELAY_THRESHOLD_MS * 1_000_000;
pub(super) const DELAY_THRESHOLD_MS: u64 = 250;
/// A replica that cannot create a version within this many nanoseconds may forward the write, and retry it.
const FORWARDS_AFTER: u64 = 90_000_000;
/// The maximum error of a node's cluster time, in nanoseconds. It equals the timeout for reading a peer's
/// clock.
const CLOCK_TOLERANCE: u64 = 2_000_000_000;
/// The tolerance for timestamps, which count in milliseconds and may run ahead in a burst of writes.
const ROUNDING_MS: u64 = 10;

/// What the oracle knows of one key's timestamps.
#[derive(Clone, Copy, Debug, Default)]
struct KeyTimestamps {
    /// Among the key's acknowledged writes, the one that was first sent most recently.
    last_acked: Option<OpIndex>,
    /// The greatest timestamp that a write to the key has received.
    greatest: Option<HlcTimestamp>,
}

/// The oracle for the last-write-wins timestamps of a run.
#[derive(Debug)]
pub struct TimestampOracle {
    keys: Vec<KeyTimestamps>,
    /// The furthest that drift has put a node's cluster time ahead of the true time, in milliseconds.
    drift_ms: u64,
}

/// A write to which a node has just assigned a last-write-wins timestamp.
#[derive(Clone, Copy, Debug)]
pub struct TimestampedWrite {
    /// The operation that got the dot.
    pub op: OpIndex,
    /// The timestamp of the new version.
    pub timestamp: HlcTimestamp,
    /// The true time in Unix milliseconds; `None` if the node cannot know it.
    pub time_ms: Option<u64>,
    /// True if the coordinator read from a majority before it wrote, and no earlier attempt of the write was
    /// executed. Such a write may get its timestamp as late as the end of that read.
    pub reads_first: bool,
}

impl TimestampOracle {
    /// Returns the oracle for this many keys.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self { keys: vec![KeyTimestamps::default(); keys], drift_ms: 0 }
    }

    /// Records that a node's cluster time is ahead, because its monotonic clock ran fast in a partition.
    pub(super) fn record_drift(&mut self, drift_ms: u64) {
        self.drift_ms = self.drift_ms.max(drift_ms);
    }

    /// Records that a write was acknowledged.
    pub fn record_ack(&mut self, history: &History, index: OpIndex) {
        let op = history.op(index);
        let last = &mut self.keys[index_of(op.key)].last_acked;
        if last.is_none_or(|last| history.op(last).started < op.started) {
            *last = Some(index);
        }
    }

    /// Checks the last-write-wins timestamp that a node has given to a write.
    pub fn check_timestamp(
        &mut self,
        history: &History,
        write: &TimestampedWrite,
        at: u64,
    ) -> CheckResult {
        let TimestampedWrite { op: index, timestamp, .. } = *write;
        let op = history.op(index);
        let known = &mut self.keys[index_of(op.key)];
        let before = known.greatest;
        known.greatest = before.max(Some(timestamp));
        // Retries can give a write several timestamps. For each write that this client had read, assume the
        // lowest.
        let seen = op.seen.iter().flat_map(|seen| seen.ops.iter());
        let floor = seen.filter_map(|&seen| history.op(seen).timestamps.iter().min());
        if let Some(floor) = floor.max()
            && timestamp <= *floor
            && op.reuse == IdReuse::No
        {
            let detail =
                format!("{index:?} has timestamp {timestamp}, and its author had seen {floor}");
            return Err(Violation::new(GUARANTEE, at, detail));
        }
        let Some(time_ms) = write.time_ms else {
            return Ok(());
        };
        let before_ms = before.map_or(0, HlcTimestamp::unix_ms);
        let most = before_ms.max(time_ms + self.drift_ms) + ROUNDING_MS;
        let oldest = time_ms - (at.saturating_sub(op.started) + CLOCK_TOLERANCE) / 1_000_000;
        if !(oldest..=most).contains(&timestamp.unix_ms()) {
            let detail = format!(
                "{index:?} of key {} has timestamp {timestamp} at {time_ms}, after {before:?}",
                op.key
            );
            return Err(Violation::new(GUARANTEE, at, detail));
        }
        // Skip writes that reuse an operation id: the history has the send time of the id's first write only.
        let Some(last) = known.last_acked.filter(|last| *last != index && op.reuse == IdReuse::No)
        else {
            return Ok(());
        };
        let other = history.op(last);
        let is_late =
            op.started + DELAY_THRESHOLD + CLOCK_TOLERANCE < other.started && !write.reads_first;
        let winner = other.timestamps.iter().min().copied();
        let seen = op.seen.iter().flat_map(|seen| seen.ops.iter());
        let seen = seen.flat_map(|&seen| &history.op(seen).timestamps).max();
        // Nodes can detect the delay only from the date in a library-generated operation id.
        if is_late
            && op.condition == Condition::None
            && op.id.is_some_and(|id| !id.is_app_chosen)
            && matches!(other.outcome, OpStatus::Acknowledged { .. })
            && winner.is_some_and(|winner| winner < timestamp && seen < Some(&winner))
        {
            let detail = format!(
                "{index:?} of key {}, first sent at {}, has timestamp {timestamp}, above {last:?}, \
                 acknowledged and sent at {} with {winner:?}",
                op.key, op.started, other.started
            );
            return Err(Violation::new(GUARANTEE, at, detail));
        }
        Ok(())
    }
}

/// Checks that an acknowledged write has not lost against a version that its client had seen. Unlike
/// [`TimestampOracle::check_timestamp`], this does not rely on the timestamp that the node reports.
pub(super) fn check_beats_context(
    history: &History,
    index: OpIndex,
    listing: &SiblingList,
) -> CheckResult {
    let op = history.op(index);
    let mut seen = op.seen.iter().flat_map(|seen| seen.ops.iter());
    // A write that was applied twice may have a higher timestamp than the one that was seen.
    let winner =
        seen.find(|seen| listing.ops.contains(seen) && history.op(**seen).timestamps.len() == 1);
    winner.map_or(Ok(()), |winner| {
        let detail = format!("{index:?} has lost against {winner:?}, which its author had seen");
        Err(Violation::new(GUARANTEE, listing.at, detail))
    })
}

/// How the attempts of a write have reached one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteArrival {
    /// One prompt attempt, from the client to a replica that has no reason to forward it.
    First,
    /// Only attempts that are marked as resent, or are late by the node's time.
    Repeated,
    Other,
}

pub(super) type WriteArrivals = BTreeMap<OpIndex, WriteArrival>;

/// Returns the date that a library has put into an operation id, in Unix milliseconds.
pub(super) fn date_ms(op_id: u128) -> Option<u64> {
    let OpIdParts::Sequenced { date_ms, .. } = OpIdParts::from_op_id(op_id) else {
        return None;
    };
    (date_ms != 0).then_some(date_ms)
}

impl World {
    /// Classifies how each write in an input has arrived, for `check_timestamp_order` and `MarkedRetries`.
    pub(super) fn record_arrivals(&mut self, node: usize, machine: &Node, input: &Input) {
        let (writes, is_direct) = if let Input::Request(attempt) = input {
            if let Request::Put(write) | Request::Delete(write) = &attempt.request {
                (std::slice::from_ref(write), true)
            } else if let Request::WriteBatch(batch) = &attempt.request {
                (&batch.writes[..], false)
            } else {
                return;
            }
        } else if let Input::Message(_, message) = input
            && let Message::Forward(forward) = &**message
        {
            (std::slice::from_ref(&forward.write), false)
        } else {
            return;
        };
        let process = &self.processes[node];
        let time_ms = machine.state_view().cluster_time_ms(process.clock.moment(self.now));
        // If the node's time is off, its correction can make a waiting write late.
        let coordinates = is_direct
            && time_ms
                .is_some_and(|ms| ms.abs_diff(self.correct_ms(self.now)) < DELAY_THRESHOLD_MS / 10)
            && !process.is_disk_low
            && self.options.has_default_limits()
            && machine.state_view().config().epoch == self.rings.newest().epoch;
        for write in writes {
            let Some(index) = self.history.find(&write.op_id) else {
                continue;
            };
            let key = self.history.op(index).key;
            self.history.retries.record_arrival(node, index, key, write.resent);
            let op = self.history.op(index);
            let sent_ms =
                write.op_id[..].try_into().ok().map(u128::from_be_bytes).and_then(date_ms);
            let age_ms = time_ms.zip(sent_ms).map_or(0, |(now, sent)| now.saturating_sub(sent));
            let arrival = if sent_ms.is_some() && (write.resent || DELAY_THRESHOLD_MS < age_ms) {
                WriteArrival::Repeated
            } else if coordinates
                && age_ms < DELAY_THRESHOLD_MS / 2
                && self.layout.owners[index_of(op.key)].contains(&node)
            {
                WriteArrival::First
            } else {
                WriteArrival::Other
            };
            let known = self.observers[node].arrivals.entry(index).or_insert(arrival);
            if *known != arrival {
                *known = WriteArrival::Other;
            }
        }
    }

    /// Checks a new timestamp against the way in which its write has arrived.
    pub(super) fn check_timestamp_order(
        &self,
        node: usize,
        index: OpIndex,
        timestamp: HlcTimestamp,
    ) -> CheckResult {
        let op = self.history.op(index);
        let arrival = self.observers[node].arrivals.get(&index).filter(|_| op.reuse == IdReuse::No);
        let violated = match arrival {
            Some(WriteArrival::First)
                if op.attempts == 1
                    && self.now < op.started + FORWARDS_AFTER
                    && self.rings.is_stable()
                    && self.rings.since(op.started).count() == 1
                    && !self.is_corrupt(node, op.key, op.started) =>
            {
                let purged = self
                    .read_oracle
                    .lww
                    .as_ref()
                    .and_then(|latest| latest.purged_timestamp(op.key));
                let stored = self
                    .record(node, op.key)
                    .and_then(|record| record.version_set.ordering_timestamp());
                stored.filter(|stored| timestamp <= *stored && purged < Some(*stored))
            }
            Some(WriteArrival::Repeated) if op.condition == Condition::None => {
                let key = &self.layout.record_keys[index_of(op.key)];
                let secret = ContextMacKey::new(CONTEXT_SECRET);
                let seen = op.seen.as_ref().and_then(|seen| {
                    secret.verify_and_decode(CLUSTER_ID, key, &seen.context).ok()?.timestamp
                });
                let original = op.id.and_then(|id| date_ms(id.id)).map(HlcTimestamp::from_unix_ms);
                original.filter(|original| {
                    *original < timestamp && seen.map(HlcTimestamp::next) < Some(timestamp)
                })
            }
            Some(_) | None => None,
        };
        violated.map_or(Ok(()), |bound| {
            let detail = format!(
                "{index:?} has arrived as {arrival:?}, and has timestamp {timestamp} despite {bound}"
            );
            Err(Violation::new(GUARANTEE, self.now, detail))
        })
    }
}
