//! The first step of a cleanup's handoff: finds out which records of a batch the owners already have.
//!
//! Each owner receives one digest, the sum of the hashes of its records in the batch, and scans their key
//! range. If its own digest differs, it responds with the hash of each record. A write since the ring change
//! therefore causes one record to be sent, and not the whole batch.

use bytes::Bytes;
use litemap::LiteMap;
use quorate_model::{
    key::store_key_successor,
    storage::scan::{StoreRange, bucket_of_store_key, token_of_store_key},
};
use quorate_ring::{MemberId, Token};
use quorate_runtime::{
    context::Cx,
    message::{
        handoff::{HANDOFF_RECORDS_MAX, HandoffRecord},
        range_read::{PageExtra, RangePage, RangeReadPurpose, ReadRange, page_digest},
    },
    operation_table::Reply,
    replica::{OpHandle, merkle_hash::RecordHasher},
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};

/// The most records that an owner scans for one request. Its range may have more records than the batch.
const SCANNED_RECORDS_MAX: usize = 4 * HANDOFF_RECORDS_MAX;

/// A record that an owner has not compared yet.
#[derive(Clone, Debug)]
struct HashedRecord {
    store_key: Bytes,
    hash: u64,
    /// The record's position in the batch.
    position: usize,
}

/// The records that one owner's response has confirmed.
#[derive(Debug)]
pub(super) struct ConfirmedRecords {
    pub(super) owner: MemberId,
    /// The positions in the batch of the records that the owner has on disk.
    pub(super) positions: Vec<usize>,
    /// The share of its time that the owner grants to handoffs, in thousandths.
    pub(super) time_share: u32,
}

/// The comparison of one batch with all its owners.
#[derive(Debug)]
pub(super) struct DigestComparison {
    pub(super) calls: ScatterGather<ReadRange, ()>,
    /// The records that each owner is comparing, in key order.
    records: LiteMap<MemberId, Vec<HashedRecord>>,
}

impl DigestComparison {
    pub(super) fn new(handle: OpHandle) -> Self {
        Self { calls: ScatterGather::new_with_separate_rpc_ids(handle), records: LiteMap::new() }
    }

    /// Sends the digests. `batch` has each record with its recipients.
    pub(super) fn begin<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        batch: impl Iterator<Item = (&'a HandoffRecord, &'a [MemberId])>,
    ) {
        let mut hasher = RecordHasher::new(&cx.cluster.context_key, cx.cluster.me);
        let mut by_owner: LiteMap<MemberId, Vec<HashedRecord>> = LiteMap::new();
        for (position, (copy, owners)) in batch.enumerate() {
            let store_key = copy.key.store_key();
            let hash = hasher.hash_without_paxos_vote(&store_key, &copy.record);
            let record = HashedRecord { store_key, hash, position };
            for owner in owners {
                by_owner.entry(*owner).or_default().push(record.clone());
            }
        }
        for (owner, mut records) in by_owner {
            records.sort_by(|left, right| left.store_key.cmp(&right.store_key));
            self.send_digest(cx, owner, records);
        }
        self.calls.start_resend_timer(cx, ResendTimer::new(cx.limits.replica_timeout_max / 2));
    }

    fn send_digest(&mut self, cx: &mut Cx<'_>, owner: MemberId, records: Vec<HashedRecord>) {
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return;
        };
        let bucket = bucket_of_store_key(&first.store_key);
        let has_one_bucket =
            records.iter().all(|record| bucket_of_store_key(&record.store_key) == bucket);
        let kind = RangeReadPurpose::Digest {
            expected: digest(&records),
            only_bucket: has_one_bucket.then_some(bucket),
        };
        let keys = StoreRange {
            start: first.store_key.clone(),
            end: store_key_successor(&last.store_key),
        };
        self.calls.call(cx, owner, ReadRange::new(kind, keys, SCANNED_RECORDS_MAX));
        self.records.insert(owner, records);
    }

    /// Handles an owner's response. A rejection confirms nothing, so that owner is sent all its records.
    pub(super) fn on_response(
        &mut self,
        cx: &mut Cx<'_>,
        response: Reply,
    ) -> Option<ConfirmedRecords> {
        let (owner, page) = self.calls.unpack_awaited_reply(cx, response)?;
        self.calls.record_response(owner, ());
        let mut records = self.records.remove(&owner)?;
        let RangePage { last_key, extra, .. } = page.ok()?;
        let PageExtra::Digest { mut hashes, time_share } = extra? else {
            return None;
        };
        if hashes != [digest(&records)] {
            // The owner's scan may have hit its limit in unrelated partitions, so continue after `last_key`.
            // Skip the rest of the first partition: if the scan stopped there, sending is cheaper.
            if let Some(last_key) = last_key {
                let partitions = cx.cluster.ring.partitions();
                let partition = |key: &Bytes| {
                    partitions.partition_of_token(Token::new(token_of_store_key(key))).0
                };
                let first = partition(&records.first()?.store_key);
                let reached = records.partition_point(|record| {
                    record.store_key <= last_key || partition(&record.store_key) == first
                });
                self.send_digest(cx, owner, records.split_off(reached));
            }
            hashes.sort_unstable();
            records.retain(|record| hashes.binary_search(&record.hash).is_ok());
        }
        Some(ConfirmedRecords {
            owner,
            positions: records.iter().map(|record| record.position).collect(),
            time_share,
        })
    }
}

fn digest(records: &[HashedRecord]) -> u64 {
    page_digest(records.iter().map(|record| record.hash))
}
