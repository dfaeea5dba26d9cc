//! Reads a whole bucket, page by page.
//!
//! A listing includes a key's values if its copies agree, so only the other keys need a get. An
//! incremental backup requests listings without values as long as few keys have changed.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_client::{Client, Error, Get, raw};
use quorate_model::{cursor::ListingCursors, versions::key_listing_digest};
use quorate_wire::{BucketInfo, ErrorCode, GetReply, KeyItem, KeysReply, Name};
use serde::{Deserialize, Serialize};

use super::{
    coverage::{ScanCoverage, UNREACHABLE_TIMEOUT},
    json_line::BulkRecord,
    parallel_listing::ParallelKeyListing,
};
use crate::{
    error::{BulkError, ErrorKind},
    progress_counters::ProgressCounters,
    retry::Backoff,
};

/// How long a read that misses its quorum is retried, unless `--timeout` is given.
const DEFAULT_READ_RETRY_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of concurrent reads.
const CONCURRENT_READS: usize = 128;
/// The maximum number of keys in a page.
const PAGE_KEYS_MAX: u64 = 500;
/// The number of token ranges that are listed concurrently, unless the scan is throttled.
const CONCURRENT_RANGES: usize = 8;
/// An incremental backup requests values with its listing if more than one in this many keys has changed.
const INLINE_VALUES_KEYS_PER_CHANGE: usize = 8;
/// The target size of a page in bytes. The number of keys is estimated from the previous page.
const PAGE_BYTES: u64 = 16 << 20;
/// If a page of at least this size takes longer than [`SLOW_PAGE_TIME`], the link is slow. Further requests
/// would only fill the nodes' memory with responses, so the scan then asks for one small page at a time.
const SLOW_LINK_PAGE_BYTES: u64 = 256 << 10;
const SLOW_PAGE_TIME: Duration = Duration::from_secs(2);
/// 100 %, in thousandths. At this share of the nodes' time, reading a bucket is not throttled at all.
const DUTY_CYCLE_FULL_PERMILLE: u32 = 1_000;
/// The smallest fraction of the time that a throttled backup still reads, in thousandths. It is
/// higher than the minimum for the nodes' own background work, because a person waits for a backup.
const DUTY_CYCLE_MIN_PERMILLE: u32 = 200;
const THROTTLE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// All keys of a bucket with their values, in the order of their tokens.
pub struct BucketScan<'a> {
    reader: ValueReader<'a>,
    /// `None` if the keys come from `known_keys` instead.
    listing: Option<ParallelKeyListing>,
    lists_values: bool,
    is_throttled: bool,
    is_link_slow: bool,
    /// The number of keys in the next page. The first page is small, to learn how long values are.
    page_size: u32,
    base_lookup: Box<BaseBackupLookup<'a>>,
    /// The keys to scan, if the caller supplies them instead of a listing.
    known_keys: Option<Box<PrelistedKeys<'a>>>,
}

/// The items of a listing, each with the cursor that follows it.
type PrelistedKeys<'a> = dyn Iterator<Item = (KeyItem, Bytes)> + Send + 'a;

/// Looks up the digest and size of a key's values in an earlier backup. Call it with keys in order.
type BaseBackupLookup<'a> = dyn FnMut(&Name) -> Option<ValueSummary> + Send + 'a;

/// A summary of a key's values, from which an incremental backup sees whether the key has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ValueSummary {
    /// The digest of the key's versions, as a listing reports it.
    pub(crate) digest: u64,
    pub(crate) siblings: u64,
    /// The total size of the key and its values in bytes.
    pub(crate) bytes: u64,
}

/// Reads the values of keys.
struct ValueReader<'a> {
    client: &'a Client,
    bucket: &'a str,
    coverage: ScanCoverage,
    is_paced: bool,
    retry_for: Duration,
    tally: &'a ProgressCounters,
}

/// One page of a bucket's keys, with the values that were read for them.
#[derive(Debug, Default)]
pub struct ValuePage {
    /// The keys that were read.
    pub records: Vec<BulkRecord>,
    /// A summary of every key of the page in order, including the unchanged keys that were not read.
    pub(crate) summaries: Vec<(Name, ValueSummary)>,
    /// The keys that no replica can read, and why.
    pub corrupt: Vec<(Name, BulkError)>,
    /// Why this page or an earlier one may lack acknowledged writes.
    pub gap: Option<String>,
    /// Where the next page begins.
    pub(crate) cursor: Option<Bytes>,
    /// The fraction of the time that the busiest node can spare for background reads, in thousandths.
    time_share: u32,
}

impl<'a> BucketScan<'a> {
    /// Starts at the first key. Waits for unreachable nodes, and retries a failed read, for `retry_for`.
    pub async fn start(
        client: &'a Client,
        bucket: &'a BucketInfo,
        retry_for: Option<Duration>,
        tally: &'a ProgressCounters,
    ) -> Result<Self, BulkError> {
        let coverage =
            ScanCoverage::plan(client, bucket, retry_for.unwrap_or(UNREACHABLE_TIMEOUT)).await?;
        let seed = raw::ring(client).await?.ring.seed();
        Self::new(client, bucket, seed, coverage, retry_for, Bytes::new(), tally)
    }

    /// Starts after `cursor`, which is empty or comes from an earlier page. A read that fails is retried for
    /// `retry_for`. `seed` is the ring's hash seed.
    pub(crate) fn new(
        client: &'a Client,
        bucket: &'a BucketInfo,
        seed: u32,
        coverage: ScanCoverage,
        retry_for: Option<Duration>,
        cursor: Bytes,
        tally: &'a ProgressCounters,
    ) -> Result<Self, BulkError> {
        let reader = ValueReader {
            client,
            bucket: &bucket.name,
            coverage,
            is_paced: false,
            retry_for: retry_for.unwrap_or(DEFAULT_READ_RETRY_TIMEOUT),
            tally,
        };
        let cursors = listing_cursors(seed, bucket)?;
        Ok(Self {
            reader,
            listing: Some(ParallelKeyListing::new(cursors, cursor)),
            lists_values: true,
            is_throttled: false,
            is_link_slow: false,
            page_size: 16,
            base_lookup: Box::new(|_| None),
            known_keys: None,
        })
    }

    /// Makes the reader slow down while the nodes are busy with other clients.
    pub(crate) const fn with_throttling(mut self) -> Self {
        self.reader.is_paced = true;
        self
    }

    /// Makes the reader skip the keys whose digest is the same as in `base_lookup`.
    pub(crate) fn skip_unchanged(mut self, base_lookup: Box<BaseBackupLookup<'a>>) -> Self {
        self.base_lookup = base_lookup;
        self.lists_values = false;
        self
    }

    /// Scans the given keys instead of listing the bucket.
    pub(crate) fn with_prelisted_keys(mut self, known: Box<PrelistedKeys<'a>>) -> Self {
        self.listing = None;
        self.known_keys = Some(known);
        self
    }

    /// Returns the next page of the known keys. The last one is empty.
    fn next_prelisted_page(&mut self) -> Option<KeysReply> {
        let (items, mut cursors): (Vec<_>, Vec<_>) =
            self.known_keys.as_mut()?.take(self.page_size as usize).unzip();
        self.known_keys.take_if(|_| items.is_empty());
        Some(KeysReply { items, cursor: cursors.pop(), background_share: None })
    }

    async fn next_key_page(&mut self) -> Result<Option<KeysReply>, BulkError> {
        let Some(listing) = &mut self.listing else {
            return Ok(self.next_prelisted_page());
        };
        let reader = &mut self.reader;
        let mut keys = reader.client.bucket(reader.bucket).keys();
        if reader.is_paced {
            keys = raw::background_listing(keys);
        }
        if self.lists_values {
            keys = raw::with_values(keys);
        }
        let concurrency =
            if self.is_throttled || self.is_link_slow { 1 } else { CONCURRENT_RANGES };
        let mut backoff = reader.backoff();
        reader.coverage.on_progress();
        loop {
            let keys = reader.coverage.apply_to_listing(keys.clone());
            let failure = match listing.next(&keys, self.page_size, concurrency).await {
                Err(failure) => failure,
                page => return page,
            };
            if reader.coverage.on_error(failure, &mut backoff).await? {
                listing.discard_requests();
                backoff = reader.backoff();
            }
        }
    }

    /// Returns the next page, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<ValuePage>, BulkError> {
        let began = Instant::now();
        let Some(page) = self.next_key_page().await? else {
            return Ok(None);
        };
        let unchanged = page.items.iter().map(|item| {
            (self.base_lookup)(&item.name()).filter(|summary| Some(summary.digest) == item.digest)
        });
        let unchanged = unchanged.collect();
        let read = self.reader.read_page_values(page, unchanged).await?;
        self.is_throttled = read.time_share < DUTY_CYCLE_FULL_PERMILLE;
        let bytes: u64 = read.summaries.iter().map(|(_, summary)| summary.bytes).sum();
        if bytes >= SLOW_LINK_PAGE_BYTES {
            self.is_link_slow = began.elapsed() > SLOW_PAGE_TIME;
        }
        if let Some(each) = bytes.checked_div(read.summaries.len() as u64) {
            self.lists_values =
                read.records.len() * INLINE_VALUES_KEYS_PER_CHANGE > read.summaries.len();
            let page_bytes = if self.is_link_slow { 4 * SLOW_LINK_PAGE_BYTES } else { PAGE_BYTES };
            let limit = (page_bytes / each.max(1)).min(PAGE_KEYS_MAX);
            // Other clients' requests may queue behind a whole page, so pages shrink when nodes are
            // busy.
            self.page_size = (u32::try_from(limit).unwrap_or(1) * read.time_share
                / DUTY_CYCLE_FULL_PERMILLE)
                .max(1);
        }
        if self.is_throttled {
            let pause =
                began.elapsed() * (DUTY_CYCLE_FULL_PERMILLE - read.time_share) / read.time_share;
            tokio::time::sleep(pause.min(THROTTLE_PAUSE_MAX)).await;
        }
        Ok(Some(read))
    }
}

impl<'a> ValueReader<'a> {
    fn backoff(&self) -> Backoff<'a> {
        Backoff::new(self.tally, Some(self.retry_for))
    }

    fn build_get(&self, Name { key, sort }: Name) -> Get {
        let mut get =
            self.coverage.apply_to_get(self.client.bucket(self.bucket).get(key).sort(sort));
        if self.is_paced {
            get = raw::background_get(get);
        }
        get
    }

    /// Reads the items with the indexes in `pending`. Returns the result for each index.
    async fn fetch_missing_values(
        &mut self,
        items: &[KeyItem],
        mut pending: Vec<usize>,
    ) -> Result<BTreeMap<usize, Result<GetReply, Error>>, BulkError> {
        let mut backoff = self.backoff();
        let mut results = BTreeMap::new();
        let mut is_retry = false;
        self.coverage.on_progress();
        while !pending.is_empty() {
            let mut failed = Vec::new();
            for batch in pending.chunks(CONCURRENT_READS) {
                let gets = batch.iter().map(|at| self.build_get(items[*at].name()));
                // A very large key can need more than the usual timeout.
                let gets = gets
                    .map(|get| if is_retry { get.timeout(self.retry_for) } else { get })
                    .collect();
                let responses = raw::get_many(gets).await;
                for (&at, result) in batch.iter().zip(responses) {
                    match result {
                        Err(error) if is_transient(&error) => failed.push((at, error)),
                        result => drop(results.insert(at, result)),
                    }
                }
            }
            if failed.len() < pending.len() {
                // The time limit is for a lack of progress, and not for the transfer of the whole page.
                backoff = self.backoff();
                self.coverage.on_progress();
            }
            if let Some(error) = failed.last().map(|(_, error)| error.clone()) {
                match self.coverage.on_error(error.into(), &mut backoff).await {
                    Ok(false) => {}
                    Ok(true) => backoff = self.backoff(),
                    // Retries are exhausted. A key without a digest in the listing has corrupt copies, so
                    // report it and continue. The failure of any other key ends the command.
                    Err(failure) if failed.iter().any(|(at, _)| items[*at].digest.is_some()) => {
                        return Err(failure);
                    }
                    Err(_) => results.extend(failed.drain(..).map(|(at, error)| (at, Err(error)))),
                }
            }
            is_retry = true;
            pending = failed.into_iter().map(|(at, _)| at).collect();
        }
        Ok(results)
    }

    async fn read_page_values(
        &mut self,
        page: KeysReply,
        unchanged: Vec<Option<ValueSummary>>,
    ) -> Result<ValuePage, BulkError> {
        let pending = (0..page.items.len())
            .filter(|at| unchanged[*at].is_none() && page.items[*at].values.is_none())
            .collect();
        let mut results = self.fetch_missing_values(&page.items, pending).await?;
        let shares = results.values().flatten().filter_map(|got| got.background_share);
        let mut read = ValuePage {
            time_share: shares
                .chain(page.background_share)
                .fold(DUTY_CYCLE_FULL_PERMILLE, u32::min)
                .max(DUTY_CYCLE_MIN_PERMILLE),
            gap: self.coverage.gap.clone(),
            cursor: page.cursor,
            ..ValuePage::default()
        };
        for (at, item) in page.items.into_iter().enumerate() {
            let key = Name::new(item.key, item.sort);
            if let Some(summary) = unchanged[at] {
                read.summaries.push((key, summary));
                continue;
            }
            let siblings = match results.remove(&at) {
                Some(result) => result.map(|got| got.siblings),
                None => Ok(item.values.unwrap_or_default().siblings),
            };
            match siblings {
                // A key may have been deleted after it was listed.
                Ok(siblings) if siblings.is_empty() => {}
                Ok(siblings) => {
                    // Compute the key's digest from the values just read. The digest in the listing
                    // may describe another state of the key, and the next incremental backup would
                    // then skip a change.
                    let digest = key_listing_digest(&siblings);
                    let record = BulkRecord::new(key.clone(), siblings);
                    let summary = ValueSummary {
                        digest,
                        siblings: record.siblings.len() as u64,
                        bytes: record.size_bytes(),
                    };
                    read.summaries.push((key, summary));
                    read.records.push(record);
                }
                // Report an unreadable or oversized key, and continue with the other keys.
                Err(error)
                    if is_transient(&error)
                        || matches!(
                            error.code(),
                            ErrorCode::Internal | ErrorCode::InvalidArgument
                        ) =>
                {
                    read.corrupt.push((key, error.into()));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.tally.add_done(read.summaries.len() as u64);
        Ok(read)
    }
}

/// Fails if the settings lack the bucket's id, since any default would name another bucket.
pub(crate) fn listing_cursors(seed: u32, bucket: &BucketInfo) -> Result<ListingCursors, BulkError> {
    let message = "the node sent an unexpected type of response; please report this as a bug";
    ListingCursors::new(seed, bucket).ok_or_else(|| BulkError::new(ErrorKind::Internal, message))
}

/// Fails with `unknown_bucket` if the bucket was dropped, even if a new bucket has its name now.
pub async fn check_bucket_not_dropped(
    client: &Client,
    bucket: &BucketInfo,
) -> Result<(), BulkError> {
    let now = client.admin().bucket(&bucket.name).await?;
    // A swap followed by a rollback keeps the bucket id, but changes `feed_starts`.
    let is_rolled_back =
        now.name == bucket.name && now.loads.is_some() && now.feed_starts != bucket.feed_starts;
    if !is_rolled_back && now.id.zip(bucket.id).is_none_or(|(now, then)| now == then) {
        return Ok(());
    }
    let message = format!(
        "bucket {} was swapped, or dropped and recreated, while it was being read; repeat the \
         command",
        bucket.name
    );
    Err(BulkError::new(ErrorKind::NoBucket, message))
}

fn is_transient(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Overloaded)
}
