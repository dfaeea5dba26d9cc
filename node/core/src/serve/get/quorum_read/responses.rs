//! Determines which responses count towards a read quorum, and merges them.
//!
//! A corrupt record does not count. Neither does a response that predates the latest tombstone GC in the
//! key's slot (its part of the token space), because that response could resurrect a deleted value.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_ring::NodeId;

use super::{FetchedCopy, ReadOp, replica_call::ReadReply};
use crate::{
    effect::observability_event::Event,
    message::{ReplicaKeyState, fetch_record::FetchReply, hint::StoredHints},
    model::versions::VersionSet,
    replica::StoredRecord,
    runtime::{
        context::Cx,
        operation_table::{Operation as _, Reply, StepOutcome},
    },
    storage::format::{self, Record},
};

/// The time that a replica gets to adopt the current GC epoch before the request is resent.
const STALE_GC_EPOCH_RETRY_DELAY: Duration = Duration::from_millis(5);

impl ReadOp {
    pub(super) fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let Some((from, reply)) = self.calls.unpack_awaited_reply(cx, reply) else {
            return self.wait_for_next_timeout();
        };
        let gc_epoch = match &reply {
            ReadReply::Record(fetched) => fetched.gc_epoch,
            ReadReply::Hints(response) => response.gc_epoch,
        };
        if !cx.check_gc_epoch(from, self.record_key.token, gc_epoch) {
            return self.schedule_stale_gc_epoch_retry(cx, from);
        }
        match reply {
            ReadReply::Record(fetched) => self.on_replica_response(cx, from, fetched),
            ReadReply::Hints(response) => self.on_fallback_response(cx, from, &response),
        }
    }

    fn on_replica_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        fetched: FetchReply,
    ) -> StepOutcome {
        let FetchReply { state, suspect, digest, .. } = fetched;
        let request = self.calls.pending_request(from);
        let full = request.is_some_and(|request| request.call.wants_full_record());
        if digest && full {
            // This digest is the response to an earlier request. The full record has since been requested.
            return self.wait_for_next_timeout();
        }
        self.record_latency(cx, from);
        if digest && suspect {
            // A suspect record (which may lack versions) does not count towards the quorum, so only
            // its values would be of use. A correct replica never sends it as a digest.
            return self.record_failed_fetch(cx, from);
        }
        let counts = !suspect || self.counts_for_corruption_recovery(cx, &state);
        match state {
            ReplicaKeyState::Absent => {
                self.record_fetched_copy(cx, from, FetchedCopy::Absent, counts)
            }
            ReplicaKeyState::Present(bytes) => {
                if let Some(stored) = self.find_decoded_record(&bytes) {
                    return self.record_fetched_copy(cx, from, FetchedCopy::Full(stored), counts);
                }
                match format::decode(&self.record_key, &bytes) {
                    Ok(record) => {
                        let copy = if digest {
                            FetchedCopy::Digest(Box::new(record))
                        } else {
                            FetchedCopy::Full(Arc::new(StoredRecord::new(record, bytes)))
                        };
                        self.record_fetched_copy(cx, from, copy, counts)
                    }
                    Err(_) => {
                        cx.out.emit_event(Event::CorruptMessage { from });
                        self.record_failed_fetch(cx, from)
                    }
                }
            }
            ReplicaKeyState::NotModified => match self.cached.clone() {
                Some(stored) => {
                    self.record_fetched_copy(cx, from, FetchedCopy::Full(stored), counts)
                }
                None => self.record_failed_fetch(cx, from),
            },
            ReplicaKeyState::Unreadable => {
                self.saw_corruption = true;
                self.record_failed_fetch(cx, from)
            }
        }
    }

    /// Schedules the next request after `STALE_GC_EPOCH_RETRY_DELAY`, by when the outdated replica should
    /// have adopted the current GC epoch.
    fn schedule_stale_gc_epoch_retry(&mut self, cx: &Cx<'_>, outdated: NodeId) -> StepOutcome {
        let at = cx.now.mono + STALE_GC_EPOCH_RETRY_DELAY;
        self.resend_at.insert(outdated, at);
        self.retry_at = self.retry_at.min(at);
        self.wake_at = self.wake_at.min(self.retry_at);
        self.wait_for_next_timeout()
    }

    /// True if another replica's suspect record (which may lack versions) counts as a response when this
    /// node recovers its own corrupt record. That is safe because all replicas are asked: a lost
    /// version is on one of them, or nowhere. It is not safe during a ring change, since future owners
    /// are not asked. An unreadable record never counts, since it may become readable later.
    fn counts_for_corruption_recovery(&self, cx: &Cx<'_>, state: &ReplicaKeyState) -> bool {
        self.is_corruption_recovery()
            && matches!(state, ReplicaKeyState::Present(_))
            && cx.cluster.extra_write_ring_owners(&self.record_key).is_empty()
    }

    /// Handles a fallback's response, which holds its hints for the key.
    fn on_fallback_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        response: &StoredHints,
    ) -> StepOutcome {
        let mut merged = VersionSet::new();
        for (_, bytes) in &response.hints {
            let decoded = format::decode(&self.record_key, bytes);
            match decoded {
                Ok(record) if merged.merge(&record.version_set).is_ok() => {}
                Ok(_) | Err(_) => {
                    cx.out.emit_event(Event::CorruptMessage { from });
                    return self.record_failed_fetch(cx, from);
                }
            }
        }
        if merged.version_vector().is_empty() {
            return self.record_fetched_copy(cx, from, FetchedCopy::Absent, response.complete);
        }
        let record = Record::from_version_set(merged);
        let bytes = format::encode(&self.record_key, &record);
        let stored = Arc::new(StoredRecord::new(record, bytes));
        self.record_fetched_copy(cx, from, FetchedCopy::Full(stored), response.complete)
    }

    /// Returns the decoded record of an earlier response with exactly these bytes, to avoid decoding twice.
    fn find_decoded_record(&self, bytes: &Bytes) -> Option<Arc<StoredRecord>> {
        self.full_records().find(|stored| stored.has_same_encoding(bytes)).cloned()
    }
}
