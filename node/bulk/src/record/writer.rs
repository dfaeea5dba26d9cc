//! Writes records into a bucket, so that each key has exactly the values of its record.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant, UNIX_EPOCH},
};

use quorate_client::{Client, Context, OpId, Put, raw};
use quorate_model::versions::mode::backup_restore::RESTORE_BACKDATE_MS;
use quorate_wire::{
    BucketInfo, ErrorBody, ErrorCode, GetReply, Mode, Name, Restore, RestoredSibling, Sites,
    frame::VALUE_BYTES_MAX,
};

use super::json_line::{BulkRecord, BulkSibling};
use crate::{
    batcher::BucketBatchers,
    error::{BulkError, ErrorKind},
    progress_counters::ProgressCounters,
    record::existing_values::DifferentValue,
    retry::Backoff,
};

/// The timeout of a request for a key that is larger than any single value.
const LARGE_RECORD_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a restore waits for the cluster's time, unless `--timeout` is given.
const CLUSTER_TIME_TIMEOUT: Duration = Duration::from_secs(30);

/// The command for which records are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WritePurpose {
    /// A restore that keeps existing values.
    Merge,
    /// A restore that replaces existing values.
    Replace,
    /// An import. It uses only ordinary writes, so that every user with write access can run it.
    Import,
    /// The import of an export. Siblings, conflicts and oversized documents need restore requests.
    ImportExport,
}

/// The result of writing a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordWriteOutcome {
    /// The key had no value, and now has those of the record.
    Added,
    /// The key had other values. They were replaced.
    Replaced,
    /// The key has exactly these values already.
    Identical,
    /// The key has other values, and keeps them.
    KeptExisting,
    /// All values of the record have expired, so the key was left as it is.
    Expired,
}

/// When a restore or an import began, by the cluster's clock, because the clock of this machine may be wrong.
#[derive(Clone, Copy, Debug)]
pub struct ClusterTimeAtStart {
    /// The cluster's time at the start of the restore, in Unix milliseconds.
    cluster_ms: u64,
    instant: Instant,
}

impl ClusterTimeAtStart {
    /// Finds the cluster time at the given instant. Retries for `retry_for`, because nodes that have just
    /// started have not synchronized their clocks yet.
    pub(crate) async fn fetch_from_cluster(
        client: &Client,
        instant: Instant,
        retry_for: Option<Duration>,
    ) -> Result<Self, BulkError> {
        let tally = ProgressCounters::default();
        let mut backoff = Backoff::new(&tally, retry_for.or(Some(CLUSTER_TIME_TIMEOUT)));
        loop {
            if let Err(error) = raw::ring(client).await {
                backoff.on_error(error.into()).await?;
            } else if let now_ms @ 1.. = raw::cluster_time_ms(client) {
                let ms = now_ms.saturating_sub(elapsed_ms(instant));
                return Ok(Self { cluster_ms: ms, instant });
            } else {
                let message = "the nodes have not synchronized with cluster time yet; nothing was \
                    written. A majority of the nodes must be up: check quorate cluster status, \
                    then try again";
                let failure = BulkError::new(ErrorKind::Cluster(ErrorCode::Unavailable), message);
                backoff.wait_before_retry(failure).await?;
                // A status request makes the node compare clocks with all members, so the next
                // attempt may get the time.
                let _ = client.admin().status().await;
            }
        }
    }

    /// Returns the current cluster time in Unix milliseconds, extrapolated from the start.
    pub(crate) fn now_ms(self) -> u64 {
        self.cluster_ms + elapsed_ms(self.instant)
    }
}

/// Returns the cluster time in Unix milliseconds. If the client has no estimate, fetches one, retrying for
/// `retry_for`, or indefinitely if that is `None`.
async fn cluster_time_ms(client: &Client, retry_for: Option<Duration>) -> Result<u64, BulkError> {
    if let known_ms @ 1.. = raw::cluster_time_ms(client) {
        return Ok(known_ms);
    }
    let retry_for = retry_for.or(Some(Duration::MAX));
    Ok(ClusterTimeAtStart::fetch_from_cluster(client, Instant::now(), retry_for).await?.now_ms())
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Writes records into a bucket.
#[derive(Debug)]
pub(crate) struct RecordWriter {
    pub(crate) client: Client,
    pub(crate) batchers: BucketBatchers,
    pub(crate) bucket: BucketInfo,
    pub(crate) purpose: WritePurpose,
    /// When the restore began. Values that clients write after this time are never replaced.
    pub(crate) began: Option<ClusterTimeAtStart>,
    /// If set, nothing is written, and the result says what would be done.
    pub(crate) dry_run: bool,
    /// How long the requests for one key are retried. `None` means indefinitely.
    pub(crate) retry_for: Option<Duration>,
    /// Whether to read each key before writing. Set if the last key existed, as the next probably does too.
    pub(crate) reads_first: AtomicBool,
}

/// Retries a write until its outcome is known. All attempts have the same operation id, so the cluster
/// applies the write only once.
macro_rules! send {
    ($batcher:expr, $id:expr, $backoff:expr, $write:expr) => {
        send!($batcher, $id, $backoff, $write, raw::with_fresh_op_id)
    };
    ($batcher:expr, $id:expr, $backoff:expr, $write:expr, $begin:expr) => {{
        let id = $id;
        let mut result = $batcher.send($begin($write, id)).await;
        loop {
            match result {
                Ok(_) => break Ok(()),
                Err(failure) => {
                    if let Err(failure) = $backoff.on_error(failure).await {
                        break Err(failure);
                    }
                }
            }
            result = $batcher.send($write.retry_of(id)).await;
        }
    }};
}

// This module comes after the macro, which it uses.
pub(super) mod counter;

impl RecordWriter {
    /// Returns the put that creates this key in a write batch, or `None` if it must be written individually.
    pub(crate) fn build_batched_put(&self, record: &BulkRecord) -> Option<(Put, OpId)> {
        let may_have_expired = |value: &BulkSibling| {
            value
                .expires_at_ms
                .is_some_and(|at_ms| !(1..at_ms).contains(&raw::cluster_time_ms(&self.client)))
        };
        // An importing user may lack the right to restore, and one such request would fail the whole batch.
        let is_import = matches!(self.purpose, WritePurpose::Import | WritePurpose::ImportExport);
        if is_import && self.uses_restore_request(record)
            || record.siblings.iter().any(may_have_expired)
        {
            return None;
        }
        let mut record = record.clone();
        record.siblings.sort_unstable();
        let put = self
            .build_record_put(&record, record.siblings.first()?, None, DifferentValue::Keep)
            .ok()?;
        let id = self.client.op_id();
        Some((raw::with_fresh_op_id(put, id), id))
    }

    /// Writes a record to the bucket. A restore reads the key again if a client writes it meanwhile.
    /// `retry_id` is the operation id of an earlier attempt in a write batch, if its outcome is unknown.
    pub(crate) async fn write_record(
        &self,
        record: &BulkRecord,
        mut retry_id: Option<OpId>,
        different: DifferentValue,
        tally: &ProgressCounters,
    ) -> Result<RecordWriteOutcome, BulkError> {
        let mut record = record.clone();
        if record.siblings.iter().any(|value| value.expires_at_ms.is_some()) {
            let now_ms = cluster_time_ms(&self.client, self.retry_for).await?;
            record.siblings.retain(|value| !value.has_expired(now_ms));
            if record.siblings.is_empty() {
                return Ok(RecordWriteOutcome::Expired);
            }
        }
        record.siblings.sort_unstable();
        let mut backoff = Backoff::new(tally, self.retry_for);
        if let (Mode::Counter, [value]) = (self.bucket.mode, &record.siblings[..])
            && !self.uses_restore_request(&record)
        {
            let expiry = counter::CounterExpiry::At(value.expires_at_ms);
            return self.set_counter(&record, &value.value, expiry, different, &mut backoff).await;
        }
        let mut reads = self.dry_run
            || record.siblings.is_empty()
            || retry_id.is_none() && self.reads_first.load(Ordering::Relaxed);
        loop {
            let (outcome, seen) = if reads {
                self.decide_write_from_stored(
                    &record,
                    self.read_stored_record(&record, &mut backoff).await?,
                    different,
                )
            } else {
                (RecordWriteOutcome::Added, None)
            };
            if self.dry_run
                || matches!(
                    outcome,
                    RecordWriteOutcome::Identical | RecordWriteOutcome::KeptExisting
                )
            {
                return Ok(outcome);
            }
            let Err(failure) =
                self.replace_values(&record, seen, different, retry_id.take(), &mut backoff).await
            else {
                return Ok(outcome);
            };
            if !matches!(
                failure.code(),
                ErrorCode::Conflict | ErrorCode::Stale | ErrorCode::TooManySiblings
            ) {
                return Err(failure);
            }
            if std::mem::replace(&mut reads, true) {
                backoff.wait_before_retry(failure).await?;
            }
        }
    }

    fn uses_restore_request(&self, record: &BulkRecord) -> bool {
        match self.purpose {
            WritePurpose::Merge | WritePurpose::Replace => true,
            WritePurpose::Import => false,
            WritePurpose::ImportExport => {
                record.siblings.len() > 1
                    || record.has_conflicts()
                    || record.is_oversized_document(&self.bucket)
            }
        }
    }

    /// Decides what to do with a key that was read, and returns the context for its write.
    fn decide_write_from_stored(
        &self,
        record: &BulkRecord,
        got: GetReply,
        different: DifferentValue,
    ) -> (RecordWriteOutcome, Option<Context>) {
        let keeps = self.purpose == WritePurpose::Merge || self.was_written_since_start(&got);
        let current = BulkRecord::new(record.key.clone(), got.siblings);
        // A strong key has a context even if it is absent.
        let seen = got.context.filter(|_| !(self.is_strong() && current.siblings.is_empty()));
        self.reads_first.store(seen.is_some(), Ordering::Relaxed);
        let outcome = if current == *record {
            RecordWriteOutcome::Identical
        } else if current.siblings.is_empty() {
            RecordWriteOutcome::Added
        } else if keeps
            || different.forbids_write(self.bucket.mode, &current.siblings, &record.siblings)
        {
            RecordWriteOutcome::KeptExisting
        } else {
            RecordWriteOutcome::Replaced
        };
        (outcome, seen.map(Context::from_bytes))
    }

    fn was_written_since_start(&self, got: &GetReply) -> bool {
        self.began.is_some_and(|began| {
            // The client's estimate of the cluster's time may have been dropped,
            // so also derive the time from the start of the restore.
            let now_ms = raw::cluster_time_ms(&self.client).max(began.now_ms());
            // Ignore timestamps that lie far in the future. They come from a wrong clock, and would
            // otherwise keep every restore from replacing the value.
            let meanwhile = began.cluster_ms..=now_ms + RESTORE_BACKDATE_MS;
            got.siblings.iter().any(|live| meanwhile.contains(&live.written_at_ms))
        })
    }

    fn is_strong(&self) -> bool {
        self.bucket.mode == Mode::Strong
    }

    /// The sites that each request waits for, unless the bucket is strong. Counts that two sites have set
    /// independently would add up, so a counter is read and set in all.
    pub(crate) fn sites(&self) -> Sites {
        let is_everywhere = self.bucket.mode == Mode::Counter && self.bucket.site_count() > 1;
        if is_everywhere { Sites::All } else { Sites::Count(1) }
    }

    async fn read_stored_record(
        &self,
        record: &BulkRecord,
        backoff: &mut Backoff<'_>,
    ) -> Result<GetReply, BulkError> {
        loop {
            let get = self
                .client
                .bucket(self.bucket.name.as_str())
                .get(&record.key.key)
                .sort(&record.key.sort);
            let get =
                if self.is_strong() { get } else { get.pr(self.bucket.r).sites(self.sites()) };
            let get = if is_large_record(record) { get.timeout(LARGE_RECORD_TIMEOUT) } else { get };
            match self.batchers.gets.send(get).await {
                Ok(got) => return Ok(got),
                Err(failure) => backoff.on_error(failure).await?,
            }
        }
    }

    fn build_record_put(
        &self,
        record: &BulkRecord,
        first: &BulkSibling,
        seen: Option<&Context>,
        different: DifferentValue,
    ) -> Result<Put, BulkError> {
        let Self { client, bucket, .. } = self;
        let put = if self.uses_restore_request(record) {
            build_restore_request(client, bucket, record, self.began)?.context(seen)
        } else if different == DifferentValue::Keep && bucket.mode == Mode::Lww {
            // In this mode, a context alone would also replace a value that was written after the read.
            build_sibling_put(client, bucket, &record.key, first).if_match(seen)
        } else if seen.is_some() {
            raw::blind(build_sibling_put(client, bucket, &record.key, first)).context(seen)
        } else {
            build_sibling_put(client, bucket, &record.key, first).if_absent()
        };
        // Use a strict quorum, because a fallback node cannot see the key's existing values.
        Ok(if self.is_strong() { put } else { put.sloppy(false).sites(self.sites()) })
    }

    /// Replaces the values that were `seen` with those of the record. Without a context, the key must be new.
    async fn replace_values(
        &self,
        record: &BulkRecord,
        seen: Option<Context>,
        different: DifferentValue,
        retry_id: Option<OpId>,
        backoff: &mut Backoff<'_>,
    ) -> Result<(), BulkError> {
        let Self { client, bucket, .. } = self;
        let Some(first) = record.siblings.first() else {
            let delete = client
                .bucket(bucket.name.as_str())
                .delete(&record.key.key)
                .sort(&record.key.sort)
                .context(&seen);
            return send!(self.batchers.deletes, client.op_id(), backoff, delete.clone());
        };
        let restores = self.uses_restore_request(record);
        let put = self.build_record_put(record, first, seen.as_ref(), different)?;
        let id = retry_id.unwrap_or_else(|| client.op_id());
        let begin = if retry_id.is_some() { Put::retry_of } else { raw::with_fresh_op_id };
        send!(self.batchers.puts, id, backoff, put.clone(), begin).map_err(|failure| {
            if restores && self.purpose == WritePurpose::ImportExport && failure.code() == ErrorCode::Denied {
                return BulkError::invalid(format!(
                    "the key was not changed, because siblings, conflicts and oversized documents are \
                     imported with restore requests: {failure}"
                ));
            }
            failure
        })
    }
}

fn is_large_record(record: &BulkRecord) -> bool {
    record.size_bytes() > VALUE_BYTES_MAX as u64
}

fn build_sibling_put(
    client: &Client,
    bucket: &BucketInfo,
    name: &Name,
    sibling: &BulkSibling,
) -> Put {
    let put = client
        .bucket(bucket.name.as_str())
        .put(&name.key, sibling.value.clone())
        .content_type(sibling.content_type.clone())
        .sort(&name.sort);
    match sibling.expires_at_ms {
        Some(at) => put.expires_at(UNIX_EPOCH + Duration::from_millis(at)),
        None => put.never_expires(),
    }
}

/// Returns the restore request that writes all siblings of `record`. Fails if the record has none.
pub fn build_restore_request(
    client: &Client,
    bucket: &BucketInfo,
    record: &BulkRecord,
    began: Option<ClusterTimeAtStart>,
) -> Result<Put, BulkError> {
    let [first, others @ ..] = &record.siblings[..] else {
        return Err(BulkError::invalid("a key without values cannot be restored"));
    };
    let siblings = others.iter().map(|other| RestoredSibling {
        value: other.value.clone(),
        expires_at_ms: other.expires_at_ms,
        content_type: other.content_type.clone(),
    });
    let restore = Restore {
        began_ms: began.map(|began| began.cluster_ms),
        siblings: siblings.collect(),
        conflicts: first.conflicts.clone(),
    };
    let client = raw::with_bucket_guard(client, bucket);
    let request = raw::restore(build_sibling_put(&client, bucket, &record.key, first), restore);
    Ok(if is_large_record(record) { request.timeout(LARGE_RECORD_TIMEOUT) } else { request })
}

/// Parses the value of a counter.
pub fn parse_counter(value: &[u8]) -> Result<i64, ErrorBody> {
    let number = str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        ErrorBody::new(
            ErrorCode::InvalidArgument,
            "the value of a counter must be a 64-bit integer",
        )
    })
}

/// Turns the result of a conditional write into true if it was applied, and false after a conflict.
fn was_conditional_write_applied(result: Result<(), BulkError>) -> Result<bool, BulkError> {
    match result {
        Ok(()) => Ok(true),
        Err(failure) if failure.code() == ErrorCode::Conflict => Ok(false),
        Err(failure) => Err(failure),
    }
}
