//! Decodes the responses to a read, and determines which of them count towards its quorum.
//!
//! A corrupt record does not count. Neither does a response that predates the latest tombstone GC in the
//! key's slot (its part of the token space), because that response could resurrect a deleted value.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    storage::format::{self, Record},
    versions::VersionSet,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    message::{ReplicaKeyState, fetch_record::FetchReply, hint::StoredHints},
    operation_table::Reply,
    replica::{LocalRecord, StoredRecord},
};
use quorate_wire::ErrorBody;

use super::{
    coordinator_state::{ReadCoordinator, ReadRequester},
    replica_call::{FetchResult, FetchedCopy, ReadResponse},
};

impl ReadCoordinator {
    /// Decodes the response of another node. Returns `None` if the read must ignore the response.
    pub(super) fn decode_response(
        &mut self,
        cx: &mut Cx<'_>,
        incoming: Reply,
    ) -> Option<(MemberId, FetchResult)> {
        let (from, response) = self.calls.unpack_awaited_reply(cx, incoming)?;
        let gc_epoch = match &response {
            ReadResponse::Record(fetched) => fetched.gc_epoch,
            ReadResponse::Hints(hints) => hints.gc_epoch,
        };
        if !cx.check_gc_epoch(from, self.record_key.token, gc_epoch) {
            self.timers.on_stale_gc_epoch(from, cx.now.mono);
            return None;
        }
        let result = match response {
            ReadResponse::Record(fetched) => self.on_replica_response(cx, from, fetched)?,
            ReadResponse::Hints(hints) => self.on_fallback_response(cx, from, &hints),
        };
        Some((from, result))
    }

    fn on_replica_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        fetched: FetchReply,
    ) -> Option<FetchResult> {
        let FetchReply { state, suspect, digest, .. } = fetched;
        let request = self.calls.pending_request(from);
        let full = request.is_some_and(|request| request.call.wants_full_record());
        let has_hash = request.is_some_and(|request| request.call.fetch.cached_hash.is_some());
        if digest && full || state == ReplicaKeyState::NotModified && !has_hash {
            // This is the response to an earlier request. More of the record has since been requested.
            return None;
        }
        self.record_latency(cx, from);
        if digest && suspect {
            // A suspect record (which may lack versions) does not count towards the quorum, so only
            // its values would be of use. A correct replica never sends it as a digest.
            return Some(FetchResult::Failed);
        }
        let counts = !suspect || self.counts_for_corruption_recovery(cx, &state);
        let copy = match state {
            ReplicaKeyState::Absent => Some(FetchedCopy::Absent),
            ReplicaKeyState::Present(bytes) => self.decode_record(cx, from, bytes, digest),
            ReplicaKeyState::NotModified => return self.on_confirmed(cx, from, counts),
            ReplicaKeyState::Unreadable => {
                self.saw_corruption = true;
                None
            }
        };
        Some(copy.map_or(FetchResult::Failed, |copy| FetchResult::Copy { copy, counts }))
    }

    /// Decodes a replica's record, unless an earlier response had exactly these bytes. `None` if corrupt.
    fn decode_record(
        &self,
        cx: &mut Cx<'_>,
        from: MemberId,
        bytes: Bytes,
        is_digest: bool,
    ) -> Option<FetchedCopy> {
        if let Some(stored) = self.full_records().find(|stored| stored.has_same_encoding(&bytes)) {
            return Some(FetchedCopy::Full(Arc::clone(stored)));
        }
        let Ok(record) = format::decode(&self.record_key, &bytes) else {
            cx.out.emit_event(Event::CorruptMessage { from });
            return None;
        };
        if is_digest {
            return Some(FetchedCopy::Digest(Box::new(record)));
        }
        Some(FetchedCopy::Full(Arc::new(StoredRecord::new(record, bytes))))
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
        &self,
        cx: &mut Cx<'_>,
        from: MemberId,
        response: &StoredHints,
    ) -> FetchResult {
        let mut merged = VersionSet::new();
        for (_, bytes) in &response.hints {
            let Ok(record) = format::decode(&self.record_key, bytes) else {
                cx.out.emit_event(Event::CorruptMessage { from });
                return FetchResult::Failed;
            };
            merged.merge(&record.version_set);
        }
        if merged.version_vector().is_empty() {
            return FetchResult::Copy { copy: FetchedCopy::Absent, counts: response.complete };
        }
        let record = Record::from_version_set(merged);
        let bytes = format::encode(&self.record_key, &record);
        let stored = Arc::new(StoredRecord::new(record, bytes));
        FetchResult::Copy { copy: FetchedCopy::Full(stored), counts: response.complete }
    }

    /// Turns the record of the local replica into that replica's response.
    pub(super) fn local_response(&mut self, cx: &Cx<'_>, local: LocalRecord) -> FetchResult {
        let counts = cx.copies().may_serve_reads(self.quorum.votes_needed() == 1);
        match local {
            LocalRecord::Absent => FetchResult::Copy { copy: FetchedCopy::Absent, counts },
            LocalRecord::Present(stored) => {
                let counts = counts && !stored.record.suspect;
                FetchResult::Copy { copy: FetchedCopy::Full(stored), counts }
            }
            LocalRecord::Unreadable => {
                self.saw_corruption = true;
                FetchResult::Failed
            }
        }
    }

    /// Retains the response of a node. Fails if there is no memory for its record.
    pub(super) fn record_response(
        &mut self,
        cx: &mut Cx<'_>,
        node: MemberId,
        mut result: FetchResult,
    ) -> Result<(), ErrorBody> {
        if let FetchResult::Copy { copy, counts } = &mut result {
            if let FetchedCopy::Full(stored) = copy {
                match &mut self.requester {
                    ReadRequester::Client { origin, .. } => {
                        cx.reserve_record_memory(origin, stored)?;
                    }
                    ReadRequester::ParentOp { reserved_bytes, .. } => {
                        cx.reserve_pre_read_memory(reserved_bytes, stored)?;
                    }
                    ReadRequester::Recovery => {}
                }
            }
            *counts = *counts || self.count_untrusted_copy_in_minority(cx, node);
        }
        self.calls.record_response(node, result);
        Ok(())
    }
}
