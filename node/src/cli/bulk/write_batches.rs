//! Writes the new keys of an import or a restore in pages.
//!
//! The input is taken in *chunks*. A chunk is sorted by replicas and token, so that each page goes to few
//! nodes and covers a narrow range of their stores. The caller writes the keys that remain one by one, which
//! is also where errors are reported and retried.

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_client::{Client, OpId, Put, raw};
use quorate_ring::{Partition, Ring, Token};
use quorate_wire::{BATCH_WRITES_MAX, BatchWriteOutcome, BucketInfo, ErrorCode, Mode, Name};

use super::tally::BulkTally;

/// A chunk ends with the item that brings it to this much memory. One is written while the next is read.
pub(super) const CHUNK_BYTES: usize = 16 << 20;
/// The largest page. A larger item gains nothing from sharing its messages.
const BATCH_BYTES: usize = 256 << 10;
/// The rest of a chunk is not sent after this many pages in a row have written nothing, as in a repeated
/// import.
const NOOP_BATCHES_MAX: usize = 16;

/// What has become of one item of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchResult {
    Written,
    /// The caller must write the item. If its page may have been applied, the write is a retry with this id.
    Pending(Option<OpId>),
}

/// An item of a chunk whose key may be new.
pub(super) struct BatchCandidate<'a> {
    /// The position in the chunk.
    pub(super) position: usize,
    pub(super) key: &'a Name,
    pub(super) bytes: usize,
}

/// Sends the pages of one bucket.
pub(super) struct BatchWriter<'a> {
    pub(super) client: &'a Client,
    pub(super) bucket: &'a BucketInfo,
    /// Counts the items that pages have written.
    pub(super) tally: &'a BulkTally,
    /// The most keys in flight. If that is less than a full page, no pages are sent.
    pub(super) keys_max: usize,
}

impl BatchWriter<'_> {
    /// Writes the candidates among the `count` items of a chunk, and returns the result for each item. The
    /// candidates must have distinct keys. `put` returns the first attempt for the item at a position.
    pub(super) async fn write(
        &self,
        count: usize,
        mut candidates: Vec<BatchCandidate<'_>>,
        put: impl Fn(usize) -> Option<(Put, OpId)>,
    ) -> Vec<BatchResult> {
        let mut results = vec![BatchResult::Pending(None); count];
        candidates.retain(|candidate| candidate.bytes <= BATCH_BYTES);
        if candidates.len() < 2
            || self.keys_max < BATCH_WRITES_MAX
            || self.bucket.mode == Mode::Strong
            || self.bucket.site_count() > 1
        {
            return results;
        }
        // This request also refreshes the cluster time in the operation ids.
        let Ok(info) = raw::ring(self.client).await else {
            return results;
        };
        let mut batches = self.group_by_replicas(&info.ring, candidates).into_iter();
        let mut running = FuturesUnordered::new();
        let mut noop_batches = 0;
        loop {
            while running.len() < self.keys_max / BATCH_WRITES_MAX
                && noop_batches < NOOP_BATCHES_MAX
                && let Some(batch) = batches.next()
            {
                let (puts, sent): (Vec<_>, Vec<_>) = batch
                    .into_iter()
                    .filter_map(|position| put(position).map(|(put, id)| (put, (position, id))))
                    .unzip();
                running.push(async {
                    (
                        raw::write_batch(self.client, &self.bucket.name, puts).await,
                        sent,
                    )
                });
            }
            let Some((reply, sent)) = running.next().await else {
                return results;
            };
            noop_batches += 1;
            let outcomes = reply.unwrap_or_else(|error| {
                noop_batches = NOOP_BATCHES_MAX;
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
                        BatchResult::Written
                    }
                    BatchWriteOutcome::Skipped => BatchResult::Pending(None),
                    BatchWriteOutcome::Unknown => {
                        // Keys remember operation ids only for a while, so the retry should follow soon.
                        batches = Vec::new().into_iter();
                        BatchResult::Pending(Some(id))
                    }
                };
            }
        }
    }

    /// Returns the positions of the items of each page. The keys of a page have the same replicas.
    fn group_by_replicas(
        &self,
        ring: &Ring,
        candidates: Vec<BatchCandidate<'_>>,
    ) -> Vec<Vec<usize>> {
        let replicas: Vec<_> = (0..ring.partitions().count())
            .map(|partition| {
                let mut nodes = ring
                    .preference_list(self.client.site(), Partition(partition), self.bucket.n)
                    .to_vec();
                nodes.sort_unstable();
                nodes
            })
            .collect();
        let mut placed: Vec<_> = candidates
            .into_iter()
            .map(|candidate| {
                let token = Token::of(ring.seed(), &self.bucket.name, &candidate.key.key);
                let nodes = &replicas[ring.partitions().of(token).0 as usize];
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
