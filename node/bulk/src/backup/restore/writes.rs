//! Writes the records of one bucket's restore: in write batches where possible, and otherwise individually.

use std::sync::Arc;

use quorate_wire::BATCH_WRITES_MAX;
use tokio::task::{JoinError, JoinSet, yield_now};

use super::counts::RestoreCounts;
use crate::{
    backup::totals::BackupTotals,
    batcher::CONCURRENT_KEYS_MAX,
    error::BulkError,
    progress_counters::ProgressCounters,
    record::{BulkRecord, RecordWriteOutcome, RecordWriter, existing_values::DifferentValue},
    restore_marker::UnfinishedRestoreMarker,
    write_batches::{BatchWriter, BatchableItem, BatchedItemOutcome, INPUT_CHUNK_BYTES},
};

/// The maximum total size of the records in flight as individual writes.
const UNBATCHED_IN_FLIGHT_BYTES: u64 = 64 << 20;

/// The records that have been read from the backup, but whose writes have not finished.
pub(super) struct PendingRestoreWrites<'a> {
    writer: Arc<RecordWriter>,
    checkpoint: &'a Arc<UnfinishedRestoreMarker>,
    tally: &'a Arc<ProgressCounters>,
    chunk: Vec<BulkRecord>,
    chunk_bytes: usize,
    /// The number of records read, including those that are not selected.
    scanned: usize,
    /// The task that sends the write batches of the previous chunk of records.
    batch_task: JoinSet<Vec<(BulkRecord, BatchedItemOutcome)>>,
    single_writes: JoinSet<(BulkRecord, Result<RecordWriteOutcome, BulkError>)>,
    single_bytes: u64,
}

impl<'a> PendingRestoreWrites<'a> {
    pub(super) fn new(
        writer: Arc<RecordWriter>,
        checkpoint: &'a Arc<UnfinishedRestoreMarker>,
        tally: &'a Arc<ProgressCounters>,
    ) -> Self {
        Self {
            writer,
            checkpoint,
            tally,
            chunk: Vec::new(),
            chunk_bytes: 0,
            scanned: 0,
            batch_task: JoinSet::new(),
            single_writes: JoinSet::new(),
            single_bytes: 0,
        }
    }

    /// Queues a record. If the buffer is full, waits for earlier writes and counts their results.
    pub(super) async fn queue_record(
        &mut self,
        record: BulkRecord,
        counts: &mut RestoreCounts,
        totals: &mut BackupTotals,
    ) -> Result<(), BulkError> {
        self.chunk_bytes += record.memory_bytes();
        self.chunk.push(record);
        if self.chunk_bytes >= INPUT_CHUNK_BYTES {
            self.await_chunk_writes(counts, totals).await?;
            let has_huge_record = self.chunk_bytes > 2 * INPUT_CHUNK_BYTES;
            self.start_chunk_writes();
            if has_huge_record {
                // Finish the huge record before reading ahead, which could double the memory use.
                self.await_chunk_writes(counts, totals).await?;
            }
        }
        Ok(())
    }

    /// Lets pending writes make progress. Call it for every record of the backup, selected or not.
    pub(super) async fn poll_writes_periodically(
        &mut self,
        counts: &mut RestoreCounts,
        totals: &mut BackupTotals,
    ) -> Result<(), BulkError> {
        self.scanned += 1;
        if self.scanned.is_multiple_of(BATCH_WRITES_MAX) {
            // Yield, because reading the backup blocks the thread that also runs the requests.
            yield_now().await;
            // Start retries without waiting for a full chunk: replicas deduplicate only for a limited time.
            let ended = self.batch_task.try_join_next();
            self.handle_batch_results(ended, counts, totals).await?;
        }
        Ok(())
    }

    /// Writes and counts all remaining records.
    pub(super) async fn finish(
        mut self,
        counts: &mut RestoreCounts,
        totals: &mut BackupTotals,
    ) -> Result<(), BulkError> {
        self.await_chunk_writes(counts, totals).await?;
        self.start_chunk_writes();
        self.await_chunk_writes(counts, totals).await?;
        while let Some(written) = self.single_writes.join_next().await {
            counts.count_result(written, totals)?;
        }
        Ok(())
    }

    fn start_chunk_writes(&mut self) {
        let records = std::mem::take(&mut self.chunk);
        self.chunk_bytes = 0;
        let (writer, tally) = (self.writer.clone(), self.tally.clone());
        self.batch_task.spawn(async move {
            let candidates = records
                .iter()
                .enumerate()
                .filter(|_| !writer.dry_run)
                .map(|(position, record)| BatchableItem {
                    position,
                    key: &record.key,
                    bytes: record.memory_bytes(),
                })
                .collect();
            let batch_writer = BatchWriter {
                client: &writer.client,
                bucket: &writer.bucket,
                tally: &tally,
                keys_max: CONCURRENT_KEYS_MAX.into(),
            };
            let put = |position: usize| writer.build_batched_put(&records[position]);
            let results = batch_writer.write(records.len(), candidates, put).await;
            records.into_iter().zip(results).collect()
        });
    }

    /// Waits for the write batches of the previous chunk, and processes their results.
    async fn await_chunk_writes(
        &mut self,
        counts: &mut RestoreCounts,
        totals: &mut BackupTotals,
    ) -> Result<(), BulkError> {
        let ended = self.batch_task.join_next().await;
        self.handle_batch_results(ended, counts, totals).await
    }

    /// Counts the records that a chunk's batches wrote, and starts an individual write for each other record.
    async fn handle_batch_results(
        &mut self,
        ended: Option<Result<Vec<(BulkRecord, BatchedItemOutcome)>, JoinError>>,
        counts: &mut RestoreCounts,
        totals: &mut BackupTotals,
    ) -> Result<(), BulkError> {
        let Some(ended) = ended else {
            return Ok(());
        };
        let mut results = ended?;
        // Retries go before first attempts.
        results.sort_by_key(|(_, result)| *result == BatchedItemOutcome::Pending(None));
        for (record, result) in results {
            let BatchedItemOutcome::Pending(retry_id) = result else {
                counts.count_result(Ok((record, Ok(RecordWriteOutcome::Added))), totals)?;
                continue;
            };
            self.single_bytes += record.size_bytes();
            let (writer, checkpoint, tally) =
                (self.writer.clone(), self.checkpoint.clone(), self.tally.clone());
            // With `--merge`, the writer's purpose keeps every existing value.
            let different = DifferentValue::Replace;
            self.single_writes.spawn(async move {
                let outcome = writer.write_record(&record, retry_id, different, &tally).await;
                if let Err(failure) = &outcome {
                    checkpoint.keep_if_transient_failure(failure);
                }
                tally.add_done(1);
                (record, outcome)
            });
            while (self.single_writes.len() >= usize::from(CONCURRENT_KEYS_MAX)
                || self.single_bytes >= UNBATCHED_IN_FLIGHT_BYTES)
                && let Some(written) = self.single_writes.join_next().await
            {
                self.single_bytes -= counts.count_result(written, totals)?;
            }
        }
        Ok(())
    }
}
