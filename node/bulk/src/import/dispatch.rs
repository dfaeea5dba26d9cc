//! Reads an import in chunks of lines, writes new keys in batches, and passes the other lines to workers.
//!
//! Lines with the same key are written in order: only the first can be part of a write batch, and the others
//! all go to the same worker after that batch has finished.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_wire::Mode;
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    DUPLICATE_CHECK_KEYS_MAX, ImportRun,
    line_reader::{ImportLine, LineResult},
    worker::{ImportWorker, QueuedLine},
};
use crate::{
    error::BulkError,
    restore_marker::ImportLock,
    write_batches::{BatchWriter, BatchableItem, BatchedItemOutcome, INPUT_CHUNK_BYTES},
};

/// The number of lines that may wait for one worker.
const WORKER_QUEUE_LINES: usize = 8;
/// The memory budget for the lines that workers hold, in KiB.
const MEMORY_BUDGET_KIB: u32 = 16 << 10;
/// The number of lines taken from the reader thread per call, to reduce wake-ups.
const LINES_PER_RECV: usize = 512;
/// The longest wait for more lines from a slow pipe, before a partial chunk is written.
const CHUNK_WAIT_MAX: Duration = Duration::from_millis(500);

/// Writes all lines. Fails only at an error that would affect every further line.
pub(super) async fn write_all_lines(
    run: &ImportRun<'_>,
    worker: &Arc<ImportWorker>,
    mut lines: mpsc::Receiver<LineResult>,
) -> Result<(), BulkError> {
    let mut chunk = LineChunk::read_chunk(run, &mut lines).await;
    let _lock = match (chunk.lines.first(), run.bucket.mode) {
        (Some(first), Mode::Siblings | Mode::Counter) => {
            ImportLock::acquire(run.args.env, run.client, &run.bucket, first.key_hash()).await?
        }
        _ => None,
    };
    let mut dispatcher = LineDispatcher {
        run,
        worker,
        workers: JoinSet::new(),
        queues: vec![None; run.args.concurrency.into()],
        memory: Arc::new(Semaphore::new(MEMORY_BUDGET_KIB as usize)),
        seen_keys: HashSet::new(),
    };
    loop {
        if let Some(end) = chunk.end {
            // Even if the input ended with a read error, write the lines before it.
            dispatcher.write_chunk(chunk.lines).await?;
            dispatcher.wait_for_workers().await?;
            return end;
        }
        chunk = if chunk.bytes > 2 * INPUT_CHUNK_BYTES {
            // After a huge line, finish all writes before reading more, to bound the memory use.
            dispatcher.write_chunk(chunk.lines).await?;
            drop(dispatcher.memory.acquire_many(MEMORY_BUDGET_KIB).await);
            LineChunk::read_chunk(run, &mut lines).await
        } else {
            let next = async { Ok(LineChunk::read_chunk(run, &mut lines).await) };
            tokio::try_join!(next, dispatcher.write_chunk(chunk.lines))?.0
        };
    }
}

/// A group of consecutive valid input lines that are dispatched together.
#[derive(Default)]
struct LineChunk {
    lines: Vec<ImportLine>,
    bytes: usize,
    /// Set in the last chunk: `Ok` at the end of the input, or the read error.
    end: Option<Result<(), BulkError>>,
}

impl LineChunk {
    async fn read_chunk(run: &ImportRun<'_>, lines: &mut mpsc::Receiver<LineResult>) -> Self {
        let mut chunk = Self::default();
        let mut next = Vec::new();
        let mut deadline = None;
        while chunk.bytes < INPUT_CHUNK_BYTES && chunk.end.is_none() {
            let receive = lines.recv_many(&mut next, LINES_PER_RECV);
            let received = match deadline {
                Some(deadline) => timeout_at(deadline, receive).await,
                None => Ok(receive.await),
            };
            let Ok(count) = received else { break };
            run.lines_read.fetch_add(count as u64, Ordering::Relaxed);
            chunk.end = (count == 0).then_some(Ok(()));
            for line in next.drain(..) {
                match line {
                    Ok(Ok(line)) => {
                        deadline.get_or_insert_with(|| Instant::now() + CHUNK_WAIT_MAX);
                        chunk.bytes += size_of::<ImportLine>() + line.size_bytes();
                        chunk.lines.push(line);
                    }
                    Ok(Err(bad)) => {
                        run.tally.add_failure(bad.number, &BulkError::invalid(bad.message));
                    }
                    Err(failure) => chunk.end = Some(Err(failure)),
                }
            }
        }
        chunk
    }
}

struct LineDispatcher<'a> {
    run: &'a ImportRun<'a>,
    worker: &'a Arc<ImportWorker>,
    workers: JoinSet<Result<(), BulkError>>,
    queues: Vec<Option<mpsc::Sender<QueuedLine>>>,
    memory: Arc<Semaphore>,
    /// The hashes of the first [`DUPLICATE_CHECK_KEYS_MAX`] keys.
    seen_keys: HashSet<u64>,
}

impl LineDispatcher<'_> {
    async fn write_chunk(&mut self, lines: Vec<ImportLine>) -> Result<(), BulkError> {
        // Counters cannot use write batches, because setting one takes several requests.
        let mut uses_batches = self.run.bucket.mode != Mode::Counter;
        if self.seen_keys.len() >= DUPLICATE_CHECK_KEYS_MAX {
            // Duplicate keys can no longer be detected, so drain the workers to keep each key's order.
            drop(self.memory.acquire_many(MEMORY_BUDGET_KIB).await);
            uses_batches &= !self.worker.has_postponed_lines();
        }
        let repeats = self.find_repeated_keys(&lines);
        let candidates = lines
            .iter()
            .enumerate()
            .filter(|(position, _)| uses_batches && !repeats[*position])
            .map(|(position, line)| BatchableItem {
                position,
                key: &line.key,
                bytes: line.size_bytes(),
            });
        let batch_writer = BatchWriter {
            client: self.run.client,
            bucket: &self.run.bucket,
            tally: &self.run.tally,
            keys_max: self.queues.len(),
        };
        let put = |position: usize| self.worker.build_batched_put(&lines[position]);
        let results = batch_writer.write(lines.len(), candidates.collect(), put).await;
        let mut left: Vec<_> = lines
            .into_iter()
            .zip(repeats)
            .zip(results)
            .filter_map(|((line, repeats_key), result)| match result {
                BatchedItemOutcome::Written => None,
                BatchedItemOutcome::Pending(retry_id) => Some((line, repeats_key, retry_id)),
            })
            .collect();
        // Queue retries first. That preserves the order per key, because each is its key's first line.
        left.sort_by_key(|(.., retry_id)| retry_id.is_none());
        for (line, repeats_key, retry_id) in left {
            let permit = self
                .memory
                .clone()
                .acquire_many_owned(MEMORY_BUDGET_KIB.min(line.memory_kib()))
                .await;
            let permit = permit.expect("the semaphore is never closed");
            let at = usize::try_from(line.key_hash() % self.queues.len() as u64).unwrap_or(0);
            let queue = self.queues[at].get_or_insert_with(|| {
                let (queue, jobs) = mpsc::channel(WORKER_QUEUE_LINES);
                self.workers.spawn(self.worker.clone().run(jobs));
                queue
            });
            let queued = QueuedLine { line, repeats_key, retry_id, _permit: permit };
            if queue.send(queued).await.is_err() {
                // The worker has stopped at a fatal error.
                return self.wait_for_workers().await;
            }
        }
        Ok(())
    }

    /// Returns for each line whether an earlier line is known to have the same key.
    fn find_repeated_keys(&mut self, lines: &[ImportLine]) -> Vec<bool> {
        let mut in_chunk = HashSet::new();
        let is_repeat = |hash| {
            if self.seen_keys.len() < DUPLICATE_CHECK_KEYS_MAX {
                !self.seen_keys.insert(hash)
            } else {
                self.seen_keys.contains(&hash) || !in_chunk.insert(hash)
            }
        };
        lines.iter().map(ImportLine::key_hash).map(is_repeat).collect()
    }

    /// Waits until the workers have written their lines, or one has failed.
    async fn wait_for_workers(&mut self) -> Result<(), BulkError> {
        self.queues.fill(None);
        while let Some(ended) = self.workers.join_next().await {
            ended??;
        }
        Ok(())
    }
}
