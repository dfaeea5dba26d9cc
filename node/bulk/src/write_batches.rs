//! Writes the new keys of an import or a restore in write batches.
//!
//! The input is read in *chunks*. A chunk is sorted by replica set and token, so that each batch goes to few
//! nodes and covers a narrow range of their stores. Keys that a batch did not write are left to the caller,
//! which writes them individually, with retries and error reporting.

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_client::{Client, OpId, Put, raw};
use quorate_ring::{Partition, Ring, Token};
use quorate_wire::{BATCH_WRITES_MAX, BatchWriteOutcome, BucketInfo, ErrorCode, Mode, Name};

use super::progress_counters::ProgressCounters;

/// The memory size at which a chunk of input is complete. One chunk is written while the next is read.
pub(super) const INPUT_CHUNK_BYTES: usize = 16 << 20;
/// The maximum size of a write batch. Larger items are written individually, as batching would not help.
const BATCH_BYTES: usize = 256 << 10;
/// Batching stops for the current chunk after this many consecutive batches wrote nothing, as happens in a
/// repeated import.
const CONSECUTIVE_NOOP_BATCHES_MAX: usize = 16;

/// The outcome of the write batches for one item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchedItemOutcome {
    Written,
    /// The caller must write the item. Holds the operation id to reuse if the batch's outcome is unknown.
    Pending(Option<OpId>),
}

/// An input item that can be part of a write batch, because its key may be new.
pub(super) struct BatchableItem<'a> {
    /// The position in the chunk.
    pub(super) position: usize,
    pub(super) key: &'a Name,
    pub(super) bytes: usize,
}

/// Sends the write batches of one bucket.
pub(super) struct BatchWriter<'a> {
    pub(super) client: &'a Client,
    pub(super) bucket: &'a BucketInfo,
    /// Counts the written items.
    pub(super) tally: &'a ProgressCounters,
    /// The maximum number of keys in flight. Batching is disabled if this is less than a full batch.
    pub(super) keys_max: usize,
}

impl BatchWriter<'_> {
    /// Writes the candidates among the `count` items of a chunk, and returns the result for each item. The
    /// candidates must have distinct keys. `put` returns the first attempt for the item at a position.
    pub(super) async fn write(
        &self,
        count: usize,
        mut candidates: Vec<BatchableItem<'_>>,
        put: impl Fn(usize) -> Option<(Put, OpId)>,
    ) -> Vec<BatchedItemOutcome> {
        let mut results = vec![BatchedItemOutcome::Pending(None); count];
        candidates.retain(|candidate| candidate.bytes <= BATCH_BYTES);
        if candidates.len() < 2
            || self.keys_max < BATCH_WRITES_MAX
            || self.bucket.mode == Mode::Strong
            || self.bucket.site_count() > 1
        {
            return results;
        }
        // This request also refreshes the client's cluster time, which new operation ids contain.
        let Ok(info) = raw::ring(self.client).await else {
            return results;
        };
        let mut batches = self.group_by_replicas(&info.ring, candidates).into_iter();
        let mut running = FuturesUnordered::new();
        let mut noop_batches = 0;
        loop {
            while running.len() < self.keys_max / BATCH_WRITES_MAX
                && noop_batches < CONSECUTIVE_NOOP_BATCHES_MAX
                && let Some(batch) = batches.next()
            {
                let (puts, sent): (Vec<_>, Vec<_>) = batch
                    .into_iter()
                    .filter_map(|position| put(position).map(|(put, id)| (put, (position, id))))
                    .unzip();
                running.push(async {
                    (raw::write_batch(self.client, &self.bucket.name, puts).await, sent)
                });
            }
            let Some((reply, sent)) = running.next().await else {
                return results;
            };
            noop_batches += 1;
            let outcomes = reply.unwrap_or_else(|error| {
                noop_batches = CONSECUTIVE_NOOP_BATCHES_MAX;
                let outcome = if error.code() == ErrorCode::UnknownOutcome {
                    BatchWriteOutcome::Unknown
                } else {
                    BatchWriteOutcome::Skipped
                };
                vec![outcome; sent.len()]
            });
            for ((position, id), outcome) in sent.into_iter().zip(outcomes) {
                results[position] = match outcome {
                    BatchWriteOutcome::Written(_) => {
                        noop_batches = 0;
                        self.tally.add_done(1);
                        BatchedItemOutcome::Written
                    }
                    BatchWriteOutcome::Skipped => BatchedItemOutcome::Pending(None),
                    BatchWriteOutcome::Unknown => {
                        // Stop batching so that the retry follows soon, before replicas forget its id.
                        batches = Vec::new().into_iter();
                        BatchedItemOutcome::Pending(Some(id))
                    }
                };
            }
        }
    }

    /// Groups the candidates into batches whose keys have the same replicas, and returns their positions.
    fn group_by_replicas(
        &self,
        ring: &Ring,
        candidates: Vec<BatchableItem<'_>>,
    ) -> Vec<Vec<usize>> {
        let replicas: Vec<_> = (0..ring.partitions().count())
            .map(|partition| {
                let mut nodes = ring
                    .preference_list(self.client.site(), Partition(partition), self.bucket.n)
                    .to_vec();
                // Only the first replica applies a conditional write as part of a batch.
                nodes.get_mut(1..).unwrap_or_default().sort_unstable();
                nodes
            })
            .collect();
        let mut placed: Vec<_> = candidates
            .into_iter()
            .map(|candidate| {
                let token = Token::for_key(ring.seed(), &self.bucket.name, &candidate.key.key);
                let nodes = &replicas[ring.partitions().partition_of_token(token).0 as usize];
                (nodes, token.get(), candidate)
            })
            .collect();
        placed.sort_unstable_by_key(|(nodes, token, candidate)| (*nodes, *token, candidate.key));
        let mut batches = Vec::new();
        for group in placed.chunk_by(|left, right| left.0 == right.0) {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for (_, _, candidate) in group {
                bytes += candidate.bytes;
                if bytes > BATCH_BYTES || batch.len() == BATCH_WRITES_MAX {
                    batches.push(std::mem::take(&mut batch));
                    bytes = candidate.bytes;
                }
                batch.push(candidate.position);
            }
            batches.push(batch);
        }
        batches
    }
}
