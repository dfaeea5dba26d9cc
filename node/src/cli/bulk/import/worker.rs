//! An import worker: writes the lines for its share of the keys to the bucket, one after the other.
//! The requests of all workers share batches.
//!
//! The first write of a line requires that the key has no live value, and uses the line's own
//! operation id. In a new import that suffices; in a repeated one, the node recognises the id and
//! returns the earlier result. If there is another live value, the worker reads the key and
//! replaces what it has read. If the line was written before and replaced since, it is postponed to
//! the end, because a later line of the same file has usually replaced it.
//!
//! In a bucket with a time to live, each import uses new operation ids: a write that the node
//! recognises as a repeat would not renew the value.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_client::{Client, Context, OpId, Put, raw};
use quorate_wire::{BucketInfo, ErrorCode, GetReply, Mode, Name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{counter_value::extract_count, line_reader::ImportLine};
use crate::cli::{
    bulk::{
        batcher::BucketBatchers,
        progress_counters::ProgressCounters,
        record::{BulkRecord, CounterExpiry, RecordWriteOutcome, RecordWriter, WritePurpose},
        retry::Backoff,
    },
    failure::Failure,
    terminal::quoting::format_key_and_sort,
};

/// The memory for lines that are postponed to the end of the import, in KiB. These are lines that an earlier
/// import wrote and that were overwritten since.
const POSTPONED_LINES_BUDGET_KIB: usize = 16 << 10;

/// An input line that waits for its worker, with its share of the import's memory budget.
pub(super) struct QueuedLine {
    pub(super) line: ImportLine,
    /// True if an earlier line is known to have the same key.
    pub(super) repeats_key: bool,
    /// The operation id to reuse, if the line was sent in a write batch whose outcome is unknown.
    pub(super) retry_id: Option<OpId>,
    pub(super) _permit: OwnedSemaphorePermit,
}

/// The result of the first attempt to import a line, which writes only if the key has no value.
enum LineWriteOutcome {
    /// The write is acknowledged.
    Written,
    /// An earlier import has applied this line, and its key has changed since.
    Superseded,
    /// The key already has another value, so the line must read the key and replace that value.
    KeyExists,
    /// All values of the line have expired, so nothing was written.
    Expired,
}

/// The kind of input that an import's lines come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImportInputKind {
    /// Each line is a value.
    Values,
    /// Each line is a key with all its siblings.
    Export,
    /// Lines converted from a Redis snapshot. Like an export, but with unique keys and no real line numbers.
    Snapshot,
}

/// The state that all workers of an import share.
pub(super) struct ImportWorker {
    source: ImportInputKind,
    client: Client,
    bucket: String,
    mode: Mode,
    has_ttl: bool,
    /// The seed from which the import derives its operation ids: the bucket's name, plus a random id
    /// if the bucket has a time to live.
    op_id_seed: Vec<u8>,
    /// Writes whole records (from an export or a snapshot) and counters. `None` for plain values.
    writer: Option<RecordWriter>,
    /// The fields or columns that contain the key and the sort key.
    key_fields: Vec<String>,
    retry_for: Option<Duration>,
    tally: Arc<ProgressCounters>,
    batchers: BucketBatchers,
    postponed_memory: Semaphore,
}

impl ImportWorker {
    pub(super) fn new(
        client: Client,
        bucket: &BucketInfo,
        source: ImportInputKind,
        key_fields: Vec<String>,
        retry_for: Option<Duration>,
        tally: Arc<ProgressCounters>,
    ) -> Self {
        let batchers = BucketBatchers::spawn_batching(bucket);
        let writes_records = source != ImportInputKind::Values || bucket.mode == Mode::Counter;
        let writer = writes_records.then(|| RecordWriter {
            client: client.clone(),
            batchers: batchers.clone(),
            bucket: bucket.clone(),
            purpose: if source == ImportInputKind::Export {
                WritePurpose::ImportExport
            } else {
                WritePurpose::Import
            },
            reads_first: false.into(),
            began: None,
            dry_run: false,
            retry_for,
        });
        let mut seed = bucket.name.clone().into_bytes();
        if bucket.ttl_ms > 0 {
            seed.extend(client.op_id().as_bytes());
        }
        Self {
            source,
            client,
            op_id_seed: seed,
            bucket: bucket.name.clone(),
            mode: bucket.mode,
            has_ttl: bucket.ttl_ms > 0,
            writer,
            key_fields,
            retry_for,
            tally,
            batchers,
            postponed_memory: Semaphore::new(POSTPONED_LINES_BUDGET_KIB),
        }
    }

    /// Writes all queued lines to the bucket. Stops early only at an error that would affect every line.
    pub(super) async fn run(
        self: Arc<Self>,
        mut jobs: mpsc::Receiver<QueuedLine>,
    ) -> Result<(), Failure> {
        let mut postponed: BTreeMap<Name, (ImportLine, _)> = BTreeMap::new();
        while let Some(QueuedLine { line, repeats_key, retry_id, _permit }) = jobs.recv().await {
            if let Some((superseded, _)) = postponed.remove(&line.key) {
                self.count_line_result(&superseded, Ok(()))?;
            }
            let written = self.write_line(&line, repeats_key, retry_id).await;
            if matches!(written, Ok(LineWriteOutcome::Superseded))
                && let Ok(permit) = self.postponed_memory.try_acquire_many(line.memory_kib())
            {
                postponed.insert(line.key.clone(), (line, permit));
                continue;
            }
            let replaces = repeats_key && !matches!(written, Ok(LineWriteOutcome::Expired));
            let result = match written {
                Ok(LineWriteOutcome::Written) if self.mode == Mode::Counter => {
                    self.verify_counter_value(&line).await
                }
                Ok(LineWriteOutcome::Written | LineWriteOutcome::Expired) => Ok(()),
                Ok(LineWriteOutcome::Superseded | LineWriteOutcome::KeyExists) => {
                    self.replace_all_versions(&line).await
                }
                Err(failure) => Err(failure),
            };
            if replaces && result.is_ok() {
                self.tally.add_replaced();
            }
            self.count_line_result(&line, result)?;
        }
        while let Some((_, (line, _))) = postponed.pop_first() {
            let result = self.replace_all_versions(&line).await;
            self.count_line_result(&line, result)?;
        }
        Ok(())
    }

    /// True if any worker has postponed a line until the end of the import.
    pub(super) fn has_postponed_lines(&self) -> bool {
        self.postponed_memory.available_permits() < POSTPONED_LINES_BUDGET_KIB
    }

    /// Returns a line's put for a write batch. It is the same as a worker's first attempt would be.
    pub(super) fn build_batched_put(&self, line: &ImportLine) -> Option<(Put, OpId)> {
        if let Some(writer) = &self.writer {
            writer.build_batched_put(&BulkRecord {
                key: line.key.clone(),
                siblings: line.siblings.clone(),
            })
        } else if self.mode == Mode::Document {
            let op = self.client.op_id();
            Some((raw::with_fresh_op_id(self.build_put(line), op).sloppy(false), op))
        } else {
            let op = derive_op_id(&self.op_id_seed, line, None);
            Some((self.build_put(line).op_id(op).if_absent(), op))
        }
    }

    /// Counts an input line as imported or failed.
    fn count_line_result(
        &self,
        line: &ImportLine,
        result: Result<(), Failure>,
    ) -> Result<(), Failure> {
        match result {
            Ok(()) => self.tally.add_done(1),
            Err(mut failure) => {
                if matches!(failure.code, ErrorCode::Denied | ErrorCode::UnknownBucket) {
                    return Err(failure);
                }
                if self.source == ImportInputKind::Snapshot {
                    failure.message = format!("key {}: {failure}", format_key_and_sort(&line.key));
                }
                self.tally.add_failure(line.number, &failure);
            }
        }
        Ok(())
    }

    async fn write_line(
        &self,
        line: &ImportLine,
        repeats_key: bool,
        retry_id: Option<OpId>,
    ) -> Result<LineWriteOutcome, Failure> {
        if let (Some(writer), ImportInputKind::Values) = (&self.writer, self.source) {
            return self.set_counter(writer, line).await.map(|_| LineWriteOutcome::Written);
        }
        if let Some(writer) = &self.writer {
            let record = BulkRecord { key: line.key.clone(), siblings: line.siblings.clone() };
            if matches!(
                writer.write_record(&record, retry_id, &self.tally).await?,
                RecordWriteOutcome::Expired
            ) {
                self.tally.add_expired();
                return Ok(LineWriteOutcome::Expired);
            }
            return Ok(LineWriteOutcome::Written);
        }
        if self.mode == Mode::Document {
            return self.put_document(line, retry_id).await.map(|()| LineWriteOutcome::Written);
        }
        if repeats_key {
            return Ok(LineWriteOutcome::KeyExists);
        }
        self.write_if_absent(line).await
    }

    async fn set_counter(
        &self,
        writer: &RecordWriter,
        line: &ImportLine,
    ) -> Result<RecordWriteOutcome, Failure> {
        let count = extract_count(&line.value, &self.key_fields).map_err(Failure::usage)?;
        let record = BulkRecord { key: line.key.clone(), siblings: Vec::new() };
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        writer
            .set_counter(&record, count.trim_ascii(), CounterExpiry::BucketTtl, &mut backoff)
            .await
    }

    /// Fails if a counter differs from its line's count. Setting a counter takes a delete and an
    /// increment, so the counts of concurrent imports on different machines add up.
    async fn verify_counter_value(&self, line: &ImportLine) -> Result<(), Failure> {
        let parse = |text: &[u8]| str::from_utf8(text).ok()?.trim().parse::<i128>().ok();
        let expected = match &line.siblings[..] {
            // The value may have expired since it was written.
            [only] if !only.has_expired(raw::cluster_time_ms(&self.client)) => parse(&only.value),
            _ => extract_count(&line.value, &self.key_fields).ok().and_then(|text| parse(&text)),
        };
        let got =
            self.get_with_retries(line, &mut Backoff::new(&self.tally, self.retry_for)).await?;
        let found = got.siblings.first().and_then(|live| parse(live.value.as_ref()?));
        if let Some((found, expected)) = found.zip(expected)
            && found != expected
        {
            let message = format!(
                "the counter was set to {expected} but is now {found}, because a client or another import \
                 has changed it; if that is not intended, repeat this import afterwards"
            );
            return Err(Failure::new(ErrorCode::Conflict, message));
        }
        Ok(())
    }

    fn build_put(&self, line: &ImportLine) -> Put {
        self.client
            .bucket(self.bucket.as_str())
            .put(&line.key.key, line.value.clone())
            .sort(&line.key.sort)
    }

    /// Replaces a document. Uses a strict quorum, so that the node cannot skip reading the old document.
    async fn put_document(&self, line: &ImportLine, retry_id: Option<OpId>) -> Result<(), Failure> {
        let op = retry_id.unwrap_or_else(|| self.client.op_id());
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        let mut put = match retry_id {
            Some(_) => self.build_put(line).retry_of(op),
            None => raw::with_fresh_op_id(self.build_put(line), op),
        };
        while let Err(failure) = self.batchers.puts.send(put.sloppy(false)).await {
            backoff.on_error(failure).await?;
            put = self.build_put(line).retry_of(op);
        }
        Ok(())
    }

    /// Writes a line whose key probably has no value yet.
    async fn write_if_absent(&self, line: &ImportLine) -> Result<LineWriteOutcome, Failure> {
        let op = derive_op_id(&self.op_id_seed, line, None);
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        loop {
            let put = self.build_put(line);
            match self.batchers.puts.send(put.op_id(op).if_absent()).await {
                Ok(written) => {
                    // A client may have added a sibling or an expiry time since an earlier import. A
                    // truncated response (`unread_context`) could hide that sibling.
                    let ours = written.unread_context.is_none()
                        && matches!(&written.siblings[..], [only]
                        if only.op_id == op.as_bytes()[..]
                            && (self.has_ttl || only.expires_at_ms.is_none()));
                    return Ok(if ours {
                        LineWriteOutcome::Written
                    } else {
                        LineWriteOutcome::Superseded
                    });
                }
                Err(failure) => {
                    if matches!(failure.code, ErrorCode::Conflict | ErrorCode::TooManySiblings) {
                        return Ok(LineWriteOutcome::KeyExists);
                    }
                    backoff.on_error(failure).await?;
                }
            }
        }
    }

    /// Replaces all current versions of the key with a line.
    async fn replace_all_versions(&self, line: &ImportLine) -> Result<(), Failure> {
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        let mut context = self.read_causal_context(line, &mut backoff).await?;
        loop {
            // A context changes with every write, so the id is new even without the random seed, and a TTL is
            // renewed. Omitting that seed also deduplicates concurrent imports, which avoids siblings.
            let seed = if context.is_some() { self.bucket.as_bytes() } else { &self.op_id_seed };
            let op = derive_op_id(seed, line, context.as_ref());
            let put = self.build_put(line);
            match self.batchers.puts.send(put.context(&context).op_id(op)).await {
                Ok(_) => return Ok(()),
                Err(failure) => {
                    if matches!(failure.code, ErrorCode::TooManySiblings | ErrorCode::OpIdReused) {
                        // Another client has written the key meanwhile, so read it again before the retry.
                        backoff.wait_before_retry(failure).await?;
                        context = self.read_causal_context(line, &mut backoff).await?;
                    } else {
                        backoff.on_error(failure).await?;
                    }
                }
            }
        }
    }

    async fn read_causal_context(
        &self,
        line: &ImportLine,
        backoff: &mut Backoff<'_>,
    ) -> Result<Option<Context>, Failure> {
        Ok(self.get_with_retries(line, backoff).await?.context.map(Context::from_bytes))
    }

    async fn get_with_retries(
        &self,
        line: &ImportLine,
        backoff: &mut Backoff<'_>,
    ) -> Result<GetReply, Failure> {
        loop {
            let get = self.client.bucket(self.bucket.as_str()).get(&line.key.key);
            match self.batchers.gets.send(get.sort(&line.key.sort)).await {
                Ok(got) => return Ok(got),
                Err(failure) => backoff.on_error(failure).await?,
            }
        }
    }
}

/// Derives the operation id of a line. `context` identifies the versions that the write replaces.
fn derive_op_id(seed: &[u8], line: &ImportLine, context: Option<&Context>) -> OpId {
    let mut hasher = blake3::Hasher::new_keyed(b"quorate 2026 import operation id");
    let context = context.map(|context| &context.as_bytes()[..]);
    for part in [seed, &line.key.key, &line.key.sort, &line.value] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.update(context.unwrap_or_default());
    let mut id = [0; 16];
    hasher.finalize_xof().fill(&mut id);
    OpId::from_hash(id)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn op_id_depends_on_bucket_key_value_and_context() {
        let line = |key: &'static str, value: &'static str| ImportLine {
            number: 1,
            key: key.into(),
            value: value.into(),
            siblings: Vec::new(),
        };
        let id = derive_op_id(b"b", &line("k", "v"), None);
        let again = ImportLine { number: 9, ..line("k", "v") };
        assert_eq!(derive_op_id(b"b", &again, None), id);
        let seen = Context::from_bytes(Bytes::from_static(b"c"));
        for other in [
            derive_op_id(b"c", &line("k", "v"), None),
            derive_op_id(b"b", &line("kv", ""), None),
            derive_op_id(b"b", &line("k", "w"), None),
            derive_op_id(b"b", &line("k", "v"), Some(&seen)),
        ] {
            assert_ne!(other, id);
        }
    }
}
