//! Determines which keys of a write batch this node lacks, with at most two store commands.
//!
//! One scan of the keys' range covers all of them if the range holds few records. Scanning a dense range for
//! every batch would take quadratic time, so the scan is limited, and one multi-key read checks the remaining
//! keys. A [range tracker](quorate_runtime::replica::absent_key_tracking) detects concurrent writes.

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, RecordKey, Table,
        scan::{ScanBounds, StoreRange},
    },
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::{internal_message::LocalWorkResult, outbox::ScanPurpose},
    message::{Message, RpcId, TrafficClass, fetch_record::FindAbsentKeys},
    operation_table::{Input, Operation, Operations, StepOutcome},
    replica::{OpHandle, absent_key_tracking::RangeWriteTracker},
};
use quorate_wire::BATCH_WRITES_MAX;

/// The limits of the scan, in records and in bytes.
const SCAN_RECORDS_MAX: usize = 64;
const SCAN_BYTES_MAX: usize = 64 << 10;

/// A running check of which keys are absent from the local store.
#[derive(Debug)]
pub(super) struct LocalAbsenceScan {
    handle: OpHandle,
    /// Each key with its store key, in ascending order.
    keys: Vec<(RecordKey, Bytes)>,
    range: StoreRange,
    tracker: RangeWriteTracker,
    /// How many of the first keys the scan has covered.
    scanned: usize,
    /// The store keys that may have a record. The values are not used.
    present_keys: Vec<(Bytes, Bytes)>,
}

impl LocalAbsenceScan {
    /// Starts the scan. Returns `None` if this node does not count for read quorums, or the keys violate the
    /// requirements of [`FindAbsentKeys`].
    pub(super) fn start_local_scan(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        keys: Vec<RecordKey>,
    ) -> Option<Self> {
        let is_valid = keys.len() <= BATCH_WRITES_MAX
            && keys.is_sorted_by(|left, right| left < right && left.bucket == right.bucket);
        let first = keys.first().filter(|_| is_valid && cx.copies().is_directory_current())?;
        let range = StoreRange {
            start: first.store_key(),
            end: store_key_successor(&keys.last()?.store_key()),
        };
        let bounds = ScanBounds {
            only_bucket: Some(first.bucket),
            is_urgent: true,
            delete_markers_max: Some(BATCH_WRITES_MAX),
            ..ScanBounds::new(
                range.start.clone(),
                range.end.clone(),
                SCAN_RECORDS_MAX.min(keys.len()),
                SCAN_BYTES_MAX,
            )
        };
        let tracker = cx.replica.track_writes_in_range(range.clone());
        let scan = Command::Scan { io_id: cx.out.new_io_id(), table: Table::Objects, bounds };
        cx.out.queue_store_scan(ScanPurpose::ExistingRecords(handle), scan);
        let keys = keys.into_iter().map(|key| {
            let store_key = key.store_key();
            (key, store_key)
        });
        Some(Self {
            handle,
            keys: keys.collect(),
            range,
            tracker,
            scanned: 0,
            present_keys: Vec::new(),
        })
    }

    /// Handles a result of the store. Returns true if it completes the lookup.
    pub(super) fn on_store_result(&mut self, cx: &mut Cx<'_>, notice: LocalWorkResult) -> bool {
        if let LocalWorkResult::ScanPage { records, more, .. } = notice {
            // Ignore the scan if the store has gaps: it misses lost records, which may be refilled soon.
            if let Ok(records) = records
                && cx.copies().gaps().is_empty()
            {
                let last = records.last().map(|(key, _)| key);
                self.scanned = self.keys.partition_point(|(_, key)| !more || Some(key) <= last);
                self.present_keys = records;
            }
            let unscanned = &self.keys[self.scanned..];
            if !unscanned.is_empty() {
                let read = Command::ReadMany {
                    io_id: cx.out.new_io_id(),
                    keys: unscanned.iter().map(|(_, key)| (Table::Objects, key.clone())).collect(),
                    background: false,
                };
                cx.out.queue_store_scan(ScanPurpose::ExistingRecords(self.handle), read);
                return false;
            }
        } else if let LocalWorkResult::Records(values) = notice {
            for (position, (_, key)) in self.keys[self.scanned..].iter().enumerate() {
                if !matches!(values.get(position), Some(Ok(None))) {
                    self.present_keys.push((key.clone(), Bytes::new()));
                }
            }
        } else {
            return false;
        }
        let found = std::mem::take(&mut self.present_keys);
        cx.replica.range_trackers.on_range_scanned(&self.tracker, &self.range, &found);
        true
    }

    /// True if the key at this position has no record and no job now. Positions must ascend from call to
    /// call.
    pub(super) fn is_key_proven_absent(&self, cx: &mut Cx<'_>, position: usize) -> bool {
        let (key, store_key) = &self.keys[position];
        cx.copies().is_directory_current()
            && cx.replica.is_key_absent_from_memory(key)
            && cx.replica.is_certainly_absent(&self.tracker, key, store_key)
    }
}

/// Starts an absence check for the coordinator of a write batch.
pub(crate) fn serve_peer_request(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    coordinator: MemberId,
    id: RpcId,
    request: FindAbsentKeys,
) {
    let handle = cx.out.new_op_handle();
    if operations.handles_of_type::<PeerAbsenceCheckOp>().len() < cx.limits.scans_max
        && let Some(lookup) = LocalAbsenceScan::start_local_scan(cx, handle, request.keys)
    {
        // Outlive the batch's deadline, so that scans on a hung disk stay counted and cannot pile up.
        let deadline = cx.now.mono + cx.limits.timeout_max;
        operations.register(handle, PeerAbsenceCheckOp { coordinator, id, lookup, deadline });
    } else {
        let absent = Vec::new();
        cx.out.send(coordinator, TrafficClass::Data, Message::FoundAbsent { id, absent });
    }
}

#[derive(Debug)]
struct PeerAbsenceCheckOp {
    coordinator: MemberId,
    id: RpcId,
    lookup: LocalAbsenceScan,
    deadline: Instant,
}

impl Operation for PeerAbsenceCheckOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        let mut absent = Vec::new();
        match input {
            Input::Notice(notice) => {
                if !self.lookup.on_store_result(cx, notice) {
                    return self.next_wakeup();
                }
                for (position, (key, _)) in self.lookup.keys.iter().enumerate() {
                    absent.push(self.lookup.is_key_proven_absent(cx, position));
                    if absent[position] {
                        cx.replica.cache_key_as_absent(key);
                    }
                }
            }
            // Report no key as absent. After a ring change, a key may merely have moved away.
            Input::ConfigChanged | Input::Timeout => {}
            Input::Reply(_) | Input::Cancel | Input::GcEpochRaised => {
                return self.next_wakeup();
            }
        }
        cx.out.send(
            self.coordinator,
            TrafficClass::Data,
            Message::FoundAbsent { id: self.id, absent },
        );
        StepOutcome::Finished
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.deadline)
    }
}
