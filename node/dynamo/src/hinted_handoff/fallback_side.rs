//! Handles requests from peers to store a hint on this node, or to look up the hints that it holds.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format, gc_epochs::slot_of_token},
    versions::VersionSet,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    message::{
        Message, RpcId, TrafficClass, WriteAck,
        hint::{FetchHints, HintCounts, HintMessage, StoredHints},
    },
    operation_table::Operations,
    replica::{IncomingMerge, Job, JobRequester, JobResult, LocalRecord, Location},
};
use quorate_wire::{Limit, frame::RESPONSE_BYTES_MAX};

use super::HintedHandoff;
use crate::hinted_handoff::pending_lookups::{HintLookup, LOOKUPS_MAX};

/// Maximum size of the hints in one response. All hints of a key have to fit, or a read cannot rely
/// on the response.
const HINT_RESPONSE_BYTES_MAX: usize = RESPONSE_BYTES_MAX / 2;

impl HintedHandoff {
    /// Handles a peer's request about hints. The response is sent under the same `id`.
    pub fn on_message(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        from: MemberId,
        id: RpcId,
        body: HintMessage,
    ) {
        match body {
            HintMessage::Store { key, owner, record, gc_epoch, .. } => {
                store_hint(cx, from, id, Location::hint_for_owner(key, owner), &record, gc_epoch);
            }
            HintMessage::Fetch(FetchHints { key }) => {
                self.on_fetch_hints(cx, from, id, &key);
            }
            HintMessage::Count => {
                let body = HintMessage::Counted(HintCounts {
                    complete: cx.replica.hint_index().has_indexed_all_hints(),
                    by_owner: self.totals_by_owner(cx.cluster, cx.replica),
                });
                let message = Message::Hint { id, body };
                cx.out.send(from, TrafficClass::Control, message);
            }
            HintMessage::Fetched(_) | HintMessage::Counted(_) => {
                operations.deliver_reply(cx, from, id, Message::Hint { id, body });
            }
        }
    }

    fn on_fetch_hints(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        record_key: &RecordKey,
    ) {
        let index = cx.replica.hint_index();
        let owners = index.hint_targets_for_key(record_key);
        let is_overloaded = self.lookups.pending.len() >= LOOKUPS_MAX;
        let lookup = HintLookup {
            requester: from,
            id,
            pending_reads: owners.len(),
            bytes: 0,
            complete: index.has_indexed_all_hints() && !is_overloaded,
            hints: Vec::new(),
            gc_epoch: if owners.is_empty() {
                cx.replica.gc_epochs.epoch_without_records(slot_of_token(record_key.token))
            } else {
                cx.replica.gc_epoch(record_key.token)
            },
        };
        if owners.is_empty() || is_overloaded {
            return send_lookup_response(cx, lookup);
        }
        self.lookups.last_id += 1;
        let number = self.lookups.last_id;
        self.lookups.pending.insert(number, lookup);
        for owner in owners {
            let caller = JobRequester::HintLookup(number);
            cx.submit_job_for_requester(
                caller,
                Location::hint_for_owner(record_key.clone(), owner),
                Job::Read,
            );
        }
    }

    /// Adds a hint that was read from the store to the pending lookup `number`, unless that has ended.
    pub fn on_hint_read(&mut self, cx: &mut Cx<'_>, number: u64, hint: &Location, done: JobResult) {
        let Some(lookup) = self.lookups.pending.get_mut(&number) else {
            return;
        };
        lookup.pending_reads -= 1;
        match (done, hint.hint_for) {
            (JobResult::Read(LocalRecord::Present(stored)), Some(owner)) => {
                lookup.bytes += stored.bytes.len();
                if lookup.bytes <= HINT_RESPONSE_BYTES_MAX {
                    lookup.hints.push((owner, stored.bytes.clone()));
                } else {
                    lookup.complete = false;
                }
            }
            (JobResult::Read(LocalRecord::Absent), _) => {}
            (..) => lookup.complete = false,
        }
        if lookup.pending_reads == 0
            && let Some(lookup) = self.lookups.pending.remove(&number)
        {
            send_lookup_response(cx, lookup);
        }
    }
}

/// Stores a hint for a replica that is down.
fn store_hint(
    cx: &mut Cx<'_>,
    from: MemberId,
    id: RpcId,
    hint: Location,
    record: &bytes::Bytes,
    gc_epoch: GcEpoch,
) {
    let verdict = match format::decode(&hint.key, record) {
        Err(_) => {
            cx.out.emit_event(Event::CorruptMessage { from });
            WriteAck::Failed("the record was corrupt on arrival".to_owned())
        }
        Ok(_) if hint.hint_for == Some(cx.cluster.me) => {
            WriteAck::Failed("a node cannot store hints for itself".to_owned())
        }
        Ok(decoded)
            if cx.cluster.host_status.disk_low && !has_only_tombstones(&decoded.version_set) =>
        {
            let limit = Limit::DiskFull;
            cx.out.emit_event(Event::Rejected { limit });
            WriteAck::Overloaded(limit)
        }
        Ok(decoded) => {
            let job =
                Job::Merge(IncomingMerge::from_peer_record(decoded, record.clone(), gc_epoch));
            cx.submit_job_for_requester(JobRequester::Peer(from, id), hint, job);
            return;
        }
    };
    cx.out.send(from, TrafficClass::Data, Message::Replicated { id, verdict });
}

fn send_lookup_response(cx: &mut Cx<'_>, lookup: HintLookup) {
    let body = HintMessage::Fetched(StoredHints {
        complete: lookup.complete,
        hints: lookup.hints,
        gc_epoch: lookup.gc_epoch,
    });
    let id = lookup.id;
    cx.out.send(lookup.requester, TrafficClass::Data, Message::Hint { id, body });
}

/// True if no version has a value.
fn has_only_tombstones(version_set: &VersionSet) -> bool {
    version_set.siblings().all(|(_, version)| version.value.is_none())
}
