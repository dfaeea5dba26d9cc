//! Writes records into a bucket, so that each key has exactly the values of its record.

use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use quorate_client::{Client, Context, OpId, Put, tools};
use quorate_core::{cluster::buckets::SIBLINGS_MAX, model::limits::Limits};
use quorate_wire::{
    BucketInfo, ErrorBody, ErrorCode, GetReply, Mode, bulk_load::split_contents_name,
    frame::VALUE_BYTES_MAX,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::line::{BulkRecord, BulkSibling};
use crate::cli::{
    bulk::{batcher::Batchers, retry::Attempts, tally::BulkTally},
    failure::Failure,
};

/// How many bytes of an operation id hold the [`mark`] that identifies the record being written. 42
/// bits of the id stay random.
const MARK_BYTES: usize = 4;
/// The largest clock error that a restore allows for in the timestamps of concurrent writes, in milliseconds.
const SKEW_MAX_MS: u64 = 60_000;
/// How long a restore waits for the cluster's time, unless `--timeout` is given.
const WAIT_FOR_TIME: Duration = Duration::from_secs(30);

/// What to do if a key already has values that differ from its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConflictPolicy {
    /// Keep the existing values.
    Keep,
    /// Replace them with the record's values.
    Replace,
}

/// The result of writing a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordResult {
    /// The key had none or only some of the record's values. It has all now.
    Added,
    /// The key had other values. They were replaced.
    Replaced,
    /// The key has exactly these values already.
    Same,
    /// The key has other values, and keeps them.
    Kept,
    /// All values of the record have expired, so the key was left as it is.
    Expired,
}

/// When a restore or an import began, by the cluster's clock, because the clock of this machine may be wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoreStart {
    /// The cluster's time at the start of the restore, in Unix milliseconds.
    ms: u64,
    at: Instant,
}

impl RestoreStart {
    /// Finds the cluster's time at the moment `at`. Nodes that have just started do not know the time
    /// yet, so this function retries for `retry_for`.
    pub(crate) async fn ask(
        client: &Client,
        at: Instant,
        retry_for: Option<Duration>,
    ) -> Result<Self, Failure> {
        let tally = BulkTally::default();
        let mut attempts = Attempts::new(&tally, retry_for.or(Some(WAIT_FOR_TIME)));
        loop {
            if let Err(error) = tools::ring(client).await {
                attempts.again(error.into()).await?;
            } else if let now_ms @ 1.. = tools::time_ms(client) {
                let ms = now_ms.saturating_sub(elapsed_ms(at));
                return Ok(Self { ms, at });
            } else {
                let message = "the nodes have not synchronized with cluster time yet; nothing was \
                    written. A majority of the nodes must be up: check quorate cluster status, \
                    then try again";
                let failure = Failure::new(ErrorCode::Unavailable, message);
                attempts.pause(failure).await?;
                // A status request makes the node compare clocks with all members, so the next
                // attempt may get the time.
                let _ = client.admin().status().await;
            }
        }
    }

    /// Returns the cluster's time, as counted from the start.
    pub(crate) fn now_ms(self) -> u64 {
        self.ms + elapsed_ms(self.at)
    }
}

/// Returns the cluster's time in Unix milliseconds. If the client does not know it, asks for `retry_for`, or
/// without end.
async fn cluster_time_ms(client: &Client, retry_for: Option<Duration>) -> Result<u64, Failure> {
    if let known_ms @ 1.. = tools::time_ms(client) {
        return Ok(known_ms);
    }
    let retry_for = retry_for.or(Some(Duration::MAX));
    Ok(RestoreStart::ask(client, Instant::now(), retry_for)
        .await?
        .now_ms())
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Writes records into a bucket.
#[derive(Clone, Debug)]
pub(crate) struct RecordWriter {
    pub(crate) client: Client,
    pub(crate) batchers: Batchers,
    pub(crate) bucket: BucketInfo,
    pub(crate) policy: ConflictPolicy,
    /// When the restore began. Values that clients write after this time are never replaced.
    pub(crate) began: Option<RestoreStart>,
    /// If set, nothing is written, and the result says what would be done.
    pub(crate) dry_run: bool,
    /// How long the requests for one key are repeated. `None` means without end.
    pub(crate) retry_for: Option<Duration>,
}

/// Repeats a write until its outcome is known. All attempts have the same operation id, so the cluster
/// applies the write once.
macro_rules! send {
    ($batcher:expr, $id:expr, $attempts:expr, $write:expr) => {{
        let id = $id;
        let mut result = $batcher.send(tools::first_attempt($write, id)).await;
        loop {
            match result {
                Ok(_) => break Ok(()),
                Err(failure) => {
                    if let Err(failure) = $attempts.again(failure).await {
                        break Err(failure);
                    }
                }
            }
            result = $batcher.send($write.again(id)).await;
        }
    }};
}

// These modules come after the macro, which they use.
pub(super) mod counter;
mod document;

impl RecordWriter {
    /// Writes a record to the bucket. A client's concurrent write is not lost: it stays as a sibling,
    /// or in a strong bucket causes another read of the key. In a last-write-wins bucket, the client's
    /// write wins, provided that `began` is set.
    pub(crate) async fn run(
        &self,
        record: &BulkRecord,
        tally: &BulkTally,
    ) -> Result<RecordResult, Failure> {
        if record.siblings.len() > 1 && self.bucket.mode != Mode::Siblings {
            return Err(Failure::usage(format!(
                "the record has {} siblings, but bucket {} stores only one value per key",
                record.siblings.len(),
                self.bucket.name
            )));
        }
        if record.has_conflicts() && self.bucket.mode != Mode::Document {
            return Err(Failure::usage(
                "the document has conflicts, which only a bucket in document mode can store; the \
                 key was not changed",
            ));
        }
        let expires = record
            .siblings
            .iter()
            .any(|value| value.expires_at_ms.is_some());
        let now_ms = if expires {
            cluster_time_ms(&self.client, self.retry_for).await?
        } else {
            0
        };
        if record.has_expired(now_ms) {
            return Ok(RecordResult::Expired);
        }
        let mut attempts = Attempts::new(tally, self.retry_for);
        if let (Mode::Counter, [value]) = (self.bucket.mode, &record.siblings[..]) {
            let expiry = counter::CounterExpiry::At(value.expires_at_ms);
            return self
                .set_counter(record, &value.value, expiry, &mut attempts)
                .await;
        }
        if let (Mode::Document, [document]) = (self.bucket.mode, &record.siblings[..]) {
            return self.set_document(record, document, &mut attempts).await;
        }
        // Most keys have no value yet, so try `if_absent` first, which saves a read. A backdated
        // write to a last-write-wins bucket cannot do that: it would lose to a newer tombstone unless
        // it reads its context.
        if !self.dry_run
            && self.dated_ms().is_none()
            && check_limits(&self.bucket, record).is_ok()
            && let [first, others @ ..] = &record.siblings[..]
            && self.begin(record, first, &mut attempts).await?
        {
            self.add(record, others, &mut attempts).await?;
            return Ok(RecordResult::Added);
        }
        loop {
            let mut got = self.read(record, &mut attempts).await?;
            let (mut missing, others) = compare(&got, &record.siblings);
            missing.retain(|value| !value.has_expired(now_ms));
            let keeps = self.policy == ConflictPolicy::Keep || self.was_written_meanwhile(&got);
            let outcome = match (missing.len(), others) {
                (0, 0) => return Ok(RecordResult::Same),
                (_, 0) if !keeps || is_unfinished(&got, record) => RecordResult::Added,
                _ if keeps => return Ok(RecordResult::Kept),
                _ => RecordResult::Replaced,
            };
            check_limits(&self.bucket, record)?;
            if self.dry_run {
                return Ok(outcome);
            }
            let has_values = !got.siblings.is_empty();
            // The old values may be large, and thousands of keys wait for their writes.
            got.siblings.clear();
            if others == 0 && has_values {
                self.add(record, missing, &mut attempts).await?;
                return Ok(outcome);
            }
            if self.replace(record, &got, &mut attempts).await? {
                let others = record.siblings.iter().skip(1);
                self.add(record, others, &mut attempts).await?;
                return Ok(outcome);
            }
        }
    }

    fn was_written_meanwhile(&self, got: &GetReply) -> bool {
        self.began.is_some_and(|began| {
            // The client's estimate of the cluster's time may have been dropped,
            // so also derive the time from the start of the restore.
            let now_ms = tools::time_ms(&self.client).max(began.now_ms());
            // Ignore timestamps that lie far in the future. They come from a wrong clock, and would
            // otherwise keep every restore from replacing the value.
            let meanwhile = began.ms..=now_ms + SKEW_MAX_MS;
            got.siblings
                .iter()
                .any(|live| meanwhile.contains(&live.written_at_ms))
        })
    }

    /// Returns the timestamp for writes to a last-write-wins bucket. Conditional writes are not exact
    /// there, so the restore backdates its writes, and concurrent writes of clients win.
    fn dated_ms(&self) -> Option<u64> {
        let began = self.began.filter(|_| self.bucket.mode == Mode::Lww)?;
        Some(began.ms.saturating_sub(SKEW_MAX_MS))
    }

    /// Returns a new operation id. If the record has siblings, the id ends with the record's
    /// [`mark`], by which a later run recognises a partly written record.
    fn op_id(&self, record: &BulkRecord) -> OpId {
        let id = self.client.op_id();
        if record.siblings.len() < 2 {
            return id;
        }
        let random = xxh3_128(id.as_bytes()).to_be_bytes();
        let mut bytes = *OpId::from_parts(tools::time_ms(&self.client), random).as_bytes();
        bytes[16 - MARK_BYTES..].copy_from_slice(&mark(record));
        OpId::from_bytes(bytes)
    }

    fn put(&self, record: &BulkRecord, sibling: &BulkSibling) -> Put {
        let bucket = self.bucket.name.as_str();
        let put = self
            .client
            .put(bucket, &record.key.key, sibling.value.clone())
            .content_type(sibling.content_type.clone())
            .sort(&record.key.sort);
        // Disable the sloppy quorum, because a fallback node does not know which values the key's
        // replicas have.
        let put = if self.is_strong() {
            put
        } else {
            put.sloppy(false)
        };
        let put = match self.dated_ms() {
            Some(at) => tools::dated(put, at),
            None => put,
        };
        match sibling.expires_at_ms {
            Some(at) => put.expires_at(UNIX_EPOCH + Duration::from_millis(at)),
            None => put.never_expires(),
        }
    }

    fn is_strong(&self) -> bool {
        self.bucket.mode == Mode::Strong
    }

    async fn read(
        &self,
        record: &BulkRecord,
        attempts: &mut Attempts<'_>,
    ) -> Result<GetReply, Failure> {
        loop {
            let get = self
                .client
                .get(self.bucket.name.as_str(), &record.key.key)
                .sort(&record.key.sort);
            let get = if self.is_strong() {
                get
            } else {
                get.pr(self.bucket.r)
            };
            match self.batchers.gets.send(get).await {
                Ok(got) => return Ok(got),
                Err(failure) => attempts.again(failure).await?,
            }
        }
    }

    /// Writes a value if the key has none. Returns false if it has one.
    async fn begin(
        &self,
        record: &BulkRecord,
        sibling: &BulkSibling,
        attempts: &mut Attempts<'_>,
    ) -> Result<bool, Failure> {
        let written = send!(
            self.batchers.puts,
            self.op_id(record),
            attempts,
            self.put(record, sibling).if_absent()
        );
        match written {
            // `TooManySiblings` proves that the key has values, so treat it as a failed `if_absent`.
            Err(failure) if failure.code == ErrorCode::TooManySiblings => Ok(false),
            written => settled(written),
        }
    }

    /// Replaces the versions in `got` with the record's first value, or deletes them if the record
    /// has none. Returns false if a concurrent write has changed a strong key.
    async fn replace(
        &self,
        record: &BulkRecord,
        got: &GetReply,
        attempts: &mut Attempts<'_>,
    ) -> Result<bool, Failure> {
        macro_rules! after {
            ($write:expr) => {{
                let write = $write;
                match (&got.context, got.version) {
                    (_, Some(version)) => write.if_version(version),
                    (context, None) => write.context(&context.clone().map(Context::from_bytes)),
                }
            }};
        }
        let bucket = self.bucket.name.as_str();
        let key = &record.key;
        settled(match record.siblings.first() {
            Some(first) => send!(
                self.batchers.puts,
                self.op_id(record),
                attempts,
                after!(self.put(record, first))
            ),
            None => send!(
                self.batchers.deletes,
                self.op_id(record),
                attempts,
                after!(self.client.delete(bucket, &key.key).sort(&key.sort))
            ),
        })
    }

    /// Writes further values of a record as siblings of the key's current values.
    async fn add<'a>(
        &self,
        record: &BulkRecord,
        siblings: impl IntoIterator<Item = &'a BulkSibling>,
        attempts: &mut Attempts<'_>,
    ) -> Result<(), Failure> {
        for sibling in siblings {
            send!(
                self.batchers.puts,
                self.op_id(record),
                attempts,
                self.put(record, sibling)
            )?;
        }
        Ok(())
    }
}

/// Parses the value of a counter.
pub(crate) fn amount(value: &[u8]) -> Result<i64, ErrorBody> {
    let number = str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        ErrorBody::new(
            ErrorCode::InvalidArgument,
            "the value of a counter must be a 64-bit integer",
        )
    })
}

/// Refuses a record that exceeds the bucket's limits. The nodes would refuse only a later sibling,
/// after the first sibling has already replaced the key's values.
pub(crate) fn check_limits(bucket: &BucketInfo, record: &BulkRecord) -> Result<(), Failure> {
    let sizes = record.siblings.iter().map(|sibling| sibling.value.len());
    let count = sizes.len();
    let mut bytes = sizes.clone().sum::<usize>();
    let mut largest = sizes.max().unwrap_or(0);
    if let (Mode::Document, [document]) = (bucket.mode, &record.siblings[..])
        && let parts @ [_, _, ..] = &document::parts_to_write(&document.value)?[..]
    {
        // Only a bucket with the highest limit has room for the merged parts.
        largest = parts
            .iter()
            .map(Bytes::len)
            .fold(VALUE_BYTES_MAX, usize::max);
        bytes = largest;
    }
    let limits = Limits::default();
    let fits = |max: &u32| count <= *max as usize && bytes <= limits.siblings_bytes(*max);
    // A bulk load writes to hidden contents, which take their settings from the bucket.
    let name = split_contents_name(&bucket.name).map_or(bucket.name.as_str(), |(name, _)| name);
    let needs = |option| {
        format!(
            "it exceeds a limit of the bucket. To raise the limit, run: quorate bucket set {name} \
             --{option}"
        )
    };
    let (code, why) = if largest > VALUE_BYTES_MAX {
        let why = format!("a value of {largest} bytes exceeds the maximum for any bucket");
        (ErrorCode::InvalidArgument, why)
    } else if largest > bucket.value_bytes_max as usize {
        let option = format!("value-bytes-max {largest}");
        (ErrorCode::InvalidArgument, needs(option))
    } else if fits(&bucket.siblings_max.max(1)) {
        return Ok(());
    } else if let Some(max) = (1..=SIBLINGS_MAX).find(fits) {
        let option = format!("siblings-max {max}");
        (ErrorCode::TooManySiblings, needs(option))
    } else {
        let why = format!(
            "{count} siblings with a total of {bytes} bytes exceed the maximum for any bucket"
        );
        (ErrorCode::TooManySiblings, why)
    };
    Err(Failure::new(
        code,
        format!("the key was not changed; {why}"),
    ))
}

/// Returns a short fingerprint (mark) of a record. The operation ids of all its siblings end with it,
/// so that a later run can recognise a partly written record.
fn mark(record: &BulkRecord) -> [u8; MARK_BYTES] {
    let sum = xxh3_64(&record.key.key) ^ record.bytes();
    std::array::from_fn(|at| sum.to_le_bytes()[at])
}

/// True if all values of the key come from an interrupted attempt to write this record. The operation ids
/// show that: a client that wrote the same values would not have put the record's fingerprint in them.
fn is_unfinished(got: &GetReply, record: &BulkRecord) -> bool {
    let mark = mark(record);
    got.siblings.iter().all(|live| live.op_id.ends_with(&mark))
}

/// Turns the result of a conditional write into true if it was applied, and false after a conflict.
fn settled(result: Result<(), Failure>) -> Result<bool, Failure> {
    match result {
        Ok(()) => Ok(true),
        Err(failure) if failure.code == ErrorCode::Conflict => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Returns the wanted values that the key lacks, and the number of its values that are not wanted.
fn compare<'a>(got: &GetReply, wanted: &'a [BulkSibling]) -> (Vec<&'a BulkSibling>, usize) {
    let mut missing: Vec<_> = wanted.iter().collect();
    let mut others = 0;
    for live in &got.siblings {
        let same = missing.iter().position(|sibling| {
            Some(&sibling.value) == live.value.as_ref()
                && sibling.expires_at_ms == live.expires_at_ms
                && sibling.content_type == live.content_type
        });
        match same {
            Some(at) => drop(missing.remove(at)),
            None => others += 1,
        }
    }
    (missing, others)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_wire::Version;

    use super::*;

    #[test]
    fn equal_values_are_matched_one_by_one() {
        let sibling = |value: &'static str| BulkSibling {
            value: value.into(),
            ..BulkSibling::default()
        };
        let live = |values: &[&'static str]| GetReply {
            siblings: values
                .iter()
                .map(|value| Version {
                    value: Some(Bytes::from_static(value.as_bytes())),
                    ..Version::default()
                })
                .collect(),
            context: None,
            asked: 3,
            answered: 3,
            fallbacks: 0,
            version: None,
            share: None,
            digest: None,
        };
        let record = [sibling("a"), sibling("a"), sibling("b")];
        for (values, missing, others) in [
            (&["a", "a", "b"][..], 0, 0),
            (&["b", "a"], 1, 0),
            (&["a", "c"], 2, 1),
            (&[], 3, 0),
        ] {
            let (found, more) = compare(&live(values), &record);
            assert_eq!((found.len(), more), (missing, others), "{values:?}");
        }
    }
}
