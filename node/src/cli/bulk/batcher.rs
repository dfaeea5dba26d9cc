//! Collects the requests of many tasks into batches.
//!
//! An import or a restore has a task for each key in progress, which reads, writes and retries on its own.
//! Only a few batches are in flight. The requests that arrive meanwhile form the next one.

use std::time::{Duration, Instant};

use quorate_client::{Delete, Error, Get, Put, raw};
use quorate_wire::{BucketInfo, ErrorCode, GetReply, WriteReply};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::cli::failure::Failure;

/// The number of keys processed concurrently: enough to have a full batch ready when another one finishes.
pub(super) const CONCURRENT_KEYS_MAX: u16 = 2_048;
const CONCURRENT_WRITE_BATCHES_MAX: usize = 3;
const BATCH_KEYS_MIN: usize = 16;
const BATCH_KEYS_MAX: usize = 512;
/// Batches shrink if they take longer than this, so that a slow cluster responds within the timeout.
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
            gets: Batcher::spawn_batching(raw::get_many, 1, gets_max.min(BATCH_KEYS_MAX)),
            puts: Batcher::spawn_batching(
                raw::write_many,
                CONCURRENT_WRITE_BATCHES_MAX,
                BATCH_KEYS_MAX,
            ),
            deletes: Batcher::spawn_batching(
                raw::write_many,
                CONCURRENT_WRITE_BATCHES_MAX,
                BATCH_KEYS_MAX,
            ),
        }
    }
}

/// Sends operations of type `O` in batches. `R` is the response to a single operation.
#[derive(Clone, Debug)]
pub(super) struct Batcher<O, R> {
    queue: mpsc::Sender<(O, ReplySender<R>)>,
}

type ReplySender<R> = oneshot::Sender<Result<R, Error>>;

impl<O: Send + 'static, R: Send + 'static> Batcher<O, R> {
    fn spawn_batching<F>(send_batch: fn(Vec<O>) -> F, batches_max: usize, keys_max: usize) -> Self
    where
        F: Future<Output = Vec<Result<R, Error>>> + Send + 'static,
    {
        let (queue, mut queued) = mpsc::channel::<(O, ReplySender<R>)>(CONCURRENT_KEYS_MAX.into());
        tokio::spawn(async move {
            let mut batches = JoinSet::new();
            let mut keys = BATCH_KEYS_MIN;
            let mut next = Vec::new();
            while queued.recv_many(&mut next, keys).await > 0 {
                // Drop requests whose caller is gone, so that a failed command stops writing.
                let live = next.drain(..).filter(|(_, caller)| !caller.is_closed());
                let (operations, callers): (Vec<_>, Vec<_>) = live.unzip();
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
                    keys = if took > BATCH_TIME_TARGET { keys / 2 } else { keys + keys / 4 };
                    keys = keys.min(keys_max).max(BATCH_KEYS_MIN);
                }
            }
        });
        Self { queue }
    }

    /// Sends an operation with the next batch, and returns its own result.
    pub(super) async fn send(&self, operation: O) -> Result<R, Failure> {
        let (caller, result) = oneshot::channel();
        // If the queue is closed, `caller` is dropped, which is reported below.
        let _ = self.queue.send((operation, caller)).await;
        let stopped =
            |_| Failure::new(ErrorCode::Internal, "a batch of requests ended without a response");
        Ok(result.await.map_err(stopped)??)
    }
}
