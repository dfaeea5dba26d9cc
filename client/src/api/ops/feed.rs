//! The change feed of a bucket.

use std::{convert::Infallible, fmt, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, stream};
use quorate_wire::{ErrorCode, FeedPart, FeedReply, FeedRequest, QueryItem, Request, Response};

use super::{
    CommonOpFields,
    list_keys::PAGE_ITEMS_MAX,
    long_poll::{RETRY_PAUSE, long_poll_timeouts},
};
use crate::{
    api::sibling::Sibling,
    contexts_and_ids::{Context, Cursor},
    error::{Error, Result, Retry},
    policy::retry::Backoff,
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// The present state of a key or item that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The sort key. It is empty unless the bucket is sorted.
    pub sort: Bytes,
    /// The values; empty if the key is deleted. Expired values remain until a later change removes them.
    pub siblings: Vec<Sibling>,
    /// The context for the next write of this key.
    pub context: Option<Context>,
    /// In strong buckets: the key's [version](crate::Got::version).
    pub version: Option<u64>,
}

/// A page of a feed. Apply its changes, and then save its cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeedPage {
    /// The changed keys, unordered and distinct. Later pages may repeat a key's state, but never an older
    /// one.
    pub changes: Vec<Change>,
    /// The position from which to resume the feed. It is valid on any node.
    pub cursor: Cursor,
    /// True if this page completes the initial snapshot of the bucket.
    pub snapshot_ends: bool,
    /// True if the feed has caught up with all writes that a majority acknowledged before the request.
    pub current: bool,
    /// The nodes that did not respond.
    pub silent: Vec<String>,
    /// True if the feed cannot catch up on this node, because the node cannot read some key from a majority
    /// of its replicas. The next page comes from another node.
    pub stalled: bool,
}

/// A copy of a bucket that [`Feed::mirror`] keeps up to date, such as a table or a search index.
pub trait Sink {
    /// The error type for failures of both the sink and the feed.
    type Error: From<Error>;

    /// Called when a snapshot begins. Must mark all existing rows as stale.
    fn begin(&mut self) -> impl Future<Output = Result<(), Self::Error>>;
    /// Must write each changed row and clear its stale mark, or delete the row if it has no siblings.
    fn apply(&mut self, changes: &[Change]) -> impl Future<Output = Result<(), Self::Error>>;
    /// Called when the snapshot is complete. Must delete the rows that are still marked as stale.
    fn sweep(&mut self) -> impl Future<Output = Result<(), Self::Error>>;
    /// Must persist the cursor, or delete it if `None`, after making the effects of all earlier calls
    /// durable.
    fn save(&mut self, cursor: Option<&Cursor>) -> impl Future<Output = Result<(), Self::Error>>;
}

/// Follows a bucket, from [`Bucket::feed`](crate::Bucket::feed): first a snapshot, then its changes.
///
/// A consumer either converges to the bucket's exact state, or gets [`Resync`](ErrorCode::Resync). The feed
/// delivers states rather than writes, so several quick writes to a key may appear as one change.
#[derive(Clone)]
#[must_use = "nothing is read until `next`, `stream` or `mirror` asks for pages"]
pub struct Feed {
    scope: CommonOpFields,
    request: FeedRequest,
    wait: Duration,
    /// The number of trailing entries in `request.digests` that came from the last page.
    last_page_digests: usize,
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").field("bucket", &self.scope.bucket).finish_non_exhaustive()
    }
}

impl Feed {
    pub(crate) fn new(mut scope: CommonOpFields) -> Self {
        scope.client.outlasts_transfers = true;
        let request = FeedRequest {
            bucket: scope.bucket.clone(),
            limit: PAGE_ITEMS_MAX,
            ..FeedRequest::default()
        };
        Self { scope, request, wait: Duration::MAX, last_page_digests: 0 }
    }

    /// Resumes from a saved cursor, or starts from the beginning if `None`.
    pub fn cursor(mut self, saved: Option<&Cursor>) -> Self {
        self.request.cursor = saved.map_or_default(|cursor| cursor.as_bytes().clone());
        self.request.digests.clear();
        self.last_page_digests = 0;
        self
    }

    /// Skips the initial snapshot, and starts when the first page is read. Ignored when resuming from a
    /// cursor.
    pub const fn from_now(mut self) -> Self {
        self.request.from_now = true;
        self
    }

    /// Follows only part `number` (from 1) of `of` equal key ranges. A key's items are all in one part. A
    /// saved cursor also works for subranges: the cursor of part 1 of 2 can resume parts 1 and 2 of 4.
    pub const fn part(mut self, number: u32, of: u32) -> Self {
        self.request.part = Some(FeedPart { number, of });
        self
    }

    /// Limits the changes in a page: 1 to 1,000, which is the default. A page also ends after about 1 MiB.
    pub const fn limit(mut self, limit: u32) -> Self {
        self.request.limit = limit;
        self
    }

    /// Sets how long a page waits if nothing has changed: at most 5 seconds, which is the default.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Returns the next page, which may be empty. After an error, the next call tries again.
    ///
    /// # Errors
    ///
    /// - [`Resync`](ErrorCode::Resync): changes may be missing. Discard the saved cursor, and mark your copy
    ///   as stale. The next call begins a snapshot.
    /// - [`Unavailable`](ErrorCode::Unavailable): some key lacks a majority of its replicas on the nodes that
    ///   were asked. The next call asks others.
    /// - The errors of [every operation](Error#errors-of-every-operation). A bucket without a feed, and a
    ///   cursor of another bucket, are invalid.
    pub async fn next(&mut self) -> Result<FeedPage> {
        let reply = self.fetch_raw_page().await?;
        let change = |item: QueryItem| Change {
            key: item.key,
            sort: item.sort,
            siblings: item.siblings.into_iter().filter_map(Sibling::from_version).collect(),
            context: (!item.context.is_empty()).then(|| Context::from_bytes(item.context)),
            version: item.version,
        };
        Ok(FeedPage {
            changes: reply.changes.into_iter().map(change).collect(),
            cursor: Cursor::from_bytes(reply.cursor),
            snapshot_ends: reply.snapshot_ends,
            current: reply.current,
            silent: reply.unresponsive,
            stalled: reply.stalled,
        })
    }

    /// Like [`next`](Self::next), but retries while nodes are down or overloaded.
    async fn next_with_retries(&mut self) -> Result<FeedPage> {
        let mut backoff = Backoff::new(self.scope.client.pool.next_rng_seed());
        loop {
            match self.next().await {
                Err(error) if error.retry() == Retry::AfterPause => {
                    tokio::time::sleep(RETRY_PAUSE + backoff.next_delay()).await;
                }
                page => return page,
            }
        }
    }

    /// Returns the pages as a stream, which retries transient errors and ends after any other error.
    pub fn stream(self) -> impl Stream<Item = Result<FeedPage>> + Send + Unpin + 'static {
        Box::pin(stream::try_unfold(self, async |mut feed: Self| {
            Ok(Some((feed.next_with_retries().await?, feed)))
        }))
    }

    /// Keeps `sink` in sync with the bucket indefinitely. The order of the calls to the sink is crash-safe.
    /// After [`Resync`](ErrorCode::Resync), a new snapshot starts automatically.
    ///
    /// # Errors
    ///
    /// Any error from the sink, and any non-transient error from [`next`](Self::next).
    pub async fn mirror<S: Sink>(mut self, sink: &mut S) -> Result<Infallible, S::Error> {
        loop {
            if self.request.cursor.is_empty() && !self.request.from_now {
                sink.save(None).await?;
                sink.begin().await?;
            }
            let page = match self.next_with_retries().await {
                Err(error) if error.code() == ErrorCode::Resync => continue,
                page => page?,
            };
            if !page.changes.is_empty() {
                sink.apply(&page.changes).await?;
            }
            if page.snapshot_ends {
                sink.sweep().await?;
            }
            sink.save(Some(&page.cursor)).await?;
        }
    }

    pub(crate) async fn fetch_raw_page(&mut self) -> Result<FeedReply> {
        let longest = Duration::from_millis(quorate_wire::feed::WAIT_MS_MAX.into());
        let (wait_ms, timeout) = long_poll_timeouts(&self.scope, self.wait.min(longest));
        let mut request = Request::Feed(FeedRequest { wait_ms, ..self.request.clone() });
        let result = self
            .scope
            .client
            .admit_and_send_request(&mut request, Idempotency::Read, timeout)
            .await;
        if result.as_ref().is_err_and(|error| error.code == ErrorCode::Resync) {
            *self = self.clone().cursor(None);
            self.request.from_now = false;
        }
        let response = result.map_err(Error::from_failed_read)?;
        let Response::Feed(reply) = response else {
            return Err(Error::from_failed_read(unexpected_response_error(&response)));
        };
        self.request.cursor = reply.cursor.clone();
        // Every replica logs each write. The digests of the last two pages let the node skip the duplicates.
        if !reply.digests.is_empty() {
            let digests = &mut self.request.digests;
            digests.drain(..digests.len() - self.last_page_digests);
            digests.extend(&reply.digests);
            self.last_page_digests = reply.digests.len();
        }
        Ok(reply)
    }
}
