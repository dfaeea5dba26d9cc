//! An import worker: writes the lines for its share of the keys to the bucket, one after the other.
//! The requests of all workers share batches.
//!
//! The first write of a line requires that the key has no live value, and uses the line's own
//! operation id. In a new import that suffices; in a repeated one, the node recognises the id and
//! returns the earlier result. If there is another live value, the worker reads the key and
//! replaces what it has read. If the line was written before and replaced since, it is postponed to
//! the end, because a later line of the same file has usually replaced it.
//!
//! Without `--replace`, a line replaces a different value only after an earlier line has written or matched
//! its key. Other lines are rejected, but fail only at the end: in a repeated import, a later line matches.
//!
//! In a bucket with a time to live, each import uses new operation ids: a write that the node
//! recognises as a repeat would not renew the value.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, Context, OpId, Put, raw};
use quorate_view::quoting::format_key_and_sort;
use quorate_wire::{BucketInfo, ErrorCode, GetReply, Mode, Name};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{counter_value::extract_count, line_reader::ImportLine};
use crate::{
    batcher::BucketBatchers,
    error::{BulkError, ErrorKind},
    progress_counters::ProgressCounters,
    record::{
        BulkRecord, BulkSibling, CounterExpiry, RecordWriteOutcome, RecordWriter, WritePurpose,
        existing_values::DifferentValue,
    },
    retry::Backoff,
};

/// The maximum number of key hashes (18 MiB) tracked to detect duplicate keys in the input. A duplicate of an
/// untracked key needs `--replace`, costs one more request, and is not counted as a replacement.
pub(super) const DUPLICATE_CHECK_KEYS_MAX: usize = 1_800_000;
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

/// The result of an attempt to import a line. The first attempt writes only if the key has no value.
enum LineWriteOutcome {
    /// The write is acknowledged.
    Written,
    /// An earlier import has applied this line, and its key has changed since.
    Superseded,
    /// The key already has another value, so the line must read the key and replace that value.
    KeyExists,
    /// All values of the line have expired, so nothing was written.
    Expired,
    /// The key has a different value, which it keeps.
    Rejected,
}

/// The rejected lines of a key that no line has written or matched yet.
#[derive(Default)]
struct RejectedLines {
    count: u64,
    last_number: u64,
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
    different: DifferentValue,
    /// The number of keys whose first line was neither written nor matched.
    unmatched_key_count: AtomicUsize,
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
        different: DifferentValue,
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
            different,
            unmatched_key_count: AtomicUsize::new(0),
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
    ) -> Result<(), BulkError> {
        let mut postponed: BTreeMap<Name, (ImportLine, _)> = BTreeMap::new();
        let mut unmatched: HashMap<u64, RejectedLines> = HashMap::new();
        while let Some(QueuedLine { line, repeats_key, retry_id, _permit }) = jobs.recv().await {
            if let Some((superseded, _)) = postponed.remove(&line.key) {
                self.count_line_result(&superseded, Ok(()))?;
            }
            let hash = line.key_hash();
            let follows_own_line =
                repeats_key && !unmatched.contains_key(&hash) && self.tracks_unmatched_keys();
            let different = if follows_own_line { DifferentValue::Replace } else { self.different };
            let written = self.write_line(&line, repeats_key, retry_id, different).await;
            if matches!(written, Ok(LineWriteOutcome::Superseded))
                && different == DifferentValue::Replace
                && let Ok(permit) = self.postponed_memory.try_acquire_many(line.memory_kib())
            {
                postponed.insert(line.key.clone(), (line, permit));
                continue;
            }
            let written = match written {
                Ok(LineWriteOutcome::Written) if self.mode == Mode::Counter => {
                    self.verify_counter_value(&line).await.map(|()| LineWriteOutcome::Written)
                }
                Ok(LineWriteOutcome::Superseded | LineWriteOutcome::KeyExists) => {
                    self.replace_all_versions(&line, different).await
                }
                other => other,
            };
            let is_rejected = matches!(written, Ok(LineWriteOutcome::Rejected));
            if matches!(written, Ok(LineWriteOutcome::Written)) {
                if repeats_key {
                    self.tally.add_replaced();
                }
                if let Some(earlier) = unmatched.remove(&hash) {
                    self.tally.add_done(earlier.count);
                }
            } else if different == DifferentValue::Keep
                && let Some(rejected) = self.track_unmatched_key(&mut unmatched, hash)
                && is_rejected
            {
                *rejected = RejectedLines { count: rejected.count + 1, last_number: line.number };
                continue;
            }
            let result = if is_rejected { Err(rejection()) } else { written.map(drop) };
            self.count_line_result(&line, result)?;
        }
        while let Some((_, (line, _))) = postponed.pop_first() {
            let result = self.replace_all_versions(&line, DifferentValue::Replace).await;
            self.count_line_result(&line, result.map(drop))?;
        }
        for rejected in unmatched.into_values().filter(|rejected| rejected.count > 0) {
            self.tally.add_failures(rejected.count, rejected.last_number, &rejection());
        }
        Ok(())
    }

    /// False if there are too many unmatched keys to remember. No line may then rely on an earlier one.
    fn tracks_unmatched_keys(&self) -> bool {
        self.unmatched_key_count.load(Ordering::Relaxed) <= DUPLICATE_CHECK_KEYS_MAX
    }

    /// Remembers that a key was not matched. Returns `None` if later lines need not know, or cannot.
    fn track_unmatched_key<'a>(
        &self,
        unmatched: &'a mut HashMap<u64, RejectedLines>,
        hash: u64,
    ) -> Option<&'a mut RejectedLines> {
        if self.source != ImportInputKind::Snapshot && self.tracks_unmatched_keys() {
            unmatched.entry(hash).or_insert_with(|| {
                self.unmatched_key_count.fetch_add(1, Ordering::Relaxed);
                RejectedLines::default()
            });
        }
        unmatched.get_mut(&hash)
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
            let put = self.build_document_put(line, self.different);
            Some((raw::with_fresh_op_id(put, op), op))
        } else {
            let op = derive_op_id(&self.op_id_seed, line, None);
            Some((self.build_put(line).op_id(op).if_absent(), op))
        }
    }

    /// Counts an input line as imported or failed.
    fn count_line_result(
        &self,
        line: &ImportLine,
        result: Result<(), BulkError>,
    ) -> Result<(), BulkError> {
        match result {
            Ok(()) => self.tally.add_done(1),
            Err(mut failure) => {
                if matches!(failure.code(), ErrorCode::Denied | ErrorCode::UnknownBucket) {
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
        different: DifferentValue,
    ) -> Result<LineWriteOutcome, BulkError> {
        if let Some(writer) = &self.writer {
            let outcome = if self.source == ImportInputKind::Values {
                self.set_counter(writer, line, different).await?
            } else {
                let record = BulkRecord { key: line.key.clone(), siblings: line.siblings.clone() };
                writer.write_record(&record, retry_id, different, &self.tally).await?
            };
            return Ok(match outcome {
                RecordWriteOutcome::Expired => {
                    self.tally.add_expired();
                    LineWriteOutcome::Expired
                }
                RecordWriteOutcome::KeptExisting => LineWriteOutcome::Rejected,
                RecordWriteOutcome::Added
                | RecordWriteOutcome::Replaced
                | RecordWriteOutcome::Identical => LineWriteOutcome::Written,
            });
        }
        if self.mode == Mode::Document {
            return self.put_document(self.build_document_put(line, different), retry_id).await;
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
        different: DifferentValue,
    ) -> Result<RecordWriteOutcome, BulkError> {
        let count = extract_count(&line.value, &self.key_fields).map_err(BulkError::invalid)?;
        let record = BulkRecord { key: line.key.clone(), siblings: Vec::new() };
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        writer
            .set_counter(
                &record,
                count.trim_ascii(),
                CounterExpiry::BucketTtl,
                different,
                &mut backoff,
            )
            .await
    }

    /// Fails if a counter differs from its line's count. An application may have incremented it, and
    /// during a failure, two imports may both have found it absent.
    async fn verify_counter_value(&self, line: &ImportLine) -> Result<(), BulkError> {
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
                 has changed it; if that is not intended, repeat this import with --replace"
            );
            return Err(BulkError::new(ErrorKind::Conflict, message));
        }
        Ok(())
    }

    fn build_put(&self, line: &ImportLine) -> Put {
        self.client
            .bucket(self.bucket.as_str())
            .put(&line.key.key, line.value.clone())
            .sort(&line.key.sort)
    }

    /// Returns the first put of a document. With a strict quorum, the node cannot skip reading the old one.
    fn build_document_put(&self, line: &ImportLine, different: DifferentValue) -> Put {
        let put = self.build_put(line).sloppy(false);
        if different == DifferentValue::Keep { put.if_absent() } else { put }
    }

    async fn put_document(
        &self,
        put: Put,
        retry_id: Option<OpId>,
    ) -> Result<LineWriteOutcome, BulkError> {
        let op = retry_id.unwrap_or_else(|| self.client.op_id());
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        let mut attempt = match retry_id {
            Some(_) => put.clone().retry_of(op),
            None => raw::with_fresh_op_id(put.clone(), op),
        };
        while let Err(failure) = self.batchers.puts.send(attempt).await {
            if failure.code() == ErrorCode::Conflict {
                return Ok(LineWriteOutcome::KeyExists);
            }
            backoff.on_error(failure).await?;
            attempt = put.clone().retry_of(op);
        }
        Ok(LineWriteOutcome::Written)
    }

    /// Writes a line whose key probably has no value yet.
    async fn write_if_absent(&self, line: &ImportLine) -> Result<LineWriteOutcome, BulkError> {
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
                    if matches!(failure.code(), ErrorCode::Conflict | ErrorCode::TooManySiblings) {
                        return Ok(LineWriteOutcome::KeyExists);
                    }
                    backoff.on_error(failure).await?;
                }
            }
        }
    }

    /// Replaces all current versions of the key with a line, unless a different value must be kept.
    async fn replace_all_versions(
        &self,
        line: &ImportLine,
        different: DifferentValue,
    ) -> Result<LineWriteOutcome, BulkError> {
        let mut backoff = Backoff::new(&self.tally, self.retry_for);
        let new = [BulkSibling { value: line.value.clone(), ..BulkSibling::default() }];
        let keeps = different == DifferentValue::Keep;
        loop {
            let got = self.get_with_retries(line, &mut backoff).await?;
            let stored = BulkRecord::new(line.key.clone(), got.siblings).siblings;
            if different.forbids_write(self.mode, &stored, &new) {
                return Ok(LineWriteOutcome::Rejected);
            }
            let is_permanent = matches!(&stored[..], [only] if only.expires_at_ms.is_none());
            if keeps && is_permanent && !self.has_ttl {
                return Ok(LineWriteOutcome::Written);
            }
            let context = got.context.map(Context::from_bytes);
            let put = self.build_put(line);
            let failure = if self.mode == Mode::Document {
                let put = raw::blind(put).context(&context).sloppy(false);
                if matches!(self.put_document(put, None).await?, LineWriteOutcome::Written) {
                    return Ok(LineWriteOutcome::Written);
                }
                BulkError::new(ErrorKind::Conflict, "the document keeps changing")
            } else {
                // A context changes with every write, so the id is new even without the random seed, and a
                // TTL is renewed. Without that seed, concurrent imports are deduplicated too.
                let seed =
                    if context.is_some() { self.bucket.as_bytes() } else { &self.op_id_seed };
                let put = put.op_id(derive_op_id(seed, line, context.as_ref()));
                // In last-write-wins mode, a context alone would also replace a value written after the read.
                let is_conditional = keeps && self.mode == Mode::Lww;
                let put =
                    if is_conditional { put.if_match(&context) } else { put.context(&context) };
                match self.put_unless_key_changed(put, &mut backoff).await? {
                    Some(failure) => failure,
                    None => return Ok(LineWriteOutcome::Written),
                }
            };
            backoff.wait_before_retry(failure).await?;
        }
    }

    /// Retries a put until it is acknowledged. Returns its rejection if another client has written the key.
    async fn put_unless_key_changed(
        &self,
        put: Put,
        backoff: &mut Backoff<'_>,
    ) -> Result<Option<BulkError>, BulkError> {
        while let Err(failure) = self.batchers.puts.send(put.clone()).await {
            if matches!(
                failure.code(),
                ErrorCode::Conflict | ErrorCode::TooManySiblings | ErrorCode::OpIdReused
            ) {
                return Ok(Some(failure));
            }
            backoff.on_error(failure).await?;
        }
        Ok(None)
    }

    async fn get_with_retries(
        &self,
        line: &ImportLine,
        backoff: &mut Backoff<'_>,
    ) -> Result<GetReply, BulkError> {
        loop {
            let get = self.client.bucket(self.bucket.as_str()).get(&line.key.key);
            let get = match &self.writer {
                Some(writer) if self.mode == Mode::Counter => get.sites(writer.sites()),
                Some(_) | None => get,
            };
            match self.batchers.gets.send(get.sort(&line.key.sort)).await {
                Ok(got) => return Ok(got),
                Err(failure) => backoff.on_error(failure).await?,
            }
        }
    }
}

fn rejection() -> BulkError {
    BulkError::new(
        ErrorKind::Conflict,
        "the key already has a different value, which was kept; to overwrite it, repeat the import with \
         --replace",
    )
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
