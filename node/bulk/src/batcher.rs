//! Collects the requests of many tasks into batches.
//!
//! An import or a restore has a task for each key in progress, which reads, writes and retries on its own.
//! Only a few batches are in flight. The requests that arrive meanwhile form the next one. The size of a
//! batch follows the speed of the link and the cluster. It is measured in *weight*: one for each key, and
//! more for a large value.

use std::{
    iter,
    time::{Duration, Instant},
};

use quorate_client::{Delete, Error, Get, Put, raw};
use quorate_wire::{BucketInfo, GetReply, WriteReply};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::error::{BulkError, ErrorKind};

/// The number of keys processed concurrently: enough to have a full batch ready when another one finishes.
pub(super) const CONCURRENT_KEYS_MAX: u16 = 2_048;
const CONCURRENT_WRITE_BATCHES_MAX: usize = 3;
/// A write weighs one more for each this many bytes of its values.
const BYTES_PER_WEIGHT: usize = 16 << 10;
const BATCH_WEIGHT_MIN: usize = 16;
const BATCH_WEIGHT_MAX: usize = 1_024;
const BATCH_KEYS_MAX: usize = 512;
/// Batches shrink if they take this much longer than the fastest one, so that a slow cluster responds within
/// the timeout. The fastest batch shows the round-trip time, which smaller batches would not reduce.
const BATCH_TIME_TARGET: Duration = Duration::from_secs(1);
/// The worst-case response size of a batch of gets, in which every value has the bucket's maximum size.
const GET_BATCH_BYTES_MAX: usize = 64 << 20;

/// The batchers of one bucket. Tasks must not submit concurrent requests for the same key.
#[derive(Clone, Debug)]
pub(crate) struct BucketBatchers {
    pub(super) gets: Batcher<Get, GetReply>,
    pub(super) puts: Batcher<Put, WriteReply>,
    pub(super) deletes: Batcher<Delete, WriteReply>,
}

impl BucketBatchers {
    /// Starts the background tasks, which exit when the last clone is dropped.
    pub(super) fn spawn_batching(bucket: &BucketInfo) -> Self {
        let gets_max = GET_BATCH_BYTES_MAX / bucket.value_bytes_max.max(1) as usize;
        Self {
            gets: Batcher::spawn_batching(
                raw::get_many,
                |_| 0,
                1,
                gets_max.clamp(BATCH_WEIGHT_MIN, BATCH_KEYS_MAX),
            ),
            puts: Batcher::spawn_batching(
                raw::write_many,
                raw::value_bytes,
                CONCURRENT_WRITE_BATCHES_MAX,
                BATCH_KEYS_MAX,
            ),
            deletes: Batcher::spawn_batching(
                raw::write_many,
                raw::value_bytes,
                CONCURRENT_WRITE_BATCHES_MAX,
                BATCH_KEYS_MAX,
            ),
        }
    }
}

/// The weight at which a batch is full.
struct BatchSize {
    weight: usize,
    fastest: Duration,
}

impl Default for BatchSize {
    fn default() -> Self {
        Self { weight: BATCH_WEIGHT_MIN, fastest: Duration::MAX }
    }
}

impl BatchSize {
    /// Takes items until the batch is full. A batch has at least one item, however large that is.
    fn take_batch<T>(
        &self,
        items: impl Iterator<Item = T>,
        bytes_of: impl Fn(&T) -> usize,
    ) -> Vec<T> {
        let (mut batch, mut weight) = (Vec::new(), 0);
        for item in items {
            weight += 1 + bytes_of(&item) / BYTES_PER_WEIGHT;
            batch.push(item);
            if weight >= self.weight {
                break;
            }
        }
        batch
    }

    /// Adjusts the size to the time that a batch took.
    fn adapt(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        let is_slow = took > self.fastest + BATCH_TIME_TARGET;
        let weight = if is_slow { self.weight / 2 } else { self.weight + self.weight / 4 };
        self.weight = weight.clamp(BATCH_WEIGHT_MIN, BATCH_WEIGHT_MAX);
    }
}

/// Sends operations of type `O` in batches. `R` is the response to a single operation.
#[derive(Clone, Debug)]
pub(super) struct Batcher<O, R> {
    queue: mpsc::Sender<(O, ReplySender<R>)>,
}

type ReplySender<R> = oneshot::Sender<Result<R, Error>>;

impl<O: Send + 'static, R: Send + 'static> Batcher<O, R> {
    fn spawn_batching<F>(
        send_batch: fn(Vec<O>) -> F,
        bytes_of: fn(&O) -> usize,
        batches_max: usize,
        keys_max: usize,
    ) -> Self
    where
        F: Future<Output = Vec<Result<R, Error>>> + Send + 'static,
    {
        let (queue, mut queued) = mpsc::channel::<(O, ReplySender<R>)>(CONCURRENT_KEYS_MAX.into());
        tokio::spawn(async move {
            let mut batches = JoinSet::new();
            let mut size = BatchSize::default();
            while let Some(first) = queued.recv().await {
                let waiting = iter::once(first).chain(iter::from_fn(|| queued.try_recv().ok()));
                // Drop requests whose caller is gone, so that a failed command stops writing.
                let live = waiting.filter(|(_, caller)| !caller.is_closed()).take(keys_max);
                let batch = size.take_batch(live, |(operation, _)| bytes_of(operation));
                let (operations, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
                batches.spawn(async move {
                    let began = Instant::now();
                    let results = send_batch(operations).await;
                    for (caller, result) in callers.into_iter().zip(results) {
                        let _ = caller.send(result);
                    }
                    began.elapsed()
                });
                if batches.len() >= batches_max
                    && let Some(Ok(took)) = batches.join_next().await
                {
                    size.adapt(took);
                }
            }
        });
        Self { queue }
    }

    /// Sends an operation with the next batch, and returns its own result.
    pub(super) async fn send(&self, operation: O) -> Result<R, BulkError> {
        let (caller, result) = oneshot::channel();
        // If the queue is closed, `caller` is dropped, which is reported below.
        let _ = self.queue.send((operation, caller)).await;
        let stopped =
            |_| BulkError::new(ErrorKind::Internal, "a batch of requests ended without a response");
        Ok(result.await.map_err(stopped)??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_per_batch(size: &BatchSize, value_bytes: usize) -> usize {
        size.take_batch(iter::repeat(value_bytes), |bytes| *bytes).len()
    }

    #[test]
    fn batch_size_follows_value_size_and_link_speed_but_not_distance() {
        let mut size = BatchSize::default();
        assert_eq!((keys_per_batch(&size, 100), keys_per_batch(&size, 1 << 20)), (16, 1));
        let round_trip = 2 * BATCH_TIME_TARGET;
        (0..30).for_each(|_| size.adapt(round_trip));
        assert_eq!(keys_per_batch(&size, 1 << 20), 16);
        (0..6).for_each(|_| size.adapt(3 * round_trip));
        assert_eq!(keys_per_batch(&size, 1 << 20), 1);
    }
}
