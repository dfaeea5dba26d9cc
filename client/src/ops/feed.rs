//! The change feed of a bucket.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, stream};
use quorate_wire::{ErrorCode, FeedPart, FeedReply, FeedRequest, QueryItem, Request, Response};

use super::{
    OpScope,
    keys::PAGE_ITEMS_MAX,
    long_poll::{RETRY_PAUSE, wait_and_timeout},
};
use crate::{
    attempts::{Idempotency, unexpected_response},
    error::{Error, Result, Retry},
    ids::{Context, Cursor},
    retry::Backoff,
    sibling::Sibling,
};

/// The present state of a key or item that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The sort key. It is empty unless the bucket is sorted.
    pub sort: Bytes,
    /// The values; none if the key is deleted. An expired value is there until a later change removes it.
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
    /// Each key at most once, in no particular order. A state may come again, but never an older one.
    pub changes: Vec<Change>,
    /// Where the feed goes on, through any node.
    pub cursor: Cursor,
    /// True for the one page with which the snapshot has shown every key.
    pub snapshot_ends: bool,
    /// True if no write is missing that a majority of its replicas had acknowledged before the request.
    pub current: bool,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
    /// True if the node cannot read some key from a majority of its replicas, so that the feed cannot become
    /// current there. The next page comes from another node.
    pub stalled: bool,
}

/// A copy of a bucket that [`Feed::mirror`] keeps up to date, such as a table or a search index.
pub trait Sink {
    /// What can go wrong, with the copy or with the feed.
    type Error: From<Error>;

    /// A snapshot begins: marks all rows as old.
    fn begin(&mut self) -> impl Future<Output = Result<(), Self::Error>>;
    /// Writes the rows of these changes, which are then no longer old, and deletes those without siblings.
    fn apply(&mut self, changes: &[Change]) -> impl Future<Output = Result<(), Self::Error>>;
    /// The snapshot has ended: deletes the rows that are still old.
    fn sweep(&mut self) -> impl Future<Output = Result<(), Self::Error>>;
    /// Stores the cursor for the next start, or with `None` discards it. All earlier calls must be durable
    /// before that.
    fn save(&mut self, cursor: Option<&Cursor>) -> impl Future<Output = Result<(), Self::Error>>;
}

/// Follows a bucket, from [`Bucket::feed`](crate::Bucket::feed): first a snapshot, then its changes.
///
/// A consumer ends with exactly the bucket's state, or gets [`Resync`](ErrorCode::Resync). It sees states,
/// not writes: several quick writes of a key may be one change.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `next`, `stream` or `mirror` asks for pages"]
pub struct Feed {
    scope: OpScope,
    request: FeedRequest,
    wait: Duration,
    /// How many of the request's digests are of the last page.
    last_page_digests: usize,
}

impl Feed {
    pub(crate) fn new(scope: OpScope) -> Self {
        let request = FeedRequest {
            bucket: scope.bucket.clone(),
            limit: PAGE_ITEMS_MAX,
            ..FeedRequest::default()
        };
        Self {
            scope,
            request,
            wait: Duration::MAX,
            last_page_digests: 0,
        }
    }

    /// Goes on from a saved cursor. With `None`, the feed begins.
    pub fn cursor(mut self, saved: Option<&Cursor>) -> Self {
        self.request.cursor = saved
            .map(|cursor| cursor.as_bytes().clone())
            .unwrap_or_default();
        self.request.digests.clear();
        self.last_page_digests = 0;
        self
    }

    /// Without a cursor, leaves out the snapshot. *Now* is when the first page is read.
    pub const fn from_now(mut self) -> Self {
        self.request.from_now = true;
        self
    }

    /// Follows only one of `of` equal parts of the keys, numbered from 1. The items of a key are in one part.
    /// A saved cursor can be divided at any time: part 1 of 2 into the parts 1 and 2 of 4.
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
    ///   as old. The next call begins a snapshot.
    /// - [`Unavailable`](ErrorCode::Unavailable): some key lacks a majority of its replicas on the nodes that
    ///   were asked. The next call asks others.
    /// - The errors of [every operation](Error#errors-of-every-operation). A bucket without a feed, and a
    ///   cursor of another bucket, are invalid.
    pub async fn next(&mut self) -> Result<FeedPage> {
        let reply = self.next_raw().await?;
        let change = |item: QueryItem| Change {
            key: item.key,
            sort: item.sort,
            siblings: item
                .siblings
                .into_iter()
                .filter_map(Sibling::from_version)
                .collect(),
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

    /// As [`next`](Self::next), but outlasts nodes that are down or overloaded.
    async fn next_with_retries(&mut self) -> Result<FeedPage> {
        let mut backoff = Backoff::new(self.scope.client.pool.rng_seed());
        loop {
            match self.next().await {
                Err(error) if error.retry() == Retry::AfterPause => {
                    tokio::time::sleep(RETRY_PAUSE + backoff.next_delay()).await;
                }
                page => return page,
            }
        }
    }

    /// Returns the pages as a stream. It outlasts nodes that are down, and ends after any other error.
    pub fn stream(self) -> impl Stream<Item = Result<FeedPage>> + Send + Unpin + 'static {
        Box::pin(stream::try_unfold(self, async |mut feed: Self| {
            Ok(Some((feed.next_with_retries().await?, feed)))
        }))
    }

    /// Keeps a copy equal to the bucket, for ever. It calls the sink in an order that survives a crash at any
    /// moment, and begins again by itself after [`Resync`](ErrorCode::Resync).
    ///
    /// # Errors
    ///
    /// Those of the sink, and those of [`next`](Self::next) that do not pass by themselves.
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

    pub(crate) async fn next_raw(&mut self) -> Result<FeedReply> {
        let longest = Duration::from_millis(quorate_wire::feed::WAIT_MS_MAX.into());
        let (wait_ms, timeout) = wait_and_timeout(&self.scope, self.wait.min(longest));
        let request = Request::Feed(FeedRequest {
            wait_ms,
            ..self.request.clone()
        });
        let result = self
            .scope
            .client
            .call(request, Idempotency::Read, timeout)
            .await;
        if result
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::Resync)
        {
            *self = self.clone().cursor(None);
            self.request.from_now = false;
        }
        let response = result.map_err(Error::from_read)?;
        let Response::Feed(reply) = response else {
            return Err(Error::from_read(unexpected_response(&response)));
        };
        self.request.cursor = reply.cursor.clone();
        // Each replica logs a write. With the digests of the last two pages, they cost one read together.
        if !reply.digests.is_empty() {
            let digests = &mut self.request.digests;
            digests.drain(..digests.len() - self.last_page_digests);
            digests.extend(&reply.digests);
            self.last_page_digests = reply.digests.len();
        }
        Ok(reply)
    }
}
