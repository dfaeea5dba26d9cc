//! Reads a whole bucket, page by page.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_client::{Client, Cursor, Error, Keys, tools};
use quorate_core::model::versions::listed_digest;
use quorate_wire::{BucketInfo, ErrorCode, GetReply, KeyItem, KeysReply, Name};
use serde::{Deserialize, Serialize};

use super::line::BulkRecord;
use crate::cli::{
    bulk::{retry::Attempts, tally::BulkTally},
    failure::Failure,
};

/// How long a read is repeated while too few replicas answer, unless `--timeout` is given.
const RETRY_FOR: Duration = Duration::from_mins(1);
/// The number of concurrent reads.
const READS: usize = 128;
/// The maximum number of keys in a page.
const KEYS: u64 = 1_000;
/// The target size of a page in bytes. The number of keys is estimated from the previous page.
const BYTES: u64 = 16 << 20;
/// 100 %, in thousandths. At this share of the nodes' time, reading a bucket is not throttled at all.
const SHARE_ALL: u32 = 1_000;
/// The smallest fraction of the time that a throttled backup still reads, in thousandths. It is
/// higher than the minimum for the nodes' own background work, because a person waits for a backup.
const SHARE_LEAST: u32 = 200;
const REST_MAX: Duration = Duration::from_secs(2);

/// All keys of a bucket with their values, in the order of their tokens. While one page is read,
/// the next one is listed.
pub(crate) struct Pages<'a> {
    reader: ValueReader<'a>,
    /// The request for the next page of the key listing; `None` after the last page.
    keys: Option<Keys>,
    next: Option<KeysReply>,
    /// The number of keys in the next page. The first page is small, to learn how long values are.
    most: u32,
    earlier: Box<Earlier<'a>>,
    /// The keys, if they are known without a listing.
    known: Option<Box<KnownKeys<'a>>>,
}

/// The items of a listing, each with the cursor that follows it.
type KnownKeys<'a> = dyn Iterator<Item = (KeyItem, Bytes)> + Send + 'a;

/// Looks up the digest and size of a key's values in an earlier backup. Call it with keys in order.
type Earlier<'a> = dyn FnMut(&Name) -> Option<Outline> + Send + 'a;

/// A summary of a key's values, from which an incremental backup sees whether the key has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outline {
    /// The digest of the key's versions, as a listing reports it.
    pub(crate) digest: u64,
    pub(crate) siblings: u64,
    /// The total size of the key and its values in bytes.
    pub(crate) bytes: u64,
}

/// Reads the values of keys.
#[derive(Clone, Copy)]
struct ValueReader<'a> {
    client: &'a Client,
    bucket: &'a str,
    r: Option<u8>,
    is_paced: bool,
    retry_for: Duration,
    tally: &'a BulkTally,
}

/// One page of a bucket's keys, with the values that were read for them.
#[derive(Debug, Default)]
pub(crate) struct ValuePage {
    pub(crate) records: Vec<BulkRecord>,
    /// A summary of every key of the page in order, including the unchanged keys that were not read.
    pub(crate) outlines: Vec<(Name, Outline)>,
    /// The keys that no replica can read, and why.
    pub(crate) damaged: Vec<(Name, Failure)>,
    /// Where the next page begins.
    pub(crate) cursor: Option<Bytes>,
    /// The fraction of the time that the busiest node can spare for background reads, in thousandths.
    share: u32,
}

impl<'a> Pages<'a> {
    /// Starts after `cursor`, which is empty or comes from an earlier page. Reads wait for `r`
    /// replicas, by default the bucket's r. A read that too few replicas answer is repeated for
    /// `retry_for`.
    pub(crate) fn new(
        client: &'a Client,
        bucket: &'a str,
        r: Option<u8>,
        retry_for: Option<Duration>,
        cursor: Bytes,
        tally: &'a BulkTally,
    ) -> Self {
        let reader = ValueReader {
            client,
            bucket,
            r,
            is_paced: false,
            retry_for: retry_for.unwrap_or(RETRY_FOR),
            tally,
        };
        let keys = client
            .bucket(bucket)
            .keys()
            .after(&Cursor::from_bytes(cursor));
        Self {
            reader,
            keys: Some(match r {
                Some(r) => keys.r(r),
                None => keys,
            }),
            next: None,
            most: 16,
            earlier: Box::new(|_| None),
            known: None,
        }
    }

    /// Makes the reader slow down while the nodes are busy with other clients.
    pub(crate) const fn paced(mut self) -> Self {
        self.reader.is_paced = true;
        self
    }

    /// Makes the reader skip the keys whose digest is the same as in `earlier`.
    pub(crate) fn since(mut self, earlier: Box<Earlier<'a>>) -> Self {
        self.earlier = earlier;
        self
    }

    /// Takes these keys instead of a listing.
    pub(crate) fn listed(mut self, known: Box<KnownKeys<'a>>) -> Self {
        self.keys = None;
        self.known = Some(known);
        self
    }

    /// Returns the next page of the known keys. The last one is empty.
    fn next_known(&mut self) -> Option<KeysReply> {
        let (items, mut cursors): (Vec<_>, Vec<_>) =
            self.known.as_mut()?.take(self.most as usize).unzip();
        self.known.take_if(|_| items.is_empty());
        Some(KeysReply {
            items,
            cursor: cursors.pop(),
        })
    }

    /// Returns the next page, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<ValuePage>, Failure> {
        let is_listed = self.known.is_none();
        let page = match self.next.take().or_else(|| self.next_known()) {
            Some(page) => page,
            None => match list(&mut self.keys, self.most, self.reader.attempts()).await? {
                Some(page) => page,
                None => return Ok(None),
            },
        };
        let unchanged = page.items.iter().map(|item| {
            (self.earlier)(&item.name()).filter(|outline| Some(outline.digest) == item.digest)
        });
        let mut unchanged: Vec<_> = unchanged.collect();
        // Read the first key of each page even if it is unchanged: throttling needs the nodes' load,
        // which only answers to reads report.
        if let Some(first) = unchanged.first_mut().filter(|_| is_listed) {
            *first = None;
        }
        let began = Instant::now();
        let listed = list(&mut self.keys, self.most, self.reader.attempts());
        let read = self.reader.read(page, unchanged);
        let (listed, read) = tokio::join!(listed, read);
        self.next = listed?;
        let read = read?;
        let bytes: u64 = read.outlines.iter().map(|(_, outline)| outline.bytes).sum();
        if let Some(each) = bytes.checked_div(read.outlines.len() as u64) {
            let most = (BYTES / each.max(1)).min(KEYS);
            // Other clients' requests may queue behind a whole page, so pages shrink when nodes are
            // busy.
            self.most = (u32::try_from(most).unwrap_or(1) * read.share / SHARE_ALL).max(1);
        }
        if read.share < SHARE_ALL {
            let rest = began.elapsed() * (SHARE_ALL - read.share) / read.share;
            tokio::time::sleep(rest.min(REST_MAX)).await;
        }
        Ok(Some(read))
    }
}

impl<'a> ValueReader<'a> {
    fn attempts(self) -> Attempts<'a> {
        Attempts::new(self.tally, Some(self.retry_for))
    }

    /// Reads one key, and returns the result together with `at`, the key's index in its page.
    async fn get(self, at: usize, Name { key, sort }: Name) -> (usize, Result<GetReply, Error>) {
        let mut get = self.client.get(self.bucket, key).sort(sort);
        if let Some(r) = self.r {
            get = get.r(r);
        }
        if self.is_paced {
            get = tools::background(get);
        }
        (at, tools::get(get).await)
    }

    async fn read(
        self,
        page: KeysReply,
        unchanged: Vec<Option<Outline>>,
    ) -> Result<ValuePage, Failure> {
        let mut attempts = self.attempts();
        let mut results: Vec<Option<Result<GetReply, Error>>> = vec![None; page.items.len()];
        loop {
            let open = results.iter().enumerate();
            let open: Vec<usize> = open
                .filter(|(at, result)| result.is_none() && unchanged[*at].is_none())
                .map(|(at, _)| at)
                .collect();
            if open.is_empty() {
                break;
            }
            let reads = stream::iter(open).map(|at| self.get(at, page.items[at].name()));
            let answers: Vec<_> = reads.buffer_unordered(READS).collect().await;
            let mut failed = Vec::new();
            for (at, result) in answers {
                match result {
                    Err(error) if is_transient(&error) => failed.push((at, error)),
                    result => results[at] = Some(result),
                }
            }
            if let Some((_, error)) = failed.last()
                && let Err(failure) = attempts.again(error.clone().into()).await
            {
                // The retries are used up. If the listing had no digest for any failed key, their
                // copies are damaged: report them and go on. Any other failure ends the command.
                if failed
                    .iter()
                    .any(|(at, _)| page.items[*at].digest.is_some())
                {
                    return Err(failure);
                }
                for (at, error) in failed {
                    results[at] = Some(Err(error));
                }
            }
        }
        let shares = results
            .iter()
            .flatten()
            .flatten()
            .filter_map(|got| got.share);
        let mut read = ValuePage {
            share: shares.fold(SHARE_ALL, u32::min).max(SHARE_LEAST),
            cursor: page.cursor,
            ..ValuePage::default()
        };
        for ((item, result), unchanged) in page.items.iter().zip(results).zip(unchanged) {
            let key = item.name();
            let Some(result) = result else {
                read.outlines
                    .extend(unchanged.map(|outline| (key, outline)));
                continue;
            };
            match result {
                // A key may have been deleted after it was listed.
                Ok(got) if got.siblings.is_empty() => {}
                Ok(got) => {
                    // Compute the key's digest from the values just read. The digest in the listing
                    // may describe another state of the key, and the next incremental backup would
                    // then skip a change.
                    let digest = listed_digest(&got.siblings);
                    let record = BulkRecord::new(key.clone(), got.siblings);
                    let outline = Outline {
                        digest,
                        siblings: record.siblings.len() as u64,
                        bytes: record.bytes(),
                    };
                    read.outlines.push((key, outline));
                    read.records.push(record);
                }
                Err(error) if is_transient(&error) || error.code() == ErrorCode::Internal => {
                    read.damaged.push((key, error.into()));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.tally.done(read.outlines.len() as u64);
        Ok(read)
    }
}

/// Fails with `unknown_bucket` if the bucket was dropped, even if a new bucket has its name now.
pub(crate) async fn still_exists(client: &Client, bucket: &BucketInfo) -> Result<(), Failure> {
    let ids = client.admin().bucket(&bucket.name).await?.id.zip(bucket.id);
    if ids.is_none_or(|(now, then)| now == then) {
        return Ok(());
    }
    let message = format!(
        "bucket {} was dropped and created again meanwhile; repeat the command",
        bucket.name
    );
    Err(Failure::new(ErrorCode::UnknownBucket, message))
}

async fn list(
    keys: &mut Option<Keys>,
    most: u32,
    mut attempts: Attempts<'_>,
) -> Result<Option<KeysReply>, Failure> {
    let Some(rest) = keys.clone().map(|rest| rest.limit(most.into())) else {
        return Ok(None);
    };
    loop {
        match tools::page(&rest).await {
            Ok(page) => {
                let cursor = page.cursor.clone().map(Cursor::from_bytes);
                *keys = cursor.map(|cursor| rest.after(&cursor));
                return Ok(Some(page));
            }
            Err(error) => attempts.again(error.into()).await?,
        }
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Overloaded)
}
